//! Serves this node's files to tools that copy them, such as `packmaster replicate`.
//!
//! A list of files is given only when the current file has every commit that was acknowledged before the request
//! (`confirm`). Of that file, tools see only what is committed, so that a copy never has transactions that are cut off
//! later. A tool that allows a stale copy gets all that this node holds, at once. Tools also get the files in
//! `orphans/`, which keep what was cut off. Jobs read the files, at the rate of all jobs.
//!
//! A node that lags says so, with the time left (`lag`), and a tool may wait for it (`requests`).
//!
//! A read keeps its generation on the disk for a while (`state::readers`).

use std::collections::BTreeMap;

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{
    AdminReply, AdminRequest, LOCATED_OIDS_MAX, ListFiles, LocateObjects, OfferedFile, Outcome,
    ReadFile, STALE_FILE,
};
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use crate::admin::{done_reply, refusal};
use crate::control::Refusal;
use crate::datadir::orphans::ORPHANS_DIRECTORY;
use crate::delays::KEPT_FOR_READER_MS;
use crate::node::state::readers::RemovalCause;
use crate::node::state::{
    Context, FETCH_BYTES_MAX, JobPurpose, ServedFile, VisibleExtent, jobs, local_file,
};
use crate::pack::blocks::ReadBlockJob;
use crate::pack::{Job, JobOutcome, JobResult};
use crate::policy::catch_up::CatchUp;
use crate::replication::requests::ReplyEnvelope;
use crate::shelf::LocateJob;
use crate::storage::DiskError;
use crate::types::{Generation, NodeId, Oid, Seq};

mod confirm;
mod lag;
mod list;
mod requests;

pub use confirm::is_confirmation_id;
use requests::ListRequests;

/// Greatest number of concurrent reads for all tools.
const CONCURRENT_READS_MAX: usize = 64;
/// How many of the files that were kept aside are listed.
const LISTED_ORPHANS_MAX: usize = 1000;
/// A read of at most this many bytes only compares a chain, and keeps no older file. The rotation of backups does that
/// in every run, so frequent backups would keep all generations.
const CHAIN_CHECK_BYTES_MAX: u32 = 256;

/// Returns the files that tools may copy, newest generation first, or why there are none.
pub type Files<'a> = &'a dyn Fn(VisibleExtent, &Context) -> Result<Vec<ServedFile>, Refusal>;

/// The requests of tools that are not answered yet.
#[derive(Default, Serialize, Deserialize)]
pub struct FileCopyServer {
    requests_by_read_job: BTreeMap<u64, PendingRead>,
    lists: ListRequests,
}

#[derive(Serialize, Deserialize)]
struct PendingRead {
    /// The shell's number of the request, and the tool's.
    reply_handle: u64,
    request_id: u64,
    /// None unless it reads a data file.
    generation: Option<Generation>,
}

fn list_orphan_files(cx: &Context) -> Result<Vec<OfferedFile>, DiskError> {
    let disk = &cx.setup.disk;
    let mut names = disk.list()?;
    names.retain(|name| name.starts_with(ORPHANS_DIRECTORY));
    let last = names.split_off(names.len().saturating_sub(LISTED_ORPHANS_MAX));
    let offered = |name: String| {
        let len = disk.open(&name)?.len()?;
        Ok(OfferedFile { name, len, ..OfferedFile::default() })
    };
    last.into_iter().map(offered).collect()
}

