//! Executes the commands of clients, as far as possible without waiting.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::close::CloseReason;
use super::no_space::CAUSE_MARKER;
use super::node::{CommittedStateView, SessionAction, UncommittedTail};
use super::requests::{ForwardedCommit, RequestToMaster};
use super::session::{
    CommandAwaitingSeq, CommandToRepeat, CommitInFlight, WaitState, WorkBudgetUsed,
};
use super::sessions::{CommittedSeqWaiter, Sessions, open_session};
use super::snapshots::Snapshot;
use super::waiting_notice::is_thread_marker;
use super::wire::{self, Command};
use crate::milestones::{self, ConflictCause, DurusCommandKind, Milestone};
use crate::types::{CommitId, ConnId, Now, Oid};
use crate::work;

/// While a session waits for its next share of work, nothing more is read from its client if it has sent this much.
const AHEAD_BYTES_MAX: usize = 64 << 10;
/// The set of objects that a client may have read is sent with its commit if it is not larger than this, or not larger
/// than the commit itself. Otherwise the master has to ask for it, and the whole commit is sent again.
pub(super) const TOUCHED_ALONG_BYTES_MAX: usize = 4 << 10;
/// A buffer that grew beyond this for a large command is freed after it.
const BUFFER_KEPT_BYTES_MAX: usize = 64 << 10;

impl Sessions {
    /// Processes input from a client. The bytes must arrive in order, but may be split anywhere.
    pub fn data(
        &mut self,
        conn: ConnId,
        bytes: &[u8],
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let Some(session) = open_session(&mut self.sessions, conn) else {
            return;
        };
        work::copied(bytes.len());
        if session.buffer.is_empty() {
            session.arriving = (now, 0);
        }
        session.arriving.1 += bytes.len() as u64;
        session.buffer.extend_from_slice(bytes);
        session.last_input = now;
        // Input while a command waits means that the client does not wait for answers. While `Commands` waits, the
        // input may belong to an incomplete command; `run_one` finds out.
        session.pipelines |= !matches!(session.waiting, None | Some(WaitState::Commands));
        let ahead = session.buffer.len() as u64;
        let waits = session.waiting.is_some() && !session.is_put_off();
        if waits && ahead > self.limits.input_buffered_bytes_max {
            let what = format!("{ahead} bytes sent ahead");
            let limit = self.limits.input_buffered_bytes_max;
            let reason = CloseReason::exceeded("input_buffered_bytes_max", limit, what);
            return self.close(conn, reason, out);
        }
        if let Err(reason) = session.check_held(0, &self.limits) {
            return self.close(conn, reason, out);
        }
        self.bound_all(conn, out);
        self.run(conn, now, view, out);
    }

    /// Executes commands until one must wait or is incomplete, the connection ends, or the share of work is used up.
    pub(super) fn run(
        &mut self,
        conn: ConnId,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        loop {
            match self.run_one(conn, now, view, out) {
                Ok(true) => {}
                Ok(false) => break,
                Err(reason) => return self.close(conn, reason, out),
            }
        }
        self.end_share(conn, out);
        self.retime(conn);
        self.end_if_finished(conn, out);
    }

    fn end_share(&mut self, conn: ConnId, out: &mut Vec<SessionAction>) {
        let Some(session) = open_session(&mut self.sessions, conn) else {
            return;
        };
        session.spent = WorkBudgetUsed::default();
        if session.draining.is_none() && session.must_drain(&self.limits) {
            session.draining = Some(session.unsent);
            out.push(SessionAction::Drain { conn });
        }
        if session.waits_for_share() && session.draining.is_none() && !session.queued {
            session.queued = true;
            self.sharing.push_back(conn);
        }
        let unread = session.is_put_off() && session.buffer.len() > AHEAD_BYTES_MAX;
        if unread != session.unread {
            session.unread = unread;
            out.push(SessionAction::Read { conn, on: !unread });
        }
    }

    /// Called once the client has received all output that was pending at [`SessionAction::Drain`].
    pub fn drained(&mut self, conn: ConnId, now: Now, out: &mut Vec<SessionAction>) {
        let Some(session) = self.sessions.get_mut(&conn) else { return };
        let Some(taken) = session.draining.take() else { return };
        session.unsent -= taken;
        session.restart_clock(now);
        self.end_share(conn, out);
        self.retime(conn);
    }

