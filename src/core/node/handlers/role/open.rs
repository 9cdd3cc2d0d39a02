//! The open master answers requests that nodes send on behalf of their clients.
//!
//! A node or proxy must register first (`register`), and then the master knows which oids its sessions hold. Requests
//! may arrive twice: repeated commits are recognised by their commit ids, repeated requests for oids by their numbers.
//!
//! Each part of `OpenMaster` keeps its state to itself. Four files connect the parts: this one for requests and polls,
//! `commits` for the way of a commit, `register` for registrations, and `lost_senders`.

pub(super) mod acknowledged;
mod announced;
pub(super) mod asker;
mod commits;
mod disk_delays;
pub(super) mod full_disks;
mod handover;
mod held;
mod large_commits;
mod lost_senders;
mod oids;
mod overflow;
mod progress;
mod register;

use packmaster_proto::control::command::Kind as CommandKind;
use packmaster_proto::control::{Beat, NodeReport, PackStart};
use packmaster_proto::proxy::{self, MasterPosition};
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use self::acknowledged::CommitAnswers;
use self::asker::{RequestKey, send_answer};
use self::full_disks::{CommitSpace, WithoutSpace};
use self::handover::HandoverCommitHold;
use self::held::HeldCommits;
use self::large_commits::LargeCommit;
use self::oids::OidAllocator;
use self::register::Registrations;
use crate::control::State;
use crate::delays::{ASK_AGAIN_MS, RetryTimer};
use crate::durus::{
    ForwardedCommit, MasterAnswer, OidPool, RequestToMaster as Request, RootCreationArbiter,
};
use crate::node::handlers::role::confirm::SyncConfirmer;
use crate::node::handlers::role::master::replicator::Replicator;
use crate::node::state::consensus::NumberCheck;
use crate::node::state::{Context, HandlerResult, consensus};
use crate::plausible::{SESSION_NUMBER_MAX, not_far_ahead};
use crate::replication::requests::RequestEnvelope;
use crate::types::{BootId, Epoch, Generation, NodeId, Oid, Seq};

/// A master whose epoch start is committed.
#[derive(Serialize, Deserialize)]
pub struct OpenMaster {
    replicator: Replicator,
    registered: Registrations,
    oids: OidAllocator,
    syncs: SyncConfirmer,
    answers: CommitAnswers,
    announced: announced::AnnouncedCommits,
    held: HeldCommits,
    missing: lost_senders::MissingSenders,
    dropped: overflow::DroppedCommits,
    disk_delays: disk_delays::DiskDelays,
    handover: HandoverCommitHold,
    /// The large commit that is being built. Other commits wait for it.
    large_commit: Option<LargeCommit>,
    commit_space: CommitSpace,
    root_creation_arbiter: RootCreationArbiter<RequestKey>,
    /// When a pack was last proposed for a client. Reset when the replicated state changes.
    pack_proposal_timer: RetryTimer,
}

impl OpenMaster {
    pub(super) fn new(
        replicator: Replicator,
        voters: &[NodeId],
        oid_pool: OidPool,
        cx: &Context,
    ) -> OpenMaster {
        OpenMaster {
            replicator,
            registered: Registrations::default(),
            oids: OidAllocator::new(oid_pool, cx.now),
            syncs: SyncConfirmer::new(cx.setup.id, voters),
            answers: CommitAnswers::default(),
            announced: Default::default(),
            held: HeldCommits::default(),
            missing: Default::default(),
            dropped: Default::default(),
            disk_delays: Default::default(),
            handover: HandoverCommitHold::default(),
            large_commit: None,
            commit_space: CommitSpace::new(voters),
            root_creation_arbiter: RootCreationArbiter::default(),
            pack_proposal_timer: RetryTimer::default(),
        }
    }

    // ---- requests ----

    /// A node passes on a request of one of its clients. A request for another epoch is ignored.
    pub fn on_client_request(
        &mut self,
        from: NodeId,
        request: RequestEnvelope,
        cx: &mut Context,
    ) -> HandlerResult {
        let RequestEnvelope { epoch, boot, incarnation, id, ask } = request;
        if epoch != self.epoch() {
            return Ok(());
        }
        let asker =
            RequestKey { reply_node: from, boot, proxy_incarnation: incarnation, request_id: id };
        if !self.registered.has_sender(&asker) {
            send_answer(asker, MasterAnswer::RegisterFirst, cx);
            return Ok(());
        }
        self.missing.on_request(asker.session_host());
        self.serve(asker, ask, cx)
    }

