//! Writes the new base.
//!
//! The records are written in one sequential pass, followed by the offset map. The length of the transaction is written
//! last, when it is known. Then the whole file is read and hashed for the seal. So the seal covers the bytes that can
//! be read, not those that should have been written.
//!
//! In a pack, the nodes find wrong bytes by comparing their bases. But the state of a restore may be on one node only,
//! whose base the others then fetch. So a restore makes a second pass over the records, which hashes them and writes
//! nothing. It fails unless the file has that hash.

use std::sync::Arc;

use roaring::RoaringTreemap;
use sha1::{Digest, Sha1};

use super::blocks::BlockHasher;
use super::output::PackOutputWriter;
use super::walk::{IndexBuildingScan, IndexedRecordReader, ReachabilityWalk};
use super::{
    FinishedBase, JobError, JobOutcome, JobStepResult, MarkJob, MarkResult, STEP_BYTES,
    STEP_OBJECTS, between,
};
use crate::shelf::{
    self, DamageMap, OffsetMapLayout, OidMap, PREFIX, Reader, SlotValueGenerator, TxMeta,
};
use crate::storage::Disk;
use crate::types::{Chain, CommitId, Generation, Oid, Seq, Tip};

/// Greatest number of slots in an offset map: 16 to 32 GiB.
const MAP_SLOTS_MAX: u64 = 1 << 32;
const LENGTH_AT: u64 = 8;
const RECORDS_AT: u64 = 16;

/// The job that writes the base of `generation` at (P, F) into the file `to`.
pub struct BuildBaseJob {
    generation: Generation,
    to: String,
    /// Size of the blocks to hash, in bytes; None: they are not hashed.
    block_bytes: Option<u64>,
    read: u64,
    /// False for a plain file of stock Durus.
    has_seal: bool,
    past: Option<RestoreBuildParams>,
    stage: BuildStage,
}

/// The extra parameters of a build for a restore.
#[derive(Clone, Copy)]
pub struct RestoreBuildParams {
    /// The transaction after which the objects are taken, and its chain. None: the end of a file of any history.
    pub state: Option<(Seq, Chain)>,
    /// The transaction of the present file after which the new one continues.
    pub cut: Tip,
    /// The time of the transaction at `cut`.
    pub time_us: u64,
}

/// The stage that a [`BuildBaseJob`] is in, with the working state of that stage.
enum BuildStage {
    /// For a file to which nothing is written: opens it, and then reads all of it.
    Start(String),
    Read(Box<IndexBuildingScan>),
    Mark(MarkJob),
    /// Writes the objects that the root reaches as of F.
    Walk(Box<BaseWriter>, ReachabilityWalk),
    /// Writes the other kept objects, ascending.
    Rest(Box<BaseWriter>, Box<roaring::treemap::IntoIter>),
    Map {
        base: Box<BaseWriter>,
        slot_values: SlotValueGenerator,
        shape: OffsetMapLayout,
        slot: u64,
    },
    Hash {
        base: Box<BaseWriter>,
        hash: BaseReadBackHasher,
        reader: Reader,
        at: u64,
    },
    Over,
}

/// Hashes of the base while it is read back.
struct BaseReadBackHasher {
    whole: Sha1,
    blocks: Option<BlockHasher>,
    /// The value that `whole` must have, as computed by the second pass of a restore.
    wanted: Option<Chain>,
}

/// A base while it is written: the source of its records, the output file, and the new offsets.
struct BaseWriter {
    history: Box<IndexBuildingScan>,
    records: IndexedRecordReader,
    /// None: only objects that the root reaches are kept.
    kept: Option<RoaringTreemap>,
    removed: RoaringTreemap,
    out: PackOutputWriter,
    index: OidMap,
}

impl BuildBaseJob {
    /// Builds the base from `file`, which must contain all transactions up to `f`.
    pub fn new(file: String, generation: Generation, p: Seq, f: Seq, to: String) -> BuildBaseJob {
        let stage = BuildStage::Mark(MarkJob::between(file, p, f));
        BuildBaseJob { generation, ..BuildBaseJob::starting_with(stage, to) }
    }

    /// Builds the base of a restore: the objects that the root reaches in an earlier state of `file`.
    pub fn restore(
        file: String,
        generation: Generation,
        past: RestoreBuildParams,
        to: String,
    ) -> BuildBaseJob {
        BuildBaseJob { generation, past: Some(past), ..BuildBaseJob::whole(file, to) }
    }

