//! One repair: the damaged blocks, the hashes that cover them, and the progress.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use super::block_server::REPAIR_REPLY_BYTES_MAX;
use crate::delays::{LENDER_BUSY_MS, REPAIR_PEER_TIMEOUT_MS};
use crate::failover::health::PeerLiveness;
use crate::node::handlers::repair::BlockRepair;
use crate::node::state::{
    Context, DiskTaskPurpose, Event, HandlerResult, JobPurpose, RepairBlocker, jobs, local_file,
    refuse,
};
use crate::pack::blocks::PartialHashList;
use crate::pack::{BlockVerdict, BlockVerifier, HashCheckPlan, Job, JobOutcome, JobResult};
use crate::policy::disk_space::needed_for_extra_file;
use crate::replication::wire;
use crate::shelf::blocks_covering;
use crate::storage::block_repair::{BlockPatch, RepairOutcome};
use crate::storage::task::{DiskTask, DiskTaskResult};
use crate::storage::{CHECK_BLOCK, DiskFile};
use crate::types::{Chain, Generation, NodeId, Now, Tip};

mod list;
mod plan;

pub(super) use plan::plan_repair_task;

/// How often a busy peer is asked again, before another one is asked.
const BUSY_RETRIES_MAX: u32 = 200;
/// Bytes of blocks that one repair may hold in memory. So this also limits the length of a transaction that can be
/// repaired if more of it is damaged than the checksums show.
const TASK_BYTES_MAX: u64 = 64 << 20;
const PEER_REFUSAL_CHARS_MAX: usize = 200;

/// The repair of one group of suspect blocks that the same hashes cover. See the module `repair`.
#[derive(Serialize, Deserialize)]
pub(super) struct RepairTask {
    /// Identifies this task's requests to peers.
    id: u64,
    generation: Generation,
    base_hash: Chain,
    file_name: String,
    file: Arc<dyn DiskFile>,
    hash_check_plan: HashCheckPlan,
    /// The length of each suspect block in bytes, by its offset. The hashes cover all of these blocks.
    block_lengths: BTreeMap<u64, u64>,
    /// The end of the last transaction with a part in these blocks. None if all of them are in the base.
    last_affected_tip: Option<Tip>,
    /// The blocks that the present peer has sent, by offset.
    fetched_blocks: BTreeMap<u64, Bytes>,
    /// Peers that could not help, and why.
    failed_peers: BTreeMap<NodeId, String>,
    /// The hashes have shown more damage than the checksums, so everything that they cover was requested.
    was_widened_to_hash_range: bool,
    /// No peer sends the list of blocks, so the base is checked as a whole.
    is_block_list_unavailable: bool,
    stage: RepairStage,
}

#[derive(Serialize, Deserialize)]
enum RepairStage {
    /// The list of the base's blocks is needed first.
    Listing {
        outstanding: Option<PendingBlockRequest>,
        parts: Option<PartialHashList>,
        failed_peers: BTreeSet<NodeId>,
    },
    Ours {
        verify_job: u64,
    },
    Asking {
        from: Option<NodeId>,
        outstanding: Option<PendingBlockRequest>,
    },
    Theirs {
        verify_job: u64,
        from: NodeId,
    },
    Writing {
        task: u64,
        source_peer: Option<NodeId>,
    },
}

/// A request for a range of bytes that this node has sent to a peer.
#[derive(Serialize, Deserialize)]
struct PendingBlockRequest {
    peer: NodeId,
    sent_at: Now,
    offset: u64,
    len: u64,
    /// How often the peer has answered that it is busy. While `is_resting` is true, the peer is not asked.
    busy_replies: u32,
    is_resting: bool,
}

impl PendingBlockRequest {
    fn new(peer: NodeId, offset: u64, len: u64, busy_replies: u32, sent_at: Now) -> Self {
        PendingBlockRequest { peer, sent_at, offset, len, busy_replies, is_resting: false }
    }
}

impl RepairTask {
    fn suspect_offsets(&self) -> BTreeSet<u64> {
        self.block_lengths.keys().copied().collect()
    }

    pub(super) fn request_deadline_us(&self) -> Option<u64> {
        let (RepairStage::Listing { outstanding, .. } | RepairStage::Asking { outstanding, .. }) =
            &self.stage
        else {
            return None;
        };
        Some(outstanding.as_ref().map_or(0, |request| {
            request.sent_at.mono_us
                + 1000 * if request.is_resting { LENDER_BUSY_MS } else { REPAIR_PEER_TIMEOUT_MS }
        }))
    }

