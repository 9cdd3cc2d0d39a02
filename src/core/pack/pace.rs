//! Limits the rate of a job.
//!
//! Before each step of a job, the caller asks how long to wait. A node waits on the job's thread, the simulator in its
//! event queue. Only a little unused time is saved up, so that a job that was idle cannot occupy the disk afterwards.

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

    #[test]
    fn unused_time_is_not_saved_up() {
        let mut pace = JobRateLimiter::default();
        pace.wait_us(0, 0, 1000);
        assert_eq!(pace.wait_us(60_000_000, 100, 1000), 0);
        let wait_us = pace.wait_us(60_000_000, 1100, 1000);
        assert_eq!(wait_us, 1_000_000 - IDLE_CREDIT_US_MAX);
    }
}