    /// Makes the build skip damaged blocks. The damage map must be valid at P.
    pub(crate) fn skipping_damage(self, damage_map: Option<Arc<DamageMap>>) -> BuildBaseJob {
        match self.stage {
            BuildStage::Mark(mark) => {
                BuildBaseJob { stage: BuildStage::Mark(mark.skipping_damage(damage_map)), ..self }
            }
            _ => self,
        }
    }

    /// Also hashes the blocks of the base.
    pub fn with_blocks(self, block_bytes: u64) -> BuildBaseJob {
        BuildBaseJob { block_bytes: Some(block_bytes), ..self }
    }

    /// Builds the base from all of `file`, to which nothing is written. It may be a plain file of stock Durus. The new
    /// generation is the next one. Only objects that the root reaches are kept, so one walk is enough.
    pub fn whole(file: String, to: String) -> BuildBaseJob {
        BuildBaseJob::starting_with(BuildStage::Start(file), to)
    }

    fn starting_with(stage: BuildStage, to: String) -> BuildBaseJob {
        let generation = Generation(0);
        BuildBaseJob {
            generation,
            to,
            block_bytes: None,
            read: 0,
            has_seal: true,
            past: None,
            stage,
        }
    }

    /// Like `whole`, but writes a plain file, byte for byte as stock Durus 4.3 packs. The base hash covers the whole
    /// file.
    pub fn plain(file: String, to: String) -> BuildBaseJob {
        BuildBaseJob { has_seal: false, ..BuildBaseJob::whole(file, to) }
    }

    pub(super) fn moved(&self) -> u64 {
        match &self.stage {
            BuildStage::Start(_) | BuildStage::Over => 0,
            BuildStage::Read(history) => history.position().0,
            BuildStage::Mark(mark) => mark.moved(),
            BuildStage::Walk(base, _)
            | BuildStage::Rest(base, _)
            | BuildStage::Map { base, .. } => self.read + base.moved(),
            BuildStage::Hash { base, at, .. } => self.read + base.moved() + at,
        }
    }

    pub(super) fn abandon(self, disk: &dyn Disk) {
        let _ = disk.remove(&self.to);
    }

    pub(super) fn step(&mut self, disk: &dyn Disk) -> Result<JobStepResult, JobError> {
        let permille = match std::mem::replace(&mut self.stage, BuildStage::Over) {
            BuildStage::Start(file) => {
                let until = self.past.and_then(|past| past.state).map(|(seq, _)| seq);
                let mut history = IndexBuildingScan::new(disk, &file, until)?;
                history.takes_foreign = self.past.is_some() && until.is_none();
                self.stage = BuildStage::Read(Box::new(history));
                0
            }
            BuildStage::Read(history) => self.read(history, disk)?,
            BuildStage::Mark(mark) => self.mark(mark, disk)?,
            BuildStage::Walk(base, walk) => self.walk(base, walk)?,
            BuildStage::Rest(base, rest) => self.rest(base, rest)?,
            BuildStage::Map { base, slot_values, shape, slot } => {
                self.map(base, slot_values, shape, slot)?
            }
            BuildStage::Hash { base, hash, reader, at } => {
                match self.hash(base, hash, reader, at, disk)? {
                    Ok(built) => return Ok(JobStepResult::Done(JobOutcome::Built(built))),
                    Err(permille) => permille,
                }
            }
            BuildStage::Over => panic!("a build that is over was stepped again"),
        };
        Ok(JobStepResult::More { permille: self.of_all_passes(permille) })
    }

    /// The progress of a pass runs from 500 to 900 permille. The two passes of a restore get half of that each.
    fn of_all_passes(&self, permille: u32) -> u32 {
        match &self.stage {
            BuildStage::Walk(base, _)
            | BuildStage::Rest(base, _)
            | BuildStage::Map { base, .. }
                if self.past.is_some() =>
            {
                let from = if base.out.is_second_pass() { 700 } else { 500 };
                from + (permille - 500) / 2
            }
            _ => permille,
        }
    }

    fn read(
        &mut self,
        mut history: Box<IndexBuildingScan>,
        disk: &dyn Disk,
    ) -> Result<u32, JobError> {
        if !history.step()? {
            let (part, whole) = history.position();
            self.stage = BuildStage::Read(history);
            return Ok(between(0, 500, part, whole));
        }
        if !history.index.contains(Oid::ROOT) {
            return Err(JobError::NoRoot { p: history.tip().0.seq });
        }
        if let Some((wanted, chain)) = self.past.and_then(|past| past.state)
            && history.tip().0.chain != chain
        {
            return Err(JobError::NoSuchSeq { name: history.file.name().to_owned(), wanted });
        }
        self.read = history.position().0;
        let mut base = BaseWriter::begin(history, None, RoaringTreemap::new(), disk, &self.to)?;
        if self.past.is_none() {
            self.generation = base.history.generation().next();
            // No commits wait for this disk, so the operating system can decide when to write.
            base.out.sync_every = u64::MAX;
        }
        self.begin_walk(base);
        Ok(500)
    }

