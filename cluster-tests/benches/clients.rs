//! Loads and commits of Durus clients, beside what is possible on this machine.
//! Options: `--seconds`, `--rounds`, `--old`. The parts are the workloads, and `many` for thousands of clients.
//!
//! `packmaster bench` drives all servers in turns, so that other work on the machine affects all of them:
//!
//! * a cluster of three nodes, and one of the old build. They sync each commit (fdatasync) on a majority of the nodes.
//! * the *ceiling*, minimal servers. For loads these are three no-op servers (`floor`). For commits they are three
//!   replication-only servers (`floor::replicated`), which answer loads from memory.
//! * a stock `durus -s` 4.3, which never syncs.
//!
//! Ratios are medians of the ratios of each run. The last line of the output has all figures as JSON.

use std::fs::OpenOptions;
use std::io::Write;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Instant;

use cluster_tests::client::Client;
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::journal::median;
use cluster_tests::ports::Ports;
use cluster_tests::stock;
use cluster_tests::usage::Usage;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};

use crate::support::driver::{MEDIAN_MS, OBJECTS, REQUESTS, drive};
use crate::support::turns::in_turns;
use crate::support::{Options, floor};

pub const PARTS: &[&str] = &["load", "bulk", "commit", "mixed", "many"];
const SECONDS: f64 = 2.0;
const RUNS: usize = 5;
/// The row of many clients has this many connections, and this many of them are busy.
const CONNECTED: u32 = 5000;
const BUSY: u32 = 100;

/// A row's name, the workload and the number of clients, the figure in the driver's answer, and the target.
const ROWS: [(&str, &str, u32, &str, &str); 6] = [
    ("loads/s, 16 clients", "load", 16, REQUESTS, "0.95"),
    ("load, 1 client, ms", "load", 1, MEDIAN_MS, "0.035 ms"),
    ("bulk loads, 1 KB objects/s", "bulk", 16, OBJECTS, "0.70"),
    ("commits/s, 16 clients", "commit", 16, REQUESTS, "0.90"),
    ("commit, 1 client, ms", "commit", 1, MEDIAN_MS, "1.10"),
    ("mixed, requests/s", "mixed", 16, REQUESTS, "0.85"),
];

struct Plan {
    seconds: f64,
    runs: usize,
    /// The cluster of this build, and that of the old one if there is one.
    clusters: Vec<Cluster>,
}

pub fn run(options: &Options) {
    let most = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most })
        .expect("allow many sockets");
    let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
    let fdatasync_ms = fdatasync_ms(dir.path());
    println!("fdatasync of 1.2 KB: median {fdatasync_ms:.2} ms");
    let plan = Plan {
        seconds: options.seconds(SECONDS),
        runs: options.rounds(RUNS),
        clusters: [Builder::default().shipped_timing().start()]
            .into_iter()
            .chain(
                options
                    .old
                    .first()
                    .map(|old| Builder::default().shipped_timing().binary(old).start()),
            )
            .collect(),
    };
    let mut rows = beside_ceilings(options, &plan, dir.path());
    rows.extend(options.wants("many").then(|| many_clients(&plan)));
    plan.clusters.into_iter().for_each(Cluster::finish);
    println!("{}", json!({ "benchmark": "clients", "fdatasync_ms": fdatasync_ms, "rows": rows }));
}

/// Median time of an fdatasync after an append as large as a commit, on the disk that the bench uses.
fn fdatasync_ms(dir: &Path) -> f64 {
    let mut file = OpenOptions::new()
        .create_new(true)
        .append(true)
        .open(dir.join("synced"))
        .expect("create a file");
    let times = (0..200).map(|_| {
        file.write_all(&[7; 1200]).expect("write");
        let began = Instant::now();
        rustix::fs::fdatasync(file.as_fd()).expect("fdatasync");
        began.elapsed().as_secs_f64() * 1e3
    });
    median(times.collect())
}

