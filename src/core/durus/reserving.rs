//! The session's side of commit reservations (`reservations` is the master's). The session asks for a reservation
//! before it answers `C`, or before it syncs if its client starves (`attempts`). It tells its client of all changes up
//! to the reservation, and releases it if the client aborts the commit or syncs again.

use super::close::CloseReason;
use super::commands::TOUCHED_ALONG_BYTES_MAX;
use super::node::{CommittedStateView, SessionAction};
use super::requests::RequestToMaster;
use super::session::{CommandAwaitingSeq, WaitState};
use super::sessions::Sessions;
use crate::mutants::{self, Mutant};
use crate::types::{ConnId, Now, Seq};

impl Sessions {
    /// Handles `S` from the client, which ends one attempt and begins the next.
    pub(super) fn on_sync(
        &mut self,
        conn: ConnId,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) -> Result<(), CloseReason> {
        self.release(conn, out);
        let session = self.sessions.get_mut(&conn).expect("an open session");
        session.attempts.on_sync(now);
        let is_strict = std::mem::take(&mut session.needs_strict_sync)
            && !mutants::broken(Mutant::LocalReadWhenStrict);
        let is_contended = session.hints.on_sync(now);
        if session.attempts.is_starving() {
            self.reserve(conn, true, now, out);
        } else if is_contended {
            self.sync_after_commits(conn, now, out);
        } else if !is_strict && session.fresh && view.allows_local_sync() {
            self.local_syncs += 1;
            return self.answer_reading(conn, CommandAwaitingSeq::Sync, now, view, out);
        } else {
            self.sync(conn, CommandAwaitingSeq::Sync, now, out);
        }
        Ok(())
    }

    /// Makes the next sync of every session ask the master, even if local reads are allowed.
    pub fn require_strict_syncs(&mut self) {
        self.sessions.values_mut().for_each(|session| session.needs_strict_sync = true);
    }

    /// How many syncs were answered without the master.
    pub fn local_syncs(&self) -> u64 {
        self.local_syncs
    }

    /// Handles `C` from the client.
    pub(super) fn on_commit(
        &mut self,
        conn: ConnId,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) -> Result<(), CloseReason> {
        let session = self.sessions.get_mut(&conn).expect("an open session");
        session.attempts.on_commit();
        if self.queue_commit(conn, now) {
            return Ok(());
        }
        self.prepare_commit(conn, now, view, out)
    }

    /// Answers `C`, or first asks for a reservation.
    pub(super) fn prepare_commit(
        &mut self,
        conn: ConnId,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) -> Result<(), CloseReason> {
        let session = self.sessions.get_mut(&conn).expect("an open session");
        let needs_one = session.reservations > 0 || session.attempts.is_starving();
        if !needs_one || session.reservation.is_some() {
            return self.read(conn, CommandAwaitingSeq::Commit, now, view, out);
        }
        session.reservations = session.reservations.saturating_sub(1);
        self.reserve(conn, false, now, out);
        Ok(())
    }

    fn reserve(&mut self, conn: ConnId, then_syncs: bool, now: Now, out: &mut Vec<SessionAction>) {
        let id = self.new_id();
        self.requests.insert(id, conn);
        self.wait(conn, WaitState::Reservation { id, then_syncs }, now);
        let session = self.sessions.get_mut(&conn).expect("an open session");
        session.reservation = Some(id);
        let (mut touched, mut hold_ms) = (session.touched_along(TOUCHED_ALONG_BYTES_MAX), 0);
        if session.attempts.is_starving() {
            session.attempts.set_reserved(true, now);
            (touched, hold_ms) = (session.attempts.needs(touched), session.attempts.hold_ms());
        }
        out.push(SessionAction::Ask {
            id,
            ask: RequestToMaster::Reserve { session: conn.0, touched, hold_ms },
        });
    }

