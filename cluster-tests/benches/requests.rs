//! The requests of a web application (`requests_bench.py`): `abort()`, and then cached reads or one write.
//! Options: `--rounds`, `--seconds`, `--old`.
//!
//! Stock clients use a stock server, and the master, a slave and a proxy of each build, in turns. The proxy is on the
//! clients' host. In the part `distant`, relays add a round trip of 1 ms between all other hosts. The part
//! `recommended` compares the stock server with a proxy of a cluster that `serve` and `join` have made. Printed are the
//! median time of a request, and the median of its ratio to the stock server in the same round. The last line is JSON.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::invited::InvitedCluster;
use cluster_tests::journal::median;
use cluster_tests::lines::{Lines, Way};
use cluster_tests::ports::Ports;
use cluster_tests::proxy::Proxy;
use cluster_tests::sessions::server_command;
use cluster_tests::{python, stock};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::turns::in_turns;
use crate::support::{Options, WORK_LIMIT};

pub const PARTS: &[&str] = &["loopback", "distant", "recommended"];

const ROUNDS: usize = 5;
const SECONDS: f64 = 0.5;
const ONE_WAY: Duration = Duration::from_micros(500);
/// A proxy moves to the master when its clients have written for this many seconds.
const MOVED_S: f64 = 1.5;

/// All servers that are compared.
pub struct Servers {
    /// A name and an address for each. The stock server is the first.
    pub targets: Vec<(String, String)>,
    proxies: Vec<Proxy>,
    clusters: Vec<Cluster>,
    one_way: Duration,
    relays: Vec<(Lines, Ports)>,
    _stock: (stock::Server, Ports, TempDir),
}

impl Servers {
    fn only_stock(one_way: Duration) -> Servers {
        let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
        let ports = Ports::reserve();
        let stock = stock::Server::start(&dir.path().join("stock.durus"), ports.port(0));
        let (address, (targets, proxies, clusters, relays)) = (stock.address, Default::default());
        let mut servers =
            Servers { targets, proxies, clusters, one_way, relays, _stock: (stock, ports, dir) };
        servers.add("stock server", address);
        servers
    }

    pub fn start(options: &Options, one_way: Duration) -> Servers {
        let mut servers = Servers::only_stock(one_way);
        let builds = options.builds();
        for (nth, build) in builds.iter().enumerate() {
            servers.add_build(build, nth + 1 == builds.len());
        }
        servers
    }

    fn add_build(&mut self, build: &Path, is_new: bool) {
        let prefix = if is_new { "" } else { "old: " };
        let cluster = Builder::default().shipped_timing().binary(build).delay(self.one_way).start();
        let master = cluster.master();
        drive(&cluster.nodes[master].durus.to_string(), "read", 1, 0.01);
        self.add(&format!("{prefix}master"), cluster.nodes[master].durus);
        self.add(&format!("{prefix}slave"), cluster.nodes[(master + 1) % 3].durus);
        let nodes = Vec::from_iter(cluster.nodes.iter().map(|node| self.distant(node.peer)));
        let local_reads = ("proxy, max_staleness=100ms", &["--set", "max_staleness=100ms"][..]);
        for (name, args) in [("proxy", &[][..])].into_iter().chain(is_new.then_some(local_reads)) {
            let proxy = Proxy::launch_with_nodes(&cluster, server_command(build), &nodes, args);
            proxy.followed(&cluster);
            self.targets.push((format!("{prefix}{name}"), proxy.address.to_string()));
            self.proxies.push(proxy);
        }
        self.clusters.push(cluster);
    }

    fn add(&mut self, name: &str, address: SocketAddr) {
        let address = self.distant(address);
        self.targets.push((name.to_owned(), address.to_string()));
    }

    /// The address at which another host reaches `exit`.
    fn distant(&mut self, exit: SocketAddr) -> SocketAddr {
        if self.one_way.is_zero() {
            return exit;
        }
        let ports = Ports::reserve();
        let entrance = SocketAddr::new(exit.ip(), ports.port(0));
        self.relays
            .push((Lines::open(&[Way { from: 0, to: 1, entrance, exit }], self.one_way), ports));
        entrance
    }

    /// Lets each proxy choose the node that it uses while its clients write.
    pub fn begin_writing(&self) {
        self.proxies
            .iter()
            .for_each(|proxy| _ = drive(&proxy.address.to_string(), "write", 1, MOVED_S));
    }

    pub fn finish(self) {
        drop(self.proxies);
        self.clusters.into_iter().for_each(Cluster::finish);
    }
}

/// Runs `requests_bench.py`, and returns its figures.
pub fn drive(address: &str, workload: &str, clients: u32, seconds: f64) -> Value {
    let (clients, time) = (clients.to_string(), seconds.to_string());
    let args = [workload, "--address", address, "--clients", &clients, "--seconds", &time];
    python::run_within("requests_bench.py", &args, WORK_LIMIT)
}

pub fn run(options: &Options) {
    let mut rows = Vec::new();
    for (part, one_way) in [("loopback", Duration::ZERO), ("distant", ONE_WAY)] {
        if !options.wants(part) {
            continue;
        }
        let servers = Servers::start(options, one_way);
        for (workload, clients) in
            [("read", 1), ("read", 8), ("transact", 1), ("write", 1), ("write", 8)]
        {
            if workload == "write" {
                servers.begin_writing();
            }
            rows.extend(compare(&servers, part, workload, clients, options));
        }
        servers.finish();
    }
    if options.wants("recommended") {
        let (cluster, mut servers) = (InvitedCluster::start(), Servers::only_stock(Duration::ZERO));
        servers.add("proxy", cluster.proxy);
        for (workload, clients) in [("read", 1), ("read", 8), ("write", 1), ("write", 8)] {
            drive(&cluster.proxy.to_string(), workload, 1, MOVED_S);
            rows.extend(compare(&servers, "recommended", workload, clients, options));
        }
    }
    println!("{}", json!({ "benchmark": "requests", "rows": rows }));
}

fn compare(
    servers: &Servers,
    part: &str,
    workload: &str,
    clients: u32,
    options: &Options,
) -> Vec<Value> {
    let times = in_turns(options.rounds(ROUNDS), servers.targets.len(), |which| {
        let figures = drive(&servers.targets[which].1, workload, clients, options.seconds(SECONDS));
        figures["median_us"].as_f64().expect("read a figure")
    });
    println!(
        "{:<34} {:>10} {:>8}",
        format!("{part}, {workload}, clients: {clients}"),
        "us",
        "/ stock"
    );
    let row = |((name, _), own): (&(String, String), &Vec<f64>)| {
        let ratios = own.iter().zip(&times[0]).map(|(own, stock)| own / stock);
        let [us, ratio] = [own.clone(), ratios.collect()].map(median);
        println!("  {name:<32} {us:>10.0} {ratio:>8.2}");
        json!({ "part": part, "workload": workload, "clients": clients, "server": name, "us": us, "ratio": ratio })
    };
    servers.targets.iter().zip(&times).map(row).collect()
}
