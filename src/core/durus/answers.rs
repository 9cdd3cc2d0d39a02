//! Continues sessions when the master answers or a transaction becomes visible on this node.
//!
//! An answer may arrive twice, late, or for a session that is gone. A commit may become visible before the master
//! answers. The first of these events settles a request, and the others are ignored.

use bytes::Bytes;

use super::close::CloseReason;
use super::node::{CommittedStateView, SessionAction};
use super::requests::MasterAnswer;
use super::session::{CommandAwaitingSeq, CommitInFlight, WaitState};
use super::sessions::{CommittedSeqWaiter, Sessions};
use super::snapshots::Snapshot;
use super::wire;
use crate::milestones::{self, DurusCommandKind, Milestone};
use crate::types::{ConnId, Now, Oid, Seq};

impl Sessions {
    /// Handles the master's answer to the `RequestToMaster` with this id.
    pub fn on_answer(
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
                self.synced(id, seq, now, view, out);
            }
            MasterAnswer::Committed(seq) => self.committed(id, *seq, now, view, out),
            MasterAnswer::Conflict { dead, changed_by, .. } => {
                self.conflict(id, dead, *changed_by, now, view, out);
            }
            MasterAnswer::NoSpace => self.no_space(id, now, view, out),
            MasterAnswer::SendTouched => self.send_touched(id, out),
            MasterAnswer::Oids(oids) => self.oids(id, oids, now, view, out),
            MasterAnswer::Turn(grant) => self.on_turn(id, grant, now, view, out),
            MasterAnswer::StillWaiting => self.on_still_waiting(id, out),
            MasterAnswer::Root(seq) => self.first_root(id, *seq, now, view, out),
            MasterAnswer::Refused(why) => self.refused(id, why, out),
            MasterAnswer::SendRecords { .. } | MasterAnswer::RegisterFirst | MasterAnswer::Done => {
            }
        }
    }

    /// Handles the answer to a Sync: everything committed when the Sync was sent is in the file up to `seq`.
    pub fn synced(
        &mut self,
        id: u64,
        seq: Seq,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        if !self.rounds.contains_key(&id) {
            return;
        }
        // The answer is also valid for all earlier rounds. So a session's start is never handled after its first
        // command.
        let later = self.rounds.split_off(&(id + 1));
        let answered = std::mem::replace(&mut self.rounds, later);
        for waiter in answered.values().flatten() {
            match waiter {
                CommittedSeqWaiter::Start(conn) => {
                    if let Some(session) = self.sessions.get_mut(conn) {
                        session.invalid.start_at(seq);
                    }
                }
                CommittedSeqWaiter::Command(conn) => self.read_at(*conn, seq),
            }
        }
        self.ask_round(out);
        self.wake(now, view, out);
    }

    /// Lets the session's command read as soon as `seq` is visible on this node.
    fn read_at(&mut self, conn: ConnId, seq: Seq) {
        let Some(session) = self.sessions.get_mut(&conn) else { return };
        session.waiting = match session.waiting.take() {
            Some(WaitState::Sync(reading)) => {
                let after = match reading {
                    CommandAwaitingSeq::Sync => std::mem::take(&mut session.retry_after),
                    _ => Seq(0),
                };
                session.held_at = (after > seq).then_some(seq);
                let seq = seq.max(after);
                self.visible.insert((seq, conn));
                Some(WaitState::Visible(seq, reading))
            }
            // A client that leaves during a sync leaves no session behind.
            other => unreachable!("session {conn} waited for a sync, now for {other:?}"),
        };
        if session.held_at.is_some() {
            self.retime(conn);
        }
    }

    /// Handles a change of master, after which the transactions that sessions wait for may never become visible.
    pub fn on_new_master(&mut self) {
        self.has_new_master = true;
        let held = self.sessions.iter().filter(|(_, session)| session.held_at.is_some());
        let held: Vec<ConnId> = held.map(|(conn, _)| *conn).collect();
        held.into_iter().for_each(|conn| self.hold_no_longer(conn));
    }

    /// Stops the session's wait for an uncommitted transaction. Its command is answered at the next wake.
    pub(super) fn hold_no_longer(&mut self, conn: ConnId) {
        let session = self.sessions.get_mut(&conn).expect("the session exists");
        let Some(synced) = session.held_at.take() else { return };
        let at = if synced <= self.log.last() { Seq(0) } else { synced };
        if let Some(WaitState::Visible(seq, _)) = &mut session.waiting {
            self.visible.remove(&(*seq, conn));
            *seq = at;
            self.visible.insert((at, conn));
        }
        self.retime(conn);
    }

    /// Continues sessions that waited for transactions that are now visible on this node.
    pub fn wake(&mut self, now: Now, view: &dyn CommittedStateView, out: &mut Vec<SessionAction>) {
        self.resume_delayed_syncs(now, out);
        let applied = view.applied();
        while let Some(&(seq, conn)) = self.visible.first()
            && seq <= applied
        {
            self.visible.pop_first();
            self.shown(conn, now, view, out);
        }
        let acknowledged = applied.min(view.acknowledged());
        while let Some(&(seq, conn)) = self.settling.first()
            && seq <= acknowledged
        {
            self.settling.pop_first();
            self.shown(conn, now, view, out);
        }
    }

    fn shown(
        &mut self,
        conn: ConnId,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let session = self.sessions.get_mut(&conn).expect("a waiting session exists");
        let done = match session.waiting.take() {
            Some(WaitState::Visible(_, reading)) => {
                if !session.fresh {
                    session.fresh = true;
                    session.snapshot = Some(Snapshot { seq: self.log.last(), taken: now });
                }
                session.held_at = None;
                self.answer_reading(conn, reading, now, view, out)
            }
            Some(WaitState::Commit(commit)) => {
                session.pool.stored(&commit.records);
                session.attempts.on_stored(&self.limits, now);
                self.latency.add(session.waiting_since, now);
                self.outcomes.at(now).commits += 1;
                if let Some(activity) = &mut self.activity {
                    activity.on_stored(conn, &commit.records, commit.bytes);
                }
                self.settle(conn, commit, wire::OKAY, now, out);
                self.close_if_revoked(conn, out);
                Ok(())
            }
            other => unreachable!("session {conn} waited for a transaction, now for {other:?}"),
        };
        self.continue_session(conn, done, now, view, out);
    }

    pub(super) fn continue_session(
        &mut self,
        conn: ConnId,
        done: Result<(), CloseReason>,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        match done {
            Ok(()) => self.run(conn, now, view, out),
            Err(reason) => self.close(conn, reason, out),
        }
    }

    /// Answers the client, or removes the session if the client is gone.
    pub(super) fn settle(
        &mut self,
        conn: ConnId,
        commit: CommitInFlight,
        status: u8,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        let command = DurusCommandKind::Commit(self.commit_id(commit.id), commit.seq);
        milestones::reach(Milestone::Answered(command, self.sessions[&conn].waiting_since));
        self.requests.remove(&commit.id);
        self.commit_bytes -= commit.bytes;
        let session = self.sessions.get_mut(&conn).expect("a commit has a session");
        session.restart_clock(now);
        session.contention.on_outcome(now.since_ms(session.waiting_since));
        if session.closed {
            self.forget(conn, out);
        } else {
            session.send(conn, Bytes::copy_from_slice(&[status]), out);
        }
    }

    /// The session that waits for this commit's outcome; None if this node knows that the commit is stored.
    fn committer(&mut self, id: u64) -> Option<(ConnId, &mut CommitInFlight)> {
        let conn = *self.requests.get(&id)?;
        match &mut self.sessions.get_mut(&conn)?.waiting {
            Some(WaitState::Commit(commit)) if commit.id == id && commit.seq.is_none() => {
                Some((conn, commit))
            }
            _ => None,
        }
    }

    pub(super) fn take_commit(&mut self, id: u64) -> Option<(ConnId, CommitInFlight)> {
        let (conn, _) = self.committer(id)?;
        match self.sessions.get_mut(&conn)?.waiting.take() {
            Some(WaitState::Commit(commit)) => Some((conn, commit)),
            other => unreachable!("session {conn} waited for a commit, now for {other:?}"),
        }
    }

    /// Handles the answer that a commit is stored as transaction `seq` and may be acknowledged. The session
    /// acknowledges it to the client once it is visible on this node.
    pub fn committed(
        &mut self,
        id: u64,
        seq: Seq,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let Some(conn) = self.requests.get(&id).copied() else { return };
        let session = self.sessions.get_mut(&conn).expect("each request has a session");
        let Some(WaitState::Commit(commit)) = &mut session.waiting else { return };
        if commit.id != id || commit.said {
            return;
        }
        commit.said = true;
        // If this node has already seen the commit in its own file, it uses the seq that it saw there.
        if let Some(seen_seq) = commit.seq {
            self.settling.remove(&(seen_seq, conn));
        }
        let seq = *commit.seq.get_or_insert(seq);
        self.visible.insert((seq, conn));
        self.wake(now, view, out);
    }

    /// Handles the answer that a commit is not stored and never will be. `dead` are removed objects that the commit
    /// uses; the client is told of them at its next sync. That sync waits until `changed_by` is visible on this node,
    /// since the client would otherwise only load the replaced state again.
    pub fn conflict(
        &mut self,
        id: u64,
        dead: &[Oid],
        changed_by: Seq,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let Some((conn, commit)) = self.take_commit(id) else { return };
        let session = self.sessions.get_mut(&conn).expect("a commit has a session");
        if dead.is_empty() {
            self.last_collision.note(now);
            session.contention.on_refused();
            session.attempts.on_failed(&self.limits, now);
        }
        session.retry_after = session.retry_after.max(changed_by);
        session.on_conflict(now);
        session.invalid.add(dead);
        if let Some(activity) = &mut self.activity {
            activity.on_refused(conn);
        }
        self.outcomes.at(now).conflicts += 1;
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
        session.pool.refused(&commit.records);
        self.settle(conn, commit, wire::INVALID, now, out);
        self.close_if_revoked(conn, out);
        self.resume_delayed_syncs(now, out);
        self.run(conn, now, view, out);
    }

    /// Handles the answer that others have committed since a commit's base: sends the commit again with the objects
    /// that the client may have read.
    pub fn send_touched(&mut self, id: u64, out: &mut Vec<SessionAction>) {
        if let Some((conn, _)) = self.committer(id) {
            self.ask_commit(conn, usize::MAX, out);
        }
    }

    pub fn oids(
        &mut self,
        id: u64,
        oids: &[Oid],
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let Some(conn) = self.requests.get(&id).copied() else { return };
        let session = self.sessions.get_mut(&conn).expect("each request has a session");
        let Some(WaitState::NewOids { count, .. }) = session.waiting else { return };
        session.waiting = None;
        self.requests.remove(&id);
        session.restart_clock(now);
        let done = if oids.len() == count as usize {
            session.pool.given(oids);
            session.invalid.given(conn, oids, &self.log);
            session.send(conn, wire::new_oids(oids), out);
            Ok(())
        } else {
            Err(CloseReason::Answer(format!("{} oids instead of {count}", oids.len())))
        };
        self.continue_session(conn, done, now, view, out);
    }

    /// Closes the session whose request the master has refused: a rule was broken, or the outcome cannot be known.
    pub fn refused(&mut self, id: u64, why: &str, out: &mut Vec<SessionAction>) {
        let reason = CloseReason::Refused(why.to_string());
        if let Some((conn, commit)) = self.take_commit(id) {
            self.requests.remove(&id);
            self.commit_bytes -= commit.bytes;
            if self.sessions[&conn].closed {
                self.forget(conn, out);
            } else {
                self.close(conn, reason, out);
            }
        } else if let Some(conn) = self.requests.get(&id).copied()
            && matches!(self.sessions[&conn].waiting, Some(WaitState::NewOids { .. }))
        {
            self.close(conn, reason, out);
        }
    }
}
