//! Executes the commands of clients, as far as possible without waiting.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::close::CloseReason;
use super::no_space::REFUSAL_CAUSE_MARKER_OID;
use super::node::{CommittedStateView, SessionAction, UncommittedTail};
use super::session::WorkBudgetUsed;
use super::sync_rounds::CommittedSeqWaiter;
use super::wait_state::{CommandAwaitingSeq, CommandToRepeat, CommitInFlight, WaitState};
use super::{Sessions, open_session_mut};
use crate::durus::Limits;
use crate::durus::caches::positions::POSITION_MARKER_OID;
use crate::durus::names::is_label;
use crate::durus::requests::{ForwardedCommit, RequestToMaster};
use crate::durus::turns::{TurnEvent, is_thread_marker};
use crate::durus::wire::{self, Command};
use crate::milestones::{self, ConflictCause, DurusCommandKind, Milestone};
use crate::types::{CommitId, ConnId, Now, Oid};
use crate::work;

/// While a session waits for its next share of work, nothing more is read from its client if it has sent this much.
const PIPELINED_INPUT_BYTES_MAX: usize = 64 << 10;
/// The set of objects that a client may have read is sent with its commit if it is not larger than this, or not larger
/// than the commit itself. Otherwise the master has to ask for it, and the whole commit is sent again.
pub(in crate::durus) const ATTACHED_READ_SET_BYTES_MAX: usize = 4 << 10;
/// A buffer that grew beyond this for a large command is freed after it.
const IDLE_INPUT_BUFFER_BYTES_MAX: usize = 64 << 10;

impl Sessions {
    /// Processes input from a client. The bytes must arrive in order, but may be split anywhere.
    pub fn on_client_data(
        &mut self,
        conn: ConnId,
        bytes: &[u8],
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let Some(session) = open_session_mut(&mut self.sessions, conn) else { return };
        work::count_copied_bytes(bytes.len());
        if session.buffer.is_empty() {
            session.command_start_and_bytes = (now, 0);
        }
        session.command_start_and_bytes.1 += bytes.len() as u64;
        // The client's socket may have taken all data of its commit long ago. The first 4 bytes are their length.
        if session.commit_base_seq.is_some()
            && !session.stage.is_waiting()
            && session.buffer.len() > 4
        {
            session.send_notice_if_due(conn, session.commit_data_awaited_since, now, out);
        }
        session.buffer.extend_from_slice(bytes);
        session.last_activity_time = now;
        // Input while a command waits means that the client does not wait for answers. While `Commands` waits, the
        // input may belong to an incomplete command; `run_next_command` finds out.
        let is_answer_due = session.stage.is_waiting() && !session.awaits_room();
        session.is_pipelining |=
            is_answer_due && !matches!(session.stage.wait(), Some(WaitState::Commands));
        let ahead = session.buffer.len() as u64;
        let waits = is_answer_due && !session.awaits_work_share_or_disk();
        if waits && ahead > self.limits.input_buffered_bytes_max {
            let what = format!("{ahead} bytes sent ahead");
            let limit = self.limits.input_buffered_bytes_max;
            let reason = CloseReason::limit_exceeded("input_buffered_bytes_max", limit, what);
            return self.close(conn, reason, out);
        }
        if let Err(reason) = session.check_memory_limit(0, &self.limits) {
            return self.close(conn, reason, out);
        }
        if session.turn.reports_transfer() {
            self.report_transfer_if_due(conn, now, out);
        }
        self.enforce_total_memory_limit(conn, out);
        self.run_buffered_commands(conn, now, view, out);
    }

    /// Executes commands until one must wait or is incomplete, the connection ends, or the share of work is used up.
    pub(in crate::durus) fn run_buffered_commands(
        &mut self,
        conn: ConnId,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        loop {
            match self.run_next_command(conn, now, view, out) {
                Ok(true) => {}
                Ok(false) => break,
                Err(reason) => return self.close(conn, reason, out),
            }
        }
        self.end_work_share(conn, out);
        self.update_timeout_and_memory(conn);
        self.close_if_input_ended(conn, out);
    }

