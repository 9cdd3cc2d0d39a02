//! Continues sessions when the master answers or a transaction becomes visible on this node.
//!
//! An answer may arrive twice, late, or for a session that is gone. A commit may become visible before the master
//! answers. The first of these events settles a request, and the others are ignored.

use bytes::Bytes;

use super::Sessions;
use super::close::CloseReason;
use super::node::{CommittedStateView, SessionAction};
use super::sync_rounds::CommittedSeqWaiter;
use super::wait_state::{CommandAwaitingSeq, CommitInFlight, WaitState};
use crate::durus::requests::MasterAnswer;
use crate::durus::turns::{Failure, TurnEvent};
use crate::durus::wire;
use crate::milestones::{self, DurusCommandKind, Milestone};
use crate::types::{ConnId, Now, Oid, Seq};

impl Sessions {
    /// Handles the master's answer to the `RequestToMaster` with this id.
    pub fn on_master_answer(
        &mut self,
        id: u64,
        answer: &MasterAnswer,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        match answer {
            MasterAnswer::Synced(seq) => {
                let seq = if !mutant!(SyncNotAwaited) { *seq } else { Seq(0) };
                self.on_sync_answer(id, seq, now, view, out);
            }
            MasterAnswer::Committed(seq) => self.on_committed_answer(id, *seq, now, view, out),
            MasterAnswer::Conflict { packed_away_oids, conflicting_seq, .. } => {
                self.on_conflict_answer(id, packed_away_oids, *conflicting_seq, now, view, out);
            }
            MasterAnswer::NoSpace => self.on_no_space_answer(id, now, view, out),
            MasterAnswer::SendTouched => self.resend_commit_with_read_set(id, out),
            MasterAnswer::Oids(oids) => self.on_oids_granted(id, oids, now, view, out),
            MasterAnswer::Turn(grant) => self.on_turn_granted(id, grant, now, view, out),
            MasterAnswer::StillWaiting => self.on_still_waiting(id, out),
            MasterAnswer::Root(seq) => self.on_first_root_answer(id, *seq, now, view, out),
            MasterAnswer::Refused(why) => self.on_request_refused(id, why, out),
            MasterAnswer::SendRecords { .. }
            | MasterAnswer::Progress { .. }
            | MasterAnswer::RegisterFirst
            | MasterAnswer::Done => {}
        }
    }

    /// Handles the answer to a Sync: everything committed when the Sync was sent is in the file up to `seq`.
    pub fn on_sync_answer(
        &mut self,
        id: u64,
        seq: Seq,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        if !self.sync_rounds.is_running(id) {
            return;
        }
        self.transfer_progress.on_sync_answered(now);
        for waiter in self.sync_rounds.end_up_to(id) {
            match waiter {
                CommittedSeqWaiter::Start(conn) => {
                    if let Some(session) = self.sessions.get_mut(&conn) {
                        session.invalid.start_at(seq);
                    }
                }
                CommittedSeqWaiter::Command(conn) => self.defer_read_until_visible(conn, seq),
            }
        }
        self.send_shared_sync_request(out);
        self.wake_waiters(now, view, out);
    }

    /// Lets the session's command read as soon as `seq` is visible on this node.
    fn defer_read_until_visible(&mut self, conn: ConnId, seq: Seq) {
        let Some(session) = self.sessions.get_mut(&conn) else { return };
        let then = match self.waiters.end_wait(conn, &mut session.stage) {
            Some(WaitState::Sync(then)) => then,
            // A client that leaves during a sync leaves no session behind.
            other => unreachable!("session {conn} waited for a sync, now for {other:?}"),
        };
        let after = match then {
            CommandAwaitingSeq::Sync => std::mem::take(&mut session.next_sync_awaits_seq),
            _ => Seq(0),
        };
        let fallback_seq = (after > seq).then_some(seq);
        let next = WaitState::Visible { seq: seq.max(after), fallback_seq, then };
        self.waiters.change_stage(conn, &mut session.stage, Some(next));
        if fallback_seq.is_some() {
            self.update_timeout_and_memory(conn);
        }
    }

    /// Handles a change of master, after which the transactions that sessions wait for may never become visible.
    pub fn on_new_master(&mut self) {
        self.must_request_turns_again = true;
        let held = self.sessions.iter().filter(|(_, session)| session.awaits_uncommitted());
        let held: Vec<ConnId> = held.map(|(conn, _)| *conn).collect();
        held.into_iter().for_each(|conn| self.stop_awaiting_uncommitted(conn));
    }

