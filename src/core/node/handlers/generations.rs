//! Packs, and the ways in which a node that is behind reaches the current generation.
//!
//! Each job has an *owner*, whose state is private. No owner uses another: this file passes each input to its owner,
//! and what one owner returns to the next.
//!
//! | owner | job |
//! | --- | --- |
//! | `packing` | this node's part in a pack or a restore |
//! | `rebase` | reaches the current generation from an older one |
//! | `floor_fetch` | gets an elected master the transactions that it lacks |
//! | `fetch_server` | serves the fetches of other nodes |
//! | `space` | measures the disk, and makes room |
//!
//! `new_base`, `base_fetch` and `tail_fetch` each get one thing done, and return how that has ended. The stage that
//! needs the thing owns them. The other modules are what the owners share (`shared`), or have no state.

mod attempts;
mod awaited;
mod base_fetch;
mod discarded_base;
mod fetch_server;
mod floor_fetch;
pub mod full_start;
mod garbage_estimate;
pub mod names;
mod new_base;
mod old_files;
mod packing;
mod past_fetches;
mod rebase;
mod rebase_stats;
mod restarted_rate;
mod room;
mod shared;
mod space;
mod stage;
mod tail_fetch;

use packmaster_proto::admin::{AdminReply, AdminRequest};
use packmaster_proto::control::{Beat, NodeReport, PackTurn, SpaceReport};
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use self::attempts::UnwrittenBases;
use self::awaited::Waiters;
use self::base_fetch::{BaseFetch, BaseFetchInput};
use self::discarded_base::DiscardedBases;
use self::fetch_server::FileServer;
use self::floor_fetch::FloorFetch;
use self::old_files::OldFiles;
use self::packing::PackRun;
use self::rebase::Rebase;
pub use self::rebase::outdated_file::{EMPTIED, prepare_at_start};
use self::restarted_rate::RestartedRate;
use self::shared::Shared;
use self::space::DiskSpace;
use self::tail_fetch::TailFetchInput;
use crate::control::Refusal;
use crate::node::state::{
    CompleteNextFile, Context, GenerationJob, HandlerResult, JobDone, JobPurpose, MastershipInfo,
    NextGenerationFile, ServedFile, VisibleExtent, WaitingCommits, local_file, members,
};
use crate::pack::JobOutcome;
use crate::replication::wire::Position;
use crate::shelf::Shelf;
use crate::storage::task::DiskTaskResult;
use crate::storage::{Disk, DiskError};
use crate::types::NodeId;

/// Drops the result of a job that nothing waits for any more. If the job has built a base, the file is removed.
pub fn discard_job_result(done: JobDone, cx: &mut Context) {
    if let Ok(JobOutcome::Built(_)) = done.result {
        local_file::remove_files(vec![names::temporary_base_name(done.job_id)], cx);
    }
}

/// The owners, and what they share.
#[derive(Default, Serialize, Deserialize)]
pub struct GenerationHandler {
    pack: PackRun,
    rebase: Rebase,
    floor: FloorFetch,
    server: FileServer,
    space: DiskSpace,
    restarted_rate: RestartedRate,
    shared: Shared,
}

impl GenerationHandler {
    pub fn new(disk: &dyn Disk, own: &Shelf) -> Result<GenerationHandler, DiskError> {
        let shared = Shared {
            old_files: OldFiles::read(disk, own)?,
            discarded_bases: DiscardedBases::read(disk)?,
            ..Shared::default()
        };
        Ok(GenerationHandler { shared, ..GenerationHandler::default() })
    }

