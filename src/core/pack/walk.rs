//! Reads the history of a file into an index, and follows the references between its objects.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;

use roaring::RoaringTreemap;

use super::skip_damage::{DamageSkippingScan, UnverifiableByteRanges};
use super::{JobError, STEP_BYTES};
use crate::shelf::{
    self, DamageMap, OidMap, Scan, ScanItem, ScanResumePoint, ScanStepResult, ShelfError, TornTail,
    TxRecordLocation, read_be_u64_at,
};
use crate::storage::{Disk, DiskFile};
use crate::types::{Generation, Oid, Seq, Tip};

/// Bytes read at a time. The next object of a walk is usually near the last one in the file.
const CACHE_BLOCK_BYTES: u64 = 16 << 10;
/// Number of cached blocks (8 MiB). The low bits of a block's number select its slot.
const CACHE_BLOCK_COUNT: usize = 512;
/// A buffer that grew beyond this for a large record is freed after it.
const RETAINED_BUFFER_BYTES_MAX: usize = 1 << 20;

/// A file that is read and verified from its beginning up to some seq.
pub(super) struct IndexBuildingScan {
    pub file: Arc<dyn DiskFile>,
    scan: Scan,
    /// The offsets of all objects, as of the end of what was read.
    pub record_offsets: OidMap,
    /// After the first call of `extend_to_seq`: what was stored or referred to, until the caller takes it.
    pub touched: Option<TouchedOids>,
    /// The last seq to read. None: read the whole file, which must not be growing, and may be a plain Durus file.
    last_seq_to_read: Option<Seq>,
    /// Whether transactions that stock Durus wrote after the last seal count too.
    pub accepts_unchained_tail: bool,
    /// For a damaged file: reads the part before the start of `scan`, and skips the damaged blocks.
    damage_scan: Option<DamageSkippingScan>,
    unverifiable_ranges: UnverifiableByteRanges,
}

/// What transactions have stored or referred to.
#[derive(Default)]
pub(super) struct TouchedOids {
    /// The oid of each stored record, and its length in the file, in the order of the file.
    pub stored: Vec<(Oid, u64)>,
    pub referred: RoaringTreemap,
}

impl TouchedOids {
    fn add_transaction(&mut self, bytes: &[u8], records: &[TxRecordLocation]) {
        for at in records {
            self.stored.push((at.oid, 8 + at.len));
            // The scan has checked the record.
            let refs = shelf::refs(at.record(bytes)).into_iter().flatten();
            self.referred.extend(refs.map(|oid| oid.0));
        }
    }
}

impl IndexBuildingScan {
    pub fn new(
        disk: &dyn Disk,
        name: &str,
        until: Option<Seq>,
    ) -> Result<IndexBuildingScan, JobError> {
        let file = disk.open(name)?;
        let scan = match until {
            Some(_) => Scan::new(file.clone(), until)?,
            None => Scan::of_unchanging_file(file.clone())?,
        };
        Ok(IndexBuildingScan::from_scan(scan.relying_on_checksums(), until, None))
    }

    /// Like `new`, for a file with damage before `until`.
    pub fn skipping_damage(
        disk: &dyn Disk,
        name: &str,
        until: Seq,
        damage_map: Arc<DamageMap>,
    ) -> Result<IndexBuildingScan, JobError> {
        let damage_scan = DamageSkippingScan::new(disk.open(name)?, damage_map)?;
        let mut scan = damage_scan.new_scan_after_damage()?;
        scan.go_on(Some(until))?;
        Ok(IndexBuildingScan::from_scan(scan, Some(until), Some(damage_scan)))
    }

    /// Takes over the index of a scan that has `reached` this point, and reads no further.
    pub fn finished(
        file: Arc<dyn DiskFile>,
        reached: &ScanResumePoint,
        record_offsets: OidMap,
    ) -> IndexBuildingScan {
        let scan = Scan::resume_from(file, reached.end, reached);
        IndexBuildingScan { record_offsets, ..IndexBuildingScan::from_scan(scan, None, None) }
    }