    /// Executes one command, or takes the data of a commit. False if there was nothing to do.
    fn run_one(
        &mut self,
        conn: ConnId,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) -> Result<bool, CloseReason> {
        let Some(session) = open_session(&mut self.sessions, conn) else { return Ok(false) };
        if session.waiting.is_some() {
            return Ok(false);
        }
        if let Some((command, since)) = session.timed.take() {
            milestones::reach(Milestone::Answered(command, since));
        }
        let held = session.draining.is_some() || session.must_drain(&self.limits);
        if (held || session.spent.is_all()) && !session.buffer.is_empty() {
            session.waiting = Some(WaitState::Commands);
            return Ok(false);
        }
        let limits = session.access.limits(&self.limits);
        if session.commit_base.is_some() {
            let Some(data) = wire::take_commit_data(&mut session.buffer, &limits)? else {
                return Ok(false);
            };
            self.begin_commit(conn, data, now, view, out)?;
            return Ok(true);
        }
        match wire::take_command(&mut session.buffer, &limits)? {
            Some(command) if session.access.read_only && !command.only_reads() => {
                Err(CloseReason::ReadOnly)
            }
            Some(command) => {
                session.pipelines |= !session.buffer.is_empty();
                session.spent.commands += 1;
                session.arriving = (now, session.buffer.len() as u64);
                session.timed = match &command {
                    Command::Load(_) => Some((DurusCommandKind::Load(1), now)),
                    Command::Bulk(oids) => Some((DurusCommandKind::Load(oids.len()), now)),
                    Command::Sync => Some((DurusCommandKind::Sync, now)),
                    _ => None,
                };
                self.execute(conn, command, now, view, out).map(|()| true)
            }
            None => {
                if session.buffer.is_empty() && session.buffer.capacity() > BUFFER_KEPT_BYTES_MAX {
                    session.buffer = BytesMut::new();
                }
                Ok(false)
            }
        }
    }

    fn execute(
        &mut self,
        conn: ConnId,
        command: Command,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) -> Result<(), CloseReason> {
        match command {
            Command::Version(version) => {
                let session = self.sessions.get_mut(&conn).expect("an open session");
                session.greeted = true;
                let bytes = Bytes::copy_from_slice(&wire::PROTOCOL_VERSION.to_be_bytes());
                session.send(conn, bytes, out);
                if version != wire::PROTOCOL_VERSION {
                    return Err(CloseReason::Version(version));
                }
            }
            Command::NewOids(0) => {}
            Command::NewOids(count) => self.ask_oids(conn, count.into(), now, out)?,
            Command::Load(CAUSE_MARKER) => self.answer_cause(conn, out),
            Command::Load(oid) if is_thread_marker(oid) => {
                self.answer_thread_marker(conn, oid, out)
            }
            Command::Load(oid) => self.read(conn, CommandAwaitingSeq::Load(oid), now, view, out)?,
            Command::Bulk(oids) => {
                self.read(conn, CommandAwaitingSeq::Bulk(oids), now, view, out)?
            }
            Command::Sync => self.on_sync(conn, now, view, out)?,
            Command::Commit => self.on_commit(conn, now, view, out)?,
            Command::Pack => {
                self.notify_master(RequestToMaster::Pack, out);
                let session = self.sessions.get_mut(&conn).expect("an open session");
                session.send(conn, Bytes::from_static(&[wire::OKAY]), out);
            }
            Command::Quit if self.limits.allow_quit => {
                out.push(SessionAction::Quit { conn });
                return Err(CloseReason::Goodbye);
            }
            Command::Quit => return Err(CloseReason::QuitNotAllowed),
            Command::Goodbye => return Err(CloseReason::Goodbye),
        }
        Ok(())
    }

    /// Answers a read from this node's visible state. A session's first read is preceded by a sync.
    pub(super) fn read(
        &mut self,
        conn: ConnId,
        reading: CommandAwaitingSeq,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) -> Result<(), CloseReason> {
        if self.sessions[&conn].fresh {
            self.answer_reading(conn, reading, now, view, out)
        } else {
            self.sync(conn, reading, now, out);
            Ok(())
        }
    }

    pub(super) fn sync(
        &mut self,
        conn: ConnId,
        then: CommandAwaitingSeq,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        self.wait(conn, WaitState::Sync(then), now);
        self.ask_position(CommittedSeqWaiter::Command(conn), out);
    }

    pub(super) fn wait(&mut self, conn: ConnId, waiting: WaitState, now: Now) {
        let session = self.sessions.get_mut(&conn).expect("an open session");
        self.in_bulk.extend(waiting.bulk().map(|bulk| (bulk.as_of, conn)));
        session.waiting = Some(waiting);
        session.waiting_since = now;
    }

