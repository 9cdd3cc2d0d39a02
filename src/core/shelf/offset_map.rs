//! The offset map of a base, which maps oids to file offsets on disk, in the format of stock Durus.
//!
//! It is an array with a slot for each oid from 0 to the greatest one in the base, and one more. The slot of an object
//! holds the offset of its record, which is less than the start of the map. The slot of an unused oid (a hole) holds
//! the start of the map plus the number of another hole: the next lower one. The lowest hole points at the last slot.
//! Stock Durus gives out the holes in this order from the last slot on: descending, and the last slot itself at the
//! end.
//!
//! A slot does not say which oid it belongs to. If a disk returned the data of another place, an existing object would
//! seem to be missing, or a used oid to be free. Therefore the checksums of all blocks of slots are kept in memory.
//! They are made when the file is verified.

use std::ops::Range;
use std::sync::Arc;

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::scan::reader::Reader;
use super::transaction::read_be_u64_at;
use crate::storage::{DiskError, DiskFile, crc};
use crate::types::Oid;

/// Length of the map's head, which is three numbers of 8 bytes: length of what follows, bytes per slot, number of
/// slots.
pub(crate) const MAP_HEAD: usize = 24;
/// Greatest number of slots in an offset map that is written: 16 to 32 GiB.
pub const MAP_SLOTS_MAX: u64 = 1 << 32;

/// Greatest number of bytes of slots that share a checksum.
const CHECKSUM_BLOCK_BYTES: usize = 4096;
const READ_CHUNK_BYTES: u64 = 1 << 16;

/// Position and size of an offset map.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OffsetMapLayout {
    /// Offset of the map in its file, which is the end of the base transaction.
    pub start: u64,
    /// Bytes per slot, 1 to 8.
    pub width: u64,
    /// Number of slots.
    pub slots: u64,
}

impl OffsetMapLayout {
    /// The shape that stock Durus gives the map of a base that ends at `start` and has the greatest oid `max_oid`
    /// (None: no objects). Returns None if the map would not fit into any file.
    pub fn new(start: u64, max_oid: Option<Oid>) -> Option<OffsetMapLayout> {
        let slots = match max_oid {
            Some(oid) => oid.0.checked_add(2)?,
            None => 0,
        };
        // The width must also fit the number after the greatest value, so that no value has all bits set.
        let greatest = start.checked_add(slots)?.checked_add(1)?;
        let width = 8 - u64::from(greatest.leading_zeros()) / 8;
        let shape = OffsetMapLayout { start, width, slots };
        shape.checked_end_offset()?;
        Some(shape)
    }

    /// Parses the head of the map at `start`; None if its numbers do not fit together.
    pub fn parse(start: u64, head: &[u8]) -> Option<OffsetMapLayout> {
        let bytes = read_be_u64_at(head, 0)?;
        let width = read_be_u64_at(head, 8)?;
        let slots = read_be_u64_at(head, 16)?;
        let shape = OffsetMapLayout { start, width, slots };
        let fits = (1..=8).contains(&width) && width.checked_mul(slots)?.checked_add(16)? == bytes;
        (fits && shape.checked_end_offset().is_some()).then_some(shape)
    }

    fn checked_end_offset(&self) -> Option<u64> {
        let slots = self.width.checked_mul(self.slots)?;
        self.start.checked_add(MAP_HEAD as u64)?.checked_add(slots)
    }

    /// Offset of the first byte after the map.
    pub fn end(&self) -> u64 {
        self.start + MAP_HEAD as u64 + self.width * self.slots
    }

    /// The first bytes of the map.
    pub fn head(&self) -> [u8; MAP_HEAD] {
        let mut head = [0; MAP_HEAD];
        head[..8].copy_from_slice(&(16 + self.width * self.slots).to_be_bytes());
        head[8..16].copy_from_slice(&self.width.to_be_bytes());
        head[16..].copy_from_slice(&self.slots.to_be_bytes());
        head
    }

    /// Offset of the first slot.
    pub(crate) fn slots_start(&self) -> u64 {
        self.slot_file_offset(0)
    }

    fn slot_file_offset(&self, slot: u64) -> u64 {
        self.start + MAP_HEAD as u64 + self.width * slot
    }

    /// Number of slots per checksum. No slot lies across the end of a block.
    fn slots_per_block(&self) -> u64 {
        CHECKSUM_BLOCK_BYTES as u64 / self.width
    }