    fn from_scan(
        scan: Scan,
        last_seq_to_read: Option<Seq>,
        damage_scan: Option<DamageSkippingScan>,
    ) -> IndexBuildingScan {
        IndexBuildingScan {
            file: scan.file(),
            scan,
            record_offsets: OidMap::new(),
            touched: None,
            last_seq_to_read,
            accepts_unchained_tail: false,
            damage_scan,
            unverifiable_ranges: UnverifiableByteRanges::default(),
        }
    }

    /// Extends the read to `until`, using the file's present length, and records all oids stored or referred to.
    pub fn extend_to_seq(&mut self, until: Seq) -> Result<(), JobError> {
        if self.touched.is_none() || self.last_seq_to_read != Some(until) {
            self.touched.get_or_insert_default();
            self.last_seq_to_read = Some(until);
            self.scan.go_on(self.last_seq_to_read)?;
        }
        Ok(())
    }

    /// The tip of what was read, and its time in microseconds since 1970.
    pub fn tip_and_time_us(&self) -> (Tip, u64) {
        (self.scan.sealed().map_or_else(Tip::default, |(_, tip)| tip), self.scan.time_us())
    }

    /// The generation of the file; 0 for a plain file.
    pub fn generation(&self) -> Generation {
        self.scan.sealed().map_or(Generation(0), |(info, _)| info.generation)
    }

    pub fn read_and_total_bytes(&self) -> (u64, u64) {
        let (at, end) = self.scan.position();
        (self.damage_scan.as_ref().map_or(at, DamageSkippingScan::position), end)
    }

    /// Reads one part. True when the wanted seq is reached.
    pub fn step(&mut self) -> Result<bool, JobError> {
        if let Some(damage_scan) = &mut self.damage_scan {
            if let Some(lost) = damage_scan.step(&mut self.record_offsets)? {
                self.damage_scan = None;
                self.unverifiable_ranges = lost;
            }
            return Ok(false);
        }
        let IndexBuildingScan { scan, record_offsets, touched, .. } = self;
        let progress = scan.step(STEP_BYTES, &mut |found| {
            index_record_offsets(record_offsets, &found);
            if let (ScanItem::Chained { bytes, records, .. }, Some(touched)) =
                (&found, &mut *touched)
            {
                touched.add_transaction(bytes, records);
            }
        })?;
        let name = || self.file.name().to_owned();
        match progress {
            ScanStepResult::More => return Ok(false),
            ScanStepResult::Stopped => {}
            ScanStepResult::End(end) => {
                if let Some(offset) = end.foreign
                    && !self.accepts_unchained_tail
                {
                    return Err(ShelfError::ForeignTail { name: name(), offset }.into());
                }
                if let (None, Some(TornTail { offset, len })) = (self.last_seq_to_read, end.torn) {
                    return Err(ShelfError::Torn { name: name(), offset, len }.into());
                }
                if self.last_seq_to_read.is_some() && self.scan.sealed().is_none() {
                    return Err(ShelfError::Plain { name: name() }.into());
                }
            }
        }
        match self.last_seq_to_read {
            Some(wanted) if self.tip_and_time_us().0.seq != wanted => {
                Err(JobError::NoSuchSeq { name: name(), wanted })
            }
            _ => Ok(true),
        }
    }

    pub fn record_reader(&self) -> IndexedRecordReader {
        IndexedRecordReader {
            unverifiable_ranges: self.unverifiable_ranges.clone(),
            ..IndexedRecordReader::new(self.file.clone(), self.read_and_total_bytes().0)
        }
    }
}

pub(super) fn index_record_offsets(index: &mut OidMap, found: &ScanItem<'_>) {
    for_each_record(found, |oid, offset| _ = index.insert(oid, offset));
}

