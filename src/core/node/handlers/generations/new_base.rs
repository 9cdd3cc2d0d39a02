//! Turns this node's own file into an open base. Packs and rebases use the same steps:
//!
//! ```text
//! Building --on_job_done--> Built --accept--> Naming --on_renamed--> Opening --on_job_done--> BaseEvent::Open
//! ```
//!
//! A base that an earlier process has finished needs only one stage, `Reopening`.
//!
//! The open file then follows the current one (`local_file::follow`) until the flip. Nothing here decides when to
//! begin, whether a base is the agreed one, or what to do after a failure: `packing` and `rebase` do.

use std::mem;
use std::sync::Arc;

use packmaster_proto::control::RestoreSource;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::names::{file_name, find_generation_file, is_building, temporary_base_name};
use super::old_files::{FinishedFile, is_contained_in_own_files};
use super::stage::Stage;
use crate::control::GenerationRecord;
use crate::node::state::{Context, DiskTaskPurpose, GenerationJob, JobDone, jobs, local_file};
use crate::pack::{
    BaseBlockHashes, BuildBaseJob, FinishedBase, Job, JobError, JobOutcome, JobResult,
    RestoreBuildParams,
};
use crate::shelf::{Shelf, ShelfError};
use crate::storage::task::{DiskTask, displaced_name, upload_name};
use crate::storage::{DiskError, DiskVerb};
use crate::types::{Chain, Generation, Seq};

#[derive(Serialize, Deserialize)]
enum NewBaseStage {
    Building {
        job: u64,
    },
    /// The base is complete, and has the temporary name of its job until it is known to be the agreed one.
    Built {
        file: String,
        built: FinishedBase,
    },
    /// The disk is renaming the base to its final name. `removed_oids`: the objects that the base no longer contains.
    Naming {
        task: u64,
        name: String,
        removed_oids: RoaringTreemap,
    },
    Opening {
        job: u64,
        name: String,
        removed_oids: RoaringTreemap,
    },
    Reopening {
        job: u64,
        name: String,
    },
}

impl Stage for NewBaseStage {
    fn may_become(&self, next: &NewBaseStage) -> bool {
        use NewBaseStage::{Building, Built, Naming, Opening};
        matches!(
            (self, next),
            (Building { .. }, Built { .. })
                | (Built { .. }, Naming { .. })
                | (Naming { .. }, Opening { .. })
        )
    }
}

/// A base that this node makes from its own files.
#[derive(Serialize, Deserialize)]
pub struct NewBase {
    stage: NewBaseStage,
}

/// What has become of a base after its job. Every event but `Built` ends the `NewBase`.
pub enum BaseEvent {
    Built,
    /// The base is open under its final name. Only its builder knows which objects it no longer contains.
    Open {
        shelf: Box<Shelf>,
        removed_oids: Option<RoaringTreemap>,
    },
    /// The finished base with this name has failed its verification. It is to be removed.
    Unusable(String),
    /// The build has read a damaged block of this node's file. It can begin again after the repair.
    Damaged(JobError),
    /// The base differed from its source, and the job has removed it.
    Wrong {
        /// The disk has returned other bytes than were written, so a fetched base would fare no better.
        is_fault_of_disk: bool,
    },
    Failed(BaseDefect),
}

impl NewBase {
    /// Starts to build `generation`, whose pack marked at `p` and has its cut at `f`. The build skips examined damage.
    pub fn start_build(generation: Generation, p: Seq, f: Seq, cx: &mut Context) -> NewBase {
        let job = cx.jobs.allocate_job_id();
        let file = cx.file.shelf().name().to_string();
        let end_of = |seq| cx.file.shelf().end_of(seq).unwrap_or(0);
        let build = BuildBaseJob::new(file, generation, p, f, temporary_base_name(job))
            .skipping_damage(local_file::damage_map_at(p, cx))
            .paced_up_to(end_of(p), end_of(f));
        let work = Job::Build(build.with_blocks(cx.setup.block_bytes));
        jobs::start_job_with_id(job, GenerationJob::NewBase, work, cx);
        NewBase { stage: NewBaseStage::Building { job } }
    }

    /// Starts to build `generation`, which a restore has sealed at `cut`. None if this node has no file with that
    /// state.
    pub fn start_restore_build(
        source: &RestoreSource,
        generation: Generation,
        cut: Seq,
        cx: &mut Context,
    ) -> Option<NewBase> {
        let file = restore_source_file(source, cx)?;
        let shelf = cx.file.shelf();
        let chain = if source.generation == 0 { None } else { Chain::from_slice(&source.chain) };
        let past = RestoreBuildParams {
            state: chain.map(|chain| (Seq(source.seq), chain)),
            cut: shelf.tip_at(cut).ok()??,
            time_us: shelf.meta_at(cut).ok()??.time_us,
        };
        let job = cx.jobs.allocate_job_id();
        let build = BuildBaseJob::restore(file, generation, past, temporary_base_name(job));
        let work = Job::Build(build.with_blocks(cx.setup.block_bytes));
        jobs::start_job_with_id(job, GenerationJob::NewBase, work, cx);
        Some(NewBase { stage: NewBaseStage::Building { job } })
    }

