//! Reads a file up to the end of its damage, for a pack that skips the damaged blocks.
//!
//! Undamaged stretches are scanned and verified as always. Where the objects of the other transactions are is known
//! from the index of the open file (`shelf::DamageMap`). So the result is the index that a scan of the undamaged file
//! would give, and a pack writes the same bytes as on any other node. It fails if it needs a record with a *lost* byte.
//!
//! A byte in a damaged block is lost unless SHA-1 verifies it. The block is read once, without its checksum. A
//! transaction that overlaps it is verified if its chain follows from the chain before it, and is either known from
//! elsewhere, or of the epoch of the next known one: an epoch has only one transaction for each seq, whereas a write
//! that the disk has lost may uncover a valid transaction of an earlier epoch. The base is verified by its hash, and
//! parts of the offset map by their own checksums.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use super::walk::index_record_offsets;
use super::{JobError, STEP_BYTES};
use crate::shelf::{
    self, DamageMap, DamagedTxRange, OidMap, PREFIX, Reader, Scan, ScanResumePoint, ScanStepResult,
    ShelfError, blocks_covering, read_be_u64_at,
};
use crate::storage::block_repair::read_unchecked;
use crate::storage::view::{ReadOnlyFileAdapter, ReadableFile};
use crate::storage::{CHECK_BLOCK, DiskError, DiskFile};
use crate::types::{Chain, Epoch, Oid, Tip};

/// Greatest number of damaged blocks. They are kept in memory: 64 MiB.
const DAMAGED_BLOCKS_MAX: usize = 16 << 10;
const OFFSETS_PER_STEP: usize = 8 << 10;
/// Placeholder offset in the index for an object of the base whose slot in the offset map is lost.
const LOST_RECORD_OFFSET: u64 = 1;

/// The byte ranges of a file that are damaged, or cannot be distinguished from damaged ones.
#[derive(Clone, Default)]
pub(super) struct UnverifiableByteRanges {
    /// The ranges, in ascending order.
    ranges: Vec<Range<u64>>,
}

impl UnverifiableByteRanges {
    /// Whether any byte of the record that begins at `offset` and has at least `len` bytes is lost.
    pub fn overlaps_record(&self, offset: u64, len: u64) -> bool {
        let first = self.ranges.partition_point(|range| range.end <= offset);
        offset == LOST_RECORD_OFFSET
            || self.ranges.get(first).is_some_and(|range| range.start < offset + len)
    }
}

/// The part of a job that reads up to `DamageMap::tip_after_damage`.
pub(super) struct DamageSkippingScan {
    damage_map: Arc<DamageMap>,
    /// A view of the file that returns the damaged blocks without verifying their checksums.
    file: Arc<dyn DiskFile>,
    stage: DamageScanStage,
    unverifiable_ranges: UnverifiableByteRanges,
    furthest_offset: u64,
}

/// The stage that a [`DamageSkippingScan`] is in, with the working state of that stage.
enum DamageScanStage {
    /// Scans the base with its seal.
    Base(Box<Scan>),
    /// The base is unverified, but its records are in undamaged blocks.
    BaseRecords {
        reader: Reader,
        at: u64,
    },
    /// The base is unverified, so the offset map says where its records are.
    Map {
        block: u64,
    },
    /// Scans the transactions before a gap.
    Stretch {
        next_gap_index: usize,
        scan: Box<Scan>,
    },
    /// Hashes the transactions of a gap. `valid`: the epoch of each one so far, if it matches its chain.
    Gap {
        gap_index: usize,
        valid_tx_epochs: Vec<Option<Epoch>>,
    },
    /// Adds the object offsets that only the index of the open file knows.
    Places {
        done: usize,
    },
    Over,
}

