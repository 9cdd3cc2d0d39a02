//! Runs `packmaster bench`, for the benches.

use std::net::SocketAddr;
use std::process::Command;

use serde_json::Value;

use crate::binary::packmaster;

/// What the driver has measured.
pub struct Measured(Value);

impl Measured {
    /// The number at this JSON pointer, such as `/latency_ms/p50`.
    pub fn figure(&self, pointer: &str) -> f64 {
        self.0.pointer(pointer).and_then(Value::as_f64).unwrap_or_else(|| panic!("no {pointer}"))
    }
}

/// Spreads the clients over the servers. The driver is always the binary under test, whichever build serves.
///
/// # Panics
/// If a client fails.
pub fn drive(servers: &[SocketAddr], workload: &str, clients: u32, seconds: u64) -> Measured {
    let addresses: Vec<String> = servers.iter().map(SocketAddr::to_string).collect();
    let output = Command::new(packmaster())
        .args(["bench", "--output=json", "--workload", workload, "--address", &addresses.join(",")])
        .args([format!("--clients={clients}"), format!("--time={seconds}s")])
        .output()
        .expect("start the driver");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Measured(serde_json::from_slice(&output.stdout).expect("JSON"))
}
