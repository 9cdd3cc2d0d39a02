//! Disk space that a node sets aside, so that it keeps running when its file system is full.
//!
//! The file `reserve` holds no data, only allocated blocks. If a write that the node cannot do without fails for lack
//! of space, the file is shortened and the write is repeated. Only a small piece is given up at a time, because another
//! program may take whatever becomes free. The file grows again as soon as there is space.
//!
//! Freed blocks do not always come back: on an ext4 that root has filled, they go to root. So the current data file and
//! the Raft log also hold blocks beyond their ends (`DiskFile::hold_blocks`), small files that must be new come from
//! spare ones (`Disk::take_spare_file`), and no file is replaced on a full disk if it can stay.
//!
//! Packs, indexes, uploads and other work that can fail or wait never use the reserve. A directory without the file has
//! no reserve: there, the first write that finds no space ends the process.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::task::CURRENT;
use super::{Disk, DiskError, DiskFile};

/// Name of the file.
pub const FILE_NAME: &str = "reserve";
/// Size of a complete reserve.
pub const RESERVE_BYTES: u64 = 4 << 20;
/// The part that commits leave for the Raft log, promises, epoch starts and restarts.
pub(crate) const ELECTION_BYTES: u64 = 2 << 20;
/// The part that only epoch starts and small files may use. An append of commits leaves it.
pub(crate) const LAST_BYTES: u64 = ELECTION_BYTES / 2;
/// With less free space, a file that gives up its blocks may not get others.
pub const NEARLY_FULL_BYTES: u64 = 1 << 20;
/// The current file holds blocks for all that commits may take of the reserve, and for a thousand epoch starts.
const HELD_BYTES: u64 = RESERVE_BYTES - ELECTION_BYTES + (256 << 10);
/// It gets more blocks whenever its length passes a multiple of this.
const HOLD_STEP_BYTES: u64 = 512 << 10;
/// The first piece that is given up for a write. Each further piece for the same write is twice as large.
const FIRST_RELEASE_BYTES: u64 = 16 << 10;

/// Held while the length of a reserve changes, since the threads of the data file and of the Raft log both change it.
static RESIZE_LOCK: Mutex<()> = Mutex::new(());

fn lock_for_resizing() -> MutexGuard<'static, ()> {
    RESIZE_LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Gives a data directory its reserve, as far as there is space. A node that starts there will keep it.
pub fn create(disk: &dyn Disk) -> Result<(), DiskError> {
    if !disk.exists(FILE_NAME)? {
        disk.create(FILE_NAME)?;
        return refill(disk);
    }
    disk.refill_spare_files();
    // A copy of the directory may have a hole in place of the blocks.
    let file = disk.open(FILE_NAME)?;
    ignore_no_space(file.allocate(0, file.len()?))?;
    sync_blocks(&*file)
}

/// The bytes that the reserve holds; 0 if there is none.
pub(crate) fn reserved_bytes(disk: &dyn Disk) -> u64 {
    disk.open(FILE_NAME).and_then(|file| file.len()).unwrap_or(0).min(RESERVE_BYTES)
}

/// Whether files should stay as they are, rather than be replaced by new ones.
pub(crate) fn is_nearly_full(disk: &dyn Disk) -> bool {
    disk.free_bytes().is_ok_and(|free_bytes| free_bytes < NEARLY_FULL_BYTES)
}

/// Lets the current file hold its blocks beyond its end. Must be called by the thread that writes data files.
pub(crate) fn hold_blocks_of_current(disk: &dyn Disk, file: &dyn DiskFile) {
    if let Ok(len) = file.len() {
        hold_blocks_beyond(disk, file, len);
    }
}

/// Does the same before `bytes` are appended at `offset`, if this is the current file.
pub(crate) fn hold_blocks_for_append(
    disk: &dyn Disk,
    file: &dyn DiskFile,
    offset: u64,
    bytes: u64,
) {
    let end = offset + bytes;
    let passes_step = offset.div_ceil(HOLD_STEP_BYTES) < end.div_ceil(HOLD_STEP_BYTES);
    if passes_step && file.is_named(CURRENT).unwrap_or(false) {
        hold_blocks_beyond(disk, file, end);
    }
}

/// Passes the held blocks on to `next`, which is about to become the current file.
pub(crate) fn pass_held_blocks_to(disk: &dyn Disk, next: &str) {
    // If this fails, the blocks are freed with the old file.
    let _ = disk.open(CURRENT).and_then(|old| old.hold_blocks(old.len()?));
    if let Ok(file) = disk.open(next) {
        hold_blocks_of_current(disk, &*file);
    }
}

/// If not even the reserve yields the blocks, it is short afterwards. So the core, which counts the reserve as space,
/// accepts no more commits, and the blocks that the file still holds are enough for those that it has accepted.
fn hold_blocks_beyond(disk: &dyn Disk, file: &dyn DiskFile, len: u64) {
    let end = len.next_multiple_of(HOLD_STEP_BYTES) + HELD_BYTES;
    let _ = retry_with_reserve_down_to(disk, LAST_BYTES, || file.hold_blocks(end));
}

