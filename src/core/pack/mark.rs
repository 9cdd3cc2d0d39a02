//! Finds the objects that a pack keeps and those that it drops.
//!
//! P is fixed when a mark begins. F can be moved to later transactions any number of times. Each result is the same as
//! that of a new mark at (P, F), which can keep *less* than an earlier one. So the mark keeps three sets apart:
//!
//! * *Reached:* what the root reaches as of P. It never changes.
//! * *Stored:* the other objects that were stored since P. Their references are in their transactions, so they are
//!   never read. The references of all their versions count.
//! * *Relinked:* garbage as of P that was referred to since and not stored, and what that reaches. Only this needs a
//!   walk. Once an object of it is stored, its former references no longer count, and the walk begins again.
//!
//! So an extension reads the new transactions, and usually nothing else.

use std::sync::Arc;

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::pace::GapMeter;
use super::walk::{IndexBuildingScan, IndexedRecordReader, ReachabilityWalk, TouchedOids};
use super::{
    JobError, JobOutcome, JobStepResult, OBJECTS_PER_STEP_MAX, STEP_BYTES, scale_progress,
};
use crate::shelf::{DamageMap, OidMap};
use crate::storage::Disk;
use crate::types::{Oid, Seq};

/// The result of a mark at (`p`, `f`).
#[derive(Serialize, Deserialize)]
pub struct MarkResult {
    /// The transaction as of which the walk from the root began.
    pub p: Seq,
    /// The cut: the transaction up to which the mark was extended.
    pub f: Seq,
    /// All kept objects that exist as of F.
    pub kept: RoaringTreemap,
    /// All other objects that exist as of F.
    pub dead: RoaringTreemap,
    /// Length of the kept records, approximately: some are counted as of P.
    pub kept_bytes: u64,
    /// The file as read so far, which only jobs use. None in a replay, which runs no jobs.
    #[serde(skip)]
    pub(super) source_scan: Option<Box<IndexBuildingScan>>,
    /// Like `source_scan`, only for an extension.
    #[serde(skip)]
    sets: Box<KeptSets>,
}

/// The three sets of kept objects, and the lengths of their records.
#[derive(Default)]
struct KeptSets {
    reached: RoaringTreemap,
    reached_bytes: u64,
    /// The length of each object's newest record.
    stored: OidMap,
    stored_bytes: u64,
    /// The oids outside of `reached` that were referred to since P. The walk for `relinked` begins with them.
    referred: RoaringTreemap,
    relinked: RoaringTreemap,
    relinked_bytes: u64,
}

impl KeptSets {
    fn add(&mut self, touched: TouchedOids) {
        for (oid, bytes) in
            touched.stored.into_iter().filter(|(oid, _)| !self.reached.contains(oid.0))
        {
            self.stored_bytes += bytes;
            self.stored_bytes -= self.stored.insert(oid, bytes).unwrap_or(0);
            if self.relinked.contains(oid.0) {
                (self.relinked, self.relinked_bytes) = (RoaringTreemap::new(), 0);
            }
        }
        self.referred |= touched.referred - &self.reached;
    }

    fn reached_or_stored(&self) -> RoaringTreemap {
        self.stored.oids() | &self.reached
    }

    /// The walk that finds what `relinked` lacks. When it ends, it has seen all kept objects.
    fn walk_of_relinked(&self, index: &OidMap) -> ReachabilityWalk {
        let known = self.reached_or_stored() | &self.relinked;
        let starts = &self.referred - &known;
        let mut walk = ReachabilityWalk::skipping_oids(known);
        starts.iter().for_each(|oid| walk.enqueue_if_unseen(Oid(oid), index));
        walk
    }
}

/// The job that computes a `MarkResult`.
pub struct MarkJob {
    file_name: String,
    root_walk_seq: Seq,
    cut_seq: Seq,
    sets: Box<KeptSets>,
    /// Where this job has begun to scan the file, and how much it has scanned.
    scan_start_offset: u64,
    scanned_bytes: u64,
    /// Bytes that walks have read.
    walked_bytes: u64,
    /// For an extension, which chases the clients.
    gap: Option<GapMeter>,
    damage_map: Option<Arc<DamageMap>>,
    stage: MarkStage,
}

