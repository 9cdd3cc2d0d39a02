//! What the flight recorder costs: `cargo bench --workspace --bench recorder`. A is a cluster without it, and B one with it.

mod pairs;

use cluster_tests::cluster::{Builder, Cluster};
use pairs::{drive, paired};

fn main() {
    let clusters =
        [Builder::default().set("limits.recording_bytes_max=0").start(), Cluster::start()];
    pairs::print_head();
    let workloads = [
        ("commit", 16, 25, ">= 0.98"),
        ("commit", 1, 15, ">= 0.98"),
        ("load", 16, 7, ""),
        ("bulk", 16, 7, ""),
    ];
    let rows = workloads.map(|(workload, clients, pairs, target)| {
        paired(&format!("{workload}s/s, clients: {clients}"), target, pairs, |which| {
            drive(&clusters[which], workload, clients, 1, "/requests_per_second")
        })
    });
    clusters.into_iter().for_each(Cluster::finish);
    println!("{}", serde_json::json!({ "benchmark": "recorder", "rows": rows }));
}
