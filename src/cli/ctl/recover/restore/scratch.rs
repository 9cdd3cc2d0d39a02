//! The directory in TMPDIR that holds the state from a pipe or an archive, until a node has it.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use packmaster_core::replica::{note_name, partial_file_name};
use sha1::{Digest, Sha1};

use crate::client::{Failure, refused};

const PREFIX: &str = "packmaster-restore-";
const STATE_FILE: &str = "state.durus";

/// Removed when it is dropped, unless it is kept.
pub(super) struct ScratchDirectory {
    path: PathBuf,
    /// Only a directory that the same command finds again is locked.
    lock: Option<File>,
    is_kept: bool,
}

impl ScratchDirectory {
    pub fn new() -> Result<ScratchDirectory, Failure> {
        let directory = tempfile::TempDir::with_prefix(PREFIX).map_err(|error| {
            refused(format!(
                "cannot use TMPDIR: {error}. Set it to a directory with space for the database"
            ))
        })?;
        Ok(ScratchDirectory { path: directory.keep(), lock: None, is_kept: false })
    }

    /// The directory of this user's earlier attempt with this archive, unless somebody else has it.
    pub fn for_archive(place: &str) -> Result<ScratchDirectory, Failure> {
        let user = rustix::process::geteuid().as_raw();
        let archive = data_encoding::HEXLOWER.encode(&Sha1::digest(place)[..6]);
        let path = std::env::temp_dir().join(format!("{PREFIX}{user}-{archive}"));
        // It may exist. Any other error shows below.
        let _ = DirBuilder::new().mode(0o700).create(&path);
        let is_private =
            |meta: fs::Metadata| meta.is_dir() && meta.uid() == user && meta.mode() & 0o077 == 0;
        let lock = path.symlink_metadata().is_ok_and(is_private).then(|| File::open(&path).ok());
        let Some(lock) = lock.flatten().filter(|lock| lock.try_lock().is_ok()) else {
            return ScratchDirectory::new();
        };
        // A command that was killed may have left the whole file, of any state.
        let _ = fs::rename(path.join(STATE_FILE), path.join(partial_file_name(STATE_FILE)));
        let _ = fs::remove_file(path.join(note_name(STATE_FILE)));
        Ok(ScratchDirectory { path, lock: Some(lock), is_kept: false })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn state_file(&self) -> PathBuf {
        self.path.join(STATE_FILE)
    }

    /// Keeps the directory if a repeated command would use what it has. Returns whether it is kept.
    pub fn keep_if_useful(&mut self) -> bool {
        let part = self.path.join(partial_file_name(STATE_FILE));
        self.is_kept = self.lock.is_some() && part.metadata().is_ok_and(|meta| meta.len() > 0);
        self.is_kept
    }
}

impl Drop for ScratchDirectory {
    fn drop(&mut self) {
        if !self.is_kept {
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}
