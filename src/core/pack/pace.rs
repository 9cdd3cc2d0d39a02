//! Limits the rate of a job.
//!
//! Before each step of a job, the caller asks how long to wait. A node waits on the job's thread, the simulator in its
//! event queue. Only a little unused time is saved up, so that a job that was idle cannot occupy the disk afterwards.
//!
//! Work that *chases* the clients, in passes over what they have committed meanwhile, would never end if they wrote
//! more than the rate. And if it only just caught up, each step of a pack would leave more work to the next one. So its
//! *gap*, the bytes of the file that it has not read, may shrink by a multiple of what the clients add. The rate limits
//! only how much faster it shrinks.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::delays::CHASE_LOSES_AFTER_MS;
use crate::storage::DiskFile;
use crate::types::Now;

const IDLE_CREDIT_US_MAX: u64 = 200_000;
/// For each byte that clients add, a gap may shrink by this many without regard to the rate.
pub(super) const FREE_GAIN_FACTOR: u64 = 2;

/// The rate limiter of one job: counts the job's bytes since a starting time.
#[derive(Default)]
pub struct JobRateLimiter {
    bytes_per_second: u64,
    since_us: u64,
    /// Bytes that the job had read and written at `since_us`.
    bytes_before: u64,
    /// The greatest count so far. That of a chase falls when clients write, which must not count as idle time.
    bytes_max: u64,
}

impl JobRateLimiter {
    /// How long to wait before the next step, in microseconds. `moved`: bytes read and written so far. `rate`: bytes
    /// per second, 0 for unlimited.
    pub fn wait_us(&mut self, now_us: u64, moved: u64, rate: u64) -> u64 {
        if rate != self.bytes_per_second {
            *self = JobRateLimiter {
                bytes_per_second: rate,
                since_us: now_us,
                bytes_before: moved,
                bytes_max: moved,
            };
        }
        if rate == 0 {
            return 0;
        }
        self.bytes_max = self.bytes_max.max(moved);
        if now_us > self.due_us(self.bytes_max).saturating_add(IDLE_CREDIT_US_MAX) {
            self.since_us = now_us - IDLE_CREDIT_US_MAX;
            self.bytes_before = self.bytes_max;
        }
        self.due_us(moved).saturating_sub(now_us)
    }

    /// When the rate has allowed this many bytes.
    fn due_us(&self, moved: u64) -> u64 {
        let bytes = u128::from(moved.saturating_sub(self.bytes_before));
        let took_us = bytes * 1_000_000 / u128::from(self.bytes_per_second);
        self.since_us.saturating_add(u64::try_from(took_us).unwrap_or(u64::MAX))
    }
}

/// The number whose fall the rate limits. It stays the same while the gap shrinks by what is free.
fn paced_gap_bytes(gap_bytes: u64, file_bytes: u64) -> u64 {
    gap_bytes + if !mutant!(LowRateMultiplies) { FREE_GAIN_FACTOR * file_bytes } else { 0 }
}

/// What the core knows of a chase, over all its passes.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Chase {
    /// The rate has allowed `paced_gap_bytes` to fall to this.
    allowed_gap_bytes: u64,
    pass_began_at: Now,
    /// The least sum of the gap and the file's length. It falls while the work is twice as fast as the clients.
    least_sum_bytes: u64,
    gained_at: Now,
    is_losing: bool,
}

impl Chase {
    pub fn new(now: Now) -> Chase {
        Chase {
            allowed_gap_bytes: u64::MAX,
            pass_began_at: now,
            least_sum_bytes: u64::MAX,
            gained_at: now,
            is_losing: false,
        }
    }

    /// Returns the meter for the job of this pass, which reads `file` from `offset` on. `file_bytes` is its length with
    /// what is on the way to the disk.
    pub fn begin_pass(
        &mut self,
        file: Arc<dyn DiskFile>,
        offset: u64,
        file_bytes: u64,
        now: Now,
    ) -> GapMeter {
        let paced_bytes = paced_gap_bytes(file_bytes.saturating_sub(offset), file_bytes);
        self.allowed_gap_bytes = self.allowed_gap_bytes.min(paced_bytes);
        self.pass_began_at = now;
        GapMeter { file, allowed_gap_bytes: self.allowed_gap_bytes }
    }

    /// `rate`: by how many bytes per second the gap may shrink; 0 for unlimited.
    pub fn end_pass(&mut self, rate: u64, now: Now) {
        let allowed = rate.saturating_mul(self.pass_ms(now).max(1)).div_ceil(1000);
        self.allowed_gap_bytes =
            if rate == 0 { 0 } else { self.allowed_gap_bytes.saturating_sub(allowed) };
    }

    /// The time since the last pass began.
    pub fn pass_ms(&self, now: Now) -> u64 {
        now.since_ms(self.pass_began_at)
    }

