//! Samples of the cluster's state over the last hour, as this process has seen it, for the status page.

use std::collections::VecDeque;
use std::time::Duration;

use packmaster_core::admin::model::words::NodeRole;
use packmaster_core::admin::model::{Status, Verdict};

pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
pub const RETENTION_US: u64 = 3_600_000_000;

#[derive(Clone, Copy, Default)]
pub struct CommitLatencyTotals {
    pub commit_count: u64,
    pub sum_us: u64,
    pub slowest_us: u64,
}

impl CommitLatencyTotals {
    pub fn add(&mut self, more: CommitLatencyTotals) {
        self.commit_count += more.commit_count;
        self.sum_us += more.sum_us;
        self.slowest_us = self.slowest_us.max(more.slowest_us);
    }
}

#[derive(Clone, Copy)]
pub struct Sample {
    pub wall_us: u64,
    pub verdict: Verdict,
    /// Latency since the previous sample: on the master of all commits, on a slave of those of its clients and proxies.
    pub latency: CommitLatencyTotals,
    pub max_lag_transactions: u64,
    /// Commits of the whole cluster since the sample before, and the time between the two; 0 for the first sample.
    pub commits: u64,
    pub interval_us: u64,
}

impl Sample {
    pub fn commits_per_s(&self) -> Option<f64> {
        (self.interval_us > 0).then(|| self.commits as f64 * 1e6 / self.interval_us as f64)
    }
}

/// The samples of the last hour, oldest first.
#[derive(Default)]
pub struct Timeline {
    samples: VecDeque<Sample>,
    /// The newest committed transaction and the epoch, at the last sample.
    last_seq_and_epoch: Option<(u64, u64)>,
}

impl Timeline {
    pub fn add_sample(&mut self, wall_us: u64, status: &Status, latency: CommitLatencyTotals) {
        // The clock may have been set back.
        while self.samples.pop_back_if(|sample| sample.wall_us >= wall_us).is_some() {}
        while self.samples.pop_front_if(|sample| sample.wall_us + RETENTION_US <= wall_us).is_some()
        {
        }
        let known = status
            .nodes
            .iter()
            .filter(|node| !node.is(NodeRole::Witness) && node.seen_ms_ago.is_some());
        let max_lag_transactions = known.map(|node| node.lag.transactions).max().unwrap_or(0);
        let seq = status.nodes.iter().map(|node| node.committed_seq).max().unwrap_or(0);
        let before = self.last_seq_and_epoch.zip(self.samples.back());
        // The transaction that begins an epoch is no commit.
        let (commits, interval_us) = before.map_or((0, 0), |((seq_before, epoch), sample)| {
            let epochs = status.epoch.saturating_sub(epoch);
            (seq.saturating_sub(seq_before).saturating_sub(epochs), wall_us - sample.wall_us)
        });
        // A node that has just started does not know yet how far the cluster is.
        if status.master.is_some() || self.last_seq_and_epoch.is_some() {
            self.last_seq_and_epoch = Some((seq, status.epoch));
        }
        let verdict = status.verdict;
        self.samples.push_back(Sample {
            wall_us,
            verdict,
            latency,
            max_lag_transactions,
            commits,
            interval_us,
        });
    }

    pub fn samples(&self) -> Vec<Sample> {
        self.samples.iter().copied().collect()
    }
}
