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

const PROMETHEUS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The metrics, shared by the replica and the HTTP server.
#[derive(Clone, Default)]
pub struct SharedLagMetrics(Arc<Mutex<ReplicaLagMetrics>>);

#[derive(Default)]
struct ReplicaLagMetrics {
    last_in_sync_time: Option<Instant>,
    is_source_usable: bool,
    is_suspended: bool,
    replica_file_bytes: u64,
    newest_seq_and_time_us: Option<(u64, u64)>,
    appended_transaction_count: u64,
    followed_pack_count: u64,
    archive_metrics: Option<ArchiveLagMetrics>,
}

struct ArchiveLagMetrics {
    update_interval: Duration,
    /// When the archive last had everything that the replica had, or else when this process started.
    last_in_sync_time: Instant,
    last_update_succeeded: bool,
    failed_update_count: u64,
    uploaded_bytes: u64,
}

impl SharedLagMetrics {
    /// Records a round that left the replica in sync. `round_start` is when the round asked the source for its files.
    pub fn record_replica_in_sync(&self, report: &Report, round_start: Instant) {
        let mut state = lock(&self.0);
        state.last_in_sync_time = Some(round_start);
        state.is_source_usable = true;
        state.replica_file_bytes = report.len;
        state.newest_seq_and_time_us = report.newest;
        state.appended_transaction_count += report.transactions;
        state.followed_pack_count += u64::from(report.way == UpdateMethod::Rebased);
    }

    pub fn record_source_lost(&self) {
        lock(&self.0).is_source_usable = false;
    }

    pub fn set_suspended(&self, is_suspended: bool) {
        lock(&self.0).is_suspended = is_suspended;
    }

    /// Adds the metrics of an archive that is updated at this interval.
    pub fn enable_archive_metrics(&self, update_interval: Duration) {
        lock(&self.0).archive_metrics = Some(ArchiveLagMetrics {
            update_interval,
            last_in_sync_time: Instant::now(),
            last_update_succeeded: false,
            failed_update_count: 0,
            uploaded_bytes: 0,
        });
    }

    /// Records that the archive has everything that the replica had at `at`.
    pub fn record_archive_update(&self, at: Instant, bytes: u64) {
        if let Some(archive) = &mut lock(&self.0).archive_metrics {
            archive.last_in_sync_time = at;
            archive.last_update_succeeded = true;
            archive.uploaded_bytes += bytes;
        }
    }

    pub fn record_archive_failure(&self) {
        if let Some(archive) = &mut lock(&self.0).archive_metrics {
            archive.last_update_succeeded = false;
            archive.failed_update_count += 1;
        }
    }

    /// Starts to serve /metrics at HOST:PORT.
    pub fn start_http_server(&self, address: &str) -> anyhow::Result<()> {
        let failed = |error: std::io::Error| anyhow::anyhow!("cannot listen on {address}: {error}");
        let listener = TcpListener::bind(address).map_err(failed)?;
        listener.set_nonblocking(true).map_err(failed)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(failed)?;
        let lag = self.clone();
        let page = async move || {
            ([(header::CONTENT_TYPE, PROMETHEUS_CONTENT_TYPE)], lag.render_prometheus_text())
        };
        std::thread::spawn(move || {
            runtime.block_on(async {
                let listener = tokio::net::TcpListener::from_std(listener)?;
                axum::serve(listener, Router::new().route("/metrics", get(page))).await
            })
        });
        Ok(())
    }

    fn render_prometheus_text(&self) -> String {
        let state = lock(&self.0);
        let mut out = Exposition::default();
        metrics! { out;
            "replica_source_up", "1 if the source answers, and a majority confirms it" => state.is_source_usable;
            "replica_suspended", "1 while the replica's directory is not at its path" => state.is_suspended;
            "replica_lag_seconds", "Seconds since the replica had everything that the source had"
                => state.last_in_sync_time.map(|at| at.elapsed().as_secs_f64());
            "replica_bytes", "Bytes of the replica" => state.replica_file_bytes;
            "replica_seq", "Seq of the replica's newest transaction"
                => state.newest_seq_and_time_us.map(|(seq, _)| seq);
            "replica_time_seconds", "When the newest transaction was committed, in seconds since 1970"
                => state.newest_seq_and_time_us.map(|(_, time_us)| time_us as f64 / 1e6);
            "replica_transactions_total", "Transactions appended by this process" => state.appended_transaction_count;
            "replica_packs_total", "Packs of the source that the replica has followed" => state.followed_pack_count;
        }
        if let Some(archive) = &state.archive_metrics {
            metrics! { out;
                "replica_archive_up", "1 if the last update of the archive has succeeded"
                    => archive.last_update_succeeded;
                "replica_archive_lag_seconds", "Seconds since the archive had everything that the replica had"
                    => archive.last_in_sync_time.elapsed().as_secs_f64();
                "replica_archive_interval_seconds", "Seconds between two updates of the archive"
                    => archive.update_interval.as_secs_f64();
                "replica_archive_failures_total", "Updates of the archive that have failed or were refused"
                    => archive.failed_update_count;
                "replica_archive_bytes_total", "Bytes of the replica that this process has added to the archive"
                    => archive.uploaded_bytes;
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
        lag.enable_archive_metrics(Duration::ZERO);
        lag.record_replica_in_sync(&Report::default(), Instant::now());
        let alerts = include_str!("../../../../deploy/monitoring/alerts.yml").split_whitespace();
        let used: Vec<_> = alerts.filter(|word| word.starts_with("packmaster_replica_")).collect();
        assert!(!used.is_empty());
        for name in used {
            assert!(lag.render_prometheus_text().contains(&format!("\n{name} ")), "{name}");
        }
    }

    #[test]
    fn metrics_show_how_long_ago_the_replica_was_in_step() {
        let lag = SharedLagMetrics::default();
        assert!(!lag.render_prometheus_text().contains("lag_seconds"), "it never was");
        let report = Report { newest: Some((7, 2_500_000)), len: 99, ..Report::default() };
        lag.record_replica_in_sync(&report, Instant::now());
        let text = lag.render_prometheus_text();
        assert!(text.contains("\npackmaster_replica_seq 7\n"), "{text}");
        assert!(text.contains("\npackmaster_replica_time_seconds 2.5\n"), "{text}");
        assert!(text.contains("\npackmaster_replica_source_up 1\n"), "{text}");
        let counter = "packmaster_replica_packs_total";
        assert!(text.contains(&format!("\n# TYPE {counter} counter\n{counter} 0\n")), "{text}");
        lag.record_source_lost();
        assert!(lag.render_prometheus_text().contains("\npackmaster_replica_source_up 0\n"));
    }
}
