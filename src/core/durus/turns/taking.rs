//! The session's side of turns (`turns` is the master's).
//!
//! A session asks for a commit turn before it answers `C` (`contention`), and for an attempt turn before it syncs
//! (`attempts`). It tells its client of all changes up to the turn. The master ends the turn when it gets the commit.
//! The session releases the turn if the client aborts the commit, syncs again or leaves.

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::queue::{TurnKind, TurnRequest};
use crate::delays::{COMMIT_TURN_MS_MAX, COMMIT_TURN_WAIT_MS};
use crate::durus::close::CloseReason;
use crate::durus::commands::ATTACHED_READ_SET_BYTES_MAX;
use crate::durus::node::{CommittedStateView, SessionAction};
use crate::durus::requests::{RequestToMaster, TurnGrant};
use crate::durus::session::{CommandAwaitingSeq, WaitState};
use crate::durus::sessions::Sessions;
use crate::types::{ConnId, Now, Oid, Seq};

/// A session waits for a commit turn as long as this many turns may last, and then commits without one.
const TURNS_WAITED_MAX: u64 = 4;

/// The turn that a session has asked for, until it ends.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(in crate::durus) struct RequestedTurn {
    pub request_id: u64,
    pub kind: TurnKind,
}

/// The command that a session answers when it has its turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::durus) enum CommandAwaitingTurn {
    Sync,
    Commit,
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
        self.release_turn(conn, out);
        let session = self.sessions.get_mut(&conn).expect("an open session");
        session.starvation.on_sync(now);
        let is_strict = session.master_syncs_left > 0 && !mutant!(LocalReadWhenStrict);
        session.master_syncs_left = session.master_syncs_left.saturating_sub(1);
        let is_busy_writer = session.recent_writes.take_is_busy_writer(now);
        if session.starvation.is_starving() {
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
        session.starvation.on_commit_begun();
        session.recent_writes.on_commit();
        if session.requested_turn.is_some() || !session.has_synced {
            return self.read(conn, CommandAwaitingSeq::Commit, now, view, out);
        }
        if session.starvation.is_starving() {
            self.request_attempt_turn(conn, CommandAwaitingTurn::Commit, now, out);
            return Ok(());
        }
        let is_only_node = view.is_only_node();
        let Some(hold_ms) = session.contention.take_commit_turn_ms(is_only_node) else {
            return self.read(conn, CommandAwaitingSeq::Commit, now, view, out);
        };
        // On the only node, exactness comes first. No other node can be slow to use or release a turn.
        let wait_ms = if is_only_node {
            self.limits.turn_ms_max()
        } else {
            (TURNS_WAITED_MAX * hold_ms).max(COMMIT_TURN_WAIT_MS)
        };
        let request = self.commit_turn_request(conn, hold_ms);
        self.request_turn(conn, request, CommandAwaitingTurn::Commit, wait_ms, now, out);
        Ok(())
    }

    fn commit_turn_request(&self, conn: ConnId, hold_ms: u64) -> TurnRequest {
        let session = &self.sessions[&conn];
        TurnRequest {
            session: conn.0,
            kind: TurnKind::Commit,
            hold_ms,
            protected_oids: session.read_set_if_small(ATTACHED_READ_SET_BYTES_MAX),
            report_changes_after: Some(self.change_log.last_seq()),
            thread: session.thread,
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
        session.starvation.restart_attempt_clock(true, now);
        let request = TurnRequest {
            session: conn.0,
            kind: TurnKind::Attempt,
            hold_ms: session.starvation.needed_turn_ms(),
            protected_oids: session.starvation.objects_to_protect(&session.read_set),
            report_changes_after: (then == CommandAwaitingTurn::Commit)
                .then_some(self.change_log.last_seq()),
            thread: session.thread,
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
        self.session_by_request_id.insert(id, conn);
        let wait_ms = wait_ms.min(self.limits.turn_ms_max());
        self.set_wait_state(conn, WaitState::Turn { then, wait_ms }, now);
        let session = self.sessions.get_mut(&conn).expect("an open session");
        session.requested_turn = Some(RequestedTurn { request_id: id, kind: request.kind });
        out.push(SessionAction::Ask { id, ask: RequestToMaster::Turn(request) });
    }

    /// Asks a new master for the commit turns of clients that have not sent their data yet. On the only node, that is
    /// the same process after a pack. The requests keep their ids, so they precede those of the waiting sessions.
    pub(in crate::durus) fn request_turns_from_new_master(
        &mut self,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        for (conn, session) in &self.sessions {
            let left_ms =
                COMMIT_TURN_MS_MAX.saturating_sub(now.since_ms(session.commit_data_awaited_since));
            let Some(RequestedTurn { request_id: id, kind }) = session.requested_turn else {
                continue;
            };
            if kind == TurnKind::Commit && session.commit_base_seq.is_some() && left_ms > 0 {
                self.session_by_request_id.insert(id, *conn);
                let request = self.commit_turn_request(*conn, left_ms);
                out.push(SessionAction::Ask { id, ask: RequestToMaster::Turn(request) });
            }
        }
    }

    /// Handles the answer that a session has its turn.
    pub fn on_turn_granted(
        &mut self,
        id: u64,
        grant: &TurnGrant,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let Some(&conn) = self.session_by_request_id.get(&id) else { return };
        let session = self.sessions.get_mut(&conn).expect("each request has a session");
        let requested = session.requested_turn.filter(|turn| turn.request_id == id);
        let Some(turn) = requested else { return };
        self.session_by_request_id.remove(&id);
        let Some(WaitState::Turn { then, .. }) = session.wait_state else { return };
        session.wait_state = None;
        if turn.kind == TurnKind::Attempt {
            session.starvation.restart_attempt_clock(true, now);
            self.record_attempt_turn_holder(conn, now);
        }
        let session = self.sessions.get_mut(&conn).expect("each request has a session");
        let visible_seq = self.change_log.last_seq();
        if then == CommandAwaitingTurn::Sync {
            // The client will load objects, so the changes must be visible.
            session.next_sync_awaits_seq = session.next_sync_awaits_seq.max(grant.seq);
            self.begin_sync(conn, CommandAwaitingSeq::Sync, now, out);
        } else if grant.seq <= visible_seq || grant.tail.is_some() {
            let tail = if grant.seq <= visible_seq { None } else { grant.tail.clone() };
            self.answer_commit_command(conn, tail, now, out);
            return self.run_buffered_commands(conn, now, view, out);
        } else {
            session.fallback_seq = Some(visible_seq);
            self.defer_commit_until_visible(conn, grant.seq, now);
        }
        self.update_timeout_and_memory(conn);
    }

    /// Answers `C` at a [`Sessions::wake_waiters`] after `seq` has become visible.
    fn defer_commit_until_visible(&mut self, conn: ConnId, seq: Seq, now: Now) {
        self.set_wait_state(conn, WaitState::Visible(seq, CommandAwaitingSeq::Commit), now);
        self.awaiting_visible_seq.insert((seq, conn));
    }

    /// Records that `conn` has the attempt turn now, so that the session before it is overtaken.
    fn record_attempt_turn_holder(&mut self, conn: ConnId, now: Now) {
        // The master lets a session continue without a turn, if another session of its thread has one.
        if self.same_thread_turn_holder(conn).is_some() {
            return;
        }
        let Some(before) = self.last_attempt_turn_holder.replace(conn) else { return };
        let can_be_overtaken =
            self.sessions.get(&before).is_some_and(|session| session.starvation.can_be_overtaken());
        if before == conn || !can_be_overtaken {
            return;
        }
        let starving = self.sessions.iter().filter_map(|(conn, session)| {
            Some((session.starvation.starves_since_us(&self.limits, now)?, *conn))
        });
        let is_oldest = starving.min().is_some_and(|(_, oldest)| oldest == before);
        self.sessions.get_mut(&before).expect("just seen").starvation.on_overtaken(is_oldest);
    }

    /// The session with the attempt turn, if it is another session of the thread that uses `conn`.
    fn same_thread_turn_holder(&self, conn: ConnId) -> Option<ConnId> {
        let thread = self.sessions[&conn].thread?;
        let other = self.last_attempt_turn_holder?;
        let session = self.sessions.get(&other)?;
        (other != conn && session.thread == Some(thread) && session.requested_turn.is_some())
            .then_some(other)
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
        session.starvation.restart_attempt_clock(false, now);
        self.release_turn(conn, out);
        match then {
            CommandAwaitingTurn::Sync => self.begin_sync(conn, CommandAwaitingSeq::Sync, now, out),
            CommandAwaitingTurn::Commit => self.defer_commit_until_visible(conn, Seq(0), now),
        }
        self.update_timeout_and_memory(conn);
    }

    /// Forgets the session's turn, and returns it.
    pub(in crate::durus) fn remove_requested_turn(
        &mut self,
        conn: ConnId,
    ) -> Option<RequestedTurn> {
        let turn =
            self.sessions.get_mut(&conn).expect("the session exists").requested_turn.take()?;
        self.session_by_request_id.remove(&turn.request_id);
        Some(turn)
    }

    /// Tells the master that the session does not need its turn any more.
    pub(in crate::durus) fn release_turn(&mut self, conn: ConnId, out: &mut Vec<SessionAction>) {
        if let Some(turn) = self.remove_requested_turn(conn) {
            let id = self.next_request_id();
            out.push(SessionAction::Release { id, session: conn.0, asked: turn.request_id });
        }
    }
}

#[cfg(test)]
mod tests;
