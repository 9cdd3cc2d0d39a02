//! Knows where the objects after the base are, and estimates how much of the file is garbage.
//!
//! The offsets of the objects that were stored since the index was last saved are in memory. The others are read from
//! the saved index (`saved_places`).
//!
//! Garbage is what a pack would drop. It is counted without reading the disk, when transactions are indexed: each
//! record that is replaced by a later one (if its place is on the disk, its length is guessed from the new record), and
//! the length field and chain record of each transaction. Epoch starts have no records and do not count; otherwise the
//! elections of packs alone would make enough garbage for the next pack of a small file. Objects that nothing refers to
//! are garbage, too. Only a mark finds them; `Generations::garbage_bytes` adds the result of the last one.

use std::ops::Range;
use std::sync::Arc;

use roaring::RoaringTreemap;

use super::TxRecordLocation;
use super::oid_map::OidMap;
use super::saved_places::SavedRecordOffsets;
use super::transaction::CHAIN_RECORD_LEN;
use super::undo::IndexUndoLog;
use crate::storage::DiskError;
use crate::types::Oid;
use crate::work;

/// Length of a transaction's length field and chain record.
const OVERHEAD: u64 = 8 + CHAIN_RECORD_LEN as u64;

/// An entry of the map has a record's offset in its low bits, which limits a file to 1 PiB. The high bits hold the
/// record's length as an exponent and a mantissa, so that lengths need no memory of their own. Lengths are rounded down
/// by less than 1%.
const OFFSET_BITS: u32 = 50;
const MANTISSA_BITS: u32 = 8;

fn entry(offset: u64, len: u64) -> u64 {
    assert!(offset >> OFFSET_BITS == 0, "a record at offset {offset} is beyond 1 PiB");
    let exponent = u64::from((u64::BITS - len.leading_zeros()).saturating_sub(MANTISSA_BITS));
    (((exponent << MANTISSA_BITS) | (len >> exponent)) << OFFSET_BITS) | offset
}

fn offset_of(entry: u64) -> u64 {
    entry % (1 << OFFSET_BITS)
}

fn len_of(entry: u64) -> u64 {
    ((entry >> OFFSET_BITS) % (1 << MANTISSA_BITS)) << (entry >> (OFFSET_BITS + MANTISSA_BITS))
}

/// Finds the newest record of each object that was stored after the base, and counts the garbage.
#[derive(Default)]
pub(super) struct ObjectIndex {
    /// An `entry` for each object that was stored after the base, except those whose place is in `saved`.
    map: OidMap,
    saved: Option<Arc<SavedRecordOffsets>>,
    /// While the index is being saved: the objects that were stored after the prefix that the saved index will cover.
    newer: Option<RoaringTreemap>,
    pub base: RoaringTreemap,
    pub garbage: u64,
    undo: IndexUndoLog,
}

impl ObjectIndex {
    pub fn restored(saved: SavedRecordOffsets, base: RoaringTreemap, garbage: u64) -> ObjectIndex {
        let undo = IndexUndoLog::beginning_at(saved.tip.offset);
        ObjectIndex { saved: Some(Arc::new(saved)), base, garbage, undo, ..ObjectIndex::default() }
    }

    pub fn saved(&self) -> Option<&Arc<SavedRecordOffsets>> {
        self.saved.as_ref()
    }

    /// Prepares for the index being saved up to `end`. Returns false if `undo` does not reach back to `end`, so that
    /// the objects stored since then are unknown.
    pub fn expect_saved(&mut self, end: u64) -> bool {
        self.newer = self.undo.reaches(end).then(|| self.undo.stored_since(end).collect());
        self.newer.is_some()
    }

    pub fn expect_nothing(&mut self) {
        self.newer = None;
    }

    /// Uses these saved offsets from now on, if they were expected or equal the present ones. Returns the map that is
    /// no longer needed.
    pub fn rely_on(&mut self, saved: Arc<SavedRecordOffsets>) -> Option<OidMap> {
        let mut map = OidMap::new();
        if self.saved.as_ref().is_none_or(|present| present.tip != saved.tip) {
            let newer = self.newer.take()?;
            work::records(newer.len() as usize);
            for oid in newer.iter().map(Oid) {
                if let Some(entry) = self.map.get(oid) {
                    map.insert(oid, entry);
                }
            }
            std::mem::swap(&mut self.map, &mut map);
            self.undo.forget_before(saved.tip.offset);
        }
        self.saved = Some(saved);
        Some(map)
    }

    pub fn anew(&self) -> ObjectIndex {
        ObjectIndex { base: self.base.clone(), ..ObjectIndex::default() }
    }

    /// Adds a transaction that begins at `offset`.
    pub fn add(&mut self, offset: u64, records: &[TxRecordLocation]) {
        work::records(records.len());
        let garbage_before = self.garbage;
        if !records.is_empty() {
            self.garbage += OVERHEAD;
        }
        for record in records {
            let before = self.map.insert(record.oid, entry(offset + record.offset, 8 + record.len));
            self.undo.stored(record.oid, before);
            if let Some(newer) = &mut self.newer {
                newer.insert(record.oid.0);
            }
            if let Some(before) = before {
                self.garbage += len_of(before);
            } else if self.base.contains(record.oid.0) || self.saved_with(record.oid).is_some() {
                // The replaced record cannot have been longer than all the bytes that were in use.
                self.garbage += (8 + record.len).min(offset.saturating_sub(self.garbage));
            }
        }
        self.undo.indexed(offset, records.len(), garbage_before);
    }

