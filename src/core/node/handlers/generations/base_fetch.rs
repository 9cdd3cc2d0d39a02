//! Fetches a base, block by block.
//!
//! First the node gets the list of the block hashes from any peer. Raft has agreed on the root that the list must have.
//! Then the node fetches the blocks, in any order. It checks each one against the list, and writes it to a separate
//! file. After a crash, or if no peer could be reached for a while, this file is compared with the list, and only
//! blocks that are missing or damaged are fetched. The complete file is read back and opened, and only then gets its
//! final name.
//!
//! For the first generation no root was agreed, so only the base hash at the end proves anything. The first attempt
//! therefore needs no list. Later ones use the list of one peer to keep the good blocks. If the base hash is still
//! wrong, that peer is not asked again for a while.
//!
//! `replication::sources` decides which peer is asked for which block.

mod block_list;

use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use packmaster_proto::control::RebaseMethod;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use self::block_list::{BlockListDownload, ListProgress};
use super::attempts::FailedAttempt;
use super::awaited;
use super::names::partial_name;
use super::new_base::{check_opened_base, give_name};
use super::shared::Shared;
use super::stage::Stage;
use crate::control::GenerationRecord;
use crate::node::state::{
    Context, DiskTaskPurpose, GenerationJob, HandlerResult, jobs, local_file,
};
use crate::pack::blocks::{CheckCopyJob, CopyCheckResult};
use crate::pack::{BaseBlockHashes, Job, JobOutcome, JobResult};
use crate::policy::disk_space;
use crate::replication::sources::{BaseFetchSources, BlockFetchScheduler};
use crate::replication::wire;
use crate::shelf::Shelf;
use crate::storage::DiskFile;
use crate::storage::table_file::DataFileIdentity;
use crate::storage::task::{DiskTask, DiskTaskResult};
use crate::types::NodeId;

/// A longer base is fetched with a list, so that a wrong length in one message cannot take much memory.
const UNLISTED_BLOCKS_MAX: u64 = 1 << 20;

/// The stages in their order. The functions of `BaseFetch` stand in the same order.
#[derive(Serialize, Deserialize)]
enum BaseFetchStage {
    Listing(BlockListDownload),
    /// A job finds out which blocks an earlier fetch has left on the disk.
    Checking {
        job: u64,
        list: FetchedBlockList,
    },
    /// The disk creates the file for the blocks.
    Creating(FetchedBlockList),
    Downloading(Box<BlockDownload>),
    /// A job reads the base back, and opens it.
    Verifying {
        job: u64,
        list: FetchedBlockList,
    },
    /// The disk gives the base its final name.
    Naming {
        task: u64,
        shelf: Box<Shelf>,
    },
    /// The owner has got the base.
    Delivered,
}

impl Stage for BaseFetchStage {
    fn may_become(&self, next: &BaseFetchStage) -> bool {
        use BaseFetchStage::*;
        matches!(
            (self, next),
            (Listing(_), Checking { .. } | Creating(_))
                | (Checking { .. }, Creating(_) | Downloading(_))
                | (Creating(_), Downloading(_))
                | (Downloading(_), Verifying { .. })
                | (Verifying { .. }, Naming { .. })
                | (Naming { .. }, Delivered)
        )
    }
}

#[derive(Serialize, Deserialize)]
pub struct BaseFetch {
    /// The id in the requests, which the replies repeat.
    id: u64,
    record: GenerationRecord,
    /// Empty from `Verifying` on.
    sources: BaseFetchSources,
    stage: BaseFetchStage,
}

/// How a fetch has ended. Its owner then drops it.
pub enum BaseFetchEnd {
    /// The base is open under its final name.
    Fetched(Box<Shelf>),
    Failed(FailedAttempt),
    /// The length that a peer has announced may be wrong. The next attempt asks for a list, and need not wait.
    NeedsList,
}

/// Something that has happened to a fetch.
pub enum BaseFetchInput {
    /// Time has passed.
    Poll,
    ConnectionChanged {
        peer: NodeId,
        is_up: bool,
    },
    ProbeReply(NodeId, Box<pb::ProbeReply>),
    ListPart(NodeId, pb::BlockList),
    /// `data` is empty if the peer does not have the block.
    Block {
        from: NodeId,
        offset: u64,
        data: Bytes,
    },
    FileCreated(DiskTaskResult),
    BlockWritten(u64),
    JobDone(JobResult),
    /// This disk task has renamed a file, which may be another one.
    Renamed(u64),
}

