//! Measures how fast this node's disk writes: the bytes of its tasks, divided by the time in which it had any.
//!
//! That is the disk's rate only if the disk is never idle. Otherwise each sync has few bytes, and the disk could write
//! more. So a disk that had little to write may seem slower than it is, but never faster.

use serde::{Deserialize, Serialize};

use crate::types::Now;

/// The rate is that of the present period and the one before.
const PERIOD_MS: u64 = 3000;

#[derive(Default, Serialize, Deserialize)]
pub struct DiskRateMeter {
    present: Work,
    earlier: Work,
    period_began_at: Now,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Work {
    bytes: u64,
    busy_us: u64,
}

impl DiskRateMeter {
    /// A task ends now. The disk has worked on it since `began`.
    pub fn record(&mut self, bytes: u64, began: Now, now: Now) {
        // The tasks of one batch end together, and the first of them has all its time.
        let busy_us = now.mono_us.saturating_sub(began.mono_us);
        if busy_us > 0 && began.since_ms(self.period_began_at) >= PERIOD_MS {
            self.earlier = std::mem::take(&mut self.present);
            self.period_began_at = began;
        }
        self.present.bytes += bytes;
        self.present.busy_us += busy_us;
    }

    /// None if the disk has lately written less than `bytes_min`.
    pub fn bytes_per_s(&self, bytes_min: u64) -> Option<u64> {
        let bytes = self.present.bytes + self.earlier.bytes;
        let busy_ms = (self.present.busy_us + self.earlier.busy_us).div_ceil(1000);
        (bytes >= bytes_min).then(|| bytes * 1000 / busy_ms.max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In each of these seconds, the disk writes a batch of two tasks of 500 bytes, which takes `ms`.
    fn write(meter: &mut DiskRateMeter, seconds: std::ops::Range<u64>, ms: u64) {
        let at = |ms: u64| Now { mono_us: ms * 1000, wall_us: 0 };
        for second in seconds {
            let end = at(1000 * second + ms);
            meter.record(500, at(1000 * second), end);
            meter.record(500, end, end);
        }
    }

    #[test]
    fn only_the_busy_time_of_the_last_seconds_counts() {
        let mut meter = DiskRateMeter::default();
        write(&mut meter, 0..1, 10);
        assert_eq!(meter.bytes_per_s(2000), None);
        write(&mut meter, 1..60, 10);
        assert_eq!(meter.bytes_per_s(2000), Some(100_000));
        write(&mut meter, 60..66, 1000);
        assert_eq!(meter.bytes_per_s(2000), Some(1000));
    }
}
