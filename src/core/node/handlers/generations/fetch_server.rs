//! Sends other nodes what they are missing: the common point, transactions, and the blocks of a base with their list.
//!
//! Jobs read the blocks of a base, a few at a time. So a node that fetches a base takes a share of this node's disk,
//! but does not delay its commits otherwise. The list of a base's blocks is known from its build, or a job computes it
//! when a node first asks for it. The list is kept in memory, and needs 20 bytes per MiB.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use super::names::find_generation_file;
use super::old_files::OldFiles;
use super::rebase_stats::RebaseStats;
use crate::control::Refusal;
use crate::node::state::{
    BlockListState, Context, FETCH_BYTES_MAX, GenerationJob, HandlerResult, ServedFile,
    VisibleExtent, jobs, local_file,
};
use crate::pack::blocks::{HashBlocksJob, ReadBlockJob};
use crate::pack::{BaseBlockHashes, Job, JobOutcome, JobResult};
use crate::replication::{points, wire};
use crate::shelf::{DamageReportingError, Shelf};
use crate::types::{Generation, NodeId, Seq, Tip};

/// Number of reads for other nodes that run at once, and of those that wait. A node has only a few requests open at a
/// time. Further requests are dropped, and the node repeats them.
const CONCURRENT_READS_MAX: usize = 2;
const QUEUED_READS_MAX: usize = 64;
/// Number of hashes in one message: 160 KiB.
const HASHES_PER_MESSAGE: usize = 8192;

/// The work for other nodes: reads of bases, in progress or waiting, and the opening of an older file.
#[derive(Default, Serialize, Deserialize)]
pub struct FileServer {
    /// By job: the node that asked, and the answer without its data.
    replies_by_read_job: BTreeMap<u64, (NodeId, pb::FetchReply)>,
    queued_reads: VecDeque<(NodeId, pb::FetchReply, ReadBlockJob)>,
    /// The job that opens an older file, and the file's generation and name.
    old_file_open_job: Option<(u64, Generation, String)>,
    old_file_failed_to_open: Option<String>,
}

/// The end of the transaction after `seq`, if other nodes may have it.
fn next_durable_tip(shelf: &Shelf, seq: Seq, cx: &Context) -> HandlerResult<Option<pb::Tip>> {
    let next = seq.0.checked_add(1).map(|next| shelf.tip_at(Seq(next))).transpose();
    let next = next?.flatten();
    let is_current = shelf.generation() == cx.file.generation();
    let durable = |tip: &Tip| !is_current || tip.offset <= cx.file.durable().offset;
    Ok(next.filter(durable).as_ref().map(wire::encode_tip))
}

fn generation_hashed_by_job(job: u64, cx: &Context) -> Option<Generation> {
    let mut lists = cx.file.block_hash_lists().iter();
    let is_this_job = |listed: &BlockListState| matches!(listed, BlockListState::Counting { job: its } if *its == job);
    lists.find(|(_, (_, listed))| is_this_job(listed)).map(|(generation, _)| *generation)
}

fn on_block_hashes_computed(generation: Generation, blocks: BaseBlockHashes, cx: &mut Context) {
    let Some(&(base, _)) = cx.file.block_hash_lists().get(&generation) else { return };
    let record = cx.control.generation_record(generation);
    let agreed =
        record.filter(|record| record.base_hash == base).and_then(|record| record.block_root);
    if agreed.is_some_and(|agreed| agreed != blocks.root()) {
        cx.file.set_block_list_state(generation, base, BlockListState::Damaged(blocks));
        slog::error!(cx.log, "this node's own base is not what was agreed: it is repaired from the other nodes";
            "generation" => generation.0);
        // This makes the node fetch the agreed list, which shows where the damage is.
        local_file::mark_block_suspect(generation, 0, cx);
        return;
    }
    cx.file.set_block_list_state(generation, base, BlockListState::Here(Arc::new(blocks)));
}

fn on_block_listing_failed(
    generation: Generation,
    error: &impl DamageReportingError,
    cx: &mut Context,
) {
    match cx.file.block_hash_lists().get(&generation) {
        Some(&(base, _)) if error.doubted().is_some() && !mutant!(DamagedBaseRelisted) => {
            cx.file.set_block_list_state(generation, base, BlockListState::Unreadable);
        }
        _ => cx.file.drop_block_list(generation),
    }
}

