//! Turns, and the commits that the master must delay before it checks them: until another session's turn ends
//! (`durus::TurnQueue`), or during a *pause* of all commits (`OpenMaster::are_commits_paused`).
//!
//! A delayed commit keeps its bytes in memory. Under a memory limit, the client of a turn may need that room for its
//! own commit, also by way of other clients. So while such a client waits for room, a commit turn ends, and the long
//! commits that attempt turns delay are refused. Ending an attempt turn instead would let its client starve.

use std::sync::Arc;

use packmaster_proto::replication::Arrival;
use serde::{Deserialize, Serialize};

use super::announced::AnnouncedCommits;
use super::asker::{RequestKey, send_answer, send_keepalive_to_proxy};
use super::register::Registrations;
use crate::durus::waits::{ClientName, Wait, WaitCause};
use crate::durus::{
    ClientThread, ForwardedCommit, MasterAnswer, QueuedTurn, SessionHost, SessionKey, TransferStep,
    TurnGrant, TurnKind, TurnLimits, TurnQueue, TurnRequest, TurnStatus, TurnWaitMeter,
    UncommittedTail, allowed_turn_ms,
};
use crate::node::state::{Context, Event};
use crate::types::{NodeId, Now, Seq};

#[derive(Default, Serialize, Deserialize)]
pub struct HeldCommits {
    commits: Vec<HeldCommit>,
    /// The commits must be checked again although no turn has ended, such as after a pause.
    is_check_due: bool,
    turn_queue: TurnQueue<RequestKey>,
    turn_wait_meter: TurnWaitMeter,
}

#[derive(Serialize, Deserialize)]
pub struct HeldCommit {
    pub(super) asker: RequestKey,
    pub(super) commit: Arc<ForwardedCommit>,
    bytes: u64,
    /// The kind and the client of the turn that delays the commit. None: it has arrived during a pause.
    awaited_turn: Option<(TurnKind, ClientName)>,
}

impl HeldCommit {
    fn would_wait_for(&self, turn: &QueuedTurn<RequestKey>, cx: &Context) -> bool {
        let exists = |oid| cx.file.shelf().contains(oid);
        turn.delays_commit(self.asker.session_key(self.commit.session), &self.commit, &exists)
    }
}

impl HeldCommits {
    // ---- commits ----

    pub fn hold_during_pause(&mut self, asker: RequestKey, commit: Arc<ForwardedCommit>) {
        self.is_check_due = true;
        self.commits.push(HeldCommit { asker, bytes: commit.bytes(), commit, awaited_turn: None });
    }

    pub fn hold_for_turn_or_return(
        &mut self,
        asker: RequestKey,
        commit: Arc<ForwardedCommit>,
        cx: &Context,
    ) -> Option<Arc<ForwardedCommit>> {
        let session = asker.session_key(commit.session);
        let exists = |oid| cx.file.shelf().contains(oid);
        let awaited = self.turn_queue.delay_commit_if_protected(session, &commit, &exists, cx.now);
        let Some(turn) = awaited else { return Some(commit) };
        slog::debug!(cx.log, "commit: waits for a turn"; "trace" => %commit.commit_id,
            "turn" => turn.kind.name(), "of" => &*turn.client_name);
        let awaited_turn = Some((turn.kind, turn.client_name.clone()));
        self.turn_queue.set_awaits_room(session, asker.request_id, false);
        // The data has arrived, and other commits must not wait for an attempt turn because this one does.
        self.turn_queue.end_commit_turn(session, asker.request_id);
        self.commits.push(HeldCommit { asker, bytes: commit.bytes(), commit, awaited_turn });
        None
    }

    /// Takes all commits to be checked again, if a turn or a pause has ended. Not to be called during a pause.
    pub fn take_if_released(
        &mut self,
        registered: &Registrations,
        now: Now,
    ) -> Option<Vec<HeldCommit>> {
        let is_check_due = std::mem::take(&mut self.is_check_due);
        if !self.turn_queue.take_has_turn_ended(now) && !is_check_due {
            return None;
        }
        self.turn_queue.forget_delayed_commits();
        let mut held = std::mem::take(&mut self.commits);
        // The next process of the node may have given the same oids to other sessions.
        held.retain(|held| registered.has_sender(&held.asker));
        // The commit for which the others have waited goes first.
        held.sort_by_key(|HeldCommit { asker, commit, .. }| {
            !self.turn_queue.was_granted_to(asker.session_key(commit.session))
        });
        Some(held)
    }

