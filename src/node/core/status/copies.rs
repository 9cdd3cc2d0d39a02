//! Serves this node's files to tools that copy them, such as `packmaster replicate`.
//!
//! Of the current generation, tools only see what is committed, so that a copy never has transactions that are cut off
//! later. They also get the files in `orphans/`, which keep what was cut off. Jobs read the files, at the rate of all
//! jobs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::admin::{done_reply, refusal};
use crate::control::Refusal;
use crate::node::core::FETCH_BYTES_MAX;
use crate::node::core::context::Context;
use crate::node::core::jobs::JobPurpose;
use crate::node::core::local_file::served::Given;
use crate::pack::blocks::Read;
use crate::pack::{Job, JobError, JobOutcome};
use crate::proto::admin::admin_request::Verb;
use crate::proto::admin::{AdminReply, AdminRequest, ListFiles, OfferedFile, Outcome, ReadFile};
use crate::storage::DiskError;

/// Number of reads for all tools that run at once.
const READS_MAX: usize = 64;
/// Prefix of the names of files that were kept aside, and how many of them are listed.
const ORPHANS: &str = "orphans/";
const ORPHANS_MAX: usize = 1000;

/// By job: the shell's number of the request, and the tool's.
#[derive(Default, Serialize, Deserialize)]
pub struct Copies(BTreeMap<u64, (u64, u64)>);

fn offered(file: &Given, cx: &Context) -> OfferedFile {
    let Given { generation, len, .. } = file;
    let base = match *generation == cx.file.shelf.generation() {
        true => Some(cx.file.shelf.base_hash()),
        false => cx.control.generation_record(*generation).map(|record| record.base_hash),
    };
    let base = base.map_or_else(|| file.name.clone(), |base| base.to_string());
    OfferedFile {
        id: generation.0 as u32,
        name: format!("generation {generation} of {}", cx.setup.cluster),
        identity: format!("{}/{generation}/{base}", cx.setup.cluster),
        len: *len,
    }
}

/// The files that were kept aside.
fn orphans(cx: &Context) -> Result<Vec<OfferedFile>, DiskError> {
    let disk = &cx.setup.disk;
    let mut names = disk.list()?;
    names.retain(|name| name.starts_with(ORPHANS));
    let last = names.split_off(names.len().saturating_sub(ORPHANS_MAX));
    let offered = |name: String| {
        let len = disk.open(&name)?.len()?;
        Ok(OfferedFile { name, len, ..OfferedFile::default() })
    };
    last.into_iter().map(offered).collect()
}

impl Copies {
    pub fn on_copy_job(
        &mut self,
        job: u64,
        result: Result<JobOutcome, JobError>,
        cx: &mut Context,
    ) {
        let Some((request, id)) = self.0.remove(&job) else { return };
        let reply = match result {
            Ok(JobOutcome::Read(data)) => {
                AdminReply { data, ..done_reply(id, String::new(), Vec::new()) }
            }
            Ok(_) => elsewhere(id, "the read had another result".to_owned()),
            Err(error) => elsewhere(id, error.to_string()),
        };
        cx.answer_request(request, reply);
    }
}

impl Copies {
    /// Returns None if the request is not about copying. A read is answered when its job has ended.
    pub fn on_copying(
        &mut self,
        request: u64,
        message: &AdminRequest,
        given: Result<Vec<Given>, Refusal>,
        cx: &mut Context,
    ) -> Option<()> {
        let id = message.id;
        let reply = match &message.verb {
            Some(Verb::ListFiles(ListFiles { orphans: true, .. })) => match orphans(cx) {
                Ok(files) => AdminReply { files, ..done_reply(id, String::new(), Vec::new()) },
                Err(error) => refusal(id, error.to_string()),
            },
            Some(Verb::ListFiles(_)) => match given {
                Ok(given) => {
                    let files = given.iter().map(|file| offered(file, cx)).collect();
                    AdminReply { files, ..done_reply(id, String::new(), Vec::new()) }
                }
                Err(why) => elsewhere(id, why.0),
            },
            Some(Verb::ReadFile(read)) => match self.read_for_copy(read, given, cx) {
                Ok(work) => {
                    let job = cx.start_job(JobPurpose::Copy, Job::Read(work));
                    self.0.insert(job, (request, id));
                    return Some(());
                }
                Err(why) => elsewhere(id, why.0),
            },
            // These are not needed for a node's files, and get an empty answer: their chains prove them without a hash,
            // and tools ask for changes themselves.
            Some(Verb::HashFile(_) | Verb::WaitFiles(_)) => {
                done_reply(id, String::new(), Vec::new())
            }
            _ => return None,
        };
        cx.answer_request(request, reply);
        Some(())
    }

    fn read_for_copy(
        &self,
        read: &ReadFile,
        given: Result<Vec<Given>, Refusal>,
        cx: &Context,
    ) -> Result<Read, Refusal> {
        if self.0.len() >= READS_MAX {
            return Err("too many copies are being made of this node's files: ask again".into());
        }
        let (name, len) = match read.orphan.as_str() {
            "" => {
                let mut given = given?.into_iter();
                let file = given.find(|file| file.generation.0 as u32 == read.file);
                let file = file.ok_or("that generation is gone: list the files again")?;
                (file.name, file.len)
            }
            orphan if orphan.starts_with(ORPHANS) => {
                let len = cx.setup.disk.open(orphan).and_then(|file| file.len());
                (orphan.to_owned(), len.map_err(|error| error.to_string())?)
            }
            other => return Err(format!("{other} is not an orphan file").into()),
        };
        let len = len.saturating_sub(read.offset).min(read.len.min(FETCH_BYTES_MAX).into());
        match len {
            0 => {
                Err(format!("there is nothing at offset {} that is committed", read.offset).into())
            }
            len => Ok(Read { name, offset: read.offset, len }),
        }
    }
}

/// Refuses a request that another node could answer, or this one later.
fn elsewhere(id: u64, why: String) -> AdminReply {
    AdminReply { outcome: Outcome::Elsewhere.into(), ..refusal(id, why) }
}