    pub(super) fn end_work_share(&mut self, conn: ConnId, out: &mut Vec<SessionAction>) {
        let Some(session) = open_session_mut(&mut self.sessions, conn) else { return };
        session.work_budget_used = WorkBudgetUsed::default();
        if session.draining.is_none() && session.must_pause_for_output(&self.limits) {
            session.draining = Some(session.undelivered_bytes);
            out.push(SessionAction::Drain { conn });
        }
        let is_runnable = session.is_waiting_for_work_share() && session.draining.is_none();
        if is_runnable && !session.is_queued_for_work {
            session.is_queued_for_work = true;
            self.work_queue.push_back(conn);
        }
        let unread = session.awaits_room()
            || (session.awaits_work_share_or_disk()
                && session.buffer.len() > PIPELINED_INPUT_BYTES_MAX);
        if unread != session.is_reading_paused {
            session.is_reading_paused = unread;
            out.push(SessionAction::Read { conn, is_enabled: !unread });
        }
    }

    /// Called once the client has received all output that was pending at [`SessionAction::Drain`].
    pub fn on_output_drained(&mut self, conn: ConnId, now: Now, out: &mut Vec<SessionAction>) {
        let Some(session) = self.sessions.get_mut(&conn) else { return };
        let Some(taken) = session.draining.take() else { return };
        session.undelivered_bytes -= taken;
        session.restart_input_timeout(now);
        self.end_work_share(conn, out);
        self.update_timeout_and_memory(conn);
    }

    /// Executes one command, or takes the data of a commit. False if there was nothing to do.
    fn run_next_command(
        &mut self,
        conn: ConnId,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) -> Result<bool, CloseReason> {
        let Some(session) = open_session_mut(&mut self.sessions, conn) else { return Ok(false) };
        if session.stage.is_waiting() {
            return Ok(false);
        }
        if let Some((command, since)) = session.command_being_timed.take() {
            milestones::record_milestone(Milestone::Answered(command, since));
        }
        let held = session.draining.is_some() || session.must_pause_for_output(&self.limits);
        if (held || session.work_budget_used.is_exhausted()) && !session.buffer.is_empty() {
            self.waiters.change_stage(conn, &mut session.stage, Some(WaitState::Commands));
            return Ok(false);
        }
        let limits = session.listener_policy.effective_limits(&self.limits);
        if session.commit_base_seq.is_some() {
            let Some(data) = self.take_commit_data(conn, &limits, now, out)? else {
                return Ok(false);
            };
            self.on_commit_data(conn, data, now, view, out)?;
            return Ok(true);
        }
        match wire::take_command(&mut session.buffer, &limits)? {
            Some(command) if session.listener_policy.read_only && !command.is_read_only() => {
                Err(CloseReason::ReadOnly)
            }
            Some(command) => {
                session.is_pipelining |= !session.buffer.is_empty();
                session.work_budget_used.commands += 1;
                session.is_command_confirmed = false;
                session.command_start_and_bytes = (now, session.buffer.len() as u64);
                session.command_being_timed = match &command {
                    Command::Load(_) => Some((DurusCommandKind::Load(1), now)),
                    Command::Bulk(oids) => Some((DurusCommandKind::Load(oids.len()), now)),
                    Command::Sync => Some((DurusCommandKind::Sync, now)),
                    _ => None,
                };
                self.execute_command(conn, command, now, view, out).map(|()| true)
            }
            None => {
                let is_oversized = session.buffer.capacity() > IDLE_INPUT_BUFFER_BYTES_MAX;
                if is_oversized && session.buffer.is_empty() {
                    session.buffer = BytesMut::new();
                }
                Ok(false)
            }
        }
    }

    fn take_commit_data(
        &mut self,
        conn: ConnId,
        limits: &Limits,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) -> Result<Option<Bytes>, CloseReason> {
        let Some(bytes) = wire::announced_commit_bytes(&self.sessions[&conn].buffer) else {
            return Ok(None);
        };
        if self.admission.is_limit_of_memory(limits) {
            self.admission.check_size(bytes, 0)?;
        }
        if bytes <= limits.transaction_bytes_max
            && !self.take_room_for_commit(conn, bytes, now, out)
        {
            return Ok(None);
        }
        let buffer = &mut self.sessions.get_mut(&conn).expect("an open session").buffer;
        let data = wire::take_commit_data(buffer, limits)?;
        // Otherwise the session would keep the memory of its longest commit.
        if data
            .as_ref()
            .is_some_and(|data| data.len() > IDLE_INPUT_BUFFER_BYTES_MAX.max(buffer.len()))
        {
            *buffer = BytesMut::from(&buffer[..]);
        }
        Ok(data)
    }