impl FileServer {
    /// Answers a peer's probe: whether this node has a file, and where it differs. If the file is of an older
    /// generation, it is opened for the peer's next attempt.
    pub fn on_probe(&mut self, from: NodeId, probe: pb::Probe, cx: &mut Context) -> HandlerResult {
        let mut reply = pb::ProbeReply { id: probe.id, ..pb::ProbeReply::default() };
        let peer_points = wire::decode_tips("points", &probe.points)?;
        match local_file::servable_file_with_base(probe.generation, &probe.base_hash, cx) {
            Some(shelf) => {
                let found =
                    points::find_newest_common_point(&peer_points, |tip| shelf.has_tip(tip))?;
                reply.has_file = true;
                reply.r#match = found.map(|found| wire::encode_tip(&found.point));
                let differs = found.and_then(|found| found.oldest_mismatch);
                // A point beyond the end of this file is no mismatch: the asking node only has more of the same
                // history.
                let differs = differs.filter(|tip| tip.seq <= shelf.tip().seq);
                reply.newer_mismatch = differs.as_ref().map(wire::encode_tip);
                reply.next = match found {
                    Some(found) => next_durable_tip(shelf, found.point.seq, cx)?,
                    None => None,
                };
                reply.file_len = shelf.tip().offset;
                reply.base_len = shelf.base_end();
                let next = cx.control.generation_record(shelf.generation().next());
                reply.cut_offset = next.and_then(|next| shelf.end_of(next.cut_seq)).unwrap_or(0);
            }
            None => {
                let generation = Generation(probe.generation);
                reply.opening = self.open_old(generation, &probe.base_hash, cx);
            }
        }
        cx.send(from, Kind::ProbeReply(reply));
        Ok(())
    }

    /// Answers a peer's request for bytes of a file. A job reads bytes of the base; bytes after it are sent at once.
    pub fn on_fetch(&mut self, from: NodeId, fetch: pb::Fetch, cx: &mut Context) -> HandlerResult {
        let len = u64::from(fetch.len.min(FETCH_BYTES_MAX));
        let mut reply = pb::FetchReply { id: fetch.id, offset: fetch.offset, data: Bytes::new() };
        match local_file::servable_file_with_base(fetch.generation, &fetch.base_hash, cx) {
            None => {}
            Some(shelf) if fetch.offset < shelf.base_end() => {
                let len = len.min(shelf.base_end() - fetch.offset);
                let read =
                    ReadBlockJob { file_name: shelf.name().to_string(), offset: fetch.offset, len };
                if self.queued_reads.len() < QUEUED_READS_MAX {
                    self.queued_reads.push_back((from, reply, read));
                }
                self.start_queued_peer_reads(cx);
                return Ok(());
            }
            Some(shelf) => {
                let is_current = shelf.generation() == cx.file.generation();
                let end = if is_current { cx.file.durable().offset } else { shelf.tip().offset };
                // The answer may end inside a transaction. To send a long one at once would take longer than the asking
                // node waits.
                if fetch.offset < end {
                    let len = len.min(end - fetch.offset);
                    reply.data = shelf.read_part(fetch.offset, len).unwrap_or_default();
                }
            }
        }
        cx.send(from, Kind::FetchReply(reply));
        Ok(())
    }

    fn start_queued_peer_reads(&mut self, cx: &mut Context) {
        while self.replies_by_read_job.len() < CONCURRENT_READS_MAX
            && let Some((from, reply, read)) = self.queued_reads.pop_front()
        {
            let job = jobs::start_job(GenerationJob::Serve, Job::Read(read), cx);
            self.replies_by_read_job.insert(job, (from, reply));
        }
    }

    /// Answers a peer's request for the block hashes of a base. If they are not known yet, a job computes them, and the
    /// peer asks again.
    pub fn on_block_list_request(
        &mut self,
        from: NodeId,
        request: pb::BlockListRequest,
        cx: &mut Context,
    ) -> HandlerResult {
        let mut list = pb::BlockList { id: request.id, first: request.first, ..Default::default() };
        let generation = Generation(request.generation);
        let found = local_file::servable_file_with_base(generation.0, &request.base_hash, cx);
        match found.map(|shelf| (shelf.base_hash(), shelf.name().to_string(), shelf.base_end())) {
            Some((base, name, base_len)) => {
                list.has_file = true;
                match cx.file.block_hash_lists().get(&generation).filter(|(of, _)| *of == base) {
                    Some((_, BlockListState::Here(blocks))) => {
                        list.base_len = blocks.base_len();
                        list.block_bytes = blocks.block_bytes();
                        list.hashes = blocks.part(request.first, HASHES_PER_MESSAGE);
                    }
                    Some((_, BlockListState::Counting { .. })) => list.counting = true,
                    Some((_, BlockListState::Damaged(_) | BlockListState::Unreadable)) => {}
                    None => {
                        list.counting = true;
                        let work = HashBlocksJob::new(name, base_len, cx.setup.block_bytes);
                        let job = jobs::start_job(GenerationJob::Serve, Job::List(work), cx);
                        let counting = BlockListState::Counting { job };
                        cx.file.set_block_list_state(generation, base, counting);
                    }
                }
            }
            None => {
                self.open_old(generation, &request.base_hash, cx);
            }
        }
        cx.send(from, Kind::BlockList(list));
        Ok(())
    }

