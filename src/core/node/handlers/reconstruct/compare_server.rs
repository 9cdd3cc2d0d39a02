//! Sends another node the blocks in which this node's file differs from that node's damaged one.
//!
//! The blocks may be damaged themselves, or belong to transactions that are not committed. They are read unchecked,
//! also from what a start has put aside. The other node uses only what its own hashes prove.

use std::collections::BTreeMap;

use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use super::{FileReconstructor, start_job};
use crate::node::state::{Context, HandlerResult, jobs, refuse};
use crate::pack::{JobOutcome, JobResult};
use crate::shelf::damage::reconstruct::{COMPARED_BYTES_MAX, ReconstructJob, ReconstructOutcome};
use crate::storage::CHECK_BLOCK;
use crate::storage::set_aside::SetAsidePiece;
use crate::storage::task::generation_of;
use crate::types::{Generation, NodeId};

/// The comparisons in progress, at most one for each node.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct BlockCompareServer {
    jobs: BTreeMap<NodeId, ComparisonJob>,
}

/// The job that compares this node's file for one request.
#[derive(Serialize, Deserialize)]
struct ComparisonJob {
    job: u64,
    request_id: u64,
}

impl FileReconstructor {
    /// Another node asks which of this node's blocks have other checksums than its own.
    pub fn on_compare_request(
        &mut self,
        from: NodeId,
        request: pb::CompareRequest,
        cx: &mut Context,
    ) -> HandlerResult {
        let pb::CompareRequest { id, generation, offset, len, sums } = request;
        let fits = offset.is_multiple_of(CHECK_BLOCK)
            && len <= COMPARED_BYTES_MAX
            && sums.len() as u64 == 4 * len.div_ceil(CHECK_BLOCK);
        let end = if fits { offset.checked_add(len) } else { None };
        let Some(end) = end else {
            let count = sums.len();
            return refuse(format!("comparison: {count} bytes of checksums for {len} at {offset}"));
        };
        let layers = self.files_holding_generation(Generation(generation), cx);
        let job = start_job(ReconstructJob::Compare { layers, range: offset..end, sums }, cx);
        let comparison = ComparisonJob { job, request_id: id };
        if let Some(earlier) = self.compare_server.jobs.insert(from, comparison) {
            jobs::cancel_job(earlier.job, cx);
        }
        Ok(())
    }

    fn files_holding_generation(&self, generation: Generation, cx: &Context) -> Vec<SetAsidePiece> {
        let whole = |name: &str| SetAsidePiece { offset: 0, name: name.to_owned() };
        let open = cx.file.shelf_of(generation).filter(|shelf| !shelf.is_empty_placeholder());
        let mut layers = Vec::from_iter(open.map(|shelf| whole(shelf.name())));
        let kept = self.set_aside_file.iter().filter(|kept| kept.generation == generation);
        layers.extend(kept.flat_map(|kept| kept.layers()));
        if layers.is_empty() && generation < cx.file.generation() {
            let names = cx.setup.disk.list().unwrap_or_default();
            let older = names.iter().rfind(|name| generation_of(name) == Some(generation));
            layers.extend(older.map(|name| whole(name)));
        }
        layers
    }

    pub(super) fn send_compare_reply(&mut self, job: u64, result: JobResult, cx: &mut Context) {
        let asker = self.compare_server.jobs.iter().find(|(_, comparison)| comparison.job == job);
        let Some((&to, &ComparisonJob { request_id: id, .. })) = asker else { return };
        self.compare_server.jobs.remove(&to);
        let mut reply = pb::CompareReply { id, ..Default::default() };
        if let Ok(JobOutcome::Reconstructed(ReconstructOutcome::Compared(found))) = result {
            let block = |(offset, data)| pb::DifferingBlock { offset, data };
            reply.upto = found.upto;
            reply.blocks = found.blocks.into_iter().map(block).collect();
        }
        cx.send(to, Kind::CompareReply(reply));
    }
}
