//! The router delivers every input to its handler, and every event that a handler emits to the handlers that it
//! concerns.
//!
//! If several handlers must act in a certain order, that order is defined here and nowhere else.

mod doze;
mod flips;
pub(super) mod heartbeat;
mod replicated_state;
mod timers;

use std::mem;

use packmaster_proto::admin::AdminRequest;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::control::Beat;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Lane, PeerMessage, Seen};
use packmaster_proto::proxy::{LinkMessage, link_message};
use serde::{Deserialize, Serialize};

use self::doze::InputWeight;
use self::heartbeat::{basic_heartbeat, heartbeat_for_own_status, heartbeat_with_report};
use super::handlers::clients::DurusClientHandler;
use super::handlers::file_check::FilePresenceChecker;
use super::handlers::generations::{self, GenerationHandler};
use super::handlers::indexer::{Indexer, ScrubFindings};
use super::handlers::leader::ControllerRunner;
use super::handlers::proxies::ConnectedProxies;
use super::handlers::reconstruct::FileReconstructor;
use super::handlers::repair::BlockRepair;
use super::handlers::role::master::Master;
use super::handlers::role::master::replicator::Replicator;
use super::handlers::role::master::replicator::missed::is_prefetch_for_slave;
use super::handlers::role::open::OpenMaster;
use super::handlers::role::{Role, confirm};
use super::handlers::scrub::ScrubScheduler;
use super::handlers::{admin, copies, heartbeats};
use crate::admin::dispatch::{AdminHandlerKind as Handler, handler_of};
use crate::delays::RetryTimer;
use crate::durus::progress::Moving;
use crate::node::state::{
    Action, BadMessage, Context, DiskTaskPurpose, Event, HandlerResult, IgnoreReason, Input,
    JobPurpose, LoopbackMessage, PollTiming, archive, consensus, jobs, local_file, loss_signs,
    members, memory, missing_commits, peers, stop, time, voter, way_back,
};
use crate::pack::{JobError, JobOutcome};
use crate::policy::catch_up::CatchUp;
use crate::replication::quorum::Durability;
use crate::replication::requests::{self, ReplyEnvelope, RequestEnvelope};
use crate::storage::DiskError;
use crate::storage::task::DiskTaskResult;
use crate::types::{Generation, LinkId, NodeId, Now};
use crate::work::{self, StepCostCounters};

/// Greatest number of polls of each handler in one step. Remaining work is left to the next step, so that steps end.
const POLL_PASSES_MAX: usize = 8;