/// The blocks of a base, and the peer that has described them. A first attempt may be without their hashes.
#[derive(Clone, Serialize, Deserialize)]
struct FetchedBlockList {
    block_hashes: Arc<BaseBlockHashes>,
    sender: NodeId,
}

/// The download of a base's blocks into a file.
#[derive(Serialize, Deserialize)]
struct BlockDownload {
    block_list: FetchedBlockList,
    file: Arc<dyn DiskFile>,
    scheduler: BlockFetchScheduler,
    /// Bytes of the base that are on the disk and verified.
    written_bytes: u64,
}

fn bytes_per_s_max(cx: &Context) -> Option<u64> {
    cx.setup.fetch_bytes_per_s_max.filter(|_| !awaited::are_too_few_voters_able(cx))
}

impl BaseFetch {
    /// Begins to fetch a base, or continues an unfinished one. That may be the base of an older generation, from which
    /// the next one can then be built. The first poll sends the first requests.
    pub fn start(current: GenerationRecord, shared: &mut Shared, cx: &mut Context) -> BaseFetch {
        let record = shared.past_fetches.partly_fetched_generation(&current, cx).unwrap_or(current);
        slog::info!(cx.log, "rebasing: fetching the base"; "generation" => record.number.0);
        let sources = shared.past_fetches.begin_fetch(&record, cx);
        shared.stats.record_rebase_start(RebaseMethod::Base, record.number, cx.now);
        cx.request_heartbeat();
        let stage = BaseFetchStage::Listing(BlockListDownload::default());
        BaseFetch { id: cx.jobs.allocate_job_id(), record, sources, stage }
    }

    pub fn record(&self) -> &GenerationRecord {
        &self.record
    }

    /// Whether the fetch still needs its peers.
    pub fn is_downloading(&self) -> bool {
        use BaseFetchStage::{Checking, Creating, Downloading, Listing};
        matches!(self.stage, Listing(_) | Checking { .. } | Creating(_) | Downloading(_))
    }

    /// Whether the fetch waits for the replies and the disk tasks with this id.
    pub fn awaits(&self, id: u64) -> bool {
        self.id == id && self.is_downloading()
    }

    pub fn running_job(&self) -> Option<u64> {
        match self.stage {
            BaseFetchStage::Checking { job, .. } | BaseFetchStage::Verifying { job, .. } => {
                Some(job)
            }
            _ => None,
        }
    }

    /// The name that the file has, or is about to get.
    pub fn name(&self) -> String {
        match &self.stage {
            BaseFetchStage::Naming { shelf, .. } => shelf.name().to_owned(),
            _ => self.partial_name(),
        }
    }

    /// When the next block may be requested, in microseconds of the monotonic clock. None if no blocks are being
    /// fetched, or if no request waits for a time.
    pub fn next_block_request_us(&self) -> Option<u64> {
        let BaseFetchStage::Downloading(download) = &self.stage else { return None };
        download.scheduler.next_request_due_us()
    }

    pub fn status_text(&self, progress: &str) -> String {
        let activity = if self.is_downloading() { "fetching the base" } else { "verifying" };
        format!("rebasing: {activity}{progress}")
    }

    pub fn check_invariants(&self) {
        let BaseFetchStage::Downloading(download) = &self.stage else { return };
        let blocks = &download.block_list.block_hashes;
        invariant!(download.written_bytes <= blocks.base_len(), "no block is written twice");
        invariant!(
            self.record.block_root.is_none() || !blocks.is_empty(),
            "a base with an agreed root is fetched by a list"
        );
        download.scheduler.check_invariants();
    }

    /// The base is not needed any more. An unfinished one stays: a later fetch continues with it, or removes it.
    pub fn cancel(&self, cx: &mut Context) {
        match &self.stage {
            BaseFetchStage::Verifying { job, .. } => jobs::cancel_job(*job, cx),
            BaseFetchStage::Naming { shelf, .. } => {
                local_file::remove_files(vec![shelf.name().to_owned()], cx)
            }
            _ => {}
        }
    }

