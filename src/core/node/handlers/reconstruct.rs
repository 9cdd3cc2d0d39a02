//! Reconstructs this node's file from the files of the other nodes, when these are damaged too.
//!
//! The usual repairs need an undamaged source. A node that has started with a damaged file gets the rest from a master,
//! and `repair` gets a committed block from a node that has all of it intact. If neither has helped after a while, this
//! handler makes an *attempt*, which needs no master, no Raft leader and no commit position:
//!
//! 1. It sends the checksums of the damaged file's blocks to one node after the other. Each answers with those of its
//!    own blocks that differ, whatever state they are in (`compare_server`).
//! 2. A job looks for the mixture of all these bytes that gives the file as it was before the damage
//!    (`shelf::damage::reconstruct`).
//! 3. If the file is in use, the right blocks are written over the damaged ones. If a start has put it aside
//!    (`storage::set_aside`), they are saved, and the node starts again with its whole file.
//!
//! The node is then like one whose file was never damaged, so elections need no rule for it. An attempt that fails
//! changes nothing, and the status names the offset. It is repeated after a pause, or as soon as another node appears.

mod compare_server;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use crate::delays::{
    HOPELESS_RECONSTRUCT_AGAIN_MS_MAX, RECONSTRUCT_AFTER_MS, RECONSTRUCT_AGAIN_MS_MAX,
    REPAIR_PEER_TIMEOUT_MS,
};
use crate::node::state::{
    Context, DiskTaskPurpose, Event, HandlerResult, JobPurpose, jobs, local_file, peers, refuse,
    voter,
};
use crate::pack::{Job, JobOutcome, JobResult};
use crate::policy::disk_space::needed_for_extra_file;
use crate::policy::eligible;
use crate::policy::retry_pause::RetryPause;
use crate::shelf::damage::reconstruct::ReconstructOutcome::{Merged, Saved, Sums};
use crate::shelf::damage::reconstruct::{
    COMPARED_BYTES_MAX, DIFFERING_BYTES_MAX, FilePatches, MergeOutcome, Patches, ReconstructJob,
    ReconstructTarget,
};
use crate::storage::CHECK_BLOCK;
use crate::storage::block_repair::{BlockPatch, RepairOutcome};
use crate::storage::set_aside::SetAsideFile;
use crate::storage::task::{DiskTask, DiskTaskResult};
use crate::types::{NodeId, Now};

/// An attempt reads the whole file on every node, so the pause after it grows by 1 ms for each this many bytes.
const FILE_BYTES_PER_BACKOFF_MS: u64 = 10_000;
/// How often a request is repeated.
const REQUEST_RETRIES_MAX: u32 = 3;

/// The handler that reconstructs this node's damaged file, and compares blocks for other nodes that do the same.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::node) struct FileReconstructor {
    /// The file that a start has put aside, while this node recovers.
    set_aside_file: Option<SetAsideFile>,
    /// None while nothing needs to be reconstructed.
    backoff: Option<ReconstructionBackoff>,
    attempt: Option<ReconstructionAttempt>,
    compare_server: compare_server::BlockCompareServer,
}

/// The backoff before the next attempt, and what the failed attempts have shown.
#[derive(Serialize, Deserialize)]
struct ReconstructionBackoff {
    started_at: Now,
    duration_ms: u64,
    failures: u32,
    /// How many failures have shown that no running node has the missing bytes.
    hopeless_failures: u32,
    /// The processes of other nodes that were running when the last attempt began.
    peers_at_last_attempt: BTreeSet<(NodeId, u64)>,
    /// A checksum of the blocks with which a merge has failed. A merge of the same blocks would fail again.
    failed_merge_input_crc: Option<u32>,
}

/// One attempt to reconstruct the damaged file from the other nodes' copies.
#[derive(Serialize, Deserialize)]
struct ReconstructionAttempt {
    target_file: ReconstructTarget,
    /// The nodes that remain to be compared. The comparison with the last one is in progress, and has reached
    /// `compare_offset`.
    remaining_peers: Vec<NodeId>,
    compare_offset: u64,
    differing_blocks_by_peer: BTreeMap<NodeId, Patches>,
    have_all_answered: bool,
    stage: ReconstructionStage,
}