/// The polls of one pass: first those for the replicated state, then data, then clients, and last the messages to other
/// nodes.
const HANDLER_POLLS: [fn(&mut Core); 31] = [
    |core| local_file::emit_durable_event_if_due(&mut core.cx),
    Core::poll_raft,
    |core| missing_commits::poll(&mut core.cx),
    |core| voter::end_rollback_check_if_proved(&mut core.cx),
    |core| voter::form_cluster_if_all_new(&mut core.cx),
    |core| voter::propose_barrier_if_promise_lost(&mut core.cx),
    |core| voter::help_rejoining_members(&mut core.cx),
    |core| voter::mark_outdated_disk_for_rejoin(&mut core.cx),
    |core| members::exit_if_removed(&mut core.cx),
    |core| members::poll_connections(&mut core.cx),
    |core| {
        if !core.reconstruction.must_rebase_wait(&core.cx) {
            core.generations.poll_rebase(&mut core.cx);
        }
    },
    |core| core.generations.poll_pack(core.role.mastership_info(), &mut core.cx),
    |core| local_file::poll_rechain(&mut core.cx),
    |core| {
        let space = core.role.as_open_master().map(OpenMaster::commit_space);
        let waiting = space.map(|space| space.commits_waiting_for_space(&core.cx));
        core.generations.poll_old_files_and_space(waiting.unwrap_or_default(), &mut core.cx);
    },
    |core| {
        let rate = core.generations.job_rate(core.has_client_waiting_for_job(), &core.cx);
        core.scrub.send_rate_limits_to_shell(rate, &mut core.cx);
    },
    |core| core.scrub.poll_scrub(core.generations.is_rebasing_or_fetching(), &mut core.cx),
    |core| {
        if let Some(master) = core.role.as_open_master_mut() {
            let is_connected = |proxy| core.proxies.is_connected_anywhere(proxy, &core.cx);
            master.forget_lost_senders(is_connected, &core.cx);
        }
    },
    |core| core.role.poll_master(core.generations.is_fetching_tail(), &mut core.cx),
    |core| {
        let master = core.role.as_open_master();
        let waits = || master.map_or_else(Vec::new, |master| master.waits(&core.cx));
        core.clients.count_masters_waits(waits, core.cx.now);
    },
    |core| core.clients.poll_sessions_and_requests(&mut core.cx),
    |core| {
        if core.copy_server.has_list_requests() {
            let own = CatchUp::of(&basic_heartbeat(core));
            let files = |extent, cx: &Context| core.generations.files_tools_may_copy(extent, cx);
            core.copy_server.poll_list_requests(own, &files, &mut core.cx);
        }
    },
    |core| {
        let root_blocker =
            core.role.as_open_master().and_then(OpenMaster::proxy_blocking_root_creation);
        core.proxies.expire_silent_proxies(root_blocker, &mut core.cx);
    },
    |core| local_file::report_lost_tails(&mut core.cx),
    |core| loss_signs::update_once_a_second(&mut core.cx),
    |core| memory::update_lowest_limit(&mut core.cx),
    |core| {
        if core.admin.has_pending_requests() {
            let own = heartbeat_with_report(core);
            core.admin.poll_pending_requests(&own, &mut core.cx);
        }
    },
    Core::poll_controller,
    |core| {
        if let Some(slave) = core.role.as_slave_mut() {
            slave.discard_damaged_tail(&mut core.cx);
        }
    },
    |core| core.reconstruction.poll_reconstruction(&mut core.cx),
    |core| core.repair.poll_repair(&mut core.cx),
    |core| {
        let scrub =
            ScrubFindings::new(core.scrub.has_unverified_prefix(), core.scrub.exit_reason());
        core.indexer.poll_index(scrub, core.generations.is_rebasing_or_fetching(), &mut core.cx);
    },
];

/// One node: its handlers and their shared state. See the module `node`.
#[derive(Serialize, Deserialize)]
pub struct Core {
    pub(super) cx: Context,
    /// Work remains from the last step, so the next step is due at once.
    pub(super) has_more_work: bool,
    /// When the last input arrived that keeps this node from dozing.
    pub(super) last_work: RetryTimer,
    pub(super) last_step_cost: StepCostCounters,
    pub(super) role: Role,
    pub(super) clients: DurusClientHandler,
    pub(super) proxies: ConnectedProxies,
    pub(super) generations: GenerationHandler,
    pub(super) repair: BlockRepair,
    pub(super) reconstruction: FileReconstructor,
    pub(super) scrub: ScrubScheduler,
    pub(super) indexer: Indexer,
    pub(super) file_checker: FilePresenceChecker,
    pub(super) controller_runner: ControllerRunner,
    pub(super) heartbeat_sender: heartbeats::HeartbeatSender,
    pub(super) admin: admin::AdminRequestHandler,
    pub(super) copy_server: copies::FileCopyServer,
}

impl Core {
    /// Sets the last time that the previous process accepted as plausible. Call this before the first step.
    pub fn remember_believed_time(&mut self, believed_us: u64) {
        self.cx.clock.set_last_run_trusted_us(believed_us);
    }

    /// Whether the core's serialized form would contain everything that a replay needs.
    pub(crate) fn can_snapshot_for_replay(&self) -> bool {
        self.cx.raft.driver().is_at_rest()
    }

    pub(crate) fn set_logger(&mut self, log: slog::Logger) {
        self.cx.log = log;
    }

    /// Handles one input. Time must never go back between calls.
    pub fn step(&mut self, now: Now, input: Input, out: &mut Vec<Action>) {
        self.step_in_round(now, input, PollTiming::Now, out);
    }

