//! Reads the data that loads would have to wait for, on a thread that may block.
//!
//! A step of the core never waits for the disk: a load of data that is not in memory fails with `DiskError::NotCached`.
//! Then `Shelf::prefetch` collects what is known about the places of the objects, and another thread runs the
//! [`UncachedReadRequest`]. When it is done, `Shelf::add_prefetched` passes the result to the loads of one step. They
//! look the objects up again, and use a prefetched record only if it is at the place where the object is now. So
//! changes in the meantime do no harm: objects that have moved are read or prefetched like others. Results from before
//! a cut, or from another file, are dropped.
//!
//! A failed read is passed on as its error, so that the loading client gets it even if the data are in memory by then.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::corruption_error;
use super::step_reads::{MayWaitForDisk, StepReadCache};
use crate::shelf::ShelfError;
use crate::shelf::index::saved_places::SavedRecordOffsets;
use crate::shelf::offset_map::OffsetMap;
use crate::shelf::transaction::{read_be_u64_at, refs};
use crate::storage::{DiskError, DiskFile};
use crate::types::{Oid, Seq};

/// Bytes read at once for a load. A longer record takes a second read.
const FIRST_READ_BYTES: u64 = 1024;
/// No more records are read after this many bytes. The first one is read whatever its length is.
const PREFETCH_BYTES_MAX: usize = 4 << 20;

/// The description of what a prefetch must read.
pub struct UncachedReadRequest {
    pub(in crate::shelf) file_name: String,
    pub(in crate::shelf) file: Arc<dyn DiskFile>,
    pub(in crate::shelf) offset_map: OffsetMap,
    pub(super) saved_offsets: Option<Arc<SavedRecordOffsets>>,
    pub(super) page_cache_warm_range: Range<u64>,
    pub(super) file_version_token: Arc<()>,
    pub(super) written_end_offset: u64,
    pub(super) last_indexed_seq: Seq,
    /// The objects and their offsets. None: the offset must be read from the saved index or the base's offset map.
    pub(super) wanted_objects: Vec<(Oid, Option<u64>)>,
}

/// The result of an [`UncachedReadRequest`].
#[derive(Default, Serialize, Deserialize)]
pub struct UncachedReadResult {
    pub(super) file_version_token: Arc<()>,
    /// The places of objects according to the saved index, or else the base's offset map.
    pub(in crate::shelf) record_offsets: BTreeMap<Oid, Result<Option<u64>, DiskError>>,
    /// Records by offset and oid.
    pub(in crate::shelf) records: BTreeMap<(u64, Oid), Result<Bytes, ShelfError>>,
}

impl UncachedReadRequest {
    /// Reads everything, and waits for the disk. `turn` is called before each read, and may wait. It returns how many
    /// reads the disk may have at a time. More reads at a time finish sooner, but delay the sync of a commit.
    pub fn run(self, turn: impl Fn() -> usize) -> UncachedReadResult {
        let file_version_token = self.file_version_token.clone();
        let mut read = UncachedReadResult { file_version_token, ..UncachedReadResult::default() };
        let to_warm = &self.page_cache_warm_range;
        if !to_warm.is_empty() {
            turn();
            // An error is ignored here: the read that needs the bytes will get the same error.
            let mut bytes = vec![0; (to_warm.end - to_warm.start) as usize];
            let _ = self.file.read_unchecked(to_warm.start, &mut bytes);
        }
        let unknown = self.wanted_objects.iter().filter(|(_, place)| place.is_none());
        let unknown: Vec<Oid> = unknown.map(|(oid, _)| *oid).collect();
        let saved =
            |oid: Oid| self.saved_offsets.as_deref().filter(|saved| saved.oids.contains(oid.0));
        let will_get = |oid: &Oid| match saved(*oid) {
            Some(saved) => saved.hint_read_ahead(*oid),
            None => self.offset_map.will_get(*oid),
        };
        let get = |oid: Oid| match saved(oid) {
            Some(saved) => saved.record_offset(oid, MayWaitForDisk::Yes).map(Some),
            None => self.offset_map.get(oid),
        };
        read.record_offsets =
            read_with_lookahead(&unknown, &turn, &will_get, |oid| (*oid, get(*oid))).collect();
        let place = |(oid, place): &(Oid, Option<u64>)| {
            let found = || read.record_offsets.get(oid)?.as_ref().ok().copied().flatten();
            Some((place.or_else(found)?, *oid))
        };
        // A client waits for the first record. The others are read in the order of the file.
        let first = self.wanted_objects.first().and_then(place);
        let mut places: Vec<(u64, Oid)> = self.wanted_objects.iter().filter_map(place).collect();
        places.sort_unstable();
        places.dedup();
        let reads = StepReadCache::default();
        reads.reset_and_set_enabled(true);
        let mut bytes = 0;
        let others = places.into_iter().filter(|place| Some(*place) != first);
        let places: Vec<(u64, Oid)> = first.into_iter().chain(others).collect();
        let will_read = |(offset, _): &(u64, Oid)| {
            self.file.will_read(*offset, FIRST_READ_BYTES.min(self.written_end_offset - offset));
        };
        let records = read_with_lookahead(&places, &turn, &will_read, |(offset, oid)| {
            ((*offset, *oid), self.read_record(&reads, *oid, *offset))
        });
        for (place, record) in records {
            bytes += record.as_ref().map_or(0, Bytes::len);
            read.records.insert(place, record);
            if bytes >= PREFETCH_BYTES_MAX {
                break;
            }
        }
        read
    }

