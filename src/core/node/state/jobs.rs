//! The jobs that the core has started. The result of a job goes to the handler that its purpose names.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::node::state::{Action, Context, DamageRelevance, local_file, stop};
use crate::pack::{Job, JobError, JobOutcome};
use crate::shelf::ShelfError;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub enum JobPurpose {
    Generations(GenerationJob),
    /// Checks bytes for a repair of this node's file.
    Repair,
    /// Finds out whether damage holds only garbage.
    Examine,
    /// Reads bytes for a repair of another node's file.
    ServeBlocks,
    /// Compares or merges damaged files.
    Reconstruct,
    Scrub,
    /// Saves the index of the current file.
    Index,
    /// Reads bytes for a tool.
    Copy,
}

/// The jobs of the handler `generations`.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub enum GenerationJob {
    Mark,
    /// Builds or opens a new base, for a pack or a rebase.
    NewBase,
    /// Appends to the next file what it lacks.
    Rechain,
    /// Compares an unfinished base with its list of blocks, or opens a fetched one.
    BaseFetch,
    /// Opens an older file for other nodes.
    OpenOld,
    /// Reads or hashes blocks for other nodes.
    Serve,
}

impl From<GenerationJob> for JobPurpose {
    fn from(job: GenerationJob) -> JobPurpose {
        JobPurpose::Generations(job)
    }
}

pub struct JobDone {
    pub job_id: u64,
    pub result: Result<JobOutcome, JobError>,
    /// The job has failed because a block of the file is damaged. It can start again after the repair.
    pub has_hit_damaged_block: bool,
}

/// The jobs that have neither ended nor been cancelled, by number. A process never uses a number twice.
#[derive(Default, Serialize, Deserialize)]
pub struct Jobs {
    last_job_id: u64,
    running_purposes: BTreeMap<u64, JobPurpose>,
}

impl Jobs {
    pub fn has_never_started_a_job(&self) -> bool {
        self.last_job_id == 0
    }

    pub fn allocate_job_id(&mut self) -> u64 {
        self.last_job_id += 1;
        self.last_job_id
    }

    pub fn is_running(&self, job: u64) -> bool {
        self.running_purposes.contains_key(&job)
    }

    pub fn running(&self) -> impl Iterator<Item = (u64, JobPurpose)> {
        self.running_purposes.iter().map(|(job, purpose)| (*job, *purpose))
    }

    /// Forgets a job that has ended, and returns why it was started; None if it was cancelled.
    pub fn end_job(&mut self, job: u64) -> Option<JobPurpose> {
        self.running_purposes.remove(&job)
    }
}

/// Starts a job. Returns its number.
pub fn start_job(purpose: impl Into<JobPurpose>, work: Job, cx: &mut Context) -> u64 {
    let job = cx.jobs.allocate_job_id();
    start_job_with_id(job, purpose, work, cx);
    job
}

/// Like `start_job`, but with a number from `allocate_job_id`, for work that contains its own number.
pub fn start_job_with_id(job: u64, purpose: impl Into<JobPurpose>, work: Job, cx: &mut Context) {
    cx.jobs.running_purposes.insert(job, purpose.into());
    cx.actions.push(Action::Job { job, work });
}

/// Cancels a job, which stops and removes its file. If the job has just ended, its result still arrives.
pub fn cancel_job(job: u64, cx: &mut Context) {
    cx.jobs.running_purposes.remove(&job);
    cx.actions.push(Action::CancelJob { job });
}

/// Handles the errors that mean the same for every job. None if this process exits.
pub fn handle_common_job_errors(
    job_id: u64,
    result: Result<JobOutcome, JobError>,
    cx: &mut Context,
) -> Option<JobDone> {
    // After a failed sync, data and file names may exist in memory only. So nothing that follows could be trusted.
    if let Err(JobError::Disk(error) | JobError::Shelf(ShelfError::Io(error))) = &result
        && error.is_failed_sync()
    {
        stop::on_disk_failed(error, cx);
        return None;
    }
    // A client may have linked an object again that was garbage when the damage was examined.
    if let Err(error @ JobError::Lost { .. }) = &result {
        local_file::record_damage_relevance(DamageRelevance::Needed(error.to_string()), cx);
    }
    // A read for another node starts no repair of an older file. Nodes with the same damage would ask each other
    // without end.
    let is_lent = matches!(cx.jobs.running_purposes.get(&job_id), Some(JobPurpose::ServeBlocks));
    let has_hit_damaged_block = result.as_ref().err().is_some_and(|error| {
        (!is_lent || local_file::is_damage_in_current_file(error, cx))
            && local_file::record_damage_from_error(error, cx)
    });
    Some(JobDone { job_id, result, has_hit_damaged_block })
}