impl DamageSkippingScan {
    pub fn new(
        file: Arc<dyn DiskFile>,
        damage_map: Arc<DamageMap>,
    ) -> Result<DamageSkippingScan, JobError> {
        if damage_map.blocks.len() > DAMAGED_BLOCKS_MAX {
            let name = file.name().to_owned();
            let blocks = damage_map.blocks.len() as u64;
            return Err(JobError::TooDamaged { name, blocks });
        }
        let original_len = damage_map.file_len;
        let mut damaged_block_bytes = BTreeMap::new();
        for block in &damage_map.blocks {
            let len = CHECK_BLOCK.min(original_len.saturating_sub(*block));
            damaged_block_bytes.insert(*block, read_unchecked(&*file, *block, len as usize)?);
        }
        let snapshot = DamageSnapshotFile { file, damaged_block_bytes, original_len };
        let file: Arc<dyn DiskFile> = Arc::new(ReadOnlyFileAdapter(snapshot));
        let scan = Scan::up_to(file.clone(), damage_map.base_tip.offset);
        let stage = DamageScanStage::Base(Box::new(scan));
        let unverifiable_ranges = UnverifiableByteRanges::default();
        Ok(DamageSkippingScan { damage_map, file, stage, unverifiable_ranges, furthest_offset: 0 })
    }

    /// The scan that continues after the damage. Its file must only be read where nothing is lost.
    pub fn new_scan_after_damage(&self) -> Result<Scan, JobError> {
        let tip = self.damage_map.tip_after_damage();
        Ok(self.new_scan_at_tip(tip, self.damage_map.time_after_damage_us, self.file.len()?))
    }

    pub fn position(&self) -> u64 {
        self.furthest_offset
    }

    /// Reads one part. Returns the lost ranges once all parts are read.
    pub fn step(&mut self, index: &mut OidMap) -> Result<Option<UnverifiableByteRanges>, JobError> {
        self.stage = match std::mem::replace(&mut self.stage, DamageScanStage::Over) {
            DamageScanStage::Base(scan) => self.scan_base(scan, index)?,
            DamageScanStage::BaseRecords { reader, at } => {
                self.index_unverified_base(reader, at, index)?
            }
            DamageScanStage::Map { block } => self.index_offset_map_block(block, index)?,
            DamageScanStage::Stretch { next_gap_index: gap, scan } => {
                self.scan_undamaged_stretch(gap, scan, index)?
            }
            DamageScanStage::Gap { gap_index: gap, valid_tx_epochs } => {
                self.verify_damaged_transactions(gap, valid_tx_epochs)?
            }
            DamageScanStage::Places { done } => self.index_damaged_records(done, index),
            DamageScanStage::Over => {
                return Ok(Some(std::mem::take(&mut self.unverifiable_ranges)));
            }
        };
        Ok(None)
    }

    fn new_scan_at_tip(&self, tip: Tip, time_us: u64, end: u64) -> Scan {
        let reached = ScanResumePoint::after(self.damage_map.seal, tip, time_us);
        Scan::resume_from(self.file.clone(), end, &reached)
    }

    /// Performs one step of a scan that must end with `chain`. Returns whether the scan has ended.
    fn step_scan_towards_chain(
        &mut self,
        scan: &mut Scan,
        chain: Chain,
        index: &mut OidMap,
    ) -> Result<bool, ShelfError> {
        let progress = scan.step(STEP_BYTES, &mut |found| index_record_offsets(index, &found))?;
        let (at, end) = scan.position();
        self.furthest_offset = self.furthest_offset.max(at);
        if matches!(progress, ScanStepResult::More) {
            return Ok(false);
        }
        if scan.sealed().is_some_and(|(_, tip)| (tip.offset, tip.chain) == (end, chain)) {
            Ok(true)
        } else {
            Err(scan.corrupt("it does not lead to the chain that it had"))
        }
    }