    /// Frees the memory of delayed commits if the client of a turn waits for room. None if there is nothing to do.
    /// Otherwise the caller must refuse the returned commits, and check the others again.
    pub fn take_commits_that_block_room(
        &mut self,
        announced: &AnnouncedCommits,
        cx: &Context,
    ) -> Option<Vec<HeldCommit>> {
        let holds_room =
            |held: &HeldCommit| held.commit.holds_room || announced.holds_room(held.asker);
        if !self.commits.iter().any(holds_room) || mutant!(DelayedCommitKeepsRoom) {
            return None;
        }
        let awaits_room = |session| announced.awaits_room(session);
        if let Some(turn) = self.turn_queue.turn_without_room(TurnKind::Commit, awaits_room, cx.now)
        {
            self.turn_queue.end_commit_turn(turn.session, turn.request_id);
            return Some(Vec::new());
        }
        self.turn_queue.turn_without_room(TurnKind::Attempt, awaits_room, cx.now)?;
        let blocks = |held: &mut HeldCommit| {
            holds_room(held) && matches!(held.awaited_turn, Some((TurnKind::Attempt, _)))
        };
        let blocking = Vec::from_iter(self.commits.extract_if(.., blocks));
        self.is_check_due |= !blocking.is_empty();
        (!blocking.is_empty()).then_some(blocking)
    }

    /// The commits and the requests for turns that wait. `wait_for_pause` is None unless all commits are paused.
    pub fn waits(
        &self,
        wait_for_pause: impl Fn(&ClientName) -> Option<Wait>,
        cx: &Context,
    ) -> Vec<Wait> {
        let client_of_held_commit = |turn: &QueuedTurn<RequestKey>| {
            let held = self.commits.iter().find(|held| held.would_wait_for(turn, cx))?;
            Some(&held.commit.client_name)
        };
        let commits = self.commits.iter().filter_map(|held| {
            let client = &held.commit.client_name;
            let turn = held.awaited_turn.as_ref();
            let for_turn =
                turn.map(|(_, holder)| Wait::for_client(client, WaitCause::Turn, holder));
            wait_for_pause(client).or(for_turn)
        });
        let requests = self.turn_queue.waits(client_of_held_commit, &wait_for_pause, cx.now);
        commits.chain(requests).collect()
    }

    pub fn count(&self) -> usize {
        self.commits.len()
    }

    pub fn bytes(&self) -> u64 {
        self.commits.iter().map(|held| held.bytes).sum()
    }

    pub fn oldest(&self) -> Option<&ForwardedCommit> {
        self.commits.first().map(|held| &*held.commit)
    }

    /// The commit that was delayed last, if it is that of `asker`.
    pub fn newest_from(&self, asker: &RequestKey) -> Option<&ForwardedCommit> {
        self.commits.last().filter(|held| held.asker == *asker).map(|held| &*held.commit)
    }

    pub fn drop_commit(&mut self, asker: &RequestKey) {
        self.commits.retain(|held| held.asker != *asker);
    }

    pub fn contains(&self, asker: &RequestKey) -> bool {
        self.commits.iter().any(|held| held.asker == *asker)
    }

    pub fn answer_still_held(&self, asker: RequestKey, cx: &mut Context) {
        let held = self.commits.iter().find(|held| held.asker == asker);
        send_still_waiting(asker, held.and_then(|held| held.commit.client_thread), cx);
    }

    // ---- turns ----

    /// A session asks for a turn. `answer_next_turn_request` grants it.
    pub fn on_turn_request(&mut self, asker: RequestKey, request: TurnRequest, cx: &mut Context) {
        let wait_ms_max = cx.setup.limits.turn_ms_max();
        let limits = TurnLimits {
            length_ms_max: wait_ms_max.min(cx.settings.turn_ms_max),
            wait_ms_max,
            bytes_per_s_min: cx.setup.limits.command_bytes_per_s_min,
        };
        let (wanted, thread) = (WantedGrant::of(&request), request.thread);
        let Some(hold_ms) = allowed_turn_ms(&request, limits.length_ms_max) else {
            return send_turn_grant(asker, WantedGrant { is_for_transfer: false, ..wanted }, cx);
        };
        let turn = QueuedTurn {
            reply_to: asker,
            request_id: asker.request_id,
            session: asker.session_key(request.session),
            request: TurnRequest { hold_ms, ..request },
            asked_at: cx.now,
            limits,
        };
        match self.turn_queue.enqueue_request(turn, cx.now) {
            TurnStatus::Queued => {}
            TurnStatus::StillWaiting => send_still_waiting(asker, thread, cx),
            TurnStatus::MayContinue => send_turn_grant(asker, wanted, cx),
        }
    }

    /// Grants or declines a request for a turn. Returns whether there was one to answer.
    pub fn answer_next_turn_request(&mut self, cx: &mut Context) -> bool {
        if let Some(turn) = self.turn_queue.decline_next_turn(cx.now) {
            slog::debug!(cx.log, "turn: declined, since the share of the time does not suffice";
                "of" => &*turn.request.client_name);
            let grant =
                TurnGrant { is_declined: true, ..turn_grant(WantedGrant::of(&turn.request), cx) };
            send_answer(turn.reply_to, MasterAnswer::Turn(grant), cx);
            return true;
        }
        let delays_held_commit = |turn: &QueuedTurn<RequestKey>| {
            self.commits.iter().any(|held| held.would_wait_for(turn, cx))
        };
        let Some(turn) = self.turn_queue.grant_next_turn(delays_held_commit, cx.now) else {
            return false;
        };
        send_turn_grant(turn.reply_to, WantedGrant::of(&turn.request), cx);
        true
    }

