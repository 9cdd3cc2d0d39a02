//! The last hour as this process has seen it, for the page.

use std::collections::VecDeque;
use std::time::Duration;

use packmaster_core::admin::model::{Status, Verdict};
use packmaster_core::admin::words::NodeRole;

pub const SAMPLE_EVERY: Duration = Duration::from_secs(2);
pub const KEPT_US: u64 = 3_600_000_000;

/// Of some commits.
#[derive(Clone, Copy, Default)]
pub struct Latency {
    pub commits: u64,
    pub sum_us: u64,
    pub slowest_us: u64,
}

impl Latency {
    pub fn add(&mut self, more: Latency) {
        self.commits += more.commits;
        self.sum_us += more.sum_us;
        self.slowest_us = self.slowest_us.max(more.slowest_us);
    }
}

#[derive(Clone, Copy)]
pub struct Sample {
    pub wall_us: u64,
    pub verdict: Verdict,
    /// Since the sample before: on the master of all commits, and on a slave of those of its own clients.
    pub latency: Latency,
    /// Transactions that the node lacks which is furthest behind.
    pub lag: u64,
}

/// Oldest first.
#[derive(Default)]
pub struct Timeline(VecDeque<Sample>);

impl Timeline {
    pub fn push(&mut self, wall_us: u64, status: &Status, latency: Latency) {
        // The clock may have been set back.
        while self.0.pop_back_if(|sample| sample.wall_us >= wall_us).is_some() {}
        while self.0.pop_front_if(|sample| sample.wall_us + KEPT_US <= wall_us).is_some() {}
        let known = status
            .nodes
            .iter()
            .filter(|node| !node.is(NodeRole::Witness) && node.seen_ms_ago.is_some());
        let lag = known.map(|node| node.lag.transactions).max().unwrap_or(0);
        self.0.push_back(Sample { wall_us, verdict: status.verdict, latency, lag });
    }

    pub fn samples(&self) -> Vec<Sample> {
        self.0.iter().copied().collect()
    }
}