    /// The connection to the peer was lost, and with it perhaps the outstanding request.
    pub(super) fn on_peer_disconnected(&mut self, peer: NodeId) {
        if let RepairStage::Listing { outstanding, .. } | RepairStage::Asking { outstanding, .. } =
            &mut self.stage
            && outstanding.as_ref().is_some_and(|request| request.peer == peer)
        {
            *outstanding = None;
        }
    }

    /// The next bytes to ask for: consecutive blocks.
    fn next_range_to_fetch(&self) -> Option<(u64, u64)> {
        let mut missing =
            self.block_lengths.iter().filter(|(at, _)| !self.fetched_blocks.contains_key(at));
        let (offset, len) = missing.next().map(|(at, len)| (*at, *len))?;
        let mut end = offset + len;
        for (at, len) in missing {
            if *at != end || end + len - offset > REPAIR_REPLY_BYTES_MAX {
                break;
            }
            end += len;
        }
        Some((offset, end - offset))
    }
}

fn is_alive(peer: NodeId, cx: &Context) -> bool {
    cx.peers.health().peer_status(peer, cx.setup.timing.silence_ms, cx.now) == PeerLiveness::Alive
}

impl BlockRepair {
    fn set_task_stage(&mut self, stage: RepairStage) {
        if let Some(case) = &mut self.current_task {
            case.stage = stage;
        }
    }

    fn waits_for_job(&self, job: u64) -> bool {
        let Some(case) = &self.current_task else { return false };
        matches!(case.stage, RepairStage::Ours { verify_job } | RepairStage::Theirs { verify_job, .. }
            if verify_job == job)
    }

    /// The next live peer that was not asked yet.
    fn next_peer(&self, cx: &Context) -> Option<NodeId> {
        let case = self.current_task.as_ref()?;
        let me = cx.setup.id;
        let others = cx.control.data_members().map(|member| member.id).filter(|id| *id != me);
        others.filter(|id| !case.failed_peers.contains_key(id)).find(|id| is_alive(*id, cx))
    }

    /// Requests the next missing bytes. If none are missing, verifies all the fetched blocks.
    fn request_next_range(&mut self, cx: &mut Context) {
        let now = cx.now;
        let Some(case) = &mut self.current_task else { return };
        let wanted = case.next_range_to_fetch();
        let RepairStage::Asking { from: Some(peer), outstanding } = &mut case.stage else { return };
        let peer = *peer;
        let Some((offset, len)) = wanted else {
            let patches = std::mem::take(&mut case.fetched_blocks);
            return self.verify_fetched_blocks(peer, patches, cx);
        };
        let busy_replies = outstanding.as_ref().map_or(0, |request| request.busy_replies);
        *outstanding = Some(PendingBlockRequest::new(peer, offset, len, busy_replies, now));
        let request = pb::RepairRequest {
            id: case.id,
            generation: case.generation.0,
            base_hash: wire::put_chain(case.base_hash),
            offset,
            len: len as u32,
            anchor: case.last_affected_tip.as_ref().map(wire::encode_tip),
        };
        cx.send(peer, Kind::RepairRequest(request));
    }

    fn verify_fetched_blocks(
        &mut self,
        from: NodeId,
        patches: BTreeMap<u64, Bytes>,
        cx: &mut Context,
    ) {
        if mutant!(MendUnjudged) {
            return self.write(patches.into_iter().collect(), Some(from), cx);
        }
        let Some(case) = &mut self.current_task else { return };
        case.fetched_blocks.clone_from(&patches);
        let verifier =
            BlockVerifier::of_theirs(case.file_name.clone(), case.hash_check_plan.clone(), patches);
        let verify_job =
            jobs::start_job(JobPurpose::Repair, Job::VerifyBlocks(Box::new(verifier)), cx);
        case.stage = RepairStage::Theirs { verify_job, from };
    }

    // ---- writing ----

    fn write(&mut self, blocks: Vec<(u64, Bytes)>, source_peer: Option<NodeId>, cx: &mut Context) {
        let bytes: u64 = blocks.iter().map(|(_, bytes)| bytes.len() as u64).sum();
        let free = cx.setup.disk.free_bytes().unwrap_or(u64::MAX);
        if free < needed_for_extra_file(bytes) {
            let why = format!(
                "the damaged bytes can't be set aside: only {free} bytes are free on the disk"
            );
            return self.postpone_task(RepairBlocker::Here(why), cx);
        }
        let Some(case) = &self.current_task else { return };
        let RepairTask { generation, base_hash, ref file_name, .. } = *case;
        let file = case.file.clone();
        let now = cx.now.wall_us;
        let patch =
            BlockPatch::for_running_node(file, file_name, generation, base_hash, blocks, now);
        let task = cx.queue_task(DiskTaskPurpose::Repair, DiskTask::Mend(patch));
        self.set_task_stage(RepairStage::Writing { task, source_peer });
    }

