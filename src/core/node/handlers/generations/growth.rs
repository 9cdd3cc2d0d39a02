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
    /// All bytes that this process has appended to its current files.
    appended_bytes: u64,
    /// The free space plus this node's data files. It shrinks when another program writes to the disk.
    usable_bytes: u64,
}

/// The growth of the current file, in the last moments and in the last days.
#[derive(Default, Serialize, Deserialize)]
pub struct GrowthMeter {
    /// The generation and the length of the current file at the last update.
    last_file_length: Option<(Generation, u64, Now)>,
    appended_bytes: u64,
    /// The appended bytes, each weighted by how recent it is.
    recent_growth_bytes: u64,
    /// Two samples that are up to a day apart, the older one first.
    daily_samples: Option<(Sample, Sample)>,
}

impl GrowthMeter {
    pub fn growth_since_update_bytes(&self, generation: Generation, file_bytes: u64) -> u64 {
        match self.last_file_length {
            Some((known, length, _)) if known == generation => file_bytes.saturating_sub(length),
            _ => 0,
        }
    }

    /// Notes the length of the file. `recent_growth_bytes` then estimates the growth of the last `window_ms`.
    pub fn record_file_length(
        &mut self,
        generation: Generation,
        file_bytes: u64,
        window_ms: u64,
        now: Now,
    ) {
        let grown = self.growth_since_update_bytes(generation, file_bytes);
        let passed_ms =
            self.last_file_length.map_or(0, |(_, _, at)| now.since_ms(at)).min(window_ms);
        let faded = (u128::from(self.recent_growth_bytes) * u128::from(passed_ms))
            .div_ceil(u128::from(window_ms.max(1)));
        self.recent_growth_bytes = self.recent_growth_bytes - faded as u64 + grown;
        self.appended_bytes += grown;
        self.last_file_length = Some((generation, file_bytes, now));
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
        let used = appended + older.usable_bytes.saturating_sub(usable_bytes);
        bytes_per_day(used, wall_us - older.wall_us)
    }
}

/// Scales the growth in `passed_us` to a day. None if there was no growth, or if the time is too short.
pub fn bytes_per_day(bytes: u64, passed_us: u64) -> Option<u64> {
    if bytes == 0 || passed_us < MEASURED_TIME_US_MIN {
        return None;
    }
    let daily = u128::from(bytes) * u128::from(DAY_US) / u128::from(passed_us);
    Some(u64::try_from(daily).unwrap_or(u64::MAX))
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
            meter.record_file_length(Generation(1), step * 1000, 5000, at(step * 100));
        }
        assert!(
            (49_000..=50_000).contains(&meter.recent_growth_bytes()),
            "{}",
            meter.recent_growth_bytes()
        );
        meter.record_file_length(Generation(2), 5_000_000, 5000, at(200_000));
        assert_eq!(meter.recent_growth_bytes(), 0, "a new file is no growth");
    }

    #[test]
    fn daily_growth_counts_commits_and_other_programs_but_not_a_larger_disk() {
        let mut meter = GrowthMeter::default();
        meter.record_file_length(Generation(1), 0, 5000, at(0));
        assert_eq!(meter.update_bytes_per_day(10_000, DAY_US), None);
        meter.record_file_length(Generation(1), 100, 5000, at(1));
        assert_eq!(meter.update_bytes_per_day(9_700, DAY_US * 3 / 2), Some(800));
        assert_eq!(meter.update_bytes_per_day(90_000, DAY_US * 2), Some(100));
        assert_eq!(meter.update_bytes_per_day(90_000, 5), None, "the clock was set back");
    }
}