#[derive(Serialize, Deserialize)]
enum ReconstructionStage {
    Summing { job: u64 },
    Asking { request_id: u64, sums: Bytes, sent_at: Now, resend_count: u32 },
    Merging { job: u64, input_crc: u32 },
    Saving { job: u64 },
    Writing { task: u64, block_offsets: Vec<u64> },
}

impl ReconstructionAttempt {
    fn running_job(&self) -> Option<u64> {
        match self.stage {
            ReconstructionStage::Summing { job }
            | ReconstructionStage::Merging { job, .. }
            | ReconstructionStage::Saving { job } => Some(job),
            ReconstructionStage::Asking { .. } | ReconstructionStage::Writing { .. } => None,
        }
    }

    fn compare_end_offset(&self) -> u64 {
        let part_end = (self.compare_offset / COMPARED_BYTES_MAX + 1) * COMPARED_BYTES_MAX;
        self.target_file.end().min(part_end)
    }

    fn send_compare_request(&mut self, sums: Bytes, resend_count: u32, cx: &mut Context) {
        let Some(peer) = self.remaining_peers.last() else { return };
        let id = cx.jobs.allocate_job_id();
        let request = pb::CompareRequest {
            id,
            generation: self.target_file.generation().0,
            offset: self.compare_offset,
            len: self.compare_end_offset() - self.compare_offset,
            sums: sums.clone(),
        };
        cx.send(*peer, Kind::CompareRequest(request));
        self.stage =
            ReconstructionStage::Asking { request_id: id, sums, sent_at: cx.now, resend_count };
    }
}

fn start_job(work: ReconstructJob, cx: &mut Context) -> u64 {
    jobs::start_job(JobPurpose::Reconstruct, Job::Reconstruct(Box::new(work)), cx)
}

/// The running processes of the other nodes that keep the data.
fn running_peer_processes(cx: &Context) -> BTreeSet<(NodeId, u64)> {
    let ids = cx.control.data_members().map(|member| member.id);
    let running = ids.filter(|id| *id != cx.setup.id && peers::is_peer_alive(*id, cx));
    running.filter_map(|id| Some((id, cx.peers.health().heartbeat(id)?.boot))).collect()
}

/// Whether there is an open master with an undamaged file, which sends this node the missing data.
fn has_undamaged_master(cx: &Context) -> bool {
    let master = cx.control.master().map(|(id, _)| id).filter(|id| peers::is_peer_alive(*id, cx));
    let beat = master.and_then(|id| cx.peers.health().heartbeat(id));
    beat.is_some_and(|beat| beat.open && eligible::damage(beat).is_none())
}

impl FileReconstructor {
    pub(in crate::node) fn new(set_aside_file: Option<SetAsideFile>) -> FileReconstructor {
        FileReconstructor { set_aside_file, ..FileReconstructor::default() }
    }

    pub(in crate::node) fn poll_reconstruction(&mut self, cx: &mut Context) {
        if cx.voter.unrecovered_loss().is_none() {
            self.set_aside_file = None;
        }
        let Some(target_file) = self.file_to_reconstruct(cx) else {
            return self.stop_reconstruction(cx);
        };
        let pause = self.backoff.get_or_insert_with(|| ReconstructionBackoff {
            started_at: cx.now,
            duration_ms: RECONSTRUCT_AFTER_MS,
            failures: 0,
            hopeless_failures: 0,
            peers_at_last_attempt: BTreeSet::new(),
            failed_merge_input_crc: None,
        });
        if let Some(attempt) = &mut self.attempt {
            if let ReconstructionStage::Asking { sums, sent_at, resend_count, .. } = &attempt.stage
                && let Some(peer) = attempt.remaining_peers.last()
                && cx.now.since_ms(cx.peers.bulk_answer_awaited_since(*peer, *sent_at))
                    >= REPAIR_PEER_TIMEOUT_MS
            {
                if *resend_count < REQUEST_RETRIES_MAX {
                    return attempt.send_compare_request(sums.clone(), resend_count + 1, cx);
                }
                attempt.have_all_answered = false;
                self.compare_with_next_peer(cx);
            }
            return;
        }
        let running = running_peer_processes(cx);
        let has_new_peer = pause.failures > 0 && !running.is_subset(&pause.peers_at_last_attempt);
        if !has_new_peer && cx.now.since_ms(pause.started_at) < pause.duration_ms {
            return;
        }
        if has_new_peer {
            pause.hopeless_failures = 0;
        }
        let remaining_peers = running.iter().rev().map(|(id, _)| *id).collect();
        pause.peers_at_last_attempt = running;
        self.attempt = Some(ReconstructionAttempt {
            target_file,
            remaining_peers,
            compare_offset: 0,
            differing_blocks_by_peer: BTreeMap::new(),
            have_all_answered: true,
            stage: ReconstructionStage::Summing { job: 0 },
        });
        self.continue_comparison(cx);
    }

