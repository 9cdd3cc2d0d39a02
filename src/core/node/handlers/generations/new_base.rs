//! The steps that turn a new base into an open file. Packs and rebases use the same steps:
//!
//! * A job builds the base from this node's own file. When it is known to be the agreed one, the disk gives it its
//!   final name. Then another job reads it back and opens it.
//! * A base that was fetched (`base_fetch`) is opened and verified first, and then gets its final name.
//!
//! The open file then follows the current one (`local_file::follow`) until the flip. Nothing here decides when to
//! begin, or what to do after a failure: `packing` and `rebase` do.

use std::sync::Arc;

use packmaster_proto::control::RestoreSource;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use crate::control::GenerationRecord;
use crate::node::handlers::generations::base_fetch::partial_name;
use crate::node::handlers::generations::{file_name, find_generation_file, temporary_base_name};
use crate::node::state::{Context, DiskTaskPurpose, GenerationJob, JobDone, jobs, local_file};
use crate::pack::{
    BaseBlockHashes, BuildBaseJob, FinishedBase, Job, JobError, JobOutcome, JobResult,
    RestoreBuildParams,
};
use crate::shelf::{Shelf, ShelfError};
use crate::storage::DiskError;
use crate::storage::task::{DiskTask, upload_name};
use crate::types::{Chain, Generation, NodeId, Seq};

/// The stage that a new base has reached. `Built` waits until the base is known to be the agreed one. The other stages
/// wait for a job or for the disk.
#[derive(Serialize, Deserialize)]
pub enum NewBaseStage {
    Building {
        job: u64,
    },
    /// The base is complete, and still has the temporary name of its job.
    Built {
        file: String,
        built: FinishedBase,
    },
    /// The disk is renaming the base to its final name. `removed`: the objects that the base no longer contains.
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
    /// A job reads back a base that was fetched. `lister` has sent the list of its blocks.
    Verifying {
        job: u64,
        block_hashes: Arc<BaseBlockHashes>,
        block_list_sender: NodeId,
    },
    /// The disk is renaming a fetched base to its final name.
    NamingFetched {
        task: u64,
        shelf: Box<Shelf>,
    },
}

/// What has become of a base after a job or a disk task.
pub enum BaseStepOutcome {
    Pending(NewBaseStage),
    /// The base is open under its final name. `removed` is None if the base was fetched.
    Open {
        shelf: Box<Shelf>,
        removed_oids: Option<RoaringTreemap>,
    },
    /// The build has read a damaged block of this node's file. It can begin again after the repair.
    Damaged(JobError),
    /// The base differed from its source, and the job has removed it.
    Wrong {
        /// The disk has returned other bytes than were written, so a fetched base would fare no better.
        is_fault_of_disk: bool,
    },
    /// `lister`: if the base was fetched, the node that has sent the list of its blocks.
    Failed {
        why: BaseDefect,
        lister: Option<NodeId>,
    },
}

impl NewBaseStage {
    /// Starts to build `generation`, whose pack marked at `p` and has its cut at `f`. The build skips examined damage.
    pub fn start_build(generation: Generation, p: Seq, f: Seq, cx: &mut Context) -> NewBaseStage {
        let job = cx.jobs.allocate_job_id();
        let file = cx.file.shelf().name().to_string();
        let build = BuildBaseJob::new(file, generation, p, f, temporary_base_name(job))
            .skipping_damage(local_file::damage_map_at(p, cx));
        let work = Job::Build(build.with_blocks(cx.setup.block_bytes));
        jobs::start_job_with_id(job, GenerationJob::NewBase, work, cx);
        NewBaseStage::Building { job }
    }

    /// Starts to build `generation`, which a restore has sealed at `cut`. None if this node has no file with that
    /// state.
    pub fn start_restore_build(
        source: &RestoreSource,
        generation: Generation,
        cut: Seq,
        cx: &mut Context,
    ) -> Option<NewBaseStage> {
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
        Some(NewBaseStage::Building { job })
    }

    /// Starts to verify a fetched base, all of whose blocks are durable.
    pub fn start_verifying_fetched(
        record: &GenerationRecord,
        block_hashes: Arc<BaseBlockHashes>,
        block_list_sender: NodeId,
        cx: &mut Context,
    ) -> NewBaseStage {
        let work = Job::Open(partial_name(record.number, record.base_hash));
        let job = jobs::start_job(GenerationJob::NewBase, work, cx);
        NewBaseStage::Verifying { job, block_hashes, block_list_sender }
    }