    fn checksum_block_bytes(&self) -> usize {
        (self.slots_per_block() * self.width) as usize
    }
}

/// Computes the checksums (CRC32C) of a map's blocks while its slots are read once, in pieces of any size.
pub(crate) struct MapBlockChecksummer {
    block_len: usize,
    finished_checksums: Vec<u32>,
    current_block_crc: u32,
    current_block_bytes: usize,
}

impl MapBlockChecksummer {
    pub fn new(shape: &OffsetMapLayout) -> MapBlockChecksummer {
        MapBlockChecksummer {
            block_len: shape.checksum_block_bytes(),
            finished_checksums: Vec::new(),
            current_block_crc: 0,
            current_block_bytes: 0,
        }
    }

    pub fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let room = self.block_len - self.current_block_bytes;
            let (piece, rest) = bytes.split_at(bytes.len().min(room));
            self.current_block_crc = crc::extend_checksum(self.current_block_crc, piece);
            self.current_block_bytes += piece.len();
            if self.current_block_bytes == self.block_len {
                self.finish_block();
            }
            bytes = rest;
        }
    }

    fn finish_block(&mut self) {
        self.finished_checksums.push(std::mem::take(&mut self.current_block_crc));
        self.current_block_bytes = 0;
    }

    fn finish(&self) -> Arc<[u32]> {
        let last = (self.current_block_bytes > 0).then_some(self.current_block_crc);
        self.finished_checksums.iter().copied().chain(last).collect()
    }
}

/// Computes the values of all slots in order: the offset of a record, or the link to another hole.
pub struct SlotValueGenerator {
    layout: OffsetMapLayout,
    last_hole_slot: u64,
}

impl SlotValueGenerator {
    /// Begins at the first slot of a map with this shape.
    pub fn new(layout: OffsetMapLayout) -> SlotValueGenerator {
        SlotValueGenerator { layout, last_hole_slot: layout.slots.saturating_sub(1) }
    }

    /// Appends the bytes of slot number `slot` to `out`. `offset`: the place of the record; None for a hole.
    pub fn push(&mut self, slot: u64, offset: Option<u64>, out: &mut Vec<u8>) {
        let bytes = self.next_slot_value(slot, offset).to_be_bytes();
        out.extend_from_slice(&bytes[8 - self.layout.width as usize..]);
    }

    fn next_slot_value(&mut self, slot: u64, offset: Option<u64>) -> u64 {
        offset.unwrap_or_else(|| {
            let value = self.layout.start + self.last_hole_slot;
            self.last_hole_slot = slot;
            value
        })
    }
}

/// An offset map in a file.
#[derive(Clone, Serialize, Deserialize)]
pub struct OffsetMap {
    file: Arc<dyn DiskFile>,
    layout: OffsetMapLayout,
    block_checksums: Arc<[u32]>,
}

impl OffsetMap {
    /// Reads the map at `start` and takes its checksums. None if there is no complete map.
    pub fn open(file: &Arc<dyn DiskFile>, start: u64) -> Result<Option<OffsetMap>, DiskError> {
        let len = file.len()?;
        let mut head = [0; MAP_HEAD];
        if len.saturating_sub(start) < MAP_HEAD as u64 {
            return Ok(None);
        }
        file.read_at(start, &mut head)?;
        let shape = OffsetMapLayout::parse(start, &head).filter(|shape| shape.end() <= len);
        let Some(shape) = shape else { return Ok(None) };
        let mut sums = MapBlockChecksummer::new(&shape);
        let mut reader = Reader::new(file.clone(), shape.end());
        let mut at = shape.slots_start();
        while at < shape.end() {
            let piece = (shape.end() - at).min(READ_CHUNK_BYTES) as usize;
            sums.update(reader.bytes(at, piece)?);
            at += piece as u64;
        }
        Ok(Some(OffsetMap::proved(file, shape, &sums)))
    }

    /// A map whose bytes were verified and have the checksums `sums`.
    pub(crate) fn proved(
        file: &Arc<dyn DiskFile>,
        layout: OffsetMapLayout,
        sums: &MapBlockChecksummer,
    ) -> OffsetMap {
        OffsetMap { file: file.clone(), layout, block_checksums: sums.finish() }
    }

