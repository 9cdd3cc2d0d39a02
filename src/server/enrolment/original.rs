//! Watches the file that `packmaster serve` has imported. Whoever still uses it sees old data and bypasses the cluster.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use packmaster_core::admin::render::shell::quoted;
use rustix::process::Pid;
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

    /// Whether the file is known to be in use. See `usage`.
    pub(crate) fn is_used(&self) -> bool {
        self.usage() == Usage::Used
    }

    /// Whether the file was changed after the import and within the last hour, or a program holds a write lock on it,
    /// as stock Durus does. A program that only has the file open is not detected. A file that is no longer at its path
    /// is unused.
    pub(crate) fn usage(&self) -> Usage {
        let Some(present) = ImportedFileStamp::of(&self.path) else { return Usage::Unused };
        let now_s = (wall_us() / 1_000_000).cast_signed();
        let is_recent = now_s.abs_diff(present.modified.0) < RECENT_CHANGE_WINDOW_S;
        if present != *self && is_recent { Usage::Used } else { usage_by_locks(&self.path) }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Usage {
    Unused,
    /// A lock is on the file or on one of its snapshots, and its holder is out of sight.
    CannotTell,
    Used,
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
fn usage_by_locks(path: &Path) -> Usage {
    let Ok((file, path)) = path.metadata().and_then(|file| Ok((file, path.canonicalize()?))) else {
        return Usage::Unused;
    };
    let own_device = (rustix::fs::major(file.dev()), rustix::fs::minor(file.dev()));
    // A lock names the file system's device, which on Btrfs is not that of the file.
    let mounts = procfs::mounts().into_iter().filter(|mount| path.starts_with(&mount.mount_point));
    let device =
        mounts.max_by_key(|mount| mount.mount_point.components().count()).map(|it| it.device);
    let usage = |lock: WriteLock| match lock.device {
        _ if lock.inode != file.ino() => Usage::Unused,
        locked if locked == own_device => Usage::Used,
        locked if Some(locked) == device => usage_by_holder(lock.holder, (file.dev(), file.ino())),
        _ => Usage::Unused,
    };
    let locks = procfs::file_locks().unwrap_or_default();
    locks.lines().filter_map(WriteLock::parse).map(usage).max().unwrap_or(Usage::Unused)
}

/// Files in other subvolumes of a device may have the same inode. The holder's open files tell, if they show.
fn usage_by_holder(holder: Option<Pid>, file: (u64, u64)) -> Usage {
    let open = holder.into_iter().flat_map(procfs::open_file_links).flat_map(|it| it.metadata());
    match open.map(|it| (it.dev(), it.ino()) == file).max() {
        Some(true) => Usage::Used,
        Some(false) => Usage::Unused,
        None => Usage::CannotTell,
    }
}

#[derive(Debug, PartialEq)]
struct WriteLock {
    /// None for a process of another pid namespace, and for a lock of an open file description.
    holder: Option<Pid>,
    device: (u32, u32),
    inode: u64,
}

impl WriteLock {
    /// Parses a line of proc_locks(5).
    fn parse(line: &str) -> Option<WriteLock> {
        let mut words = line.split_once(" WRITE ")?.1.split_whitespace();
        let holder = words.next()?.parse().ok().filter(|pid| *pid > 0).and_then(Pid::from_raw);
        let mut numbers = words.next()?.split(':');
        let mut hexadecimal = || u32::from_str_radix(numbers.next()?, 16).ok();
        let device = (hexadecimal()?, hexadecimal()?);
        Some(WriteLock { holder, device, inode: numbers.next()?.parse().ok()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_write_lock_on_that_file_counts() {
        let [locked, read] = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
        locked.as_file().lock().unwrap();
        read.as_file().lock_shared().unwrap();
        let usages = [&locked, &read].map(|file| usage_by_locks(file.path()));
        assert_eq!(usages, [Usage::Used, Usage::Unused]);
        assert_eq!(
            WriteLock::parse("3: OFDLCK ADVISORY  WRITE -1 00:2a:257 0 EOF"),
            Some(WriteLock { holder: None, device: (0, 42), inode: 257 })
        );
    }

    #[test]
    fn a_holder_that_is_out_of_sight_proves_nothing() {
        let open = tempfile::tempfile().unwrap();
        let id = open.metadata().map(|file| (file.dev(), file.ino())).unwrap();
        let own = Some(rustix::process::getpid());
        assert_eq!(usage_by_holder(own, id), Usage::Used);
        assert_eq!(usage_by_holder(own, (u64::MAX, id.1)), Usage::Unused);
        assert_eq!(usage_by_holder(None, id), Usage::CannotTell);
    }
}