    /// Whether a rebase must wait for the first attempt. A rebase would leave out the transactions that were set aside.
    pub(in crate::node) fn must_rebase_wait(&self, cx: &Context) -> bool {
        self.set_aside_file.is_some()
            && !cx.file.shelf().is_empty_placeholder()
            && self.backoff.as_ref().is_none_or(|pause| pause.failures == 0)
            && matches!(self.file_to_reconstruct(cx), Some(ReconstructTarget::Kept(_)))
    }

    /// The file to reconstruct, if the usual repairs do not work at present.
    fn file_to_reconstruct(&self, cx: &Context) -> Option<ReconstructTarget> {
        if cx.voter.quarantine().is_some() || mutant!(DamagedWaitForSound) {
            return None;
        }
        let shelf = cx.file.shelf();
        let generation = shelf.generation();
        let tip = cx.file.durable();
        if let Some(kept) = &self.set_aside_file
            && kept.is_all
            && (kept.generation == generation || shelf.is_empty_placeholder())
            && !has_undamaged_master(cx)
        {
            return Some(ReconstructTarget::Kept(kept.clone()));
        }
        let waits = local_file::nobody_repairs(cx)
            || local_file::first_uncommitted_bad_block(0, 0, cx).is_some();
        (waits && !cx.file.is_cutting() && cx.control.data_members().count() > 1)
            .then(|| ReconstructTarget::InUse { name: shelf.name().to_owned(), generation, tip })
    }

    fn stop_reconstruction(&mut self, cx: &mut Context) {
        if let Some(job) = self.attempt.take().and_then(|attempt| attempt.running_job()) {
            jobs::cancel_job(job, cx);
        }
        self.backoff = None;
        cx.voter.set_unrepairable_offset(None);
    }

    fn fail_attempt(&mut self, cx: &Context) {
        let Some(attempt) = self.attempt.take() else { return };
        let Some(pause) = &mut self.backoff else { return };
        pause.failures += 1;
        if !attempt.have_all_answered {
            pause.hopeless_failures = 0;
        }
        let up_to = |max_ms| RetryPause { first_ms: RECONSTRUCT_AFTER_MS, max_ms };
        let usual_ms = up_to(RECONSTRUCT_AGAIN_MS_MAX).after_ms(pause.failures);
        let hopeless_ms =
            up_to(HOPELESS_RECONSTRUCT_AGAIN_MS_MAX).after_ms(pause.hopeless_failures);
        pause.started_at = cx.now;
        pause.duration_ms =
            usual_ms.max(hopeless_ms) + attempt.target_file.end() / FILE_BYTES_PER_BACKOFF_MS;
    }

    /// The other nodes' files do not help, and will not before one of these nodes restarts or another one appears.
    fn fail_hopeless_attempt(&mut self, cx: &Context) {
        if let Some(pause) = &mut self.backoff
            && !mutant!(HopelessRepairRepeated)
        {
            pause.hopeless_failures += 1;
        }
        self.fail_attempt(cx);
    }

    // ---- comparing ----

    fn compare_with_next_peer(&mut self, cx: &mut Context) {
        let Some(attempt) = &mut self.attempt else { return };
        attempt.remaining_peers.pop();
        attempt.compare_offset = 0;
        self.continue_comparison(cx);
    }