    fn postpone_task(&mut self, why: RepairBlocker, cx: &mut Context) {
        if let Some(case) = self.current_task.take() {
            local_file::postpone_repair(case.generation, &case.suspect_offsets(), why, cx);
        }
    }

    /// This node's bytes are right, so the table of checksums was wrong. Where the table cannot be corrected, the same
    /// bytes are written again.
    fn on_own_blocks_intact(&mut self, verdict: BlockVerdict, cx: &mut Context) {
        cx.damage.add_to_vouched_count(verdict.vouched);
        if verdict.unvouched.is_empty() {
            let how = "the file was right, and its table of checksums was wrong";
            return self.finish_task_as_repaired(how, None, cx);
        }
        let Some(case) = &mut self.current_task else { return };
        let is_unvouched = |at: &u64| verdict.unvouched.iter().any(|(left, _)| left == at);
        let vouched: Vec<u64> =
            case.block_lengths.keys().copied().filter(|at| !is_unvouched(at)).collect();
        cx.damage.mark_blocks_intact(case.generation, vouched.into_iter(), cx.now);
        case.block_lengths =
            verdict.unvouched.iter().map(|(at, bytes)| (*at, bytes.len() as u64)).collect();
        self.write(verdict.unvouched, None, cx);
    }

    /// The disk has written the blocks of the repair task, or has failed to.
    pub fn on_blocks_written(&mut self, done: u64, result: DiskTaskResult, cx: &mut Context) {
        let Some(case) = &self.current_task else { return };
        let RepairStage::Writing { task, source_peer } = case.stage else { return };
        let DiskTaskResult::Mended(mended) = result else { return };
        if task != done {
            return;
        }
        match mended {
            RepairOutcome::Done => {
                cx.damage.count_as_repaired(case.generation, case.block_lengths.keys().copied());
                let how = "written again; the damaged bytes are kept in orphans/";
                self.finish_task_as_repaired(how, source_peer, cx);
            }
            RepairOutcome::Grown => {
                self.postpone_task(RepairBlocker::Soon("the block has grown".into()), cx)
            }
            RepairOutcome::NotKept { offset } => {
                let why = format!("the disk does not keep what is written at {offset}: replace it");
                let why = BTreeMap::from([(cx.setup.id, why)]);
                self.postpone_task(RepairBlocker::Nobody(why), cx);
            }
        }
    }

    // ---- ending a repair ----

    fn finish_task_as_repaired(&mut self, how: &str, from: Option<NodeId>, cx: &mut Context) {
        let Some(case) = self.current_task.take() else { return };
        let first = case.block_lengths.first_key_value().map_or(0, |(at, _)| *at);
        slog::warn!(cx.log, "damaged blocks are repaired"; "generation" => case.generation.0, "offset" => first,
            "blocks" => case.block_lengths.len(), "from" => from.map(|id| id.0), "how" => how);
        // Everything else that these hashes cover is right, too.
        cx.damage.mark_blocks_intact(case.generation, case.block_lengths.into_keys(), cx.now);
        cx.file.allow_block_listing(case.generation);
        cx.emit(Event::Repaired);
    }

    /// Restarts the repair task with additional blocks, since more damage was found.
    fn extend_task_with_blocks(&mut self, more: BTreeSet<u64>, cx: &mut Context) -> bool {
        let Some(old) = self.current_task.take() else { return false };
        let mut starts = old.suspect_offsets();
        starts.extend(more);
        let new = match plan_repair_task(old.generation, starts, cx) {
            Ok(new) => new,
            Err(why) => {
                why.postpone(old.generation, &old.suspect_offsets(), cx);
                return false;
            }
        };
        let bytes: u64 = new.block_lengths.values().sum();
        if bytes > TASK_BYTES_MAX {
            let why = format!("{bytes} bytes in one piece are damaged, more than can be repaired");
            let blocks = new.suspect_offsets();
            local_file::postpone_repair(old.generation, &blocks, RepairBlocker::Here(why), cx);
            return false;
        }
        let mut fetched_blocks = old.fetched_blocks;
        // The received bytes of a block stay valid if its length is still the same.
        fetched_blocks.retain(|at, bytes| new.block_lengths.get(at) == Some(&(bytes.len() as u64)));
        self.current_task = Some(RepairTask {
            fetched_blocks,
            failed_peers: old.failed_peers,
            was_widened_to_hash_range: old.was_widened_to_hash_range,
            is_block_list_unavailable: old.is_block_list_unavailable,
            stage: old.stage,
            ..new
        });
        true
    }

