//! Decides whether a proxy may answer a sync from its feed, without asking the cluster (`max_staleness`).
//!
//! It may if a confirmed sync began at most `max_staleness` ago, and the feed has reached that sync's position. Then
//! the feed has every commit that was acknowledged anywhere before that sync began. It always has those that this proxy
//! has acknowledged. The clock only bounds how old a snapshot is: commits are checked as without it.

use std::collections::BTreeMap;

/// Tracks how stale the feed may be, from the start time of the last confirmed sync.
#[derive(Default)]
pub struct StalenessTracker {
    /// None: every sync is confirmed.
    max_staleness_us: Option<u64>,
    /// The present time, on a clock that also runs while the host is suspended.
    now_us: u64,
    /// The start times of the syncs that are being confirmed, by request id.
    pending_sync_start_us: BTreeMap<u64, u64>,
    /// When the last confirmed sync began.
    confirmed_us: Option<u64>,
}

impl StalenessTracker {
    pub fn new(max_staleness_us: u64) -> StalenessTracker {
        StalenessTracker { max_staleness_us: Some(max_staleness_us), ..StalenessTracker::default() }
    }

    pub fn max_staleness_us(&self) -> Option<u64> {
        self.max_staleness_us
    }

    pub fn set_time(&mut self, now_us: u64) {
        self.now_us = now_us;
    }

    pub fn on_sync_begun(&mut self, id: u64) {
        self.pending_sync_start_us.insert(id, self.now_us);
    }

    /// The request is answered, and the feed has reached the position in the answer.
    pub fn on_sync_confirmed(&mut self, id: u64) {
        self.confirmed_us = self.pending_sync_start_us.get(&id).copied().or(self.confirmed_us);
        self.pending_sync_start_us.retain(|pending, _| *pending > id);
    }

    /// The feed has a gap, or comes from another node: no sync that has begun so far counts.
    pub fn reset(&mut self) {
        self.pending_sync_start_us.clear();
        self.confirmed_us = None;
    }

    pub fn allows_local_reads(&self) -> bool {
        self.max_staleness_us.zip(self.confirmed_us).is_some_and(|(limit_us, began_us)| {
            self.now_us.saturating_sub(began_us) <= limit_us || mutant!(LocalReadsForEver)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_counts_from_the_beginning_of_the_confirmed_sync() {
        let mut reads = StalenessTracker::new(100);
        reads.set_time(1000);
        reads.on_sync_begun(1);
        assert!(!reads.allows_local_reads());
        reads.set_time(1100);
        reads.on_sync_confirmed(1);
        assert!(reads.allows_local_reads());
        reads.set_time(1101);
        assert!(!reads.allows_local_reads());
    }

    #[test]
    fn a_sync_from_before_a_reset_does_not_count_and_none_does_by_default() {
        let mut reads = StalenessTracker::new(100);
        reads.on_sync_begun(1);
        reads.reset();
        reads.on_sync_confirmed(1);
        assert!(!reads.allows_local_reads());

        let mut strict = StalenessTracker::default();
        strict.on_sync_begun(1);
        strict.on_sync_confirmed(1);
        assert!(!strict.allows_local_reads());
    }
}
