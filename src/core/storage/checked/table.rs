//! The state that all handles of a data file share: its block table, and how much of it is saved.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::storage::block_table::BlockChecksumTable;
use crate::storage::table_file::{self, DataFileIdentity};
use crate::storage::{CHECK_BLOCK, Disk, DiskError};

/// A table is saved again if this many more blocks are known, or an eighth of the saved number, or if the base is
/// complete.
const SAVE_BLOCKS: u64 = 256;
const COPIED_SUMS: usize = 64 << 10;

/// What is known about a data file.
#[derive(Default)]
pub(super) struct FileChecksumState {
    blocks: RwLock<BlockChecksumTable>,
    /// All bytes that were known before this offset are on the medium.
    pub synced: AtomicU64,
    /// How often the file was truncated, or bytes with a known checksum were overwritten.
    pub changes: AtomicU64,
    saving: Mutex<SavedTableExtent>,
    /// Locked while the bytes of the file or its table are changed, or must not change.
    changing: Mutex<()>,
}

/// The saved part of a table.
#[derive(Clone, Copy, Default)]
struct SavedTableExtent {
    /// The identity of the file; None if it is not verified yet.
    of: Option<DataFileIdentity>,
    /// Number of blocks that contain the base and its seal. The table should be saved when all of them are known.
    base_blocks: u64,
    blocks: u64,
    changes: u64,
}

impl FileChecksumState {
    /// Forgets everything that is known about the file. The caller must hold `change`.
    pub fn begin_anew(&self) {
        *self.write() = BlockChecksumTable::default();
        self.synced.store(0, Ordering::Release);
        self.changes.fetch_add(1, Ordering::Release);
        self.saving().of = None;
    }

    /// Records that the file was renamed. No table has been saved under the new name yet.
    pub fn is_renamed(&self) {
        let mut saving = self.saving();
        *saving = SavedTableExtent { blocks: 0, changes: 0, ..*saving };
    }

    fn saving(&self) -> MutexGuard<'_, SavedTableExtent> {
        self.saving.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn synced_sums(&self) -> Vec<u32> {
        let blocks = (self.synced.load(Ordering::Acquire) / CHECK_BLOCK) as usize;
        let mut sums: Vec<u32> = Vec::new();
        loop {
            let wanted = (blocks - sums.len()).min(COPIED_SUMS);
            let table = self.read();
            let more = table.whole_from(sums.len() as u64, wanted);
            sums.extend_from_slice(more);
            if more.len() < wanted || sums.len() == blocks {
                return sums;
            }
        }
    }

    /// Saves the table if it has changed enough; with `all`, if it has changed at all. True if it was saved.
    pub fn save(&self, disk: &dyn Disk, name: &str, all: bool) -> Result<bool, DiskError> {
        let SavedTableExtent { of: Some(of), base_blocks, blocks: saved, changes: as_of } =
            *self.saving()
        else {
            return Ok(false);
        };
        let changes = self.changes.load(Ordering::Acquire);
        let blocks = self.synced.load(Ordering::Acquire) / CHECK_BLOCK;
        let is_new = (blocks, changes) != (saved, as_of);
        let grown = blocks.saturating_sub(saved);
        let has_base = (saved..blocks).contains(&base_blocks.saturating_sub(1));
        let is_much = has_base || grown >= SAVE_BLOCKS.max(saved / 8) || changes != as_of;
        if !is_new || !(is_much || all) {
            return Ok(false);
        }
        let sums = self.synced_sums();
        if changes != self.changes.load(Ordering::Acquire) {
            // Some checksums may be of bytes that were cut off in the meantime. The next call saves the table.
            return Ok(false);
        }
        table_file::write(disk, name, of, &sums)?;
        let mut saving = self.saving();
        if saving.of == Some(of) {
            saving.blocks = blocks;
            saving.changes = changes;
        }
        Ok(true)
    }

    /// Records the identity of the file and the end of its base, after the file was verified.
    pub fn identify(&self, of: DataFileIdentity, base_end: u64) {
        let mut saving = self.saving();
        saving.of = Some(of);
        saving.base_blocks = base_end.div_ceil(CHECK_BLOCK);
    }

    /// No code panics while it holds these locks, so the content of a poisoned lock is valid.
    pub fn read(&self) -> RwLockReadGuard<'_, BlockChecksumTable> {
        self.blocks.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn write(&self) -> RwLockWriteGuard<'_, BlockChecksumTable> {
        self.blocks.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn change(&self) -> MutexGuard<'_, ()> {
        self.changing.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