    /// Like `proved`, with checksums that `checksums` has returned.
    pub(super) fn with_block_checksums(
        file: &Arc<dyn DiskFile>,
        layout: OffsetMapLayout,
        sums: Vec<u32>,
    ) -> OffsetMap {
        OffsetMap { file: file.clone(), layout, block_checksums: sums.into() }
    }

    pub(super) fn checksums(&self) -> &[u32] {
        &self.block_checksums
    }

    pub(crate) fn map_layout(&self) -> OffsetMapLayout {
        self.layout
    }

    /// Number of slots. Every oid in the base is less.
    pub fn len(&self) -> u64 {
        self.layout.slots
    }

    /// Whether the map has no slots, not even holes.
    pub fn is_empty(&self) -> bool {
        self.layout.slots == 0
    }

    /// Offset of the record of `oid` in the base.
    pub fn get(&self, oid: Oid) -> Result<Option<u64>, DiskError> {
        self.record_offset_via(oid, |at, bytes| self.file.read_at(at, bytes))
    }

    /// Like `get`, but fails with `DiskError::NotCached` instead of waiting for the disk.
    pub(crate) fn get_cached(&self, oid: Oid) -> Result<Option<u64>, DiskError> {
        self.record_offset_via(oid, |at, bytes| self.file.read_cached(at, bytes))
    }

    /// Tells the disk that the slot of `oid` will be read soon.
    pub(crate) fn will_get(&self, oid: Oid) {
        if oid.0 < self.layout.slots {
            self.file.will_read(self.layout.slot_file_offset(oid.0), self.layout.width);
        }
    }

    fn record_offset_via(
        &self,
        oid: Oid,
        read: impl FnOnce(u64, &mut [u8]) -> Result<(), DiskError>,
    ) -> Result<Option<u64>, DiskError> {
        if oid.0 >= self.layout.slots {
            return Ok(None);
        }
        let per_block = self.layout.slots_per_block();
        let block = oid.0 / per_block;
        let slot = (oid.0 % per_block) as usize;
        let width = self.layout.width as usize;
        // The file checks all its blocks itself on each read, because they were verified by the seal.
        if self.file.is_checked() {
            let mut bytes = [0; 8];
            let bytes = &mut bytes[..width];
            read(self.layout.slot_file_offset(oid.0), bytes)?;
            return Ok(Some(decode_big_endian(bytes)).filter(|value| *value < self.layout.start));
        }
        let mut bytes = [0; CHECKSUM_BLOCK_BYTES];
        let slots = per_block.min(self.layout.slots - block * per_block) as usize;
        let bytes = &mut bytes[..slots * width];
        let at = self.layout.slot_file_offset(block * per_block);
        read(at, bytes)?;
        self.verify_block_checksum(block, at, bytes)?;
        let value = decode_big_endian(&bytes[slot * width..(slot + 1) * width]);
        Ok(Some(value).filter(|value| *value < self.layout.start))
    }

    /// The oids whose slots are in this block, and so share a checksum. None after the last block.
    pub(crate) fn oids_of_block(&self, block: u64) -> Option<Range<u64>> {
        let per_block = self.layout.slots_per_block();
        let oids = block * per_block..self.layout.slots.min((block + 1) * per_block);
        (!oids.is_empty()).then_some(oids)
    }

    /// Reads the slot values of this block from `file`, which need not check its reads. None if they have changed.
    pub(crate) fn read_slot_block(
        &self,
        file: &dyn DiskFile,
        block: u64,
    ) -> Result<Option<Vec<u64>>, DiskError> {
        let Some(oids) = self.oids_of_block(block) else { return Ok(None) };
        let at = self.layout.slot_file_offset(oids.start);
        let width = self.layout.width as usize;
        let mut bytes = vec![0; (oids.end - oids.start) as usize * width];
        file.read_at(at, &mut bytes)?;
        let is_sound = self.verify_block_checksum(block, at, &bytes).is_ok();
        Ok(is_sound.then(|| bytes.chunks_exact(width).map(decode_big_endian).collect()))
    }

    fn verify_block_checksum(
        &self,
        block: u64,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), DiskError> {
        match self.block_checksums.get(block as usize) {
            Some(sum) if *sum == crc::of(bytes) => Ok(()),
            _ => Err(DiskError::Changed { name: self.file.name().to_owned(), offset }),
        }
    }