    fn execute_command(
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
                session.has_sent_version = true;
                let bytes = Bytes::copy_from_slice(&wire::PROTOCOL_VERSION.to_be_bytes());
                session.send(conn, bytes, out);
                if version != wire::PROTOCOL_VERSION {
                    return Err(CloseReason::Version(version));
                }
            }
            Command::NewOids(0) => {}
            Command::NewOids(count) => self.on_new_oids_command(conn, count.into(), now, out)?,
            Command::Load(REFUSAL_CAUSE_MARKER_OID) => self.answer_no_space_query(conn, out),
            Command::Load(POSITION_MARKER_OID) => self.answer_position_marker(conn, out),
            Command::Load(oid) if is_thread_marker(oid) => {
                self.answer_thread_marker(conn, oid, out)
            }
            Command::Load(oid) => self.read(conn, CommandAwaitingSeq::Load(oid), now, view, out)?,
            Command::Bulk(oids) if is_label(&oids) => self.answer_label(conn, &oids, out),
            Command::Bulk(oids) => {
                self.read(conn, CommandAwaitingSeq::Bulk(oids), now, view, out)?
            }
            Command::Sync => self.on_sync_command(conn, now, view, out)?,
            Command::Commit => self.on_commit_command(conn, now, view, out)?,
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
    pub(in crate::durus) fn read(
        &mut self,
        conn: ConnId,
        reading: CommandAwaitingSeq,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) -> Result<(), CloseReason> {
        if self.sessions[&conn].has_synced {
            self.answer_from_visible_state(conn, reading, now, view, out)
        } else {
            self.begin_sync(conn, reading, now, out);
            Ok(())
        }
    }

    pub(in crate::durus) fn begin_sync(
        &mut self,
        conn: ConnId,
        then: CommandAwaitingSeq,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        self.set_wait_state(conn, WaitState::Sync(then), now);
        self.request_committed_seq(CommittedSeqWaiter::Command(conn), out);
    }

    pub(in crate::durus) fn set_wait_state(&mut self, conn: ConnId, waiting: WaitState, now: Now) {
        let session = self.sessions.get_mut(&conn).expect("an open session");
        self.waiters.begin_wait(conn, &mut session.stage, waiting, now);
    }

    /// Answers from this node's visible state, in one step, so that no commit can change the state in between.
    pub(in crate::durus) fn answer_from_visible_state(
        &mut self,
        conn: ConnId,
        reading: CommandAwaitingSeq,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) -> Result<(), CloseReason> {
        let visible = view.visible_seq();
        let last = self.change_log.last_seq();
        assert!(
            visible == last,
            "the node shows {visible}, but the sessions know changes up to {last}"
        );
        let session = self.sessions.get_mut(&conn).expect("an open session");
        session.restart_input_timeout(now);
        let has_read = !session.read_set.is_empty();
        match reading {
            CommandAwaitingSeq::Load(Oid::ROOT) if !has_read && !view.has_root() => {
                self.ask_who_creates_root(conn, now, out);
            }
            CommandAwaitingSeq::Load(oid) => {
                self.load(conn, Cow::Borrowed(&[oid]), now, view, out)?
            }
            CommandAwaitingSeq::FirstRoot => {
                // The client has read nothing yet, so it need not be told of any change up to now.
                session.invalid.start_at(last);
                session.take_snapshot(&self.change_log, now);
                self.load(conn, Cow::Borrowed(&[Oid::ROOT]), now, view, out)?;
            }
            CommandAwaitingSeq::Bulk(oids) => self.load(conn, Cow::Owned(oids), now, view, out)?,
            CommandAwaitingSeq::RestOfLoad(bulk) => {
                self.continue_bulk_load(conn, *bulk, now, view, out)?
            }
            CommandAwaitingSeq::Sync => self.send_invalidations(conn, None, now, out),
            CommandAwaitingSeq::Commit => {
                self.answer_commit_command(conn, view.uncommitted_tail(), now, out)
            }
        }
        Ok(())
    }