    pub fn step(
        &mut self,
        input: BaseFetchInput,
        shared: &mut Shared,
        cx: &mut Context,
    ) -> Option<BaseFetchEnd> {
        match input {
            BaseFetchInput::Poll => self.poll(shared, cx),
            BaseFetchInput::ConnectionChanged { peer, is_up } => {
                self.on_connection_changed(peer, is_up);
                None
            }
            BaseFetchInput::ProbeReply(from, reply) => {
                self.on_probe_reply(from, &reply, shared, cx)
            }
            BaseFetchInput::ListPart(from, part) => {
                self.on_list_part(from, &part, shared, cx).unwrap_or_else(|why| {
                    cx.log_if_message_refused(from, Err(why));
                    None
                })
            }
            BaseFetchInput::Block { from, offset, data } => {
                self.on_block(from, offset, data, shared, cx)
            }
            BaseFetchInput::FileCreated(done) => self.on_file_created(done, shared, cx),
            BaseFetchInput::BlockWritten(block) => self.on_block_written(block, shared, cx),
            BaseFetchInput::JobDone(result) if self.is_downloading() => {
                self.on_partial_checked(result, shared, cx)
            }
            BaseFetchInput::JobDone(result) => self.on_verified(result, shared, cx),
            BaseFetchInput::Renamed(task) => self.on_renamed(task),
        }
    }

    /// Asks peers for whatever the fetch needs next. Gives up if no peer has the base.
    fn poll(&mut self, shared: &mut Shared, cx: &mut Context) -> Option<BaseFetchEnd> {
        let master = cx.control.master().map(|(master, _)| master);
        self.sources.set_master(master.filter(|id| *id != cx.setup.id));
        self.sources
            .note_parts(|peer| cx.peers.bulk_answer_awaited_since(peer, Default::default()));
        for peer in self.sources.take_peers_to_probe(cx.now) {
            let (generation, base_hash) =
                (self.record.number.0, wire::put_chain(self.record.base_hash));
            cx.send(
                peer,
                Kind::Probe(pb::Probe { id: self.id, generation, base_hash, points: Vec::new() }),
            );
        }
        match &self.stage {
            BaseFetchStage::Listing(_) if self.sources.all_lack_base_or_are_silent() => {
                return Some(self.fail_for_lack_of_sources(shared, cx));
            }
            BaseFetchStage::Listing(_) => self.request_block_list(cx),
            // If a part of the base is here, the node waits for silent peers. If it began again, it would have to check
            // that part again.
            BaseFetchStage::Downloading(_) if self.sources.all_report_lacking_base() => {
                return Some(self.fail_for_lack_of_sources(shared, cx));
            }
            BaseFetchStage::Downloading(_) => self.request_missing_blocks(shared, cx),
            _ => {}
        }
        None
    }

    fn fail_for_lack_of_sources(&mut self, shared: &mut Shared, cx: &Context) -> BaseFetchEnd {
        self.leave_sources(shared);
        let number = self.record.number;
        let why = if cx.control.generation().is_some_and(|current| current.number == number) {
            "no peer has the current generation's base".to_string()
        } else {
            shared.past_fetches.note_unavailable(number);
            format!("no peer has the base of generation {number} any more")
        };
        slog::warn!(cx.log, "rebase: tried every peer"; "why" => &why);
        shared.stats.record_rebase_abandoned();
        BaseFetchEnd::Failed(FailedAttempt::new(why, cx.now))
    }

    /// Leaves what is known about the peers to the next fetch.
    fn leave_sources(&mut self, shared: &mut Shared) {
        shared.past_fetches.keep_sources(self.record.base_hash, mem::take(&mut self.sources));
    }

    fn partial_name(&self) -> String {
        partial_name(self.record.number, self.record.base_hash)
    }

    /// Requests on the old connection may be lost.
    fn on_connection_changed(&mut self, peer: NodeId, is_up: bool) {
        self.sources.on_connection_changed(peer, is_up);
        match &mut self.stage {
            BaseFetchStage::Listing(listing) => listing.on_connection_changed(peer),
            BaseFetchStage::Downloading(download) => {
                download.scheduler.requeue_requests_to(peer, !is_up)
            }
            _ => {}
        }
    }

    // ---- the list ----

