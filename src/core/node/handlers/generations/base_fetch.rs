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

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use packmaster_proto::control::RebaseMethod;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use crate::control::GenerationRecord;
use crate::delays::{LIST_AGAIN_MS, LIST_PATIENCE_MS};
use crate::node::handlers::generations::GenerationHandler;
use crate::node::handlers::generations::new_base::NewBaseStage;
use crate::node::handlers::generations::rebase::RebaseStage;
use crate::node::state::{Context, DiskTaskPurpose, GenerationJob, HandlerResult, jobs, refuse};
use crate::pack::blocks::{CheckCopyJob, CopyCheckResult, PartialHashList};
use crate::pack::{BaseBlockHashes, Job, JobOutcome, JobResult};
use crate::policy::disk_space;
use crate::replication::sources::{BaseFetchSources, BlockFetchScheduler};
use crate::replication::wire;
use crate::storage::DiskFile;
use crate::storage::table_file::DataFileIdentity;
use crate::storage::task::{DiskTask, DiskTaskResult};
use crate::types::{Chain, Generation, NodeId, Now};

const PARTIAL: &str = "fetching";
/// A longer base is fetched with a list, so that a wrong length in one message cannot take much memory.
const UNLISTED_BLOCKS_MAX: u64 = 1 << 20;

#[derive(Serialize, Deserialize)]
pub struct BaseFetch {
    id: u64,
    generation: GenerationRecord,
    sources: BaseFetchSources,
    stage: BaseFetchStage,
}

#[derive(Serialize, Deserialize)]
enum BaseFetchStage {
    Listing(BlockListDownload),
    /// Finding out which blocks an earlier fetch has left on the disk.
    Checking {
        job: u64,
        list: FetchedBlockList,
    },
    Creating(FetchedBlockList),
    Fetching(Box<BlockDownload>),
}

impl Default for BaseFetchStage {
    fn default() -> BaseFetchStage {
        BaseFetchStage::Listing(BlockListDownload::default())
    }
}

/// The download of the list of a base's block hashes.
#[derive(Default, Serialize, Deserialize)]
struct BlockListDownload {
    pending_request: Option<(NodeId, Now)>,
    partial_list: Option<(NodeId, PartialHashList)>,
    /// Peers that could not send the list, and when they were last asked.
    peers_to_retry_later: BTreeMap<NodeId, Now>,
}

/// The blocks of a base, and the peer that has described them. A first attempt may be without their hashes.
#[derive(Serialize, Deserialize)]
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

/// What this process remembers of earlier base fetches.
#[derive(Default, Serialize, Deserialize)]
pub struct PastBaseFetchState {
    /// The hash of the last fetched base, and its sources. Some of them are not asked for a while.
    last_base_sources: Option<(Chain, BaseFetchSources)>,
    /// The generation whose base no peer has any more.
    unavailable_generation: Option<Generation>,
    has_written_partial: bool,
    is_partial_cleanup_done: bool,
}

/// The name of the file into which a base is fetched. It identifies the base. The content is verified before it is
/// used.
pub fn partial_name(generation: Generation, base_hash: Chain) -> String {
    format!("{PARTIAL}-g{:08}-{}.durus", generation.0, &base_hash.to_string()[..8])
}

pub fn is_partial(name: &str) -> bool {
    name.starts_with(PARTIAL)
}

/// The generation in the name of an unfinished base; 0 if there is none.
fn generation_of_partial(partial: &str) -> Generation {
    let number = partial.strip_prefix(PARTIAL).and_then(|rest| rest.get(2..10));
    Generation(number.and_then(|digits| digits.parse().ok()).unwrap_or(0))
}

/// Removes unfinished bases, except the wanted one, and those of generations that this node does not know yet.
fn remove_unneeded_partials(wanted: Option<&str>, cx: &mut Context) {
    let Some(current) = cx.control.generation().map(|record| record.number) else { return };
    let names = cx.setup.disk.list().unwrap_or_default();
    let is_unneeded = |name: &String| {
        is_partial(name) && Some(name.as_str()) != wanted && generation_of_partial(name) <= current
    };
    let names: Vec<String> = names.into_iter().filter(is_unneeded).collect();
    if !names.is_empty() {
        slog::info!(cx.log, "an unfinished base that nobody wants is removed"; "files" => names.join(", "));
        cx.queue_task(DiskTaskPurpose::Housekeeping, DiskTask::Remove { names });
    }
}