    /// Answers `C`: tells the client of the visible changes, and of those in `ahead`.
    pub(in crate::durus) fn answer_commit_command(
        &mut self,
        conn: ConnId,
        ahead: Option<UncommittedTail>,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        let session = self.sessions.get_mut(&conn).expect("an open session");
        session.restart_input_timeout(now);
        session.commit_base_seq = Some(self.change_log.last_seq());
        session.commit_data_awaited_since = now;
        session.commit_command_wait_us =
            now.mono_us.saturating_sub(session.commit_command_at.mono_us);
        self.send_invalidations(conn, ahead, now, out);
    }

    /// Gives the next waiting session its share of work. The node does other work between two calls.
    pub fn run_queued_work(
        &mut self,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let Some(conn) = self.work_queue.pop_front() else { return };
        let Some(session) = open_session_mut(&mut self.sessions, conn) else { return };
        session.is_queued_for_work = false;
        self.run_work_share(conn, now, view, out);
    }

    /// Continues a session whose objects have been read from the disk. They stay in memory during this step.
    pub fn on_prefetched(
        &mut self,
        conn: ConnId,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        if self.end_prefetch_wait(conn) {
            self.run_work_share(conn, now, view, out);
        }
    }

    /// Like `on_prefetched`, when no session may continue now. The session asks for the objects again in its next
    /// share.
    pub fn requeue_after_prefetch(&mut self, conn: ConnId, out: &mut Vec<SessionAction>) {
        if self.end_prefetch_wait(conn) {
            self.end_work_share(conn, out);
        }
    }

    /// Lets the session wait for its next share instead of the disk. False if the session is gone.
    fn end_prefetch_wait(&mut self, conn: ConnId) -> bool {
        let Some(session) = open_session_mut(&mut self.sessions, conn) else { return false };
        let next = match self.waiters.end_wait(conn, &mut session.stage) {
            Some(WaitState::Prefetch(bulk)) => WaitState::Bulk(bulk),
            other => unreachable!("session {conn} waited for the disk, now for {other:?}"),
        };
        self.waiters.change_stage(conn, &mut session.stage, Some(next));
        self.update_timeout_and_memory(conn);
        true
    }

    /// Gives the session its share of work, unless its client must first receive the pending output.
    fn run_work_share(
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
        session.restart_input_timeout(now);
        let done = match self.waiters.end_wait(conn, &mut session.stage) {
            Some(WaitState::Bulk(bulk)) => self.continue_bulk_load(conn, bulk, now, view, out),
            Some(WaitState::Invalidations(rest)) => {
                self.send_more_invalidations(conn, rest, now, out);
                Ok(())
            }
            Some(WaitState::Commands) => Ok(()),
            other => unreachable!("session {conn} waited for its share, now for {other:?}"),
        };
        self.continue_or_close_session(conn, done, now, view, out);
    }

    /// Retries all sessions that wait for a repair, after a block was repaired or turned out to be beyond repair.
    pub fn resume_after_repair(
        &mut self,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        for conn in self.waiters.awaiting_repair().clone() {
            let session = self.sessions.get_mut(&conn).expect("a waiting session exists");
            let since = session.stage.since();
            let done = match self.waiters.end_wait(conn, &mut session.stage) {
                Some(WaitState::Repair(CommandToRepeat::All(reading))) => {
                    self.answer_from_visible_state(conn, reading, now, view, out)
                }
                Some(WaitState::Repair(CommandToRepeat::Rest(bulk))) => {
                    self.continue_bulk_load(conn, bulk, now, view, out)
                }
                other => unreachable!("session {conn} waited for a repair, now for {other:?}"),
            };
            if let Some(session) = self.sessions.get_mut(&conn)
                && let Some(WaitState::Repair(_)) = session.stage.wait()
            {
                session.stage.count_wait_from(since);
            }
            self.continue_or_close_session(conn, done, now, view, out);
        }
    }

    pub fn has_session_awaiting_repair(&self) -> bool {
        !self.waiters.awaiting_repair().is_empty()
    }

    fn on_new_oids_command(
        &mut self,
        conn: ConnId,
        count: u32,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) -> Result<(), CloseReason> {
        let session = self.sessions.get_mut(&conn).expect("an open session");
        if session.unused_oids.len() + u64::from(count) > self.limits.unused_oids_max {
            let Some(oids) = session.unused_oids.take_abandoned(count) else {
                let unused = session.unused_oids.len();
                let what = format!("{count} more oids requested while {unused} are unused");
                let limit = self.limits.unused_oids_max;
                return Err(CloseReason::limit_exceeded("unused_oids_max", limit, what));
            };
            session.send(conn, wire::encode_new_oids(&oids), out);
            return Ok(());
        }
        session.may_hold_oids_on_master = true;
        let id = self.next_request_id();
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
        self.set_wait_state(conn, WaitState::NewOids { request_id: id, count }, now);
        let ask = RequestToMaster::NewOids { session: conn.0, count };
        out.push(SessionAction::Ask { id, ask });
    }