    pub fn check_invariants(&self, master: Option<MastershipInfo>, cx: &Context) {
        self.pack.check_invariants(cx);
        self.rebase.check_invariants(cx);
        local_file::check_next_file_invariants(cx);
        invariant!(
            !self.floor.is_fetching() || master.is_some_and(|master| !master.is_open),
            "only an elected master that does not serve yet fetches a floor"
        );
        invariant!(
            !(self.floor.is_fetching() && self.rebase.is_fetching_tail()),
            "at most one fetch appends to the file"
        );
        invariant!(
            !self.pack.is_getting_restore_base() || self.rebase.is_idle(),
            "no rebase runs beside the fetch of a restore"
        );
        invariant!(
            !master.is_some_and(|master| master.is_open) || self.rebase.is_at_rest(),
            "a master that serves gets no base for a rebase"
        );
        let fetch_job = self.base_fetch().and_then(BaseFetch::running_job);
        let jobs =
            [self.rebase.build_job(), self.space.mark_job(), fetch_job].into_iter().flatten();
        for job in jobs.chain(self.pack.running_jobs()) {
            invariant!(cx.jobs.is_running(job), "a job that a stage waits for is running: {job}");
        }
        if let Some(fetch) = self.base_fetch() {
            fetch.check_invariants();
        }
    }

    // ---- polls ----

    /// Continues the fetches, and begins a rebase if this node's file is not the current one.
    pub fn poll_rebase(&mut self, cx: &mut Context) {
        if members::is_witness(cx) {
            return;
        }
        self.poll_tail_fetch(TailFetchInput::Poll, cx);
        self.step_base_fetch(BaseFetchInput::Poll, cx);
        self.pack.end_restore_pause_if_over(&self.shared, cx);
        if !self.pack.is_getting_restore_base()
            && !self.shared.old_files.is_leftover_undecided()
            && self.rebase.poll_pause(&mut self.shared, cx)
        {
            let written_bytes = self.space.new_file_bytes();
            self.rebase.begin_if_outdated(
                self.floor.is_fetching(),
                written_bytes,
                &mut self.shared,
                cx,
            );
        }
    }

    pub fn poll_pack(&mut self, master: Option<MastershipInfo>, cx: &mut Context) {
        let may_fetch = !self.is_rebasing_or_fetching();
        self.restarted_rate.poll(cx);
        self.pack.poll(master, may_fetch, &mut self.shared, cx);
    }

    /// Removes the files that need not be kept, and those whose space is needed.
    pub fn poll_old_files_and_space(&mut self, waiting: WaitingCommits, cx: &mut Context) {
        let is_rebasing_or_fetching = self.is_rebasing_or_fetching();
        let names_in_work = |cx: &Context| {
            let fetch = self.pack.restore_fetch().or(self.rebase.base_fetch());
            let next = cx.file.next_file().map(|next| next.name().to_owned());
            let names = [
                self.pack.name_in_work(),
                self.rebase.name_in_work(),
                fetch.map(BaseFetch::name),
                next,
            ];
            names.into_iter().flatten().collect()
        };
        let Shared { old_files, discarded_bases, .. } = &mut self.shared;
        old_files.scan_and_prune(is_rebasing_or_fetching, names_in_work, discarded_bases, cx);
        self.space.poll(waiting, self.pack.is_writing_new_file(), old_files, cx);
    }

    pub fn next_block_request_us(&self) -> Option<u64> {
        self.base_fetch()?.next_block_request_us()
    }

    // ---- packs and flips ----

    /// The replicated state has changed.
    pub fn on_pack_changed(&mut self, cx: &mut Context) {
        if let Some(seal) = self.pack.take_new_seal(cx) {
            self.shared.garbage.record_seal(&seal, cx);
            self.space.adopt_mark_of_pack(&seal, cx);
        }
        if let Some(attempt) = self.pack.on_pack_changed(&mut self.shared, cx) {
            self.rebase.take_over(attempt);
        }
    }

    pub fn on_build_or_hold_order(&mut self, turn: PackTurn, cx: &mut Context) -> HandlerResult {
        self.pack.on_build_or_hold_order(turn, cx)
    }

    /// The reply to a request for a pack, if the leader should not decide on it yet.
    pub fn refuse_pack_while_measuring(
        &mut self,
        request: &AdminRequest,
        own: &Beat,
        cx: &Context,
    ) -> Option<AdminReply> {
        self.space.refuse_pack_while_measuring(request, own, cx)
    }

    /// Takes the next generation's file if it is complete and was elected. The caller must make it the current file.
    pub fn take_elected_next_file(&mut self, cx: &mut Context) -> Option<CompleteNextFile> {
        if !local_file::next_is_elected(cx) {
            return None;
        }
        let next = cx.file.take_complete_next_file()?;
        self.pack.on_next_file_taken();
        Some(next)
    }