    fn begin_walk(&mut self, base: BaseWriter) {
        let mut walk = ReachabilityWalk::default();
        walk.add(Oid::ROOT, &base.history.index);
        self.stage = BuildStage::Walk(Box::new(base), walk);
    }

    fn mark(&mut self, mut mark: MarkJob, disk: &dyn Disk) -> Result<u32, JobError> {
        match mark.step(disk)? {
            JobStepResult::Done(JobOutcome::Marked(marked)) => {
                let MarkResult { kept, dead, history, .. } = marked;
                let history = history.expect("this job has made the mark");
                self.read = mark.moved();
                self.begin_walk(BaseWriter::begin(history, Some(kept), dead, disk, &self.to)?);
                Ok(500)
            }
            JobStepResult::More { permille } => {
                self.stage = BuildStage::Mark(mark);
                Ok(permille / 2)
            }
            JobStepResult::Done(_) => panic!("a mark had another result"),
        }
    }

    fn walk(
        &mut self,
        mut base: Box<BaseWriter>,
        mut walk: ReachabilityWalk,
    ) -> Result<u32, JobError> {
        let mut objects = 0;
        let mut bytes = 0;
        while objects < STEP_OBJECTS && bytes < STEP_BYTES {
            let next = walk.next(&base.history.index, &mut base.records)?;
            let Some((oid, raw)) = next else {
                let rest = base.rest_after(&walk.seen);
                self.stage = BuildStage::Rest(base, Box::new(rest.into_iter()));
                return Ok(800);
            };
            base.index.insert(oid, base.out.end());
            base.out.push(raw)?;
            objects += 1;
            bytes += raw.len() as u64;
        }
        let permille = base.progress();
        self.stage = BuildStage::Walk(base, walk);
        Ok(permille)
    }

    fn rest(
        &mut self,
        mut base: Box<BaseWriter>,
        mut rest: Box<roaring::treemap::IntoIter>,
    ) -> Result<u32, JobError> {
        let mut objects = 0;
        let mut bytes = 0;
        while objects < STEP_OBJECTS && bytes < STEP_BYTES {
            let Some(oid) = rest.next().map(Oid) else {
                self.begin_map(base)?;
                return Ok(800);
            };
            let offset = base.history.index.get(oid).expect("a kept object exists");
            let raw = base.records.raw(oid, offset)?;
            base.index.insert(oid, base.out.end());
            base.out.push(raw)?;
            objects += 1;
            bytes += raw.len() as u64;
        }
        let permille = base.progress();
        self.stage = BuildStage::Rest(base, rest);
        Ok(permille)
    }

    fn begin_map(&mut self, mut base: Box<BaseWriter>) -> Result<(), JobError> {
        let start = base.out.end();
        let last = base.index.last();
        let shape = OffsetMapLayout::new(start, last).filter(|shape| shape.slots <= MAP_SLOTS_MAX);
        let Some(shape) = shape else {
            let name = base.history.file.name().to_owned();
            return Err(JobError::MapTooLarge { name, oid: last.unwrap_or_default() });
        };
        base.out.push(&shape.head())?;
        self.stage =
            BuildStage::Map { base, slot_values: SlotValueGenerator::new(shape), shape, slot: 0 };
        Ok(())
    }

    fn map(
        &mut self,
        mut base: Box<BaseWriter>,
        mut slot_values: SlotValueGenerator,
        shape: OffsetMapLayout,
        mut slot: u64,
    ) -> Result<u32, JobError> {
        let until = shape.slots.min(slot + STEP_BYTES / shape.width);
        while slot < until {
            slot_values.push(slot, base.index.get(Oid(slot)), base.out.room()?);
            slot += 1;
        }
        if slot < shape.slots {
            self.stage = BuildStage::Map { base, slot_values, shape, slot };
            return Ok(between(800, 900, slot, shape.slots));
        }
        base.out.flush()?;
        assert_eq!(base.out.end(), shape.end(), "the offset map is not as long as it says");
        let length = shape.start - RECORDS_AT;
        let wanted = base.out.end_second_pass();
        if wanted.is_none() {
            base.out.file.write_at(LENGTH_AT, &length.to_be_bytes())?;
            if self.past.is_some() && !mutant!(RestoreBuiltOnce) {
                self.read += base.records.read;
                base.begin_second_pass(length)?;
                self.begin_walk(*base);
                return Ok(500);
            }
        }
        let reader = Reader::new(base.out.file.clone(), base.out.end());
        let hash = BaseReadBackHasher {
            whole: Sha1::new(),
            blocks: self.block_bytes.map(BlockHasher::new),
            wanted,
        };
        self.stage = BuildStage::Hash { base, hash, reader, at: 0 };
        Ok(900)
    }

