//! What a Python application feels: one client (`application.py`) with each kind of storage.
//! Options: `--rounds`, `--objects`.
//!
//! In each round, every storage runs the workload once, in a new process with a cold cache. All begin with the same
//! file. Printed are the microseconds for an object, or for a transaction of `hot`: the median of the wall time, the
//! median ratio to FileStorage in the same round, and the median of the client's processor time. The last line of the
//! output is JSON.

use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::journal::median;
use cluster_tests::ports::Ports;
use cluster_tests::proxy::Proxy;
use cluster_tests::{python, stock};
use serde_json::{Value, json};

use crate::support::turns::in_turns;
use crate::support::{Options, WORK_LIMIT};

pub const PARTS: &[&str] = &["walk", "lookups", "inserts", "hot"];

const ROUNDS: usize = 5;
/// In the tree of the random lookups.
const OBJECTS: u64 = 100_000;
/// Until a proxy has moved to the best node.
const SETTLED: Duration = Duration::from_millis(1500);

#[derive(Clone, Copy)]
enum Storage {
    File,
    StockServer,
    Node,
    Proxy,
    Module,
    ModuleWithoutReadAhead,
}

/// The others are compared with the first.
const STORAGES: [(Storage, &str); 6] = [
    (Storage::File, "FileStorage"),
    (Storage::StockServer, "stock server"),
    (Storage::Node, "node"),
    (Storage::Proxy, "proxy"),
    (Storage::Module, "Python module"),
    (Storage::ModuleWithoutReadAhead, "Python module, read_ahead=0"),
];

struct Servers<'a> {
    file: &'a Path,
    stock: stock::Server,
    cluster: Cluster,
}

pub fn run(options: &Options) {
    let (rounds, objects) = (options.rounds(ROUNDS), options.objects.unwrap_or(OBJECTS));
    let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
    let [made, file, served] = ["made", "file", "served"].map(|name| dir.path().join(name));
    application(&["make", "--file", text(&made), "--objects", &objects.to_string()]);
    for copy in [&file, &served] {
        fs::copy(&made, copy).expect("copy the file");
    }
    let ports = Ports::reserve();
    let stock = stock::Server::start(&served, ports.port(0));
    let servers = Servers {
        file: &file,
        stock,
        cluster: Builder::default().shipped_timing().import(&made).start(),
    };
    let mut rows = Vec::new();
    for workload in PARTS.iter().filter(|part| options.wants(part)) {
        rows.extend(compare(&servers, workload, rounds));
    }
    servers.cluster.finish();
    println!(
        "{}",
        json!({ "benchmark": "application", "rounds": rounds, "objects": objects, "rows": rows })
    );
}

fn compare(servers: &Servers<'_>, workload: &str, rounds: usize) -> Vec<Value> {
    // Each round reads the same objects, so the workloads that only read get a new proxy every time.
    let shared_proxy =
        matches!(workload, "inserts" | "hot").then(|| settled_proxy(&servers.cluster));
    let results = in_turns(rounds, STORAGES.len(), |which| {
        measure(servers, shared_proxy.as_ref(), STORAGES[which].0, workload)
    });
    let figures = |which: usize, name: &str| {
        let figure = |said: &Value| said[name].as_f64().expect("read a figure");
        Vec::from_iter(results[which].iter().map(figure))
    };
    println!("{workload:<30} {:>10} {:>14} {:>14}", "wall, us", "/ FileStorage", "processor, us");
    let row = |which: usize| {
        let (name, walls) = (STORAGES[which].1, figures(which, "wall_us"));
        let ratios = walls.iter().zip(figures(0, "wall_us")).map(|(wall, file)| wall / file);
        let [ratio, wall, processor] =
            [ratios.collect(), walls.clone(), figures(which, "processor_us")].map(median);
        println!("  {name:<28} {wall:>10.1} {ratio:>14.2} {processor:>14.1}");
        json!({ "workload": workload, "storage": name, "wall_us": wall, "ratio": ratio,
            "processor_us": processor, "rounds_wall_us": walls })
    };
    (0..STORAGES.len()).map(row).collect()
}

fn measure(
    servers: &Servers<'_>,
    proxy: Option<&Proxy>,
    storage: Storage,
    workload: &str,
) -> Value {
    let at = |address: &str, more: &[&str]| {
        application(&[&[workload, "--address", address], more].concat())
    };
    let master = || servers.cluster.nodes[servers.cluster.master()].durus.to_string();
    match (storage, proxy) {
        (Storage::File, _) => application(&[workload, "--file", text(servers.file)]),
        (Storage::StockServer, _) => at(&servers.stock.address.to_string(), &[]),
        (Storage::Node, _) => at(&master(), &[]),
        (Storage::Proxy, Some(proxy)) => at(&proxy.socket, &[]),
        (Storage::Proxy, None) => at(&settled_proxy(&servers.cluster).socket, &[]),
        (Storage::Module, _) => at(&master(), &["--module"]),
        (Storage::ModuleWithoutReadAhead, _) => at(&master(), &["--module", "--no-read-ahead"]),
    }
}

fn settled_proxy(cluster: &Cluster) -> Proxy {
    let proxy = Proxy::start(cluster, &[]);
    sleep(SETTLED);
    proxy
}

fn application(args: &[&str]) -> Value {
    python::run_within("application.py", args, WORK_LIMIT)
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a path in UTF-8")
}
