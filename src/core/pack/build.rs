//! Writes the new base.
//!
//! The records are written in one sequential pass, followed by the offset map. The length of the transaction is written
//! last, when it is known. Then the whole file is read and hashed for the seal. So the seal covers the bytes that can
//! be read, not those that should have been written.
//!
//! A build fails unless those bytes have the checksum of the records as they were read (`read_back`). The state of a
//! restore may be in one file that is not kept afterwards. So a restore takes the time for a second pass instead, which
//! reads and hashes the records again, and writes nothing.

use std::sync::Arc;

use roaring::RoaringTreemap;

use super::blocks::BlockHasher;
use super::layout::ObjectLocations;
use super::output::PackOutputWriter;
use super::read_back::{BaseReadBack, Expected};
use super::rechain::RechainPass;
use super::walk::{IndexBuildingScan, IndexedRecordReader, ReachabilityWalk};
use super::{
    FinishedBase, JobError, JobOutcome, JobStepResult, MarkJob, MarkResult, OBJECTS_PER_STEP_MAX,
    RunBoth, STEP_BYTES, scale_progress,
};
use crate::shelf::{
    self, DamageMap, MAP_SLOTS_MAX, OffsetMapLayout, OidMap, OpenedShelf, PREFIX, ShelfLoader,
    SlotValueGenerator, TxMeta,
};
use crate::storage::table_file::DataFileIdentity;
use crate::storage::task::CURRENT;
use crate::storage::{Disk, DiskFile};
use crate::types::{Chain, CommitId, Generation, Oid, Seq, Tip};

const BASE_LENGTH_OFFSET: u64 = 8;
const FIRST_RECORD_OFFSET: u64 = 16;

/// The job that writes the base of `generation` at (P, F) into the file `output_name`.
pub struct BuildBaseJob {
    /// None outside of a node, until the source is read: the generation after that of the source.
    generation: Option<Generation>,
    output_name: String,
    /// Size of the blocks to hash, in bytes; None: they are not hashed.
    hash_block_bytes: Option<u64>,
    bytes_read_before_writing: u64,
    /// The share of the work that counts against the rate.
    paced_share: f64,
    /// False for a plain file of stock Durus.
    writes_seal: bool,
    restore_params: Option<RestoreBuildParams>,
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
    /// Opens and reads a file of which only what the root reaches is kept.
    Start(String),
    Read(Box<IndexBuildingScan>),
    Mark(MarkJob),
    /// Writes the objects that the root reaches as of F.
    Walk(Box<BaseWriter>, ReachabilityWalk),
    /// Writes the other kept objects, ascending.
    Rest(Box<BaseWriter>, Box<roaring::treemap::IntoIter>),
    Map {
        base: Box<BaseWriter>,
        slot_generator: SlotValueGenerator,
        map_layout: OffsetMapLayout,
        next_slot: u64,
    },
    Hash(Box<BaseWriter>, Box<BaseReadBack>),
    /// The only stage of a job that appends to a finished base.
    Rechain(Box<RechainPass>),
    /// The two stages of a job that opens a finished base again.
    Trim {
        name: String,
        file: Arc<dyn DiskFile>,
        base_end: u64,
    },
    Reopen(Box<ShelfLoader>),
    Over,
}

/// A base while it is written: the source of its records, the output file, and the new offsets.
struct BaseWriter {
    history: Box<IndexBuildingScan>,
    record_reader: IndexedRecordReader,
    /// None: only objects that the root reaches are kept.
    kept_oids: Option<RoaringTreemap>,
    removed_oids: RoaringTreemap,
    output: PackOutputWriter,
    index: OidMap,
}

impl BuildBaseJob {
    /// Builds the base from `file`, which must contain all transactions up to `f`.
    pub fn new(file: String, generation: Generation, p: Seq, f: Seq, to: String) -> BuildBaseJob {
        let stage = BuildStage::Mark(MarkJob::between(file, p, f));
        BuildBaseJob { generation: Some(generation), ..BuildBaseJob::starting_with(stage, to) }
    }

    /// Builds the base of a restore: the objects that the root reaches in an earlier state of `file`.
    pub fn restore(
        file: String,
        generation: Generation,
        past: RestoreBuildParams,
        to: String,
    ) -> BuildBaseJob {
        BuildBaseJob {
            generation: Some(generation),
            restore_params: Some(past),
            ..BuildBaseJob::whole(file, to)
        }
    }

    /// Appends later transactions to a base that is open. The outcome is `JobOutcome::Opened`.
    pub(crate) fn rechain(pass: RechainPass) -> BuildBaseJob {
        BuildBaseJob::starting_with(BuildStage::Rechain(Box::new(pass)), String::new())
    }