/// Calls `visit` with the oid and the file offset of each object record.
pub(super) fn for_each_record(found: &ScanItem<'_>, mut visit: impl FnMut(Oid, u64)) {
    match found {
        ScanItem::Base { oid, offset } => visit(*oid, *offset),
        ScanItem::Seal { .. } => {}
        ScanItem::Plain { offset, records, .. } | ScanItem::Chained { offset, records, .. } => {
            records.iter().for_each(|at| visit(at.oid, offset + at.offset));
        }
    }
}

/// Reads records at the offsets that an index gives.
pub(super) struct IndexedRecordReader {
    file: Arc<dyn DiskFile>,
    end_offset: u64,
    blocks: Vec<CachedFileBlock>,
    long_record_buffer: Vec<u8>,
    unverifiable_ranges: UnverifiableByteRanges,
    pub bytes_read: u64,
}

/// A block of the file in the cache of `IndexedRecordReader`.
#[derive(Clone, Default)]
struct CachedFileBlock {
    block_number: u64,
    /// Empty if no block is here yet.
    bytes: Vec<u8>,
}

impl IndexedRecordReader {
    /// Creates a reader for the first `end_offset` bytes of a file.
    pub fn new(file: Arc<dyn DiskFile>, end_offset: u64) -> IndexedRecordReader {
        IndexedRecordReader {
            file,
            end_offset,
            blocks: vec![CachedFileBlock::default(); CACHE_BLOCK_COUNT],
            long_record_buffer: Vec::new(),
            unverifiable_ranges: UnverifiableByteRanges::default(),
            bytes_read: 0,
        }
    }

    pub fn readable_end(&self) -> u64 {
        self.end_offset
    }

    /// The record of `oid` as it is in the file, from its length field on.
    pub fn raw(&mut self, oid: Oid, offset: u64) -> Result<&[u8], JobError> {
        self.check_not_damaged(oid, offset, 8)?;
        if offset >= self.end_offset {
            return Err(JobError::Changed { name: self.file.name().to_owned(), oid, offset });
        }
        let nth = self.load_block_into_cache(offset / CACHE_BLOCK_BYTES)?;
        let changed = || JobError::Changed { name: self.file.name().to_owned(), oid, offset };
        let room = self.end_offset - offset;
        let at = (offset % CACHE_BLOCK_BYTES) as usize;
        let len = match read_be_u64_at(&self.blocks[nth].bytes, at) {
            Some(len) => len,
            None if room >= 8 => {
                let mut head = [0; 8];
                self.file.read_at(offset, &mut head)?;
                u64::from_be_bytes(head)
            }
            None => return Err(changed()),
        };
        let whole = len.checked_add(8).filter(|whole| *whole <= room).ok_or_else(changed)?;
        self.check_not_damaged(oid, offset, whole)?;
        let raw = match self.blocks[nth].bytes.get(at..).filter(|rest| rest.len() as u64 >= whole) {
            Some(rest) => &rest[..whole as usize],
            None => {
                if self.long_record_buffer.capacity() > RETAINED_BUFFER_BYTES_MAX {
                    self.long_record_buffer = Vec::new();
                }
                self.long_record_buffer.resize(whole as usize, 0);
                self.file.read_at(offset, &mut self.long_record_buffer)?;
                self.bytes_read += whole;
                &self.long_record_buffer[..]
            }
        };
        let sound = raw.len() >= 16
            && read_be_u64_at(raw, 8) == Some(oid.0)
            && shelf::check_record(oid, &raw[16..]).is_ok();
        if sound { Ok(raw) } else { Err(changed()) }
    }

    fn check_not_damaged(&self, oid: Oid, offset: u64, len: u64) -> Result<(), JobError> {
        if self.unverifiable_ranges.overlaps_record(offset, len) {
            return Err(JobError::Lost { name: self.file.name().to_owned(), oid });
        }
        Ok(())
    }

