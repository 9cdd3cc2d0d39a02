//! Metrics for Prometheus: how far a replica is behind.

use std::net::TcpListener;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use axum::Router;
use axum::http::header;
use axum::routing::get;

use crate::replica::{Report, Way};

const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Shared by the replica and the HTTP server.
#[derive(Clone, Default)]
pub struct Lag(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// When the replica last had everything.
    in_step: Option<Instant>,
    is_reached: bool,
    bytes: u64,
    newest: Option<(u64, u64)>,
    transactions: u64,
    packs: u64,
}

impl Lag {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn in_step(&self, report: &Report) {
        let mut state = self.state();
        state.in_step = Some(Instant::now());
        state.is_reached = true;
        state.bytes = report.len;
        state.newest = report.newest;
        state.transactions += report.transactions;
        state.packs += u64::from(report.way == Way::Rebased);
    }

    pub fn lost(&self) {
        self.state().is_reached = false;
    }

    /// Starts to serve /metrics at HOST:PORT.
    pub fn serve(&self, address: &str) -> anyhow::Result<()> {
        let failed = |error: std::io::Error| anyhow::anyhow!("cannot listen on {address}: {error}");
        let listener = TcpListener::bind(address).map_err(failed)?;
        listener.set_nonblocking(true).map_err(failed)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(failed)?;
        let lag = self.clone();
        let page = async move || ([(header::CONTENT_TYPE, PROMETHEUS)], lag.metrics());
        std::thread::spawn(move || {
            runtime.block_on(async {
                let listener = tokio::net::TcpListener::from_std(listener)?;
                axum::serve(listener, Router::new().route("/metrics", get(page))).await
            })
        });
        Ok(())
    }

    fn metrics(&self) -> String {
        let state = self.state();
        let mut text = String::new();
        let mut line = |name: &str, kind: &str, help: &str, value: f64| {
            text += &format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n");
        };
        let reached = f64::from(u8::from(state.is_reached));
        line("packmaster_replica_source_up", "gauge", "1 if the source answers", reached);
        if let Some(at) = state.in_step {
            let help = "Seconds since the replica had everything that the source had";
            line("packmaster_replica_lag_seconds", "gauge", help, at.elapsed().as_secs_f64());
        }
        line("packmaster_replica_bytes", "gauge", "Bytes of the replica", state.bytes as f64);
        if let Some((seq, time_us)) = state.newest {
            line(
                "packmaster_replica_seq",
                "gauge",
                "Seq of the replica's newest transaction",
                seq as f64,
            );
            let help = "When the newest transaction was committed, in seconds since 1970";
            line("packmaster_replica_time_seconds", "gauge", help, time_us as f64 / 1e6);
        }
        let help = "Transactions appended by this process";
        line("packmaster_replica_transactions_total", "counter", help, state.transactions as f64);
        let help = "Packs of the source that the replica has followed";
        line("packmaster_replica_packs_total", "counter", help, state.packs as f64);
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_show_how_long_ago_the_replica_was_in_step() {
        let lag = Lag::default();
        assert!(!lag.metrics().contains("lag_seconds"), "it never was");
        lag.in_step(&Report { newest: Some((7, 2_500_000)), len: 99, ..Report::default() });
        let text = lag.metrics();
        assert!(text.contains("\npackmaster_replica_seq 7\n"), "{text}");
        assert!(text.contains("\npackmaster_replica_time_seconds 2.5\n"), "{text}");
        assert!(text.contains("\npackmaster_replica_source_up 1\n"), "{text}");
        lag.lost();
        assert!(lag.metrics().contains("\npackmaster_replica_source_up 0\n"));
    }
}