    /// Takes the data after `C`. Without data, the client has aborted the commit.
    fn on_commit_data(
        &mut self,
        conn: ConnId,
        data: Bytes,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) -> Result<(), CloseReason> {
        let session = self.sessions.get_mut(&conn).expect("an open session");
        let base = session.commit_base_seq.take().expect("C was answered");
        let uncommitted_tip_seen = session.uncommitted_tip_seen.take();
        let base = if !mutant!(BaseMoved) { base } else { self.change_log.last_seq() };
        let after_ms = now.since_ms(session.commit_data_awaited_since);
        session.contention.record_client_delay(after_ms, view.is_only_node());
        let touches = std::mem::take(&mut session.has_read_uncommitted_oids);
        if data.is_empty() {
            if let Some(activity) = &mut self.activity_counters {
                activity.count_aborted_commit(conn);
            }
            // The client may have aborted because of uncommitted changes that it was told of. It would load the old
            // state of these objects again, so its next sync waits until the changes are visible.
            if touches && let Some((_, seq)) = uncommitted_tip_seen {
                session.next_sync_awaits_seq = session.next_sync_awaits_seq.max(seq);
            }
            session.on_conflict(now);
            session.starvation.on_aborted(&self.limits, now);
            self.release_turn(conn, out);
            milestones::record_conflict(CommitId::NONE, ConflictCause::Aborted);
            self.outcomes.current_period_mut(now).conflicts += 1;
            return Ok(());
        }
        let bytes = data.len() as u64;
        self.admission.check_size(bytes, wire::count_records(&data))?;
        let records = Arc::new(wire::split_records(&data, &self.limits)?);
        let pending = self.waiters.commit_bytes();
        let limit = self.limits.commits_waiting_bytes_max;
        if pending + bytes > limit {
            let what =
                format!("{pending} bytes of commits are waiting, and {bytes} bytes more were sent");
            return Err(CloseReason::limit_exceeded("commits_waiting_bytes_max", limit, what));
        }
        session.starvation.on_commit_data(&session.read_set);
        session.contention.on_commit_data();
        for (oid, record) in records.iter() {
            session.record_referenced_oids(*oid, record);
            session.add_to_read_set(*oid);
        }
        session.last_commit_lacked_space = false;
        session.unused_oids.on_commit_sent(&records);
        self.change_turn_stage(conn, TurnEvent::CommitSent);
        self.detect_same_thread_conflict(conn, records.iter().map(|(oid, _)| *oid));
        let request_id = self.next_request_id();
        let commit = CommitInFlight {
            request_id,
            base_seq: base,
            uncommitted_tip_seen,
            records,
            data_bytes: bytes,
            seq: None,
            is_settled: false,
        };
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
        self.set_wait_state(conn, WaitState::Commit(commit), now);
        self.forward_commit_to_master(conn, ATTACHED_READ_SET_BYTES_MAX, out);
    }

    /// Sends the commit to the master, with all that the client may have read if that is not too large.
    pub(super) fn forward_commit_to_master(
        &self,
        conn: ConnId,
        touched_bytes_max: usize,
        out: &mut Vec<SessionAction>,
    ) {
        let session = &self.sessions[&conn];
        let commit = session.stage.commit().expect("the session waits for a commit");
        let read_set = session.read_set_if_small(touched_bytes_max.max(commit.data_bytes as usize));
        let forwarded = ForwardedCommit {
            commit_id: self.commit_id_of_request(conn, commit.request_id),
            session: conn.0,
            client_synced_seq: commit.base_seq,
            uncommitted_tip_seen: commit.uncommitted_tip_seen,
            records: commit.records.clone(),
            read_set,
            claimed: Vec::new(),
            client_thread: session.thread,
            client_name: self.client_name(conn),
            holds_room: self.admission.holds_room(conn),
            form: Default::default(),
        };
        let ask = RequestToMaster::Commit(Arc::new(forwarded));
        out.push(SessionAction::Ask { id: commit.request_id, ask });
    }
}