    fn serve(&mut self, asker: RequestKey, request: Request, cx: &mut Context) -> HandlerResult {
        let from = asker.reply_node;
        match request {
            Request::Commit(_) if self.is_commit_held(&asker) => {
                self.on_held_commit_repeated(asker, cx)
            }
            Request::Commit(commit) => {
                self.announced.on_arrived(&asker);
                if check_commit_plausible(&asker, &commit, cx) {
                    self.on_commit(asker, commit, cx)?;
                    self.drop_commit_if_too_many_wait(asker, cx);
                }
            }
            Request::CommitAgain { commit_id, full_send_count, announced } => {
                self.on_outcome_query(asker, commit_id, full_send_count, announced, cx)
            }
            Request::NewOids { session, count } => self.oids.on_request(asker, session, count, cx),
            Request::Sync => self.syncs.on_sync(asker),
            Request::ConfirmedSync => self.syncs.on_confirmed_sync(asker, from, cx),
            Request::Pack => {
                self.propose_pack(from, cx);
                send_answer(asker, MasterAnswer::Done, cx);
            }
            Request::OldestConnection(generation) => {
                if check_reported_generation(&asker, generation, cx) {
                    self.on_older_connections_ended(asker, generation, cx);
                }
            }
            Request::FirstRoot { session } => {
                let session = asker.session_key(session);
                self.root_creation_arbiter.enqueue_request(asker, session, cx.now);
            }
            Request::Turn(request) => self.held.on_turn_request(asker, *request, cx),
            Request::Release { session } => {
                self.held.end_turn(&asker, session);
                send_answer(asker, MasterAnswer::Done, cx);
            }
            Request::AwaitsRoom { session } => {
                self.held.on_turn_awaits_room(&asker, session);
                send_answer(asker, MasterAnswer::Done, cx);
            }
            Request::Arriving { session, arrival } => {
                self.held.on_reported_arrival(&asker, session, arrival, cx.now);
                // Nobody repeats a node's report about its proxy.
                if session.is_some() {
                    send_answer(asker, MasterAnswer::Done, cx);
                }
            }
            Request::FreeSession { session } => {
                let session = asker.session_key(session);
                self.oids.pool_mut().free_session_oids(session);
                self.announced.on_session_ended(session);
                self.root_creation_arbiter.forget_session(session);
                self.held.end_turn(&asker, session.conn_number);
                self.held.end_claim(session);
                send_answer(asker, MasterAnswer::Done, cx);
            }
        }
        Ok(())
    }

    /// Proposes a pack for a client, which may ask repeatedly. The proposal is repeated only if the state has changed
    /// or the first one must have been lost.
    fn propose_pack(&mut self, from: NodeId, cx: &mut Context) {
        let is_packing = cx.control.pack().is_some();
        if is_packing || !self.pack_proposal_timer.take_if_due(ASK_AGAIN_MS, cx.now) {
            return;
        }
        let generation = cx.file.generation().next().0;
        let asked_by = format!("a client of node {from}");
        let after = cx.control.packs_changed();
        consensus::propose(CommandKind::PackStart(PackStart { generation, asked_by, after }), cx);
    }

    /// The position that a proxy needs for a sync whose confirmations it collects itself.
    pub(super) fn position_for_proxy(
        &self,
        question: &proxy::Confirm,
        incarnation: u64,
        cx: &mut Context,
    ) -> Option<MasterPosition> {
        if question.epoch != self.epoch().0 {
            return None;
        }
        // The registration shows that the proxy's position belongs to this history.
        let followed = self.registered.node_of_proxy(BootId(question.proxy), incarnation)?;
        // The proxy waits until the node that it follows has forwarded this position.
        cx.peers.raise_awaited_seq(followed, cx.file.committed());
        Some(self.syncs.master_position(cx))
    }

    // ---- events ----

    pub fn on_confirm_reply(&mut self, from: NodeId, reply: pb::ConfirmReply, cx: &mut Context) {
        self.syncs.on_reply(from, reply, self.epoch(), cx);
    }

    pub(super) fn on_acknowledged(&mut self, cx: &mut Context) {
        self.answers.answer_acknowledged_commits(cx);
    }

    pub(super) fn on_control_changed(&mut self, before: &State, cx: &mut Context) {
        self.pack_proposal_timer.reset();
        let all = before.proxies().chain(cx.control.proxies()).map(|(id, _)| id);
        let changed =
            Vec::from_iter(all.filter(|id| before.enrolled(*id) != cx.control.enrolled(*id)));
        for proxy in changed {
            self.on_proxy_enrollment_changed(proxy, cx);
        }
    }

    pub fn add_oid_block(&mut self, from: Oid, below: Oid, cx: &mut Context) {
        self.oids.add_block(from, below, &self.registered, cx);
    }

    pub fn hold_commits_for_handover(&mut self, slave: NodeId, cx: &mut Context) {
        self.handover.begin(slave, cx);
    }

    pub fn end_handover_hold(&mut self) {
        self.handover = HandoverCommitHold::default();
    }

    // ---- polls and timers ----

