//! Knows where the objects after the base are, and estimates how much of the file is garbage.
//!
//! The offsets of the objects that were stored since the index was last saved are in memory. The others are read from
//! the saved index (`saved_places`).
//!
//! Garbage is what a pack would drop. It is counted without reading the disk, when transactions are indexed: each
//! record that is replaced by a later one (if its place is on the disk, its length is guessed from the new record), and
//! the length field and chain record of each transaction. Epoch starts have no records and do not count; otherwise the
//! elections of packs alone would make enough garbage for the next pack of a small file. Objects that nothing refers to
//! are garbage, too. Only a mark finds them; `estimated_garbage_bytes` adds the result of the last one.

pub(super) mod before;
pub(super) mod index_file;
pub(super) mod indexing;
pub(super) mod oid_map;
pub(super) mod saved_places;
pub(super) mod undo;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use roaring::RoaringTreemap;

use self::oid_map::OidMap;
use self::saved_places::SavedRecordOffsets;
use self::undo::IndexUndoLog;
use super::TxRecordLocation;
use super::transaction::CHAIN_RECORD_LEN;
use crate::storage::DiskError;
use crate::types::Oid;
use crate::work;

/// Length of a transaction's length field and chain record.
const TX_OVERHEAD_BYTES: u64 = 8 + CHAIN_RECORD_LEN as u64;

/// An entry of the map has a record's offset in its low bits, which limits a file to 1 PiB. The high bits hold the
/// record's length as an exponent and a mantissa, so that lengths need no memory of their own. Lengths are rounded down
/// by less than 1%.
const OFFSET_BITS: u32 = 50;
const MANTISSA_BITS: u32 = 8;

fn encode_entry(offset: u64, len: u64) -> u64 {
    assert!(offset >> OFFSET_BITS == 0, "a record at offset {offset} is beyond 1 PiB");
    let exponent = u64::from(len.bit_width().saturating_sub(MANTISSA_BITS));
    (((exponent << MANTISSA_BITS) | (len >> exponent)) << OFFSET_BITS) | offset
}

fn entry_offset(entry: u64) -> u64 {
    entry % (1 << OFFSET_BITS)
}

fn entry_record_len(entry: u64) -> u64 {
    ((entry >> OFFSET_BITS) % (1 << MANTISSA_BITS)) << (entry >> (OFFSET_BITS + MANTISSA_BITS))
}

/// Finds the newest record of each object that was stored after the base, and counts the garbage.
#[derive(Default)]
pub(super) struct ObjectIndex {
    /// The offset and length for each object that was stored after the base, except those whose place is in `saved`.
    entries: OidMap,
    saved: Option<Arc<SavedRecordOffsets>>,
    /// While the index is being saved: the objects that were stored after the prefix that the saved index will cover.
    oids_newer_than_save: Option<RoaringTreemap>,
    pub base_oids: RoaringTreemap,
    pub garbage: u64,
    undo_log: IndexUndoLog,
}

impl ObjectIndex {
    pub fn restored(
        saved: SavedRecordOffsets,
        base_oids: RoaringTreemap,
        garbage: u64,
    ) -> ObjectIndex {
        let undo_log = IndexUndoLog::beginning_at(saved.covered_tip.offset);
        let saved = Some(Arc::new(saved));
        ObjectIndex { saved, base_oids, garbage, undo_log, ..ObjectIndex::default() }
    }

    pub fn saved_record_offsets(&self) -> Option<&Arc<SavedRecordOffsets>> {
        self.saved.as_ref()
    }

    /// Prepares for the index being saved up to `end`. Returns false if the undo log does not reach back to `end`, so
    /// that the objects stored since then are unknown.
    pub fn prepare_for_save(&mut self, end: u64) -> bool {
        self.oids_newer_than_save = self
            .undo_log
            .can_undo_to(end)
            .then(|| self.undo_log.replaced_since(end).map(|(oid, _)| oid.0).collect());
        self.oids_newer_than_save.is_some()
    }

    pub fn cancel_pending_save(&mut self) {
        self.oids_newer_than_save = None;
    }