    /// Handles a peer's reply about whether it has the base.
    fn on_probe_reply(
        &mut self,
        from: NodeId,
        reply: &pb::ProbeReply,
        shared: &mut Shared,
        cx: &mut Context,
    ) -> Option<BaseFetchEnd> {
        self.sources.on_probe_reply(from, reply.has_file, cx.now);
        let blocks = BaseBlockHashes::unlisted(reply.base_len, cx.setup.block_bytes);
        let needs_no_list = matches!(self.stage, BaseFetchStage::Listing(_))
            && self.record.block_root.is_none()
            && self.sources.usable_sources(cx.now).contains(&from)
            && (1..=UNLISTED_BLOCKS_MAX).contains(&blocks.count())
            && cx.setup.disk.exists(&self.partial_name()).is_ok_and(|is_begun| !is_begun);
        let end =
            if needs_no_list { self.on_list_complete(blocks, from, shared, cx) } else { None };
        end.or_else(|| self.poll(shared, cx))
    }

    fn request_block_list(&mut self, cx: &mut Context) {
        let BaseFetchStage::Listing(listing) = &mut self.stage else { return };
        let Some((peer, first)) = listing.take_due_request(&self.sources, cx.now) else { return };
        let (generation, base_hash) =
            (self.record.number.0, wire::put_chain(self.record.base_hash));
        cx.send(
            peer,
            Kind::BlockListRequest(pb::BlockListRequest {
                id: self.id,
                generation,
                base_hash,
                first,
            }),
        );
    }

    fn on_list_part(
        &mut self,
        from: NodeId,
        part: &pb::BlockList,
        shared: &mut Shared,
        cx: &mut Context,
    ) -> HandlerResult<Option<BaseFetchEnd>> {
        let BaseFetchStage::Listing(listing) = &mut self.stage else { return Ok(None) };
        match listing.on_answer(from, part, cx.setup.block_bytes, &mut self.sources, cx.now)? {
            ListProgress::Nothing => {}
            ListProgress::Incomplete => self.request_block_list(cx),
            ListProgress::Complete(blocks) => {
                return Ok(self.on_list_complete(blocks, from, shared, cx));
            }
        }
        Ok(None)
    }

    fn on_list_complete(
        &mut self,
        blocks: BaseBlockHashes,
        sender: NodeId,
        shared: &mut Shared,
        cx: &mut Context,
    ) -> Option<BaseFetchEnd> {
        if self.record.block_root.is_some_and(|agreed| agreed != blocks.root()) {
            let ms = self.sources.ban_for_wrong_data(sender, cx.now);
            slog::error!(cx.log, "fetch: a peer's list of blocks is not the agreed one; that peer is skipped for a \
                while";
                "peer" => sender.0, "ms" => ms);
            self.request_block_list(cx);
            return None;
        }
        let name = self.partial_name();
        let partial_len = cx.setup.disk.open(&name).and_then(|file| file.len());
        let base_len = blocks.base_len();
        let missing_bytes = base_len.saturating_sub(*partial_len.as_ref().unwrap_or(&0));
        let wanted = disk_space::needed_to_write_file(missing_bytes);
        if let Some(free) = cx.setup.disk.free_bytes().ok().filter(|free| *free < wanted) {
            let why = format!("the base needs {wanted} bytes on the disk, and {free} are free");
            if self.record.block_root.is_none() {
                // The base may be shorter than this peer says.
                self.sources.ban_for_wrong_data(sender, cx.now);
            }
            self.leave_sources(shared);
            return Some(BaseFetchEnd::Failed(shared.fail_attempt(why, cx)));
        }
        let list = FetchedBlockList { block_hashes: Arc::new(blocks), sender };
        // A file that is longer than the base cannot be completed.
        if partial_len.is_ok_and(|len| len > 0 && len <= base_len) {
            let check = Job::Check(CheckCopyJob::new(name, list.block_hashes.clone()));
            let job = jobs::start_job(GenerationJob::BaseFetch, check, cx);
            shared.stats.set_progress("check", 0, base_len, cx.now);
            self.stage.enter(BaseFetchStage::Checking { job, list });
        } else {
            self.create_partial_file(list, cx);
        }
        None
    }

    // ---- the file for the blocks ----

