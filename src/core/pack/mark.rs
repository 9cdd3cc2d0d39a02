//! Finds the objects that a pack keeps and those that it drops.
//!
//! P is fixed when a mark begins. F can be moved to later transactions any number of times. Each result is the same as
//! that of a new mark at (P, F). Therefore the mark keeps two sets apart: what the root reaches as of P, and what was
//! stored or referred to since. Each extension follows the references of the second set again.

use std::sync::Arc;

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::walk::{IndexBuildingScan, IndexedRecordReader, ReachabilityWalk};
use super::{
    JobError, JobOutcome, JobStepResult, OBJECTS_PER_STEP_MAX, STEP_BYTES, scale_progress,
};
use crate::shelf::DamageMap;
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
    /// The objects that the root reaches as of P. The next field is the length of their records.
    reachable_oids: RoaringTreemap,
    reachable_bytes: u64,
}

/// The job that computes a [`MarkResult`].
pub struct MarkJob {
    file_name: String,
    root_walk_seq: Seq,
    cut_seq: Seq,
    /// Length of the records that were visited from the root, and then from the objects that changed since P.
    root_reachable_bytes: u64,
    kept_since_walk_bytes: u64,
    earlier_mark_read_bytes: u64,
    finished_walks_read_bytes: u64,
    total_read_bytes: u64,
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
    ReadOn(Box<IndexBuildingScan>, RoaringTreemap),
    /// Walks from the objects that were stored or referred to since P.
    Close(Box<IndexBuildingScan>, RoaringTreemap, ReachabilityWalk, IndexedRecordReader),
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
            root_reachable_bytes: 0,
            kept_since_walk_bytes: 0,
            earlier_mark_read_bytes: 0,
            finished_walks_read_bytes: 0,
            total_read_bytes: 0,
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
        let root_reachable_bytes = marked.reachable_bytes;
        let earlier_mark_read_bytes = history.read_and_total_bytes().0;
        let stage = MarkStage::ReadOn(history, marked.reachable_oids);
        let job = MarkJob::starting_with(file, marked.p, f, stage);
        MarkJob { root_reachable_bytes, earlier_mark_read_bytes, ..job }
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
        self.total_read_bytes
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
            MarkStage::ReadOn(history, reached) => self.read_up_to_cut(history, reached)?,
            MarkStage::Close(history, reached, walk, records) => {
                match self.walk_from_touched_objects(history, reached, walk, records)? {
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
        self.total_read_bytes = part;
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
        let is_finished =
            walk_one_step(&history, &mut walk, &mut records, &mut self.root_reachable_bytes)?;
        self.update_read_bytes(&history, &records);
        if is_finished {
            self.finished_walks_read_bytes += records.bytes_read;
            self.stage = MarkStage::ReadOn(history, walk.seen_oids);
            return Ok(800);
        }
        let (part, whole) = walk.visited_and_total_count(&history.record_offsets);
        self.stage = MarkStage::Reach(history, walk, records);
        Ok(scale_progress(400, 800, part, whole))
    }

    fn read_up_to_cut(
        &mut self,
        mut history: Box<IndexBuildingScan>,
        reached: RoaringTreemap,
    ) -> Result<u32, JobError> {
        history.extend_to_seq(self.cut_seq)?;
        if !history.step()? {
            self.stage = MarkStage::ReadOn(history, reached);
            return Ok(850);
        }
        let mut walk = ReachabilityWalk::skipping_oids(reached.clone());
        for oid in history.stored_or_referred_oids.iter().flatten() {
            walk.enqueue_if_unseen(Oid(oid), &history.record_offsets);
        }
        let records = history.record_reader();
        self.stage = MarkStage::Close(history, reached, walk, records);
        Ok(900)
    }

    fn walk_from_touched_objects(
        &mut self,
        history: Box<IndexBuildingScan>,
        reachable_oids: RoaringTreemap,
        mut walk: ReachabilityWalk,
        mut records: IndexedRecordReader,
    ) -> Result<Option<MarkResult>, JobError> {
        let is_finished =
            walk_one_step(&history, &mut walk, &mut records, &mut self.kept_since_walk_bytes)?;
        self.update_read_bytes(&history, &records);
        if !is_finished {
            self.stage = MarkStage::Close(history, reachable_oids, walk, records);
            return Ok(None);
        }
        let kept = walk.seen_oids;
        let dead = history.record_offsets.oids() - &kept;
        let reachable_bytes = self.root_reachable_bytes;
        let kept_bytes = reachable_bytes + self.kept_since_walk_bytes;
        let MarkJob { root_walk_seq: p, cut_seq: f, .. } = *self;
        let source_scan = Some(history);
        let marked = MarkResult {
            p,
            f,
            kept,
            dead,
            kept_bytes,
            source_scan,
            reachable_oids,
            reachable_bytes,
        };
        Ok(Some(marked))
    }

    fn update_read_bytes(&mut self, history: &IndexBuildingScan, records: &IndexedRecordReader) {
        self.total_read_bytes = history.read_and_total_bytes().0 - self.earlier_mark_read_bytes
            + self.finished_walks_read_bytes
            + records.bytes_read;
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