    /// Starts to verify a base that an earlier process has finished. Its later transactions are re-chained again, since
    /// they may not be durable.
    pub fn start_reopen(finished: FinishedFile, cx: &mut Context) -> NewBase {
        let (name, base_end) = (finished.name().to_owned(), finished.base_end());
        slog::info!(cx.log, "verifying the base that this node has finished before its restart"; "file" => &name);
        cx.file.close_old_shelves_if(|old| old == name);
        let work = Job::Build(BuildBaseJob::reopen(name.clone(), finished.into_file(), base_end));
        let job = jobs::start_job(GenerationJob::NewBase, work, cx);
        NewBase { stage: NewBaseStage::Reopening { job, name } }
    }

    /// The job of this base has ended. `elected`: the record of its generation, which exists only after the pack.
    pub fn on_job_done(&mut self, done: JobDone, elected: Option<&GenerationRecord>) -> BaseEvent {
        match &mut self.stage {
            NewBaseStage::Opening { removed_oids, .. } => {
                return match check_opened_base(done.result, elected) {
                    Ok(shelf) => {
                        BaseEvent::Open { shelf, removed_oids: Some(mem::take(removed_oids)) }
                    }
                    Err(why) => BaseEvent::Failed(why),
                };
            }
            NewBaseStage::Reopening { name, .. } => {
                return match check_opened_base(done.result, elected) {
                    Ok(shelf) => BaseEvent::Open { shelf, removed_oids: None },
                    Err(_) => BaseEvent::Unusable(mem::take(name)),
                };
            }
            _ => {}
        }
        match done.result {
            Ok(JobOutcome::Built(built)) => {
                let file = temporary_base_name(done.job_id);
                self.stage.enter(NewBaseStage::Built { file, built });
                BaseEvent::Built
            }
            Ok(_) => BaseEvent::Failed(BaseDefect::OtherOutcome),
            Err(JobError::BuildsDiffer) => BaseEvent::Wrong { is_fault_of_disk: false },
            Err(error) if is_output_corrupt(&error) => BaseEvent::Wrong { is_fault_of_disk: true },
            Err(error) if done.has_hit_damaged_block => BaseEvent::Damaged(error),
            Err(error) => BaseEvent::Failed(error.into()),
        }
    }

    /// Gives the built base its final name, now that it is known to be the agreed one.
    pub fn accept(&mut self, cx: &mut Context) {
        let NewBaseStage::Built { file, built } = &mut self.stage else { return };
        let blocks = built.blocks.take();
        let (task, name) =
            give_name(mem::take(file), built.generation, built.base_hash, blocks, cx);
        let removed_oids = mem::take(&mut built.removed);
        self.stage.enter(NewBaseStage::Naming { task, name, removed_oids });
    }

    /// The disk has renamed a file. Returns whether it was this base, which is then opened.
    ///
    /// The rename is recognised by its task number, not by the name: a slow disk may only now have renamed an earlier
    /// file to the same name, and will remove that file next.
    pub fn on_renamed(&mut self, done: u64, cx: &mut Context) -> bool {
        let NewBaseStage::Naming { task, name, removed_oids } = &mut self.stage else {
            return false;
        };
        if *task != done {
            return false;
        }
        let (name, removed_oids) = (mem::take(name), mem::take(removed_oids));
        let job = jobs::start_job(GenerationJob::NewBase, Job::Open(name.clone()), cx);
        self.stage.enter(NewBaseStage::Opening { job, name, removed_oids });
        true
    }

    pub fn is_building(&self) -> bool {
        matches!(self.stage, NewBaseStage::Building { .. })
    }

    /// The base and its temporary name, while it waits to be accepted.
    pub fn built(&self) -> Option<(&FinishedBase, &str)> {
        let NewBaseStage::Built { file, built } = &self.stage else { return None };
        Some((built, file))
    }

    pub fn running_job(&self) -> Option<u64> {
        match self.stage {
            NewBaseStage::Building { job }
            | NewBaseStage::Opening { job, .. }
            | NewBaseStage::Reopening { job, .. } => Some(job),
            NewBaseStage::Built { .. } | NewBaseStage::Naming { .. } => None,
        }
    }

