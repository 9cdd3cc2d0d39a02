//! The temporary file, or part, which holds a backup until it is complete and durable.
//!
//! The running backup holds a lock on the file. A part without a lock was left by a process that has exited. A process
//! that removes such a part holds the lock meanwhile.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::num::NonZeroU64;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use packmaster_core::replica::{Origin, partial_file_name};
use packmaster_server::disk::private;
use packmaster_server::system::{parent, with_suffix};
use rustix::fs::{Advice, fadvise};
use time::OffsetDateTime;

use super::name::{BackupFreshness, backup_file_name};
use crate::client::{Failure, refused};

/// For a backup whose name packmaster has chosen.
pub(super) const DATED_PART_SUFFIX: &str = ".part";
/// On a share without locks, a part counts as abandoned if nothing was written to it for this long.
const ABANDONED_AFTER_IDLE_TIME: Duration = Duration::from_secs(3600);
/// Bytes are sent to the disk in runs of this length, so that the final sync has little to do.
const WRITEBACK_CHUNK_BYTES: u64 = 8 << 20;

/// An unfinished backup file, locked by this process. It is removed if it is dropped unfinished.
pub(super) struct PartialBackupFile {
    file: File,
    part_path: PathBuf,
    final_path: PathBuf,
    written_bytes: u64,
    /// Writeback was requested for the bytes before this offset.
    writeback_offset: u64,
}

impl PartialBackupFile {
    pub fn create_locked(dest: &Path) -> Result<PartialBackupFile, Failure> {
        let path = with_suffix(dest, &partial_file_name(""));
        remove_if_abandoned(&path);
        PartialBackupFile::try_create_locked(dest, path.clone())?.ok_or_else(|| {
            refused(format!(
                "{} is being written by another process: choose another name, or remove the file if no backup is \
                 running",
                path.display()
            ))
        })
    }

    /// Creates and locks a part with a new name in `dir`. If this second's name is taken, waits for the next second.
    pub fn create_with_dated_name(
        dir: &Path,
        origin: Option<Origin>,
        kind: BackupFreshness,
    ) -> Result<PartialBackupFile, Failure> {
        let mut time = OffsetDateTime::now_utc();
        loop {
            let dest = dir.join(backup_file_name(time, origin, kind));
            let part = Self::try_create_locked(&dest, with_suffix(&dest, DATED_PART_SUFFIX))?;
            if let Some(part) = part.filter(|part| part.final_path.symlink_metadata().is_err()) {
                return Ok(part);
            }
            let rest = Duration::from_secs(1) - Duration::from_nanos(time.nanosecond().into());
            sleep(rest);
            time += rest;
        }
    }

    /// Creates and locks the part for `dest` at `path`. `None` if that name is in use.
    fn try_create_locked(dest: &Path, path: PathBuf) -> Result<Option<PartialBackupFile>, Failure> {
        let file = match private::create_file(&path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(None),
            Err(error) => return Err(refused(error_with_path("create", &path, &error))),
            Ok(file) => file,
        };
        // Until the file is locked, another process may consider it abandoned.
        let is_taken = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
        let is_ours = !is_taken && is_file_at_path(&file, &path);
        Ok(is_ours.then(|| PartialBackupFile {
            file,
            part_path: path,
            final_path: dest.to_owned(),
            written_bytes: 0,
            writeback_offset: 0,
        }))
    }

    /// Makes the file durable under its final name, and returns that name. No other file is replaced.
    pub fn sync_and_rename(self) -> Result<PathBuf, Failure> {
        let PartialBackupFile { file, part_path: path, final_path: dest, .. } = &self;
        file.sync_all().map_err(|error| refused(error_with_path("sync", path, &error)))?;
        if !is_file_at_path(file, path) {
            let why = "was removed or replaced while it was written: run the command again";
            return Err(refused(format!("{} {why}", path.display())));
        }
        private::rename_new(path, dest)
            .map_err(|error| refused(error_with_path("create", dest, &error)))?;
        let dir = parent(dest);
        private::sync_dir(dir).map_err(|error| refused(error_with_path("sync", dir, &error)))?;
        Ok(dest.clone())
    }
}

impl Write for PartialBackupFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes);
        let len = written.map_err(|error| error_with_path("write", &self.part_path, &error))?;
        self.written_bytes += len as u64;
        if self.written_bytes >= self.writeback_offset + WRITEBACK_CHUNK_BYTES {
            // Linux begins to write these pages without waiting. If the hint fails, the sync takes longer.
            let run = NonZeroU64::new(self.written_bytes - self.writeback_offset);
            let _ = fadvise(&self.file, self.writeback_offset, run, Advice::DontNeed);
            self.writeback_offset = self.written_bytes;
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl AsFd for PartialBackupFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl Drop for PartialBackupFile {
    fn drop(&mut self) {
        if is_file_at_path(&self.file, &self.part_path) {
            // If this fails, the next backup removes it.
            let _ = fs::remove_file(&self.part_path);
        }
    }
}

/// Removes a part if no process writes it any more. Returns whether it was removed.
pub(super) fn remove_if_abandoned(path: &Path) -> bool {
    let Some(meta) = path.symlink_metadata().ok().filter(|meta| meta.is_file()) else {
        return false;
    };
    let Ok(file) = File::options().write(true).open(path) else { return false };
    let is_abandoned = match file.try_lock() {
        Ok(()) => true,
        Err(TryLockError::WouldBlock) => false,
        Err(TryLockError::Error(_)) => {
            let idle = meta.modified().ok().and_then(|modified| modified.elapsed().ok());
            idle.is_some_and(|idle| idle >= ABANDONED_AFTER_IDLE_TIME)
        }
    };
    is_abandoned && is_file_at_path(&file, path) && fs::remove_file(path).is_ok()
}

fn is_file_at_path(file: &File, path: &Path) -> bool {
    match (file.metadata(), path.symlink_metadata()) {
        (Ok(open), Ok(named)) => (open.dev(), open.ino()) == (named.dev(), named.ino()),
        _ => false,
    }
}

fn error_with_path(verb: &str, path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot {verb} {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_is_removed_only_when_nobody_writes_it() {
        let dir = tempfile::tempdir().unwrap();
        let dest = dir.path().join("site.durus");
        let path = dir.path().join(partial_file_name("site.durus"));
        fs::write(&path, "left by a killed backup").unwrap();
        let mut part = PartialBackupFile::create_locked(&dest).unwrap();
        part.write_all(b"new").unwrap();
        assert!(!remove_if_abandoned(&path));
        assert!(
            PartialBackupFile::create_locked(&dest)
                .err()
                .unwrap()
                .to_string()
                .contains("another process")
        );
        part.sync_and_rename().unwrap();
        assert_eq!(fs::read(&dest).unwrap(), b"new");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_file_that_appears_meanwhile_is_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let dest = dir.path().join("site.durus");
        let part = PartialBackupFile::create_locked(&dest).unwrap();
        fs::write(&dest, "precious").unwrap();
        assert!(part.sync_and_rename().is_err());
        assert_eq!(fs::read(&dest).unwrap(), b"precious");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
