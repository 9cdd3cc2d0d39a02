//! Decides when the status calls a disk slow. Sound disks have slow moments, so the finding comes and goes late.

use serde::{Deserialize, Serialize};

use crate::types::Now;

/// A disk is slow if most sampled syncs take this long. The alert `PackmasterSlowDisk` has the same limit.
const SLOW_SYNC_MS: u64 = 100;
/// Syncs must have been slow for this long.
const SLOW_FOR_MS: u64 = 5_000;
/// Syncs that take this long count at once, since `ctl` extends its time limits for them.
const VERY_SLOW_SYNC_MS: u64 = 500;
/// The finding stays for this long after syncs have become fast.
const FAST_FOR_MS: u64 = 20_000;
/// Older samples say nothing about the disk.
const SAMPLE_AGE_MS_MAX: u64 = 60_000;

#[derive(Default, Serialize, Deserialize)]
pub struct SlowSyncs {
    /// How long some of the last syncs took. They do not overlap, so one slow sync is in only one of them.
    samples_ms: [u64; 5],
    /// Since when most samples are slow.
    slow_since: Option<Now>,
    /// The median of the samples when the disk was last found slow, and the time of that.
    finding: Option<(u64, Now)>,
}

impl SlowSyncs {
    pub fn record(&mut self, ms: u64, now: Now) {
        self.samples_ms.rotate_right(1);
        self.samples_ms[0] = ms;
        let mut sorted = self.samples_ms;
        sorted.sort_unstable();
        let median = sorted[sorted.len() / 2];
        if self.slow_median_ms(now).is_none() {
            self.finding = None;
        }
        self.slow_since = (median >= SLOW_SYNC_MS).then(|| self.slow_since.unwrap_or(now));
        let Some(since) = self.slow_since.filter(|_| ms >= SLOW_SYNC_MS) else { return };
        if self.finding.is_some()
            || median >= VERY_SLOW_SYNC_MS
            || now.since_ms(since) >= SLOW_FOR_MS
        {
            self.finding = Some((median, now));
        }
    }

    /// The usual time of a sync, if the disk is slow.
    pub fn slow_median_ms(&self, now: Now) -> Option<u64> {
        let (median, found_at) = self.finding?;
        let valid_ms = if self.slow_since.is_some() { SAMPLE_AGE_MS_MAX } else { FAST_FOR_MS };
        (now.since_ms(found_at) < valid_ms).then_some(median)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds at which the finding changes, with five syncs in each second.
    fn changes(is_slow: impl Fn(u64) -> bool) -> Vec<u64> {
        let (mut syncs, mut was_found) = (SlowSyncs::default(), false);
        Vec::from_iter((0..200).filter(|second| {
            let now = Now { mono_us: second * 1_000_000, wall_us: 0 };
            (0..5).for_each(|_| syncs.record(if is_slow(*second) { 150 } else { 1 }, now));
            let is_found = syncs.slow_median_ms(now).is_some();
            std::mem::replace(&mut was_found, is_found) != is_found
        }))
    }

    #[test]
    fn the_finding_does_not_follow_each_second() {
        assert_eq!(changes(|second| second % 4 < 2), [0; 0]);
        assert_eq!(changes(|second| second < 10 || second == 40), [5, 29]);
        assert_eq!(changes(|second| second < 10 || second % 4 < 2), [5]);
    }
}