/// The stage that a [`MarkJob`] is in, with the working state of that stage.
enum MarkStage {
    Start,
    /// Reads the file up to P.
    Read(Box<IndexBuildingScan>),
    /// Walks from the root as of P.
    Reach(Box<IndexBuildingScan>, ReachabilityWalk, IndexedRecordReader),
    /// Continues reading up to F.
    ReadOn(Box<IndexBuildingScan>),
    /// Walks from the garbage that was referred to since P.
    Close(Box<IndexBuildingScan>, ReachabilityWalk, IndexedRecordReader),
    Over,
}

impl MarkJob {
    /// A mark with P = F.
    pub fn new(file: String, p: Seq) -> MarkJob {
        MarkJob::between(file, p, p)
    }

    /// A mark at (P, F).
    pub fn between(file: String, p: Seq, f: Seq) -> MarkJob {
        assert!(p <= f, "a mark from {p} to {f}");
        MarkJob::starting_with(file, p, f, MarkStage::Start)
    }

    fn starting_with(file_name: String, p: Seq, cut_seq: Seq, stage: MarkStage) -> MarkJob {
        MarkJob {
            file_name,
            root_walk_seq: p,
            cut_seq,
            sets: Box::default(),
            scan_start_offset: 0,
            scanned_bytes: 0,
            walked_bytes: 0,
            gap: None,
            damage_map: None,
            stage,
        }
    }

    /// Makes the mark skip damaged blocks. The damage map must be valid at P.
    pub(crate) fn skipping_damage(self, damage_map: Option<Arc<DamageMap>>) -> MarkJob {
        MarkJob { damage_map, ..self }
    }

    /// Extends a mark to a later F. `file` must be the same as for the first mark.
    pub fn extend(file: String, marked: MarkResult, f: Seq) -> MarkJob {
        assert!(marked.f <= f, "a mark at {} cannot be extended to {f}", marked.f);
        let Some(history) = marked.source_scan else { return MarkJob::new(file, f) };
        let scan_start_offset = history.read_and_total_bytes().0;
        let job = MarkJob::starting_with(file, marked.p, f, MarkStage::ReadOn(history));
        MarkJob { sets: marked.sets, scan_start_offset, ..job }
    }

    /// Lets an extension also read what the clients add, beside its rate.
    pub(crate) fn chasing(self, gap: GapMeter) -> MarkJob {
        MarkJob { gap: Some(gap), ..self }
    }

    /// The scan with which this mark begins, if one walk from the root finds all kept objects.
    pub(super) fn scan_for_single_walk(
        &self,
        disk: &dyn Disk,
    ) -> Result<Option<IndexBuildingScan>, JobError> {
        let is_single = matches!(self.stage, MarkStage::Start)
            && self.root_walk_seq == self.cut_seq
            && self.damage_map.is_none();
        is_single
            .then(|| IndexBuildingScan::new(disk, &self.file_name, Some(self.cut_seq)))
            .transpose()
    }

    pub(super) fn bytes_read(&self) -> u64 {
        self.scanned_bytes + self.walked_bytes
    }

    pub(super) fn paced_bytes(&self) -> u64 {
        let offset = self.scan_start_offset + self.scanned_bytes;
        let scanned_bytes =
            self.gap.as_ref().map_or(self.scanned_bytes, |gap| gap.paced_bytes(offset));
        scanned_bytes + self.walked_bytes
    }

    pub(super) fn step(&mut self, disk: &dyn Disk) -> Result<JobStepResult, JobError> {
        let permille = match std::mem::replace(&mut self.stage, MarkStage::Over) {
            MarkStage::Start => {
                let name = &self.file_name;
                let until = self.root_walk_seq;
                let history = match self.damage_map.take() {
                    Some(map) => IndexBuildingScan::skipping_damage(disk, name, until, map)?,
                    None => IndexBuildingScan::new(disk, name, Some(until))?,
                };
                self.stage = MarkStage::Read(Box::new(history));
                0
            }
            MarkStage::Read(history) => self.read_up_to_root_walk(history)?,
            MarkStage::Reach(history, walk, records) => {
                self.walk_from_root(history, walk, records)?
            }
            MarkStage::ReadOn(history) => self.read_up_to_cut(history)?,
            MarkStage::Close(history, walk, records) => {
                match self.walk_relinked_objects(history, walk, records)? {
                    Some(marked) => return Ok(JobStepResult::Done(JobOutcome::Marked(marked))),
                    None => 950,
                }
            }
            MarkStage::Over => panic!("a mark that is over was stepped again"),
        };
        Ok(JobStepResult::More { permille })
    }