    // ---- our own bytes ----

    pub(super) fn verify_own_blocks(&mut self, cx: &mut Context) {
        if self.needs_block_hash_list(cx) {
            let failed_peers = BTreeSet::new();
            let stage = RepairStage::Listing { outstanding: None, parts: None, failed_peers };
            return self.set_task_stage(stage);
        }
        let Some(case) = &mut self.current_task else { return };
        let plan = case.hash_check_plan.clone();
        let lengths = case.block_lengths.clone();
        let verifier = BlockVerifier::of_ours(case.file_name.clone(), plan, lengths);
        let verify_job =
            jobs::start_job(JobPurpose::Repair, Job::VerifyBlocks(Box::new(verifier)), cx);
        case.stage = RepairStage::Ours { verify_job };
    }

    pub fn on_verify_job_done(&mut self, job: u64, result: JobResult, cx: &mut Context) {
        if !self.waits_for_job(job) {
            return; // its task has ended
        }
        let verdict = match result {
            Ok(JobOutcome::BlocksVerified(verdict)) => verdict,
            Ok(_) => {
                return self
                    .postpone_task(RepairBlocker::Here("the check had another result".into()), cx);
            }
            Err(error) => return self.postpone_task(RepairBlocker::Here(error.to_string()), cx),
        };
        let Some(case) = &self.current_task else { return };
        local_file::mark_blocks_suspect(case.generation, &verdict.rot, cx);
        match case.stage {
            RepairStage::Ours { .. } if verdict.right => self.on_own_blocks_intact(verdict, cx),
            RepairStage::Ours { .. } => {
                let is_all = verdict.rot.is_empty();
                if is_all || self.extend_task_with_blocks(verdict.rot, cx) {
                    self.start_fetching_from_peers(cx);
                }
            }
            RepairStage::Theirs { from, .. } => self.on_fetched_blocks_checked(from, verdict, cx),
            _ => {}
        }
    }

    // ---- a peer's bytes ----

    /// This node's bytes are damaged: asks the peers for them, if that is possible.
    fn start_fetching_from_peers(&mut self, cx: &mut Context) {
        let Some(case) = &mut self.current_task else { return };
        if let Some(anchor) = case.last_affected_tip.filter(|tip| tip.seq > cx.file.committed()) {
            return self.postpone_task(RepairBlocker::Uncommitted(anchor.seq), cx);
        }
        if cx.control.data_members().count() <= 1 {
            self.postpone_task(RepairBlocker::Alone, cx);
            return cx.emit(Event::Repaired);
        }
        case.fetched_blocks.clear();
        case.stage = RepairStage::Asking { from: None, outstanding: None };
        self.poll_task(cx);
    }

    pub(super) fn poll_task(&mut self, cx: &mut Context) {
        let now = cx.now;
        let Some(case) = &mut self.current_task else { return };
        if cx.file.generation() != case.generation
            && !cx.file.old_shelves().contains_key(&case.generation)
        {
            // The task's file was closed.
            if let RepairStage::Ours { verify_job } | RepairStage::Theirs { verify_job, .. } =
                case.stage
            {
                jobs::cancel_job(verify_job, cx);
            }
            self.current_task = None;
            return;
        }
        match &mut case.stage {
            RepairStage::Ours { .. } | RepairStage::Theirs { .. } | RepairStage::Writing { .. } => {
            }
            RepairStage::Listing { .. } => self.request_block_hash_list(cx),
            RepairStage::Asking { outstanding: Some(request), .. } => {
                request.sent_at = cx.peers.bulk_answer_awaited_since(request.peer, request.sent_at);
                let waited_ms = now.since_ms(request.sent_at);
                if request.is_resting && waited_ms >= LENDER_BUSY_MS {
                    self.request_next_range(cx);
                } else if !request.is_resting && waited_ms >= REPAIR_PEER_TIMEOUT_MS {
                    let peer = request.peer;
                    self.skip_failed_peer(peer, format!("no answer for {waited_ms} ms"), cx);
                }
            }
            // Each failed attempt to connect resets the request, so it would never time out.
            RepairStage::Asking { from: Some(peer), outstanding: None } if !is_alive(*peer, cx) => {
                let peer = *peer;
                self.skip_failed_peer(peer, "it cannot be reached".into(), cx);
            }
            RepairStage::Asking { from: Some(_), outstanding: None } => self.request_next_range(cx),
            RepairStage::Asking { from: None, outstanding: None } => match self.next_peer(cx) {
                Some(peer) => {
                    let stage = RepairStage::Asking { from: Some(peer), outstanding: None };
                    self.set_task_stage(stage);
                    self.request_next_range(cx);
                }
                None => {
                    let task = self.current_task.as_mut();
                    let refusals = task.map(|case| std::mem::take(&mut case.failed_peers));
                    self.postpone_task(RepairBlocker::Nobody(refusals.unwrap_or_default()), cx);
                }
            },
        }
    }