    /// Like `step`, for one of several inputs that have arrived together. [`Input::poll_before`] gives `poll`.
    pub(crate) fn step_in_round(
        &mut self,
        now: Now,
        input: Input,
        poll: PollTiming,
        out: &mut Vec<Action>,
    ) {
        self.last_step_cost = StepCostCounters::default();
        if self.cx.has_exited() {
            return;
        }
        // Drops the work that this thread has counted since the last step.
        work::take_step_cost();
        mem::swap(&mut self.cx.actions, out);
        time::set_step_time(now, &mut self.cx);
        self.cx.file.shelf().keep_reads(true);
        let weight = InputWeight::of(&input, &self.cx);
        self.note_input(weight);
        self.on_input(input);
        self.deliver_events();
        match poll {
            PollTiming::Now => self.poll_or_doze(weight),
            PollTiming::Later => self.has_more_work = true,
        }
        self.cx.file.shelf().keep_reads(false);
        if let Some(end) = self.cx.take_exit_action() {
            if self.cx.shutdown.disk_failure_text().is_some() {
                // The other nodes show the reason until the next process of this node reports, and replace a master at
                // once.
                self.send_heartbeats(basic_heartbeat(self));
            }
            self.cx.actions.push(end);
        }
        mem::swap(&mut self.cx.actions, out);
        self.last_step_cost = work::take_step_cost();
    }

    fn on_input(&mut self, input: Input) {
        let cx = &mut self.cx;
        match input {
            Input::Tick => {
                self.clients.run_queued_work(cx);
                self.with_open_master(OpenMaster::continue_large_commit);
            }
            Input::Peer { from, from_disk, message } => self.on_peer(from, from_disk, message),
            Input::PeerUp { peer } => self.on_peer_up(peer),
            Input::PeerDown { peer, refused } => {
                let is_news = cx.peers.health_mut().on_disconnected(peer, refused, cx.now);
                self.on_peer_down(peer, refused, is_news);
            }
            Input::PeerUnusable { peer } => {
                let is_news = cx.peers.health_mut().on_unusable_connection(peer, cx.now);
                self.on_peer_down(peer, false, is_news);
            }
            Input::PeerOdd { peer, kind, what } => consensus::on_peer_oddity(peer, kind, &what, cx),
            Input::Certificate(report) => peers::on_certificate_report(report, cx),
            Input::Enrolment(report) => peers::on_enrolment_report(report, cx),
            Input::LostSocket(why) => peers::on_lost_socket(why, cx),
            Input::ProxyRefused { name, version } => {
                self.proxies.on_proxy_refused(name, version, cx)
            }
            Input::Newcomer { member, last_node } => members::on_newcomer(member, last_node, cx),
            Input::Moved { node, disk, peer, certified } => {
                members::on_moved(node, disk, peer, certified, cx)
            }
            Input::MembersTold { members, last_node } => {
                members::on_members_reported(members, last_node, cx)
            }
            Input::ClientOpened { .. }
            | Input::ClientData { .. }
            | Input::ClientDrained { .. }
            | Input::ClientFinished { .. }
            | Input::ClientClosed { .. } => self.clients.on_client_input(input, cx),
            Input::LinkOpened { link, peer, .. } => self.proxies.on_link_opened(link, peer, cx),
            Input::Link { link, message } => self.on_proxy_link_message(link, *message),
            Input::LinkClosed { link } => self.proxies.on_link_closed(link),
            Input::Prefetched { conn, read } if self.proxies.is_proxy_disk_read(conn) => {
                self.proxies.on_prefetched(conn, read, cx)
            }
            Input::Prefetched { conn, .. } if is_prefetch_for_slave(conn) => {
                self.with_replicator(|replicator, _| replicator.on_prefetched(conn))
            }
            Input::Prefetched { conn, read } => self.clients.on_prefetched(conn, read, cx),
            Input::Admin { request, message } => self.on_admin_request(request, message),
            Input::DiskDone { task, result } => self.on_disk_done(task, result),
            Input::RaftDone { number, result } => consensus::on_raft_done(number, result, cx),
            Input::RaftLooked { result } => self.file_checker.on_raft_log_checked(result, cx),
            Input::JobProgress { job, permille, moved } => {
                self.generations.on_job_progress(job, permille, moved, cx);
                self.indexer.on_job_progress(job, moved, cx);
                self.scrub.on_scrub_progress(job, permille);
            }
            Input::JobDone { job, result } => self.on_job_done(job, result),
            Input::Hold(_) => {}
            Input::Stop => stop::on_stop_requested(cx),
        }
    }

