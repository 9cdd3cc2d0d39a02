//! The session's side of turns (`queue` is the master's).
//!
//! A session asks for a commit turn before it answers `C` (`contention`), and for an attempt turn before it syncs
//! (`attempts`). It tells its client of all changes up to the turn. The master ends the turn when it gets the commit.
//! The session releases the turn if the client aborts the commit, begins another transaction or leaves.

use packmaster_proto::replication::Arrival;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::attempts::TurnAtSync;
use super::contention::CommitTurn;
use super::request::{TurnKind, TurnRequest};
use super::scope::TurnScope;
use super::stage::{RequestedTurn, TurnEvent};
use crate::delays::{COMMIT_TURN_MS_MAX, COMMIT_TURN_WAIT_MS, TRANSFER_REPORT_EVERY_MS};
use crate::durus::requests::{RequestToMaster, TurnGrant};
use crate::durus::sessions::Sessions;
use crate::durus::sessions::close::CloseReason;
use crate::durus::sessions::commands::ATTACHED_READ_SET_BYTES_MAX;
use crate::durus::sessions::node::{CommittedStateView, SessionAction};
use crate::durus::sessions::session::Session;
use crate::durus::sessions::wait_state::{CommandAwaitingSeq, WaitState};
use crate::durus::wire;
use crate::types::{ConnId, Now, Oid, Seq};

/// A session waits for a short commit turn as long as this many turns may last, and then commits without one.
const TURNS_WAITED_MAX: u64 = 4;

/// The command that a session answers when it has its turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::durus) enum CommandAwaitingTurn {
    Sync,
    Commit,
}

impl Session {
    /// Counts a commit that begins. Returns its commit turn, if it takes one.
    fn take_commit_turn(&mut self, is_only_node: bool) -> Option<CommitTurn> {
        let is_cache_exposed = self.starvation.leaves_cache_unprotected(&self.read_set);
        let is_protected = self.turn.request().is_some() && !is_cache_exposed;
        if !self.has_synced || is_protected && !is_only_node && !self.contention.was_refused() {
            return None;
        }
        self.contention.take_commit_turn(is_only_node, is_cache_exposed)
    }
}

impl Sessions {
    /// Handles `S` from the client, which ends one attempt and begins the next.
    pub(in crate::durus) fn on_sync_command(
        &mut self,
        conn: ConnId,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) -> Result<(), CloseReason> {
        let turn = self.sessions.get_mut(&conn).expect("an open session").starvation.on_sync(now);
        if turn != TurnAtSync::Continues {
            self.release_turn(conn, out);
        }
        let session = self.sessions.get_mut(&conn).expect("an open session");
        let is_strict = session.master_syncs_left > 0 && !mutant!(LocalReadWhenStrict);
        session.master_syncs_left = session.master_syncs_left.saturating_sub(1);
        let is_busy_writer = session.recent_writes.take_is_busy_writer(now);
        if turn == TurnAtSync::Begins {
            self.request_attempt_turn(conn, CommandAwaitingTurn::Sync, now, out);
        } else if is_busy_writer {
            self.sync_after_pending_commits(conn, now, out);
        } else if !is_strict && session.has_synced && view.allows_local_sync() {
            self.local_sync_count += 1;
            return self.answer_from_visible_state(conn, CommandAwaitingSeq::Sync, now, view, out);
        } else {
            self.begin_sync(conn, CommandAwaitingSeq::Sync, now, out);
        }
        Ok(())
    }

    /// Makes the next sync of every session ask the master, even if local reads are allowed.
    pub fn require_master_syncs(&mut self) {
        for session in self.sessions.values_mut() {
            session.master_syncs_left = session.master_syncs_left.max(1);
        }
    }

    /// How many syncs were answered without the master.
    pub fn local_sync_count(&self) -> u64 {
        self.local_sync_count
    }

    /// Handles `C` from the client: answers it, or first asks for a turn.
    pub(in crate::durus) fn on_commit_command(
        &mut self,
        conn: ConnId,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) -> Result<(), CloseReason> {
        let session = self.sessions.get_mut(&conn).expect("an open session");
        let begins_attempt = session.starvation.on_commit_begun();
        session.recent_writes.on_commit();
        session.commit_command_at = now;
        if session.has_synced && begins_attempt && session.turn.request().is_none() {
            self.request_attempt_turn(conn, CommandAwaitingTurn::Commit, now, out);
        } else if let Some(turn) = session.take_commit_turn(view.is_only_node()) {
            self.request_commit_turn(conn, turn, view.is_only_node(), now, out);
        } else {
            return self.read(conn, CommandAwaitingSeq::Commit, now, view, out);
        }
        Ok(())
    }