fn beside_ceilings(options: &Options, plan: &Plan, dir: &Path) -> Vec<Value> {
    let ports = Ports::reserve();
    let server = stock::Server::start(&dir.join("stock.durus"), ports.port(0));
    let no_op: Vec<SocketAddr> = (0..3).map(|_| floor::start()).collect();
    let replicated = floor::replicated::start(dir);
    println!(
        "{:<28} {:>11} {:>11} {:>11} {:>11} {:>10} {:>10} {:>8}  target",
        "medians", "stock", "ceiling", "ours", "old", "of ceiling", "old of it", "of old"
    );
    let mut rows = Vec::new();
    for (name, workload, clients, figure, target) in
        ROWS.into_iter().filter(|row| options.wants(row.1))
    {
        let ceiling = if matches!(workload, "commit" | "mixed") { &replicated } else { &no_op };
        // One client uses the master, as the first replication-only server is.
        let mut servers: Vec<Vec<SocketAddr>> = vec![ceiling.clone()];
        servers.extend(plan.clusters.iter().map(master_first));
        let mut processor_us = vec![Vec::new(); servers.len()];
        let figures = in_turns(plan.runs, servers.len(), |which| {
            let pids = match which {
                0 => vec![std::process::id() as i32],
                _ => plan.clusters[which - 1].pids(),
            };
            let spent = || pids.iter().map(|pid| Usage::of(*pid).processor_us).sum::<f64>();
            let before = spent();
            let measured = drive(&servers[which], workload, clients, plan.seconds);
            processor_us[which].push((spent() - before) / measured.figure("/requests"));
            measured.figure(figure)
        });
        let stock = drive(&[server.address], workload, clients, plan.seconds).figure(figure);
        rows.push(row(name, Some(stock), &figures, target));
        if (workload, clients) == ("commit", 16) {
            rows.push(row("  processor per commit, µs", None, &processor_us, "115 µs"));
        }
    }
    rows
}

fn master_first(cluster: &Cluster) -> Vec<SocketAddr> {
    let mut addresses = cluster.addresses();
    addresses.rotate_left(cluster.master());
    addresses
}

/// `figures`: those of the ceiling, of this build, and perhaps of the old one.
fn row(name: &str, stock: Option<f64>, figures: &[Vec<f64>], target: &str) -> Value {
    let [ceiling, ours, old] = [0, 1, 2].map(|which| figures.get(which).cloned().map(median));
    let ratios = [(1, 0), (2, 0), (1, 2)]
        .map(|(one, other)| ratio(figures.get(one)?, figures.get(other)?).into());
    let cell = |figure: Option<f64>, width: usize| match figure {
        Some(it) => format!(" {it:>width$.digits$}", digits = if it < 10.0 { 3 } else { 0 }),
        None => format!(" {:>width$}", "-"),
    };
    let cells = [stock, ceiling, ours, old].map(|it| cell(it, 11)).concat();
    let [of_ceiling, old_of_ceiling, of_old] = ratios;
    println!(
        "{name:<28}{cells}{}{}{}  {target}",
        cell(of_ceiling, 10),
        cell(old_of_ceiling, 10),
        cell(of_old, 8)
    );
    json!({
        "what": name, "stock": stock, "ceiling": ceiling, "ours": ours, "old": old, "of_ceiling": of_ceiling,
        "old_of_ceiling": old_of_ceiling, "of_old": of_old, "target": target, "runs": figures,
    })
}

fn ratio(one: &[f64], other: &[f64]) -> f64 {
    median(one.iter().zip(other).map(|(one, other)| one / other).collect())
}

/// The throughput of `BUSY` among `CONNECTED` clients, in proportion to that of 16 alone.
fn many_clients(plan: &Plan) -> Value {
    let workloads = ["load", "commit", "mixed"].map(|workload| {
        let ratios = plan.clusters.iter().map(|cluster| {
            let addresses = cluster.addresses();
            let figures = in_turns(plan.runs, 2, |which| {
                let (busy, idle) = [(16, 0), (BUSY, CONNECTED - BUSY)][which];
                let idle: Vec<Client> =
                    addresses.iter().cycle().take(idle as usize).map(connect).collect();
                let measured = drive(&addresses, workload, busy, plan.seconds);
                // This also shows that they were connected all the time.
                idle.into_iter()
                    .for_each(|mut client| _ = client.load(0).expect("an idle client loads"));
                measured.figure(REQUESTS)
            });
            ratio(&figures[1], &figures[0])
        });
        let ratios: Vec<f64> = ratios.collect();
        let old = ratios.get(1).map_or_default(|old| format!(", old {old:.2}"));
        println!(
            "{workload}, {BUSY} busy of {CONNECTED} clients: {:.2} of 16 clients{old}  0.8",
            ratios[0]
        );
        json!({ "workload": workload, "ours": ratios[0], "old": ratios.get(1) })
    });
    json!({ "what": "many clients", "workloads": workloads })
}

/// A client that has loaded the root, as every stock client does first.
fn connect(to: &SocketAddr) -> Client {
    let mut client = Client::connect(*to).expect("connect");
    client.load(0).expect("load the root");
    client
}