impl GenerationHandler {
    /// Begins to fetch a base, or continues an unfinished one. That may be the base of an older generation, from which
    /// the next one can then be built.
    pub fn start_base_fetch(&mut self, current: GenerationRecord, cx: &mut Context) {
        let record = self.partly_fetched_generation(&current, cx).unwrap_or(current);
        slog::info!(cx.log, "rebasing: fetching the base"; "generation" => record.number.0);
        let name = partial_name(record.number, record.base_hash);
        remove_unneeded_partials(Some(&name), cx);
        self.rebase_stats.record_rebase_start(RebaseMethod::Base, record.number, cx.now);
        let me = cx.setup.id;
        let mut peers = Vec::from_iter(cx.control.data_members().map(|member| member.id));
        peers.retain(|id| *id != me);
        let mut sources = match self.past_fetches.last_base_sources.take() {
            Some((base, sources)) if base == record.base_hash => sources,
            _ => BaseFetchSources::new(peers),
        };
        sources.reset_for_new_attempt();
        let id = cx.jobs.allocate_job_id();
        self.base_fetch =
            Some(BaseFetch { id, generation: record, sources, stage: BaseFetchStage::default() });
        self.past_fetches.is_partial_cleanup_done = false;
        self.rebase = Some(RebaseStage::Fetching);
        cx.request_heartbeat();
        self.poll_base_fetch(cx);
    }

    /// The newest base of which a part is on the disk, unless no peer has the rest.
    fn partly_fetched_generation(
        &self,
        current: &GenerationRecord,
        cx: &Context,
    ) -> Option<GenerationRecord> {
        let names = cx.setup.disk.list().unwrap_or_default();
        let is_begun = |record: &&GenerationRecord| {
            names.contains(&partial_name(record.number, record.base_hash))
                && Some(record.number) != self.past_fetches.unavailable_generation
                && (record.number > cx.file.generation() || record.number == current.number)
        };
        cx.control.generations().rev().find(is_begun).cloned()
    }

    /// Removes unfinished bases, once. Called when this node has the current generation and needs none of them.
    pub fn remove_partial_bases_once(&mut self, cx: &mut Context) {
        if !self.past_fetches.is_partial_cleanup_done {
            self.past_fetches.is_partial_cleanup_done = true;
            remove_unneeded_partials(None, cx);
        }
    }

    /// When the next block may be requested, in microseconds of the monotonic clock. None if no blocks are being
    /// fetched, or if no request waits for a time.
    pub fn next_block_request_us(&self) -> Option<u64> {
        match &self.base_fetch.as_ref()?.stage {
            BaseFetchStage::Fetching(fetching) => fetching.scheduler.next_request_due_us(),
            _ => None,
        }
    }

    /// Asks peers for whatever the fetch needs next. Gives up if no peer has the base.
    pub fn poll_base_fetch(&mut self, cx: &mut Context) {
        let now = cx.now;
        let me = cx.setup.id;
        let master = cx.control.master().map(|(master, _)| master).filter(|id| *id != me);
        let Some(fetch) = &mut self.base_fetch else { return };
        fetch.sources.set_master(master);
        let id = fetch.id;
        let generation = fetch.generation.number.0;
        let base_hash = wire::put_chain(fetch.generation.base_hash);
        for peer in fetch.sources.take_peers_to_probe(now) {
            let base_hash = base_hash.clone();
            let probe = pb::Probe { id, generation, base_hash, points: Vec::new() };
            cx.send(peer, Kind::Probe(probe));
        }
        match &fetch.stage {
            BaseFetchStage::Checking { .. } | BaseFetchStage::Creating(_) => {}
            BaseFetchStage::Listing(_) if fetch.sources.all_lack_base_or_are_silent() => {
                self.on_base_fetch_failed(cx)
            }
            BaseFetchStage::Listing(_) => self.request_block_list(cx),
            // If a part of the base is here, the node waits for silent peers. If it began again, it would have to check
            // that part again.
            BaseFetchStage::Fetching(_) if fetch.sources.all_report_lacking_base() => {
                self.on_base_fetch_failed(cx)
            }
            BaseFetchStage::Fetching(_) => self.request_missing_blocks(cx),
        }
    }

    fn on_base_fetch_failed(&mut self, cx: &mut Context) {
        let Some(GenerationRecord { number, .. }) = self.stop_base_fetch() else { return };
        let why = if cx.control.generation().is_some_and(|current| current.number == number) {
            "no peer has the current generation's base".to_string()
        } else {
            self.past_fetches.unavailable_generation = Some(number);
            format!("no peer has the base of generation {number} any more")
        };
        slog::warn!(cx.log, "rebase: tried every peer"; "why" => &why);
        self.rebase_stats.record_rebase_abandoned();
        self.rebase = Some(RebaseStage::Failed { why, at: cx.now });
    }