    /// Calls `visit` with the number and the value of each slot, ascending, until it returns false.
    pub fn for_each(&self, mut visit: impl FnMut(u64, u64) -> bool) -> Result<(), DiskError> {
        let width = self.layout.width as usize;
        let mut reader = Reader::new(self.file.clone(), self.layout.end());
        let per_block = self.layout.slots_per_block();
        let mut slot = 0;
        for block in 0..self.layout.slots.div_ceil(per_block) {
            let count = per_block.min(self.layout.slots - slot) as usize;
            let at = self.layout.slot_file_offset(slot);
            let bytes = reader.bytes(at, count * width)?;
            self.verify_block_checksum(block, at, bytes)?;
            for word in bytes.chunks_exact(width) {
                if !visit(slot, decode_big_endian(word)) {
                    return Ok(());
                }
                slot += 1;
            }
        }
        Ok(())
    }

    /// The offsets of all objects of the base, ascending.
    pub fn places(&self) -> Result<Vec<(u64, Oid)>, DiskError> {
        let mut places = Vec::new();
        self.for_each(|slot, value| {
            if value < self.layout.start {
                places.push((value, Oid(slot)));
            }
            true
        })?;
        places.sort_unstable();
        Ok(places)
    }

    /// Calls `visit` with each oid that the base uses, ascending.
    pub(crate) fn for_each_used(&self, mut visit: impl FnMut(u64)) -> Result<(), DiskError> {
        self.for_each(|slot, value| {
            if value < self.layout.start {
                visit(slot);
            }
            true
        })
    }

    /// Unused oids, as a set.
    pub fn unused(&self) -> Result<RoaringTreemap, DiskError> {
        let mut unused = RoaringTreemap::new();
        self.for_each(|slot, value| {
            if value >= self.layout.start {
                unused.insert(slot);
            }
            true
        })?;
        Ok(unused)
    }

    /// Unused oids in the order in which stock Durus gives them out.
    ///
    /// The links between the holes are not followed. Their order is known, and a damaged link could lead anywhere.
    pub fn holes(&self) -> Result<Vec<Oid>, DiskError> {
        let mut holes: Vec<Oid> = self.unused()?.iter().map(Oid).collect();
        let last = holes.pop();
        holes.reverse();
        holes.extend(last);
        Ok(holes)
    }

    /// The first slot whose value is not what stock Durus would have written for records at `offset_of`.
    pub(crate) fn first_wrong(
        &self,
        offset_of: impl Fn(Oid) -> Option<u64>,
    ) -> Result<Option<Oid>, DiskError> {
        let mut slot_values = SlotValueGenerator::new(self.layout);
        let mut wrong = None;
        self.for_each(|slot, value| {
            let expected = slot_values.next_slot_value(slot, offset_of(Oid(slot)));
            if expected != value {
                wrong = Some(Oid(slot));
            }
            wrong.is_none()
        })?;
        Ok(wrong)
    }
}

