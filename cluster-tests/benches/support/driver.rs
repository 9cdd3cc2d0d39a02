//! Runs `packmaster bench`. The driver is always the binary under test, whichever build serves.

use std::fmt::Display;
use std::process::Command;
use std::time::Duration;

use cluster_tests::binary::packmaster;
use cluster_tests::child::Limited;
use cluster_tests::cluster::Cluster;
use cluster_tests::wait::LONG_LIMIT;
use serde_json::Value;

pub const REQUESTS: &str = "/requests_per_second";
pub const OBJECTS: &str = "/objects_per_second";
pub const MEDIAN_MS: &str = "/latency_ms/p50";
pub const P99_MS: &str = "/latency_ms/p99";

/// What the driver has measured.
pub struct Measured(Value);

impl Measured {
    /// The number at this JSON pointer.
    pub fn figure(&self, pointer: &str) -> f64 {
        self.0.pointer(pointer).and_then(Value::as_f64).unwrap_or_else(|| panic!("no {pointer}"))
    }
}

/// Spreads the clients over the servers. Panics if a client fails.
pub fn drive(servers: &[impl Display], workload: &str, clients: u32, seconds: f64) -> Measured {
    let addresses: Vec<String> = servers.iter().map(ToString::to_string).collect();
    run(&addresses.join(","), workload, clients, seconds, &[])
}

/// With few objects, so that the file grows little in many short rounds.
pub fn drive_at(address: &str, workload: &str, clients: u32, seconds: f64) -> Measured {
    run(address, workload, clients, seconds, &["--objects=1000"])
}

pub fn drive_master(cluster: &Cluster, workload: &str, clients: u32, seconds: f64) -> Measured {
    drive_at(&cluster.nodes[cluster.master()].durus.to_string(), workload, clients, seconds)
}

fn run(address: &str, workload: &str, clients: u32, seconds: f64, more: &[&str]) -> Measured {
    let output = Command::new(packmaster())
        .args(["bench", "--output=json", "--workload", workload, "--address", address])
        .args([format!("--clients={clients}"), format!("--time={:.0}ms", seconds * 1e3)])
        .args(more)
        .output_within(Duration::from_secs_f64(seconds) + LONG_LIMIT)
        .expect("start the driver");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Measured(serde_json::from_slice(&output.stdout).expect("JSON"))
}