    fn scan_base(
        &mut self,
        mut scan: Box<Scan>,
        index: &mut OidMap,
    ) -> Result<DamageScanStage, JobError> {
        match self.step_scan_towards_chain(&mut scan, self.damage_map.base_tip.chain, index) {
            Ok(false) => Ok(DamageScanStage::Base(scan)),
            Ok(true) => Ok(self.stage_before_gap(0)),
            Err(error) if !self.damage_map.has_damage_in_base() => Err(error.into()),
            // A damaged length can lead past the end of the base.
            Err(ShelfError::Io(error)) if !matches!(error, DiskError::Short { .. }) => {
                Err(error.into())
            }
            Err(_) => {
                *index = OidMap::new();
                self.mark_unverifiable(0..self.damage_map.base_tip.offset);
                let map_at = self.damage_map.offset_map.map_layout().start;
                if self.unverifiable_ranges.overlaps_record(0, map_at) {
                    return Ok(DamageScanStage::Map { block: 0 });
                }
                let reader = Reader::new(self.file.clone(), map_at);
                Ok(DamageScanStage::BaseRecords { reader, at: PREFIX.len() as u64 + 8 })
            }
        }
    }

    fn index_unverified_base(
        &self,
        mut reader: Reader,
        mut at: u64,
        index: &mut OidMap,
    ) -> Result<DamageScanStage, JobError> {
        let until = reader.end().min(at + STEP_BYTES);
        while at < until {
            let head = reader.bytes(at, 16)?;
            let [len, oid] = [0, 8].map(|field| read_be_u64_at(head, field).unwrap_or_default());
            index.insert(Oid(oid), at);
            at = (at + 8).saturating_add(len);
        }
        if at < reader.end() {
            return Ok(DamageScanStage::BaseRecords { reader, at });
        }
        Ok(self.stage_before_gap(0))
    }

    fn index_offset_map_block(
        &self,
        block: u64,
        index: &mut OidMap,
    ) -> Result<DamageScanStage, JobError> {
        let Some(oids) = self.damage_map.offset_map.oids_of_block(block) else {
            return Ok(self.stage_before_gap(0));
        };
        let slots = self.damage_map.offset_map.read_slot_block(&*self.file, block)?;
        let base_oids = &self.damage_map.base_oids;
        for (nth, oid) in oids.enumerate().filter(|(_, oid)| base_oids.contains(*oid)) {
            index.insert(Oid(oid), slots.as_ref().map_or(LOST_RECORD_OFFSET, |slots| slots[nth]));
        }
        Ok(DamageScanStage::Map { block: block + 1 })
    }

    /// The stage that scans up to `gap`, from the end of the base or of the previous gap.
    fn stage_before_gap(&self, gap: usize) -> DamageScanStage {
        let DamageMap { base_tip, damaged_tx_ranges, .. } = &*self.damage_map;
        let Some(next) = damaged_tx_ranges.get(gap) else {
            return DamageScanStage::Places { done: 0 };
        };
        let tip = damaged_tx_ranges[..gap].last().map_or(*base_tip, |before| before.end_tip);
        DamageScanStage::Stretch {
            next_gap_index: gap,
            scan: Box::new(self.new_scan_at_tip(tip, 0, next.from)),
        }
    }

    fn scan_undamaged_stretch(
        &mut self,
        gap: usize,
        mut scan: Box<Scan>,
        index: &mut OidMap,
    ) -> Result<DamageScanStage, JobError> {
        let DamagedTxRange { from, known_chains, .. } = &self.damage_map.damaged_tx_ranges[gap];
        if self.step_scan_towards_chain(&mut scan, known_chains[from], index)? {
            return Ok(DamageScanStage::Gap { gap_index: gap, valid_tx_epochs: Vec::new() });
        }
        Ok(DamageScanStage::Stretch { next_gap_index: gap, scan })
    }

    fn verify_damaged_transactions(
        &mut self,
        nth: usize,
        mut valid: Vec<Option<Epoch>>,
    ) -> Result<DamageScanStage, JobError> {
        let damage_map = self.damage_map.clone();
        let gap = &damage_map.damaged_tx_ranges[nth];
        if valid.len() < gap.tx_end_offsets.len() {
            valid.push(self.epoch_if_valid(gap, valid.len())?);
            self.furthest_offset = self.furthest_offset.max(gap.tx_end_offsets[valid.len() - 1]);
            return Ok(DamageScanStage::Gap { gap_index: nth, valid_tx_epochs: valid });
        }
        let mut epoch = gap.end_tip.epoch;
        let mut unproved = Vec::new();
        for (tx, found) in valid.into_iter().enumerate().rev() {
            let range = transaction_byte_range(gap, tx);
            match found {
                Some(found) if found == epoch || gap.known_chains.contains_key(&range.end) => {
                    epoch = found;
                }
                _ => unproved.push(range),
            }
        }
        unproved.into_iter().rev().for_each(|range| self.mark_unverifiable(range));
        Ok(self.stage_before_gap(nth + 1))
    }