    /// The base is not needed any more: ends its job and removes its file.
    pub fn cancel(&self, cx: &mut Context) {
        if let Some(job) = self.running_job() {
            jobs::cancel_job(job, cx);
        }
        // The job removes its unfinished file.
        if !self.is_building() {
            local_file::remove_files(vec![self.name()], cx);
        }
    }

    /// The name that the file has, or is about to get.
    pub fn name(&self) -> String {
        match &self.stage {
            NewBaseStage::Building { job } => temporary_base_name(*job),
            NewBaseStage::Built { file: name, .. }
            | NewBaseStage::Naming { name, .. }
            | NewBaseStage::Opening { name, .. }
            | NewBaseStage::Reopening { name, .. } => name.clone(),
        }
    }

    #[cfg(test)]
    pub(crate) fn built_for_test(file: String, built: FinishedBase) -> NewBase {
        NewBase { stage: NewBaseStage::Built { file, built } }
    }
}

/// The name of this node's file that may contain the state to restore. Only a job can find out whether it does.
pub fn restore_source_file(source: &RestoreSource, cx: &Context) -> Option<String> {
    let generation = Generation(source.generation);
    if generation == cx.file.generation() {
        return Some(cx.file.shelf().name().to_owned());
    }
    if source.generation == 0 {
        let names = cx.setup.disk.list().ok()?;
        return names.into_iter().find(|name| *name == upload_name(source.upload));
    }
    find_generation_file(generation, &source.base_hash, cx)
}

/// Why a base that was built or fetched is of no use.
#[derive(Debug, thiserror::Error)]
pub enum BaseDefect {
    #[error("the base is {found} instead of {wanted}")]
    Other { found: Chain, wanted: Chain },
    #[error("the verification had another result")]
    OtherOutcome,
    #[error(transparent)]
    Job(#[from] JobError),
}

impl BaseDefect {
    /// The failed operation on the new file, if that is the cause of the defect. The node's other files are then fine.
    pub fn output_file_error(&self) -> Option<(DiskVerb, &std::io::Error)> {
        match self {
            BaseDefect::Job(
                JobError::Disk(DiskError::Io { verb, name, source })
                | JobError::Shelf(ShelfError::Io(DiskError::Io { verb, name, source })),
            ) if is_output_file(name) => Some((*verb, source)),
            _ => None,
        }
    }

    /// Describes the defect for administrators, who do not know the names of temporary files.
    pub fn text_for_operator(&self) -> String {
        match self.output_file_error() {
            Some((verb, source)) => {
                format!("cannot {verb} the packed file in its data directory: {source}")
            }
            None => self.to_string(),
        }
    }
}

fn is_output_file(path: &str) -> bool {
    path.rsplit('/').next().is_some_and(is_building)
}

fn is_output_corrupt(error: &JobError) -> bool {
    match error {
        JobError::Disk(DiskError::Rot { name, .. })
        | JobError::Shelf(ShelfError::Io(DiskError::Rot { name, .. })) => is_output_file(name),
        _ => false,
    }
}

/// Returns the opened base, or an error if a different base was elected.
pub fn check_opened_base(
    result: JobResult,
    elected: Option<&GenerationRecord>,
) -> Result<Box<Shelf>, BaseDefect> {
    let JobOutcome::Opened(opened) = result? else { return Err(BaseDefect::OtherOutcome) };
    let found = opened.shelf.base_hash();
    match elected.map(|record| record.base_hash) {
        Some(wanted) if opened.torn.is_some() || found != wanted => {
            Err(BaseDefect::Other { found, wanted })
        }
        _ => Ok(Box::new(opened.shelf)),
    }
}

/// Gives a base its final name, and keeps the list of its blocks. Returns the disk task and the name.
pub fn give_name(
    from: String,
    generation: Generation,
    base_hash: Chain,
    blocks: Option<Arc<BaseBlockHashes>>,
    cx: &mut Context,
) -> (u64, String) {
    if let Some(blocks) = blocks {
        cx.file.store_block_hashes(generation, base_hash, blocks);
    }
    let name = file_name(generation, base_hash);
    // A file with the same base may have more transactions. It waits under another name for `policy::leftovers`.
    let is_taken = cx.setup.disk.exists(&name).unwrap_or(true);
    if is_taken && !is_contained_in_own_files(&name, cx) && !mutant!(UnaccountedReplaced) {
        cx.file.close_old_shelves_if(|old| old == name);
        let to = displaced_name(&name, cx.now.wall_us);
        cx.queue_task(DiskTaskPurpose::Housekeeping, DiskTask::Rename { from: name.clone(), to });
    }
    (cx.queue_task(DiskTaskPurpose::BaseNamed, DiskTask::Rename { from, to: name.clone() }), name)
}
