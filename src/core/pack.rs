//! Packing: builds a new base without the objects that the root does not reach.
//!
//! A pack is a pure function of a verified file and two of its seqs, P and F, so that all nodes write the same bytes. A
//! pack at (P, F) *keeps* the objects that the root reaches as of P, those that transactions in (P, F] stored or
//! referred to, and everything that these reach as of F. All other objects that exist as of F are *dead*. References to
//! objects that do not exist are ignored.
//!
//! The new base contains the kept objects as of F, the offset map and the seal. First come the objects that the root
//! reaches as of F, in the order of stock Durus 4.3: from oid 0 on, always the smallest known oid that is not visited
//! yet. The others follow in ascending order. With P = F and without the seal, the file is byte for byte what stock
//! Durus writes.
//!
//! A job reads the file from its beginning and verifies it on the way. It uses the index of an open file only to get
//! past damage (`skip_damage`). The file may grow in the meantime. A job works in bounded steps, so that it can be
//! slowed down and cancelled.
//!
//! A node passes over the bytes as follows. Each read is checked against the CRC of its blocks.
//!
//! | pass | reads | computes SHA-1 of | why |
//! | --- | --- | --- | --- |
//! | scan, in the master's mark and in each build | the file | the transactions after its base | finds the offsets |
//! | walk, in the mark; in a build only if F is after P | kept records | | finds the dead objects |
//! | walk and write | kept records | | the order depends on the references |
//! | read back | the new base | all of it, and each block | compares it with its source, and with other nodes |
//! | open | the new base | | finds its objects |
//! | re-chain | the transactions after F | each of them, twice | verifies the old chain, and computes the new one |
//!
//! A walk looks each reference up once, and each kept object once more. The scan hashes the base too, if no checksums
//! vouch for it.
//!
//! This module does not decide when a pack starts, or what happens to its result.

pub mod blocks;
mod build;
pub mod layout;
mod mark;
mod output;
mod pace;
mod read_back;
mod rechain;
mod skip_damage;
mod verify_blocks;
mod walk;

use std::sync::Arc;

pub use blocks::{BLOCK_BYTES, BaseBlockHashes};
pub use build::BuildBaseJob;
pub(crate) use build::RestoreBuildParams;
use bytes::Bytes;
pub use mark::MarkJob;
pub(crate) use mark::MarkResult;
pub(crate) use pace::Chase;
use pace::FREE_GAIN_FACTOR;
pub use pace::JobRateLimiter;
pub(crate) use rechain::{RECHAIN_IO_FACTOR, RechainPass};
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};
pub(crate) use verify_blocks::{BlockVerdict, BlockVerifier, HashCheckPlan};

use crate::shelf::damage::reconstruct;
use crate::shelf::{
    DamageReportingError, FileChainVerifier, IndexWriter, LocateJob, NewlySavedIndex, OpenedShelf,
    ShelfError, ShelfLoader, VerifySummary, blocks_covering,
};
use crate::storage::{Disk, DiskError};
use crate::types::{Chain, Generation, Oid, Seq, Tip};

/// Bytes that a step reads or writes, approximately. A node offers the processor to other threads after each step.
const STEP_BYTES: u64 = 128 << 10;
const OBJECTS_PER_STEP_MAX: u32 = 1000;
/// Bytes that a step hashes on two threads. With fewer, starting the thread costs about as much as it saves.
const TWO_THREAD_STEP_BYTES: u64 = 1 << 20;

/// Runs two pieces of work at the same time, and returns when both are done.
type RunBoth = fn(&mut (dyn FnMut() + Send), &mut dyn FnMut());

/// Long work on files, to be called in steps until it is done. A caller that stops before that, or after an error, must
/// call `abandon`, because an unfinished file should not use space on a disk that may be full.
pub enum Job {
    /// Finds the kept and the dead objects.
    Mark(MarkJob),
    /// Writes a new base, or appends to it what was committed meanwhile.
    Build(BuildBaseJob),
    /// Opens and verifies the shelf file with this name.
    Open(String),
    /// `Open` after its first step.
    Opening(Box<ShelfLoader>),
    /// Hashes the blocks of a base.
    List(blocks::HashBlocksJob),
    /// Finds the valid blocks of an unfinished copy of a base.
    Check(blocks::CheckCopyJob),
    /// Reads bytes for another node.
    Read(blocks::ReadBlockJob),
    /// Finds the records of objects for a tool.
    Locate(Box<LocateJob>),
    /// Verifies a file that is in use.
    Verify {
        /// The file, and how far it is verified.
        verify: Box<FileChainVerifier>,
        /// Whether the rate limit for scrubs applies.
        paced: bool,
    },
    /// Checks bytes against agreed hashes.
    VerifyBlocks(Box<BlockVerifier>),
    /// One part of the reconstruction of a damaged file from other damaged copies.
    Reconstruct(Box<reconstruct::ReconstructJob>),
    /// Saves the index of a file that is in use.
    Index(Box<IndexWriter>),
}

