//! The state that all handles of a data file share: its block table, and how much of it is saved.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::storage::block_table::BlockChecksumTable;
use crate::storage::table_file::{self, DataFileIdentity};
use crate::storage::{CHECK_BLOCK, Disk, DiskError};
use crate::types::Chain;

/// A table is saved again if this many more blocks are known, or an eighth of the saved number, or if the base is
/// complete.
const SAVE_BLOCKS: u64 = 256;
const CHECKSUMS_COPIED_PER_LOCK: usize = 64 << 10;

/// What is known about a data file.
#[derive(Default)]
pub(super) struct FileChecksumState {
    checksum_table: RwLock<BlockChecksumTable>,
    /// All bytes that were known before this offset are on the medium.
    pub synced_offset: AtomicU64,
    /// How often the file was truncated, or bytes with a known checksum were overwritten.
    pub overwrite_count: AtomicU64,
    /// See `DiskFile::take_truncated_range`.
    truncated_range: Mutex<Option<Range<u64>>>,
    saved_extent: Mutex<SavedTableExtent>,
    /// Locked while the bytes of the file or its table are changed, or must not change.
    change_lock: Mutex<()>,
}

/// The saved part of a table.
#[derive(Clone, Copy, Default)]
struct SavedTableExtent {
    /// The identity of the file; None if it is not verified yet.
    file_identity: Option<DataFileIdentity>,
    /// The end of the base and its seal. The table should be saved when all blocks before it are known.
    base_end: u64,
    saved_block_count: u64,
    overwrite_count_at_save: u64,
}

impl FileChecksumState {
    /// Forgets everything that is known about the file. The caller must hold `lock_for_change`.
    pub fn forget_all_checksums(&self) {
        *self.write_lock_table() = BlockChecksumTable::default();
        self.synced_offset.store(0, Ordering::Release);
        self.overwrite_count.fetch_add(1, Ordering::Release);
        self.lock_saved_extent().file_identity = None;
    }

    /// Records that the file was renamed. No table has been saved under the new name yet.
    pub fn mark_table_unsaved(&self) {
        let mut saving = self.lock_saved_extent();
        *saving = SavedTableExtent { saved_block_count: 0, overwrite_count_at_save: 0, ..*saving };
    }

    pub fn lock_truncated_range(&self) -> MutexGuard<'_, Option<Range<u64>>> {
        self.truncated_range.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_saved_extent(&self) -> MutexGuard<'_, SavedTableExtent> {
        self.saved_extent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn synced_block_checksums(&self) -> Vec<u32> {
        let blocks = (self.synced_offset.load(Ordering::Acquire) / CHECK_BLOCK) as usize;
        let mut sums: Vec<u32> = Vec::new();
        loop {
            let wanted = (blocks - sums.len()).min(CHECKSUMS_COPIED_PER_LOCK);
            let table = self.read_lock_table();
            let more = table.consecutive_checksums_from(sums.len() as u64, wanted);
            sums.extend_from_slice(more);
            if more.len() < wanted || sums.len() == blocks {
                return sums;
            }
        }
    }

    /// Saves the table if it has changed enough; with `all`, if it has changed at all. True if it was saved.
    pub fn save(&self, disk: &dyn Disk, name: &str, all: bool) -> Result<bool, DiskError> {
        let extent = *self.lock_saved_extent();
        let Some(of) = extent.file_identity else { return Ok(false) };
        let saved = extent.saved_block_count;
        let as_of = extent.overwrite_count_at_save;
        let changes = self.overwrite_count.load(Ordering::Acquire);
        let blocks = self.synced_offset.load(Ordering::Acquire) / CHECK_BLOCK;
        let is_new = (blocks, changes) != (saved, as_of);
        let grown = blocks.saturating_sub(saved);
        let has_base =
            (saved..blocks).contains(&extent.base_end.div_ceil(CHECK_BLOCK).saturating_sub(1));
        let is_much = has_base || grown >= SAVE_BLOCKS.max(saved / 8) || changes != as_of;
        if !is_new || !(is_much || all) {
            return Ok(false);
        }
        let sums = self.synced_block_checksums();
        if changes != self.overwrite_count.load(Ordering::Acquire) {
            // Some checksums may be of bytes that were cut off in the meantime. The next call saves the table.
            return Ok(false);
        }
        table_file::write(disk, name, of, &sums)?;
        let mut saving = self.lock_saved_extent();
        if saving.file_identity == Some(of) {
            saving.saved_block_count = blocks;
            saving.overwrite_count_at_save = changes;
        }
        Ok(true)
    }

    /// Records the identity of the file and the end of its base, after the file was verified.
    pub fn set_file_identity(&self, of: DataFileIdentity, base_end: u64) {
        let mut saving = self.lock_saved_extent();
        saving.file_identity = Some(of);
        saving.base_end = base_end;
    }

    /// See `DiskFile::checked_base`.
    pub fn checked_base(&self) -> Option<(Chain, u64)> {
        let SavedTableExtent { file_identity, base_end, .. } = *self.lock_saved_extent();
        let base_hash = file_identity?.base_hash;
        self.read_lock_table().knows_all_before(base_end).then_some((base_hash, base_end))
    }

    /// No code panics while it holds these locks, so the content of a poisoned lock is valid.
    pub fn read_lock_table(&self) -> RwLockReadGuard<'_, BlockChecksumTable> {
        self.checksum_table.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn write_lock_table(&self) -> RwLockWriteGuard<'_, BlockChecksumTable> {
        self.checksum_table.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn lock_for_change(&self) -> MutexGuard<'_, ()> {
        self.change_lock.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