    /// Compares the next bytes. When all nodes are compared, the merge begins.
    fn continue_comparison(&mut self, cx: &mut Context) {
        let Some(attempt) = &mut self.attempt else { return };
        let damaged = attempt.target_file.clone();
        if !attempt.remaining_peers.is_empty() {
            let range = attempt.compare_offset..attempt.compare_end_offset();
            let job = start_job(ReconstructJob::Sums(damaged, range), cx);
            attempt.stage = ReconstructionStage::Summing { job };
            return;
        }
        let copies: Vec<Patches> =
            std::mem::take(&mut attempt.differing_blocks_by_peer).into_values().collect();
        let blocks = || copies.iter().flat_map(Patches::values);
        let input_crc = blocks().fold(0, |sum, block| crc32c::crc32c_append(sum, block));
        let failed_checksum = self.backoff.as_ref().and_then(|pause| pause.failed_merge_input_crc);
        let is_useless = match damaged {
            ReconstructTarget::Kept(_) => failed_checksum == Some(input_crc),
            ReconstructTarget::InUse { .. } => blocks().next().is_none(),
        };
        if is_useless {
            return self.fail_hopeless_attempt(cx);
        }
        let job = start_job(ReconstructJob::Merge(damaged, copies), cx);
        attempt.stage = ReconstructionStage::Merging { job, input_crc };
    }

    /// Handles another node's answer: those of its blocks that differ from this node's.
    pub(in crate::node) fn on_compare_reply(
        &mut self,
        from: NodeId,
        reply: pb::CompareReply,
        cx: &mut Context,
    ) -> HandlerResult {
        let Some(attempt) = &mut self.attempt else { return Ok(()) };
        let ReconstructionStage::Asking { request_id, sums, .. } = &attempt.stage else {
            return Ok(());
        };
        if (reply.id, Some(&from)) != (*request_id, attempt.remaining_peers.last()) {
            return Ok(());
        }
        let offset = attempt.compare_offset;
        let until = attempt.compare_end_offset();
        let upto = reply.upto;
        let fits = |block: &pb::DifferingBlock| {
            (offset..until).contains(&block.offset)
                && block.offset.is_multiple_of(CHECK_BLOCK)
                && block.data.len() as u64 <= CHECK_BLOCK.min(until - block.offset)
        };
        let ends_a_block = upto == until || (upto < until && upto.is_multiple_of(CHECK_BLOCK));
        if !ends_a_block || !reply.blocks.iter().all(fits) {
            let why = format!("comparison: the answer is not about the bytes {offset} to {until}");
            return refuse(why);
        }
        let copy = attempt.differing_blocks_by_peer.entry(from).or_default();
        for block in reply.blocks {
            cx.file.add_repair_bytes(block.data.len() as u64);
            copy.insert(block.offset, block.data);
        }
        let is_full = copy.len() * CHECK_BLOCK as usize >= DIFFERING_BYTES_MAX;
        attempt.compare_offset = upto;
        if upto <= offset || upto == attempt.target_file.end() || is_full {
            self.compare_with_next_peer(cx);
        } else if upto == until {
            self.continue_comparison(cx);
        } else {
            let rest = sums.slice(4 * ((upto - offset) / CHECK_BLOCK) as usize..);
            attempt.send_compare_request(rest, 0, cx);
        }
        Ok(())
    }

    pub(in crate::node) fn on_job_done(&mut self, job: u64, result: JobResult, cx: &mut Context) {
        let own = self.attempt.as_mut().filter(|attempt| attempt.running_job() == Some(job));
        let Some(attempt) = own else { return self.send_compare_reply(job, result, cx) };
        match result {
            Ok(JobOutcome::Reconstructed(Sums(sums))) => attempt.send_compare_request(sums, 0, cx),
            Ok(JobOutcome::Reconstructed(Merged(merged))) => match merged {
                MergeOutcome::Whole(restored) => self.on_merge_succeeded(restored, cx),
                MergeOutcome::Lacks(offset) => self.on_unrecoverable_offset(offset, cx),
            },
            Ok(JobOutcome::Reconstructed(Saved(true))) => cx.exit_and_restart(
                "its damaged file has been reconstructed, and is used from the next start",
            ),
            Ok(_) => self.fail_attempt(cx),
            Err(error) => {
                slog::warn!(cx.log, "cannot reconstruct the damaged file; trying again"; "error" => %error);
                self.fail_attempt(cx);
            }
        }
    }

    // ---- the result ----

