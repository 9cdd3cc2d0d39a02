//! The clients of a proxy count in the metrics of the node that it follows, so that nobody has to scrape proxies.
//!
//! The proxy adds up its milestones, and sends the sums with its next ping. What has not been sent when the link or the
//! proxy ends is not counted.

use std::sync::{Arc, Mutex};

use packmaster_core::milestones::{ConflictCause, DurusCommandKind, Milestone};
use packmaster_core::types::Now;
use packmaster_proto::proxy::{Durations, Measured};
use prometheus_client::metrics::histogram::Histogram;

use super::micros_between;
use crate::system::lock;
use crate::telemetry::metrics::{BUCKET_BOUNDS_S, EventMetrics};

/// Bounds the work for one ping, since a histogram takes one value at a time. No proxy has this many commands per ping.
const COMMANDS_PER_PING_MAX: u32 = 200_000;

/// On a proxy: what its clients did since the last ping.
#[derive(Clone, Default)]
pub(crate) struct UnreportedProxyMetrics(Arc<Mutex<Option<Measured>>>);

impl UnreportedProxyMetrics {
    pub(super) fn add_milestone(&self, milestone: &Milestone, now: Now) {
        let mut sums = lock(&self.0);
        let sums = sums.get_or_insert_default();
        match *milestone {
            Milestone::Answered(DurusCommandKind::Load(objects), since) => {
                add_to_bucket(&mut sums.loads, micros_between(since, now));
                let objects = u32::try_from(objects).unwrap_or(u32::MAX);
                sums.loaded_objects = sums.loaded_objects.saturating_add(objects);
            }
            Milestone::Answered(DurusCommandKind::Sync, since) => {
                add_to_bucket(&mut sums.syncs, micros_between(since, now))
            }
            Milestone::Answered(DurusCommandKind::Commit(_, Some(_)), since) => {
                add_to_bucket(&mut sums.commits, micros_between(since, now));
                sums.slowest_commit_us = sums.slowest_commit_us.max(micros_between(since, now));
            }
            Milestone::Conflict(_, ConflictCause::Aborted) => {
                sums.aborted = sums.aborted.saturating_add(1)
            }
            Milestone::Conflict(_, ConflictCause::StaleLoad) => {
                sums.stale_loads = sums.stale_loads.saturating_add(1)
            }
            // The master counts the other conflicts.
            _ => {}
        }
    }

    pub fn take(&self) -> Option<Measured> {
        lock(&self.0).take()
    }
}

fn add_to_bucket(buckets: &mut Vec<Durations>, us: u64) {
    let nth = BUCKET_BOUNDS_S.partition_point(|bound| *bound < us as f64 / 1e6);
    if buckets.len() <= nth {
        buckets.resize(nth + 1, Durations::default());
    }
    buckets[nth].count = buckets[nth].count.saturating_add(1);
    buckets[nth].sum_us = buckets[nth].sum_us.saturating_add(us);
}

/// Adds a proxy's measures to the node's.
pub(super) fn add_to_metrics(measured: &Measured, measures: &EventMetrics) {
    let commits = replay_into_histogram(&measured.commits, &measures.commit);
    replay_into_histogram(&measured.loads, &measures.load);
    replay_into_histogram(&measured.syncs, &measures.sync);
    measures.commits.inc_by(commits);
    measures.loads.inc_by(measured.loaded_objects.into());
    measures.conflict(ConflictCause::Aborted).inc_by(measured.aborted.into());
    measures.conflict(ConflictCause::StaleLoad).inc_by(measured.stale_loads.into());
}

/// Observes each command at the mean of its bucket, which keeps counts and sum exact. Returns the number of commands.
fn replay_into_histogram(buckets: &[Durations], histogram: &Histogram) -> u64 {
    let mut left = COMMANDS_PER_PING_MAX;
    for bucket in buckets {
        let count = bucket.count.min(left);
        (0..count)
            .for_each(|_| histogram.observe(bucket.sum_us as f64 / f64::from(bucket.count) / 1e6));
        left -= count;
    }
    (COMMANDS_PER_PING_MAX - left).into()
}

#[cfg(test)]
mod tests {
    use packmaster_core::types::{CommitId, Seq};

    use super::*;
    use crate::telemetry::metrics::Exposition;

    #[test]
    fn a_node_counts_each_command_of_a_proxy_in_its_bucket() {
        let (unreported, measures) = (UnreportedProxyMetrics::default(), EventMetrics::default());
        let at = |mono_us| Now { mono_us, wall_us: 0 };
        let commit =
            |seq| Milestone::Answered(DurusCommandKind::Commit(CommitId::NONE, seq), at(0));
        for us in [200_000, 240_000, 260_000] {
            unreported.add_milestone(&commit(Some(Seq(1))), at(us));
        }
        unreported.add_milestone(&commit(None), at(1));
        unreported.add_milestone(&Milestone::Answered(DurusCommandKind::Load(7), at(0)), at(5));
        unreported
            .add_milestone(&Milestone::Conflict(CommitId::NONE, ConflictCause::Aborted), at(0));
        add_to_metrics(&unreported.take().unwrap(), &measures);
        assert_eq!(unreported.take(), None);
        let text = Exposition::default().text(&measures);
        for line in [
            "packmaster_commits_total 3",
            "packmaster_commit_duration_seconds_bucket{le=\"0.25\"} 2",
            "packmaster_commit_duration_seconds_count 3",
            "packmaster_loads_total 7",
            "packmaster_conflicts_total{reason=\"aborted\"} 1",
        ] {
            assert!(text.lines().any(|there| there == line), "{line} in {text}");
        }
    }
}
