//! Measures how fast this node's disk fills.

use serde::{Deserialize, Serialize};

use crate::types::{Generation, Now};

const DAY_US: u64 = 86_400_000_000;
/// A shorter time says too little about a day.
const MEASURED_TIME_US_MIN: u64 = 1_000_000;

/// The state of the disk at one time.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Sample {
    wall_us: u64,
    /// All bytes that this process has seen the master append.
    appended_bytes: u64,
    /// The free space plus this node's data files. It shrinks when another program writes to the disk.
    usable_bytes: u64,
}

/// The growth of the current file, in the last moments and in the last days.
#[derive(Default, Serialize, Deserialize)]
pub struct GrowthMeter {
    /// The generation and the length of the master's file at the last update, if they were known, and its time.
    last_file: Option<(Generation, u64)>,
    updated_at: Now,
    appended_bytes: u64,
    /// The appended bytes, each weighted by how recent it is.
    recent_growth_bytes: u64,
    /// Two samples that are up to a day apart, the older one first.
    daily_samples: Option<(Sample, Sample)>,
}

impl GrowthMeter {
    /// Notes the generation and the length of the master's file. `recent_growth_bytes` then estimates the growth of the
    /// last `window_ms`. What the file has grown while this node did not know it does not count.
    pub fn record_file_length(
        &mut self,
        file: Option<(Generation, u64)>,
        window_ms: u64,
        now: Now,
    ) {
        let grown = match (std::mem::replace(&mut self.last_file, file), file) {
            (Some((known, before)), Some((generation, bytes))) if known == generation => {
                bytes.saturating_sub(before)
            }
            _ => 0,
        };
        let passed_ms = now.since_ms(std::mem::replace(&mut self.updated_at, now)).min(window_ms);
        let faded = (u128::from(self.recent_growth_bytes) * u128::from(passed_ms))
            .div_ceil(u128::from(window_ms.max(1)));
        self.recent_growth_bytes = (self.recent_growth_bytes - faded as u64).saturating_add(grown);
        self.appended_bytes = self.appended_bytes.saturating_add(grown);
    }

    pub fn recent_growth_bytes(&self) -> u64 {
        self.recent_growth_bytes
    }

    /// By how much commits and other programs have reduced the room per day, in the last one or two days. None if they
    /// have not, or if this process has only just started.
    pub fn update_bytes_per_day(&mut self, usable_bytes: u64, wall_us: u64) -> Option<u64> {
        let present = Sample { wall_us, appended_bytes: self.appended_bytes, usable_bytes };
        let (older, newer) = match self.daily_samples {
            Some((_, newer)) if wall_us.saturating_sub(newer.wall_us) >= DAY_US => (newer, present),
            Some((older, newer)) if wall_us >= newer.wall_us => (older, newer),
            _ => (present, present),
        };
        self.daily_samples = Some((older, newer));
        let appended = present.appended_bytes - older.appended_bytes;
        let used = appended.saturating_add(older.usable_bytes.saturating_sub(usable_bytes));
        bytes_per_day(used, wall_us - older.wall_us)
    }
}

/// Scales the growth in `passed_us` to a day. None if there was no growth, or if the time is too short.
pub fn bytes_per_day(bytes: u64, passed_us: u64) -> Option<u64> {
    if bytes == 0 || passed_us < MEASURED_TIME_US_MIN {
        return None;
    }
    let daily = u128::from(bytes) * u128::from(DAY_US) / u128::from(passed_us);
    Some(daily.min(crate::AMOUNT_MAX.into()) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Now {
        Now { mono_us: ms * 1000, wall_us: ms * 1000 }
    }

    #[test]
    fn recent_growth_approaches_what_is_written_in_the_window_and_fades() {
        let mut meter = GrowthMeter::default();
        for step in 0..1000 {
            meter.record_file_length(Some((Generation(1), step * 1000)), 5000, at(step * 100));
        }
        assert!(
            (49_000..=50_000).contains(&meter.recent_growth_bytes()),
            "{}",
            meter.recent_growth_bytes()
        );
        meter.record_file_length(Some((Generation(2), 5_000_000)), 5000, at(200_000));
        assert_eq!(meter.recent_growth_bytes(), 0, "a new file is no growth");
        meter.record_file_length(None, 5000, at(200_100));
        meter.record_file_length(Some((Generation(2), 9_000_000)), 5000, at(200_200));
        assert_eq!(meter.recent_growth_bytes(), 0, "nor is what this node has missed");
    }

    #[test]
    fn daily_growth_counts_commits_and_other_programs_but_not_a_larger_disk() {
        let mut meter = GrowthMeter::default();
        meter.record_file_length(Some((Generation(1), 0)), 5000, at(0));
        assert_eq!(meter.update_bytes_per_day(10_000, DAY_US), None);
        meter.record_file_length(Some((Generation(1), 100)), 5000, at(1));
        assert_eq!(meter.update_bytes_per_day(9_700, DAY_US * 3 / 2), Some(800));
        assert_eq!(meter.update_bytes_per_day(90_000, DAY_US * 2), Some(100));
        assert_eq!(meter.update_bytes_per_day(90_000, 5), None, "the clock was set back");
    }
}