/// Greatest rates of jobs in bytes per second, read and written; 0: unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct JobRateLimits {
    /// The limit for each job except scrubs.
    pub jobs: u64,
    /// The limit for a regular scrub. A scrub that other work waits for gets the limit for jobs.
    pub scrub: u64,
}

/// The result of one step.
pub enum JobStepResult {
    /// The job is not done. `permille` is an estimate for people.
    More {
        /// From 0 to 1000.
        permille: u32,
    },
    /// The job has ended, and needs no further step.
    Done(JobOutcome),
}

/// The result of a job.
#[derive(Serialize, Deserialize)]
pub enum JobOutcome {
    /// The result of [`Job::Mark`].
    Marked(MarkResult),
    /// The result of [`Job::Build`].
    Built(FinishedBase),
    /// The result of [`Job::Open`], and of a [`Job::Build`] that has appended to a base.
    Opened(Box<OpenedShelf>),
    /// The result of [`Job::List`].
    Listed(BaseBlockHashes),
    /// The result of [`Job::Check`].
    Checked(blocks::CopyCheckResult),
    /// The result of [`Job::Read`] and [`Job::Locate`].
    Read(Bytes),
    /// The result of [`Job::Verify`].
    Verified(VerifySummary),
    /// The result of [`Job::VerifyBlocks`].
    BlocksVerified(BlockVerdict),
    /// The result of [`Job::Reconstruct`].
    Reconstructed(reconstruct::ReconstructOutcome),
    /// The result of [`Job::Index`].
    Indexed(Box<NewlySavedIndex>),
}

pub(crate) type JobResult = Result<JobOutcome, JobError>;

/// A new base, complete and durable under its temporary name.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FinishedBase {
    /// The generation that begins with this base.
    pub generation: Generation,
    /// Chain of the seal.
    pub base_hash: Chain,
    /// Length of the file: base, offset map and seal.
    pub base_len: u64,
    /// The hashes of its blocks, if requested.
    pub blocks: Option<Arc<BaseBlockHashes>>,
    /// The tip after the seal.
    pub tip: Tip,
    /// Objects that existed as of F and are not in the base.
    pub removed: RoaringTreemap,
}

impl DamageReportingError for JobError {
    fn blocks(&self) -> Vec<u64> {
        match self {
            JobError::Changed { offset, .. } => blocks_covering(*offset, offset + 1).collect(),
            JobError::Shelf(error) => error.blocks(),
            JobError::Disk(error) => error.blocks(),
            _ => Vec::new(),
        }
    }

    fn doubted(&self) -> Option<&str> {
        match self {
            JobError::Changed { name, .. } => Some(name),
            JobError::Shelf(error) => error.doubted(),
            JobError::Disk(error) => error.doubted(),
            _ => None,
        }
    }
}

/// Why a job has failed.
#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
pub enum JobError {
    /// The database has no root object, so there is nothing to mark from.
    #[error(
        "there is no root object as of seq {p}: nothing can be packed before a client has committed one"
    )]
    NoRoot {
        /// The transaction at which the root was looked up.
        p: Seq,
    },
    /// The file lacks a transaction that the job needs.
    #[error("{name} has no seq {wanted}")]
    NoSuchSeq {
        /// The file that the job reads.
        name: String,
        /// The seq of the missing transaction.
        wanted: Seq,
    },
    /// The bytes of a record have changed since the file was verified.
    #[error(
        "the record of oid {oid} at offset {offset} of {name} has changed since the file was verified"
    )]
    Changed {
        /// The file that the job reads.
        name: String,
        /// The record's object.
        oid: Oid,
        /// The record's offset in the file, in bytes.
        offset: u64,
    },
    /// A pack needs a record that is damaged, or that cannot be distinguished from the damage beside it.
    #[error("the newest version of oid {oid} is in a damaged block of {name}, and is still in use")]
    Lost {
        /// The file that the job reads.
        name: String,
        /// The record's object.
        oid: Oid,
    },
    /// The file has more damaged blocks than a pack can skip.
    #[error("{blocks} blocks of {name} are damaged, more than a pack can examine")]
    TooDamaged {
        /// The file that the job reads.
        name: String,
        /// The number of damaged blocks.
        blocks: u64,
    },
    /// The oids are too sparse for an offset map.
    #[error(
        "the offset map of {name} would need a slot for every oid up to {oid}; \
         renumber the objects with stock Durus (db_renumber.py) first"
    )]
    MapTooLarge {
        /// The file that the job reads.
        name: String,
        /// The oid up to which slots would be needed.
        oid: Oid,
    },
    /// The file is not a valid shelf.
    #[error(transparent)]
    Shelf(#[from] ShelfError),
    /// Reading or writing has failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The base that was read back is not what its source gives.
    #[error(
        "the new file differs from the records that it was built from, so it was discarded. The disk or memory of this \
         host is probably faulty: check or replace it"
    )]
    BuildsDiffer,
}

