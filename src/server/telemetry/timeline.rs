//! Samples of the cluster's state over the last hour, as this process has seen it, for the status page.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use packmaster_core::admin::model::words::NodeRole;
use packmaster_core::admin::model::{CommitTimes, Status, Verdict};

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
        self.commit_count = self.commit_count.saturating_add(more.commit_count);
        self.sum_us = self.sum_us.saturating_add(more.sum_us);
        self.slowest_us = self.slowest_us.max(more.slowest_us);
    }
}

#[derive(Clone, Copy)]
pub struct Sample {
    pub wall_us: u64,
    pub verdict: Verdict,
    /// Of the commits of all clients since the previous sample.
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
    /// The count and the sum of each node's commit times, at the last sample.
    last_sums_by_node: HashMap<String, (u64, u64)>,
}

impl Timeline {
    pub fn add_sample(&mut self, wall_us: u64, status: &Status) {
        let latency = self.take_new_commits(status);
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

    fn take_new_commits(&mut self, status: &Status) -> CommitLatencyTotals {
        let mut all = CommitLatencyTotals::default();
        for node in status.nodes.iter().filter(|node| node.answering) {
            let CommitTimes { count, sum_us, ref peaks, .. } = node.commit_times;
            let Some(last) = self.last_sums_by_node.insert(node.name.clone(), (count, sum_us))
            else {
                continue;
            };
            let has_restarted = count < last.0 || sum_us < last.1;
            let (last_count, last_sum_us) = if has_restarted { (0, 0) } else { last };
            let (commit_count, sum_us) = (count - last_count, sum_us - last_sum_us);
            let peak_us = peaks.iter().find(|(nth, _)| *nth > last_count).map_or(0, |(_, us)| *us);
            let slowest_us = peak_us.max(sum_us.checked_div(commit_count).unwrap_or(0));
            all.add(CommitLatencyTotals { commit_count, sum_us, slowest_us });
        }
        all
    }

    pub fn samples(&self) -> Vec<Sample> {
        self.samples.iter().copied().collect()
    }
}