    fn on_unrecoverable_offset(&mut self, offset: u64, cx: &mut Context) {
        if let Some(attempt) = &self.attempt
            && let ReconstructTarget::Kept(kept) = &attempt.target_file
            && let ReconstructionStage::Merging { input_crc, .. } = &attempt.stage
            && let Some(pause) = &mut self.backoff
        {
            pause.failed_merge_input_crc = Some(*input_crc);
            // A torn end needs no repair, and the election says what it waits for.
            if !voter::has_only_torn_end(cx) && cx.voter.set_unrepairable_offset(Some(offset)) {
                slog::crit!(cx.log, "the damaged file cannot be reconstructed: no node that answers has these bytes \
                    intact. Nothing is deleted; `packmaster status` shows what to do";
                    "offset" => offset, "kept_as" => &kept.pieces[0].name);
                cx.request_heartbeat();
            }
        }
        self.fail_hopeless_attempt(cx);
    }

    fn on_merge_succeeded(&mut self, restored: FilePatches, cx: &mut Context) {
        let Some(attempt) = &mut self.attempt else { return };
        let shelf = cx.file.shelf();
        let tip = restored.tip;
        let has_tip = shelf.tip() == tip || shelf.has_tip(&tip).unwrap_or(false);
        let stage = match &attempt.target_file {
            // If other nodes know of later transactions, the file was already too short before it was damaged.
            ReconstructTarget::Kept(kept) => {
                let epochs = [kept.epoch, cx.voter.promised()];
                let is_short =
                    epochs.iter().any(|epoch| voter::peer_recalls_later_ack(*epoch, tip.seq, cx));
                let continues = (!has_tip && !shelf.is_empty_placeholder()).then(|| shelf.tip());
                let save = ReconstructJob::Save { kept: kept.clone(), restored, continues };
                (!is_short).then(|| ReconstructionStage::Saving { job: start_job(save, cx) })
            }
            ReconstructTarget::InUse { name, .. }
                if has_tip && name == shelf.name() && !cx.file.is_cutting() =>
            {
                start_writing_patches(restored.blocks, cx)
            }
            ReconstructTarget::InUse { .. } => None,
        };
        match stage {
            Some(stage) => attempt.stage = stage,
            None => self.fail_attempt(cx),
        }
    }

    /// The disk has written the reconstructed blocks of the current file, or has failed to.
    pub(in crate::node) fn on_patches_written(
        &mut self,
        done: u64,
        result: DiskTaskResult,
        cx: &mut Context,
    ) {
        let Some(ReconstructionAttempt { target_file, stage, .. }) = &self.attempt else { return };
        let ReconstructionStage::Writing { task, block_offsets: blocks } = stage else { return };
        if *task != done {
            return;
        }
        if !matches!(result, DiskTaskResult::Mended(RepairOutcome::Done)) {
            return self.fail_attempt(cx);
        }
        slog::warn!(cx.log, "damaged blocks are reconstructed from the damaged files of other nodes; the old bytes are \
            kept in orphans/"; "generation" => target_file.generation().0, "offset" => blocks.first(),
            "blocks" => blocks.len());
        cx.damage.count_as_repaired(target_file.generation(), blocks.iter().copied());
        cx.damage.mark_blocks_intact(target_file.generation(), blocks.iter().copied(), cx.now);
        cx.file.allow_block_listing(target_file.generation());
        cx.damage.make_all_repairs_due(cx.now);
        cx.emit(Event::Repaired);
        self.stop_reconstruction(cx);
    }
}

/// Starts to write verified blocks to the current file. None if there are no blocks, or no space to keep the old ones.
fn start_writing_patches(blocks: Patches, cx: &mut Context) -> Option<ReconstructionStage> {
    let free = cx.setup.disk.free_bytes().unwrap_or(u64::MAX);
    if blocks.is_empty() || free < needed_for_extra_file(blocks.len() as u64 * CHECK_BLOCK) {
        return None;
    }
    let shelf = cx.file.shelf();
    let now = cx.now.wall_us;
    let offsets = blocks.keys().copied().collect();
    let name = shelf.name();
    let blocks = blocks.into_iter().collect();
    let generation = shelf.generation();
    let patch = BlockPatch::for_running_node(
        shelf.file(),
        name,
        generation,
        shelf.base_hash(),
        blocks,
        now,
    );
    let task = cx.queue_task(DiskTaskPurpose::Reconstruct, DiskTask::Mend(patch));
    Some(ReconstructionStage::Writing { task, block_offsets: offsets })
}