    fn read_record(
        &self,
        reads: &StepReadCache,
        oid: Oid,
        offset: u64,
    ) -> Result<Bytes, ShelfError> {
        let UncachedReadRequest { written_end_offset: limit, last_indexed_seq, .. } = *self;
        let place =
            RecordLocation { file_name: &self.file_name, oid, offset, limit, last_indexed_seq };
        place.read_record(|len| {
            let read = reads.read(&*self.file, offset, len, limit, MayWaitForDisk::Yes);
            Ok(read.expect("reads are kept")?)
        })
    }
}

/// Reads one item after the other, and tells the disk of the next ones in advance, as many as `turn` permits.
fn read_with_lookahead<T, R>(
    all: &[T],
    turn: &impl Fn() -> usize,
    will_read: &impl Fn(&T),
    read: impl Fn(&T) -> R,
) -> impl Iterator<Item = R> {
    let mut announced = 0;
    all.iter().enumerate().map(move |(nth, one)| {
        let until = (nth + turn().max(1)).clamp(announced, all.len());
        all[announced..until].iter().for_each(will_read);
        announced = until;
        read(one)
    })
}

/// The place of a record.
pub(in crate::shelf) struct RecordLocation<'a> {
    pub file_name: &'a str,
    pub oid: Oid,
    pub offset: u64,
    pub limit: u64,
    /// The last indexed transaction, for error messages.
    pub last_indexed_seq: Seq,
}

