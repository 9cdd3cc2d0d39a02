//! Sends requests of this node's sessions to the master, and keeps each one until it is answered, across any number of
//! masters.
//!
//! In each new epoch the node registers with the new master, and then sends the unanswered requests again. A commit is
//! sent again only after this node has applied the new epoch's start. By then it has every transaction of earlier
//! epochs that will ever be committed. If the commit is among them, it is answered from there; if not, it was never
//! committed and must be sent again. That only saves bandwidth: the new master has the same transactions before it
//! opens, so it recognises a repeated commit by its id, or says that it cannot know (`durus::CommitChecker`). Answers
//! of earlier epochs are ignored.

use bytes::Bytes;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication as pb;

use crate::control::State;
use crate::durus::progress::Moving;
use crate::durus::{self, CommitChecker, MasterAnswer, ReadError, SessionAction, UncommittedTail};
use crate::node::handlers::clients::DurusClientHandler;
use crate::node::state::pack_history::PackHistory;
use crate::node::state::{
    Act, Action, Context, DamagedBlockTable, HandlerResult, Input, local_file, members, memory,
    peers, stop, voter,
};
use crate::replication::requests::{ReplyEnvelope, RequestEnvelope};
use crate::replication::wire;
use crate::shelf::{Shelf, UncachedReadResult};
use crate::types::{ConnId, Epoch, NodeId, Now, Oid, Seq};

/// The committed state of this node, as sessions see it.
struct ShelfView<'a> {
    shelf: &'a Shelf,
    damage: &'a DamagedBlockTable,
    commit_checker: &'a CommitChecker,
    cluster_state: &'a State,
    pack_history: &'a PackHistory,
    applied_seq: Seq,
    acknowledged_seq: Seq,
}

impl durus::CommittedStateView for ShelfView<'_> {
    fn load(&self, oid: Oid) -> Result<Option<Bytes>, ReadError> {
        let unread = |error| self.damage.classify_read_error(self.shelf.generation(), &error);
        self.shelf.load_cached(oid).map_err(unread)
    }

    fn with_cached_record(&self, oid: Oid, take: &mut dyn FnMut(&[u8])) {
        self.shelf.with_kept(oid, take);
    }

    fn load_as_of_seq(&self, oid: Oid, seq: Seq) -> Result<Option<Option<Bytes>>, ReadError> {
        let unread = |error| self.damage.classify_read_error(self.shelf.generation(), &error);
        self.shelf.load_before(oid, seq).map_err(unread)
    }

    fn load_removals_since(
        &self,
        position: durus::ClientPosition,
    ) -> Result<Option<Bytes>, ReadError> {
        let removed = self.pack_history.removed_since(position, self.applied_seq, self.shelf);
        Ok(Some(durus::removal_record(removed)))
    }

    fn visible_seq(&self) -> Seq {
        self.applied_seq
    }

    fn acknowledgeable_seq(&self) -> Seq {
        self.acknowledged_seq
    }

    fn is_only_node(&self) -> bool {
        self.cluster_state.members().count() == 1
    }

    fn has_root(&self) -> bool {
        self.shelf.contains(Oid::ROOT)
    }

    fn uncommitted_tail(&self) -> Option<UncommittedTail> {
        let tip = self.shelf.tip();
        let oids = self.commit_checker.oids_changed_after(self.applied_seq)?;
        Some(UncommittedTail { epoch: tip.epoch, seq: tip.seq, oids })
    }
}

/// Rejects new clients, since a quarantined node will not serve them. They should connect to another node.
fn reject_new_client(input: Input, cx: &mut Context) {
    if let Input::ClientOpened { conn, .. } = input {
        let reason = if members::is_witness(cx) {
            "this node is a witness, and has no data: connect to another node".to_owned()
        } else {
            format!("this node is quarantined: {}", cx.voter.quarantine_reason())
        };
        cx.actions.push(Action::ClientClose { conn, reason, limit: None });
    }
}

impl DurusClientHandler {
    /// Calls a session function, and carries out its actions.
    pub(super) fn call_sessions(
        &mut self,
        cx: &mut Context,
        call: impl FnOnce(&mut durus::Sessions, Now, &mut Vec<SessionAction>),
    ) {
        let mut actions = Vec::new();
        call(&mut self.sessions, cx.now, &mut actions);
        self.perform_session_actions(actions, cx);
    }