    /// The epoch of a transaction of the gap, if it has the right seq and matches its chain.
    fn epoch_if_valid(&self, gap: &DamagedTxRange, nth: usize) -> Result<Option<Epoch>, DiskError> {
        let range = transaction_byte_range(gap, nth);
        let mut before = Chain::default();
        match gap.known_chains.get(&range.start) {
            Some(known) => before = *known,
            None => self.file.read_at(range.start - Chain::LEN as u64, &mut before.0)?,
        }
        let mut bytes = vec![0; (range.end - range.start) as usize];
        self.file.read_at(range.start, &mut bytes)?;
        let seq = gap.end_tip.seq.0 + 1 + nth as u64 - gap.tx_end_offsets.len() as u64;
        let tx = shelf::verify(&before, &bytes).ok().filter(|tx| {
            (tx.len, tx.meta.seq.0) == (bytes.len() as u64, seq)
                && gap.known_chains.get(&range.end).is_none_or(|known| *known == tx.chain)
        });
        Ok(tx.map(|tx| tx.meta.epoch))
    }

    /// Records as lost those bytes of the unverified `range` that are in damaged blocks.
    fn mark_unverifiable(&mut self, range: Range<u64>) {
        let damaged = blocks_covering(range.start, range.end)
            .filter(|at| self.damage_map.blocks.contains(at));
        let parts = damaged.map(|at| at.max(range.start)..range.end.min(at + CHECK_BLOCK));
        self.unverifiable_ranges.ranges.extend(parts);
    }

    fn index_damaged_records(&self, done: usize, index: &mut OidMap) -> DamageScanStage {
        let rest = &self.damage_map.records_in_damaged_parts[done..];
        if rest.is_empty() || mutant!(HiddenVersionSkipped) {
            return DamageScanStage::Over;
        }
        let some = &rest[..rest.len().min(OFFSETS_PER_STEP)];
        for (oid, offset) in some {
            if index.get(*oid) < Some(*offset) {
                index.insert(*oid, *offset);
            }
        }
        DamageScanStage::Places { done: done + some.len() }
    }
}

fn transaction_byte_range(gap: &DamagedTxRange, nth: usize) -> Range<u64> {
    gap.tx_end_offsets[..nth].last().copied().unwrap_or(gap.from)..gap.tx_end_offsets[nth]
}

/// A checksummed file whose damaged blocks were read once, unchecked, and kept, so the bytes used are the bytes hashed.
struct DamageSnapshotFile {
    file: Arc<dyn DiskFile>,
    damaged_block_bytes: BTreeMap<u64, Vec<u8>>,
    /// The file had this length, even if the disk has lost its end.
    original_len: u64,
}

impl ReadableFile for DamageSnapshotFile {
    fn name(&self) -> &str {
        self.file.name()
    }

    fn size(&self) -> Result<u64, DiskError> {
        Ok(self.file.len()?.max(self.original_len))
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        let mut at = offset;
        let end = offset + buf.len() as u64;
        let part = |from: u64, to: u64| (from - offset) as usize..(to - offset) as usize;
        for (block, bytes) in self.damaged_block_bytes.range(offset - offset % CHECK_BLOCK..end) {
            let from = at.max(*block);
            let to = end.min(block + bytes.len() as u64);
            if from >= to {
                continue;
            }
            if at < from {
                self.file.read_at(at, &mut buf[part(at, from)])?;
            }
            let kept = &bytes[(from - block) as usize..(to - block) as usize];
            buf[part(from, to)].copy_from_slice(kept);
            at = to;
        }
        if at < end {
            self.file.read_at(at, &mut buf[part(at, end)])?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
