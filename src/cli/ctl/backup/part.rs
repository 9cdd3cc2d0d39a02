//! The temporary file NAME.part, which holds a backup until it is complete and durable.
//!
//! The running backup holds a lock on the file. A part without a lock was left by a process that has exited. A process
//! that removes such a part holds the lock meanwhile.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::num::NonZeroU64;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use packmaster_core::replica::Origin;
use packmaster_server::disk::private;
use packmaster_server::system::with_suffix;
use rustix::fs::{Advice, CWD, RenameFlags, fadvise, renameat_with};
use time::OffsetDateTime;

use super::name::{BackupFreshness, name};
use crate::client::{Failure, refused};

pub(super) const SUFFIX: &str = ".part";
/// On a share without locks, a part counts as abandoned if nothing was written to it for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);
/// Bytes are sent to the disk in runs of this length, so that the final sync has little to do.
const RUN_BYTES: u64 = 8 << 20;

/// An unfinished backup file, locked by this process. It is removed if it is dropped unfinished.
pub(super) struct PartialBackupFile {
    file: File,
    path: PathBuf,
    dest: PathBuf,
    written: u64,
    /// Writeback was requested for the bytes before this offset.
    sent: u64,
}

impl PartialBackupFile {
    pub fn claim(dest: &Path) -> Result<PartialBackupFile, Failure> {
        let path = with_suffix(dest, SUFFIX);
        remove_abandoned(&path);
        PartialBackupFile::create(dest)?.ok_or_else(|| {
            refused(format!(
                "{} is being written by another process: choose another name, or remove the file if no backup is \
                 running",
                path.display()
            ))
        })
    }

    /// Creates and locks a part with a new name in `dir`. If this second's name is taken, waits for the next second.
    pub fn claim_in(
        dir: &Path,
        origin: Option<Origin>,
        kind: BackupFreshness,
    ) -> Result<PartialBackupFile, Failure> {
        let mut time = OffsetDateTime::now_utc();
        loop {
            let part = PartialBackupFile::create(&dir.join(name(time, origin, kind)))?;
            if let Some(part) = part.filter(|part| part.dest.symlink_metadata().is_err()) {
                return Ok(part);
            }
            let rest = Duration::from_secs(1) - Duration::from_nanos(time.nanosecond().into());
            sleep(rest);
            time += rest;
        }
    }

    /// Creates and locks the part for `dest`. `None` if its name is in use.
    fn create(dest: &Path) -> Result<Option<PartialBackupFile>, Failure> {
        let path = with_suffix(dest, SUFFIX);
        let file = match private::create_file(&path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(None),
            created => created.map_err(|error| refused(failed("create", &path, &error)))?,
        };
        // Until the file is locked, another process may consider it abandoned.
        let is_taken = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
        let is_ours = !is_taken && has_name(&file, &path);
        Ok(is_ours.then(|| PartialBackupFile {
            file,
            path,
            dest: dest.to_owned(),
            written: 0,
            sent: 0,
        }))
    }

    /// Makes the file durable under its final name, and returns that name. No other file is replaced.
    pub fn finish(self) -> Result<PathBuf, Failure> {
        let PartialBackupFile { file, path, dest, .. } = &self;
        file.sync_all().map_err(|error| refused(failed("sync", path, &error)))?;
        if !has_name(file, path) {
            let why = "was removed or replaced while it was written: run the command again";
            return Err(refused(format!("{} {why}", path.display())));
        }
        rename_to_new(path, dest).map_err(|error| refused(failed("create", dest, &error)))?;
        let dir = private::parent(dest);
        private::sync_dir(dir).map_err(|error| refused(failed("sync", dir, &error)))?;
        Ok(dest.clone())
    }
}

impl Write for PartialBackupFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = self.file.write(bytes).map_err(|error| failed("write", &self.path, &error))?;
        self.written += len as u64;
        if self.written >= self.sent + RUN_BYTES {
            // Linux begins to write these pages without waiting. If the hint fails, the sync takes longer.
            let run = NonZeroU64::new(self.written - self.sent);
            let _ = fadvise(&self.file, self.sent, run, Advice::DontNeed);
            self.sent = self.written;
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for PartialBackupFile {
    fn drop(&mut self) {
        if has_name(&self.file, &self.path) {
            // If this fails, the next backup removes it.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Removes a part if no process writes it any more. Returns whether it was removed.
pub(super) fn remove_abandoned(path: &Path) -> bool {
    let Some(meta) = path.symlink_metadata().ok().filter(|meta| meta.is_file()) else {
        return false;
    };
    let Ok(file) = File::options().write(true).open(path) else { return false };
    let is_abandoned = match file.try_lock() {
        Ok(()) => true,
        Err(TryLockError::WouldBlock) => false,
        Err(TryLockError::Error(_)) => {
            let idle = meta.modified().ok().and_then(|modified| modified.elapsed().ok());
            idle.is_some_and(|idle| idle >= ABANDONED_AFTER)
        }
    };
    is_abandoned && has_name(&file, path) && fs::remove_file(path).is_ok()
}

fn has_name(file: &File, path: &Path) -> bool {
    match (file.metadata(), path.symlink_metadata()) {
        (Ok(open), Ok(named)) => (open.dev(), open.ino()) == (named.dev(), named.ino()),
        _ => false,
    }
}

fn rename_to_new(from: &Path, to: &Path) -> io::Result<()> {
    match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE).map_err(io::Error::from) {
        // NFS and most FUSE shares do not know the flag.
        Err(error) if private::is_unsupported(&error) => match to.symlink_metadata() {
            Ok(_) => Err(ErrorKind::AlreadyExists.into()),
            Err(_) => fs::rename(from, to),
        },
        renamed => renamed,
    }
}

fn failed(verb: &str, path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot {verb} {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_is_removed_only_when_nobody_writes_it() {
        let dir = tempfile::tempdir().unwrap();
        let dest = dir.path().join("site.durus");
        fs::write(with_suffix(&dest, SUFFIX), "left by a killed backup").unwrap();
        let mut part = PartialBackupFile::claim(&dest).unwrap();
        part.write_all(b"new").unwrap();
        assert!(!remove_abandoned(&with_suffix(&dest, SUFFIX)));
        assert!(
            PartialBackupFile::claim(&dest).err().unwrap().to_string().contains("another process")
        );
        part.finish().unwrap();
        assert_eq!(fs::read(&dest).unwrap(), b"new");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_file_that_appears_meanwhile_is_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let dest = dir.path().join("site.durus");
        let part = PartialBackupFile::claim(&dest).unwrap();
        fs::write(&dest, "precious").unwrap();
        assert!(part.finish().is_err());
        assert_eq!(fs::read(&dest).unwrap(), b"precious");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