    /// Answers from this node's visible state, in one step, so that no commit can change the state in between.
    pub(super) fn answer_reading(
        &mut self,
        conn: ConnId,
        reading: CommandAwaitingSeq,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) -> Result<(), CloseReason> {
        let visible = view.applied();
        let last = self.log.last();
        assert!(
            visible == last,
            "the node shows {visible}, but the sessions know changes up to {last}"
        );
        let session = self.sessions.get_mut(&conn).expect("an open session");
        session.restart_clock(now);
        match reading {
            CommandAwaitingSeq::Load(Oid::ROOT)
                if session.touched.is_empty() && !view.has_root() =>
            {
                self.ask_first_root(conn, now, out);
            }
            CommandAwaitingSeq::Load(oid) => {
                self.load(conn, Cow::Borrowed(&[oid]), now, view, out)?
            }
            CommandAwaitingSeq::FirstRoot => {
                // The client has read nothing yet, so it need not be told of any change up to now.
                session.invalid.start_at(last);
                session.snapshot = Some(Snapshot { seq: last, taken: now });
                self.load(conn, Cow::Borrowed(&[Oid::ROOT]), now, view, out)?;
            }
            CommandAwaitingSeq::Bulk(oids) => self.load(conn, Cow::Owned(oids), now, view, out)?,
            CommandAwaitingSeq::Sync => self.tell(conn, None, now, out),
            CommandAwaitingSeq::Commit => self.answer_commit(conn, view.ahead(), now, out),
        }
        Ok(())
    }

    /// Answers `C`: tells the client of the visible changes, and of those in `ahead`.
    pub(super) fn answer_commit(
        &mut self,
        conn: ConnId,
        ahead: Option<UncommittedTail>,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        let session = self.sessions.get_mut(&conn).expect("an open session");
        session.restart_clock(now);
        session.commit_base = Some(self.log.last());
        session.commit_told = now;
        self.tell(conn, ahead, now, out);
    }

    /// Gives the next waiting session its share of work. The node does other work between two calls.
    pub fn run_queued_work(
        &mut self,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let Some(conn) = self.sharing.pop_front() else { return };
        let Some(session) = open_session(&mut self.sessions, conn) else {
            return;
        };
        session.queued = false;
        self.share(conn, now, view, out);
    }

    /// Continues a session whose objects have been read from the disk. They stay in memory during this step.
    pub fn prefetched(
        &mut self,
        conn: ConnId,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        if self.has_prefetched(conn) {
            self.share(conn, now, view, out);
        }
    }

    /// Like `on_prefetched`, when no session may continue now. The session asks for the objects again in its next
    /// share.
    pub fn prefetched_for_later(&mut self, conn: ConnId, out: &mut Vec<SessionAction>) {
        if self.has_prefetched(conn) {
            self.end_share(conn, out);
        }
    }

    /// Lets the session wait for its next share instead of the disk. False if the session is gone.
    fn has_prefetched(&mut self, conn: ConnId) -> bool {
        let Some(session) = open_session(&mut self.sessions, conn) else {
            return false;
        };
        session.waiting = match session.waiting.take() {
            Some(WaitState::Prefetch(bulk)) => Some(WaitState::Bulk(bulk)),
            other => unreachable!("session {conn} waited for the disk, now for {other:?}"),
        };
        self.retime(conn);
        true
    }

    /// Gives the session its share of work, unless its client must first receive the pending output.
    fn share(
        &mut self,
        conn: ConnId,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let session = self.sessions.get_mut(&conn).expect("an open session");
        if session.draining.is_some() {
            return;
        }
        session.restart_clock(now);
        let done = match session.waiting.take() {
            Some(WaitState::Bulk(bulk)) => self.continue_bulk(conn, bulk, now, view, out),
            Some(WaitState::Told(rest)) => {
                self.continue_invalidations(conn, rest, now, out);
                Ok(())
            }
            Some(WaitState::Commands) => Ok(()),
            other => unreachable!("session {conn} waited for its share, now for {other:?}"),
        };
        self.continue_session(conn, done, now, view, out);
    }

    /// Suspends a command that needs data which is damaged on this node's disk.
    pub(super) fn wait_for_repair(&mut self, conn: ConnId, rest: CommandToRepeat, now: Now) {
        self.wait(conn, WaitState::Mended(rest), now);
        self.damaged.insert(conn);
    }

    /// Retries all sessions that wait for a repair, after a block was repaired or turned out to be beyond repair.
    pub fn resume_after_repair(
        &mut self,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        for conn in std::mem::take(&mut self.damaged) {
            let session = self.sessions.get_mut(&conn).expect("a waiting session exists");
            let since = session.waiting_since;
            let done = match session.waiting.take() {
                Some(WaitState::Mended(CommandToRepeat::All(reading))) => {
                    self.answer_reading(conn, reading, now, view, out)
                }
                Some(WaitState::Mended(CommandToRepeat::Rest(bulk))) => {
                    self.continue_bulk(conn, bulk, now, view, out)
                }
                other => unreachable!("session {conn} waited for a repair, now for {other:?}"),
            };
            if let Some(session) = self.sessions.get_mut(&conn)
                && let Some(WaitState::Mended(_)) = session.waiting
            {
                session.waiting_since = since;
            }
            self.continue_session(conn, done, now, view, out);
        }
    }

