//! Gives Raft's elections more time when they fail one after the other.
//!
//! An election needs a sync on the candidate's disk, a round trip, and a sync on a voter's disk. A new campaign makes
//! the votes of the previous one worthless. So with a fixed timeout, slow disks or long distances would prevent every
//! election.

use serde::{Deserialize, Serialize};

use crate::delays::CAMPAIGN_STEP_MS;
use crate::mutants::{self, Mutant};
use crate::types::Now;

/// The wait is doubled at most this often: with three voters, to between 1.9 and 3.8 s.
const DOUBLINGS_MAX: u32 = 4;

/// Counts the terms that have begun since this node last knew a leader.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct CampaignBackoff {
    term: u64,
    leaderless_terms: u32,
    until_us: u64,
}

impl CampaignBackoff {
    /// Starts again from no wait, since this term has a leader or is the one that the node has started with.
    pub(super) fn reset(term: u64) -> CampaignBackoff {
        CampaignBackoff { term, ..CampaignBackoff::default() }
    }

    /// Whether `term` has begun since the last call of `begin` or `reset`.
    pub(super) fn is_new(&self, term: u64) -> bool {
        term > self.term
    }

    /// Notes a new term without a leader. From the second such term on, this node waits before it campaigns. The wait
    /// grows with its `rank` among the `voters`, so that two nodes do not split the votes again and again.
    pub(super) fn begin(&mut self, term: u64, rank: usize, voters: usize, now: Now) {
        let failed = self.leaderless_terms;
        (self.term, self.leaderless_terms) = (term, failed.saturating_add(1));
        if failed > 0 && !mutants::broken(Mutant::CampaignWithoutBackoff) {
            let wait_ms = CAMPAIGN_STEP_MS * (voters + 1 + 2 * rank) as u64;
            self.until_us = now.mono_us + (wait_ms << failed.min(DOUBLINGS_MAX)) * 1000;
        }
    }

    /// The node starts no campaign before this time of the monotonic clock.
    pub(super) fn until_us(&self) -> u64 {
        self.until_us
    }
}