    /// Handles an opened or lost connection to a peer. Requests on the old connection may be lost.
    pub fn on_fetch_connection_changed(&mut self, peer: NodeId, up: bool) {
        let Some(fetch) = &mut self.base_fetch else { return };
        fetch.sources.on_connection_changed(peer, up);
        match &mut fetch.stage {
            BaseFetchStage::Listing(listing) => {
                listing.pending_request.take_if(|(source, _)| *source == peer);
            }
            BaseFetchStage::Fetching(fetching) => fetching.scheduler.requeue_requests_to(peer, !up),
            _ => {}
        }
    }

    // ---- the list ----

    fn request_block_list(&mut self, cx: &mut Context) {
        let now = cx.now;
        let Some(fetch) = &mut self.base_fetch else { return };
        let BaseFetchStage::Listing(listing) = &mut fetch.stage else { return };
        if let Some((peer, at)) = listing.pending_request {
            if now.since_ms(at) < LIST_PATIENCE_MS {
                return;
            }
            listing.peers_to_retry_later.insert(peer, now);
        }
        listing.pending_request = None;
        let usable = fetch.sources.usable_sources(now);
        let may_retry = |peer: &&NodeId| {
            let last_try = listing.peers_to_retry_later.get(peer);
            last_try.is_none_or(|at| now.since_ms(*at) >= LIST_AGAIN_MS)
        };
        let sender = listing.partial_list.as_ref().map(|(peer, _)| *peer);
        let sender = usable.iter().filter(may_retry).find(|peer| Some(**peer) == sender);
        let Some(peer) = sender.or_else(|| usable.iter().find(may_retry)).copied() else { return };
        listing.partial_list.take_if(|(sender, _)| *sender != peer);
        listing.pending_request = Some((peer, now));
        let request = pb::BlockListRequest {
            id: fetch.id,
            generation: fetch.generation.number.0,
            base_hash: wire::put_chain(fetch.generation.base_hash),
            first: listing.partial_list.as_ref().map_or(0, |(_, parts)| parts.next_missing()),
        };
        cx.send(peer, Kind::BlockListRequest(request));
    }

    fn on_block_list_complete(&mut self, list: FetchedBlockList, cx: &mut Context) {
        let now = cx.now;
        let Some(fetch) = &mut self.base_fetch else { return };
        if fetch.generation.block_root.is_some_and(|agreed| agreed != list.block_hashes.root()) {
            let ms = fetch.sources.ban_for_wrong_data(list.sender, now);
            slog::error!(cx.log, "fetch: a peer's list of blocks is not the agreed one; that peer is skipped for a \
                while";
                "peer" => list.sender.0, "ms" => ms);
            return self.request_block_list(cx);
        }
        let name = partial_name(fetch.generation.number, fetch.generation.base_hash);
        let disk = cx.setup.disk.clone();
        let partial_len = disk.open(&name).and_then(|file| file.len());
        let base_len = list.block_hashes.base_len();
        let missing_bytes = base_len.saturating_sub(*partial_len.as_ref().unwrap_or(&0));
        let wanted = disk_space::needed_to_write_file(missing_bytes);
        if let Some(free) = disk.free_bytes().ok().filter(|free| *free < wanted) {
            let why = format!("the base needs {wanted} bytes on the disk, and {free} are free");
            if fetch.generation.block_root.is_none() {
                // The base may be shorter than this peer says.
                fetch.sources.ban_for_wrong_data(list.sender, now);
            }
            self.stop_base_fetch();
            return self.fail_rebase_attempt(why, cx);
        }
        // A file that is longer than the base cannot be completed.
        if partial_len.is_ok_and(|len| len > 0 && len <= base_len) {
            let check = Job::Check(CheckCopyJob::new(name, list.block_hashes.clone()));
            let job = jobs::start_job(GenerationJob::CheckPartial, check, cx);
            self.rebase_stats.set_progress("check", 0, base_len, now);
            self.set_base_fetch_stage(BaseFetchStage::Checking { job, list });
        } else {
            self.create_partial_base_file(list, cx);
        }
    }

