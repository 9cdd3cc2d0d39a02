//! Finds the records that some objects had in an earlier state of a file, and reads as little as it can for that.
//!
//! A node's index knows the recent states of its current file. Without it, the transactions just before the state are
//! searched, and then all that follow the base. The base itself is never read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use packmaster_core::shelf::{BackwardScan, NEAR_END_BYTES, Scan, ScanItem, ScanStepResult};
use packmaster_core::storage::{DiskError, DiskFile};
use packmaster_core::types::{Generation, Oid, Tip};
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{LOCATED_OIDS_MAX, LocateObjects};

const STEP_BYTES: u64 = 4 << 20;

/// Sends a request to a node, and returns the `data` of its answer. None if it has refused.
pub type AskIndex<'a> = &'a dyn Fn(Verb) -> Option<Bytes>;
/// Is called with the bytes that were read, and all bytes.
pub type Progress<'a> = &'a mut dyn FnMut(u64, u64);

/// The state of a file after one of its transactions.
pub struct PastState {
    pub file: Arc<dyn DiskFile>,
    pub generation: Generation,
    pub tip: Tip,
}

impl PastState {
    /// The offsets of the records of those objects that existed.
    pub fn locate(
        &self,
        oids: &BTreeSet<Oid>,
        ask_index: AskIndex<'_>,
        progress: Progress<'_>,
    ) -> Result<BTreeMap<Oid, u64>> {
        match self.locate_by_index(oids, ask_index) {
            Some(offsets) => Ok(offsets),
            None => self.search(oids, progress),
        }
    }

    fn locate_by_index(
        &self,
        oids: &BTreeSet<Oid>,
        ask: AskIndex<'_>,
    ) -> Option<BTreeMap<Oid, u64>> {
        let mut found = BTreeMap::new();
        for part in Vec::from_iter(oids.iter().copied()).chunks(LOCATED_OIDS_MAX) {
            let answer = ask(Verb::LocateObjects(LocateObjects {
                generation: self.generation.0,
                seq: self.tip.seq.0,
                end_offset: self.tip.offset,
                oids: part.iter().map(|oid| oid.0).collect(),
            }));
            let answer = answer.filter(|data| data.len() == 8 * part.len())?;
            let offsets = answer.as_chunks().0.iter().copied().map(u64::from_be_bytes);
            found.extend(part.iter().copied().zip(offsets).filter(|(_, offset)| *offset > 0));
        }
        Some(found)
    }

    fn search(&self, oids: &BTreeSet<Oid>, progress: Progress<'_>) -> Result<BTreeMap<Oid, u64>> {
        let (mut found, mut left) = (BTreeMap::new(), oids.clone());
        let mut end = self.tip.offset;
        let mut backward = BackwardScan::from_end(&self.file, end);
        while let Some(scan) = &mut backward
            && !left.is_empty()
            && self.tip.offset - end < NEAR_END_BYTES
            && let Some(tx) = scan.step()
        {
            end = scan.offset();
            let wanted = tx.records.iter().rev().filter(|record| left.remove(&record.oid));
            found.extend(wanted.map(|record| (record.oid, end + record.offset)));
        }
        if left.is_empty() {
            return Ok(found);
        }
        let mut scan = Scan::up_to(self.file.clone(), end).skipping_base().believing();
        finish_with_progress(&mut scan, progress, &mut |item| {
            if let ScanItem::Plain { offset, records, .. }
            | ScanItem::Chained { offset, records, .. } = item
            {
                let wanted = records.iter().filter(|record| left.contains(&record.oid));
                found.extend(wanted.map(|record| (record.oid, offset + record.offset)));
            }
        })?;
        let base = scan.map().context("the file ends inside its base")?;
        for oid in left {
            if !found.contains_key(&oid) {
                found.extend(base.get(oid)?.map(|offset| (oid, offset)));
            }
        }
        Ok(found)
    }
}

/// Like `Scan::finish`.
pub fn finish_with_progress(
    scan: &mut Scan,
    progress: Progress<'_>,
    visit: &mut dyn FnMut(ScanItem<'_>),
) -> Result<()> {
    let (start, end) = scan.position();
    while let ScanStepResult::More = scan.step(STEP_BYTES, visit)? {
        progress(scan.position().0 - start, end - start);
    }
    progress(end - start, end - start);
    Ok(())
}

/// The record of `oid`, which begins with that oid. Its length field is at `offset` of a file of `file_bytes`.
pub fn read_record(
    (oid, offset): (Oid, u64),
    file_bytes: u64,
    mut read_at: impl FnMut(u64, &mut [u8]) -> Result<(), DiskError>,
) -> Result<Bytes> {
    let mut head = [[0; 8]; 2];
    read_at(offset, head.as_flattened_mut())?;
    let [len, found] = head.map(u64::from_be_bytes);
    let fits = (8..=file_bytes.saturating_sub(offset + 8)).contains(&len);
    ensure!(found == oid.0 && fits, "there is no record of oid {oid} at offset {offset}");
    let mut record = vec![0; len as usize - 8];
    read_at(offset + 16, &mut record)?;
    Ok(record.into())
}
