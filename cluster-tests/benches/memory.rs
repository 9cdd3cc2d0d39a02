//! The memory that one large commit takes at its peak, in multiples of its size. Options: `--old`, `--rounds`, `--mb`.
//!
//! Each round has new processes. The figure is the growth of a process's greatest resident memory.

use std::path::Path;
use std::process::Command;

use cluster_tests::client::{Client, Committed, record};
use cluster_tests::cluster::Builder;
use cluster_tests::journal::median;
use cluster_tests::proxy::Proxy;
use serde_json::json;

use crate::support::Options;
use crate::support::turns::in_turns;

const PROCESSES: [&str; 3] = ["master", "slave", "proxy"];
/// A name, the number of objects, and whether the client uses the proxy.
const COMMITS: [(&str, usize, bool); 4] = [
    ("1 object", 1, true),
    ("100 objects", 100, true),
    ("100,000 objects", 100_000, true),
    ("100 objects, directly to the master", 100, false),
];

fn peak_bytes(pid: i32) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process runs");
    let kib = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1);
    1024.0 * kib.and_then(|kib| kib.parse::<f64>().ok()).expect("a peak")
}

fn measure(build: &Path, bytes: usize, objects: usize, uses_proxy: bool) -> [f64; 3] {
    let cluster = Builder::default().binary(build).start();
    let master = cluster.master();
    let proxy = Proxy::launch(&cluster, Command::new(build), &[]);
    proxy.followed(&cluster);
    let address = if uses_proxy { proxy.address } else { cluster.nodes[master].durus };
    let mut client = Client::connect(address).expect("connect");
    client.store(0, b"root");
    let oids =
        std::iter::repeat_with(|| client.new_oids(250).expect("get oids")).flatten().take(objects);
    let records =
        Vec::from_iter(oids.map(|oid| (oid, record(oid, &vec![7; bytes / objects], &[]))));
    let pids = [cluster.pids(), vec![proxy.child.id() as i32]].concat();
    let before = Vec::from_iter(pids.iter().copied().map(peak_bytes));
    assert_eq!(client.commit(&records).expect("commit"), Committed::Yes);
    for node in &cluster.nodes {
        Client::connect(node.durus)
            .and_then(|mut client| client.sync())
            .expect("the node has the commit");
    }
    let factor = |index: usize| (peak_bytes(pids[index]) - before[index]) / bytes as f64;
    [factor(master), factor((master + 1) % 3).max(factor((master + 2) % 3)), factor(3)]
}

pub fn run(options: &Options) {
    let builds = options.builds();
    let bytes = options.mb.unwrap_or(100) as usize * 1_000_000;
    let mut rows = Vec::new();
    for (name, objects, uses_proxy) in COMMITS {
        let by_build = in_turns(options.rounds(3), builds.len(), |which| {
            measure(&builds[which], bytes, objects, uses_proxy)
        });
        for (build, rounds) in builds.iter().zip(by_build) {
            let factors = [0, 1, 2]
                .map(|index| median(Vec::from_iter(rounds.iter().map(|round| round[index]))));
            println!("{name:<38}{PROCESSES:?} {factors:.2?}  {}", build.display());
            rows.push(json!({ "commit": name, "build": build, "processes": PROCESSES, "factors": factors }));
        }
    }
    println!("{}", json!({ "benchmark": "memory", "rows": rows }));
}
