//! Sends blocks to another node whose copies of them are damaged.
//!
//! This node only sends bytes that are certainly right: they are checked when they are read. They are also the bytes
//! that the other node needs, since a committed transaction at or after them has the same chain in both files. Jobs
//! read them, a few at a time.

use std::collections::BTreeMap;

use bytes::Bytes;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use crate::node::handlers::repair::BlockRepair;
use crate::node::state::{Context, HandlerResult, JobPurpose, jobs, local_file, refuse};
use crate::pack::blocks::ReadBlockJob;
use crate::pack::{Job, JobOutcome, JobResult};
use crate::replication::wire::{self, WireError};
use crate::shelf::ShelfError;
use crate::types::{NodeId, Seq, Tip};

pub const REPAIR_REPLY_BYTES_MAX: u64 = 64 << 10;
/// Number of reads for other nodes that run at once. Further requests are answered with "busy", and are repeated.
const CONCURRENT_READS_MAX: usize = 2;

/// The reads in progress, by job: the node that asked, and the answer without its data.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct BlockServer {
    replies_by_read_job: BTreeMap<u64, (NodeId, pb::RepairReply)>,
}

/// Why this node cannot send the bytes. The texts go to the other node, whose status shows them after this node's name.
#[derive(Debug, thiserror::Error)]
enum ServeRefusal {
    #[error("the offset is too large")]
    Offset,
    #[error("it lacks the file of generation {0}")]
    NoFile(u64),
    #[error("these bytes are not all in the base")]
    AfterBase,
    #[error(transparent)]
    Anchor(#[from] WireError),
    #[error("it does not know that seq {0} is committed")]
    Uncommitted(Seq),
    #[error("its file has another transaction than {0}")]
    OtherHistory(Tip),
    #[error("it can't read its own file: {0}")]
    Unread(#[from] ShelfError),
}

/// Checks that this node can serve the request, and returns the name of the file to read from.
fn may_serve_blocks(request: &pb::RepairRequest, cx: &mut Context) -> Result<String, ServeRefusal> {
    let end = request.offset.checked_add(request.len.into()).ok_or(ServeRefusal::Offset)?;
    let shelf = local_file::servable_file_with_base(request.generation, &request.base_hash, cx)
        .ok_or(ServeRefusal::NoFile(request.generation))?;
    let name = shelf.name().to_string();
    let Some(anchor) = &request.anchor else {
        return if end <= shelf.base_end() { Ok(name) } else { Err(ServeRefusal::AfterBase) };
    };
    let anchor = wire::decode_tip("anchor", Some(anchor))?;
    if anchor.offset < end || anchor.seq > cx.file.committed() {
        return Err(ServeRefusal::Uncommitted(anchor.seq));
    }
    if shelf.has_tip(&anchor)? { Ok(name) } else { Err(ServeRefusal::OtherHistory(anchor)) }
}

impl BlockRepair {
    /// A peer asks for bytes to repair its own file.
    pub fn on_repair_request(
        &mut self,
        from: NodeId,
        request: pb::RepairRequest,
        cx: &mut Context,
    ) -> HandlerResult {
        let pb::RepairRequest { id, offset, .. } = request;
        let mut reply = pb::RepairReply { id, offset, ..Default::default() };
        let len = u64::from(request.len);
        if len == 0 || len > REPAIR_REPLY_BYTES_MAX {
            return refuse(format!("repair: {len} bytes in one request"));
        }
        match may_serve_blocks(&request, cx) {
            Ok(file_name) if self.block_server.replies_by_read_job.len() < CONCURRENT_READS_MAX => {
                let read = Job::Read(ReadBlockJob { file_name, offset, len });
                let job = jobs::start_job(JobPurpose::ServeBlocks, read, cx);
                self.block_server.replies_by_read_job.insert(job, (from, reply));
                return Ok(());
            }
            Ok(_) => {
                reply.refused = "it is busy".into();
                reply.busy = true;
            }
            Err(why) => reply.refused = why.to_string(),
        }
        cx.send(from, Kind::RepairReply(reply));
        Ok(())
    }

    pub fn on_blocks_read(&mut self, job: u64, result: JobResult, cx: &mut Context) {
        let replies = &mut self.block_server.replies_by_read_job;
        let Some((to, mut reply)) = replies.remove(&job) else { return };
        match result {
            Ok(JobOutcome::Read(bytes)) => reply.data = bytes,
            Ok(_) => reply.data = Bytes::new(),
            Err(error) => reply.refused = format!("it can't read its own file: {error}"),
        }
        cx.send(to, Kind::RepairReply(reply));
    }
}
