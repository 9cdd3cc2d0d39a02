//! Stock Python clients that change the same objects, compared with stock Durus.
//! Options: `--seconds`, `--rounds`, `--old` (for the parts `caches` and `bystanders`).
//!
//! Eight client processes (`contend.py`) read and write a few shared objects. A stock `durus -s` 4.3 and a cluster of
//! three nodes on this machine take turns. Printed are the share of transactions that end in a conflict (lost), and the
//! share that only the server refuses (refused): the client knew all changes and saw no conflict. The last line of the
//! output is JSON.
//!
//! In the part `caches`, four web applications with small caches (`requests_bench.py`) share one node or proxy.
//! In the part `bystanders`, two clients write objects of their own beside eight slow workers (`bystanders.py`).
//! In the part `turns`, two clients write beside a long job, or beside workers with warm caches (`turn_costs.py`).
//! In the part `uploads`, four web workers store large commits in shared folders (`uploads.py`).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use cluster_tests::cluster::Builder;
use cluster_tests::invited::InvitedCluster;
use cluster_tests::journal::median;
use cluster_tests::ports::Ports;
use cluster_tests::proxy::Proxy;
use cluster_tests::python::Workload;
use cluster_tests::{python, stock};
use serde_json::{Value, json};

use crate::requests::{Servers, drive};
use crate::support::turns::{in_turns, print_head, row};
use crate::support::{Options, WORK_LIMIT};

pub const PARTS: &[&str] = &["nodes", "caches", "bystanders", "turns", "uploads"];

const SECONDS: f64 = 4.0;
const RUNS: usize = 3;
const UPLOAD_SECONDS: f64 = 60.0;
const UPLOAD_RUNS: usize = 5;
const WORKLOADS: [(&str, &str); 3] = [
    ("own", "read and write an own object"),
    ("others", "read 3 of 64, write an own one"),
    ("hot", "read 3 of 64, write one of them"),
];

pub fn run(options: &Options) {
    let mut rows = Vec::new();
    if options.wants("nodes") {
        rows.extend(at_all_nodes(options));
    }
    if options.wants("caches") {
        rows.extend(with_small_caches(options));
    }
    if options.wants("bystanders") {
        rows.extend(beside_slow_workers(options));
    }
    if options.wants("turns") {
        rows.extend(with_and_without_turns(options));
    }
    if options.wants("uploads") {
        rows.extend(uploads_with_and_without_turns(options));
    }
    println!("{}", json!({ "benchmark": "contention", "rows": rows }));
}

/// The clients use the proxy of three nodes, with and without turns, and a stock server.
fn with_and_without_turns(options: &Options) -> Vec<Value> {
    let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
    let ports = Ports::reserve();
    let stock_server = stock::Server::start(&dir.path().join("stock.durus"), ports.port(0));
    let [with_turns, without_turns] = [(); 2].map(|()| InvitedCluster::start());
    without_turns.ctl("config set turn.max 0s");
    let servers = [
        ("turns", with_turns.proxy),
        ("turn.max 0s", without_turns.proxy),
        ("stock server", stock_server.address),
    ];
    let seconds = options.seconds(SECONDS).to_string();
    println!(
        "{:<24} {:>12} {:>8}  tries of the job (null: it has failed)",
        "two writers beside", "commits/s", "for, s"
    );
    let mut rows = Vec::new();
    for load in ["job", "workers"] {
        let results = in_turns(options.rounds(RUNS), servers.len(), |which| {
            let address = servers[which].1.to_string();
            python::run_within(
                "turn_costs.py",
                &[load, &address, "--seconds", &seconds],
                WORK_LIMIT,
            )
        });
        for ((server, _), rounds) in servers.iter().zip(&results) {
            let [per_s, seconds] = ["per_s", "seconds"].map(|key| {
                median(rounds.iter().map(|round| round[key].as_f64().expect("a figure")).collect())
            });
            let tries = Value::from_iter(
                rounds.iter().filter(|_| load == "job").map(|round| round["tries"].clone()),
            );
            println!("  {load:<8} {server:<13} {per_s:>12.0} {seconds:>8.1}  {tries}");
            rows.push(json!({ "load": load, "server": server, "per_s": per_s, "seconds": seconds, "tries": tries }));
        }
    }
    rows
}