    /// Like `call_sessions`, for a function that reads this node's committed state.
    fn call_sessions_with_view(
        &mut self,
        cx: &mut Context,
        call: impl FnOnce(&mut durus::Sessions, Now, &ShelfView<'_>, &mut Vec<SessionAction>),
    ) {
        let view = ShelfView {
            shelf: cx.file.shelf(),
            damage: &cx.damage,
            commit_checker: cx.file.commit_checker(),
            cluster_state: &cx.control,
            pack_history: &cx.pack_history,
            applied_seq: cx.file.shelf().indexed(),
            acknowledged_seq: cx.acknowledged_position.seq(),
        };
        let mut actions = Vec::new();
        call(&mut self.sessions, cx.now, &view, &mut actions);
        self.perform_session_actions(actions, cx);
    }

    /// Rejects the clients in the startup queue if this node is quarantined.
    pub fn reject_queued_if_node_unfit(&mut self, cx: &mut Context) {
        if !voter::may(Act::Serve, cx) || members::is_witness(cx) {
            for input in self.startup_queue.take_inputs() {
                reject_new_client(input, cx);
            }
        }
    }

    fn on_client_opened(&mut self, conn: ConnId, access: durus::ListenerPolicy, cx: &mut Context) {
        let mut actions = Vec::new();
        if cx.control.sends_clients_away(cx.setup.id) {
            actions.push(SessionAction::Close { conn, reason: durus::CloseReason::Drained })
        } else if local_file::is_behind_on_full_disk(cx) {
            actions.push(SessionAction::Close { conn, reason: durus::CloseReason::DiskFull })
        } else {
            self.sessions.on_client_connected(conn, access, cx.now, &mut actions)
        }
        self.perform_session_actions(actions, cx);
    }

    fn on_client_input_ended(&mut self, conn: ConnId, cx: &mut Context) {
        self.call_sessions(cx, |sessions, _, actions| {
            sessions.on_client_input_ended(conn, actions)
        });
    }

    pub fn on_client_closed(&mut self, conn: ConnId, cx: &mut Context) {
        self.call_sessions(cx, |sessions, _, actions| sessions.on_connection_closed(conn, actions));
    }

    /// Carries out the sessions' actions: output goes to the shell, and requests go to the list of open requests.
    pub fn perform_session_actions(&mut self, actions: Vec<SessionAction>, cx: &mut Context) {
        for action in actions {
            match Action::from_session_action(action) {
                Ok(action) => cx.actions.push(action),
                Err(SessionAction::Prefetch { conn, oids, as_of_seq, .. }) => {
                    let read = cx.file.shelf().prefetch(&oids, as_of_seq);
                    cx.actions.push(Action::Prefetch { conn, read });
                }
                Err(SessionAction::Quit { conn }) => {
                    slog::info!(cx.log, "a client asked the server to stop"; "connection" => conn.0);
                    stop::on_stop_requested(cx);
                }
                Err(SessionAction::Release { id, session, asked }) => {
                    self.master_requests.add_turn_release(id, session, asked)
                }
                Err(SessionAction::Ask { id, ask }) => self.master_requests.add(id, ask),
                Err(other) => unreachable!("{other:?} is for the client"),
            }
        }
    }

    fn master_to_ask(&self, cx: &Context) -> Option<(Epoch, NodeId)> {
        // The requests of held clients refer to a state that may be lost.
        if self.is_holding() && !mutant!(HeldStillAsks) {
            return None;
        }
        peers::followed_master(cx)
    }

    fn send_registration(&mut self, epoch: Epoch, master: NodeId, cx: &mut Context) {
        if !self.master_requests.take_registration_due(epoch, &mut self.sessions, cx.now) {
            return;
        }
        let pools = self.sessions.unused_oids_by_session().into_iter();
        let pools = pools.map(|(session, oids)| wire::put_pool(session, oids));
        let register = pb::Register {
            epoch: epoch.0,
            boot: cx.setup.boot.0,
            pools: pools.collect(),
            oldest_generation: self.sessions.oldest_connection_generation().0,
            proxy: None,
        };
        if !self.master_requests.is_empty() {
            cx.peers.stall_detector_mut().on_request_to_master(cx.now);
        }
        cx.send_unless_gone(master, Kind::Register(register));
    }

    /// Handles the master's reply to a registration, which may revoke oids. The master takes requests from now on.
    pub fn on_register_reply(
        &mut self,
        _from: NodeId,
        reply: pb::RegisterReply,
        cx: &mut Context,
    ) -> HandlerResult {
        let is_current = Some(Epoch(reply.epoch)) == self.master_to_ask(cx).map(|(epoch, _)| epoch);
        if reply.boot != cx.setup.boot.0 || !is_current {
            return Ok(());
        }
        let mut actions = Vec::new();
        self.master_requests.on_registered(&reply, &mut self.sessions, &mut actions);
        self.perform_session_actions(actions, cx);
        let revoked: Vec<_> = reply.revoked.into_iter().map(wire::pool).collect();
        self.call_sessions(cx, |sessions, _, actions| sessions.revoke(&revoked, actions));
        Ok(())
    }

    /// Registers again, because the master of this epoch does not know this node's sessions.
    pub fn on_not_registered(&mut self, epoch: Epoch) {
        if self.master_requests.is_registered(epoch) {
            self.master_requests.forget_registration();
        }
    }

    /// Sends the requests that this master has not received yet, or has not answered for too long.
    pub fn send_due_requests(&mut self, epoch: Epoch, master: NodeId, cx: &mut Context) {
        // If an earlier master has left a commit in the history, it is found there and need not be sent again.
        let has_epoch_start = cx.file.applied_epoch() >= epoch || mutant!(CarriedSentAgain);
        let again_max = cx.setup.sent_again_bytes_max;
        let requests = &mut self.master_requests;
        let due = requests.take_due(epoch, has_epoch_start, again_max, &self.sessions, cx.now);
        for (id, ask) in due {
            let request = RequestEnvelope { epoch, boot: cx.setup.boot, incarnation: 0, id, ask };
            voter::ask_master(master, request, cx);
        }
    }

    pub fn on_transfer_progress(&mut self, moving: Moving, cx: &mut Context) {
        self.call_sessions(cx, |sessions, now, out| {
            sessions.on_transfer_progress(moving, now, out)
        });
    }

    /// Called when an epoch start was applied. Commits of earlier epochs that were not found may be sent again now.
    pub fn on_epoch_start_applied(&mut self) {
        self.master_requests.set_may_have_unsent();
    }

    // ---- from the sockets ----

    /// Takes any input from a client's socket. While this node does not serve, it goes to the startup queue.
    pub fn on_client_input(&mut self, input: Input, cx: &mut Context) {
        if let Input::ClientClosed { conn } = input {
            self.sessions.forget_client(conn);
        }
        if !self.is_serving && (!voter::may(Act::Serve, cx) || members::is_witness(cx)) {
            return reject_new_client(input, cx);
        }
        if !self.is_serving {
            let before = cx.actions.len();
            match input {
                Input::ClientClosed { conn } if self.is_holding() => {
                    self.on_client_closed(conn, cx)
                }
                // The session answers what the client sent before it was held.
                Input::ClientFinished { conn }
                    if self.is_holding()
                        && self.sessions.is_open(conn)
                        && !self.startup_queue.has_input_from(conn) =>
                {
                    return self.on_client_input_ended(conn, cx);
                }
                _ => {}
            }
            let awaited = match &input {
                Input::ClientData { conn, .. } if self.is_holding() => {
                    self.sessions.expected_commit_bytes_max(*conn)
                }
                _ => 0,
            };
            self.startup_queue.enqueue(input, awaited, &cx.setup.limits, cx.now, &mut cx.actions);
            return self.end_closed_held_sessions(before, cx);
        }
        match input {
            Input::ClientOpened { .. } if !voter::may(Act::Serve, cx) => {
                reject_new_client(input, cx)
            }
            Input::ClientOpened { conn, access } => self.on_client_opened(conn, access, cx),
            Input::ClientData { conn, bytes } => self.on_client_data(conn, bytes, cx),
            Input::ClientDrained { conn } => self.call_sessions(cx, |sessions, now, actions| {
                sessions.on_output_drained(conn, now, actions)
            }),
            Input::ClientFinished { conn } => self.on_client_input_ended(conn, cx),
            Input::ClientClosed { conn } => self.on_client_closed(conn, cx),
            _ => unreachable!("only inputs from clients come here"),
        }
    }

    /// Begins to serve clients if everything in the file is known to be committed. After a start the file may show
    /// transactions that will be cut off.
    pub fn start_serving_if_committed(&mut self, cx: &mut Context) {
        let shows_uncommitted = cx.file.committed() < cx.file.shelf().indexed();
        if shows_uncommitted && !mutant!(ServedTooEarly) {
            return;
        }
        self.is_serving = true;
        let visible = cx.file.shelf().indexed();
        let generation = cx.file.generation();
        if !self.has_ever_served {
            self.has_ever_served = true;
            let limits = cx.setup.limits.clone();
            self.sessions = durus::Sessions::new(limits, cx.setup.boot, visible, generation)
                .with_client_names_of(&self.sessions)
                .with_invalidations_per_share(cx.setup.invalidations_at_once)
                .with_large_commit_threshold(cx.setup.large_commit_bytes);
            self.sessions.set_own_memory_limit(cx.setup.process.memory.as_deref().cloned());
            // The new sessions begin again with the first request number, which an open request could have.
            assert!(self.master_requests.is_empty(), "there are requests without a session");
        } else {
            self.sessions.reset_to_position(visible, generation);
        }
        self.note_newest_transaction(cx);
        // The master must learn in which generation this node's connections begin.
        self.master_requests.forget_registration();
        for input in self.startup_queue.take_inputs() {
            self.on_client_input(input, cx);
        }
    }

    fn on_client_data(&mut self, conn: ConnId, bytes: Bytes, cx: &mut Context) {
        self.call_sessions_with_view(cx, |sessions, now, view, actions| {
            sessions.on_client_data(conn, &bytes, now, view, actions)
        });
    }

    /// Continues sessions that have waited for transactions that are now visible on this node.
    pub fn wake_sessions(&mut self, cx: &mut Context) {
        self.call_sessions_with_view(cx, |sessions, now, view, actions| {
            sessions.wake_waiters(now, view, actions)
        });
    }

    /// Damaged blocks were repaired, or cannot be repaired. Continues the sessions that waited for that.
    pub fn resume_repaired_sessions(&mut self, cx: &mut Context) {
        if self.is_serving && self.sessions.has_session_awaiting_repair() {
            self.call_sessions_with_view(cx, |sessions, now, view, actions| {
                sessions.resume_after_repair(now, view, actions)
            });
        }
    }

    /// Continues a session after the objects that it needs were read from the disk.
    pub fn on_prefetched(&mut self, conn: ConnId, read: UncachedReadResult, cx: &mut Context) {
        if !self.is_serving {
            let mut actions = Vec::new();
            self.sessions.requeue_after_prefetch(conn, &mut actions);
            return self.perform_session_actions(actions, cx);
        }
        cx.file.shelf().add_prefetched(read);
        self.call_sessions_with_view(cx, |sessions, now, view, actions| {
            sessions.on_prefetched(conn, now, view, actions)
        });
    }

    /// Gives the next waiting session its share of work. The node does other work between two calls.
    pub fn run_queued_work(&mut self, cx: &mut Context) {
        if self.is_serving {
            self.call_sessions_with_view(cx, |sessions, now, view, actions| {
                sessions.run_queued_work(now, view, actions)
            });
        }
    }

    // ---- to the master ----

    /// Applies the time limits for clients, and sends what is due to the master.
    pub fn poll_sessions_and_requests(&mut self, cx: &mut Context) {
        self.reject_queued_if_node_unfit(cx);
        self.answer_top_when_sampled(cx);
        self.sessions.set_cluster_memory_limit(cx.memory.lowest_limit());
        if let Some(commit) = self.sessions.take_oversized_commit() {
            memory::note_oversized(commit, cx);
        }
        let before = cx.actions.len();
        self.startup_queue.close_timed_out_clients(&cx.setup.limits, cx.now, &mut cx.actions);
        self.end_closed_held_sessions(before, cx);
        let mut actions = Vec::new();
        self.sessions.tick(cx.now, &mut actions);
        if self.is_serving && cx.control.sends_clients_away(cx.setup.id) {
            self.sessions.close_idle_sessions(&durus::CloseReason::Drained, &mut actions);
        }
        if self.is_serving && local_file::is_behind_on_full_disk(cx) {
            self.sessions.close_all(&durus::CloseReason::DiskFull, &mut actions);
        }
        self.perform_session_actions(actions, cx);
        if self.sessions.needs_wake() {
            self.wake_sessions(cx);
        }
        let Some((epoch, master)) = self.master_to_ask(cx) else { return };
        if !self.master_requests.is_registered(epoch) {
            self.send_registration(epoch, master, cx);
        } else if self.master_requests.may_have_due_requests(cx.now) {
            self.send_due_requests(epoch, master, cx);
        }
    }

    /// Handles the master's answer to a request. Late and implausible answers are ignored, and the request is repeated.
    pub fn on_master_reply(&mut self, from: NodeId, reply: ReplyEnvelope, cx: &mut Context) {
        self.master_requests.note_progress(&reply, cx.now);
        if let MasterAnswer::Progress { stalled_id } = reply.answer {
            self.on_transfer_progress(Moving::Commits { stalled_id }, cx);
        }
        let ReplyEnvelope { epoch, boot, id, answer } = reply;
        if boot != cx.setup.boot
            || !self.master_requests.is_answer_awaited(epoch, id)
            || !peers::check_answer_plausible(from, &answer, cx)
        {
            return;
        }
        let mut actions = Vec::new();
        match self.master_requests.on_answer(epoch, id, answer, &mut self.sessions, &mut actions) {
            Some(answer) => self.call_sessions_with_view(cx, |sessions, now, view, actions| {
                sessions.on_master_answer(id, &answer, now, view, actions)
            }),
            None => self.perform_session_actions(actions, cx),
        }
    }
}

#[cfg(test)]
mod tests;
