//! What the flight recorder costs.
//! Options: `--rounds`, `--seconds`. A is a cluster without it, and B one with it.

use cluster_tests::cluster::{Builder, Cluster};

use crate::support::Options;
use crate::support::driver::{REQUESTS, drive_master};
use crate::support::turns::{paired, print_head};

pub fn run(options: &Options) {
    let clusters = [
        Builder::default().shipped_timing().set("limits.recording_bytes_max=0").start(),
        Builder::default().shipped_timing().start(),
    ];
    print_head();
    let workloads = [
        ("commit", 16, 25, ">= 0.98"),
        ("commit", 1, 15, ">= 0.98"),
        ("load", 16, 7, ""),
        ("bulk", 16, 7, ""),
    ];
    let rows = workloads.map(|(workload, clients, pairs, target)| {
        paired(
            &format!("{workload}s/s, clients: {clients}"),
            target,
            options.rounds(pairs),
            |which| {
                drive_master(&clusters[which], workload, clients, options.seconds(1.0))
                    .figure(REQUESTS)
            },
        )
    });
    clusters.into_iter().for_each(Cluster::finish);
    println!("{}", serde_json::json!({ "benchmark": "recorder", "rows": rows }));
}