    fn with_open_master(&mut self, work: impl FnOnce(&mut OpenMaster, &mut Context)) {
        if let Some(master) = self.role.as_open_master_mut() {
            work(master, &mut self.cx);
        }
    }

    fn with_replicator(&mut self, work: impl FnOnce(&mut Replicator, &Context)) {
        if let Some(replicator) = self.role.as_master_mut().and_then(Master::replicator_mut) {
            work(replicator, &self.cx);
        }
    }

    fn on_proxy_link_message(&mut self, link: LinkId, message: LinkMessage) {
        if let Some(link_message::Kind::Confirm(question)) = &message.kind {
            let reply = self.role.confirm_to_proxy(question, message.incarnation, &mut self.cx);
            let reply = link_message::Kind::ConfirmReply(reply);
            return self.cx.actions.push(Action::link_send(link, 0, reply));
        }
        if let Some((name, ping)) = self.proxies.as_ping(link, &message) {
            self.clients.add_proxy_activity(link, name, ping, &self.cx);
        }
        self.proxies.on_message(link, message, &mut self.cx);
    }

    /// The work of the last step.
    pub fn work(&self) -> StepCostCounters {
        self.last_step_cost
    }

    /// When the core needs a `Tick`, in microseconds of the monotonic clock.
    pub fn deadline(&self) -> u64 {
        timers::next_due_us(self)
    }

    /// The status as of the last step. The simulator reads it without disturbing the node.
    pub fn status(&self) -> crate::admin::model::Status {
        let view = admin::cluster_view(&heartbeat_for_own_status(self), &self.cx);
        crate::admin::status::status(&view)
    }

    /// For the simulator: the clients that this node keeps waiting.
    pub fn waits(&self) -> Vec<crate::durus::waits::Wait> {
        let mut waits = self.clients.memory_waits();
        waits.extend(
            self.role.as_open_master().into_iter().flat_map(|master| master.waits(&self.cx)),
        );
        waits
    }

    /// Panics if the state breaks a rule that the code relies on. The simulator calls this after every step.
    pub fn check_invariants(&self) {
        if self.cx.has_exited() {
            return;
        }
        self.clients.check_invariants();
        self.controller_runner.check_invariants(&self.cx);
        if let Some(replicator) = self.role.as_master().and_then(Master::replicator) {
            replicator.check_invariants(&self.cx);
        }
        self.generations.check_invariants(self.role.mastership_info(), &self.cx);
    }

    /// The setting `durability`, as this node has applied it.
    pub fn durability(&self) -> Durability {
        self.cx.settings.durability
    }

    /// The state that an administrator's request acts on, as this node knows it now.
    pub fn seen(&self, message: &AdminRequest) -> Seen {
        admin::state_seen_by_request(message, &self.cx)
    }

    /// The jobs that commits or backups wait for. They run at normal priority, and all others at a low one.
    pub fn urgent_jobs(&self) -> Vec<u64> {
        let mut urgent = self.generations.urgent_jobs(self.has_client_waiting_for_job(), &self.cx);
        urgent.extend(self.repair.examination_job());
        urgent
    }

    /// Whether a client waits on this node while it rebases. Only a client that waits has a deadline.
    fn has_client_waiting_for_job(&self) -> bool {
        self.cx.jobs.running().next().is_some()
            && !local_file::has_elected_file(&self.cx)
            && self.clients.next_client_deadline_us(&self.cx).is_some()
    }

    /// The generation of the current file.
    pub fn generation(&self) -> Generation {
        self.cx.file.generation()
    }