    /// The gap must shrink by more than the clients add to `file_bytes`. A smaller gain could take any time.
    pub fn note_gap(&mut self, gap_bytes: u64, file_bytes: u64, now: Now) {
        let sum_bytes = gap_bytes.saturating_add(file_bytes);
        if sum_bytes < self.least_sum_bytes || gap_bytes == 0 {
            (self.least_sum_bytes, self.gained_at) = (sum_bytes, now);
        }
        self.is_losing |= now.since_ms(self.gained_at) >= CHASE_LOSES_AFTER_MS;
    }

    /// Whether the gap has once shrunk too slowly. The jobs of this chase then run at normal priority.
    pub fn is_losing(&self) -> bool {
        self.is_losing && !mutant!(LosingJobStarves)
    }
}

/// Measures the gap in the job of one pass.
pub(crate) struct GapMeter {
    file: Arc<dyn DiskFile>,
    allowed_gap_bytes: u64,
}

impl GapMeter {
    /// What counts against the rate when the job has read up to `offset`. It falls while the job waits and clients
    /// write, so they end that wait.
    pub(super) fn paced_bytes(&self, offset: u64) -> u64 {
        // The next step of the job reports a file that fails.
        let Ok(file_bytes) = self.file.len() else { return 0 };
        let paced_bytes = paced_gap_bytes(file_bytes.saturating_sub(offset), file_bytes);
        self.allowed_gap_bytes.saturating_sub(paced_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::Disk;
    use crate::storage::mem::MemDisk;

    #[test]
    fn a_rate_is_kept_and_a_changed_rate_starts_again() {
        let mut pace = JobRateLimiter::default();
        assert_eq!(pace.wait_us(5, 1 << 20, 0), 0, "unlimited");
        assert_eq!(pace.wait_us(10, 1 << 20, 1000), 0, "what was moved before does not count");
        assert_eq!(pace.wait_us(10, (1 << 20) + 500, 1000), 500_000);
        assert_eq!(pace.wait_us(300_010, (1 << 20) + 500, 1000), 200_000);
        assert_eq!(pace.wait_us(300_010, (1 << 20) + 500, 2000), 0);
        assert_eq!(pace.wait_us(300_010, (1 << 20) + 501, 2000), 500);
    }

    fn at(ms: u64) -> Now {
        Now { mono_us: ms * 1000, wall_us: 0 }
    }

    #[test]
    fn what_clients_add_lets_a_chase_go_faster_than_its_rate() {
        let file = MemDisk::new().create("file").unwrap();
        let grow_to = |bytes: u64| file.write_at(bytes - 1, &[0]).unwrap();
        grow_to(9000);
        let mut chase = Chase::new(at(0));
        let meter = chase.begin_pass(file.clone(), 0, 9000, at(0));
        assert_eq!(meter.paced_bytes(4000), 4000);
        grow_to(10_000);
        assert_eq!(meter.paced_bytes(4000), 1000, "1,000 to keep up, and 2,000 to catch up");
        assert_eq!(meter.paced_bytes(9000), 6000);
        chase.end_pass(1000, at(6000));
        // A large commit has arrived just before the next pass.
        grow_to(50_000);
        let meter = chase.begin_pass(file.clone(), 9000, 50_000, at(6000));
        assert_eq!(meter.paced_bytes(50_000), 0);
    }

    #[test]
    fn a_count_that_falls_ends_the_wait_and_is_not_forgotten() {
        let mut pace = JobRateLimiter::default();
        pace.wait_us(0, 0, 1000);
        assert_eq!(pace.wait_us(0, 5000, 1000), 5_000_000);
        assert_eq!(pace.wait_us(1_000_000, 100, 1000), 0);
        assert_eq!(pace.wait_us(9_000_000, 100, 1000), 0);
        assert_eq!(pace.wait_us(9_000_000, 5000, 1000), 0, "these bytes were paid for");
        assert_eq!(pace.wait_us(9_000_000, 6000, 1000), 1_000_000 - IDLE_CREDIT_US_MAX);
    }

    #[test]
    fn a_chase_loses_if_its_gap_does_not_shrink() {
        let mut chase = Chase::new(at(0));
        for tenth in 0..50 {
            chase.note_gap(10_000 - 100 * tenth + 500 * (tenth % 2), 20_000, at(100 * tenth));
        }
        assert!(!chase.is_losing());
        chase.note_gap(6000, 20_000, at(5000 + CHASE_LOSES_AFTER_MS));
        assert!(chase.is_losing());
    }

    #[test]
    fn a_chase_loses_if_it_gains_less_than_the_clients_add() {
        for (added_bytes, is_losing) in [(90, false), (110, true)] {
            let mut chase = Chase::new(at(0));
            for tenth in 0..50 {
                chase.note_gap(10_000 - 100 * tenth, 20_000 + added_bytes * tenth, at(100 * tenth));
            }
            assert_eq!(chase.is_losing(), is_losing);
        }
    }

    #[test]
    fn unused_time_is_not_saved_up() {
        let mut pace = JobRateLimiter::default();
        pace.wait_us(0, 0, 1000);
        assert_eq!(pace.wait_us(60_000_000, 100, 1000), 0);
        let wait_us = pace.wait_us(60_000_000, 1100, 1000);
        assert_eq!(wait_us, 1_000_000 - IDLE_CREDIT_US_MAX);
    }
}