/// A big-endian number of up to 8 bytes.
fn decode_big_endian(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |n, byte| n << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::storage::Disk;
    use crate::storage::mem::MemDisk;

    fn write(start: u64, records: &[(u64, u64)]) -> Vec<u8> {
        let shape =
            OffsetMapLayout::new(start, records.iter().map(|(oid, _)| Oid(*oid)).max()).unwrap();
        let mut bytes = shape.head().to_vec();
        let mut stitch = SlotValueGenerator::new(shape);
        for slot in 0..shape.slots {
            let offset = records.iter().find(|(oid, _)| *oid == slot).map(|(_, offset)| *offset);
            stitch.push(slot, offset, &mut bytes);
        }
        assert_eq!(start + bytes.len() as u64, shape.end());
        bytes
    }

    fn open(start: u64, bytes: &[u8]) -> Option<OffsetMap> {
        let disk = MemDisk::new();
        let file = disk.create("map").unwrap();
        file.write_at(start, bytes).unwrap();
        OffsetMap::open(&file, start).unwrap()
    }

    #[test]
    fn an_empty_base_has_an_empty_map_of_width_one() {
        let bytes = write(16, &[]);
        let expected = [[0, 0, 0, 0, 0, 0, 0, 16], [0, 0, 0, 0, 0, 0, 0, 1], [0; 8]].concat();
        assert_eq!(bytes, expected);
        let map = open(16, &bytes).unwrap();
        assert!(map.is_empty());
        assert_eq!(map.holes().unwrap(), []);
        assert_eq!(map.get(Oid(0)).unwrap(), None);
    }

    #[test]
    fn holes_are_given_out_descending_and_the_last_slot_at_the_end() {
        let bytes = write(100, &[(0, 16), (3, 50), (5, 70)]);
        assert_eq!(bytes[24..], [16, 106, 101, 50, 102, 70, 104]);
        let map = open(100, &bytes).unwrap();
        assert_eq!(map.holes().unwrap(), [Oid(4), Oid(2), Oid(1), Oid(6)]);
        assert_eq!(map.get(Oid(3)).unwrap(), Some(50));
        assert_eq!(map.get(Oid(2)).unwrap(), None);
        assert_eq!(map.get(Oid(7)).unwrap(), None);
        let records = |oid| [(0, 16), (3, 50), (5, 70)].iter().find(|r| r.0 == oid).map(|r| r.1);
        assert_eq!(map.first_wrong(|oid| records(oid.0)).unwrap(), None);
        assert_eq!(map.first_wrong(|_| None).unwrap(), Some(Oid(0)));
    }

    #[test]
    fn no_slot_has_all_bits_set() {
        // start + slots + 1 must fit
        assert_eq!(OffsetMapLayout::new(252, Some(Oid(0))).unwrap().width, 1);
        assert_eq!(OffsetMapLayout::new(253, Some(Oid(0))).unwrap().width, 2);
        assert_eq!(OffsetMapLayout::new(65_532, Some(Oid(0))).unwrap().width, 2);
        assert_eq!(OffsetMapLayout::new(65_533, Some(Oid(0))).unwrap().width, 3);
        assert_eq!(OffsetMapLayout::new(16, Some(Oid(u64::MAX - 1))), None);
        assert_eq!(OffsetMapLayout::new(16, Some(Oid(u64::MAX / 4))), None);
    }

    #[test]
    fn a_map_with_an_inconsistent_head_is_refused() {
        let good = write(100, &[(0, 16)]);
        assert!(open(100, &good).is_some());
        assert!(open(100, &good[..good.len() - 1]).is_none());
        assert!(open(100, &good[..10]).is_none());
        for (at, value) in [(0, 1), (7, 0), (15, 0), (15, 9), (16, 255), (23, 200)] {
            let mut bad = good.clone();
            bad[at] = value;
            assert!(open(100, &bad).is_none(), "byte {at} set to {value}");
        }
    }

    /// Regression: a disk returned the data of another place, and a client was
    /// told that an existing object did not exist. A used oid could have been taken for a hole as well.
    #[test]
    fn changed_slots_are_detected() {
        let records: Vec<(u64, u64)> = (0..3000).map(|slot| (slot, 16 + slot)).collect();
        let bytes = write(5000, &records);
        let disk = MemDisk::new();
        let file = disk.create("map").unwrap();
        file.write_at(5000, &bytes).unwrap();
        let map = OffsetMap::open(&file, 5000).unwrap().unwrap();
        let shape = map.map_layout();
        assert_eq!((shape.width, shape.slots_per_block()), (2, 2048));
        for oid in [0, 1, 2047, 2048, 2999] {
            assert_eq!(map.get(Oid(oid)).unwrap(), Some(16 + oid));
        }
        assert_eq!(map.holes().unwrap(), [Oid(3000)]);
        file.write_at(shape.slot_file_offset(2500), &[0xff; 2]).unwrap();
        assert_matches!(map.get(Oid(2500)), Err(DiskError::Changed { .. }));
        assert_matches!(map.get(Oid(2999)), Err(DiskError::Changed { .. }), "of the same block");
        assert_eq!(map.get(Oid(2047)).unwrap(), Some(16 + 2047));
        assert!(map.holes().is_err());
    }

    #[test]
    fn checksums_do_not_depend_on_the_size_of_the_pieces() {
        let records: Vec<(u64, u64)> = (0..9000).map(|slot| (slot, 16 + 7 * slot)).collect();
        let bytes = write(70_000, &records);
        let shape = open(70_000, &bytes).unwrap().map_layout();
        let slots = &bytes[MAP_HEAD..];
        let of = |piece: usize| {
            let mut sums = MapBlockChecksummer::new(&shape);
            slots.chunks(piece).for_each(|piece| sums.update(piece));
            sums.finish()
        };
        assert_eq!(of(1), of(slots.len()));
        assert_eq!(of(4095), of(slots.len()));
        assert_eq!(of(1).len(), slots.len().div_ceil(shape.checksum_block_bytes()));
    }
}