    fn poll_all_handlers(&mut self) {
        // Each pass can make the next one possible.
        for _ in 0..POLL_PASSES_MAX {
            for poll in HANDLER_POLLS {
                poll(self);
                self.deliver_events();
            }
            let has_delivered = self.deliver_loopback_messages();
            let has_proposed = self.cx.raft.take_new_proposal_flag();
            self.has_more_work = has_proposed || has_delivered;
            if !self.has_more_work {
                break;
            }
        }
        self.poll_proxies();
        self.cx.file.discard_stale_pieces();
        if let Some(master) = self.role.as_master_mut() {
            master.note_opening_progress(&mut self.cx);
        }
        local_file::measure_disk_space_if_due(0, &mut self.cx);
        self.role.resume_appends_if_space(&mut self.cx);
        self.file_checker.poll_file_check(&mut self.cx);
        if self.heartbeat_sender.prepare_if_due(&mut self.cx) {
            let mut beat = basic_heartbeat(self);
            self.heartbeat_sender.measure_chases(&mut beat, &self.cx);
            peers::observe_own_heartbeat(&beat, &mut self.cx);
            if self.heartbeat_sender.is_due(&self.cx) {
                self.send_heartbeats(beat);
            }
        }
        stop::hand_over_and_exit_if_stopping(&mut self.cx);
        // No event is left for the next step.
        self.deliver_events();
        local_file::assert_positions_within_file(&self.cx);
    }

    fn poll_proxies(&mut self) {
        let is_serving = self.clients.is_serving();
        let lags = self.heartbeat_sender.has_lasting_lag(self.role.as_open_master().is_some());
        self.proxies.poll(is_serving, self.clients.is_sampling_activity(), lags, &mut self.cx);
    }

    fn poll_controller(&mut self) {
        if self.controller_runner.take_due_run(&mut self.cx) {
            let own = basic_heartbeat(self);
            self.controller_runner.run_controller(&own, &mut self.cx);
        }
    }

    pub(super) fn deliver_events(&mut self) {
        while let Some(event) = self.cx.pop_event() {
            let cx = &mut self.cx;
            match event {
                Event::TakesPart => self.act_on_election_phase(None),
                Event::Fenced => {
                    self.generations.cancel_floor_fetch();
                    self.clients.hold_clients_if_uncommitted(cx);
                }
                Event::Durable => {
                    self.role.on_own_file_durable(cx);
                    local_file::write_sync_marker_if_due(cx);
                    self.generations.resume_tail_fetch_after_write(cx);
                }
                Event::Committed => self.make_committed_visible(),
                Event::Open => self.role.open_epoch(cx),
                Event::LacksFloor(floor, holder) => self.generations.fetch_floor(floor, holder, cx),
                Event::Cut(seq) => {
                    self.clients.on_file_truncated(seq, cx);
                    self.generations.on_file_truncated(cx);
                }
                Event::CutDone => {
                    self.role.on_cut_back_done(cx);
                    self.generations.resume_tail_fetch_after_write(cx);
                }
                Event::Rebased(rebased) => self.on_rebased(*rebased),
                Event::NextComplete => self.on_next_file_complete(),
                Event::Repaired => {
                    self.clients.resume_repaired_sessions(cx);
                    self.generations.resume_tail_fetch_after_write(cx);
                    self.role.report_position_if_fenced(cx);
                    cx.request_heartbeat();
                }
                Event::VerifyAgain => self.scrub.request_new_pass(),
                Event::Reported(from, report) => self.controller_runner.on_report(from, *report),
                Event::PromoteAsked(request, epoch) => {
                    self.controller_runner.request_promotion(request, epoch, cx)
                }
                Event::HoldCommits(slave) => {
                    self.with_open_master(|master, cx| master.hold_commits_for_handover(slave, cx))
                }
                Event::NotRegistered(epoch) => self.clients.on_not_registered(epoch),
                Event::TurnAwaited(wait) => self.clients.on_turn_awaited(wait, cx),
                Event::EndHold => self.with_open_master(|master, _| master.end_handover_hold()),
            }
        }
    }

