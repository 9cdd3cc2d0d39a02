//! Watches the file that `packmaster serve` has imported. Whoever still uses it sees old data and bypasses the cluster.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use packmaster_core::admin::render::shell::quoted;
use serde::{Deserialize, Serialize};

use super::home::EnrolmentDirectory;
use crate::config::Config;
use crate::net::bind::BindError;
use crate::procfs;
use crate::system::wall_us;

/// For how long a change of the file shows that somebody uses it.
const RECENT_CHANGE_WINDOW_S: u64 = 3600;

/// The path, length and modification time that the imported file had at the import.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ImportedFileStamp {
    pub path: PathBuf,
    len: u64,
    /// The modification time, in seconds and nanoseconds.
    modified: (i64, i64),
}

impl ImportedFileStamp {
    /// The present state of the file; None if it does not exist.
    pub fn of(path: &Path) -> Option<ImportedFileStamp> {
        let file = path.metadata().ok()?;
        let modified = (file.mtime(), file.mtime_nsec());
        Some(ImportedFileStamp { path: path.to_owned(), len: file.len(), modified })
    }

    /// For a file that was missing, and so was not imported.
    pub fn missing(path: &Path) -> ImportedFileStamp {
        ImportedFileStamp { path: path.to_owned(), len: 0, modified: (0, 0) }
    }

    /// Whether both have the same length and modification time, whatever their paths are.
    pub fn is_same_version(&self, other: &ImportedFileStamp) -> bool {
        (self.len, self.modified) == (other.len, other.modified)
    }

    /// Whether the file was changed after the import and within the last hour, or a program holds a write lock on it,
    /// as stock Durus does. A program that only has the file open is not detected. False if the file is no longer at
    /// its path.
    pub fn is_used(&self) -> bool {
        let Some(present) = ImportedFileStamp::of(&self.path) else { return false };
        let now_s = (wall_us() / 1_000_000).cast_signed();
        let is_recent = now_s.abs_diff(present.modified.0) < RECENT_CHANGE_WINDOW_S;
        (present != *self && is_recent) || is_write_locked(&self.path)
    }
}

/// The message for an address that cannot be opened. If it is taken while the imported file is in use, the stock server
/// has probably come back, and the usual advice to choose another port would leave two databases.
pub(crate) fn explain_bind_error(config: &Config, error: &BindError) -> String {
    let saved = EnrolmentDirectory::from_node_config(config)
        .and_then(|home| home.metadata().ok()?.original);
    let original = saved.or_else(|| ImportedFileStamp::of(config.import.as_ref()?));
    let Some((address, used)) =
        error.taken_address().zip(original.filter(ImportedFileStamp::is_used))
    else {
        return error.to_string();
    };
    let file = quoted(&used.path.to_string_lossy());
    format!(
        "cannot listen on {address}: the address is taken, and another program uses the old file {file}. If that is \
         the stock server, its clients read stale data, and their commits do NOT reach this node. Stop and disable \
         that server (`fuser -v {file}` shows it), and start this node again"
    )
}

/// Whether a program holds a write lock on the file. Reads /proc/locks, since trying the lock could make that program
/// fail.
fn is_write_locked(path: &Path) -> bool {
    let Ok(file) = path.metadata() else { return false };
    let major = rustix::fs::major(file.dev());
    let minor = rustix::fs::minor(file.dev());
    let id = format!(" {major:02x}:{minor:02x}:{} ", file.ino());
    let locks = procfs::file_locks().unwrap_or_default();
    locks.lines().any(|lock| lock.contains(" WRITE ") && lock.contains(&id))
}