    pub fn on_generation_switched(&mut self, cx: &mut Context) {
        self.rebase.on_generation_switched();
        self.shared.unwritten_bases = UnwrittenBases::default();
        self.space.on_generation_switched(cx);
        self.shared.old_files.rescan_directory_soon();
    }

    /// Records that a rebase has reached the current file. `built`: the base was built locally, not fetched.
    pub fn note_rebased(&mut self, built: bool, cx: &Context) {
        self.shared.stats.note_rebased(cx.file.generation(), built, cx);
    }

    /// The current file was truncated. The next generation's file, which followed it, may be gone.
    pub fn on_file_truncated(&mut self, cx: &Context) {
        if cx.file.next_file().is_none() {
            self.pack.on_next_file_removed();
        }
    }

    // ---- this node's fetches ----

    /// There is at most one: that of a restore, or that of a rebase.
    fn base_fetch(&self) -> Option<&BaseFetch> {
        self.pack.restore_fetch().or(self.rebase.base_fetch())
    }

    fn base_fetch_awaits(&self, id: u64) -> bool {
        self.base_fetch().is_some_and(|fetch| fetch.awaits(id))
    }

    fn step_base_fetch(&mut self, input: BaseFetchInput, cx: &mut Context) {
        if self.pack.restore_fetch().is_some() {
            self.pack.step_restore_fetch(input, &mut self.shared, cx);
        } else {
            self.rebase.step_base_fetch(input, &mut self.shared, cx);
        }
    }

    /// There is at most one: that of a floor, or that of a rebase.
    fn step_tail_fetch(&mut self, input: TailFetchInput, cx: &mut Context) -> HandlerResult {
        if self.floor.is_fetching() {
            self.floor.step(input, &mut self.shared.stats, cx)
        } else {
            self.rebase.step_tail_fetch(input, &mut self.shared.stats, cx)
        }
    }

    /// For an input that is no message, and so cannot be refused.
    fn poll_tail_fetch(&mut self, input: TailFetchInput, cx: &mut Context) {
        let outcome = self.step_tail_fetch(input, cx);
        cx.log_if_message_refused(cx.setup.id, outcome);
    }

    /// On the elected master: `holder` has reported the `floor`, which this node lacks.
    pub fn fetch_floor(&mut self, floor: Position, holder: NodeId, cx: &mut Context) {
        if !self.is_fetching_tail() {
            self.floor.start(floor, holder, cx);
        }
        self.poll_tail_fetch(TailFetchInput::Poll, cx);
    }

    pub fn cancel_floor_fetch(&mut self) {
        self.floor.cancel();
    }

    pub fn resume_tail_fetch_after_write(&mut self, cx: &mut Context) {
        self.poll_tail_fetch(TailFetchInput::FileChanged, cx);
    }

    pub fn on_probe_reply(
        &mut self,
        from: NodeId,
        reply: pb::ProbeReply,
        cx: &mut Context,
    ) -> HandlerResult {
        if self.base_fetch_awaits(reply.id) {
            self.step_base_fetch(BaseFetchInput::ProbeReply(from, Box::new(reply)), cx);
            return Ok(());
        }
        self.step_tail_fetch(TailFetchInput::ProbeReply(from, Box::new(reply)), cx)
    }

    pub fn on_fetch_reply(
        &mut self,
        from: NodeId,
        reply: pb::FetchReply,
        cx: &mut Context,
    ) -> HandlerResult {
        if self.base_fetch_awaits(reply.id) {
            self.step_base_fetch(
                BaseFetchInput::Block { from, offset: reply.offset, data: reply.data },
                cx,
            );
            return Ok(());
        }
        match self.floor.take_abandoned_request(from, &reply) {
            Some(request) => request.keep_data(&reply, cx),
            None => self.step_tail_fetch(TailFetchInput::FetchReply(from, reply), cx),
        }
    }

    pub fn on_block_list_part(&mut self, from: NodeId, part: pb::BlockList, cx: &mut Context) {
        if self.base_fetch_awaits(part.id) {
            self.step_base_fetch(BaseFetchInput::ListPart(from, part), cx);
        }
    }

