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
    let Ok((file, path)) = path.metadata().and_then(|file| Ok((file, path.canonicalize()?))) else {
        return false;
    };
    let own_device = (rustix::fs::major(file.dev()), rustix::fs::minor(file.dev()));
    // A lock names the file system's device, which on Btrfs is not that of the file.
    let mounts = procfs::mounts().into_iter().filter(|mount| path.starts_with(&mount.mount_point));
    let device =
        mounts.max_by_key(|mount| mount.mount_point.components().count()).map(|it| it.device);
    // Files in other subvolumes of that device may have the same inode. The holder's open files tell, if they show.
    let may_have_file_open = |pid: Option<Pid>| {
        let mut open = pid
            .into_iter()
            .flat_map(procfs::open_file_links)
            .flat_map(|it| it.metadata())
            .peekable();
        open.peek().is_none() || open.any(|it| (it.dev(), it.ino()) == (file.dev(), file.ino()))
    };
    let locks = procfs::file_locks().unwrap_or_default();
    locks.lines().filter_map(WriteLock::parse).any(|lock| {
        let is_on_device = lock.device == own_device
            || (Some(lock.device) == device && may_have_file_open(lock.holder));
        lock.inode == file.ino() && is_on_device
    })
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
        assert_eq!([&locked, &read].map(|file| is_write_locked(file.path())), [true, false]);
        assert_eq!(
            WriteLock::parse("3: OFDLCK ADVISORY  WRITE -1 00:2a:257 0 EOF"),
            Some(WriteLock { holder: None, device: (0, 42), inode: 257 })
        );
    }
}
