//! Stores the time that the node considers plausible, so that it survives a restart.
//!
//! Without this, a single node measures ages from its last commit, whose time may come from a wrong clock. So once the
//! core first distrusts the clock, a file in the data directory holds a time that the core trusts.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use packmaster_core::clock::{CLOCK_SKEW_US_MAX, JUMP_ACCEPTED_AFTER_US_MAX, START_GRACE_US};
use packmaster_proto::admin::ClusterTime;

use crate::disk::durable;

/// The file holds two numbers in microseconds: the trusted time, and how long processes have distrusted the clock.
const TRUSTED_TIME_FILE_NAME: &str = "believed-time";
const WRITE_EVERY: Duration = Duration::from_secs(300);

fn read_trusted_time_file(path: &Path) -> Option<(u64, u64)> {
    let text = fs::read_to_string(path).ok()?;
    let (believed_us, doubted_us) = text.trim().split_once(' ')?;
    believed_us.parse().ok().zip(doubted_us.parse().ok())
}

pub(in crate::node) fn stored_trusted_time_us(directory: &Path) -> Option<u64> {
    read_trusted_time_file(&directory.join(TRUSTED_TIME_FILE_NAME)).map(|(time_us, _)| time_us)
}

/// The file that holds a time that the core trusts, once the core has distrusted the clock.
pub(in crate::node) struct TrustedTimeStore {
    path: PathBuf,
    /// How long processes have distrusted the clock. None while there is no file.
    distrusted_for_us: Option<u64>,
    /// When the file was last written, and whether the clock was distrusted then.
    last_write: Option<(Instant, bool)>,
}

impl TrustedTimeStore {
    pub fn open(directory: &Path) -> TrustedTimeStore {
        let path = directory.join(TRUSTED_TIME_FILE_NAME);
        let doubted_us = read_trusted_time_file(&path).map(|(_, doubted_us)| doubted_us);
        TrustedTimeStore { path, distrusted_for_us: doubted_us, last_write: None }
    }

    /// Updates the file from the core's time. Even a node that restarts often trusts a new time after a day of running.
    pub fn update(&mut self, time: ClusterTime, now: Instant) {
        let has_doubt = time.wall_us.saturating_sub(time.ages_wall_us) > CLOCK_SKEW_US_MAX;
        let unchanged = self.last_write.filter(|(_, had_doubt)| *had_doubt == has_doubt);
        let passed = unchanged.map(|(at, _)| now.duration_since(at));
        let is_needed = time.ages_wall_us > 0 && (has_doubt || self.distrusted_for_us.is_some());
        if !is_needed || passed.is_some_and(|passed| passed < WRITE_EVERY) {
            return;
        }
        let so_far_us =
            self.distrusted_for_us.unwrap_or(0) + passed.unwrap_or_default().as_micros() as u64;
        let doubted_us = if has_doubt { so_far_us } else { 0 };
        self.distrusted_for_us = Some(doubted_us);
        self.last_write = Some((now, has_doubt));
        let text = if has_doubt && doubted_us < JUMP_ACCEPTED_AFTER_US_MAX {
            // The next start adds its grace period, which must not accumulate over many restarts.
            format!("{} {doubted_us}\n", time.ages_wall_us.saturating_sub(START_GRACE_US))
        } else {
            format!("{} 0\n", time.wall_us)
        };
        // If the write fails, only this process distrusts the clock.
        let _ = durable::write(&self.path, text, 0o600);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOUBTED: ClusterTime =
        ClusterTime { wall_us: 9 * START_GRACE_US, ages_wall_us: START_GRACE_US + 7 };

    #[test]
    fn the_believed_time_is_stored_from_the_first_doubt_on() {
        let directory = tempfile::tempdir().unwrap();
        let corrected = ClusterTime { wall_us: 99, ages_wall_us: 99 };
        for (time, believed) in [(corrected, None), (DOUBTED, Some(7)), (corrected, Some(99))] {
            TrustedTimeStore::open(directory.path()).update(time, Instant::now());
            assert_eq!(stored_trusted_time_us(directory.path()), believed);
        }
    }

    #[test]
    fn the_running_times_of_several_processes_add_up_to_a_day() {
        let (directory, start) = (tempfile::tempdir().unwrap(), Instant::now());
        for believed in [7, 7, DOUBTED.wall_us] {
            let mut process = TrustedTimeStore::open(directory.path());
            process.update(DOUBTED, start);
            process.update(DOUBTED, start + Duration::from_secs(8 * 3600));
            assert_eq!(stored_trusted_time_us(directory.path()), Some(believed));
        }
    }
}