    /// Hashes the next piece of the file. Returns the finished base, or else the progress in permille.
    fn hash(
        &mut self,
        base: Box<BaseWriter>,
        mut hash: BaseReadBackHasher,
        mut reader: Reader,
        at: u64,
        disk: &dyn Disk,
    ) -> Result<Result<FinishedBase, u32>, JobError> {
        let piece = STEP_BYTES.min(reader.end() - at);
        let bytes = reader.bytes(at, piece as usize)?;
        hash.whole.update(bytes);
        if let Some(blocks) = &mut hash.blocks {
            blocks.push(bytes);
        }
        let at = at + piece;
        if at < reader.end() {
            let permille = between(900, 1000, at, reader.end());
            self.stage = BuildStage::Hash { base, hash, reader, at };
            return Ok(Err(permille));
        }
        let before = Chain(hash.whole.finalize().into());
        if hash.wanted.is_some_and(|wanted| wanted != before) {
            return Err(JobError::BuildsDiffer);
        }
        let generation = self.has_seal.then_some(self.generation);
        Ok(Ok(base.finish(before, hash.blocks, generation, self.past, disk)?))
    }
}

impl BaseWriter {
    fn begin(
        history: Box<IndexBuildingScan>,
        kept: Option<RoaringTreemap>,
        removed: RoaringTreemap,
        disk: &dyn Disk,
        to: &str,
    ) -> Result<BaseWriter, JobError> {
        let mut out = PackOutputWriter::new(disk.create(to)?);
        out.push(PREFIX)?;
        out.push(&[0; 8])?;
        let records = history.records();
        Ok(BaseWriter { history, records, kept, removed, out, index: OidMap::new() })
    }

    /// Begins the second pass. It shares the source's index with the first, but each read checks the record's oid.
    fn begin_second_pass(&mut self, length: u64) -> Result<(), JobError> {
        self.records = self.history.records();
        self.index = OidMap::new();
        self.out.begin_second_pass();
        self.out.push(PREFIX)?;
        Ok(self.out.push(&length.to_be_bytes())?)
    }

    /// The objects to write after those that the walk has `seen`.
    fn rest_after(&mut self, seen: &RoaringTreemap) -> RoaringTreemap {
        match &self.kept {
            Some(kept) => {
                assert!(seen.is_subset(kept), "the root reaches an object that is not kept");
                kept - seen
            }
            None => {
                self.removed = self.history.index.oids() - seen;
                RoaringTreemap::new()
            }
        }
    }

    fn moved(&self) -> u64 {
        self.records.read + self.out.written()
    }

    fn progress(&self) -> u32 {
        let kept = self.kept.as_ref().map_or(self.history.index.len(), RoaringTreemap::len);
        between(500, 800, self.index.len(), kept)
    }

    /// Appends the seal of this generation, if there is one, and makes the file durable.
    fn finish(
        mut self,
        before: Chain,
        mut blocks: Option<BlockHasher>,
        generation: Option<Generation>,
        past: Option<RestoreBuildParams>,
        disk: &dyn Disk,
    ) -> Result<FinishedBase, JobError> {
        let (cut, time_us) = past.map_or(self.history.tip(), |past| (past.cut, past.time_us));
        let mark = |past: RestoreBuildParams| {
            TxMeta::restore_mark(past.state.map_or(Seq(0), |(seq, _)| seq))
        };
        let mut chain = before;
        if let Some(generation) = generation {
            let commit_id = past.map_or(CommitId::NONE, mark);
            let meta = TxMeta { commit_id, ..shelf::seal_meta(generation, cut, time_us) };
            let seal = shelf::build(&before, &meta, &[]);
            self.out.push(&seal.bytes)?;
            if let Some(blocks) = &mut blocks {
                blocks.push(&seal.bytes);
            }
            chain = seal.chain;
        }
        self.out.flush()?;
        if !mutant!(BaseUnsynced) {
            self.out.file.sync()?;
        }
        disk.sync_dir()?;
        let offset = self.out.end();
        Ok(FinishedBase {
            generation: generation.unwrap_or_default(),
            base_hash: chain,
            base_len: offset,
            blocks: blocks.map(|blocks| Arc::new(blocks.finish())),
            tip: Tip { epoch: cut.epoch, seq: cut.seq, offset, chain },
            removed: self.removed,
        })
    }
}
