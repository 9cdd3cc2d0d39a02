//! Finds the records that objects had in a recent state, from the index alone.

use std::sync::Arc;

use bytes::Bytes;

use super::Shelf;
use super::step_reads::MayWaitForDisk;
use crate::replay_log::record_or_replay;
use crate::shelf::index::saved_places::SavedRecordOffsets;
use crate::shelf::offset_map::OffsetMap;
use crate::storage::DiskError;
use crate::types::Oid;

const OBJECTS_PER_STEP: usize = 256;

/// Looks up the offsets that are on the disk.
pub struct LocateJob {
    offset_map: OffsetMap,
    saved_offsets: Option<Arc<SavedRecordOffsets>>,
    /// The objects that are left, each with its offset if that was in memory.
    wanted: std::vec::IntoIter<(Oid, Option<u64>)>,
    found: Vec<u8>,
}

impl Shelf {
    /// Prepares the search in the visible state that ends at offset `end`. None if the index does not reach back to it.
    pub(crate) fn locate_at(&self, end: u64, oids: &[Oid]) -> Option<LocateJob> {
        let in_memory = record_or_replay(|| self.index.offsets_in_memory_at(end, oids))?;
        Some(LocateJob {
            offset_map: self.base_offset_map.clone(),
            saved_offsets: self.index.saved_record_offsets().cloned(),
            wanted: Vec::from_iter(oids.iter().copied().zip(in_memory)).into_iter(),
            found: Vec::new(),
        })
    }
}

impl LocateJob {
    /// At the end, returns 8 big-endian bytes for each object: its offset, or 0 if it did not exist.
    pub(crate) fn step(&mut self) -> Result<Option<Bytes>, DiskError> {
        for (oid, in_memory) in self.wanted.by_ref().take(OBJECTS_PER_STEP) {
            let saved = self.saved_offsets.as_ref().filter(|saved| saved.oids.contains(oid.0));
            let offset = match (in_memory, saved) {
                (Some(offset), _) => offset,
                (None, Some(saved)) => saved.record_offset(oid, MayWaitForDisk::Yes)?,
                (None, None) => self.offset_map.get(oid)?.unwrap_or(0),
            };
            self.found.extend(offset.to_be_bytes());
        }
        Ok((self.wanted.len() == 0).then(|| std::mem::take(&mut self.found).into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pack::layout::ObjectLocations;
    use crate::shelf::testing::{commit, plain_file, put};
    use crate::shelf::{Moment, adopt};
    use crate::storage::mem::MemDisk;
    use crate::types::Seq;

    #[test]
    fn each_recent_state_has_the_offsets_that_a_scan_finds() {
        let disk = MemDisk::new();
        put(
            &disk,
            "f",
            &plain_file(&[(0, b"root", &[]), (2, b"base", &[])], &[&[(3, b"plain", &[])]]),
        );
        adopt(&disk, "f").unwrap();
        let mut shelf = Shelf::open(&disk, "f").unwrap().shelf;
        for oid in [2, 4, 2, 3, 4] {
            commit(&mut shelf, &[(oid, b"new", &[])]);
        }
        let oids = Vec::from_iter((0..6).map(Oid));
        for seq in (0..=5).map(Seq) {
            let scanned =
                ObjectLocations::of(shelf.file(), Some(Moment::Seq(seq)), &mut |_, _| {}).unwrap();
            let wanted =
                oids.iter().flat_map(|oid| scanned.record_offset(*oid).unwrap_or(0).to_be_bytes());
            let mut job = shelf.locate_at(shelf.end_of(seq).unwrap(), &oids).unwrap();
            assert_eq!(job.step().unwrap().unwrap(), Vec::from_iter(wanted), "seq {seq}");
        }
        shelf.clear_undo_log();
        assert!(shelf.locate_at(shelf.base_end(), &oids).is_none());
    }
}
