//! Keeps this node from starting a Raft election while another one may still succeed.
//!
//! An election needs syncs on the candidate's disk, a round trip, and syncs on a voter's disk. A new campaign makes the
//! votes of the previous one worthless. So a node waits for as long as those steps take in this cluster
//! (`failover::speed`). If elections fail all the same, each one gets twice the time.

use serde::{Deserialize, Serialize};

use crate::delays::CAMPAIGN_STEP_MS;
use crate::types::Now;

/// The wait is doubled at most this often: with three voters, to between 1.9 and 3.8 s.
const DOUBLINGS_MAX: u32 = 4;

/// The elections that have begun since this node last knew a leader.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct CampaignBackoff {
    term: u64,
    leaderless_terms: u32,
    /// This node has let a better candidate go first in this term. It does that only once, since that candidate may be
    /// unable to win.
    has_yielded_in_term: bool,
    /// When the newest election began, and the time that it gets in addition to its syncs and round trips.
    election: Option<(Now, u64)>,
}

impl CampaignBackoff {
    /// Starts again from no wait, since this term has a leader or is the one that the node has started with.
    pub(super) fn new_at_term(term: u64) -> CampaignBackoff {
        CampaignBackoff { term, ..CampaignBackoff::default() }
    }

    pub(super) fn is_new_term(&self, term: u64) -> bool {
        term > self.term
    }

    /// Notes a new term without a leader. The wait doubles with each such term. It grows with this node's
    /// `rank` among the `voters`, so that two nodes do not split the votes again and again.
    pub fn begin_leaderless_term(&mut self, term: u64, rank: usize, voters: usize, now: Now) {
        let failed = self.leaderless_terms;
        self.term = term;
        self.leaderless_terms = failed.saturating_add(1);
        self.has_yielded_in_term = false;
        let steps_ms = CAMPAIGN_STEP_MS * (voters + 1 + 2 * rank) as u64;
        let doubled_ms = steps_ms << failed.min(DOUBLINGS_MAX);
        let wait_ms = if !mutant!(CampaignWithoutBackoff) { doubled_ms } else { 0 };
        self.election = Some((now, wait_ms));
    }

    /// Lets a better candidate go first. Returns false if this node has done that in this term before.
    pub(super) fn yield_once_per_term(&mut self, now: Now) -> bool {
        if self.has_yielded_in_term {
            return false;
        }
        self.has_yielded_in_term = true;
        self.election = Some((now, self.election.map_or(CAMPAIGN_STEP_MS, |(_, wait_ms)| wait_ms)));
        true
    }

    /// The node starts no campaign before this time of the monotonic clock. `steps_ms` gives the time for the syncs and
    /// round trips of an election.
    pub(super) fn earliest_campaign_us(&self, steps_ms: impl FnOnce() -> u64) -> u64 {
        self.election.map_or(0, |(began, wait_ms)| began.mono_us + (wait_ms + steps_ms()) * 1000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Now = Now { mono_us: 0, wall_us: 0 };

    #[test]
    fn the_wait_doubles_up_to_a_limit_and_grows_with_the_rank() {
        for (rank, waits_ms) in
            [(0, [120, 240, 480, 960, 1920, 1920]), (2, [240, 480, 960, 1920, 3840, 3840])]
        {
            let mut backoff = CampaignBackoff::new_at_term(0);
            let waited_ms = [1, 2, 3, 4, 5, 6].map(|term| {
                backoff.begin_leaderless_term(term, rank, 3, NOW);
                backoff.earliest_campaign_us(|| 1000) / 1000 - 1000
            });
            assert_eq!(waited_ms, waits_ms);
        }
        assert_eq!(CampaignBackoff::new_at_term(6).earliest_campaign_us(|| 1000), 0);
    }

    #[test]
    fn a_node_gives_way_once_in_a_term() {
        let mut backoff = CampaignBackoff::new_at_term(1);
        assert!(backoff.yield_once_per_term(NOW) && !backoff.yield_once_per_term(NOW));
        backoff.begin_leaderless_term(2, 0, 3, NOW);
        assert!(backoff.yield_once_per_term(NOW));
    }
}