    fn create_partial_base_file(&mut self, list: FetchedBlockList, cx: &mut Context) {
        let Some(fetch) = &mut self.base_fetch else { return };
        let name = partial_name(fetch.generation.number, fetch.generation.base_hash);
        fetch.stage = BaseFetchStage::Creating(list);
        cx.queue_task(DiskTaskPurpose::BaseFile { fetch_id: fetch.id }, DiskTask::Create { name });
    }

    fn base_fetch_with_id_mut(&mut self, id: u64) -> Option<&mut BaseFetch> {
        self.base_fetch.as_mut().filter(|fetch| fetch.id == id)
    }

    fn set_base_fetch_stage(&mut self, stage: BaseFetchStage) {
        if let Some(fetch) = &mut self.base_fetch {
            fetch.stage = stage;
        }
    }

    /// Ends the fetch, but keeps the fetched blocks and what is known about the peers.
    fn stop_base_fetch(&mut self) -> Option<GenerationRecord> {
        let fetch = self.base_fetch.take()?;
        self.past_fetches.last_base_sources = Some((fetch.generation.base_hash, fetch.sources));
        Some(fetch.generation)
    }

    // ---- blocks that are already on the disk ----

    pub fn is_partial_check_job(&self, job: u64) -> bool {
        let stage = self.base_fetch.as_ref().map(|fetch| &fetch.stage);
        matches!(stage, Some(BaseFetchStage::Checking { job: own, .. }) if *own == job)
    }

    pub fn on_partial_base_checked(&mut self, result: JobResult, cx: &mut Context) {
        let Some(fetch) = &mut self.base_fetch else { return };
        let stage = std::mem::take(&mut fetch.stage);
        let BaseFetchStage::Checking { list, .. } = stage else { return fetch.stage = stage };
        match result {
            Ok(JobOutcome::Checked(CopyCheckResult { file, have })) => {
                self.start_block_download(list, file, have, cx);
                self.poll_base_fetch(cx);
            }
            Ok(_) => {}
            Err(error) => {
                slog::warn!(cx.log, "fetch: the unfinished base can't be read; the fetch starts again";
                    "error" => %error);
                self.create_partial_base_file(list, cx);
            }
        }
    }

    pub fn on_base_file_created(&mut self, id: u64, done: DiskTaskResult, cx: &mut Context) {
        let Some(fetch) = self.base_fetch_with_id_mut(id) else { return };
        let stage = std::mem::take(&mut fetch.stage);
        match (stage, done) {
            (BaseFetchStage::Creating(list), DiskTaskResult::Created(file)) => {
                let none = vec![false; list.block_hashes.count() as usize];
                self.start_block_download(list, file, none, cx);
                self.poll_base_fetch(cx);
            }
            (stage, _) => fetch.stage = stage,
        }
    }

    fn start_block_download(
        &mut self,
        block_list: FetchedBlockList,
        file: Arc<dyn DiskFile>,
        have: Vec<bool>,
        cx: &mut Context,
    ) {
        let blocks = &block_list.block_hashes;
        let here = have.iter().enumerate().filter(|(_, have)| **have);
        let done: u64 = here.map(|(block, _)| blocks.len(block as u64)).sum();
        if done > 0 {
            let earlier = !self.past_fetches.has_written_partial;
            let message = if earlier {
                "fetch: continues where an earlier process stopped"
            } else {
                "fetch: continues where it stopped"
            };
            slog::info!(cx.log, "{}", message; "bytes_here" => done, "bytes" => blocks.base_len());
            if earlier {
                self.rebase_stats.count_resumed_bytes(done);
            }
        }
        self.past_fetches.has_written_partial = true;
        let scheduler = BlockFetchScheduler::new(have, cx.setup.fetch_bytes_per_s_max);
        self.rebase_stats.set_progress("fetch", done, blocks.base_len(), cx.now);
        let download = BlockDownload { block_list, file, scheduler, written_bytes: done };
        self.set_base_fetch_stage(BaseFetchStage::Fetching(Box::new(download)));
        cx.request_heartbeat();
    }

    // ---- blocks ----

