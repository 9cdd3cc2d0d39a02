//! The right to create a file that the user has named, and the names of the work files beside it.
//!
//! Work files have fixed names, so that a repeated command replaces what an interrupted one has left.

use std::fs::{self, File, TryLockError};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use packmaster_core::replica::partial_file_name;
use packmaster_server::disk::private::is_unsupported_error;
use packmaster_server::system::quoted_path;

use super::destination::check_new_file_path;
use super::split_dir_and_name;

/// The name of a work file for the file `name`. No user gives a file such a name.
pub(crate) fn work_file_name(name: &str, purpose: &str) -> String {
    format!("{name}.packmaster-{purpose}")
}

/// Refuses a source that a command would overwrite, because it has the name of a work file of `dest`.
pub(crate) fn refuse_work_file_as_source(source: &Path, dest: &Path) -> Result<()> {
    let (directory, name) = split_dir_and_name(dest)?;
    let (Ok(real), Ok(directory)) = (source.canonicalize(), directory.canonicalize()) else {
        return Ok(());
    };
    let beside = real.strip_prefix(directory).ok().and_then(Path::to_str).unwrap_or_default();
    ensure!(
        !beside.starts_with(&work_file_name(name, "")) && beside != partial_file_name(name),
        "{} would be overwritten while {} is made: rename it, or name another destination",
        source.display(),
        dest.display()
    );
    Ok(())
}

/// While it exists, no other command uses the work files of this path.
pub(crate) struct Reservation {
    lock_path: PathBuf,
    _lock: File,
}

impl Reservation {
    /// Refuses a path at which something exists.
    pub(crate) fn of_new_file(path: &Path) -> Result<Reservation> {
        check_new_file_path(path)?;
        let reservation = Reservation::of(path)?;
        // Another command may have finished in between.
        check_new_file_path(path)?;
        Ok(reservation)
    }

    pub(crate) fn of(path: &Path) -> Result<Reservation> {
        let (directory, name) = split_dir_and_name(path)?;
        let lock_path = directory.join(work_file_name(name, "lock"));
        let cannot_write = || format!("cannot write {}: name another file", path.display());
        let created = File::create_new(&lock_path);
        let is_new = created.is_ok();
        let lock = created.or_else(|_| File::options().append(true).create(true).open(&lock_path));
        let lock = lock.with_context(cannot_write)?;
        match lock.try_lock() {
            // The former holder removes the file before it gives up the lock.
            Ok(()) if lock.metadata()?.nlink() > 0 => Ok(Reservation { lock_path, _lock: lock }),
            Ok(()) | Err(TryLockError::WouldBlock) => {
                bail!(
                    "another command is writing {}: wait for it, or name another file",
                    path.display()
                )
            }
            // On a share without locks, the file itself is the reservation.
            Err(TryLockError::Error(error)) if is_unsupported_error(&error) => {
                ensure!(
                    is_new,
                    "another command is writing {}, or was interrupted. If none is running: rm {}",
                    path.display(),
                    quoted_path(&lock_path)
                );
                Ok(Reservation { lock_path, _lock: lock })
            }
            Err(TryLockError::Error(error)) => Err(error).with_context(cannot_write),
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.lock_path);
    }
}
