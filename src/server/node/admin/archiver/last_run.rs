//! When the node has last run. A transaction of that time that the node lacks is the work of a copy, and no loss.
//!
//! The data file shows that only up to its last commit, and a copy may have archived just before an idle node stopped.

use std::path::Path;

use packmaster_core::storage::{Disk, whole};

use super::stored::REPORT_FILE_NAME;
use crate::system::wall_us;

const FILE_NAME: &str = "last-run";

/// Its start and its end, in microseconds since 1970.
#[derive(Clone, Copy, Default)]
pub(in crate::node) struct LastRun(u64, u64);

impl LastRun {
    pub(super) fn read(directory: &Path) -> LastRun {
        let text = std::fs::read_to_string(directory.join(FILE_NAME)).unwrap_or_default();
        let parse =
            |(start, end): (&str, &str)| Some(LastRun(start.parse().ok()?, end.parse().ok()?));
        text.trim().split_once(' ').and_then(parse).unwrap_or_default()
    }

    pub(super) fn contains(self, time_us: u64) -> bool {
        (self.0..self.1).contains(&time_us)
    }

    /// Call this at a clean exit. Without the record, the next start may only ask once too often.
    pub fn write(disk: &dyn Disk, started_us: u64) {
        if disk.exists(REPORT_FILE_NAME).is_ok_and(|has_archive| has_archive) {
            let _ =
                whole::write(disk, FILE_NAME, format!("{started_us} {}\n", wall_us()).as_bytes());
        }
    }
}
