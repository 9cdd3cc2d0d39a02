//! Checks that this host sees an archive in a directory, also while another node writes it.
//!
//! An archiver that never had the mount writes to its own disk, and cannot notice that. The other nodes can.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use packmaster_proto::control::ArchiveReport;

use crate::archive::local_path;

const CHECK_EVERY: Duration = Duration::from_secs(5);

/// Checks regularly that this host sees the archive's directory.
#[derive(Default)]
pub(super) struct MountCheck {
    /// The result of the last check. A running check holds a clone, on its own thread since a network file system may
    /// hang.
    is_unseen: Arc<AtomicBool>,
    began: Option<Instant>,
}

impl MountCheck {
    /// The result of the last check.
    pub fn is_unseen(&self) -> bool {
        self.is_unseen.load(Ordering::Relaxed)
    }

    /// Starts a check if one is due. `known` is the newest report about the archive at `url`.
    pub fn begin_if_due(&mut self, url: &str, known: Option<&ArchiveReport>) {
        let known = known.filter(|known| !known.folder.is_empty());
        let Some((path, known)) = local_path(url).zip(known) else {
            *self = MountCheck::default();
            return;
        };
        let is_running = Arc::strong_count(&self.is_unseen) > 1;
        if is_running || self.began.is_some_and(|at| at.elapsed() < CHECK_EVERY) {
            return;
        }
        self.began = Some(Instant::now());
        // A host may see the newest folder late, and the oldest one may just have been removed.
        let folders = [known.folder.clone(), known.oldest_folder.clone()];
        let is_unseen = self.is_unseen.clone();
        let _ = super::spawn("archive mount", move || {
            let is_seen = |folder: &String| !folder.is_empty() && path.join(folder).is_dir();
            is_unseen.store(!folders.iter().any(is_seen), Ordering::Relaxed);
        });
    }
}