    fn on_admin_request(&mut self, request: u64, message: AdminRequest) {
        let cx = &mut self.cx;
        if let Some(Verb::NameClient(client)) = &message.verb {
            return self.clients.name_client(client, cx);
        }
        let id = message.id;
        let reply = match handler_of(&message) {
            Handler::Scrub => {
                admin::reply(id, self.scrub.on_verify_request(self.generations.is_rebasing(), cx))
            }
            Handler::WayBack => way_back::release_pre_restore_files(id, cx),
            Handler::Archive => {
                archive::answer(&message, cx).expect("the request is about the archive")
            }
            Handler::MissingCommits => {
                return missing_commits::on_accept_request(request, &message, cx);
            }
            Handler::Top { for_ms } => return self.clients.on_top_request(request, id, for_ms, cx),
            Handler::Copies => {
                let files =
                    |extent, cx: &Context| self.generations.files_tools_may_copy(extent, cx);
                let handled = self.copy_server.on_copy_request(request, &message, &files, cx);
                return handled.expect("the request is about files");
            }
            Handler::AnyNode | Handler::Leader => {
                let own = heartbeat_for_own_status(self);
                match self.generations.refuse_pack_while_measuring(&message, &own, &self.cx) {
                    Some(refusal) => return self.cx.answer_request(request, refusal),
                    None => return self.admin.on_admin(request, message, &own, &mut self.cx),
                }
            }
            Handler::Session
            | Handler::Salvage
            | Handler::RestorePlan
            | Handler::Enrolment
            | Handler::Telemetry
            | Handler::Recorder => {
                crate::admin::refusal(id, "this node cannot answer that request")
            }
        };
        cx.answer_request(request, reply);
    }

    pub(super) fn on_disk_done(&mut self, task: u64, result: Result<DiskTaskResult, DiskError>) {
        use DiskTaskPurpose as Purpose;
        let cx = &mut self.cx;
        if let Err(error) = &result
            && cx.tasks.is_append(task)
            && error.is_write_without_space()
        {
            return self.generations.on_append_lacks_space(error, cx);
        }
        let Some(purpose) = local_file::finish_disk_task(task, cx) else { return };
        let done = match result {
            Ok(done) => done,
            Err(_) if mutant!(FailedSyncIgnored) => DiskTaskResult::Nothing,
            Err(error) => return stop::on_disk_failed(&error, cx),
        };
        match purpose {
            Purpose::Append { generation, tip } => cx.file.on_append_durable(generation, tip),
            Purpose::AppendNext { generation, tip } => {
                cx.file.on_next_file_append_durable(generation, tip)
            }
            Purpose::Promise { epoch } => self.role.on_promise_durable(epoch, cx),
            Purpose::CutBack => cx.emit(Event::CutDone),
            Purpose::Flip => cx.request_heartbeat(),
            Purpose::BaseNamed => self.generations.on_base_renamed(task, cx),
            Purpose::BaseFile { fetch_id } => {
                self.generations.on_base_file_created(fetch_id, done, cx)
            }
            Purpose::BaseBlock { fetch_id, block } => {
                self.generations.on_block_written(fetch_id, block, cx)
            }
            Purpose::Recovered => self.role.on_recovered(cx),
            Purpose::Rejoined => voter::on_rejoining_marker_removed(cx),
            Purpose::Founded => voter::on_first_promise_durable(cx),
            Purpose::Outdated => voter::restart_to_rejoin(cx),
            Purpose::Repair => self.repair.on_blocks_written(task, done, cx),
            Purpose::Reconstruct => self.reconstruction.on_patches_written(task, done, cx),
            Purpose::LossAccepted { request, id } => {
                missing_commits::on_acceptance_durable(request, id, cx)
            }
            Purpose::Names => {
                if let DiskTaskResult::Looked(looked) = done {
                    self.file_checker.on_checked(looked, cx);
                }
            }
            Purpose::SetAside | Purpose::AppendPart | Purpose::Housekeeping => {}
        }
    }

    pub(super) fn on_job_done(&mut self, job: u64, result: Result<JobOutcome, JobError>) {
        let cx = &mut self.cx;
        let Some(done) = jobs::handle_common_job_errors(job, result, cx) else { return };
        match cx.jobs.end_job(job) {
            Some(JobPurpose::Generations(purpose)) => {
                self.generations.on_job_done(purpose, done, cx)
            }
            Some(JobPurpose::Repair) => self.repair.on_verify_job_done(job, done.result, cx),
            Some(JobPurpose::Examine) => self.repair.on_examination_done(done, cx),
            Some(JobPurpose::ServeBlocks) => self.repair.on_blocks_read(job, done.result, cx),
            Some(JobPurpose::Reconstruct) => self.reconstruction.on_job_done(job, done.result, cx),
            Some(JobPurpose::Scrub) => self.scrub.on_job_done(done, cx),
            Some(JobPurpose::Index) => self.indexer.on_job_done(done, cx),
            Some(JobPurpose::Copy) => self.copy_server.on_read_job_done(job, done.result, cx),
            None => generations::discard_job_result(done, cx),
        }
    }