    pub fn on_serve_job_done(
        &mut self,
        job: u64,
        result: JobResult,
        stats: &mut RebaseStats,
        cx: &mut Context,
    ) {
        if let Some((to, mut reply)) = self.replies_by_read_job.remove(&job) {
            match result {
                Ok(JobOutcome::Read(bytes)) => {
                    stats.count_base_bytes_served(bytes.len() as u64);
                    reply.data = bytes;
                }
                Ok(_) => {}
                Err(error) => {
                    slog::warn!(cx.log, "a block of a base can't be read for a peer";
                        "peer" => to.0, "error" => %error);
                }
            }
            cx.send(to, Kind::FetchReply(reply));
            return self.start_queued_peer_reads(cx);
        }
        let Some(generation) = generation_hashed_by_job(job, cx) else { return };
        match result {
            Ok(JobOutcome::Listed(blocks)) => on_block_hashes_computed(generation, blocks, cx),
            Ok(_) => {}
            Err(error) => {
                on_block_listing_failed(generation, &error, cx);
                slog::warn!(cx.log, "the blocks of a base can't be listed";
                    "generation" => generation.0, "error" => %error);
            }
        }
    }

    /// Opens the file of an older generation that is still on the disk, for a node that will ask again. Returns false
    /// if asking again is useless: there is no such file, it could not be opened at the last attempt, or it is open and
    /// not what the node wants.
    fn open_old(&mut self, generation: Generation, base_hash: &[u8], cx: &mut Context) -> bool {
        if generation >= cx.file.generation() {
            return false;
        }
        let Some(name) = find_generation_file(generation, base_hash, cx) else { return false };
        if cx.file.old_shelves().get(&generation).is_some_and(|old| old.name() == name) {
            return false; // it has another base, or this node serves no files now
        }
        let may_open = self.old_file_failed_to_open.as_ref() != Some(&name);
        if self.old_file_open_job.is_none() {
            let job = jobs::start_job(GenerationJob::OpenOld, Job::Open(name.clone()), cx);
            self.old_file_open_job = Some((job, generation, name));
        }
        may_open
    }

    pub fn on_old_file_opened(&mut self, result: JobResult, cx: &mut Context) {
        let Some((_, generation, name)) = self.old_file_open_job.take() else { return };
        self.old_file_failed_to_open.take_if(|unopened| *unopened == name);
        match result {
            Ok(JobOutcome::Opened(opened)) => cx.file.add_old_shelf(generation, opened.shelf),
            Ok(_) => {}
            Err(error) => {
                slog::warn!(cx.log, "an older generation can't be served";
                    "generation" => generation.0, "error" => %error);
                self.old_file_failed_to_open = Some(name);
            }
        }
    }
}

/// The files that tools may copy, newest generation first.
pub fn files_tools_may_copy(
    extent: VisibleExtent,
    old_files: &OldFiles,
    cx: &Context,
) -> Result<Vec<ServedFile>, Refusal> {
    local_file::check_tools_may_copy(extent, cx)?;
    let len = match extent {
        VisibleExtent::Held if !mutant!(StaleOnlyCommitted) => cx.file.durable().offset,
        VisibleExtent::Held => cx.file.durable_committed_end().1,
        VisibleExtent::Committed if mutant!(CopyUncommitted) => cx.file.durable().offset,
        VisibleExtent::Committed => {
            // A copy continues while this node is on its way to a newer generation.
            let record = cx.control.generation_record(cx.file.generation());
            if record.is_none_or(|record| record.base_hash != cx.file.base_hash()) {
                let name = &cx.setup.me.name;
                return Err(format!("{name} lacks the cluster's file: ask another node").into());
            }
            cx.file.durable_committed_end().1
        }
    };
    let generation = cx.file.generation();
    let name = cx.file.shelf().name().to_owned();
    let mut files = vec![ServedFile { generation, name, visible_bytes: len }];
    let older = old_files.iter_files().filter(|(old, ..)| *old < generation);
    for (generation, name, len) in older {
        let visible_bytes = match extent {
            VisibleExtent::Committed => cx.file.committed_end_of_old(generation).unwrap_or(len),
            VisibleExtent::Held => len,
        };
        files.push(ServedFile { generation, name: name.to_owned(), visible_bytes });
    }
    files.sort_by_key(|file| std::cmp::Reverse(file.generation));
    Ok(files)
}

#[cfg(test)]
mod tests;