/// The workers mostly sleep, so the two clusters of a pair run at the same time. They get the same requests.
fn uploads_with_and_without_turns(options: &Options) -> Vec<Value> {
    let seconds = options.seconds(UPLOAD_SECONDS).to_string();
    let pair = |round: usize| {
        let clusters = [(); 2].map(|()| InvitedCluster::start());
        clusters[0].ctl("config set turn.max 0s");
        let workloads = clusters.each_ref().map(|cluster| {
            let (address, seed) = (cluster.proxy.to_string(), round.to_string());
            Workload::start("uploads.py", &[&address, "--seconds", &seconds, "--seed", &seed])
        });
        workloads.map(|workload| workload.finish_within(WORK_LIMIT))
    };
    let pairs = Vec::from_iter((0..options.rounds(UPLOAD_RUNS)).map(pair));
    println!("uploads: A has turn.max 0s, and B has turns");
    print_head();
    let figures = [
        ("slowest_s", "the slowest request, s", "at most 1.1"),
        ("succeeded", "requests that succeed", "at least 0.9"),
    ];
    let compare = |(key, what, target): (&str, &str, &str)| {
        let [without, with] = [0, 1].map(|which| {
            Vec::from_iter(pairs.iter().map(|pair| pair[which][key].as_f64().expect("a figure")))
        });
        row(what, target, &without, &with)
    };
    figures.map(compare).into()
}

/// Each round measures a server without workers, with competing ones and with idle ones, so the shares are paired.
fn beside_slow_workers(options: &Options) -> Vec<Value> {
    println!(
        "{:<22} {:>9} {:>20} {:>20} {:>16}",
        "unrelated commits",
        "alone, /s",
        "competing: %, median",
        "idle: %, median",
        "counter, idle, /s"
    );
    let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
    let ports = Ports::reserve();
    let server = stock::Server::start(&dir.path().join("stock.durus"), ports.port(0));
    let mut rows = vec![measure_bystanders("stock server", server.address, options)];
    let builds = options.builds();
    for (nth, build) in builds.iter().enumerate() {
        let prefix = if nth + 1 == builds.len() { "" } else { "old: " };
        let mut measure = |name: &str, address| {
            rows.push(measure_bystanders(&format!("{prefix}{name}"), address, options))
        };
        let single = Builder::default().shipped_timing().nodes(1).binary(build).start();
        measure("one node", single.nodes[0].durus);
        single.finish();
        let cluster = Builder::default().binary(build).start();
        measure("slave", cluster.nodes[(cluster.master() + 1) % 3].durus);
        let nodes = Vec::from_iter(cluster.nodes.iter().map(|node| node.peer));
        let proxy = Proxy::launch_with_nodes(&cluster, Command::new(build), &nodes, &[]);
        proxy.followed(&cluster);
        measure("proxy", proxy.address);
        drop(proxy);
        cluster.finish();
    }
    rows
}

fn measure_bystanders(name: &str, address: SocketAddr, options: &Options) -> Value {
    const WORKERS: [&str; 3] = ["none", "competing", "idle"];
    let (address, seconds) = (address.to_string(), options.seconds(SECONDS).to_string());
    let results = in_turns(options.rounds(RUNS), WORKERS.len(), |which| {
        python::run_within(
            "bystanders.py",
            &[WORKERS[which], &address, "--seconds", &seconds],
            WORK_LIMIT,
        )
    });
    let figures = |which: usize, key: &str| {
        Vec::from_iter(results[which].iter().map(|round| round[key].as_f64().expect("a figure")))
    };
    let alone = figures(0, "per_s");
    let [(competing, competing_ms), (idle, idle_ms)] = [1, 2].map(|which| {
        let pairs = figures(which, "per_s").into_iter().zip(&alone);
        let percent = median(pairs.map(|(beside, alone)| 100.0 * beside / alone).collect());
        (percent, median(figures(which, "median_ms")))
    });
    let (alone, counter) = (median(alone), median(figures(2, "counter_per_s")));
    println!(
        "  {name:<20} {alone:>9.0} {competing:>8.0} % {competing_ms:>6.1} ms {idle:>8.0} % {idle_ms:>6.1} ms \
         {counter:>16.0}"
    );
    json!({ "server": name, "alone_per_s": alone, "competing_percent": competing, "idle_percent": idle,
        "competing_median_ms": competing_ms, "idle_median_ms": idle_ms, "counter_beside_idle_per_s": counter })
}

