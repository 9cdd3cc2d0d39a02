//! Limits the rate of a job.
//!
//! Before each step of a job, the caller asks how long to wait. A node waits on the job's thread, the simulator in its
//! event queue. Only a little unused time is saved up, so that a job that was idle cannot occupy the disk afterwards.
//!
//! Work that *chases* the clients, in passes over what they have committed meanwhile, would never end if they wrote
//! more than the rate. So the rate limits only how fast its *gap* shrinks: the bytes of the file that it has not read.

use serde::{Deserialize, Serialize};

use crate::delays::CHASE_LOSES_AFTER_MS;
use crate::types::Now;

const IDLE_CREDIT_US_MAX: u64 = 200_000;

/// The rate limiter of one job: counts the job's bytes since a starting time.
#[derive(Default)]
pub struct JobRateLimiter {
    bytes_per_second: u64,
    since_us: u64,
    /// Bytes that the job had read and written at `since_us`.
    bytes_before: u64,
}

impl JobRateLimiter {
    /// How long to wait before the next step, in microseconds. `moved`: bytes read and written so far. `rate`: bytes
    /// per second, 0 for unlimited.
    pub fn wait_us(&mut self, now_us: u64, moved: u64, rate: u64) -> u64 {
        if rate != self.bytes_per_second {
            *self =
                JobRateLimiter { bytes_per_second: rate, since_us: now_us, bytes_before: moved };
        }
        if rate == 0 {
            return 0;
        }
        let took_us =
            u128::from(moved.saturating_sub(self.bytes_before)) * 1_000_000 / u128::from(rate);
        let due_us = self.since_us.saturating_add(u64::try_from(took_us).unwrap_or(u64::MAX));
        if now_us > due_us.saturating_add(IDLE_CREDIT_US_MAX) {
            self.since_us = now_us - IDLE_CREDIT_US_MAX;
            self.bytes_before = moved;
        }
        due_us.saturating_sub(now_us)
    }
}

/// What the core knows of a chase, over all its passes.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Chase {
    /// The rate has allowed the gap to shrink to this many bytes.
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

    /// Returns the meter for the job of this pass.
    pub fn begin_pass(&mut self, gap_bytes: u64, now: Now) -> GapMeter {
        self.allowed_gap_bytes = self.allowed_gap_bytes.min(gap_bytes);
        self.pass_began_at = now;
        GapMeter { least_gap_bytes: self.allowed_gap_bytes, gained_bytes: 0 }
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

/// Counts, in the job of one pass, by how much it has gained on the clients.
#[derive(Clone, Copy)]
pub(crate) struct GapMeter {
    least_gap_bytes: u64,
    gained_bytes: u64,
}

impl GapMeter {
    pub(super) fn note_gap(&mut self, gap_bytes: u64) {
        self.gained_bytes += self.least_gap_bytes.saturating_sub(gap_bytes);
        self.least_gap_bytes = self.least_gap_bytes.min(gap_bytes);
    }

    pub(super) fn gained_bytes(&self) -> u64 {
        self.gained_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn only_what_a_chase_gains_counts_against_its_rate() {
        let mut chase = Chase::new(at(0));
        let mut meter = chase.begin_pass(5000, at(0));
        [4000, 9000, 4500, 3000].into_iter().for_each(|gap| meter.note_gap(gap));
        assert_eq!(meter.gained_bytes(), 2000);
        chase.end_pass(1000, at(2000));
        // A large commit has arrived just before the next pass.
        let mut meter = chase.begin_pass(8000, at(2000));
        meter.note_gap(2500);
        assert_eq!(meter.gained_bytes(), 500);
        chase.end_pass(1000, at(5000));
        let mut meter = chase.begin_pass(8000, at(5000));
        meter.note_gap(0);
        assert_eq!(meter.gained_bytes(), 0, "the rate has allowed all of the first gap");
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
