//! Tells a source that has changed from another one that a mount, a link or a rename has put at its path.
//!
//! The first ends a follower, since only `--rebase` helps. The second is like a lost source: it may come back.

use std::path::PathBuf;
use std::time::Instant;

use packmaster_core::replica::{ReplicaError, Report, SourceError, UpdateMethod};
use packmaster_server::archive::{DirectoryId, local_path};
use packmaster_server::system::parent;

use super::{Args, source_archive_location, source_cluster_addresses};

/// A refusal may read both files. So it is repeated only after this multiple of its duration.
const RETRY_PAUSE_FACTOR: u32 = 10;

/// The directory of a source on this host.
pub(super) struct SourceDirectory {
    /// The source's file or archive; None if it is elsewhere.
    path: Option<PathBuf>,
    /// The directory from which the replica was last brought up to date.
    followed: Option<DirectoryId>,
    refusal: Option<Refusal>,
}

struct Refusal {
    directory: Option<DirectoryId>,
    why: String,
    retry_time: Instant,
}

impl SourceDirectory {
    pub fn new(args: &Args) -> SourceDirectory {
        let path = match source_archive_location(args) {
            Some(place) => local_path(place),
            None if args.host.is_some() || source_cluster_addresses(args).is_some() => None,
            None => Some(PathBuf::from(&args.source)),
        };
        SourceDirectory { path, followed: None, refusal: None }
    }

    fn present(&self) -> Option<DirectoryId> {
        let real = self.path.as_ref()?.canonicalize().ok()?;
        DirectoryId::at(if real.is_dir() { &real } else { parent(&real) })
    }

    /// Runs `round`. If that refuses a source in another directory than the followed one, the source counts as lost.
    pub fn guard(
        &mut self,
        round: impl FnOnce() -> Result<Report, ReplicaError>,
    ) -> Result<Report, ReplicaError> {
        let (directory, began) = (self.present(), Instant::now());
        self.refusal.take_if(|last| last.directory != directory || began >= last.retry_time);
        if let Some(refusal) = &self.refusal {
            return Err(SourceError::Lost(refusal.why.clone()).into());
        }
        let result = round();
        let is_other = self.followed.is_some() && [directory, self.present()] != [self.followed; 2];
        match result {
            Ok(report) if report.way != UpdateMethod::Ahead => {
                self.followed = directory;
                Ok(report)
            }
            Err(ReplicaError::Disk(_) | ReplicaError::Source(SourceError::Lost(_))) => result,
            Err(error) if is_other => {
                let why = format!("another directory is at the source's path ({error})");
                let retry_time = Instant::now() + began.elapsed() * RETRY_PAUSE_FACTOR;
                self.refusal = Some(Refusal { directory, why: why.clone(), retry_time });
                Err(SourceError::Lost(why).into())
            }
            result => result,
        }
    }
}
