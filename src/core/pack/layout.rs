//! Arranges the records of a file in the order of another base, for a copy whose source was packed.
//!
//! The old file contains the objects of the new one. So the offset map of the new base is enough to write it: it says
//! where each object begins, and therefore how long its record is. Where the old file has no record of that length, a
//! gap remains, which must be filled from the new file.

use std::ops::Range;
use std::sync::Arc;

use roaring::RoaringTreemap;

use super::JobError;
use super::walk::{
    IndexBuildingScan, IndexedRecordReader, ReachabilityWalk, for_each_record, index_record_offsets,
};
use crate::shelf::{
    Moment, OffsetMap, OidMap, Scan, ScanItem, ScanResumePoint, ScanStepResult, refs,
};
use crate::storage::{DiskError, DiskFile};
use crate::types::Oid;

const WRITE_BUFFER_BYTES: usize = 1 << 20;
const FIRST_RECORD_OFFSET: u64 = 16;
const READ_BYTES_PER_STEP: u64 = 4 << 20;

/// The objects of a file as of its end or an earlier seq.
pub struct ObjectLocations {
    file: Arc<dyn DiskFile>,
    record_offsets: OidMap,
    record_reader: IndexedRecordReader,
    resume_point: ScanResumePoint,
}

/// The result of arranging a base.
pub(crate) struct BaseLayout {
    /// Ranges of missing bytes, ascending.
    pub gaps: Vec<Range<u64>>,
    /// An object that the old file does not have.
    pub unknown: Option<Oid>,
}

impl ObjectLocations {
    /// Reads a file up to its end or up to `moment`. `progress` is called with the bytes read and the total.
    pub fn of(
        file: Arc<dyn DiskFile>,
        moment: Option<Moment>,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<ObjectLocations, JobError> {
        ObjectLocations::found_by(Scan::new(file, None)?.at_moment(moment), progress)
    }

    /// Like `of`, but reads with the given scan, which must not have begun yet.
    pub fn found_by(
        mut scan: Scan,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<ObjectLocations, JobError> {
        let file = scan.file();
        let mut record_offsets = OidMap::new();
        let mut index = |found: ScanItem<'_>| index_record_offsets(&mut record_offsets, &found);
        while let ScanStepResult::More = scan.step(READ_BYTES_PER_STEP, &mut index)? {
            progress(scan.position().0, scan.position().1);
        }
        let resume_point = scan.reached().unwrap_or_default();
        let record_reader = IndexedRecordReader::new(file.clone(), resume_point.end);
        Ok(ObjectLocations { file, record_offsets, record_reader, resume_point })
    }

    /// The end of the last transaction that was read.
    pub fn reached(&self) -> &ScanResumePoint {
        &self.resume_point
    }

    pub(super) fn into_finished_scan(self) -> IndexBuildingScan {
        IndexBuildingScan::finished(self.file, &self.resume_point, self.record_offsets)
    }

    /// All objects, ascending.
    pub fn oids(&self) -> impl Iterator<Item = Oid> + '_ {
        self.record_offsets.iter().map(|(oid, _)| oid)
    }

    /// Where the record of an object begins in the file.
    pub fn record_offset(&self, oid: Oid) -> Option<u64> {
        self.record_offsets.get(oid)
    }

    /// The record of an object, which begins with its oid.
    pub fn record(&mut self, oid: Oid) -> Result<Option<&[u8]>, JobError> {
        match self.record_offsets.get(oid) {
            Some(at) => Ok(Some(&self.record_reader.raw(oid, at)?[16..])),
            None => Ok(None),
        }
    }

    /// Writes the records of a base at the offsets that its offset map gives.
    pub(crate) fn lay_out(
        &mut self,
        map: &OffsetMap,
        target_file: &dyn DiskFile,
    ) -> Result<BaseLayout, JobError> {
        let start = map.map_layout().start;
        let places = map.places()?;
        let mut layout = BaseLayout { gaps: Vec::new(), unknown: None };
        let mut out = ContiguousWriteBuffer { target_file, start_offset: 0, bytes: Vec::new() };
        let mut end = FIRST_RECORD_OFFSET;
        for (nth, (offset, oid)) in places.iter().enumerate() {
            layout.add_gap(end, *offset);
            end = places.get(nth + 1).map_or(start, |(next, _)| *next);
            match self.record_offsets.get(*oid) {
                None => layout.unknown = layout.unknown.or(Some(*oid)),
                Some(at) => {
                    let raw = self.record_reader.raw(*oid, at)?;
                    if raw.len() as u64 == end - offset {
                        out.push(*offset, raw)?;
                        continue;
                    }
                }
            }
            layout.add_gap(*offset, end);
        }
        layout.add_gap(end, start);
        out.flush()?;
        Ok(layout)
    }

    /// Finds an object that the root reaches and whose present version is nowhere in `newer`.
    pub(crate) fn lost_in(&mut self, newer: &Arc<dyn DiskFile>) -> Result<Option<Oid>, JobError> {
        let mut unmatched = self.walk(&mut |_, _| {})?;
        let mut scan = Scan::new(newer.clone(), None)?;
        let mut newer_records = IndexedRecordReader::new(newer.clone(), scan.position().1);
        loop {
            let mut found = Vec::new();
            let progress = scan.step(READ_BYTES_PER_STEP, &mut |item| {
                for_each_record(&item, |oid, offset| found.push((oid, offset)));
            })?;
            for (oid, offset) in found {
                if let Some(at) = self.record_offsets.get(oid)
                    && unmatched.contains(oid.0)
                    && self.record_reader.raw(oid, at)? == newer_records.raw(oid, offset)?
                {
                    unmatched.remove(oid.0);
                }
            }
            if !matches!(progress, ScanStepResult::More) {
                return Ok(unmatched.min().map(Oid));
            }
        }
    }

    /// Follows all references from the root, and returns the visited objects. `dangling` is called for each reference
    /// to a missing object, with the referring object and the missing oid.
    pub fn walk(&self, dangling: &mut dyn FnMut(Oid, Oid)) -> Result<RoaringTreemap, JobError> {
        let mut records =
            IndexedRecordReader::new(self.file.clone(), self.record_reader.readable_end());
        let mut walk = ReachabilityWalk::default();
        walk.enqueue_if_unseen(Oid::ROOT, &self.record_offsets);
        while let Some((oid, raw)) = walk.visit_next_object(&self.record_offsets, &mut records)? {
            let refs = refs(&raw[16..]).into_iter().flatten();
            refs.filter(|to| !self.record_offsets.contains(*to)).for_each(|to| dangling(oid, to));
        }
        Ok(walk.seen_oids)
    }
}

impl BaseLayout {
    fn add_gap(&mut self, from: u64, to: u64) {
        match self.gaps.last_mut() {
            _ if from >= to => {}
            Some(last) if last.end == from => last.end = to,
            _ => self.gaps.push(from..to),
        }
    }
}

/// Consecutive bytes to write.
struct ContiguousWriteBuffer<'a> {
    target_file: &'a dyn DiskFile,
    start_offset: u64,
    bytes: Vec<u8>,
}

impl ContiguousWriteBuffer<'_> {
    fn push(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let buffered_end = self.start_offset + self.bytes.len() as u64;
        if offset != buffered_end || self.bytes.len() >= WRITE_BUFFER_BYTES {
            self.flush()?;
            self.start_offset = offset;
        }
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), DiskError> {
        if !self.bytes.is_empty() {
            self.target_file.write_at(self.start_offset, &self.bytes)?;
            self.bytes.clear();
        }
        Ok(())
    }
}