    /// The job of this base has ended. `elected`: the record of its generation, which exists only after the pack.
    pub fn on_job_done(
        self,
        done: JobDone,
        elected: Option<&GenerationRecord>,
        cx: &mut Context,
    ) -> BaseStepOutcome {
        match (self, done.result) {
            (NewBaseStage::Building { job }, Ok(JobOutcome::Built(built))) => {
                BaseStepOutcome::Pending(NewBaseStage::Built {
                    file: temporary_base_name(job),
                    built,
                })
            }
            (NewBaseStage::Building { .. }, Err(JobError::BuildsDiffer)) => {
                BaseStepOutcome::Wrong { is_fault_of_disk: false }
            }
            (NewBaseStage::Building { .. }, Err(error)) if is_output_corrupt(&error) => {
                BaseStepOutcome::Wrong { is_fault_of_disk: true }
            }
            (NewBaseStage::Building { .. }, Err(error)) if done.has_hit_damaged_block => {
                BaseStepOutcome::Damaged(error)
            }
            (NewBaseStage::Opening { removed_oids, .. }, result) => {
                match check_opened_base(result, elected) {
                    Ok(shelf) => BaseStepOutcome::Open { shelf, removed_oids: Some(removed_oids) },
                    Err(why) => BaseStepOutcome::Failed { why, lister: None },
                }
            }
            (NewBaseStage::Verifying { block_hashes, block_list_sender, .. }, result) => {
                let block_hashes = Some(block_hashes).filter(|blocks| !blocks.is_empty());
                match check_opened_base(result, elected) {
                    Ok(mut shelf) => {
                        let &GenerationRecord { number, base_hash, .. } =
                            elected.expect("only elected generations are fetched");
                        let from = partial_name(number, base_hash);
                        let (task, name) = give_name(from, number, base_hash, block_hashes, cx);
                        shelf.set_name(&name);
                        BaseStepOutcome::Pending(NewBaseStage::NamingFetched { task, shelf })
                    }
                    Err(why) => BaseStepOutcome::Failed {
                        why,
                        lister: block_hashes.and(Some(block_list_sender)),
                    },
                }
            }
            (_, Err(error)) => BaseStepOutcome::Failed { why: error.into(), lister: None },
            (base, Ok(_)) => BaseStepOutcome::Pending(base),
        }
    }

    /// Gives the built base its final name, now that it is known to be the agreed one.
    pub fn rename_agreed_base(
        file: String,
        built: FinishedBase,
        generation: Generation,
        cx: &mut Context,
    ) -> NewBaseStage {
        let (task, name) = give_name(file, generation, built.base_hash, built.blocks, cx);
        NewBaseStage::Naming { task, name, removed_oids: built.removed }
    }

    /// The disk has renamed a file. The rename is recognised by its task number, not by the name: a slow disk may only
    /// now have renamed an earlier file to the same name, and will remove that file next.
    pub fn on_renamed(self, done: u64, cx: &mut Context) -> BaseStepOutcome {
        match self {
            NewBaseStage::Naming { task, name, removed_oids } if task == done => {
                let job = jobs::start_job(GenerationJob::NewBase, Job::Open(name.clone()), cx);
                BaseStepOutcome::Pending(NewBaseStage::Opening { job, name, removed_oids })
            }
            NewBaseStage::NamingFetched { task, shelf } if task == done => {
                BaseStepOutcome::Open { shelf, removed_oids: None }
            }
            other => BaseStepOutcome::Pending(other),
        }
    }

    pub fn running_job(&self) -> Option<u64> {
        match self {
            NewBaseStage::Building { job }
            | NewBaseStage::Opening { job, .. }
            | NewBaseStage::Verifying { job, .. } => Some(*job),
            NewBaseStage::Built { .. }
            | NewBaseStage::Naming { .. }
            | NewBaseStage::NamingFetched { .. } => None,
        }
    }

    /// The base is not needed any more: ends its job and removes its file.
    pub fn cancel(self, cx: &mut Context) {
        if let Some(job) = self.running_job() {
            jobs::cancel_job(job, cx);
        }
        match self {
            // The job removes its unfinished file.
            NewBaseStage::Building { .. } => {}
            // A later fetch continues with this file, or removes it.
            NewBaseStage::Verifying { .. } => {}
            NewBaseStage::NamingFetched { shelf, .. } => {
                local_file::remove_files(vec![shelf.name().to_owned()], cx)
            }
            NewBaseStage::Built { file: name, .. }
            | NewBaseStage::Naming { name, .. }
            | NewBaseStage::Opening { name, .. } => local_file::remove_files(vec![name], cx),
        }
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
    NotOpened,
    #[error(transparent)]
    Job(#[from] JobError),
}

impl BaseDefect {
    /// The failed operation on the new file, if that is the cause of the defect. The node's other files are then fine.
    pub fn output_file_error(&self) -> Option<(&str, &std::io::Error)> {
        match self {
            BaseDefect::Job(
                JobError::Disk(DiskError::Io { verb, name, source })
                | JobError::Shelf(ShelfError::Io(DiskError::Io { verb, name, source })),
            ) if is_output_file(name) => Some((verb, source)),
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
    path.rsplit('/').next().is_some_and(super::is_building)
}

fn is_output_corrupt(error: &JobError) -> bool {
    match error {
        JobError::Disk(DiskError::Rot { name, .. })
        | JobError::Shelf(ShelfError::Io(DiskError::Rot { name, .. })) => is_output_file(name),
        _ => false,
    }
}

/// Returns the opened base, or an error if a different base was elected.
fn check_opened_base(
    result: JobResult,
    elected: Option<&GenerationRecord>,
) -> Result<Box<Shelf>, BaseDefect> {
    let JobOutcome::Opened(opened) = result? else { return Err(BaseDefect::NotOpened) };
    let found = opened.shelf.base_hash();
    match elected.map(|record| record.base_hash) {
        Some(wanted) if opened.torn.is_some() || found != wanted => {
            Err(BaseDefect::Other { found, wanted })
        }
        _ => Ok(Box::new(opened.shelf)),
    }
}

/// Gives a base its final name, and keeps the list of its blocks. Returns the disk task and the name.
fn give_name(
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
    (cx.queue_task(DiskTaskPurpose::BaseNamed, DiskTask::Rename { from, to: name.clone() }), name)
}