/// Creates a file that the node cannot do without, and lets `write` put `bytes` bytes into it. If there is no space,
/// this is repeated with a spare file.
pub(crate) fn write_new_file(
    disk: &dyn Disk,
    name: &str,
    bytes: u64,
    write: impl Fn(&dyn DiskFile) -> Result<(), DiskError>,
) -> Result<Arc<dyn DiskFile>, DiskError> {
    let fill = |file: Arc<dyn DiskFile>| write(&*file).map(|()| file);
    match disk.create(name).and_then(fill) {
        Err(error) if error.is_write_without_space() && disk.take_spare_file(name, bytes) => {
            disk.open(name).and_then(fill)
        }
        written => written,
    }
}

/// Takes back what the reserve has given up, as far as there is space.
pub(crate) fn refill(disk: &dyn Disk) -> Result<(), DiskError> {
    disk.refill_spare_files();
    let resizing = lock_for_resizing();
    let file = disk.open(FILE_NAME)?;
    let len = file.len()?;
    if len >= RESERVE_BYTES {
        return Ok(());
    }
    let more_bytes = (RESERVE_BYTES - len).min(disk.free_bytes()?);
    ignore_no_space(file.allocate(len, more_bytes - more_bytes % super::CHECK_BLOCK))?;
    let has_grown = file.len()? > len;
    drop(resizing);
    if has_grown { sync_blocks(&*file) } else { Ok(()) }
}

/// A power failure frees the blocks that are not synced, and another program may take them before the node starts.
fn sync_blocks(file: &dyn DiskFile) -> Result<(), DiskError> {
    if mutant!(ReserveNotSynced) { Ok(()) } else { ignore_no_space(file.sync()) }
}

fn ignore_no_space(result: Result<(), DiskError>) -> Result<(), DiskError> {
    result.or_else(|error| if error.is_no_space() { Ok(()) } else { Err(error) })
}

/// Runs `change`, and repeats it with space from the reserve for as long as it fails for lack of space. `change` must
/// work from any state that a failed attempt leaves. A failed sync is never repeated.
pub(crate) fn retry_with_reserve<T>(
    disk: &dyn Disk,
    change: impl FnMut() -> Result<T, DiskError>,
) -> Result<T, DiskError> {
    retry_with_reserve_down_to(disk, 0, change)
}

/// Overwrites bytes of a small file. A file system that copies on write needs space even for that.
pub(crate) fn overwrite(
    disk: &dyn Disk,
    file: &dyn DiskFile,
    offset: u64,
    bytes: &[u8],
) -> Result<(), DiskError> {
    retry_with_reserve(disk, || file.write_at(offset, bytes))
}

/// Like `retry_with_reserve`, but leaves `kept_bytes` in the reserve.
pub(crate) fn retry_with_reserve_down_to<T>(
    disk: &dyn Disk,
    kept_bytes: u64,
    mut change: impl FnMut() -> Result<T, DiskError>,
) -> Result<T, DiskError> {
    let mut piece_bytes = FIRST_RELEASE_BYTES;
    loop {
        let result = change();
        if !result.as_ref().is_err_and(DiskError::is_write_without_space)
            || !release_space(disk, piece_bytes, kept_bytes)
        {
            return result;
        }
        piece_bytes = (2 * piece_bytes).min(RESERVE_BYTES);
    }
}

/// Gives up at most `bytes`, and leaves at least `kept_bytes`. Returns whether anything was given up.
pub fn release_space(disk: &dyn Disk, bytes: u64, kept_bytes: u64) -> bool {
    let _resizing = lock_for_resizing();
    let Ok(file) = disk.open(FILE_NAME) else { return false };
    let Ok(len) = file.len() else { return false };
    len > kept_bytes && file.truncate(len.saturating_sub(bytes).max(kept_bytes)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::DiskVerb;
    use crate::storage::mem::MemDisk;

    fn no_space(verb: impl Into<DiskVerb> + Copy) -> DiskError {
        DiskError::Io {
            verb: verb.into(),
            name: "file".into(),
            source: std::io::ErrorKind::StorageFull.into(),
        }
    }

    fn disk_with_reserve() -> MemDisk {
        let disk = MemDisk::new();
        create(&disk).unwrap();
        assert_eq!(reserved_bytes(&disk), RESERVE_BYTES);
        disk
    }

    #[test]
    fn a_small_write_gets_a_small_piece_which_is_taken_back() {
        let disk = disk_with_reserve();
        let write =
            || if reserved_bytes(&disk) < RESERVE_BYTES { Ok(()) } else { Err(no_space("write")) };
        retry_with_reserve(&disk, write).unwrap();
        assert_eq!(reserved_bytes(&disk), RESERVE_BYTES - FIRST_RELEASE_BYTES);
        refill(&disk).unwrap();
        assert_eq!(reserved_bytes(&disk), RESERVE_BYTES);
    }

    #[test]
    fn a_write_that_never_fits_leaves_what_must_be_kept() {
        let disk = disk_with_reserve();
        let result =
            retry_with_reserve_down_to(&disk, ELECTION_BYTES, || Err::<(), _>(no_space("write")));
        assert!(result.unwrap_err().is_no_space());
        assert_eq!(reserved_bytes(&disk), ELECTION_BYTES);
    }

    #[test]
    fn a_failed_sync_is_not_repeated() {
        let disk = disk_with_reserve();
        assert!(retry_with_reserve(&disk, || Err::<(), _>(no_space(DiskVerb::SyncFile))).is_err());
        assert_eq!(reserved_bytes(&disk), RESERVE_BYTES);
    }
}
