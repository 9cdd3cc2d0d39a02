//! Finds the objects that a pack keeps and those that it drops.
//!
//! P is fixed when a mark begins. F can be moved to later transactions any number of times. Each result is the same as
//! that of a new mark at (P, F). Therefore the mark keeps two sets apart: what the root reaches as of P, and what was
//! stored or referred to since. Each extension follows the references of the second set again.

use std::sync::Arc;

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::walk::{IndexBuildingScan, IndexedRecordReader, ReachabilityWalk};
use super::{JobError, JobOutcome, JobStepResult, STEP_BYTES, STEP_OBJECTS, between};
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
    pub(super) history: Option<Box<IndexBuildingScan>>,
    /// The objects that the root reaches as of P. The next field is the length of their records.
    reached: RoaringTreemap,
    reached_bytes: u64,
}

/// The job that computes a [`MarkResult`].
pub struct MarkJob {
    file: String,
    p: Seq,
    f: Seq,
    /// Length of the records that were visited from the root, and then from the objects that changed since P.
    reached_bytes: u64,
    touched_bytes: u64,
    skipped: u64,
    walked: u64,
    moved: u64,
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
        MarkJob::begin(file, p, p, MarkStage::Start)
    }

    /// A mark at (P, F).
    pub fn between(file: String, p: Seq, f: Seq) -> MarkJob {
        assert!(p <= f, "a mark from {p} to {f}");
        MarkJob::begin(file, p, f, MarkStage::Start)
    }

    fn begin(file: String, p: Seq, f: Seq, stage: MarkStage) -> MarkJob {
        MarkJob {
            file,
            p,
            f,
            reached_bytes: 0,
            touched_bytes: 0,
            skipped: 0,
            walked: 0,
            moved: 0,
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
        let Some(history) = marked.history else { return MarkJob::new(file, f) };
        let reached_bytes = marked.reached_bytes;
        let skipped = history.position().0;
        let stage = MarkStage::ReadOn(history, marked.reached);
        MarkJob { reached_bytes, skipped, ..MarkJob::begin(file, marked.p, f, stage) }
    }

    pub(super) fn moved(&self) -> u64 {
        self.moved
    }

    pub(super) fn step(&mut self, disk: &dyn Disk) -> Result<JobStepResult, JobError> {
        let permille = match std::mem::replace(&mut self.stage, MarkStage::Over) {
            MarkStage::Start => {
                let history = match self.damage_map.take() {
                    Some(damage_map) => {
                        IndexBuildingScan::skipping_damage(disk, &self.file, self.p, damage_map)?
                    }
                    None => IndexBuildingScan::new(disk, &self.file, Some(self.p))?,
                };
                self.stage = MarkStage::Read(Box::new(history));
                0
            }
            MarkStage::Read(history) => self.read(history)?,
            MarkStage::Reach(history, walk, records) => self.reach(history, walk, records)?,
            MarkStage::ReadOn(history, reached) => self.continue_reading(history, reached)?,
            MarkStage::Close(history, reached, walk, records) => {
                match self.close(history, reached, walk, records)? {
                    Some(marked) => return Ok(JobStepResult::Done(JobOutcome::Marked(marked))),
                    None => 950,
                }
            }
            MarkStage::Over => panic!("a mark that is over was stepped again"),
        };
        Ok(JobStepResult::More { permille })
    }

    fn read(&mut self, mut history: Box<IndexBuildingScan>) -> Result<u32, JobError> {
        let reached = history.step()?;
        let (part, whole) = history.position();
        self.moved = part;
        if !reached {
            self.stage = MarkStage::Read(history);
            return Ok(between(0, 400, part, whole));
        }
        if !history.index.contains(Oid::ROOT) {
            return Err(JobError::NoRoot { p: self.p });
        }
        let mut walk = ReachabilityWalk::default();
        walk.add(Oid::ROOT, &history.index);
        let records = history.records();
        self.stage = MarkStage::Reach(history, walk, records);
        Ok(400)
    }

    fn reach(
        &mut self,
        history: Box<IndexBuildingScan>,
        mut walk: ReachabilityWalk,
        mut records: IndexedRecordReader,
    ) -> Result<u32, JobError> {
        let is_finished = walk_some(&history, &mut walk, &mut records, &mut self.reached_bytes)?;
        self.count(&history, &records);
        if is_finished {
            self.walked += records.read;
            self.stage = MarkStage::ReadOn(history, walk.seen);
            return Ok(800);
        }
        let (part, whole) = walk.progress(&history.index);
        self.stage = MarkStage::Reach(history, walk, records);
        Ok(between(400, 800, part, whole))
    }

    fn continue_reading(
        &mut self,
        mut history: Box<IndexBuildingScan>,
        reached: RoaringTreemap,
    ) -> Result<u32, JobError> {
        history.aim(self.f)?;
        if !history.step()? {
            self.stage = MarkStage::ReadOn(history, reached);
            return Ok(850);
        }
        let mut walk = ReachabilityWalk::beyond(reached.clone());
        for oid in history.touched.iter().flatten() {
            walk.add(Oid(oid), &history.index);
        }
        let records = history.records();
        self.stage = MarkStage::Close(history, reached, walk, records);
        Ok(900)
    }

    fn close(
        &mut self,
        history: Box<IndexBuildingScan>,
        reached: RoaringTreemap,
        mut walk: ReachabilityWalk,
        mut records: IndexedRecordReader,
    ) -> Result<Option<MarkResult>, JobError> {
        let is_finished = walk_some(&history, &mut walk, &mut records, &mut self.touched_bytes)?;
        self.count(&history, &records);
        if !is_finished {
            self.stage = MarkStage::Close(history, reached, walk, records);
            return Ok(None);
        }
        let kept = walk.seen;
        let dead = history.index.oids() - &kept;
        let reached_bytes = self.reached_bytes;
        let kept_bytes = reached_bytes + self.touched_bytes;
        let MarkJob { p, f, .. } = *self;
        let history = Some(history);
        Ok(Some(MarkResult { p, f, kept, dead, kept_bytes, history, reached, reached_bytes }))
    }

    fn count(&mut self, history: &IndexBuildingScan, records: &IndexedRecordReader) {
        self.moved = history.position().0 - self.skipped + self.walked + records.read;
    }
}

/// Performs one bounded part of a walk. Returns true when the walk is over.
fn walk_some(
    history: &IndexBuildingScan,
    walk: &mut ReachabilityWalk,
    records: &mut IndexedRecordReader,
    visited_bytes: &mut u64,
) -> Result<bool, JobError> {
    let mut objects = 0;
    let mut bytes = 0;
    while objects < STEP_OBJECTS && bytes < STEP_BYTES {
        let Some((_, raw)) = walk.next(&history.index, records)? else { return Ok(true) };
        objects += 1;
        bytes += raw.len() as u64;
        *visited_bytes += raw.len() as u64;
    }
    Ok(false)
}