    /// The index of the block in `blocks`, after reading it if necessary.
    fn load_block_into_cache(&mut self, number: u64) -> Result<usize, JobError> {
        let nth = number as usize % CACHE_BLOCK_COUNT;
        let block = &mut self.blocks[nth];
        if block.block_number != number || block.bytes.is_empty() {
            let start = number * CACHE_BLOCK_BYTES;
            block.block_number = number;
            block.bytes.resize(CACHE_BLOCK_BYTES.min(self.end_offset - start) as usize, 0);
            if let Err(error) = self.file.read_at(start, &mut block.bytes) {
                block.bytes.clear();
                return Err(error.into());
            }
            self.bytes_read += block.bytes.len() as u64;
        }
        Ok(nth)
    }
}

/// Follows references, and always visits the smallest known oid first.
#[derive(Default)]
pub(super) struct ReachabilityWalk {
    oids_to_visit: OidQueue,
    /// All existing objects that were visited or will be.
    pub seen_oids: RoaringTreemap,
}

impl ReachabilityWalk {
    pub fn skipping_oids(seen_oids: RoaringTreemap) -> ReachabilityWalk {
        ReachabilityWalk { oids_to_visit: OidQueue::default(), seen_oids }
    }

    /// Adds `oid` to the objects to visit, unless it was seen or does not exist.
    pub fn enqueue_if_unseen(&mut self, oid: Oid, index: &OidMap) {
        if index.contains(oid) && self.seen_oids.insert(oid.0) {
            self.oids_to_visit.push(oid.0);
        }
    }

    /// Visits the next object. Returns its oid and its record as it is in the file.
    pub fn visit_next_object<'a>(
        &mut self,
        index: &OidMap,
        records: &'a mut IndexedRecordReader,
    ) -> Result<Option<(Oid, &'a [u8])>, JobError> {
        let Some(oid) = self.oids_to_visit.pop() else { return Ok(None) };
        let oid = Oid(oid);
        let offset = index.get(oid).expect("only existing objects are added");
        let raw = records.raw(oid, offset)?;
        for reference in shelf::refs(&raw[16..]).into_iter().flatten() {
            self.enqueue_if_unseen(reference, index);
        }
        Ok(Some((oid, raw)))
    }

    pub fn visited_and_total_count(&self, index: &OidMap) -> (u64, u64) {
        (self.seen_oids.len() - self.oids_to_visit.len(), index.len())
    }
}

/// A set of numbers that returns the smallest one first.
///
/// An object is usually older than those that it refers to. So most numbers arrive in ascending order and need no heap.
#[derive(Default)]
struct OidQueue {
    ascending_oids: VecDeque<u64>,
    /// Numbers that arrived when `ascending_oids` contained a greater one.
    out_of_order_oids: BinaryHeap<Reverse<u64>>,
}

impl OidQueue {
    fn push(&mut self, number: u64) {
        match self.ascending_oids.back() {
            Some(last) if *last > number => self.out_of_order_oids.push(Reverse(number)),
            _ => self.ascending_oids.push_back(number),
        }
    }

    fn pop(&mut self) -> Option<u64> {
        match (self.ascending_oids.front(), self.out_of_order_oids.peek()) {
            (Some(rising), Some(Reverse(other))) if other < rising => {}
            (None, _) => {}
            _ => return self.ascending_oids.pop_front(),
        }
        self.out_of_order_oids.pop().map(|Reverse(number)| number)
    }

    fn len(&self) -> u64 {
        (self.ascending_oids.len() + self.out_of_order_oids.len()) as u64
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_smallest_number_is_returned_first() {
        let (mut waiting, mut model) = (OidQueue::default(), BTreeSet::new());
        for n in 0..10_000_u64 {
            let scrambled = n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
            // Ascending sequences, some numbers far ahead of them, and some between and below.
            let number = match n % 8 {
                0..5 => n * 1000,
                5 => n * 3000,
                _ => scrambled,
            };
            if model.insert(number) {
                waiting.push(number);
            }
            if scrambled % 5 < 3 {
                assert_eq!(waiting.pop(), model.pop_first());
            }
            assert_eq!(waiting.len(), model.len() as u64);
        }
        while let Some(number) = model.pop_first() {
            assert_eq!(waiting.pop(), Some(number));
        }
        assert_eq!((waiting.pop(), waiting.len()), (None, 0));
    }
}