    /// Opens a base that was finished earlier, without what follows `base_end`. The outcome is `JobOutcome::Opened`.
    pub(crate) fn reopen(name: String, file: Arc<dyn DiskFile>, base_end: u64) -> BuildBaseJob {
        BuildBaseJob::starting_with(BuildStage::Trim { name, file, base_end }, String::new())
    }

    /// Lets the rate apply only to the share of the file that was there at P, so that what clients have added during
    /// the mark does not prolong the build.
    pub(crate) fn paced_up_to(self, p_offset: u64, f_offset: u64) -> BuildBaseJob {
        let is_extended = p_offset < f_offset && !mutant!(LowRateMultiplies);
        let paced_share = if is_extended { p_offset as f64 / f_offset as f64 } else { 1.0 };
        BuildBaseJob { paced_share, ..self }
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
    pub(crate) fn with_blocks(self, block_bytes: u64) -> BuildBaseJob {
        BuildBaseJob { hash_block_bytes: Some(block_bytes), ..self }
    }

    /// Builds the base from all of `file`, to which nothing is written. It may be a plain file of stock Durus. The new
    /// generation is the next one. Only objects that the root reaches are kept, so one walk is enough.
    pub fn whole(file: String, to: String) -> BuildBaseJob {
        BuildBaseJob::starting_with(BuildStage::Start(file), to)
    }

    fn starting_with(stage: BuildStage, output_name: String) -> BuildBaseJob {
        BuildBaseJob {
            generation: None,
            output_name,
            hash_block_bytes: None,
            bytes_read_before_writing: 0,
            paced_share: 1.0,
            writes_seal: true,
            restore_params: None,
            stage,
        }
    }

    /// Like `whole`, but writes a plain file, byte for byte as stock Durus 4.3 packs. It has no base hash.
    pub fn plain(file: String, to: String) -> BuildBaseJob {
        BuildBaseJob { writes_seal: false, ..BuildBaseJob::whole(file, to) }
    }

    /// Like `plain`, for a file that was scanned already.
    pub fn plain_of(objects: ObjectLocations, to: String) -> BuildBaseJob {
        let stage = BuildStage::Read(Box::new(objects.into_finished_scan()));
        BuildBaseJob { writes_seal: false, ..BuildBaseJob::starting_with(stage, to) }
    }

    pub(super) fn bytes_read_and_written(&self) -> u64 {
        match &self.stage {
            BuildStage::Start(_) | BuildStage::Trim { .. } | BuildStage::Over => 0,
            BuildStage::Reopen(loader) => loader.bytes_read(),
            BuildStage::Read(history) => history.read_and_total_bytes().0,
            BuildStage::Mark(mark) => mark.bytes_read(),
            BuildStage::Rechain(pass) => pass.bytes_read_and_written(),
            BuildStage::Walk(base, _)
            | BuildStage::Rest(base, _)
            | BuildStage::Map { base, .. } => self.bytes_read_before_writing + base.io_bytes(),
            BuildStage::Hash(base, read_back) => {
                self.bytes_read_before_writing
                    + base.io_bytes()
                    + read_back.hashed_and_total_bytes().0
            }
        }
    }

    pub(super) fn paced_bytes(&self) -> u64 {
        match &self.stage {
            BuildStage::Rechain(pass) => pass.paced_bytes(),
            _ => (self.bytes_read_and_written() as f64 * self.paced_share) as u64,
        }
    }

    /// A file that has its final name is for the core to remove.
    pub(super) fn remove_output_file(self, disk: &dyn Disk) {
        if !self.output_name.is_empty() {
            let _ = disk.remove(&self.output_name);
        }
    }

    pub(super) fn step(
        &mut self,
        disk: &dyn Disk,
        run_both: Option<RunBoth>,
    ) -> Result<JobStepResult, JobError> {
        let permille = match std::mem::replace(&mut self.stage, BuildStage::Over) {
            BuildStage::Start(file) => {
                let until = self.restore_params.and_then(|past| past.state).map(|(seq, _)| seq);
                let mut history = IndexBuildingScan::new(disk, &file, until)?;
                history.accepts_unchained_tail = self.restore_params.is_some() && until.is_none();
                self.stage = BuildStage::Read(Box::new(history));
                0
            }
            BuildStage::Read(history) => self.step_reading_source(history, disk)?,
            BuildStage::Mark(mark) => self.step_marking(mark, disk)?,
            BuildStage::Walk(base, walk) => self.write_reachable_objects(base, walk)?,
            BuildStage::Rest(base, rest) => self.write_other_kept_objects(base, rest)?,
            BuildStage::Map { base, slot_generator, map_layout, next_slot } => {
                self.write_offset_map_slots(base, slot_generator, map_layout, next_slot)?
            }
            BuildStage::Hash(base, mut read_back) => {
                read_back.hash_next_piece(run_both)?;
                let (part, whole) = read_back.hashed_and_total_bytes();
                if part == whole {
                    let built = self.finish(*base, *read_back, disk)?;
                    return Ok(JobStepResult::Done(JobOutcome::Built(built)));
                }
                self.stage = BuildStage::Hash(base, read_back);
                scale_progress(900, 1000, part, whole)
            }
            BuildStage::Rechain(mut pass) => {
                let permille = pass.step()?;
                if pass.is_done() {
                    let opened = OpenedShelf { shelf: pass.into_shelf(), torn: None };
                    return Ok(JobStepResult::Done(JobOutcome::Opened(Box::new(opened))));
                }
                self.stage = BuildStage::Rechain(pass);
                permille
            }
            BuildStage::Trim { name, file, base_end } => {
                file.truncate(base_end)?;
                file.sync()?;
                self.stage = BuildStage::Reopen(Box::new(ShelfLoader::new(disk, &name)?));
                0
            }
            BuildStage::Reopen(mut loader) => {
                if let Some(opened) = loader.step(STEP_BYTES)? {
                    return Ok(JobStepResult::Done(JobOutcome::Opened(Box::new(opened))));
                }
                let permille = loader.progress_permille();
                self.stage = BuildStage::Reopen(loader);
                permille
            }
            BuildStage::Over => panic!("a build that is over was stepped again"),
        };
        Ok(JobStepResult::More { permille: self.overall_permille(permille) })
    }

    /// The progress of a pass runs from 500 to 900 permille. The two passes of a restore get half of that each.
    fn overall_permille(&self, permille: u32) -> u32 {
        match &self.stage {
            BuildStage::Walk(base, _)
            | BuildStage::Rest(base, _)
            | BuildStage::Map { base, .. }
                if self.restore_params.is_some() =>
            {
                let from = if base.output.is_second_pass() { 700 } else { 500 };
                from + (permille - 500) / 2
            }
            _ => permille,
        }
    }

    fn step_reading_source(
        &mut self,
        mut history: Box<IndexBuildingScan>,
        disk: &dyn Disk,
    ) -> Result<u32, JobError> {
        if !history.step()? {
            let (part, whole) = history.read_and_total_bytes();
            self.stage = BuildStage::Read(history);
            return Ok(scale_progress(0, 500, part, whole));
        }
        if !history.record_offsets.contains(Oid::ROOT) {
            return Err(JobError::NoRoot { p: history.tip_and_time_us().0.seq });
        }
        if let Some((wanted, chain)) = self.restore_params.and_then(|past| past.state)
            && history.tip_and_time_us().0.chain != chain
        {
            return Err(JobError::NoSuchSeq { name: history.file.name().to_owned(), wanted });
        }
        self.bytes_read_before_writing = history.read_and_total_bytes().0;
        let mut base =
            BaseWriter::create(history, None, RoaringTreemap::new(), disk, &self.output_name)?;
        if self.generation.is_none() {
            self.generation = Some(base.history.generation().next());
            // No commits wait for this disk, so the operating system can decide when to write.
            base.output.sync_only_at_end();
        }
        self.begin_walk_from_root(base);
        Ok(500)
    }

    fn begin_walk_from_root(&mut self, base: BaseWriter) {
        let mut walk = ReachabilityWalk::default();
        walk.enqueue_if_unseen(Oid::ROOT, &base.history.record_offsets);
        self.stage = BuildStage::Walk(Box::new(base), walk);
    }

    fn step_marking(&mut self, mut mark: MarkJob, disk: &dyn Disk) -> Result<u32, JobError> {
        if let Some(history) = mark.scan_for_single_walk(disk)? {
            self.stage = BuildStage::Read(Box::new(history));
            return Ok(0);
        }
        match mark.step(disk)? {
            JobStepResult::Done(JobOutcome::Marked(marked)) => {
                let MarkResult { kept, dead, source_scan: history, .. } = marked;
                let history = history.expect("this job has made the mark");
                self.bytes_read_before_writing = mark.bytes_read();
                let base = BaseWriter::create(history, Some(kept), dead, disk, &self.output_name)?;
                self.begin_walk_from_root(base);
                Ok(500)
            }
            JobStepResult::More { permille } => {
                self.stage = BuildStage::Mark(mark);
                Ok(permille / 2)
            }
            JobStepResult::Done(_) => panic!("a mark had another result"),
        }
    }

    fn write_reachable_objects(
        &mut self,
        mut base: Box<BaseWriter>,
        mut walk: ReachabilityWalk,
    ) -> Result<u32, JobError> {
        let mut objects = 0;
        let mut bytes = 0;
        while objects < OBJECTS_PER_STEP_MAX && bytes < STEP_BYTES {
            let next =
                walk.visit_next_object(&base.history.record_offsets, &mut base.record_reader)?;
            let Some((oid, raw)) = next else {
                let rest = base.remaining_kept_oids(&walk.seen_oids);
                self.stage = BuildStage::Rest(base, Box::new(rest.into_iter()));
                return Ok(800);
            };
            base.index.insert(oid, base.output.end());
            base.output.push(raw)?;
            objects += 1;
            bytes += raw.len() as u64;
        }
        let permille = base.progress_permille();
        self.stage = BuildStage::Walk(base, walk);
        Ok(permille)
    }

    fn write_other_kept_objects(
        &mut self,
        mut base: Box<BaseWriter>,
        mut rest: Box<roaring::treemap::IntoIter>,
    ) -> Result<u32, JobError> {
        let mut objects = 0;
        let mut bytes = 0;
        while objects < OBJECTS_PER_STEP_MAX && bytes < STEP_BYTES {
            let Some(oid) = rest.next().map(Oid) else {
                self.begin_offset_map(base)?;
                return Ok(800);
            };
            let offset = base.history.record_offsets.get(oid).expect("a kept object exists");
            let raw = base.record_reader.raw(oid, offset)?;
            base.index.insert(oid, base.output.end());
            base.output.push(raw)?;
            objects += 1;
            bytes += raw.len() as u64;
        }
        let permille = base.progress_permille();
        self.stage = BuildStage::Rest(base, rest);
        Ok(permille)
    }

    fn begin_offset_map(&mut self, mut base: Box<BaseWriter>) -> Result<(), JobError> {
        let start = base.output.end();
        let last = base.index.last();
        let shape = OffsetMapLayout::new(start, last).filter(|shape| shape.slots <= MAP_SLOTS_MAX);
        let Some(shape) = shape else {
            let name = base.history.file.name().to_owned();
            return Err(JobError::MapTooLarge { name, oid: last.unwrap_or_default() });
        };
        base.output.push(&shape.head())?;
        self.stage = BuildStage::Map {
            base,
            slot_generator: SlotValueGenerator::new(shape),
            map_layout: shape,
            next_slot: 0,
        };
        Ok(())
    }

    fn write_offset_map_slots(
        &mut self,
        mut base: Box<BaseWriter>,
        mut slot_generator: SlotValueGenerator,
        shape: OffsetMapLayout,
        mut slot: u64,
    ) -> Result<u32, JobError> {
        let until = shape.slots.min(slot + STEP_BYTES / shape.width);
        let mut values = Vec::new();
        while slot < until {
            slot_generator.push(slot, base.index.get(Oid(slot)), &mut values);
            slot += 1;
        }
        base.output.push(&values)?;
        if slot < shape.slots {
            self.stage =
                BuildStage::Map { base, slot_generator, map_layout: shape, next_slot: slot };
            return Ok(scale_progress(800, 900, slot, shape.slots));
        }
        base.output.flush()?;
        assert_eq!(base.output.end(), shape.end(), "the offset map is not as long as it says");
        let length = shape.start - FIRST_RECORD_OFFSET;
        let expected_hash = base.output.take_second_pass_hash();
        if expected_hash.is_none() {
            base.output.file.write_at(BASE_LENGTH_OFFSET, &length.to_be_bytes())?;
            if self.restore_params.is_some() && !mutant!(RestoreBuiltOnce) {
                self.bytes_read_before_writing += base.record_reader.bytes_read;
                base.begin_second_pass(length);
                self.begin_walk_from_root(*base);
                return Ok(500);
            }
        }
        let expected = match expected_hash {
            Some(hash) => Expected::Hash(hash),
            None => {
                Expected::Checksum { head: head_of_base(length), checksum: base.output.checksum() }
            }
        };
        let file = base.output.file.clone();
        let read_back = BaseReadBack::new(file, base.output.end(), self.hash_block_bytes, expected);
        let read_back = if self.writes_seal { read_back } else { read_back.without_hash() };
        self.stage = BuildStage::Hash(base, Box::new(read_back));
        Ok(900)
    }

    fn finish(
        &self,
        base: BaseWriter,
        read_back: BaseReadBack,
        disk: &dyn Disk,
    ) -> Result<FinishedBase, JobError> {
        let (before, block_hasher) = read_back.finish()?;
        let generation = self.generation.filter(|_| self.writes_seal);
        base.seal_and_sync(before, block_hasher, generation, self.restore_params, disk)
    }
}

/// The bytes before the first record. `length` is that of all records.
fn head_of_base(length: u64) -> Vec<u8> {
    [&PREFIX[..], &length.to_be_bytes()].concat()
}

impl BaseWriter {
    fn create(
        history: Box<IndexBuildingScan>,
        kept_oids: Option<RoaringTreemap>,
        removed_oids: RoaringTreemap,
        disk: &dyn Disk,
        to: &str,
    ) -> Result<BaseWriter, JobError> {
        let mut output = PackOutputWriter::new(disk.create(to)?);
        // The source of a restore may be another file than the one that commits go to.
        if history.file.is_named(CURRENT).unwrap_or(false) {
            output.sync_beside_commits(history.file.clone(), history.read_and_total_bytes().0);
        }
        output.push_head(&head_of_base(0));
        let record_reader = history.record_reader();
        let index = OidMap::new();
        Ok(BaseWriter { history, record_reader, kept_oids, removed_oids, output, index })
    }

