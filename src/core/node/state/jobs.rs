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
    /// Compares an unfinished base with its list of blocks.
    CheckPartial,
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
    pub job: u64,
    pub result: Result<JobOutcome, JobError>,
    /// The job has failed because a block of the file is damaged. It can start again after the repair.
    pub damaged: bool,
}

/// The jobs that have neither ended nor been cancelled, by number. A process never uses a number twice.
#[derive(Default, Serialize, Deserialize)]
pub struct Jobs {
    begun: u64,
    running: BTreeMap<u64, JobPurpose>,
}

impl Jobs {
    pub fn has_begun_none(&self) -> bool {
        self.begun == 0
    }

    pub fn next_job(&mut self) -> u64 {
        self.begun += 1;
        self.begun
    }

    /// Forgets a job that has ended, and returns why it was started; None if it was cancelled.
    pub fn end_job(&mut self, job: u64) -> Option<JobPurpose> {
        self.running.remove(&job)
    }
}

/// Starts a job. Returns its number.
pub fn start_job(purpose: impl Into<JobPurpose>, work: Job, cx: &mut Context) -> u64 {
    let job = cx.jobs.next_job();
    start_job_as(job, purpose, work, cx);
    job
}

/// Like `start_job`, but with a number from `next_job`, for work that contains its own number.
pub fn start_job_as(job: u64, purpose: impl Into<JobPurpose>, work: Job, cx: &mut Context) {
    cx.jobs.running.insert(job, purpose.into());
    cx.out.push(Action::Job { job, work });
}

/// Cancels a job, which stops and removes its file. If the job has just ended, its result still arrives.
pub fn cancel_job(job: u64, cx: &mut Context) {
    cx.jobs.running.remove(&job);
    cx.out.push(Action::CancelJob { job });
}

/// Handles the errors that mean the same for every job. None if this process exits.
pub fn check_job(
    job: u64,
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
        local_file::note_finding(DamageRelevance::Needed(error.to_string()), cx);
    }
    // A read for another node starts no repair of an older file. Nodes with the same damage would ask each other
    // without end.
    let is_lent = matches!(cx.jobs.running.get(&job), Some(JobPurpose::ServeBlocks));
    let damaged = result.as_ref().err().is_some_and(|error| {
        (!is_lent || local_file::is_of_current_file(error, cx)) && local_file::doubted(error, cx)
    });
    Some(JobDone { job, result, damaged })
}