impl FileCopyServer {
    /// Handles a request of a copying tool; None if the request is of another kind. A list is answered when it is
    /// confirmed, and a read when its job has ended.
    pub fn on_copy_request(
        &mut self,
        request: u64,
        message: &AdminRequest,
        files: Files<'_>,
        cx: &mut Context,
    ) -> Option<()> {
        let id = message.id;
        let reply = match &message.verb {
            Some(Verb::ListFiles(ListFiles { orphans: true, .. })) => match list_orphan_files(cx) {
                Ok(files) => AdminReply { files, ..empty_success_reply(id) },
                Err(error) => refusal(id, error.to_string()),
            },
            Some(Verb::ListFiles(ListFiles { allow_stale: true, .. })) => {
                file_list_reply(id, VisibleExtent::Held, files, cx)
            }
            Some(Verb::ListFiles(list)) => match self.lists.add(request, id, list.ticket, cx) {
                Ok(()) => return Some(()),
                Err(why) => ask_elsewhere_reply(id, why.0),
            },
            Some(Verb::ReadFile(read)) => match self.plan_read_job(read, files, cx) {
                Ok(work) => {
                    let generation = read.orphan.is_empty().then(|| generation_to_read(read));
                    let keeps_file = |generation: &Generation| {
                        read.len > CHAIN_CHECK_BYTES_MAX || *generation == cx.file.generation()
                    };
                    if let Some(generation) = generation.filter(keeps_file) {
                        cx.readers.record_read(generation, cx.now);
                    }
                    let job = jobs::start_job(JobPurpose::Copy, Job::Read(work), cx);
                    let pending = PendingRead { reply_handle: request, request_id: id, generation };
                    self.requests_by_read_job.insert(job, pending);
                    return Some(());
                }
                Err(why) => ask_elsewhere_reply(id, why.0),
            },
            Some(Verb::LocateObjects(wanted)) => match self.plan_locate_job(wanted, cx) {
                Some(work) => {
                    let job = jobs::start_job(JobPurpose::Copy, Job::Locate(Box::new(work)), cx);
                    let pending =
                        PendingRead { reply_handle: request, request_id: id, generation: None };
                    self.requests_by_read_job.insert(job, pending);
                    return Some(());
                }
                None => refusal(id, "the index does not have that state"),
            },
            // These verbs are not needed for a node's files, and get an empty answer: the chains verify the files
            // without a hash, and tools poll for changes themselves.
            Some(Verb::HashFile(_) | Verb::WaitFiles(_)) => empty_success_reply(id),
            _ => return None,
        };
        cx.answer_request(request, reply);
        Some(())
    }

    // ---- lists ----

    pub fn has_list_requests(&self) -> bool {
        self.lists.is_any_pending()
    }

    /// Answers the requests for lists that are confirmed or have waited long enough. `own` is this node's value.
    pub fn poll_list_requests(&mut self, own: CatchUp, files: Files<'_>, cx: &mut Context) {
        self.lists.poll(own, files, cx);
    }

    /// A node has reported where its file ends.
    pub fn on_probe_reply(&mut self, from: NodeId, reply: &pb::ProbeReply) {
        for confirmation in self.lists.confirmations() {
            confirmation.on_probe_reply(from, reply);
        }
    }

    /// A master has answered a sync.
    pub fn on_master_reply(&mut self, from: NodeId, reply: &ReplyEnvelope, cx: &mut Context) {
        for confirmation in self.lists.confirmations() {
            confirmation.on_sync_reply(from, reply, cx);
        }
    }

    // ---- reads ----

    fn plan_read_job(
        &self,
        read: &ReadFile,
        files: Files<'_>,
        cx: &Context,
    ) -> Result<ReadBlockJob, Refusal> {
        if self.requests_by_read_job.len() >= CONCURRENT_READS_MAX {
            return Err(too_many_copies_refusal(cx));
        }
        let (file_name, len) = match read.orphan.as_str() {
            "" => {
                let is_stale = read.file & STALE_FILE != 0;
                let extent = if is_stale { VisibleExtent::Held } else { VisibleExtent::Committed };
                let mut given = files(extent, cx)?.into_iter();
                let file = given.find(|file| file.id() == read.file & !STALE_FILE);
                let file = file.ok_or_else(|| why_file_is_gone(generation_to_read(read), cx))?;
                (file.name, file.visible_bytes)
            }
            orphan if orphan.starts_with(ORPHANS_DIRECTORY) => {
                let len = cx.setup.disk.open(orphan).and_then(|file| file.len());
                (orphan.to_owned(), len.map_err(|error| error.to_string())?)
            }
            other => return Err(format!("{other} is not an orphan file").into()),
        };
        let len = len.saturating_sub(read.offset).min(read.len.min(FETCH_BYTES_MAX).into());
        match len {
            0 => Err(format!("there is no committed data at offset {}", read.offset).into()),
            len => Ok(ReadBlockJob { file_name, offset: read.offset, len }),
        }
    }