    fn on_partial_checked(
        &mut self,
        result: JobResult,
        shared: &mut Shared,
        cx: &mut Context,
    ) -> Option<BaseFetchEnd> {
        let BaseFetchStage::Checking { list, .. } = &self.stage else { return None };
        match result {
            Ok(JobOutcome::Checked(CopyCheckResult { file, have })) => {
                return self.start_download(list.clone(), file, have, shared, cx);
            }
            Ok(_) => {}
            Err(error) => {
                slog::warn!(cx.log, "fetch: the unfinished base can't be read; the fetch starts again";
                    "error" => %error);
                self.create_partial_file(list.clone(), cx);
            }
        }
        None
    }

    fn create_partial_file(&mut self, list: FetchedBlockList, cx: &mut Context) {
        self.stage.enter(BaseFetchStage::Creating(list));
        let create = DiskTask::Create { name: self.partial_name() };
        cx.queue_task(DiskTaskPurpose::BaseFile { fetch_id: self.id }, create);
    }

    fn on_file_created(
        &mut self,
        done: DiskTaskResult,
        shared: &mut Shared,
        cx: &mut Context,
    ) -> Option<BaseFetchEnd> {
        let (BaseFetchStage::Creating(list), DiskTaskResult::Created(file)) = (&self.stage, done)
        else {
            return None;
        };
        let none = vec![false; list.block_hashes.count() as usize];
        self.start_download(list.clone(), file, none, shared, cx)
    }

    // ---- the blocks ----

    fn start_download(
        &mut self,
        block_list: FetchedBlockList,
        file: Arc<dyn DiskFile>,
        have: Vec<bool>,
        shared: &mut Shared,
        cx: &mut Context,
    ) -> Option<BaseFetchEnd> {
        let blocks = &block_list.block_hashes;
        let here = have.iter().enumerate().filter(|(_, have)| **have);
        let done: u64 = here.map(|(block, _)| blocks.len(block as u64)).sum();
        let is_of_earlier_process = !shared.past_fetches.note_partial_written();
        if done > 0 {
            let message = if is_of_earlier_process {
                shared.stats.count_resumed_bytes(done);
                "fetch: continues where an earlier process stopped"
            } else {
                "fetch: continues where it stopped"
            };
            slog::info!(cx.log, "{}", message; "bytes_here" => done, "bytes" => blocks.base_len());
        }
        let scheduler = BlockFetchScheduler::new(have, bytes_per_s_max(cx));
        shared.stats.set_progress("fetch", done, blocks.base_len(), cx.now);
        let download = BlockDownload { block_list, file, scheduler, written_bytes: done };
        self.stage.enter(BaseFetchStage::Downloading(Box::new(download)));
        cx.request_heartbeat();
        self.poll(shared, cx)
    }

    fn request_missing_blocks(&mut self, shared: &mut Shared, cx: &mut Context) {
        let now = cx.now;
        let BaseFetchStage::Downloading(download) = &mut self.stage else { return };
        download.scheduler.set_bytes_per_s_max(bytes_per_s_max(cx));
        for peer in download.scheduler.requeue_timed_out_requests(&mut self.sources, now) {
            slog::info!(cx.log, "fetch: a source does not answer"; "peer" => peer.0);
        }
        let blocks = &download.block_list.block_hashes;
        let block_len = |block| blocks.len(block);
        while let Some(request) = download.scheduler.next(&self.sources, now, block_len) {
            if request.has_failed_elsewhere {
                slog::info!(cx.log, "fetch: a block is asked of another peer";
                    "peer" => request.source.0, "block" => request.block_index);
            }
            let fetch = pb::Fetch {
                id: self.id,
                generation: self.record.number.0,
                base_hash: wire::put_chain(self.record.base_hash),
                offset: blocks.offset(request.block_index),
                len: blocks.len(request.block_index) as u32,
            };
            cx.send(request.source, Kind::Fetch(fetch));
        }
        shared.stats.set_progress("fetch", download.written_bytes, blocks.base_len(), now);
        if download.scheduler.is_complete() {
            self.start_verifying(shared, cx);
        }
    }