    pub fn waits_for_repair(&self) -> bool {
        !self.damaged.is_empty()
    }

    fn ask_oids(
        &mut self,
        conn: ConnId,
        count: u32,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) -> Result<(), CloseReason> {
        let session = self.sessions.get_mut(&conn).expect("an open session");
        if session.pool.len() + u64::from(count) > self.limits.unused_oids_max {
            let Some(oids) = session.pool.take_forgotten(count) else {
                let unused = session.pool.len();
                let what = format!("{count} more oids requested while {unused} are unused");
                let limit = self.limits.unused_oids_max;
                return Err(CloseReason::exceeded("unused_oids_max", limit, what));
            };
            session.send(conn, wire::new_oids(&oids), out);
            return Ok(());
        }
        session.held_oids = true;
        let id = self.new_id();
        self.send_oid_request(conn, id, count, now, out);
        Ok(())
    }

    pub(super) fn send_oid_request(
        &mut self,
        conn: ConnId,
        id: u64,
        count: u32,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        self.requests.insert(id, conn);
        self.wait(conn, WaitState::NewOids { id, count }, now);
        let ask = RequestToMaster::NewOids { session: conn.0, count };
        out.push(SessionAction::Ask { id, ask });
    }

    /// Takes the data after `C`. Without data, the client has aborted the commit.
    fn begin_commit(
        &mut self,
        conn: ConnId,
        data: Bytes,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) -> Result<(), CloseReason> {
        let session = self.sessions.get_mut(&conn).expect("an open session");
        let base = session.commit_base.take().expect("C was answered");
        let ahead = session.commit_ahead.take();
        let base = if !mutant!(BaseMoved) { base } else { self.log.last() };
        session.contention.on_data(now.since_ms(session.commit_told), view.is_only_node());
        let touches = std::mem::take(&mut session.ahead_touches);
        if data.is_empty() {
            if let Some(activity) = &mut self.activity {
                activity.on_aborted(conn);
            }
            // The client may have aborted because of uncommitted changes that it was told of. It would load the old
            // state of these objects again, so its next sync waits until the changes are visible.
            if touches && let Some((_, seq)) = ahead {
                session.retry_after = session.retry_after.max(seq);
            }
            session.on_conflict(now);
            session.attempts.on_aborted(&self.limits, now);
            self.release_turn(conn, out);
            milestones::conflict(CommitId::NONE, ConflictCause::Aborted);
            self.outcomes.at(now).conflicts += 1;
            return Ok(());
        }
        let records = Arc::new(wire::split_records(&data, &self.limits)?);
        let bytes = data.len() as u64;
        if self.commit_bytes + bytes > self.limits.commits_waiting_bytes_max {
            let what = format!(
                "{} bytes of commits are waiting, and {bytes} bytes more were sent",
                self.commit_bytes
            );
            let limit = self.limits.commits_waiting_bytes_max;
            return Err(CloseReason::exceeded("commits_waiting_bytes_max", limit, what));
        }
        for (oid, record) in records.iter() {
            session.note_references(*oid, record);
            session.touch(*oid);
        }
        session.found_no_space = false;
        session.pool.tried(&records);
        session.attempts.on_data(bytes >= self.large_commit_bytes);
        // The master ends the turn when it gets the commit.
        self.take_turn(conn);
        self.note_commit_of_thread(conn, records.iter().map(|(oid, _)| *oid));
        let id = self.new_id();
        let commit = CommitInFlight { id, base, ahead, records, bytes, seq: None, said: false };
        self.start_commit_request(conn, commit, now, out);
        Ok(())
    }

    pub(super) fn start_commit_request(
        &mut self,
        conn: ConnId,
        commit: CommitInFlight,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        self.commit_bytes += commit.bytes;
        self.requests.insert(commit.id, conn);
        self.wait(conn, WaitState::Commit(commit), now);
        self.ask_commit(conn, TOUCHED_ALONG_BYTES_MAX, out);
    }

    /// Sends the commit to the master, with all that the client may have read if that is not too large.
    pub(super) fn ask_commit(
        &self,
        conn: ConnId,
        touched_bytes_max: usize,
        out: &mut Vec<SessionAction>,
    ) {
        let session = &self.sessions[&conn];
        let Some(WaitState::Commit(commit)) = &session.waiting else {
            unreachable!("session {conn} waits for a commit")
        };
        let touched = session.touched_along(touched_bytes_max.max(commit.bytes as usize));
        let ask = ForwardedCommit {
            commit_id: self.commit_id(commit.id),
            session: conn.0,
            base: commit.base,
            ahead: commit.ahead,
            records: commit.records.clone(),
            touched,
            claimed: Vec::new(),
            thread: session.thread,
        };
        out.push(SessionAction::Ask { id: commit.id, ask: RequestToMaster::Commit(Arc::new(ask)) });
    }
}