    // ---- other nodes ----

    fn on_peer(&mut self, from: NodeId, from_disk: [u8; 16], mut message: PeerMessage) {
        if let Some(Kind::Beat(beat)) = &mut message.kind
            && !mutant!(HeartbeatUnclamped)
        {
            crate::plausible::clamp_heartbeat(beat);
        }
        match members::admit_peer_message(from, from_disk, message, &mut self.cx) {
            Ok(message) => self.route_peer_message(from, message),
            Err(IgnoreReason::OtherDisk) => self.heartbeat_sender.log_unknown_disk(from, &self.cx),
            Err(IgnoreReason::NoMember | IgnoreReason::InSuccessor) => {}
        }
    }

    fn route_peer_message(&mut self, from: NodeId, message: PeerMessage) {
        let Some(kind) = message.kind else { return };
        let cx = &mut self.cx;
        let outcome = match kind {
            Kind::Raft(message) => consensus::on_raft_message(from, message, cx),
            Kind::Beat(beat) => heartbeats::on_heartbeat(from, *beat, cx),
            Kind::Keepalive(part)
                if part.is_partial && matches!(part.lane(), Lane::Live | Lane::Requests) =>
            {
                self.with_open_master(|master, cx| {
                    master.on_part_of_request(from, part.arrival, cx)
                });
                Ok(())
            }
            Kind::Pulse(_) | Kind::Keepalive(_) => Ok(()),
            Kind::FenceRequest(request) => self.role.on_fence_request(from, request, cx),
            Kind::FenceReport(report) => voter::on_fence_report(from, report, cx),
            Kind::Propose(propose) => consensus::on_propose(from, propose, cx),
            Kind::Rejoined(rejoined) => voter::on_rejoin_snapshot(from, rejoined, cx),
            Kind::PackTurn(turn) => self.generations.on_build_or_hold_order(turn, cx),
            Kind::AdminForward(forward) => {
                let own = heartbeat_with_report(self);
                self.admin.on_admin_forward(from, forward, &own, &mut self.cx)
            }
            Kind::AdminForwardReply(reply) => self.admin.on_admin_forward_reply(reply, cx),
            Kind::Append(append) => {
                let piece_bytes =
                    |cx: &Context| cx.file.incoming_progress().map(|(_, bytes)| bytes);
                let before = piece_bytes(cx);
                let outcome = self.role.on_append(from, append, cx);
                if piece_bytes(cx) > before {
                    self.clients.on_transfer_progress(Moving::Transaction, cx);
                }
                outcome
            }
            Kind::AppendReply(reply) => {
                let master = self.role.as_master_mut();
                master.map_or(Ok(()), |master| master.on_append_reply(from, reply, cx))
            }
            Kind::CommonPoint(common) => {
                let slave = self.role.as_slave_mut();
                slave.map_or(Ok(()), |slave| slave.on_common_point(from, common, cx))
            }
            Kind::Probe(probe) => self.generations.file_server().on_probe(from, probe, cx),
            Kind::ProbeReply(reply) if copies::is_confirmation_id(reply.id) => {
                self.copy_server.on_probe_reply(from, &reply);
                Ok(())
            }
            Kind::ProbeReply(reply) => self.generations.on_probe_reply(from, reply, cx),
            Kind::Fetch(fetch) => self.generations.file_server().on_fetch(from, fetch, cx),
            Kind::FetchReply(reply) => self.generations.on_fetch_reply(from, reply, cx),
            Kind::BlockListRequest(request) => {
                self.generations.file_server().on_block_list_request(from, request, cx)
            }
            Kind::BlockList(list) if self.repair.on_block_hash_list_part(from, &list, cx) => Ok(()),
            Kind::BlockList(list) => {
                self.generations.on_block_list_part(from, list, cx);
                Ok(())
            }
            Kind::RepairRequest(request) => self.repair.on_repair_request(from, request, cx),
            Kind::RepairReply(reply) => self.repair.on_repair_reply(from, reply, cx),
            Kind::CompareRequest(request) => {
                self.reconstruction.on_compare_request(from, request, cx)
            }
            Kind::CompareReply(reply) => self.reconstruction.on_compare_reply(from, reply, cx),
            Kind::Confirm(question) => confirm::on_confirm_request(from, question, cx),
            Kind::ConfirmReply(reply) => {
                self.with_open_master(|master, cx| master.on_confirm_reply(from, reply, cx));
                Ok(())
            }
            Kind::Register(register) => self.role.on_register(from, register, cx),
            Kind::RegisterReply(reply) if reply.boot != cx.setup.boot.0 => {
                self.proxies.on_register_reply(reply, cx)
            }
            Kind::RegisterReply(reply) => self.clients.on_register_reply(from, reply, cx),
            Kind::ClientRequest(request) => match requests::decode_request(request) {
                Ok(request) => self.route_client_request(from, request),
                Err(error) => Err(error.into()),
            },
            Kind::ClientReply(reply) => requests::decode_reply(reply)
                .map(|reply| self.route_master_reply(from, reply))
                .map_err(BadMessage::from),
        };
        self.cx.log_if_message_refused(from, outcome);
    }