    fn request_missing_blocks(&mut self, cx: &mut Context) {
        let now = cx.now;
        let Some(fetch) = &mut self.base_fetch else { return };
        let BaseFetchStage::Fetching(fetching) = &mut fetch.stage else { return };
        for peer in fetching.scheduler.requeue_timed_out_requests(&mut fetch.sources, now) {
            slog::info!(cx.log, "fetch: a source does not answer"; "peer" => peer.0);
        }
        let blocks = fetching.block_list.block_hashes.clone();
        let mut requests = Vec::new();
        let block_len = |block| blocks.len(block);
        while let Some(request) = fetching.scheduler.next(&fetch.sources, now, block_len) {
            if request.has_failed_elsewhere {
                slog::info!(cx.log, "fetch: a block is asked of another peer";
                    "peer" => request.source.0, "block" => request.block_index);
            }
            requests.push(request);
        }
        self.rebase_stats.set_progress("fetch", fetching.written_bytes, blocks.base_len(), now);
        if fetching.scheduler.is_complete() {
            return self.on_all_blocks_written(cx);
        }
        let id = fetch.id;
        let generation = fetch.generation.number.0;
        let base_hash = wire::put_chain(fetch.generation.base_hash);
        for request in requests {
            let offset = blocks.offset(request.block_index);
            let len = blocks.len(request.block_index) as u32;
            let fetch = pb::Fetch { id, generation, base_hash: base_hash.clone(), offset, len };
            cx.send(request.source, Kind::Fetch(fetch));
        }
    }

    /// The id in the requests of the present fetch, which the replies repeat.
    pub fn base_fetch_id(&self) -> Option<u64> {
        self.base_fetch.as_ref().map(|fetch| fetch.id)
    }

    /// Handles a peer's reply about whether it has the base.
    pub fn on_base_probe_reply(&mut self, from: NodeId, reply: &pb::ProbeReply, cx: &mut Context) {
        let Some(fetch) = &mut self.base_fetch else { return };
        fetch.sources.on_probe_reply(from, reply.has_file, cx.now);
        let blocks = BaseBlockHashes::unlisted(reply.base_len, cx.setup.block_bytes);
        let name = partial_name(fetch.generation.number, fetch.generation.base_hash);
        let needs_no_list = matches!(fetch.stage, BaseFetchStage::Listing(_))
            && fetch.generation.block_root.is_none()
            && fetch.sources.usable_sources(cx.now).contains(&from)
            && (1..=UNLISTED_BLOCKS_MAX).contains(&blocks.count())
            && cx.setup.disk.exists(&name).is_ok_and(|is_begun| !is_begun);
        if needs_no_list {
            self.on_block_list_complete(
                FetchedBlockList { block_hashes: Arc::new(blocks), sender: from },
                cx,
            );
        }
        self.poll_base_fetch(cx);
    }

    /// Handles a block from a peer. `data` is empty if the peer does not have the block.
    pub fn on_block_received(&mut self, from: NodeId, offset: u64, data: Bytes, cx: &mut Context) {
        let now = cx.now;
        let len = data.len() as u64;
        cx.file.add_fetched_bytes(len);
        self.rebase_stats.count_received_bytes(len);
        let Some(fetch) = &mut self.base_fetch else { return };
        let BaseFetchStage::Fetching(fetching) = &mut fetch.stage else { return };
        let sources = &mut fetch.sources;
        let plan = &mut fetching.scheduler;
        let blocks = &fetching.block_list.block_hashes;
        let block = offset / blocks.block_bytes();
        let is_block_start = blocks.offset(block) == offset && block < blocks.count();
        if !is_block_start || !plan.note_reply_is_needed(sources, from, block, now) {
            return;
        }
        if blocks.is_empty() && len != blocks.len(block) {
            // The announced length may be wrong. The next attempt asks for a list.
            self.stop_base_fetch();
            self.rebase = None;
        } else if data.is_empty() {
            slog::info!(cx.log, "fetch: a source does not have a block"; "peer" => from.0, "block" => block);
            plan.on_block_absent(sources, from, block);
        } else if !blocks.is_empty() && !blocks.proves(block, &data) {
            let ms = sources.ban_for_wrong_data(from, now);
            plan.on_corrupt_block(from, block);
            self.rebase_stats.count_bad_block_bytes(len);
            slog::error!(cx.log, "fetch: a peer sent a bad block of the base: check its disk. That peer is skipped for \
                a while";
                "peer" => from.0, "block" => block, "ms" => ms);
        } else {
            plan.on_block_verified(sources, from, block);
            // Later reads are checked against exactly these bytes (`storage::checked`). Without an agreed root, the
            // file is verified by its seal before anything else reads it.
            let work = DiskTask::Append { file: fetching.file.clone(), offset, bytes: data };
            cx.queue_task(DiskTaskPurpose::BaseBlock { fetch_id: fetch.id, block }, work);
        }
        self.poll_base_fetch(cx);
    }

