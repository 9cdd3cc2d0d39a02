//! Metrics for Prometheus: how far a replica and its archive are behind.

use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::Router;
use axum::http::header;
use axum::routing::get;
use packmaster_core::replica::{Report, UpdateMethod};
use packmaster_server::metrics;
use packmaster_server::system::lock;
use packmaster_server::telemetry::metrics::Exposition;

const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The metrics, shared by the replica and the HTTP server.
#[derive(Clone, Default)]
pub struct SharedLagMetrics(Arc<Mutex<ReplicaLagMetrics>>);

#[derive(Default)]
struct ReplicaLagMetrics {
    in_step: Option<Instant>,
    is_reached: bool,
    bytes: u64,
    newest: Option<(u64, u64)>,
    transactions: u64,
    packs: u64,
    archive: Option<ArchiveLagMetrics>,
}

struct ArchiveLagMetrics {
    every: Duration,
    /// When the archive last had everything that the replica had, or else when this process started.
    in_step: Instant,
    is_up: bool,
    failures: u64,
    bytes: u64,
}

impl SharedLagMetrics {
    /// Records a round that left the replica in sync. `round_start` is when the round asked the source for its files.
    pub fn in_step(&self, report: &Report, round_start: Instant) {
        let mut state = lock(&self.0);
        state.in_step = Some(round_start);
        state.is_reached = true;
        state.bytes = report.len;
        state.newest = report.newest;
        state.transactions += report.transactions;
        state.packs += u64::from(report.way == UpdateMethod::Rebased);
    }

    pub fn lost(&self) {
        lock(&self.0).is_reached = false;
    }

    /// Adds the metrics of an archive that is updated at this interval.
    pub fn with_archive(&self, every: Duration) {
        let in_step = Instant::now();
        lock(&self.0).archive =
            Some(ArchiveLagMetrics { every, in_step, is_up: false, failures: 0, bytes: 0 });
    }

    /// Records that the archive has everything that the replica had at `at`.
    pub fn archived(&self, at: Instant, bytes: u64) {
        if let Some(archive) = &mut lock(&self.0).archive {
            archive.in_step = at;
            archive.is_up = true;
            archive.bytes += bytes;
        }
    }

    pub fn archive_failed(&self) {
        if let Some(archive) = &mut lock(&self.0).archive {
            archive.is_up = false;
            archive.failures += 1;
        }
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
        let state = lock(&self.0);
        let mut out = Exposition::default();
        metrics! { out;
            "replica_source_up", "1 if the source answers, and a majority confirms it" => state.is_reached;
            "replica_lag_seconds", "Seconds since the replica had everything that the source had"
                => state.in_step.map(|at| at.elapsed().as_secs_f64());
            "replica_bytes", "Bytes of the replica" => state.bytes;
            "replica_seq", "Seq of the replica's newest transaction" => state.newest.map(|(seq, _)| seq);
            "replica_time_seconds", "When the newest transaction was committed, in seconds since 1970"
                => state.newest.map(|(_, time_us)| time_us as f64 / 1e6);
            "replica_transactions_total", "Transactions appended by this process" => state.transactions;
            "replica_packs_total", "Packs of the source that the replica has followed" => state.packs;
        }
        if let Some(archive) = &state.archive {
            metrics! { out;
                "replica_archive_up", "1 if the last update of the archive has succeeded" => archive.is_up;
                "replica_archive_lag_seconds", "Seconds since the archive had everything that the replica had"
                    => archive.in_step.elapsed().as_secs_f64();
                "replica_archive_interval_seconds", "Seconds between two updates of the archive"
                    => archive.every.as_secs_f64();
                "replica_archive_failures_total", "Updates of the archive that have failed or were refused"
                    => archive.failures;
                "replica_archive_bytes_total", "Bytes of the replica that this process has added to the archive"
                    => archive.bytes;
            }
        }
        out.text(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alerts_name_only_metrics_that_exist() {
        let lag = SharedLagMetrics::default();
        lag.with_archive(Duration::ZERO);
        lag.in_step(&Report::default(), Instant::now());
        let alerts = include_str!("../../../../deploy/monitoring/alerts.yml").split_whitespace();
        let used: Vec<_> = alerts.filter(|word| word.starts_with("packmaster_replica_")).collect();
        assert!(!used.is_empty());
        for name in used {
            assert!(lag.metrics().contains(&format!("\n{name} ")), "{name}");
        }
    }

    #[test]
    fn metrics_show_how_long_ago_the_replica_was_in_step() {
        let lag = SharedLagMetrics::default();
        assert!(!lag.metrics().contains("lag_seconds"), "it never was");
        let report = Report { newest: Some((7, 2_500_000)), len: 99, ..Report::default() };
        lag.in_step(&report, Instant::now());
        let text = lag.metrics();
        assert!(text.contains("\npackmaster_replica_seq 7\n"), "{text}");
        assert!(text.contains("\npackmaster_replica_time_seconds 2.5\n"), "{text}");
        assert!(text.contains("\npackmaster_replica_source_up 1\n"), "{text}");
        let counter = "packmaster_replica_packs_total";
        assert!(text.contains(&format!("\n# TYPE {counter} counter\n{counter} 0\n")), "{text}");
        lag.lost();
        assert!(lag.metrics().contains("\npackmaster_replica_source_up 0\n"));
    }
}