    fn on_block(
        &mut self,
        from: NodeId,
        offset: u64,
        data: Bytes,
        shared: &mut Shared,
        cx: &mut Context,
    ) -> Option<BaseFetchEnd> {
        let now = cx.now;
        let len = data.len() as u64;
        cx.file.add_fetched_bytes(len);
        shared.stats.count_received_bytes(len);
        let BaseFetchStage::Downloading(download) = &mut self.stage else { return None };
        let sources = &mut self.sources;
        let plan = &mut download.scheduler;
        let blocks = &download.block_list.block_hashes;
        let block = offset / blocks.block_bytes();
        let is_block_start = blocks.offset(block) == offset && block < blocks.count();
        if !is_block_start || !plan.note_reply_is_needed(sources, from, block, now) {
            return None;
        }
        if blocks.is_empty() && len != blocks.len(block) {
            self.leave_sources(shared);
            return Some(BaseFetchEnd::NeedsList);
        }
        if data.is_empty() {
            slog::info!(cx.log, "fetch: a source does not have a block"; "peer" => from.0, "block" => block);
            plan.on_block_absent(sources, from, block);
        } else if !blocks.is_empty() && !blocks.proves(block, &data) {
            let ms = sources.ban_for_wrong_data(from, now);
            plan.on_corrupt_block(from, block);
            shared.stats.count_bad_block_bytes(len);
            slog::error!(cx.log, "fetch: a peer sent a bad block of the base: check its disk. That peer is skipped for \
                a while";
                "peer" => from.0, "block" => block, "ms" => ms);
        } else {
            plan.on_block_verified(sources, from, block);
            // Later reads are checked against exactly these bytes (`storage::checked`). Without an agreed root, the
            // file is verified by its seal before anything else reads it.
            let work = DiskTask::Append {
                file: download.file.clone(),
                offset,
                bytes: data,
                note_for: None,
            };
            cx.queue_task(DiskTaskPurpose::BaseBlock { fetch_id: self.id, block }, work);
        }
        self.poll(shared, cx)
    }

    fn on_block_written(
        &mut self,
        block: u64,
        shared: &mut Shared,
        cx: &mut Context,
    ) -> Option<BaseFetchEnd> {
        let BaseFetchStage::Downloading(download) = &mut self.stage else { return None };
        download.scheduler.on_block_written(block);
        download.written_bytes += download.block_list.block_hashes.len(block);
        self.poll(shared, cx)
    }

    // ---- the complete base ----

    /// All blocks are durable. Before the base counts, it is read back and opened.
    fn start_verifying(&mut self, shared: &mut Shared, cx: &mut Context) {
        let BaseFetchStage::Downloading(download) = &self.stage else { return };
        let list = download.block_list.clone();
        let base_len = list.block_hashes.base_len();
        let GenerationRecord { number: generation, base_hash, block_root, .. } = self.record;
        if block_root.is_some() {
            download.file.identify(DataFileIdentity { generation, base_hash }, base_len);
        }
        self.leave_sources(shared);
        shared.stats.set_progress("verify", 0, base_len, cx.now);
        let job = jobs::start_job(GenerationJob::BaseFetch, Job::Open(self.partial_name()), cx);
        self.stage.enter(BaseFetchStage::Verifying { job, list });
    }

    fn on_verified(
        &mut self,
        result: JobResult,
        shared: &mut Shared,
        cx: &mut Context,
    ) -> Option<BaseFetchEnd> {
        let BaseFetchStage::Verifying { list, .. } = &self.stage else { return None };
        let GenerationRecord { number, base_hash, block_root, .. } = self.record;
        let blocks = Some(list.block_hashes.clone()).filter(|blocks| !blocks.is_empty());
        match check_opened_base(result, Some(&self.record)) {
            Ok(mut shelf) => {
                let (task, name) = give_name(self.partial_name(), number, base_hash, blocks, cx);
                shelf.set_name(&name);
                self.stage.enter(BaseFetchStage::Naming { task, shelf });
                None
            }
            Err(why) => {
                // If the list was a peer's own, that peer is at fault.
                if blocks.is_some() && block_root.is_none() {
                    shared.past_fetches.ban_sender_of_wrong_list(base_hash, list.sender, cx);
                }
                Some(BaseFetchEnd::Failed(shared.fail_attempt(why.to_string(), cx)))
            }
        }
    }

    fn on_renamed(&mut self, done: u64) -> Option<BaseFetchEnd> {
        if matches!(self.stage, BaseFetchStage::Naming { task, .. } if task == done)
            && let BaseFetchStage::Naming { shelf, .. } =
                self.stage.enter(BaseFetchStage::Delivered)
        {
            return Some(BaseFetchEnd::Fetched(shelf));
        }
        None
    }
}

#[cfg(test)]
mod tests;
