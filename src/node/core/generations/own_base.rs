//! A base that this node builds from its own file, for the pack in progress or for one that it has missed.
//!
//! A job builds the base. When it is known to be the agreed one, the disk gives it its final name. Then another job
//! reads it back and opens it.

use roaring::RoaringTreemap;

use crate::node::core::context::Context;
use crate::node::core::generations::{building_name, file_name};
use crate::node::core::jobs::GenerationJob;
use crate::node::core::local_file::tasks::Purpose;
use crate::pack::{Build, Built, Job};
use crate::storage::task::DiskTask;
use crate::types::{Generation, Seq};

/// How far the base has come. `Built` waits until this is known to be the agreed base. The other steps wait for a job or
/// for the disk.
pub enum OwnBase {
    Building {
        job: u64,
    },
    /// It is complete, and still has the name of its job.
    Built {
        file: String,
        built: Built,
    },
    /// The disk gives it its final name. `removed`: the objects that it does not have any more.
    Naming {
        task: u64,
        name: String,
        removed: RoaringTreemap,
    },
    Opening {
        job: u64,
        name: String,
        removed: RoaringTreemap,
    },
}

impl OwnBase {
    /// Starts to build `generation`, which a pack has sealed with P and F.
    pub fn begin(generation: Generation, p: Seq, f: Seq, cx: &mut Context) -> OwnBase {
        let job = cx.next_job();
        let file = cx.file.shelf.name().to_string();
        let build = Build::new(file, generation, p, f, building_name(job));
        let work = Job::Build(build.with_blocks(cx.setup.block_bytes));
        cx.start_job_as(job, GenerationJob::NewBase, work);
        OwnBase::Building { job }
    }

    pub fn built(job: u64, built: Built) -> OwnBase {
        OwnBase::Built { file: building_name(job), built }
    }

    /// The base that was built is the agreed one.
    pub fn agreed(file: String, built: Built, generation: Generation, cx: &mut Context) -> OwnBase {
        if let Some(blocks) = built.blocks {
            cx.keep_list(generation, built.base_hash, blocks);
        }
        let name = file_name(generation, built.base_hash);
        let rename = DiskTask::Rename { from: file, to: name.clone() };
        let task = cx.disk(Purpose::BaseNamed, rename);
        OwnBase::Naming { task, name, removed: built.removed }
    }

    /// The disk has renamed a file. It is recognised by the number of the task, not by its name: a slow disk may only
    /// now have renamed an earlier file to the same name, and will remove that one next.
    pub fn on_named(self, done: u64, cx: &mut Context) -> OwnBase {
        match self {
            OwnBase::Naming { task, name, removed } if task == done => {
                let job = cx.start_job(GenerationJob::NewBase, Job::Open(name.clone()));
                OwnBase::Opening { job, name, removed }
            }
            other => other,
        }
    }

    pub fn job(&self) -> Option<u64> {
        match self {
            OwnBase::Building { job } | OwnBase::Opening { job, .. } => Some(*job),
            OwnBase::Built { .. } | OwnBase::Naming { .. } => None,
        }
    }

    /// The base is not needed any more: ends its job and removes its file.
    pub fn cancel(self, cx: &mut Context) {
        if let Some(job) = self.job() {
            cx.cancel_job(job);
        }
        match self {
            // The job removes its unfinished file.
            OwnBase::Building { .. } => {}
            OwnBase::Built { file: name, .. }
            | OwnBase::Naming { name, .. }
            | OwnBase::Opening { name, .. } => cx.remove(vec![name]),
        }
    }
}