    /// Stops the session's wait for an uncommitted transaction. Its command is answered at the next wake.
    pub(super) fn stop_awaiting_uncommitted(&mut self, conn: ConnId) {
        let session = self.sessions.get_mut(&conn).expect("the session exists");
        let next = match self.waiters.end_wait(conn, &mut session.stage) {
            Some(WaitState::Visible { fallback_seq: Some(needed), then, .. }) => {
                let is_visible = needed <= self.change_log.last_seq();
                WaitState::until_visible(if is_visible { Seq(0) } else { needed }, then)
            }
            other => unreachable!("session {conn} waited for a transaction, now for {other:?}"),
        };
        self.waiters.change_stage(conn, &mut session.stage, Some(next));
        self.update_timeout_and_memory(conn);
    }

    /// Continues sessions that waited for transactions that are now visible on this node.
    pub fn wake_waiters(
        &mut self,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        self.resume_delayed_syncs(now, out);
        let applied = view.visible_seq();
        while let Some(conn) = self.waiters.next_visible(applied) {
            self.resume_session_after_visible(conn, now, view, out);
        }
        let acknowledged = applied.min(view.acknowledgeable_seq());
        while let Some(conn) = self.waiters.next_acknowledged(acknowledged) {
            self.resume_session_after_visible(conn, now, view, out);
        }
    }

    fn resume_session_after_visible(
        &mut self,
        conn: ConnId,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let session = self.sessions.get_mut(&conn).expect("a waiting session exists");
        let done = match self.waiters.end_wait(conn, &mut session.stage) {
            Some(WaitState::Visible { then, .. }) => {
                session.is_command_confirmed = true;
                if !session.has_synced {
                    session.has_synced = true;
                    session.take_snapshot(&self.change_log, now);
                }
                self.answer_from_visible_state(conn, then, now, view, out)
            }
            Some(WaitState::Commit(commit)) => {
                session.unused_oids.on_commit_stored(&commit.records);
                session.starvation.on_commit_stored(&self.limits, now);
                self.time_stored_commit(conn, &commit, now);
                self.outcomes.current_period_mut(now).commits += 1;
                if let Some(activity) = &mut self.activity_counters {
                    activity.count_stored_commit(conn, &commit);
                }
                self.send_commit_outcome(conn, commit, wire::OKAY, now, out);
                self.close_if_oid_revoked(conn, out);
                Ok(())
            }
            other => unreachable!("session {conn} waited for a transaction, now for {other:?}"),
        };
        self.continue_or_close_session(conn, done, now, view, out);
    }

    pub(in crate::durus) fn continue_or_close_session(
        &mut self,
        conn: ConnId,
        done: Result<(), CloseReason>,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        match done {
            Ok(()) => self.run_buffered_commands(conn, now, view, out),
            Err(reason) => self.close(conn, reason, out),
        }
    }

    /// Answers the client, or removes the session if the client is gone.
    pub(super) fn send_commit_outcome(
        &mut self,
        conn: ConnId,
        commit: CommitInFlight,
        status: u8,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        let commit_id = self.commit_id_of_request(conn, commit.request_id);
        let command = DurusCommandKind::Commit(commit_id, commit.seq);
        let since = self.sessions[&conn].commit_timed_since();
        milestones::record_milestone(Milestone::Answered(command, since));
        self.change_turn_stage(conn, TurnEvent::Ended);
        self.release_room(conn, out);
        let session = self.sessions.get_mut(&conn).expect("a commit has a session");
        session.restart_input_timeout(now);
        session.contention.record_commit_duration(now.since_ms(session.stage.since()));
        if session.is_closed {
            self.remove_closed_session(conn, out);
        } else if status == wire::OKAY {
            let answer = Bytes::from_static(&[wire::OKAY]);
            session.send_with_position(conn, answer, self.newest_transaction, out);
        } else {
            session.send(conn, Bytes::copy_from_slice(&[status]), out);
        }
    }

    /// The session that waits for this commit's outcome; None if this node knows that the commit is stored.
    fn find_undecided_commit(&self, id: u64) -> Option<ConnId> {
        let conn = self.waiters.session_of_request(id)?;
        self.sessions[&conn].stage.commit()?.seq.is_none().then_some(conn)
    }

    pub(super) fn take_undecided_commit(&mut self, id: u64) -> Option<(ConnId, CommitInFlight)> {
        let conn = self.find_undecided_commit(id)?;
        match self.waiters.end_wait(conn, &mut self.sessions.get_mut(&conn)?.stage) {
            Some(WaitState::Commit(commit)) => Some((conn, commit)),
            other => unreachable!("session {conn} waited for a commit, now for {other:?}"),
        }
    }

