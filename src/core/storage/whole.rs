//! Writes small files atomically: under another name first, so that a crash leaves either the old or the new content.
//!
//! Another process may be removing the files of the directory at the same time (see `file_check`). Then the write is
//! repeated. A process that removes a directory reaches each name only once or twice, so a few attempts are enough.

use super::{Disk, DiskError, DiskFile, again, reserve};

/// Greatest number of attempts if files are removed in the meantime.
const WRITE_ATTEMPTS_MAX: u32 = 10;

/// Reads a small file, up to `bytes_max` bytes of it; None if it does not exist.
pub(crate) fn read_if_exists(
    disk: &dyn Disk,
    name: &str,
    bytes_max: u64,
) -> Result<Option<Vec<u8>>, DiskError> {
    disk.exists(name)?.then(|| read_prefix(&*disk.open(name)?, bytes_max)).transpose()
}

pub(crate) fn read_prefix(file: &dyn DiskFile, bytes_max: u64) -> Result<Vec<u8>, DiskError> {
    let mut bytes = vec![0; file.len()?.min(bytes_max) as usize];
    file.read_at(0, &mut bytes).map(|()| bytes)
}

/// Writes the file `name`. When it returns, content and name are durable.
pub fn write(disk: &dyn Disk, name: &str, bytes: &[u8]) -> Result<(), DiskError> {
    retry_if_removed(|| {
        write_temporary_and_rename(disk, name, bytes)?;
        disk.sync_dir()
    })
}

/// Like `write`, for a file that a start writes again. On a full disk, a file that has these bytes is overwritten in
/// place. Its name is then durable once the start has set the link again (`again::rewrite_link_and_sync_dir`).
pub(crate) fn write_again(disk: &dyn Disk, name: &str, bytes: &[u8]) -> Result<(), DiskError> {
    if reserve::is_nearly_full(disk)
        && read_if_exists(disk, name, bytes.len() as u64 + 1)?.as_deref() == Some(bytes)
    {
        // A file system that copies on write needs space even for this.
        let file = disk.open(name)?;
        return reserve::retry_with_reserve(disk, || {
            again::rewrite_and_sync_small_file(&*file, bytes)
        });
    }
    write(disk, name, bytes)
}

/// Like `write`, but the directory entry is durable only after the caller has called `sync_dir`.
pub(crate) fn write_without_dir_sync(
    disk: &dyn Disk,
    name: &str,
    bytes: &[u8],
) -> Result<(), DiskError> {
    retry_if_removed(|| write_temporary_and_rename(disk, name, bytes))
}

/// Repeats `change` if it fails because a file that it has just created is gone. `change` must work from any state.
pub(crate) fn retry_if_removed<T>(
    mut change: impl FnMut() -> Result<T, DiskError>,
) -> Result<T, DiskError> {
    for _ in 1..WRITE_ATTEMPTS_MAX {
        match change() {
            Err(DiskError::Missing { .. }) => {}
            done => return done,
        }
    }
    change()
}

fn write_temporary_and_rename(disk: &dyn Disk, name: &str, bytes: &[u8]) -> Result<(), DiskError> {
    let temporary_name = format!("{name}.new");
    reserve::retry_with_reserve(disk, || {
        let write = |file: &dyn DiskFile| file.write_at(0, bytes);
        reserve::write_new_file(disk, &temporary_name, bytes.len() as u64, write)?.sync()?;
        disk.rename(&temporary_name, name)
    })
}

#[cfg(test)]
pub(crate) mod testing {
    use std::sync::atomic::{AtomicU32, Ordering};

    use crate::storage::layer::{DirectoryOperation, DiskLayer};
    use crate::storage::mem::MemDisk;
    use crate::storage::{Disk, DiskError};

    /// A disk from which all names are removed once, by another process, before the n-th use of a name.
    #[derive(Default)]
    pub(crate) struct RemovedDisk {
        pub disk: MemDisk,
        uses_until_removal: AtomicU32,
    }

    impl RemovedDisk {
        /// Schedules the removal before the use of a name with this number: 1 is the next use, and 0 means never.
        pub(crate) fn remove_all_at_nth_use(&self, uses: u32) {
            self.uses_until_removal.store(uses, Ordering::Relaxed);
        }

        /// Whether the scheduled removal has not happened yet.
        pub(crate) fn is_removal_pending(&self) -> bool {
            self.uses_until_removal.load(Ordering::Relaxed) > 0
        }
    }

    impl DiskLayer for RemovedDisk {
        fn disk(&self) -> &dyn Disk {
            &self.disk
        }

        fn before(&self, _: DirectoryOperation<'_>) -> Result<(), DiskError> {
            let left = self.uses_until_removal.load(Ordering::Relaxed);
            self.uses_until_removal.store(left.saturating_sub(1), Ordering::Relaxed);
            if left == 1 {
                for name in self.disk.list()? {
                    self.disk.remove(&name).expect("it is there");
                }
            }
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::testing::RemovedDisk;
    use super::*;
    use crate::storage::loss::{self, LossBound};
    use crate::storage::task::{CURRENT, DiskTask, perform};
    use crate::storage::{promise, synced};
    use crate::types::{Epoch, Generation};

    /// Each of these tasks once ended a node whose directory was emptied at the same time.
    #[test]
    fn writes_succeed_although_the_files_are_removed_in_the_meantime() {
        let loss = LossBound { generation: Generation(1), end: 9, ..LossBound::unknown(Epoch(3)) };
        let tasks: [fn(LossBound) -> DiskTask; 4] = [
            |_| DiskTask::Promise { epoch: Epoch(4) },
            |_| DiskTask::RaiseSynced { generation: Generation(2), offset: 77 },
            DiskTask::NoteLoss,
            |_| DiskTask::Flip { target: "g2".into() },
        ];
        for (number, task) in tasks.iter().enumerate() {
            for uses in 1_u32.. {
                let disk = Arc::new(RemovedDisk::default());
                // With and without existing files.
                if uses % 2 == 0 {
                    promise::write(&*disk, Epoch(1)).unwrap();
                    synced::write(&*disk, Generation(1), 1).unwrap();
                }
                disk.remove_all_at_nth_use(uses.div_ceil(2));
                let (_, done) = perform(&*disk, vec![(1, task(loss))]).remove(0);
                assert!(done.is_ok(), "task {number}, use {uses}: {:?}", done.err());
                let is_over = disk.is_removal_pending();
                disk.remove_all_at_nth_use(0);
                if is_over {
                    let there = match number {
                        0 => promise::read(&*disk).unwrap() == Some(Epoch(4)),
                        1 => synced::recorded_offset(&*disk, Generation(2)).unwrap() == 77,
                        2 => loss::read(&*disk, Epoch(3)).unwrap() == Some(loss),
                        _ => disk.read_link(CURRENT).unwrap().as_deref() == Some("g2"),
                    };
                    assert!(there, "task {number}");
                    if uses % 2 == 0 {
                        break;
                    }
                }
            }
        }
    }
}