    /// Uses these saved offsets from now on, if they were expected or equal the present ones. Returns the map that is
    /// no longer needed.
    pub fn switch_to_saved_offsets(&mut self, saved: Arc<SavedRecordOffsets>) -> Option<OidMap> {
        let mut map = OidMap::new();
        if self.saved.as_ref().is_none_or(|present| present.covered_tip != saved.covered_tip) {
            let newer = self.oids_newer_than_save.take()?;
            work::count_records(newer.len() as usize);
            for oid in newer.iter().map(Oid) {
                if let Some(entry) = self.entries.get(oid) {
                    map.insert(oid, entry);
                }
            }
            std::mem::swap(&mut self.entries, &mut map);
            self.undo_log.forget_transactions_before(saved.covered_tip.offset);
        }
        self.saved = Some(saved);
        Some(map)
    }

    pub fn with_base_only(&self) -> ObjectIndex {
        ObjectIndex { base_oids: self.base_oids.clone(), ..ObjectIndex::default() }
    }

    /// Adds a transaction that begins at `offset`.
    pub fn add_transaction(&mut self, offset: u64, records: &[TxRecordLocation]) {
        work::count_records(records.len());
        let garbage_before = self.garbage;
        if !records.is_empty() {
            self.garbage += TX_OVERHEAD_BYTES;
        }
        for record in records {
            let entry = encode_entry(offset + record.offset, 8 + record.len);
            let before = self.entries.insert(record.oid, entry);
            self.undo_log.record_stored_object(record.oid, before);
            if let Some(newer) = &mut self.oids_newer_than_save {
                newer.insert(record.oid.0);
            }
            if let Some(before) = before {
                self.garbage += entry_record_len(before);
            } else if self.base_oids.contains(record.oid.0) || self.saved_with(record.oid).is_some()
            {
                // The replaced record cannot have been longer than all the bytes that were in use.
                self.garbage += (8 + record.len).min(offset.saturating_sub(self.garbage));
            }
        }
        self.undo_log.record_transaction(offset, records.len(), garbage_before);
    }

    pub fn can_undo_to(&self, offset: u64) -> bool {
        self.undo_log.can_undo_to(offset)
    }

    /// The oldest offset for which `records_in_ranges` still knows the state.
    pub fn oldest_undoable_offset(&self) -> u64 {
        self.undo_log.undoable_from_offset()
    }

    /// The records that begin in these ascending ranges, and are the newest of their objects in a remembered state.
    /// Reads all saved places.
    pub fn records_in_ranges(&self, ranges: &[Range<u64>]) -> Result<Vec<(Oid, u64)>, DiskError> {
        let is_within = |offset: &u64| {
            let first = ranges.partition_point(|range| range.end <= *offset);
            ranges.get(first).is_some_and(|range| range.contains(offset))
        };
        let entries = self.entries.iter().chain(self.undo_log.replaced_record_offsets());
        let places = entries.map(|(oid, entry)| (oid, entry_offset(entry)));
        let mut places: Vec<_> = places.filter(|(_, offset)| is_within(offset)).collect();
        self.for_each_saved_offset(|oid, offset| {
            places.extend(is_within(&offset).then_some((oid, offset)));
            Ok(())
        })?;
        Ok(places)
    }

    /// Calls `visit` with each object that was stored after the base and its place, ascending.
    pub fn for_each_object_offset(
        &self,
        mut visit: impl FnMut(Oid, u64) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        let mut newer =
            self.entries.iter().map(|(oid, entry)| (oid, entry_offset(entry))).peekable();
        self.for_each_saved_offset(|oid, offset| {
            while let Some((lower, offset)) = newer.next_if(|(newer_oid, _)| *newer_oid < oid) {
                visit(lower, offset)?;
            }
            let replacement = newer.next_if(|(newer_oid, _)| *newer_oid == oid);
            visit(oid, replacement.map_or(offset, |(_, offset)| offset))
        })?;
        newer.try_for_each(|(oid, offset)| visit(oid, offset))
    }

    fn for_each_saved_offset(
        &self,
        visit: impl FnMut(Oid, u64) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        self.saved.as_ref().map_or(Ok(()), |saved| saved.for_each(visit))
    }