    /// The session cannot read its commit while others hold the memory of its node or proxy.
    pub fn on_turn_awaits_room(&mut self, asker: &RequestKey, session: u64) {
        self.turn_queue.set_awaits_room(asker.session_key(session), asker.request_id, true);
    }

    /// Ends the turn that the session requested before this request, since the session no longer needs it.
    pub fn end_turn(&mut self, asker: &RequestKey, session: u64) {
        self.turn_queue.end_turn_of_session(asker.session_key(session), asker.request_id);
    }

    /// The session has stored its commit, or has ended.
    pub fn end_claim(&mut self, session: SessionKey) {
        self.turn_queue.end_claim_if(|claimant| claimant == session);
    }

    /// A node or proxy reports data that arrives from this session's client, or else from the proxy.
    pub fn on_reported_arrival(
        &mut self,
        asker: &RequestKey,
        session: Option<u64>,
        arrival: Arrival,
        now: Now,
    ) {
        let step = if session.is_some() { TransferStep::Client } else { TransferStep::Proxy };
        let is_concerned = |turn: &QueuedTurn<RequestKey>| {
            turn.session.host == asker.session_host()
                && session.is_none_or(|session| session == turn.session.conn_number)
        };
        self.turn_queue.on_arrival(is_concerned, step, arrival, now);
    }

    pub fn on_arrival_from_slave(&mut self, slave: NodeId, arrival: Arrival, now: Now) {
        let is_concerned = |turn: &QueuedTurn<RequestKey>| turn.reply_to.reply_node == slave;
        self.turn_queue.on_arrival(is_concerned, TransferStep::Slave, arrival, now);
    }

    /// The nodes and proxies that have a turn, a request for one, or a delayed commit. They may be repeated.
    pub fn senders(&self) -> impl Iterator<Item = SessionHost> {
        let of_turns = self.turn_queue.sessions().map(|session| session.host);
        of_turns.chain(self.commits.iter().map(|held| held.asker.session_host()))
    }

    /// Drops the turns and the delayed commits of a node or proxy, except those that `keep` selects. A sender that is
    /// still alive repeats its requests.
    pub fn forget_requests_of(&mut self, host: SessionHost, keep: impl Fn(&RequestKey) -> bool) {
        let stays = |asker: &RequestKey| asker.session_host() != host || keep(asker);
        self.turn_queue.retain(|turn| stays(&turn.reply_to));
        self.turn_queue.end_claim_if(|claimant| claimant.host == host);
        self.is_check_due |= self.commits.extract_if(.., |held| !stays(&held.asker)).count() > 0;
    }

    pub fn next_turn_end_us(&self) -> Option<u64> {
        self.turn_queue.next_change_due_us()
    }

    pub fn report_turn_waits(&mut self, cx: &mut Context) {
        for wait in self.turn_wait_meter.measure(self.turn_queue.awaited_turns(cx.now), cx.now) {
            cx.emit(Event::TurnAwaited(wait));
        }
    }
}

/// What a request wants to be told when its session may continue.
#[derive(Clone, Copy)]
struct WantedGrant {
    changes_after: Option<Seq>,
    is_for_transfer: bool,
}

impl WantedGrant {
    fn of(request: &TurnRequest) -> WantedGrant {
        WantedGrant {
            changes_after: request.report_changes_after,
            is_for_transfer: request.is_for_transfer,
        }
    }
}

fn send_turn_grant(asker: RequestKey, wanted: WantedGrant, cx: &mut Context) {
    send_answer(asker, MasterAnswer::Turn(turn_grant(wanted, cx)), cx);
}

fn turn_grant(
    WantedGrant { changes_after, is_for_transfer }: WantedGrant,
    cx: &Context,
) -> TurnGrant {
    let tip = cx.file.tip();
    let after =
        if !mutant!(TurnNamesOnlyUncommitted) { changes_after } else { Some(cx.file.committed()) };
    let oids = after.and_then(|after| cx.file.commit_checker().oids_changed_after(after));
    let tail = oids.map(|oids| UncommittedTail { epoch: tip.epoch, seq: tip.seq, oids });
    TurnGrant { seq: tip.seq, tail, is_declined: false, is_for_transfer }
}

/// Answers a repeated request that must still wait.
fn send_still_waiting(asker: RequestKey, thread: Option<ClientThread>, cx: &mut Context) {
    match thread {
        Some(_) => send_answer(asker, MasterAnswer::StillWaiting, cx),
        None => send_keepalive_to_proxy(asker, cx),
    }
}