    fn request_commit_turn(
        &mut self,
        conn: ConnId,
        turn: CommitTurn,
        is_only_node: bool,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        // On the only node, exactness comes first. No other node can be slow to use or release a turn.
        let wait_ms = if is_only_node || turn.is_for_transfer {
            self.limits.turn_ms_max()
        } else {
            (TURNS_WAITED_MAX * turn.hold_ms).max(COMMIT_TURN_WAIT_MS)
        };
        let request = self.commit_turn_request(conn, turn, now);
        self.request_turn(conn, request, CommandAwaitingTurn::Commit, wait_ms, now, out);
    }

    fn commit_turn_request(&self, conn: ConnId, turn: CommitTurn, now: Now) -> TurnRequest {
        let session = &self.sessions[&conn];
        TurnRequest {
            session: conn.0,
            kind: TurnKind::Commit,
            hold_ms: turn.hold_ms,
            least_ms: 0,
            is_for_transfer: turn.is_for_transfer,
            starved_ms: Some(session.starvation.starved_ms(now)),
            scope: TurnScope {
                protected_oids: session.read_set_if_small(ATTACHED_READ_SET_BYTES_MAX),
                contested_oids: None,
            },
            report_changes_after: Some(self.change_log.last_seq()),
            thread: session.thread,
            client_name: self.client_name(conn),
        }
    }

    fn request_attempt_turn(
        &mut self,
        conn: ConnId,
        then: CommandAwaitingTurn,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        let session = self.sessions.get_mut(&conn).expect("an open session");
        let request = TurnRequest {
            session: conn.0,
            kind: TurnKind::Attempt,
            hold_ms: session.starvation.needed_turn_ms(),
            least_ms: session.starvation.least_turn_ms(),
            is_for_transfer: false,
            starved_ms: Some(session.starvation.starved_ms(now)),
            scope: session.starvation.on_turn_requested(&session.read_set, now),
            report_changes_after: (then == CommandAwaitingTurn::Commit)
                .then_some(self.change_log.last_seq()),
            thread: session.thread,
            client_name: self.client_name(conn),
        };
        self.request_turn(conn, request, then, self.limits.turn_ms_max(), now, out);
    }

    fn request_turn(
        &mut self,
        conn: ConnId,
        request: TurnRequest,
        then: CommandAwaitingTurn,
        wait_ms: u64,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        let id = self.next_request_id();
        let wait_ms = wait_ms.min(self.limits.turn_ms_max());
        self.set_wait_state(conn, WaitState::Turn { then, wait_ms }, now);
        self.send_turn_request(conn, id, request, now, out);
    }

    fn send_turn_request(
        &mut self,
        conn: ConnId,
        id: u64,
        request: TurnRequest,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        let is_costly = request.is_for_transfer || request.hold_ms > COMMIT_TURN_MS_MAX;
        let costly_since_us = is_costly.then_some(now.mono_us);
        let turn = RequestedTurn { request_id: id, kind: request.kind, costly_since_us };
        self.change_turn_stage(conn, TurnEvent::Requested(turn));
        out.push(SessionAction::Ask { id, ask: RequestToMaster::Turn(request.into()) });
    }

    pub(in crate::durus) fn change_turn_stage(&mut self, conn: ConnId, event: TurnEvent) {
        let session = self.sessions.get_mut(&conn).expect("the session exists");
        self.turn_owners.change_stage(conn, &mut session.turn, event);
    }

    /// Whether a client would lose much work with its turn. The turn of a client that idles has expired at some time.
    pub fn has_costly_turn(&self, now: Now) -> bool {
        let lasts = |since_us: u64| now.mono_us < since_us + self.limits.wait_max_ms * 1000;
        self.turn_owners.newest_costly_turn_us().is_some_and(lasts) && !mutant!(PreferenceEndsTurn)
    }

    /// The sessions that have a turn or ask for one.
    fn sessions_with_turns(&self) -> Vec<(ConnId, RequestedTurn)> {
        let turn_of = |(conn, session): (&ConnId, &Session)| Some((*conn, session.turn.request()?));
        self.sessions.iter().filter_map(turn_of).collect()
    }