    pub fn on_block_written(&mut self, id: u64, block: u64, cx: &mut Context) {
        let Some(fetch) = self.base_fetch_with_id_mut(id) else { return };
        let BaseFetchStage::Fetching(fetching) = &mut fetch.stage else { return };
        fetching.scheduler.on_block_written(block);
        fetching.written_bytes += fetching.block_list.block_hashes.len(block);
        self.poll_base_fetch(cx);
    }

    /// Ends the fetch once the complete base is durable. Before it counts, it is read back and opened.
    fn on_all_blocks_written(&mut self, cx: &mut Context) {
        let Some(fetch) = &self.base_fetch else { return };
        let BaseFetchStage::Fetching(fetching) = &fetch.stage else { return };
        let blocks = fetching.block_list.block_hashes.clone();
        let lister = fetching.block_list.sender;
        let GenerationRecord { number: generation, base_hash, block_root, .. } = fetch.generation;
        if block_root.is_some() {
            fetching.file.identify(DataFileIdentity { generation, base_hash }, blocks.base_len());
        }
        let Some(record) = self.stop_base_fetch() else { return };
        self.rebase_stats.set_progress("verify", 0, blocks.base_len(), cx.now);
        let base_stage = NewBaseStage::start_verifying_fetched(&record, blocks, lister, cx);
        self.rebase = Some(RebaseStage::Making { base_stage, record });
    }

    /// Handles a fetched base whose blocks match the list, but whose hash is wrong. If the list was a peer's own, that
    /// peer is at fault.
    pub fn on_fetched_base_hash_wrong(
        &mut self,
        record: &GenerationRecord,
        lister: NodeId,
        cx: &mut Context,
    ) {
        if record.block_root.is_some() {
            return;
        }
        if let Some((base, sources)) = &mut self.past_fetches.last_base_sources
            && *base == record.base_hash
        {
            let ms = sources.ban_for_wrong_data(lister, cx.now);
            slog::error!(cx.log, "fetch: a peer's list of blocks does not match the base: check its disk. That peer is \
                skipped for a while"; "peer" => lister.0, "ms" => ms);
        }
    }

    /// Handles a part of the block list from a peer, or its reply that it cannot send the list.
    pub fn on_block_list_part(
        &mut self,
        from: NodeId,
        answer: pb::BlockList,
        cx: &mut Context,
    ) -> HandlerResult {
        let now = cx.now;
        let block_bytes = cx.setup.block_bytes;
        let Some(fetch) = &mut self.base_fetch else { return Ok(()) };
        let BaseFetchStage::Listing(listing) = &mut fetch.stage else { return Ok(()) };
        if fetch.id != answer.id || listing.pending_request.is_none_or(|(peer, _)| peer != from) {
            return Ok(());
        }
        let expected = listing.partial_list.as_ref().map_or(0, |(_, parts)| parts.next_missing());
        if answer.first != expected {
            return Ok(()); // a repeated answer
        }
        listing.pending_request = None;
        if answer.hashes.is_empty() {
            listing.peers_to_retry_later.insert(from, now);
            if !answer.has_file {
                fetch.sources.mark_as_lacking_base(from);
            }
            self.request_block_list(cx);
            return Ok(());
        }
        match add_block_list_part(listing, from, &answer, block_bytes) {
            Ok(true) => {
                let (_, parts) = listing.partial_list.take().expect("just taken into");
                let block_hashes = Arc::new(parts.into_complete_list());
                self.on_block_list_complete(FetchedBlockList { block_hashes, sender: from }, cx);
            }
            Ok(false) => self.request_block_list(cx),
            Err(why) => {
                listing.partial_list = None;
                fetch.sources.ban_for_wrong_data(from, now);
                return refuse(format!("block list: {}", why.reason()));
            }
        }
        Ok(())
    }
}

/// Adds a part of the list. Returns true when the list is complete.
fn add_block_list_part(
    listing: &mut BlockListDownload,
    from: NodeId,
    answer: &pb::BlockList,
    block_bytes: u64,
) -> HandlerResult<bool> {
    if answer.block_bytes != block_bytes {
        return refuse(format!("blocks of {} bytes", answer.block_bytes));
    }
    if listing.partial_list.is_none() {
        listing.partial_list = Some((from, PartialHashList::new(answer.base_len, block_bytes)?));
    }
    let (_, parts) = listing.partial_list.as_mut().expect("just made");
    Ok(parts.add_hashes(answer.base_len, answer.first, &answer.hashes)?)
}

#[cfg(test)]
mod tests;