    /// Handles the answer that a commit is stored as transaction `seq` and may be acknowledged. The session
    /// acknowledges it to the client once it is visible on this node.
    pub fn on_committed_answer(
        &mut self,
        id: u64,
        seq: Seq,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let Some(conn) = self.waiters.session_of_request(id) else { return };
        let session = self.sessions.get_mut(&conn).expect("each request has a session");
        if session.stage.commit().is_none_or(|commit| commit.is_settled) {
            return;
        }
        self.waiters.update_commit(conn, &mut session.stage, |commit| {
            // If this node has already seen the commit in its own file, it uses the seq that it saw there.
            commit.seq.get_or_insert(seq);
            commit.is_settled = true;
        });
        self.wake_waiters(now, view, out);
    }

    /// Handles the answer that a commit is not stored and never will be. `dead` are removed objects that the commit
    /// uses; the client is told of them at its next sync. That sync waits until `changed_by` is visible on this node,
    /// since the client would otherwise only load the replaced state again.
    pub fn on_conflict_answer(
        &mut self,
        id: u64,
        dead: &[Oid],
        changed_by: Seq,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let Some((conn, commit)) = self.take_undecided_commit(id) else { return };
        let session = self.sessions.get_mut(&conn).expect("a commit has a session");
        if dead.is_empty() {
            self.last_collision.record_collision(now);
            session.contention.on_commit_refused();
            let written = commit.records.iter().map(|(oid, _)| *oid);
            let changed = written.filter(|oid| !session.unused_oids.contains(*oid));
            session.starvation.add_contested_oids(&changed.map(|oid| oid.0).collect());
            session.starvation.on_attempt_failed(Failure::Refused, &self.limits, now);
        }
        session.next_sync_awaits_seq = session.next_sync_awaits_seq.max(changed_by);
        session.on_conflict(now);
        session.invalid.mark_invalid(dead);
        if let Some(activity) = &mut self.activity_counters {
            activity.count_refused_commit(conn);
        }
        self.outcomes.current_period_mut(now).conflicts += 1;
        self.answer_refused_commit(conn, commit, now, view, out);
    }

    pub(super) fn answer_refused_commit(
        &mut self,
        conn: ConnId,
        commit: CommitInFlight,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let session = self.sessions.get_mut(&conn).expect("a commit has a session");
        session.unused_oids.on_commit_refused(&commit.records);
        self.send_commit_outcome(conn, commit, wire::INVALID, now, out);
        self.close_if_oid_revoked(conn, out);
        self.resume_delayed_syncs(now, out);
        self.run_buffered_commands(conn, now, view, out);
    }

    /// Handles the answer that others have committed since a commit's base: sends the commit again with the objects
    /// that the client may have read.
    pub fn resend_commit_with_read_set(&mut self, id: u64, out: &mut Vec<SessionAction>) {
        if let Some(conn) = self.find_undecided_commit(id) {
            self.forward_commit_to_master(conn, usize::MAX, out);
        }
    }

    pub fn on_oids_granted(
        &mut self,
        id: u64,
        oids: &[Oid],
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let Some(conn) = self.waiters.session_of_request(id) else { return };
        let session = self.sessions.get_mut(&conn).expect("each request has a session");
        let Some(&WaitState::NewOids { count, .. }) = session.stage.wait() else { return };
        self.waiters.end_wait(conn, &mut session.stage);
        session.restart_input_timeout(now);
        let done = if oids.len() == count as usize {
            session.unused_oids.add_granted(oids);
            session.invalid.on_new_oids_granted(conn, oids, &self.change_log);
            session.send(conn, wire::encode_new_oids(oids), out);
            Ok(())
        } else {
            Err(CloseReason::Answer(format!("{} oids instead of {count}", oids.len())))
        };
        self.continue_or_close_session(conn, done, now, view, out);
    }

    /// Closes the session whose request the master has refused: a rule was broken, or the outcome cannot be known.
    pub fn on_request_refused(&mut self, id: u64, why: &str, out: &mut Vec<SessionAction>) {
        let reason = CloseReason::Refused(why.to_string());
        if let Some((conn, _)) = self.take_undecided_commit(id) {
            if self.sessions[&conn].is_closed {
                self.remove_closed_session(conn, out);
            } else {
                self.close(conn, reason, out);
            }
        } else if let Some(conn) = self.waiters.session_of_request(id)
            && matches!(self.sessions[&conn].stage.wait(), Some(WaitState::NewOids { .. }))
        {
            self.close(conn, reason, out);
        }
    }
}