    pub fn knows_before(&self, offset: u64) -> bool {
        self.undo.reaches(offset)
    }

    /// The oldest offset for which `places_in` still knows the state.
    pub fn remembered_from(&self) -> u64 {
        self.undo.first_offset()
    }

    /// The records that begin in these ascending ranges, and are the newest of their objects in a remembered state.
    /// Reads all saved places.
    pub fn places_in(&self, ranges: &[Range<u64>]) -> Result<Vec<(Oid, u64)>, DiskError> {
        let is_within = |offset: &u64| {
            let first = ranges.partition_point(|range| range.end <= *offset);
            ranges.get(first).is_some_and(|range| range.contains(offset))
        };
        let entries = self.map.iter().chain(self.undo.replaced());
        let places = entries.map(|(oid, entry)| (oid, offset_of(entry)));
        let mut places: Vec<_> = places.filter(|(_, offset)| is_within(offset)).collect();
        self.for_each_saved(|oid, offset| {
            places.extend(is_within(&offset).then_some((oid, offset)));
            Ok(())
        })?;
        Ok(places)
    }

    /// Calls `visit` with each object that was stored after the base and its place, ascending.
    pub fn for_each(
        &self,
        mut visit: impl FnMut(Oid, u64) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        let mut newer = self.map.iter().map(|(oid, entry)| (oid, offset_of(entry))).peekable();
        self.for_each_saved(|oid, offset| {
            while let Some((lower, offset)) = newer.next_if(|(newer_oid, _)| *newer_oid < oid) {
                visit(lower, offset)?;
            }
            let replacement = newer.next_if(|(newer_oid, _)| *newer_oid == oid);
            visit(oid, replacement.map_or(offset, |(_, offset)| offset))
        })?;
        newer.try_for_each(|(oid, offset)| visit(oid, offset))
    }

    fn for_each_saved(
        &self,
        visit: impl FnMut(Oid, u64) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        self.saved.as_ref().map_or(Ok(()), |saved| saved.for_each(visit))
    }

    pub fn take_back(&mut self, offset: u64) {
        assert!(self.knows_before(offset), "transactions from {offset} on are not remembered");
        while let Some((places, garbage)) = self.undo.take_newest(offset) {
            work::records(places.size_hint().0);
            for (oid, place) in places {
                match place {
                    Some(place) => self.map.insert(oid, place),
                    None => self.map.remove(oid),
                };
            }
            self.garbage = garbage;
        }
    }

    #[cfg(test)]
    pub(crate) fn forget_undo(&mut self) {
        self.undo = IndexUndoLog::forgotten();
    }

    pub fn oids(&self) -> RoaringTreemap {
        self.oids_after_base() | &self.base
    }

    pub fn oids_after_base(&self) -> RoaringTreemap {
        self.saved.iter().fold(self.map.oids(), |oids, saved| oids | &saved.oids)
    }

    pub fn last(&self) -> Option<Oid> {
        self.map.last().max(self.saved.as_ref().and_then(|saved| saved.oids.max()).map(Oid))
    }

    /// The offset of an object, if that is in memory. Otherwise it is in `saved_with`, or else in the base.
    pub fn get(&self, oid: Oid) -> Option<u64> {
        self.map.get(oid).map(offset_of)
    }

    pub fn saved_with(&self, oid: Oid) -> Option<&SavedRecordOffsets> {
        self.saved.as_deref().filter(|saved| saved.oids.contains(oid.0))
    }

    pub fn is_after_base(&self, oid: Oid) -> bool {
        self.map.contains(oid) || self.saved_with(oid).is_some()
    }

    /// Whether the object exists, in the base or after it.
    pub fn contains(&self, oid: Oid) -> bool {
        self.is_after_base(oid) || self.base.contains(oid.0)
    }

    #[cfg(test)]
    pub fn in_memory(&self) -> u64 {
        self.map.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(oid: u64, len: u64) -> TxRecordLocation {
        TxRecordLocation { oid: Oid(oid), offset: 8, len }
    }

    #[test]
    fn replaced_records_and_chain_records_are_garbage() {
        let mut index =
            ObjectIndex { base: [0, 1].into_iter().collect(), ..ObjectIndex::default() };
        index.add(1000, &[record(5, 92)]);
        assert_eq!(index.garbage, OVERHEAD, "a new object replaces nothing");
        index.add(2000, &[record(1, 92), record(5, 192)]);
        assert_eq!(index.garbage, 2 * OVERHEAD + 100 + 100);
        assert_eq!(index.oids().iter().collect::<Vec<_>>(), [0, 1, 5]);
        index.add(3000, &[]);
        assert_eq!(index.garbage, 2 * OVERHEAD + 100 + 100, "an epoch start");
        let again = index.anew();
        assert!(again.map.is_empty() && again.base.len() == 2 && again.garbage == 0);
    }

    #[test]
    fn a_large_record_is_garbage_only_when_it_is_replaced() {
        for first in [0, 1] {
            let mut index =
                ObjectIndex { base: [0].into_iter().collect(), ..ObjectIndex::default() };
            index.add(1000, &[record(first, 92)]);
            index.add(2000, &[record(0, 3_000_000)]);
            assert!(index.garbage <= 2000);
            index.add(4_000_000, &[record(0, 92)]);
            assert!(index.garbage.abs_diff(3_000_000) < 30_000);
            assert_eq!(index.get(Oid(0)), Some(4_000_008));
        }
    }
}