    fn plan_locate_job(&self, wanted: &LocateObjects, cx: &Context) -> Option<LocateJob> {
        let (shelf, seq) = (cx.file.shelf(), Seq(wanted.seq));
        let has_state = wanted.generation == cx.file.generation().0
            && local_file::has_elected_file(cx)
            && seq <= cx.file.committed().min(shelf.indexed())
            && shelf.end_of(seq) == Some(wanted.end_offset);
        let has_room = self.requests_by_read_job.len() < CONCURRENT_READS_MAX
            && wanted.oids.len() <= LOCATED_OIDS_MAX;
        let oids = (has_state && has_room)
            .then(|| Vec::from_iter(wanted.oids.iter().copied().map(Oid)))?;
        shelf.locate_at(wanted.end_offset, &oids)
    }

    pub fn on_read_job_done(&mut self, job: u64, result: JobResult, cx: &mut Context) {
        let Some(pending) = self.requests_by_read_job.remove(&job) else { return };
        let PendingRead { reply_handle: request, request_id: id, generation } = pending;
        let removed = generation.filter(|number| cx.readers.removal_cause(*number).is_some());
        let reply = match result {
            Ok(JobOutcome::Read(data)) => AdminReply { data, ..empty_success_reply(id) },
            Ok(_) => ask_elsewhere_reply(id, "the read had another result".to_owned()),
            Err(error) => {
                let why = removed.map(|generation| why_file_is_gone(generation, cx));
                ask_elsewhere_reply(id, why.unwrap_or_else(|| error.to_string()))
            }
        };
        cx.answer_request(request, reply);
    }
}

fn generation_to_read(read: &ReadFile) -> Generation {
    Generation(u64::from(read.file & !STALE_FILE))
}

/// Tells a tool why it has lost its file, and what prevents that next time. The tool decides whether to start again.
fn why_file_is_gone(generation: Generation, cx: &Context) -> String {
    let name = &cx.setup.me.name;
    let minutes = KEPT_FOR_READER_MS / 60_000;
    let why = match cx.readers.removal_cause(generation) {
        Some(RemovalCause::Space) => format!(
            "{name} has removed that older file because it needed the disk space. To prevent this, enlarge its disk, \
             or copy from a node with more free space"
        ),
        Some(RemovalCause::Limit) => format!(
            "the older files of {name} have exceeded the setting keep.bytes. To prevent this, raise that limit, or \
             remove it with `packmaster ctl config set keep.bytes 0`"
        ),
        Some(RemovalCause::Idle) => format!(
            "{name} has removed that older file because nothing had read it for {minutes} minutes. To allow longer \
             pauses, keep older files for a time, as with `packmaster ctl config set keep.age 1day`"
        ),
        None => "a pack or a restore has replaced it".to_owned(),
    };
    format!("generation {generation} is gone: {why}")
}

fn empty_success_reply(id: u64) -> AdminReply {
    done_reply(id, String::new(), Vec::new())
}

fn file_list_reply(id: u64, extent: VisibleExtent, files: Files<'_>, cx: &Context) -> AdminReply {
    match files(extent, cx) {
        Ok(given) => list::list_files_reply(id, &given, extent, cx),
        Err(why) => ask_elsewhere_reply(id, why.0),
    }
}

fn too_many_copies_refusal(cx: &Context) -> Refusal {
    format!("too many copies of the files of {} are in progress: try again", cx.setup.me.name)
        .into()
}

/// Refuses a request that another node could answer, or that this node could answer later.
fn ask_elsewhere_reply(id: u64, why: String) -> AdminReply {
    AdminReply { outcome: Outcome::Elsewhere.into(), ..refusal(id, why) }
}

#[cfg(test)]
mod tests;