impl RecordLocation<'_> {
    /// Reads the record, which begins with its own oid. `read` returns at least the given number of bytes from `offset`
    /// on.
    pub fn read_record(
        &self,
        read: impl Fn(u64) -> Result<Bytes, ShelfError>,
    ) -> Result<Bytes, ShelfError> {
        let RecordLocation { oid, offset, limit, .. } = *self;
        let wrong =
            |why: &str| Err(corruption_error(self.file_name, offset, self.last_indexed_seq, why));
        let mut bytes = read(FIRST_READ_BYTES.min(limit - offset))?;
        let Some((len, outer)) = read_be_u64_at(&bytes, 0).zip(read_be_u64_at(&bytes, 8)) else {
            return wrong("no record where one should be");
        };
        if outer != oid.0 || len < 8 || len > limit - offset - 8 {
            return wrong(&format!("the record of oid {oid} should be there"));
        }
        if bytes.len() as u64 - 8 < len {
            bytes = read(8 + len)?;
        }
        // A disk can return the data of another place without an error.
        let record = bytes.slice(16..8 + len as usize);
        let is_consistent = read_be_u64_at(&bytes, 0) == Some(len)
            && read_be_u64_at(&record, 0) == Some(oid.0)
            && refs(&record).is_ok();
        if !is_consistent {
            return wrong(&format!("the record of oid {oid} contradicts itself"));
        }
        Ok(record)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::shelf::testing::{commit, plain_file, put, record};
    use crate::shelf::{Shelf, adopt};
    use crate::storage::Disk;
    use crate::storage::mem::MemDisk;

    /// Objects 0, 2 and 5 are in the base; 7 is long, 8 is not.
    fn shelf(disk: &MemDisk) -> Shelf {
        let base = plain_file(&[(0, b"root", &[2]), (2, b"two", &[0]), (5, b"five", &[])], &[]);
        put(disk, "f", &base);
        adopt(disk, "f").unwrap();
        let mut shelf = Shelf::open(disk, "f").unwrap().shelf;
        commit(&mut shelf, &[(7, &[7; 5000], &[2]), (8, b"eight", &[])]);
        shelf.keep_reads(true);
        shelf
    }

    fn prefetch(shelf: &Shelf, oids: &[u64]) -> UncachedReadResult {
        let oids: Vec<Oid> = oids.iter().copied().map(Oid).collect();
        shelf.prefetch(&oids, shelf.indexed()).run(|| 2)
    }

    #[track_caller]
    fn expect_not_cached(shelf: &Shelf, oid: u64) {
        let loaded = shelf.load_cached(Oid(oid));
        let is_right = matches!(loaded, Err(ShelfError::Io(DiskError::NotCached { .. })));
        assert!(is_right, "{loaded:?}");
    }

    #[test]
    fn prefetched_data_is_used_by_the_loads_of_one_step() {
        let disk = MemDisk::new();
        let shelf = shelf(&disk);
        disk.evict(true);
        [2, 3, 7].iter().for_each(|oid| expect_not_cached(&shelf, *oid));
        assert_eq!(shelf.load_cached(Oid(99)).unwrap(), None, "the map has no slot for it");
        let read = prefetch(&shelf, &[7, 3, 2, 7, 99]);
        shelf.keep_reads(true);
        shelf.add_prefetched(read);
        let load = |oid: u64| shelf.load_cached(Oid(oid)).unwrap();
        assert_eq!([load(2), load(3)], [Some(record(2, b"two", &[0])), None]);
        assert_eq!(load(7), Some(record(7, &[7; 5000], &[2])));
        expect_not_cached(&shelf, 8);
        let read = prefetch(&shelf, &[2]);
        shelf.add_prefetched(read);
        shelf.keep_reads(true);
        expect_not_cached(&shelf, 2);
        assert!(!shelf.has_doubts());
    }

    #[test]
    fn data_prefetched_before_a_cut_is_dropped() {
        let disk = MemDisk::new();
        let mut shelf = shelf(&disk);
        let read = prefetch(&shelf, &[8]);
        shelf.cut_to(Seq(0)).unwrap();
        commit(&mut shelf, &[(7, &[7; 5000], &[2]), (8, b"other", &[])]);
        disk.evict(true);
        shelf.add_prefetched(read);
        expect_not_cached(&shelf, 8);
        let read = prefetch(&shelf, &[8]);
        shelf.add_prefetched(read);
        assert_eq!(shelf.load_cached(Oid(8)).unwrap(), Some(record(8, b"other", &[])));
    }

    #[test]
    fn a_failed_prefetch_fails_the_load() {
        let disk = MemDisk::new();
        let shelf = shelf(&disk);
        // The outer oid of the base's second record.
        let first = 16 + 16 + record(0, b"root", &[2]).len() as u64;
        disk.open("f").unwrap().write_at(first + 8, &[9; 8]).unwrap();
        disk.evict(true);
        let read = prefetch(&shelf, &[2, 8]);
        shelf.add_prefetched(read);
        assert!(!shelf.has_doubts());
        assert_matches!(shelf.load_cached(Oid(2)), Err(ShelfError::Corrupt { .. }));
        assert!(shelf.has_doubts());
        assert_eq!(shelf.load_cached(Oid(8)).unwrap(), Some(record(8, b"eight", &[])));
    }
}