    fn read_up_to_root_walk(
        &mut self,
        mut history: Box<IndexBuildingScan>,
    ) -> Result<u32, JobError> {
        let reached = history.step()?;
        let (part, whole) = history.read_and_total_bytes();
        self.scanned_bytes = part;
        if !reached {
            self.stage = MarkStage::Read(history);
            return Ok(scale_progress(0, 400, part, whole));
        }
        if !history.record_offsets.contains(Oid::ROOT) {
            return Err(JobError::NoRoot { p: self.root_walk_seq });
        }
        let mut walk = ReachabilityWalk::default();
        walk.enqueue_if_unseen(Oid::ROOT, &history.record_offsets);
        let records = history.record_reader();
        self.stage = MarkStage::Reach(history, walk, records);
        Ok(400)
    }

    fn walk_from_root(
        &mut self,
        history: Box<IndexBuildingScan>,
        mut walk: ReachabilityWalk,
        mut records: IndexedRecordReader,
    ) -> Result<u32, JobError> {
        let read_before = records.bytes_read;
        let is_finished =
            walk_one_step(&history, &mut walk, &mut records, &mut self.sets.reached_bytes)?;
        self.walked_bytes += records.bytes_read - read_before;
        if is_finished {
            self.sets.reached = walk.seen_oids;
            self.stage = MarkStage::ReadOn(history);
            return Ok(800);
        }
        let (part, whole) = walk.visited_and_total_count(&history.record_offsets);
        self.stage = MarkStage::Reach(history, walk, records);
        Ok(scale_progress(400, 800, part, whole))
    }

    fn read_up_to_cut(&mut self, mut history: Box<IndexBuildingScan>) -> Result<u32, JobError> {
        history.extend_to_seq(self.cut_seq)?;
        let has_reached_cut = history.step()?;
        self.sets.add(history.touched.replace(TouchedOids::default()).unwrap_or_default());
        let offset = history.read_and_total_bytes().0;
        self.scanned_bytes = offset - self.scan_start_offset;
        if !has_reached_cut {
            self.stage = MarkStage::ReadOn(history);
            return Ok(850);
        }
        let walk = self.sets.walk_of_relinked(&history.record_offsets);
        let records = history.record_reader();
        self.stage = MarkStage::Close(history, walk, records);
        Ok(900)
    }

    fn walk_relinked_objects(
        &mut self,
        history: Box<IndexBuildingScan>,
        mut walk: ReachabilityWalk,
        mut records: IndexedRecordReader,
    ) -> Result<Option<MarkResult>, JobError> {
        let read_before = records.bytes_read;
        let is_finished =
            walk_one_step(&history, &mut walk, &mut records, &mut self.sets.relinked_bytes)?;
        self.walked_bytes += records.bytes_read - read_before;
        if !is_finished {
            self.stage = MarkStage::Close(history, walk, records);
            return Ok(None);
        }
        let kept = walk.seen_oids;
        let mut sets = std::mem::take(&mut self.sets);
        sets.relinked = &kept - sets.reached_or_stored();
        Ok(Some(MarkResult {
            p: self.root_walk_seq,
            f: self.cut_seq,
            dead: history.record_offsets.oids() - &kept,
            kept,
            kept_bytes: sets.reached_bytes + sets.stored_bytes + sets.relinked_bytes,
            source_scan: Some(history),
            sets,
        }))
    }
}

/// Performs one bounded part of a walk. Returns true when the walk is over.
fn walk_one_step(
    history: &IndexBuildingScan,
    walk: &mut ReachabilityWalk,
    records: &mut IndexedRecordReader,
    visited_bytes: &mut u64,
) -> Result<bool, JobError> {
    let mut objects = 0;
    let mut bytes = 0;
    while objects < OBJECTS_PER_STEP_MAX && bytes < STEP_BYTES {
        let Some((_, raw)) = walk.visit_next_object(&history.record_offsets, records)? else {
            return Ok(true);
        };
        objects += 1;
        bytes += raw.len() as u64;
        *visited_bytes += raw.len() as u64;
    }
    Ok(false)
}