    /// Begins the second pass. It shares the source's index with the first, but each read checks the record's oid.
    fn begin_second_pass(&mut self, length: u64) {
        self.record_reader = self.history.record_reader();
        self.index = OidMap::new();
        self.output.begin_second_pass();
        self.output.push_head(&head_of_base(length));
    }

    /// The objects to write after those that the walk has `seen`.
    fn remaining_kept_oids(&mut self, seen: &RoaringTreemap) -> RoaringTreemap {
        match &self.kept_oids {
            Some(kept) => {
                assert!(seen.is_subset(kept), "the root reaches an object that is not kept");
                kept - seen
            }
            None => {
                self.removed_oids = self.history.record_offsets.oids() - seen;
                RoaringTreemap::new()
            }
        }
    }

    /// Bytes read and written so far.
    fn io_bytes(&self) -> u64 {
        self.record_reader.bytes_read + self.output.output_file_bytes()
    }

    fn progress_permille(&self) -> u32 {
        let kept =
            self.kept_oids.as_ref().map_or(self.history.record_offsets.len(), RoaringTreemap::len);
        scale_progress(500, 800, self.index.len(), kept)
    }

    /// Appends the seal of this generation, if there is one, and makes the file durable.
    fn seal_and_sync(
        mut self,
        before: Chain,
        mut blocks: Option<BlockHasher>,
        generation: Option<Generation>,
        past: Option<RestoreBuildParams>,
        disk: &dyn Disk,
    ) -> Result<FinishedBase, JobError> {
        let (cut, time_us) =
            past.map_or(self.history.tip_and_time_us(), |past| (past.cut, past.time_us));
        let restored_seq = past.map(|past| past.state.map_or(Seq(0), |(seq, _)| seq));
        let mut chain = before;
        if let Some(generation) = generation {
            let commit_id = restored_seq.map_or(CommitId::NONE, TxMeta::restore_mark);
            let meta = TxMeta { commit_id, ..shelf::seal_meta(generation, cut, time_us) };
            let seal = shelf::build(&before, &meta, &[]);
            let seal_offset = self.output.end();
            self.output.push(&seal.bytes)?;
            self.output.flush()?;
            let mut read_back = vec![0; seal.bytes.len()];
            self.output.file.read_at(seal_offset, &mut read_back)?;
            if read_back != seal.bytes {
                return Err(JobError::BuildsDiffer);
            }
            let identity = DataFileIdentity { generation, base_hash: seal.chain };
            self.output.file.identify(identity, self.output.end());
            if let Some(blocks) = &mut blocks {
                blocks.push(&seal.bytes);
            }
            chain = seal.chain;
        }
        self.output.flush()?;
        if !mutant!(BaseUnsynced) {
            self.output.file.sync()?;
        }
        disk.sync_dir()?;
        let offset = self.output.end();
        Ok(FinishedBase {
            generation: generation.unwrap_or_default(),
            base_hash: chain,
            base_len: offset,
            blocks: blocks.map(|blocks| Arc::new(blocks.finish())),
            tip: Tip { epoch: cut.epoch, seq: cut.seq, offset, chain },
            removed: self.removed_oids,
        })
    }
}