    /// Asks a new master for the commit turns of clients that have not sent their data yet. On the only node, that is
    /// the same process after a pack. The requests keep their ids, so they precede those of the waiting sessions.
    pub(in crate::durus) fn request_turns_from_new_master(
        &mut self,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        for (conn, turn) in self.sessions_with_turns() {
            let session = &self.sessions[&conn];
            let left_ms =
                COMMIT_TURN_MS_MAX.saturating_sub(now.since_ms(session.commit_data_awaited_since));
            let is_sending = session.commit_base_seq.is_some() && !session.awaits_room();
            if turn.kind == TurnKind::Commit && is_sending && left_ms > 0 {
                let rest = CommitTurn {
                    hold_ms: left_ms,
                    is_for_transfer: session.turn.reports_transfer(),
                };
                let request = self.commit_turn_request(conn, rest, now);
                self.send_turn_request(conn, turn.request_id, request, now, out);
            }
        }
    }

    /// Handles the answer that a session has its turn, or must continue without it.
    pub fn on_turn_granted(
        &mut self,
        id: u64,
        grant: &TurnGrant,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let Some(conn) = self.turn_owners.session_of_request(id) else { return };
        self.change_turn_stage(
            conn,
            TurnEvent::Answered { reports_transfer: grant.is_for_transfer },
        );
        let session = self.sessions.get_mut(&conn).expect("each request has a session");
        let turn = session.turn.request().expect("the session has asked");
        // The master notes a wait for room only in a turn that has begun. At a new master, the wait can come first.
        if session.awaits_room() && !mutant!(RoomWaitBeforeTurnUntold) {
            return self.notify_master(RequestToMaster::AwaitsRoom { session: conn.0 }, out);
        }
        let Some(&WaitState::Turn { then, .. }) = session.stage.wait() else { return };
        self.waiters.end_wait(conn, &mut session.stage);
        if grant.is_declined {
            session.starvation.on_turn_missed(now);
            // The session may have a claim to the share now, which must end with it.
            session.may_hold_oids_on_master = true;
            // A repeated request may still be on its way to the master.
            self.release_turn(conn, out);
        } else if turn.kind == TurnKind::Attempt {
            session.starvation.restart_attempt_clock(now);
            self.record_attempt_turn_holder(conn, now);
        }
        let session = self.sessions.get_mut(&conn).expect("each request has a session");
        let visible_seq = self.change_log.last_seq();
        if then == CommandAwaitingTurn::Sync {
            // The client will load objects, so the changes must be visible.
            session.next_sync_awaits_seq = session.next_sync_awaits_seq.max(grant.seq);
            self.begin_sync(conn, CommandAwaitingSeq::Sync, now, out);
        } else if turn.kind == TurnKind::Attempt
            && let Some(turn) = session.take_commit_turn(view.is_only_node())
        {
            self.request_commit_turn(conn, turn, view.is_only_node(), now, out);
        } else if grant.seq <= visible_seq || grant.tail.is_some() {
            let tail = if grant.seq <= visible_seq { None } else { grant.tail.clone() };
            self.answer_commit_command(conn, tail, now, out);
            return self.run_buffered_commands(conn, now, view, out);
        } else {
            let (fallback_seq, then) = (Some(visible_seq), CommandAwaitingSeq::Commit);
            self.set_wait_state(
                conn,
                WaitState::Visible { seq: grant.seq, fallback_seq, then },
                now,
            );
        }
        self.update_timeout_and_memory(conn);
    }

    /// Tells the master how much of the commit has arrived: at first, now and then, and at last. Data that arrives at
    /// once needs no report.
    pub(in crate::durus) fn report_transfer_if_due(
        &mut self,
        conn: ConnId,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        let session = &self.sessions[&conn];
        let announced = wire::announced_commit_bytes(&session.buffer);
        let Some(total_bytes) = announced.filter(|_| session.commit_base_seq.is_some()) else {
            return;
        };
        // The first 4 bytes are the length.
        let arrived_bytes = total_bytes.min(session.buffer.len() as u64 - 4);
        let is_complete = arrived_bytes == total_bytes;
        let is_due = session
            .turn
            .last_report_at()
            .map_or(!is_complete, |at| is_complete || now.since_ms(at) >= TRANSFER_REPORT_EVERY_MS);
        if is_due {
            self.change_turn_stage(conn, TurnEvent::TransferReported(now));
            let arrival = Arrival { arrived_bytes, total_bytes };
            self.notify_master(RequestToMaster::Arriving { session: Some(conn.0), arrival }, out);
        }
    }

