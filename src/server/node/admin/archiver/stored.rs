//! The newest report about the archive, in the data directory. Without it, a cluster that restarts while its archive is
//! not mounted would begin a second one.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use packmaster_proto::control::ArchiveReport;
use prost::Message;

use crate::disk::private::{create_file, parent, sync_dir};

const NAME: &str = "archive-state";
/// Mere progress is stored this often.
const PROGRESS_EVERY: Duration = Duration::from_secs(60);

pub(super) struct StoredReport {
    path: PathBuf,
    /// What was last written, or tried.
    last: ArchiveReport,
    at: Instant,
}

impl StoredReport {
    /// A missing or damaged file has no report; the other nodes know it too.
    pub fn read(directory: &Path) -> (StoredReport, Option<ArchiveReport>) {
        let path = directory.join(NAME);
        let report = fs::read(&path).ok().and_then(|bytes| ArchiveReport::decode(&bytes[..]).ok());
        (
            StoredReport { path, last: report.clone().unwrap_or_default(), at: Instant::now() },
            report,
        )
    }

    pub fn update(&mut self, report: &ArchiveReport) -> io::Result<()> {
        let facts = |report: &ArchiveReport| {
            let texts = [&report.folder, &report.oldest_folder, &report.fault].map(String::clone);
            (report.url_changed, report.verified_wall_us, texts)
        };
        let has_progressed =
            (report.end, &report.verification) != (self.last.end, &self.last.verification);
        let is_due = facts(report) != facts(&self.last)
            || has_progressed && self.at.elapsed() >= PROGRESS_EVERY;
        if !is_due {
            return Ok(());
        }
        (self.last, self.at) = (report.clone(), Instant::now());
        let new = self.path.with_extension("new");
        // A crash may have left it.
        let _ = fs::remove_file(&new);
        let mut file = create_file(&new)?;
        file.write_all(&report.encode_to_vec())?;
        file.sync_all()?;
        fs::rename(&new, &self.path)?;
        sync_dir(parent(&self.path))
    }
}
