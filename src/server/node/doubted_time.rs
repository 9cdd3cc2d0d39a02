//! Remembers through a restart that the clock has jumped.
//!
//! A single node measures ages from its last commit on. That commit may have the time of the wrong clock. So while the
//! core doubts the time, a file in the data directory has the time that it still believes.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use packmaster_core::clock::{SETTLED_US, TOLERANCE_US};
use packmaster_proto::admin::ClusterTime;

/// It has two numbers: the believed time, and for how long processes have run with the doubt, both in microseconds.
const NAME: &str = "doubted-time";
const WRITE_EVERY: Duration = Duration::from_secs(60);

fn read(path: &Path) -> Option<(u64, u64)> {
    let text = fs::read_to_string(path).ok()?;
    let (believed_us, doubted_us) = text.trim().split_once(' ')?;
    believed_us.parse().ok().zip(doubted_us.parse().ok())
}

/// The time that the previous process still believed, if it doubted its clock.
pub(super) fn believed_us(directory: &Path) -> Option<u64> {
    read(&directory.join(NAME)).map(|(believed_us, _)| believed_us)
}

pub(super) struct DoubtedTime {
    path: PathBuf,
    doubted_us: u64,
    written: Option<Instant>,
    may_exist: bool,
}

impl DoubtedTime {
    pub fn open(directory: &Path) -> DoubtedTime {
        let path = directory.join(NAME);
        let doubted_us = read(&path).map_or(0, |(_, doubted_us)| doubted_us);
        DoubtedTime { path, doubted_us, written: None, may_exist: true }
    }

    /// Takes the core's present time. A node that is restarted often believes the new time after a day of running too.
    pub fn update(&mut self, time: ClusterTime, now: Instant) {
        if time.ages_wall_us == 0 {
            return;
        }
        if time.wall_us.saturating_sub(time.ages_wall_us) <= TOLERANCE_US {
            (self.doubted_us, self.written) = (0, None);
            return self.remove();
        }
        let passed = self.written.map(|at| now.duration_since(at));
        if passed.is_some_and(|passed| passed < WRITE_EVERY) {
            return;
        }
        self.doubted_us += passed.unwrap_or_default().as_micros() as u64;
        self.written = Some(now);
        if self.doubted_us >= SETTLED_US {
            return self.remove();
        }
        self.may_exist = true;
        // Without the file, only this process doubts.
        let _ = fs::write(&self.path, format!("{} {}\n", time.ages_wall_us, self.doubted_us));
    }

    fn remove(&mut self) {
        if std::mem::take(&mut self.may_exist) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOUBTED: ClusterTime = ClusterTime { wall_us: 900_000_000, ages_wall_us: 7 };

    #[test]
    fn the_believed_time_is_stored_only_while_the_doubt_lasts() {
        let directory = tempfile::tempdir().unwrap();
        DoubtedTime::open(directory.path()).update(DOUBTED, Instant::now());
        assert_eq!(believed_us(directory.path()), Some(7));
        let confirmed = ClusterTime { ages_wall_us: DOUBTED.wall_us, ..DOUBTED };
        DoubtedTime::open(directory.path()).update(confirmed, Instant::now());
        assert_eq!(believed_us(directory.path()), None);
    }

    #[test]
    fn the_running_times_of_several_processes_add_up_to_a_day() {
        let (directory, start) = (tempfile::tempdir().unwrap(), Instant::now());
        for believed in [Some(7), Some(7), None] {
            let mut process = DoubtedTime::open(directory.path());
            process.update(DOUBTED, start);
            process.update(DOUBTED, start + Duration::from_secs(8 * 3600));
            assert_eq!(believed_us(directory.path()), believed);
        }
    }
}