fn with_small_caches(options: &Options) -> Vec<Value> {
    let servers = Servers::start(options, Duration::ZERO);
    servers.begin_writing();
    let results = in_turns(options.rounds(5), servers.targets.len(), |which| {
        drive(&servers.targets[which].1, "conflicts", 4, options.seconds(1.0))
    });
    println!(
        "{:<34} {:>10} {:>10} {:>10} {:>10}",
        "4 writers", "requests/s", "lost, %", "refused", "at a load"
    );
    let row = |((name, _), rounds): (&(String, String), &Vec<Value>)| {
        let figure = |key: &str| {
            median(rounds.iter().map(|round| round[key].as_f64().expect("a figure")).collect())
        };
        let [per_s, lost, refused, read] =
            ["per_s", "lost_percent", "refused_percent", "read_percent"].map(figure);
        println!("  {name:<32} {per_s:>10.0} {lost:>10.1} {refused:>10.1} {read:>10.1}");
        json!({ "server": name, "requests_per_s": per_s, "lost_percent": lost, "refused_percent": refused })
    };
    let rows = servers.targets.iter().zip(&results).map(row).collect();
    servers.finish();
    rows
}

fn at_all_nodes(options: &Options) -> Vec<Value> {
    let (seconds, runs) = (options.seconds(SECONDS), options.rounds(RUNS));
    let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
    let cluster = Builder::default().shipped_timing().start();
    let ports: Vec<_> = cluster.nodes.iter().map(|node| node.durus.port().to_string()).collect();
    let reserved = Ports::reserve();
    let server = stock::Server::start(&dir.path().join("stock.durus"), reserved.port(0));
    println!(
        "{:<34} {:>14} {:>14} {:>14} {:>14} {:>10}",
        "8 stock clients, median of runs",
        "stock, done/s",
        "ours, done/s",
        "stock, lost",
        "ours, lost",
        "refused"
    );
    let mut rows = Vec::new();
    for (workload, what) in WORKLOADS {
        let (mut theirs, mut ours) = (Figures::default(), Figures::default());
        for _ in 0..runs {
            theirs.take(&contend(&server.address.port().to_string(), workload, seconds));
            ours.take(&contend(&ports.join(","), workload, seconds));
        }
        let (theirs, ours) = (theirs.medians(), ours.medians());
        println!(
            "{what:<34} {:>14.0} {:>14.0} {:>12.1} % {:>12.1} % {:>8.1} %",
            theirs["done_per_s"],
            ours["done_per_s"],
            theirs["lost_percent"],
            ours["lost_percent"],
            ours["refused_percent"]
        );
        rows.push(json!({ "workload": workload, "stock": theirs, "ours": ours, "runs": runs, "seconds": seconds }));
    }
    drop(server);
    cluster.finish();
    rows
}

fn contend(ports: &str, workload: &str, seconds: f64) -> Value {
    let seconds_text = seconds.to_string();
    let args = ["--ports", ports, "--workload", workload, "--seconds", &seconds_text];
    python::run_within("contend.py", &args, WORK_LIMIT)
}

/// Figures by name, with one value for each run.
#[derive(Default)]
struct Figures(BTreeMap<&'static str, Vec<f64>>);

impl Figures {
    fn take(&mut self, said: &Value) {
        let figure = |name: &str| said[name].as_f64().expect("read a figure");
        let done = figure("committed");
        let lost = figure("read") + figure("told") + figure("refused");
        let percent = |part: f64| 100.0 * part / (done + lost);
        for (name, value) in [
            ("done_per_s", done / figure("seconds")),
            ("lost_percent", percent(lost)),
            ("refused_percent", percent(figure("refused"))),
        ] {
            self.0.entry(name).or_default().push(value);
        }
    }

    fn medians(self) -> BTreeMap<&'static str, f64> {
        self.0.into_iter().map(|(name, values)| (name, median(values))).collect()
    }
}