    fn route_client_request(&mut self, from: NodeId, request: RequestEnvelope) -> HandlerResult {
        let master = self.role.as_open_master_mut();
        master.map_or(Ok(()), |master| master.on_client_request(from, request, &mut self.cx))
    }

    fn route_master_reply(&mut self, from: NodeId, reply: ReplyEnvelope) {
        self.cx.peers.stall_detector_mut().end_wait_of_clients();
        if reply.boot != self.cx.setup.boot {
            self.proxies.forward_master_reply(from, reply, &mut self.cx);
        } else if copies::is_confirmation_id(reply.id) {
            self.copy_server.on_master_reply(from, &reply, &mut self.cx);
        } else {
            self.clients.on_master_reply(from, reply, &mut self.cx);
        }
    }

    fn deliver_loopback_messages(&mut self) -> bool {
        let mut has_delivered = false;
        while let Some(message) = self.cx.pop_loopback() {
            has_delivered = true;
            let me = self.cx.setup.id;
            match message {
                LoopbackMessage::Message(message) => self.route_peer_message(me, message),
                LoopbackMessage::Request(request) => {
                    let done = self.route_client_request(me, request);
                    self.cx.log_if_message_refused(me, done);
                }
                LoopbackMessage::Reply(reply) => self.route_master_reply(me, reply),
            }
            self.deliver_events();
        }
        has_delivered
    }

    fn on_peer_up(&mut self, peer: NodeId) {
        self.cx.peers.health_mut().on_connected(peer);
        self.heartbeat_sender.on_peer_up(peer);
        self.cx.request_heartbeat();
        self.generations.on_fetch_connection_changed(peer, true, &mut self.cx);
        self.repair.repair_connection(peer, true, &mut self.cx);
        self.with_replicator(|replicator, cx| replicator.on_peer_up(peer, cx));
        // The answers to the master's probes were lost, and it sends those less and less often.
        let is_master = peers::followed_master(&self.cx).is_some_and(|(_, master)| master == peer);
        if is_master && local_file::has_elected_file(&self.cx) && !mutant!(HelloNotRepeated) {
            self.role.send_hello_to_master(&mut self.cx);
        }
    }

    fn on_peer_down(&mut self, peer: NodeId, refused: bool, is_news: bool) {
        self.heartbeat_sender.on_peer_down(peer, refused);
        self.generations.on_fetch_connection_changed(peer, false, &mut self.cx);
        self.repair.repair_connection(peer, false, &mut self.cx);
        if is_news {
            self.cx.raft.driver_mut().report_unreachable(peer);
            self.cx.request_heartbeat();
        }
    }

    fn send_heartbeats(&mut self, mut beat: Beat) {
        if self.heartbeat_sender.prepare_report_if_due(&mut self.cx) {
            beat.report = Some(heartbeat::node_report(self));
        }
        self.heartbeat_sender.send_to_all_peers(&beat, &mut self.cx);
    }
}

#[cfg(test)]
mod tests;