    /// Handles the answer to a Reserve: the session has the reservation. Its client must be told of all changes up to
    /// `seq`, committed or not.
    pub fn reserved(
        &mut self,
        id: u64,
        seq: Seq,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let Some(conn) = self.requests.get(&id).copied() else { return };
        let session = self.sessions.get_mut(&conn).expect("each request has a session");
        let Some(WaitState::Reservation { then_syncs, .. }) = session.waiting else { return };
        self.requests.remove(&id);
        if session.attempts.is_reserved() {
            session.attempts.set_reserved(true, now);
            session.waiting_since = now;
            if let Some(before) = self.last_reserved.replace(conn).filter(|before| *before != conn)
            {
                self.overtake(before, now);
            }
        }
        let session = self.sessions.get_mut(&conn).expect("each request has a session");
        if then_syncs {
            // The client will load objects, so the changes must be visible.
            session.retry_after = session.retry_after.max(seq);
            self.sync(conn, CommandAwaitingSeq::Sync, now, out);
            return self.retime(conn);
        }
        session.waiting = Some(WaitState::InFile(seq));
        self.in_file.insert((seq, conn));
        self.retime(conn);
        self.wake_file(now, view, out);
    }

    /// Marks the attempt of `conn` as overtaken: `conn` had the previous reservation, and another session has the next.
    fn overtake(&mut self, conn: ConnId, now: Now) {
        if !self.sessions.get(&conn).is_some_and(|session| session.attempts.can_be_overtaken()) {
            return;
        }
        let starving = self.sessions.iter().filter_map(|(conn, session)| {
            Some((session.attempts.starves_since_us(&self.limits, now)?, *conn))
        });
        let is_oldest = starving.min().is_some_and(|(_, oldest)| oldest == conn);
        self.sessions.get_mut(&conn).expect("just seen").attempts.on_overtaken(is_oldest);
    }

    /// Answers `C` for sessions that have their reservation, if this node's file now contains all that the client must
    /// be told.
    pub fn wake_file(
        &mut self,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let tip = view.tip();
        while let Some((seq, conn)) = self.in_file.first().copied() {
            if seq > tip {
                break;
            }
            self.in_file.pop_first();
            self.tell_reserved(conn, now, view, out);
        }
    }

    fn tell_reserved(
        &mut self,
        conn: ConnId,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let session = self.sessions.get_mut(&conn).expect("a waiting session exists");
        session.waiting = None;
        let done = self.answer_reading(conn, CommandAwaitingSeq::Commit, now, view, out);
        self.continue_session(conn, done, now, view, out);
    }

    /// The reservation, or the transactions that the client must be told of, did not arrive in time: the session
    /// syncs without them, or answers `C` at the next [`Sessions::wake`].
    pub(super) fn go_without_reservation(
        &mut self,
        conn: ConnId,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        let session = self.sessions.get_mut(&conn).expect("a timer has a session");
        let then_syncs = match session.waiting.take() {
            Some(WaitState::Reservation { id, then_syncs }) => {
                self.requests.remove(&id);
                session.attempts.set_reserved(false, now);
                then_syncs
            }
            // The attempt still counts as reserved, so that the next reservation is longer.
            Some(WaitState::InFile(seq)) => {
                self.in_file.remove(&(seq, conn));
                false
            }
            other => unreachable!("session {conn} waited for its reservation, now for {other:?}"),
        };
        self.release(conn, out);
        if then_syncs {
            self.sync(conn, CommandAwaitingSeq::Sync, now, out);
        } else {
            self.wait(conn, WaitState::Visible(Seq(0), CommandAwaitingSeq::Commit), now);
            self.visible.insert((Seq(0), conn));
        }
        self.retime(conn);
    }

    /// Tells the master that the session does not need its reservation any more.
    pub(super) fn release(&mut self, conn: ConnId, out: &mut Vec<SessionAction>) {
        let session = self.sessions.get_mut(&conn).expect("the session exists");
        if let Some(asked) = session.reservation.take() {
            let id = self.new_id();
            out.push(SessionAction::Release { id, session: conn.0, asked });
        }
    }
}