    /// Records that `conn` has an attempt turn now. The turns of its rivals must have expired, so they are overtaken.
    fn record_attempt_turn_holder(&mut self, conn: ConnId, now: Now) {
        // The master lets a session continue without a turn, if another session of its thread has one.
        if self.same_thread_turn_holder(conn).is_some() {
            return;
        }
        let Some(turn) = self.sessions[&conn].starvation.turn() else { return };
        let is_overtaken =
            |other: &ConnId| self.sessions[other].starvation.can_be_overtaken_by(turn);
        for rival in Vec::from_iter(self.turn_owners.attempt_holders().filter(is_overtaken)) {
            self.change_turn_stage(rival, TurnEvent::Overtaken);
            let is_oldest = self.has_starved_longest(rival, now);
            self.sessions.get_mut(&rival).expect("just seen").starvation.on_overtaken(is_oldest);
        }
        self.change_turn_stage(conn, TurnEvent::AttemptBegun);
    }

    /// Whether a session with an attempt turn has starved longer than all its rivals at this node.
    fn has_starved_longest(&self, holder: ConnId, now: Now) -> bool {
        let Some(turn) = self.sessions[&holder].starvation.turn() else { return false };
        let rivals = self.sessions.iter().filter_map(|(conn, session)| {
            let since_us = session.starvation.starves_since_us(&self.limits, now)?;
            (*conn == holder || session.starvation.is_rival_of(turn)).then_some((since_us, *conn))
        });
        rivals.min().is_some_and(|(_, oldest)| oldest == holder)
    }

    /// Another session of the thread that uses `conn`, if it has an attempt turn.
    fn same_thread_turn_holder(&self, conn: ConnId) -> Option<ConnId> {
        let thread = self.sessions[&conn].thread?;
        let mut holders = self.turn_owners.attempt_holders();
        holders.find(|other| *other != conn && self.sessions[other].thread == Some(thread))
    }

    /// Called for each commit of `conn`. If it makes the attempt of its own thread fail, a longer turn would not help.
    pub(in crate::durus) fn detect_same_thread_conflict(
        &mut self,
        conn: ConnId,
        oids: impl Iterator<Item = Oid>,
    ) {
        let Some(other) = self.same_thread_turn_holder(conn) else { return };
        let session = self.sessions.get_mut(&other).expect("just seen");
        if !session.read_set.is_disjoint(&RoaringTreemap::from_iter(oids.map(|oid| oid.0))) {
            session.starvation.on_overtaken(false);
        }
    }

    /// The turn did not come in time: the session syncs without it, or answers `C` at the next wake.
    pub(in crate::durus) fn continue_without_turn(
        &mut self,
        conn: ConnId,
        then: CommandAwaitingTurn,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        let session = self.sessions.get_mut(&conn).expect("a timer has a session");
        session.starvation.on_turn_missed(now);
        self.release_turn(conn, out);
        match then {
            CommandAwaitingTurn::Sync => self.begin_sync(conn, CommandAwaitingSeq::Sync, now, out),
            CommandAwaitingTurn::Commit => {
                let wait = WaitState::until_visible(Seq(0), CommandAwaitingSeq::Commit);
                self.set_wait_state(conn, wait, now);
            }
        }
        self.update_timeout_and_memory(conn);
    }

    /// Ends all turns and all waits for one, since the clients' further input will be held back.
    pub fn give_up_all_turns(&mut self, now: Now, out: &mut Vec<SessionAction>) {
        for (conn, _) in self.sessions_with_turns() {
            let session = self.sessions.get_mut(&conn).expect("just seen");
            if let Some(&WaitState::Turn { then, .. }) = session.stage.wait() {
                self.continue_without_turn(conn, then, now, out);
            } else {
                session.starvation.on_turn_missed(now);
                self.release_turn(conn, out);
            }
        }
    }

    /// Tells the master that the session does not need its turn any more.
    pub(in crate::durus) fn release_turn(&mut self, conn: ConnId, out: &mut Vec<SessionAction>) {
        if let Some(turn) = self.sessions[&conn].turn.request() {
            self.change_turn_stage(conn, TurnEvent::Ended);
            let id = self.next_request_id();
            out.push(SessionAction::Release { id, session: conn.0, asked: turn.request_id });
        }
    }
}

#[cfg(test)]
mod tests;
