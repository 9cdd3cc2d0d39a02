//! Stores the newest report about the archive in the data directory. Without it, a cluster that restarts while its
//! archive is not mounted would create a second archive.

use std::fs;
use std::io::{self};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use packmaster_proto::control::ArchiveReport;
use prost::Message;

use crate::disk::durable;

pub(super) const REPORT_FILE_NAME: &str = "archive-state";
const PROGRESS_SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// The file in the data directory that holds the newest report about the archive.
pub(super) struct ArchiveReportFile {
    path: PathBuf,
    /// The last report that was written, or whose write was attempted.
    last_written_report: ArchiveReport,
    last_write_time: Instant,
}

impl ArchiveReportFile {
    /// Reads the stored report. A missing or damaged file gives None, which is tolerable: the other nodes have it too.
    pub fn read(directory: &Path) -> (ArchiveReportFile, Option<ArchiveReport>) {
        let path = directory.join(REPORT_FILE_NAME);
        let report = fs::read(&path).ok().and_then(|bytes| ArchiveReport::decode(&bytes[..]).ok());
        let last_written_report = report.clone().unwrap_or_default();
        (ArchiveReportFile { path, last_written_report, last_write_time: Instant::now() }, report)
    }

    pub fn save_if_due(&mut self, report: &ArchiveReport) -> io::Result<()> {
        let facts = |report: &ArchiveReport| {
            let texts =
                [&report.folder, &report.oldest_folder, &report.fault, &report.diverged_folder]
                    .map(String::clone);
            (report.url_changed, report.verified_wall_us, texts)
        };
        let has_progressed = (report.end, &report.verification)
            != (self.last_written_report.end, &self.last_written_report.verification);
        let is_due = facts(report) != facts(&self.last_written_report)
            || has_progressed && self.last_write_time.elapsed() >= PROGRESS_SAVE_INTERVAL;
        if !is_due {
            return Ok(());
        }
        self.last_written_report = report.clone();
        self.last_write_time = Instant::now();
        durable::write(&self.path, report.encode_to_vec(), 0o600)
    }
}
