//! The life of a cluster of `serve` and `join` with a file of over 4 GiB. It needs about 45 GB of disk.
//! Options: `--objects`.
//!
//! The first node imports the file, two nodes join, and a backup is made. All three pack the file, half of which is
//! garbage. Two pack it again while the third is down, which then rebases, and restarts. From the first join on, a
//! client of the proxy commits every 10 ms. Each step runs once, and prints its time, the slowest commit, and the peak
//! memory of the node that needs most. The last line is JSON.

use std::fs;

use cluster_tests::binary::packmaster;
use cluster_tests::invited::InvitedCluster;
use serde_json::{Value, json};

use crate::support::committing::{seconds, while_committing};
use crate::support::{Options, large};

const OBJECTS: u64 = 20_000_000;
const PACK: &str = "pack --wait --timeout 60m";

pub fn run(options: &Options) {
    let (file, made) = large::file(options.objects.unwrap_or(OBJECTS));
    let mut started = None;
    let import_s = seconds(|| started = Some(InvitedCluster::single(&packmaster(), Some(&file))));
    let mut cluster = started.expect("it has started");
    let mut rows = vec![row(&cluster, "import", import_s, None)];
    let mut step = |cluster: &mut InvitedCluster, name, work: &dyn Fn(&mut InvitedCluster)| {
        for pid in cluster.node_pids() {
            // This resets the peak memory.
            fs::write(format!("/proc/{pid}/clear_refs"), "5").expect("write to /proc");
        }
        let (took_s, commit_ms) = while_committing(cluster.proxy, || work(cluster));
        rows.push(row(cluster, name, took_s, Some(commit_ms)));
    };
    step(&mut cluster, "join of the second node", &|cluster| cluster.join(1));
    step(&mut cluster, "join of the third node", &|cluster| cluster.join(2));
    step(&mut cluster, "backup", &|cluster| drop(cluster.ctl("backup ../backup.durus")));
    step(&mut cluster, "pack of three nodes", &|cluster| drop(cluster.ctl(PACK)));
    cluster.kill(2);
    step(&mut cluster, "second pack, of two nodes", &|cluster| drop(cluster.ctl(PACK)));
    step(&mut cluster, "start and rebase", &|cluster| cluster.start_node(2, "join"));
    cluster.kill(2);
    step(&mut cluster, "restart", &|cluster| cluster.start_node(2, "join"));
    println!("{}", cluster.ctl("history"));
    let sizes = json!({ "objects": made.objects, "live": made.live.len(), "bytes": made.bytes });
    println!("{}", json!({ "benchmark": "large_file", "file": sizes, "rows": rows }));
}

fn row(cluster: &InvitedCluster, step: &str, took_s: f64, commit_ms: Option<f64>) -> Value {
    let [peak_mib, after_mib] = ["VmHWM:", "VmRSS:"].map(|key| {
        let of = |pid| large::memory_mib(pid, key).expect("read the memory of a node");
        cluster.node_pids().into_iter().map(of).fold(0.0, f64::max)
    });
    let commit = commit_ms.map_or_default(|ms| format!(", slowest commit {ms:.0} ms"));
    println!(
        "{step:<26} {took_s:6.1} s, up to {peak_mib:4.0} MiB and then {after_mib:4.0}{commit}"
    );
    json!({
        "step": step, "seconds": took_s, "peak_mib": peak_mib, "after_mib": after_mib, "slowest_commit_ms": commit_ms,
    })
}