    pub fn undo_transactions_from(&mut self, offset: u64) {
        assert!(self.can_undo_to(offset), "transactions from {offset} on are not remembered");
        while let Some((places, garbage)) = self.undo_log.pop_newest_transaction(offset) {
            work::count_records(places.size_hint().0);
            for (oid, place) in places {
                match place {
                    Some(place) => self.entries.insert(oid, place),
                    None => self.entries.remove(oid),
                };
            }
            self.garbage = garbage;
        }
    }

    #[cfg(test)]
    pub(crate) fn forget_undo(&mut self) {
        self.undo_log = IndexUndoLog::unable_to_undo();
    }

    pub fn all_oids(&self) -> RoaringTreemap {
        self.oids_after_base() | &self.base_oids
    }

    pub fn oids_after_base(&self) -> RoaringTreemap {
        self.saved.iter().fold(self.entries.oids(), |oids, saved| oids | &saved.oids)
    }

    pub fn max_oid_after_base(&self) -> Option<Oid> {
        self.entries.last().max(self.saved.as_ref().and_then(|saved| saved.oids.max()).map(Oid))
    }

    /// The offset of an object, if that is in memory. Otherwise it is in `saved_with`, or else in the base.
    pub fn offset_in_memory(&self, oid: Oid) -> Option<u64> {
        self.entries.get(oid).map(entry_offset)
    }

    /// Like `offset_in_memory`, in the state that ends at `end`. None if the undo log does not reach back to it.
    pub fn offsets_in_memory_at(&self, end: u64, oids: &[Oid]) -> Option<Vec<Option<u64>>> {
        let replaced = self.can_undo_to(end).then(|| self.undo_log.replaced_since(end))?;
        let mut offsets =
            BTreeMap::from_iter(oids.iter().map(|oid| (*oid, self.entries.get(*oid))));
        for (oid, before) in replaced {
            offsets.entry(oid).and_modify(|entry| *entry = before);
        }
        Some(oids.iter().map(|oid| offsets[oid].map(entry_offset)).collect())
    }

    /// The saved offsets, if they have this object.
    pub fn saved_with(&self, oid: Oid) -> Option<&SavedRecordOffsets> {
        self.saved.as_deref().filter(|saved| saved.oids.contains(oid.0))
    }

    pub fn is_stored_after_base(&self, oid: Oid) -> bool {
        self.entries.contains(oid) || self.saved_with(oid).is_some()
    }

    /// Whether the object exists, in the base or after it.
    pub fn contains(&self, oid: Oid) -> bool {
        self.is_stored_after_base(oid) || self.base_oids.contains(oid.0)
    }

    #[cfg(test)]
    pub(crate) fn in_memory_entry_count(&self) -> u64 {
        self.entries.len()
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
            ObjectIndex { base_oids: [0, 1].into_iter().collect(), ..ObjectIndex::default() };
        index.add_transaction(1000, &[record(5, 92)]);
        assert_eq!(index.garbage, TX_OVERHEAD_BYTES, "a new object replaces nothing");
        index.add_transaction(2000, &[record(1, 92), record(5, 192)]);
        assert_eq!(index.garbage, 2 * TX_OVERHEAD_BYTES + 100 + 100);
        assert_eq!(index.all_oids().iter().collect::<Vec<_>>(), [0, 1, 5]);
        index.add_transaction(3000, &[]);
        assert_eq!(index.garbage, 2 * TX_OVERHEAD_BYTES + 100 + 100, "an epoch start");
        let again = index.with_base_only();
        assert!(again.entries.is_empty() && again.base_oids.len() == 2 && again.garbage == 0);
    }

    #[test]
    fn a_large_record_is_garbage_only_when_it_is_replaced() {
        for first in [0, 1] {
            let mut index =
                ObjectIndex { base_oids: [0].into_iter().collect(), ..ObjectIndex::default() };
            index.add_transaction(1000, &[record(first, 92)]);
            index.add_transaction(2000, &[record(0, 3_000_000)]);
            assert!(index.garbage <= 2000);
            index.add_transaction(4_000_000, &[record(0, 92)]);
            assert!(index.garbage.abs_diff(3_000_000) < 30_000);
            assert_eq!(index.offset_in_memory(Oid(0)), Some(4_000_008));
        }
    }
}