    /// A peer has sent the requested bytes, or has said why it cannot.
    pub fn on_repair_reply(
        &mut self,
        from: NodeId,
        reply: pb::RepairReply,
        cx: &mut Context,
    ) -> HandlerResult {
        let now = cx.now;
        let Some(case) = &mut self.current_task else { return Ok(()) };
        let RepairStage::Asking { outstanding: Some(request), .. } = &mut case.stage else {
            return Ok(());
        };
        // The answer is late, or was not asked for.
        let is_answer = (reply.id, reply.offset, from) == (case.id, request.offset, request.peer);
        if !is_answer || request.is_resting {
            return Ok(());
        }
        if reply.busy && request.busy_replies < BUSY_RETRIES_MAX {
            request.busy_replies += 1;
            request.is_resting = true;
            request.sent_at = now;
            return Ok(());
        }
        if reply.data.is_empty() {
            let why = if reply.refused.is_empty() { "it sent nothing" } else { &reply.refused };
            let printable = why.chars().filter(|character| !character.is_control());
            self.skip_failed_peer(from, printable.take(PEER_REFUSAL_CHARS_MAX).collect(), cx);
            return Ok(());
        }
        let PendingBlockRequest { offset, len, .. } = *request;
        if reply.data.len() as u64 != len {
            let why = format!("it sent {} bytes instead of {len}", reply.data.len());
            self.skip_failed_peer(from, why.clone(), cx);
            return refuse(format!("repair: {why}"));
        }
        for at in blocks_covering(offset, offset + len) {
            let begin = (at - offset) as usize;
            let end = ((at - offset) + CHECK_BLOCK).min(len) as usize;
            case.fetched_blocks.insert(at, reply.data.slice(begin..end));
        }
        cx.file.add_repair_bytes(len);
        self.set_task_stage(RepairStage::Asking { from: Some(from), outstanding: None });
        self.request_next_range(cx);
        Ok(())
    }

    /// Notes why `peer` cannot help, and tries the next peer.
    fn skip_failed_peer(&mut self, peer: NodeId, why: String, cx: &mut Context) {
        let Some(case) = &mut self.current_task else { return };
        case.failed_peers.insert(peer, why);
        case.fetched_blocks.clear();
        case.stage = RepairStage::Asking { from: None, outstanding: None };
        self.poll_task(cx);
    }

    fn on_fetched_blocks_checked(&mut self, from: NodeId, verdict: BlockVerdict, cx: &mut Context) {
        let Some(case) = &mut self.current_task else { return };
        if verdict.right {
            let patches = std::mem::take(&mut case.fetched_blocks);
            return self.write(patches.into_iter().collect(), Some(from), cx);
        }
        case.stage = RepairStage::Asking { from: Some(from), outstanding: None };
        if !verdict.rot.is_empty() {
            if self.extend_task_with_blocks(verdict.rot, cx) {
                self.request_next_range(cx);
            }
            return;
        }
        let ranges = case.hash_check_plan.ranges().into_iter();
        let all: BTreeSet<u64> = ranges.flat_map(|(from, to)| blocks_covering(from, to)).collect();
        if !case.was_widened_to_hash_range && all.len() > case.block_lengths.len() {
            // The checksums are right, but a hash is wrong. So everything that the hashes cover is requested.
            case.was_widened_to_hash_range = true;
            let generation = case.generation;
            all.iter().for_each(|block| cx.damage.add_suspect_block(generation, *block, cx.now));
            if self.extend_task_with_blocks(all, cx) {
                self.request_next_range(cx);
            }
            return;
        }
        slog::error!(cx.log, "repair: the bytes from a peer do not match the hashes: check that peer's disk";
            "peer" => from.0);
        self.skip_failed_peer(from, "its bytes do not match the hashes".into(), cx);
    }
}