    pub(super) fn poll(&mut self, cx: &mut Context) {
        self.oids.request_block_if_low(self.epoch(), &self.registered, cx);
        self.syncs.poll(&self.replicator, cx);
        self.dropped.forget_abandoned(cx.now);
        self.poll_commits_without_space(cx);
        loop {
            self.poll_held_commits_and_turns(cx);
            self.poll_announced_commits(cx);
            if !self.free_room_for_turns(cx) {
                break;
            }
        }
        self.observe_disk_delays(cx);
        self.answer_first_root_waiters(cx);
        self.replicator.send_appends_to_slaves(cx);
    }

    /// Appends or refuses the commits that have waited for space.
    fn poll_commits_without_space(&mut self, cx: &mut Context) {
        while !self.are_commits_paused(cx)
            && let Some((asker, commit)) = self.commit_space.take_due(&self.registered, cx)
        {
            if let Err(why) = self.check_and_append(asker, commit, None, WithoutSpace::Refuse, cx) {
                slog::warn!(cx.log, "can't check a commit that has waited for disk space"; "why" => why.reason());
            }
        }
    }

    /// Answers clients that wait for the first root: with the committed seq if the root exists, or with 0 if the client
    /// may create the root.
    fn answer_first_root_waiters(&mut self, cx: &mut Context) {
        if cx.file.shelf().contains(Oid::ROOT) {
            for asker in self.root_creation_arbiter.take_all_waiting() {
                send_answer(asker, MasterAnswer::Root(cx.file.committed()), cx);
            }
        }
        self.root_creation_arbiter.set_root_oid_holder(self.oids.pool().session_holding(Oid::ROOT));
        while let Some(asker) = self.root_creation_arbiter.grant_next_creator(cx.now) {
            send_answer(asker, MasterAnswer::Root(Seq(0)), cx);
        }
    }

    /// When a handover or a turn ends, or the next client may create the root, in microseconds of the monotonic clock.
    pub fn waiting_clients_due_us(&self) -> Option<u64> {
        let handover_us = self.handover.end_us().filter(|_| self.held.count() > 0);
        let turn_us = self.held.next_turn_end_us();
        let root_us = self.root_creation_arbiter.next_grant_due_us();
        [handover_us, turn_us, root_us].into_iter().flatten().min()
    }

    // ---- reports and parts ----

    pub(super) fn fill_heartbeat(&self, beat: &mut Beat, cx: &Context) {
        if let Some(space) = &mut beat.space {
            self.commit_space.report_space_needs(space, cx);
        }
        let caught_up = self.handover.caught_up_target(&self.replicator, cx);
        beat.drained_for = caught_up.map_or(0, |slave| slave.0);
        beat.commits_wait_for_disk = self.disk_delays.is_lasting();
    }

    pub(super) fn fill_report(&self, report: &mut NodeReport, cx: &Context) {
        self.answers.report_durability_waits(report, self.replicator.acks(), cx);
    }

    /// The proxy that holds the oid of a missing root, if another client waits for the root.
    pub fn proxy_blocking_root_creation(&self) -> Option<BootId> {
        self.root_creation_arbiter.blocking_proxy()
    }

    pub fn commit_space(&self) -> &CommitSpace {
        &self.commit_space
    }

    pub(super) fn replicator(&self) -> &Replicator {
        &self.replicator
    }

    pub(super) fn replicator_mut(&mut self) -> &mut Replicator {
        &mut self.replicator
    }

    fn epoch(&self) -> Epoch {
        self.replicator.epoch()
    }

    #[cfg(test)]
    pub fn oids(&self) -> &OidPool {
        self.oids.pool()
    }
}

/// Whether this node has the generation that a request refers to. If not, the sender repeats the request.
fn check_reported_generation(asker: &RequestKey, generation: Generation, cx: &mut Context) -> bool {
    let checked = not_far_ahead("told generation", generation.0, cx.file.generation().0, 0);
    accept_or_report_number(asker, checked, cx)
}

/// No client can know of transactions that the master does not have. With a base after the master's tip, the commit
/// could overwrite changes that its client has not seen. Returns whether the numbers are plausible.
fn check_commit_plausible(asker: &RequestKey, commit: &ForwardedCommit, cx: &mut Context) -> bool {
    let base =
        not_far_ahead("base of a commit", commit.client_synced_seq.0, cx.file.tip().seq.0, 0);
    let session = not_far_ahead("session of a commit", commit.session, 0, SESSION_NUMBER_MAX);
    if mutant!(FarSeqBelieved) {
        return true;
    }
    accept_or_report_number(asker, base.and(session), cx)
}

/// Returns whether the number is plausible. A proxy may be ahead of the master, and its node is not to blame.
fn accept_or_report_number(asker: &RequestKey, checked: NumberCheck, cx: &mut Context) -> bool {
    if !asker.is_from_client_of(asker.reply_node) {
        return checked.is_ok();
    }
    consensus::check_plausible(asker.reply_node, checked, cx)
}

#[cfg(test)]
mod tests;