    pub fn on_fetch_connection_changed(&mut self, peer: NodeId, is_up: bool, cx: &mut Context) {
        self.step_base_fetch(BaseFetchInput::ConnectionChanged { peer, is_up }, cx);
    }

    // ---- the fetches of others ----

    pub fn file_server(&mut self) -> &mut FileServer {
        &mut self.server
    }

    pub fn files_tools_may_copy(
        &self,
        extent: VisibleExtent,
        cx: &Context,
    ) -> Result<Vec<ServedFile>, Refusal> {
        fetch_server::files_tools_may_copy(extent, &self.shared.old_files, cx)
    }

    // ---- the disk ----

    pub fn on_base_file_created(&mut self, fetch_id: u64, done: DiskTaskResult, cx: &mut Context) {
        if self.base_fetch_awaits(fetch_id) {
            self.step_base_fetch(BaseFetchInput::FileCreated(done), cx);
        }
    }

    pub fn on_block_written(&mut self, fetch_id: u64, block: u64, cx: &mut Context) {
        if self.base_fetch_awaits(fetch_id) {
            self.step_base_fetch(BaseFetchInput::BlockWritten(block), cx);
        }
    }

    pub fn on_base_renamed(&mut self, task: u64, cx: &mut Context) {
        self.pack.on_base_renamed(task, cx);
        self.rebase.on_base_renamed(task, cx);
        self.step_base_fetch(BaseFetchInput::Renamed(task), cx);
    }

    /// The first thing to go is a base that no other node relies on.
    pub fn on_append_lacks_space(&mut self, error: &DiskError, cx: &mut Context) {
        let has_given_up_base = !mutant!(BaseKeptOnFullDisk)
            && (self.pack.give_up_base(cx)
                || self.pack.give_up_restore_fetch(&mut self.shared, cx)
                || self.rebase.give_up_base(&mut self.shared, cx));
        self.space.on_append_lacks_space(error, has_given_up_base, &mut self.shared.old_files, cx);
    }

    // ---- jobs ----

    /// The jobs that commits wait for, and those of a pack of a damaged file, which holds back the backups. Also the
    /// jobs that would not catch up with the clients otherwise.
    pub fn urgent_jobs(&self, has_waiting_client: bool, cx: &Context) -> Vec<u64> {
        let removes_damage = |(_, purpose): &(u64, JobPurpose)| {
            use GenerationJob::{BaseFetch, Mark, NewBase, Rechain};
            matches!(purpose, JobPurpose::Generations(Mark | NewBase | Rechain | BaseFetch))
                && local_file::is_damage_only_garbage(cx)
                && !mutant!(UrgentJobStarves)
        };
        awaited::awaited_jobs(self.waiters(has_waiting_client, cx), cx)
            .chain(cx.jobs.running().filter(removes_damage).map(|(job, _)| job))
            .chain(self.pack.losing_mark_job())
            .chain(self.pack.running_jobs().filter(|_| self.restarted_rate.has_file_doubled()))
            .chain(cx.file.next_file().and_then(NextGenerationFile::urgent_job))
            .collect()
    }

    /// The setting `pack.rate`, or 0 for no limit while commits wait for a job.
    pub fn job_rate(&self, has_waiting_client: bool, cx: &Context) -> u64 {
        self.restarted_rate.raise(awaited::job_rate(self.waiters(has_waiting_client, cx), cx))
    }

    fn waiters(&self, has_own_client: bool, cx: &Context) -> Waiters {
        Waiters::new(self.space.are_commits_held(cx), has_own_client)
    }