impl Job {
    /// Works for about 128 KiB or 1,000 objects. Must not be called again after `JobStepResult::Done` or an error.
    pub fn step(&mut self, disk: &dyn Disk) -> Result<JobStepResult, JobError> {
        match self {
            Job::Mark(mark) => mark.step(disk),
            Job::Build(build) => build.step(disk, None),
            Job::Open(name) => {
                *self =
                    Job::Opening(Box::new(ShelfLoader::new(disk, name)?.relying_on_checksums()));
                Ok(JobStepResult::More { permille: 0 })
            }
            Job::Opening(loader) => Ok(match loader.step(STEP_BYTES)? {
                Some(opened) => JobStepResult::Done(JobOutcome::Opened(Box::new(opened))),
                None => JobStepResult::More { permille: loader.progress_permille() },
            }),
            Job::List(list) => list.step(disk),
            Job::Check(check) => check.step(disk),
            Job::Read(read) => read.step(disk),
            Job::Locate(locate) => Ok(match locate.step()? {
                Some(offsets) => JobStepResult::Done(JobOutcome::Read(offsets)),
                None => JobStepResult::More { permille: 0 },
            }),
            Job::Verify { verify, .. } => Ok(match verify.step(disk, STEP_BYTES)? {
                Some(verified) => JobStepResult::Done(JobOutcome::Verified(verified)),
                None => JobStepResult::More { permille: verify.permille() },
            }),
            Job::VerifyBlocks(verifier) => verifier.step(disk),
            Job::Index(indexing) => Ok(match indexing.step(disk, STEP_BYTES)? {
                Some(saved) => JobStepResult::Done(JobOutcome::Indexed(Box::new(saved))),
                None => JobStepResult::More { permille: indexing.permille() },
            }),
            Job::Reconstruct(work) => Ok(match work.step(disk)? {
                Some(done) => JobStepResult::Done(JobOutcome::Reconstructed(done)),
                None => JobStepResult::More { permille: 0 },
            }),
        }
    }

    /// Like `step`, for a caller that has a processor to spare. A build then computes its two hashes side by side, in
    /// longer steps. The result is the same.
    pub fn step_on_two_threads(
        &mut self,
        disk: &dyn Disk,
        run_both: RunBoth,
    ) -> Result<JobStepResult, JobError> {
        match self {
            Job::Build(build) => build.step(disk, Some(run_both)),
            _ => self.step(disk),
        }
    }

    /// The rate that applies to this job.
    pub fn rate(&self, rates: &JobRateLimits) -> u64 {
        match self {
            Job::Verify { paced: true, .. } => rates.scrub,
            _ => rates.jobs,
        }
    }

    /// Bytes read and written so far.
    pub fn moved(&self) -> u64 {
        match self {
            Job::Mark(mark) => mark.bytes_read(),
            Job::Build(build) => build.bytes_read_and_written(),
            Job::Opening(loader) => loader.bytes_read(),
            Job::Verify { verify, .. } => verify.moved(),
            Job::VerifyBlocks(verifier) => verifier.bytes_read(),
            Job::Index(indexing) => indexing.moved(),
            _ => 0,
        }
    }

    /// The part of `moved` that counts against the rate. What clients add meanwhile allows a job more (`pace`).
    pub fn paced_bytes(&self) -> u64 {
        match self {
            _ if mutant!(ChaseKeepsToRate) => self.moved(),
            Job::Mark(mark) => mark.paced_bytes(),
            Job::Build(build) => build.paced_bytes(),
            Job::Index(indexing) => {
                indexing.moved().saturating_sub((1 + FREE_GAIN_FACTOR) * indexing.added_bytes())
            }
            _ => self.moved(),
        }
    }

    /// Removes the unfinished file, if possible. Otherwise the next start finds it.
    pub fn abandon(self, disk: &dyn Disk) {
        if let Job::Build(build) = self {
            build.remove_output_file(disk);
        }
    }

    /// Runs to the end, for tools and tests.
    pub fn run(mut self, disk: &dyn Disk) -> Result<JobOutcome, JobError> {
        loop {
            if let JobStepResult::Done(outcome) = self.step(disk)? {
                return Ok(outcome);
            }
        }
    }
}

/// The fraction `part / whole`, scaled to the range from `from` to `to`.
fn scale_progress(from: u32, to: u32, part: u64, whole: u64) -> u32 {
    let share = (part.min(whole) as f64) / (whole.max(1) as f64);
    from + (f64::from(to - from) * share) as u32
}

#[cfg(test)]
mod tests;
