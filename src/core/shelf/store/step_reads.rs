//! Shares reads of the disk between the loads of one step.
//!
//! Each read of a data file checks whole blocks (`storage::checked`), so a load of a small object costs the check of up
//! to 8 KiB. Bulk loads ask for objects in about the order in which a pack has written them. Therefore the last read is
//! kept for the next loads, and if they move forward in the file, the next read is longer. Nothing is kept after the
//! step, which takes some milliseconds, so that later reads are checked again. (`record_cache` keeps single records.)
//!
//! A step does not wait for the disk if its loads can be deferred. Another thread reads what is not in memory
//! (`prefetch`), and the result is provided here for the loads of one step.

use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::prefetch::UncachedReadResult;
use crate::shelf::ShelfError;
use crate::storage::{CHECK_BLOCK, DiskError, DiskFile};
use crate::types::Oid;

/// The size of a read-ahead, used when successive loads move forward in the file.
const READ_AHEAD_BYTES: u64 = 32 << 10;

/// Whether a read may wait for the disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::shelf) enum MayWaitForDisk {
    Yes,
    /// Fails with `DiskError::NotCached` instead of waiting.
    No,
}

/// The data that the loads of the current step share. Holds None outside of a step.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::shelf) struct StepReadCache(Mutex<Option<CachedRead>>);

/// The last read and the prefetched data, which are kept during one step.
#[derive(Default, Serialize, Deserialize)]
struct CachedRead {
    /// The offset of the last read. `bytes` holds its data, and is empty if nothing was read yet.
    offset: u64,
    bytes: Bytes,
    prefetched: Option<UncachedReadResult>,
}

impl CachedRead {
    fn end_offset(&self) -> u64 {
        self.offset + self.bytes.len() as u64
    }
}

impl StepReadCache {
    /// Enables the cache at the start of a step (true), or disables it at the end (false). Both drop the cached data.
    pub fn reset_and_set_enabled(&self, keep: bool) {
        *self.lock() = keep.then(CachedRead::default);
    }

    pub fn add_prefetched(&self, prefetched: UncachedReadResult) {
        if let Some(kept) = &mut *self.lock() {
            kept.prefetched = Some(prefetched);
        }
    }

    pub fn take_prefetched_offset(&self, oid: Oid) -> Option<Result<Option<u64>, DiskError>> {
        self.lock().as_mut()?.prefetched.as_mut()?.record_offsets.remove(&oid)
    }

    pub fn take_prefetched_record(
        &self,
        oid: Oid,
        offset: u64,
    ) -> Option<Result<Bytes, ShelfError>> {
        self.lock().as_mut()?.prefetched.as_mut()?.records.remove(&(offset, oid))
    }

    fn lock(&self) -> MutexGuard<'_, Option<CachedRead>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// At least `len` bytes from `offset`; None outside of a step. The file contains all bytes before `limit`, which is
    /// not less than `offset + len`.
    pub fn read(
        &self,
        file: &dyn DiskFile,
        offset: u64,
        len: u64,
        limit: u64,
        wait: MayWaitForDisk,
    ) -> Option<Result<Bytes, DiskError>> {
        let mut kept = self.lock();
        let kept = kept.as_mut()?;
        if offset < kept.offset || offset + len > kept.end_offset() {
            let forward = !kept.bytes.is_empty()
                && (kept.offset..=kept.end_offset() + CHECK_BLOCK).contains(&offset);
            let start = offset - offset % CHECK_BLOCK;
            let read = |wanted: u64| {
                let end = (offset + wanted).next_multiple_of(CHECK_BLOCK).min(limit);
                let mut bytes = vec![0; (end - start) as usize];
                let read = match wait {
                    MayWaitForDisk::Yes => file.read_at(start, &mut bytes),
                    MayWaitForDisk::No => file.read_cached(start, &mut bytes),
                };
                read.map(|()| Bytes::from(bytes))
            };
            let bytes = match read(if forward { len.max(READ_AHEAD_BYTES) } else { len }) {
                // The rest of the longer read is not needed, and may not be in memory.
                Err(DiskError::NotCached { .. }) if forward => read(len),
                read => read,
            };
            kept.offset = if bytes.is_ok() { start } else { 0 };
            kept.bytes = bytes.as_ref().cloned().unwrap_or_default();
            if let Err(error) = bytes {
                return Some(Err(error));
            }
        }
        Some(Ok(kept.bytes.slice((offset - kept.offset) as usize..)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::Disk;
    use crate::storage::mem::MemDisk;

    #[test]
    fn reads_are_shared_within_one_step_and_end_at_the_limit() {
        let disk = MemDisk::new();
        let file = disk.create("data").unwrap();
        let content: Vec<u8> = (0..100_000).map(|at| (at * 31 % 251) as u8).collect();
        file.write_at(0, &content).unwrap();
        let reads = StepReadCache::default();
        let read = |offset: u64, len: u64, limit: u64| {
            let read = reads.read(&*file, offset, len, limit, MayWaitForDisk::Yes)?.unwrap();
            assert!(read.len() as u64 >= len && offset + read.len() as u64 <= limit);
            assert_eq!(read[..], content[offset as usize..offset as usize + read.len()]);
            Some(read.len() as u64)
        };
        assert_eq!(read(10, 100, 100_000), None, "not in a step");
        reads.reset_and_set_enabled(true);
        assert_eq!(read(10, 100, 100_000), Some(4086), "to the end of the block");
        assert_eq!(read(4000, 1000, 100_000), Some(96 + READ_AHEAD_BYTES), "forward: more");
        assert_eq!(read(60_000, 500, 60_500), Some(500), "elsewhere, up to the limit");
        file.write_at(60_000, &[0; 500]).unwrap();
        assert_eq!(read(60_000, 500, 60_500), Some(500), "as first read in this step");
        reads.reset_and_set_enabled(true);
        let after = reads.read(&*file, 60_000, 500, 60_500, MayWaitForDisk::Yes).unwrap().unwrap();
        assert_eq!(after[..], [0; 500], "the next step reads again");
        reads.reset_and_set_enabled(false);
        assert_eq!(read(10, 100, 100_000), None);
    }

    #[test]
    fn nothing_is_kept_of_a_failed_read() {
        let disk = MemDisk::new();
        let file = disk.create("data").unwrap();
        file.write_at(0, &[7; 5000]).unwrap();
        let reads = StepReadCache::default();
        reads.reset_and_set_enabled(true);
        let read = |offset, len, limit| {
            reads.read(&*file, offset, len, limit, MayWaitForDisk::Yes).unwrap()
        };
        assert!(read(4096, 100, 5000).is_ok());
        assert!(read(5000, 4000, 9000).is_err());
        assert!(read(100, 100, 5000).is_ok());
    }
}