    /// A job has ended. The pack, rebase or fetch that started it may have ended before.
    pub fn on_job_done(&mut self, purpose: GenerationJob, done: JobDone, cx: &mut Context) {
        let job = done.job_id;
        if matches!(purpose, GenerationJob::NewBase | GenerationJob::Rechain)
            && space::has_job_lacked_space(&done)
        {
            self.shared.old_files.remove_next_file(cx);
        }
        match purpose {
            GenerationJob::Mark if self.pack.has_job(job) => self.pack.on_mark_job_done(done, cx),
            GenerationJob::Mark if self.space.mark_job() == Some(job) => {
                self.space.on_mark_job_done(done, cx)
            }
            GenerationJob::NewBase if self.pack.has_job(job) => {
                self.pack.on_build_job_done(done, &mut self.shared, cx)
            }
            GenerationJob::NewBase if self.rebase.build_job() == Some(job) => {
                self.rebase.on_build_job_done(done, &mut self.shared, cx)
            }
            GenerationJob::BaseFetch if self.is_base_fetch_job(job) => {
                self.step_base_fetch(BaseFetchInput::JobDone(done.result), cx)
            }
            GenerationJob::Mark | GenerationJob::NewBase | GenerationJob::BaseFetch => {
                discard_job_result(done, cx)
            }
            GenerationJob::Rechain => self.on_pass_done(done, cx),
            GenerationJob::OpenOld => self.server.on_old_file_opened(done.result, cx),
            GenerationJob::Serve => {
                self.server.on_serve_job_done(job, done.result, &mut self.shared.stats, cx)
            }
        }
    }

    fn on_pass_done(&mut self, done: JobDone, cx: &mut Context) {
        let (is_of_rebase, is_damage) =
            (local_file::next_is_elected(cx), done.has_hit_damaged_block);
        match local_file::on_pass_done(done, cx) {
            Ok(()) => {}
            Err(error) if is_of_rebase => {
                self.rebase.on_rechain_failed(error.to_string(), &mut self.shared, cx)
            }
            Err(error) => self.pack.on_rechain_failed(&error, is_damage, cx),
        }
    }

    pub fn on_job_progress(&mut self, job: u64, permille: u32, moved: u64, cx: &mut Context) {
        cx.file.on_pass_progress(job, moved);
        self.pack.on_job_progress(job, permille, moved);
        if self.rebase.build_job() == Some(job) || self.is_base_fetch_job(job) {
            self.shared.stats.set_progress_permille(permille, cx.now);
        }
    }

    fn is_base_fetch_job(&self, job: u64) -> bool {
        self.base_fetch().and_then(BaseFetch::running_job) == Some(job)
    }

    // ---- what others are told ----

    /// Whether this node is moving to another generation, or fetching transactions that are missing from its file.
    pub fn is_rebasing_or_fetching(&self) -> bool {
        self.is_rebasing() || self.floor.is_fetching()
    }

    /// The fetch of a restore's base counts as a rebase.
    pub fn is_rebasing(&self) -> bool {
        !self.rebase.is_idle() || self.pack.is_getting_restore_base()
    }

    pub fn is_fetching_tail(&self) -> bool {
        self.floor.is_fetching() || self.rebase.is_fetching_tail()
    }

    /// What the rebase is doing, for the status; None if there is none.
    pub fn rebase_status_text(&self, cx: &Context) -> Option<String> {
        let mut progress = self.shared.stats.progress_text(cx.now);
        if !progress.is_empty() && self.job_rate(false, cx) > 0 {
            progress += ", limited by the setting pack.rate";
        }
        self.pack
            .restore_fetch_status_text(&progress)
            .or_else(|| self.rebase.status_text(&progress))
    }

    pub fn fill_heartbeat(&self, beat: &mut Beat, cx: &Context) {
        beat.pack = self.pack.progress(&self.shared, cx);
        if let Some(progress) = &mut beat.pack {
            progress.first_file_bytes = self.restarted_rate.first_file_bytes();
        }
        beat.garbage_bytes = self.shared.garbage.bytes(cx);
        beat.releasable_bytes = self.shared.old_files.releasable_bytes(cx);
        let keeps_outdated_file = self.rebase.keeps_outdated_file();
        beat.pack_space =
            self.space.report().map(|report| SpaceReport { keeps_outdated_file, ..report });
    }

    pub fn fill_node_report(&self, report: &mut NodeReport, cx: &Context) {
        report.rebase = self.shared.stats.last_summary().to_owned();
        report.rebases = Some(self.shared.stats.report(cx.now));
        report.discarded_base = self.shared.discarded_bases.report(cx);
        self.shared.old_files.fill_node_report(report);
    }
}

#[cfg(test)]
mod tests;
