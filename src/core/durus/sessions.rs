//! The client connections of one node.
//!
//! A session is one connection. It executes its commands in order; while one waits for the master, further input stays
//! in the session's buffer. Each request to the master has an id, and only its first answer counts. Repeated and late
//! answers are ignored, and so are answers for sessions that have ended. The node repeats requests after a failover or
//! a broken connection. It must not pass on an answer from an older epoch than the one in which the request was last
//! sent.
//!
//! **Start.** When a connection opens, the session asks for the committed position: the client can only be told of
//! changes after it. The first command that reads asks again, so that a client that comes from another node sees here
//! what was acknowledged there.
//!
//! **Syncs.** Sessions share their requests for the committed position, in *rounds*. A command may only use the answer
//! to a request that was sent after the command arrived. So commands that arrive during a round wait for the next one.
//! A node has one round at a time. A proxy that is far from the nodes has several, so that no command waits for two.
//!
//! **Shares of work.** A session gets a bounded amount of work at a time (`WorkBudgetUsed`). Long bulk loads, many
//! commands sent ahead and long lists of invalid oids continue in later shares, after other sessions and the rest of
//! the node. Meanwhile only little more is read from the client. A session also pauses while more than
//! `UNSENT_BYTES_MAX` of answers have not reached its client. It counts what it sends, and asks the shell to report
//! when the client has received all of it ([`SessionAction::Drain`]).
//!
//! **Bulk loads** are answered as of one state, however many shares they take: records that are replaced in the
//! meantime are still in the file. A stock client stops reading at the first answer that is not a record, and would
//! take the rest for the answer to its next command. So it is not sent the rest. Stock clients greet with `V`, and wait
//! for each answer before their next command. All other clients get every answer.
//!
//! **Damage.** If the data for a command is damaged on this node's disk, only this session waits until it is repaired.
//!
//! **Reads from the disk.** Data that is not in memory is read by another thread, and only this session waits for it.
//! Like a long bulk load, the command is answered as of the state in which it arrived.
//!
//! **Commits** are answered when the transaction is visible on this node and the setting `durability` permits it. The
//! session knows that from the master's answer, or from the acknowledged position that the master announces. If the
//! client leaves earlier, its session remains until the outcome is known, because its oids are not free until then.
//! `replication::unanswered` says when a commit is abandoned.

mod admission;
pub(super) mod answers;
pub(super) mod close;
pub(super) mod commands;
pub(super) mod no_space;
pub(super) mod node;
pub(super) mod saved;
pub(super) mod saved_waits;
pub(super) mod session;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use self::close::CloseReason;
use self::node::SessionAction;
use self::session::{CommitInFlight, Session, WaitState};
use super::activity::{ActivityCounters, RecentCommitLatency, RecentOutcomeCounts};
use super::caches::invalidations::ChangeLog;
use super::caches::still_cached::{RemovedOidCacheScan, RemovedOidsStillCached};
use super::limits::{Limits, ListenerPolicy};
use super::progress::TransferProgress;
use super::reads::snapshots::SnapshotLosses;
use super::requests::RequestToMaster;
use super::turns::LastCollision;
use super::turns::delayed_syncs::DelayedSync;
use super::waits::ClientName;
use crate::delays::CONFLICT_SHOWN_MS;
use crate::types::{BootId, CommitId, ConnId, Generation, Now, Oid, Seq};

/// Who waits for a committed position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum CommittedSeqWaiter {
    /// A session that was just opened.
    Start(ConnId),
    /// The session's current command.
    Command(ConnId),
}

/// All client connections of one node.
#[derive(Default, Serialize, Deserialize)]
pub struct Sessions {
    pub(super) limits: Limits,
    pub(super) invalidations_per_share: usize,
    pub(super) large_commit_threshold_bytes: u64,
    boot: BootId,
    pub(super) transfer_progress: TransferProgress,
    pub(super) sessions: BTreeMap<ConnId, Session>,
    /// The sessions that have got an attempt turn, and have neither ended it nor been overtaken.
    pub(super) attempt_turn_holders: BTreeSet<ConnId>,
    pub(super) client_names: BTreeMap<ConnId, ClientName>,
    pub(super) last_collision: LastCollision,
    /// The master has changed since the last tick, and knows no turns.
    pub(super) must_request_turns_again: bool,
    /// For how long a snapshot can be read. None: snapshot reads are off.
    pub(super) snapshot_age_ms_max: Option<u64>,
    pub(super) snapshot_losses: SnapshotLosses,
    pub(super) open_connection_count: usize,
    pub(super) change_log: ChangeLog,
    /// Number of open sessions by the generation up to which their clients know the removed objects.
    pub(super) generation_counts: BTreeMap<Generation, usize>,
    pub(super) generation_reported_as_seen: Generation,
    /// The search for removed objects that clients still have, and the result of the last one.
    pub(super) survey: Option<RemovedOidCacheScan>,
    pub(super) removed_oids_still_cached: Option<RemovedOidsStillCached>,
    pub(super) last_id: u64,
    /// The sessions whose requests are not answered yet, by request id. Syncs are in `sync_waiters`.
    pub(super) session_by_request_id: BTreeMap<u64, ConnId>,
    /// The sessions that wait for each outstanding sync request, by its id.
    pub(super) sync_waiters: BTreeMap<u64, Vec<CommittedSeqWaiter>>,
    concurrent_syncs_max: usize,
    pub(super) waiters_for_next_sync: Vec<CommittedSeqWaiter>,
    /// Syncs that begin when the commit of another session is decided, oldest first.
    pub(super) delayed_syncs: Vec<DelayedSync>,
    pub(super) local_sync_count: u64,
    /// Sessions that continue when a seq becomes visible on this node.
    pub(super) awaiting_visible_seq: BTreeSet<(Seq, ConnId)>,
    /// Sessions whose commit is visible on this node, but whose clients may not be told yet.
    pub(super) awaiting_acknowledged_seq: BTreeSet<(Seq, ConnId)>,
    /// Sessions that wait for their next share of work, in order. Some may have ended.
    pub(super) work_queue: VecDeque<ConnId>,
    /// Sessions that will continue a load, with the seq as of which it is answered.
    pub(super) unfinished_bulk_loads: BTreeSet<(Seq, ConnId)>,
    pub(super) awaiting_repair: BTreeSet<ConnId>,
    session_timeouts: BTreeSet<(u64, ConnId)>,
    pub(super) pending_commit_bytes: u64,
    admission: admission::CommitAdmission,
    /// Memory as limited by `clients_bytes_max`. Each session's part is updated when it does something.
    total_memory_bytes: u64,
    /// Statistics of client activity, collected only while an administrator asks for them.
    pub(super) activity_counters: Option<Box<ActivityCounters>>,
    pub(super) commit_latency: RecentCommitLatency,
    pub(super) outcomes: RecentOutcomeCounts,
}

/// The session, unless its connection is closed. This takes the map, so that callers can borrow the other fields.
pub(super) fn open_session_mut(
    sessions: &mut BTreeMap<ConnId, Session>,
    conn: ConnId,
) -> Option<&mut Session> {
    sessions.get_mut(&conn).filter(|session| !session.is_closed)
}

impl Sessions {
    pub fn with_invalidations_per_share(self, invalidations_per_share: usize) -> Sessions {
        Sessions { invalidations_per_share, ..self }
    }

    /// Keeps the names of the clients that have connected before these sessions began.
    pub fn with_client_names_of(self, earlier: &Sessions) -> Sessions {
        Sessions { client_names: earlier.client_names.clone(), ..self }
    }

    /// Sets or removes the name under which the status and `ctl top` show a client that waits, or is waited for.
    pub fn set_client_name(&mut self, conn: ConnId, name: Option<String>) {
        match name {
            Some(name) => self.client_names.insert(conn, name.into()),
            None => self.client_names.remove(&conn),
        };
    }

    pub(super) fn client_name(&self, conn: ConnId) -> ClientName {
        self.client_names.get(&conn).cloned().unwrap_or_default()
    }

    /// Sets from which size on a commit counts as large (`turns`).
    pub fn with_large_commit_threshold(self, large_commit_threshold_bytes: u64) -> Sessions {
        Sessions { large_commit_threshold_bytes, ..self }
    }

    /// Creates an empty set of sessions for a node whose file of `generation` is visible up to `applied`.
    pub fn new(limits: Limits, boot: BootId, applied: Seq, generation: Generation) -> Sessions {
        Sessions {
            limits,
            invalidations_per_share: super::INVALIDATIONS_AT_ONCE,
            large_commit_threshold_bytes: super::LARGE_COMMIT_BYTES,
            boot,
            transfer_progress: TransferProgress::default(),
            change_log: ChangeLog::new(applied, generation),
            generation_reported_as_seen: generation,
            concurrent_syncs_max: 1,
            ..Sessions::default()
        }
    }

    /// Opens a session for a client that has connected. `conn` must not be reused.
    pub fn on_client_connected(
        &mut self,
        conn: ConnId,
        access: ListenerPolicy,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        if self.open_connection_count >= self.limits.clients_max {
            let what = "one more connection".to_string();
            let limit = self.limits.clients_max as u64;
            let reason = CloseReason::limit_exceeded("clients_max", limit, what);
            out.push(SessionAction::Close { conn, reason });
            return;
        }
        let mut session = Session::new(access, now, &self.change_log);
        session.contention.on_cache_invalidated(self.last_collision, now);
        *self.generation_counts.entry(session.invalid.known_generation()).or_default() += 1;
        let before = self.sessions.insert(conn, session);
        assert!(before.is_none(), "connection {conn} opened twice");
        self.open_connection_count += 1;
        self.request_committed_seq(CommittedSeqWaiter::Start(conn), out);
    }

    /// The client has closed its sending side. The session answers all complete commands and then ends; an incomplete
    /// one is dropped.
    pub fn on_client_input_ended(&mut self, conn: ConnId, out: &mut Vec<SessionAction>) {
        if let Some(session) = self.sessions.get_mut(&conn) {
            session.has_input_ended = true;
            self.close_if_input_ended(conn, out);
        }
    }

    pub(super) fn close_if_input_ended(&mut self, conn: ConnId, out: &mut Vec<SessionAction>) {
        let is_over = |session: &Session| session.has_input_ended && session.wait_state.is_none();
        if self.sessions.get(&conn).is_some_and(is_over) {
            self.close(conn, CloseReason::Finished, out);
        }
    }

    /// How many bytes the client may send at once: a whole commit, if its `C` was answered.
    pub fn expected_commit_bytes_max(&self, conn: ConnId) -> u64 {
        let session = self.sessions.get(&conn).filter(|session| session.commit_base_seq.is_some());
        session.map_or(0, |session| {
            session.listener_policy.effective_limits(&self.limits).transaction_bytes_max
        })
    }

    pub fn is_open(&self, conn: ConnId) -> bool {
        self.sessions.get(&conn).is_some_and(|session| !session.is_closed)
    }

    /// Applies the master's newest list of oids that sessions of this node hold, but that belong to others now. A
    /// session that holds such an oid is closed.
    pub fn revoke(&mut self, revoked: &[(u64, Vec<Oid>)], out: &mut Vec<SessionAction>) {
        self.sessions.values_mut().for_each(|session| session.revoked_oids.clear());
        for (conn, oids) in revoked {
            if let Some(session) = self.sessions.get_mut(&ConnId(*conn)) {
                session.revoked_oids.extend(oids);
                self.close_if_oid_revoked(ConnId(*conn), out);
            }
        }
    }

    /// Closes the session if it holds a revoked oid. If its commit in progress stores the oid, that commit may be what
    /// made the oid an object. Then the outcome decides.
    pub(super) fn close_if_oid_revoked(&mut self, conn: ConnId, out: &mut Vec<SessionAction>) {
        let Some(session) = self.sessions.get_mut(&conn) else { return };
        session.revoked_oids.retain(|oid| session.unused_oids.contains(*oid));
        let stores = |commit: &CommitInFlight| {
            commit.records.iter().any(|(oid, _)| session.revoked_oids.contains(oid))
        };
        let is_open =
            matches!(&session.wait_state, Some(WaitState::Commit(commit)) if stores(commit));
        if !session.revoked_oids.is_empty() && !is_open {
            self.close(conn, CloseReason::Revoked, out);
        }
    }

    pub(super) fn commit_id_of_request(&self, id: u64) -> CommitId {
        CommitId::new(self.boot, id)
    }

    /// Unused oids by session, without sessions that have none.
    pub fn unused_oids_by_session(&self) -> Vec<(u64, Vec<Oid>)> {
        let holders = self.sessions.iter().filter(|(_, session)| !session.unused_oids.is_empty());
        holders.map(|(conn, session)| (conn.0, session.unused_oids.iter().collect())).collect()
    }

    pub fn len(&self) -> usize {
        self.open_connection_count
    }

    pub fn is_empty(&self) -> bool {
        self.open_connection_count == 0
    }

    /// Whether the answer to this Sync, Commit, NewOids, Turn or FirstRoot still matters. If not, the request can be
    /// dropped.
    pub fn is_request_outstanding(&self, id: u64) -> bool {
        self.session_by_request_id.contains_key(&id) || self.sync_waiters.contains_key(&id)
    }

    /// Whether the client of this request has closed its connection. That looks like the end of its input.
    pub fn has_client_left(&self, id: u64) -> bool {
        let session = self.session_by_request_id.get(&id).and_then(|conn| self.sessions.get(conn));
        session.is_some_and(|session| session.is_closed || session.has_input_ended)
    }

    /// The time at which [`Sessions::tick`] must be called, in microseconds of the monotonic clock. It is 0 if work is
    /// waiting, and None if nothing is scheduled.
    pub fn deadline(&self) -> Option<u64> {
        let timer = self.session_timeouts.first().map(|(at, _)| *at);
        let delayed = self.delayed_syncs.first().map(|sync| sync.due_us);
        let at_once = (self.survey.is_some() || self.may_send_sync_request()).then_some(0);
        [timer, delayed, at_once].into_iter().flatten().min()
    }

    /// The oldest state that a load in progress still reads (`CommittedStateView::load_as_of_seq`).
    pub fn oldest_bulk_load_seq(&self) -> Option<Seq> {
        self.unfinished_bulk_loads.first().map(|(as_of, _)| *as_of)
    }

    /// Whether [`Sessions::run_queued_work`] has something to do.
    pub fn has_queued_work(&self) -> bool {
        !self.work_queue.is_empty()
    }

    /// Whether [`Sessions::wake_waiters`] has something to do although nothing new is visible: a session has waited
    /// long enough and continues without its turn, or without the transaction that it has waited for.
    pub fn needs_wake(&self) -> bool {
        self.awaiting_visible_seq.first().is_some_and(|(seq, _)| *seq == Seq(0))
    }

    /// Closes clients that stalled and sessions that waited too long, and continues the survey after a pack.
    pub fn tick(&mut self, now: Now, out: &mut Vec<SessionAction>) {
        self.count_memory_waits(now);
        self.continue_removed_oid_scan(out);
        self.resume_delayed_syncs(now, out);
        self.send_shared_sync_request(out);
        if std::mem::take(&mut self.must_request_turns_again) {
            self.request_turns_from_new_master(now, out);
        }
        while let Some(&(due_us, conn)) = self.session_timeouts.first()
            && due_us <= now.mono_us
        {
            self.on_session_timeout(conn, now, out);
        }
    }

    fn on_session_timeout(&mut self, conn: ConnId, now: Now, out: &mut Vec<SessionAction>) {
        // A transfer may have made progress since the timer was set.
        self.update_timeout_and_memory(conn);
        let session = self.sessions.get(&conn).expect("a timer has a session");
        if session.timeout_due_us.is_none_or(|due_us| due_us > now.mono_us) {
            return;
        }
        let waited_ms = now.since_ms(session.waiting_since);
        let silent_ms = now.since_ms(session.last_activity_time);
        let unanswered = |what| CloseReason::Unanswered { what, waited_ms };
        let reason = match session.wait_state {
            Some(WaitState::Turn { then, .. }) => {
                return self.continue_without_turn(conn, then, now, out);
            }
            _ if session.fallback_seq.is_some() => return self.stop_awaiting_uncommitted(conn),
            Some(WaitState::Room) => {
                let what = "a commit was not read, since other long commits have used the memory all that time";
                CloseReason::limit_exceeded(
                    super::WAIT_MAX,
                    self.limits.wait_max_ms / 1000,
                    what.into(),
                )
            }
            None if silent_ms < self.limits.command_max_ms => {
                return self.enforce_minimum_input_rate(conn, now, out);
            }
            None => CloseReason::Stalled(silent_ms),
            Some(WaitState::Repair(_)) => CloseReason::Damaged { waited_ms },
            Some(WaitState::Commit(_)) => unanswered("a commit"),
            Some(WaitState::NewOids { .. }) => unanswered("a request for oids"),
            Some(WaitState::Prefetch(_)) => unanswered("a read of this node's disk"),
            Some(_) => unanswered("a sync"),
        };
        if matches!(session.wait_state, Some(WaitState::Commit(_))) && mutant!(UnknownSaidAsDone) {
            let bytes = Bytes::from_static(&[super::wire::OKAY]);
            out.push(SessionAction::Send { conn, bytes });
        }
        self.close(conn, reason, out);
    }

    /// Checks `command_bytes_per_s_min` for a command that has been incomplete for `command_max_ms`.
    fn enforce_minimum_input_rate(&mut self, conn: ConnId, now: Now, out: &mut Vec<SessionAction>) {
        let session = self.sessions.get_mut(&conn).expect("a timer has a session");
        let (since, arrived) = std::mem::replace(&mut session.command_start_and_bytes, (now, 0));
        let ms = now.since_ms(since);
        let limit = self.limits.command_bytes_per_s_min;
        if arrived >= limit.saturating_mul(ms) / 1000 {
            return self.update_timeout_and_memory(conn);
        }
        let what = format!("{arrived} bytes of a command in {ms} ms");
        self.close(conn, CloseReason::limit_exceeded("command_bytes_per_s_min", limit, what), out);
    }

    /// Updates the memory counted for the session, and sets its only timer for what it does now.
    pub(super) fn update_timeout_and_memory(&mut self, conn: ConnId) {
        let Some(session) = self.sessions.get_mut(&conn) else { return };
        session.update_memory_total(&mut self.total_memory_bytes);
        let inside = session.commit_base_seq.is_some() || !session.buffer.is_empty();
        let at = match (&session.wait_state, inside) {
            _ if session.is_closed => None,
            (Some(WaitState::Turn { wait_ms, .. }), _) => Some((session.waiting_since, *wait_ms)),
            (Some(_), _) if session.fallback_seq.is_some() => {
                Some((session.waiting_since, CONFLICT_SHOWN_MS.min(self.limits.wait_max_ms / 2)))
            }
            // No timeout: this delay is caused by this node.
            _ if session.is_waiting_for_work_share() => None,
            (Some(state), _) => {
                let from = self.transfer_progress.counted_from(session.waiting_since, state);
                Some((from, self.limits.wait_max_ms))
            }
            // No timeout before the client has received all that it was sent. The shell watches that.
            (None, true) if session.draining.is_some() => None,
            (None, true) => Some((session.awaiting_input_since(), self.limits.command_max_ms)),
            (None, false) => None,
        };
        let at = at.map(|(from, after_ms)| from.mono_us.saturating_add(after_ms * 1000));
        if session.timeout_due_us != at {
            if let Some(old) = session.timeout_due_us {
                self.session_timeouts.remove(&(old, conn));
            }
            self.session_timeouts.extend(at.map(|at| (at, conn)));
            session.timeout_due_us = at;
        }
    }

    /// Sends a request whose answer no session waits for.
    pub(super) fn notify_master(&mut self, ask: RequestToMaster, out: &mut Vec<SessionAction>) {
        out.push(SessionAction::Ask { id: self.next_request_id(), ask });
    }

    pub fn next_request_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Lets a session wait for the committed position, which only a sync request sent after this call may supply.
    pub(super) fn request_committed_seq(
        &mut self,
        waiter: CommittedSeqWaiter,
        out: &mut Vec<SessionAction>,
    ) {
        self.waiters_for_next_sync.push(waiter);
        // A further round begins at the next tick, so that all syncs that have arrived together share it.
        if self.sync_waiters.is_empty() {
            self.send_shared_sync_request(out);
        }
    }

    /// Sets how many sync requests may be outstanding at the same time.
    pub fn set_concurrent_syncs_max(&mut self, rounds_max: usize) {
        self.concurrent_syncs_max = rounds_max;
    }

    fn may_send_sync_request(&self) -> bool {
        !self.waiters_for_next_sync.is_empty()
            && self.sync_waiters.len() < self.concurrent_syncs_max
    }

    /// Sends one sync request for all waiting sessions, if there are any and not too many requests are outstanding.
    pub(super) fn send_shared_sync_request(&mut self, out: &mut Vec<SessionAction>) {
        if self.may_send_sync_request() {
            let id = self.next_request_id();
            self.sync_waiters.insert(id, std::mem::take(&mut self.waiters_for_next_sync));
            out.push(SessionAction::Ask { id, ask: RequestToMaster::Sync });
        }
    }

    /// Recounts the memory of `conn`. If all sessions together then exceed `clients_bytes_max`, closes the session that
    /// uses the most.
    pub(super) fn enforce_total_memory_limit(
        &mut self,
        conn: ConnId,
        out: &mut Vec<SessionAction>,
    ) {
        let Some(session) = self.sessions.get_mut(&conn) else { return };
        session.update_memory_total(&mut self.total_memory_bytes);
        if self.total_memory_bytes <= self.limits.clients_bytes_max {
            return;
        }
        let open = self.sessions.iter().filter(|(_, session)| !session.is_closed);
        // Of sessions with equal memory, the newest one is closed.
        let largest = open.max_by_key(|(_, session)| session.counted_memory_bytes);
        let Some((&largest, session)) = largest else { return };
        let held = session.counted_memory_bytes;
        let total = self.total_memory_bytes;
        let what =
            format!("{total} bytes are used for all clients, most of them for this one: {held}");
        let limit = self.limits.clients_bytes_max;
        let reason = CloseReason::limit_exceeded("clients_bytes_max", limit, what);
        self.close(largest, reason, out);
    }

    pub(super) fn close(&mut self, conn: ConnId, why: CloseReason, out: &mut Vec<SessionAction>) {
        if self.is_open(conn) {
            out.push(SessionAction::Close { conn, reason: why });
            self.on_connection_closed(conn, out);
        }
    }

    /// Ends the session of a connection that the client or this node has closed. The session remains only if the
    /// outcome of its commit is not known.
    pub fn on_connection_closed(&mut self, conn: ConnId, out: &mut Vec<SessionAction>) {
        let Some(session) = open_session_mut(&mut self.sessions, conn) else { return };
        session.is_closed = true;
        session.buffer = BytesMut::new();
        let generation = session.invalid.known_generation();
        let mut awaits_outcome = false;
        match &session.wait_state {
            Some(WaitState::Commit(commit)) => match commit.seq {
                // The commit is stored, and the client that should be told is gone.
                Some(seq) if !commit.has_master_answered => {
                    self.awaiting_acknowledged_seq.remove(&(seq, conn));
                    self.session_by_request_id.remove(&commit.request_id);
                    self.pending_commit_bytes -= commit.data_bytes;
                }
                _ => awaits_outcome = true,
            },
            Some(WaitState::NewOids { request_id, .. } | WaitState::FirstRoot { request_id }) => {
                self.session_by_request_id.remove(request_id);
            }
            Some(WaitState::Visible(seq, _)) => _ = self.awaiting_visible_seq.remove(&(*seq, conn)),
            Some(WaitState::Repair(_)) => _ = self.awaiting_repair.remove(&conn),
            Some(WaitState::Sync(_) | WaitState::Turn { .. } | WaitState::Commands) | None => {}
            Some(WaitState::Bulk(_) | WaitState::Prefetch(_) | WaitState::Invalidations(_)) => {}
            Some(WaitState::Room) => {}
        }
        if let Some(bulk) = session.wait_state.as_ref().and_then(WaitState::pending_bulk_load) {
            self.unfinished_bulk_loads.remove(&(bulk.as_of_seq, conn));
        }
        self.release_turn(conn, out);
        self.update_timeout_and_memory(conn);
        self.open_connection_count -= 1;
        self.uncount_session_at(generation);
        if self.open_connection_count == 0 {
            self.change_log.clear();
        }
        if !awaits_outcome {
            self.remove_closed_session(conn, out);
        }
        self.report_pack_seen_to_master(out);
    }

    pub fn newest_visible_seq(&self) -> Seq {
        self.change_log.last_seq()
    }

    /// Closes the sessions that are between two commands. So no client is left in doubt about a commit.
    pub fn close_idle_sessions(&mut self, reason: &CloseReason, out: &mut Vec<SessionAction>) {
        let is_idle =
            |session: &Session| session.wait_state.is_none() && session.commit_base_seq.is_none();
        let idle = self.sessions.iter().filter(|(_, session)| is_idle(session));
        let idle: Vec<ConnId> = idle.map(|(conn, _)| *conn).collect();
        idle.into_iter().for_each(|conn| self.close(conn, reason.clone(), out));
    }

    /// Closes all sessions. Those with a commit in progress remain until its outcome is known.
    pub fn close_all(&mut self, reason: &CloseReason, out: &mut Vec<SessionAction>) {
        let open: Vec<ConnId> = self.sessions.keys().copied().collect();
        open.iter().for_each(|conn| self.close(*conn, reason.clone(), out));
    }

    /// Closes all sessions and drops all their requests, because the history that they were shown is lost.
    pub fn end_all(&mut self, reason: &CloseReason, out: &mut Vec<SessionAction>) {
        self.close_all(reason, out);
        // Commits with unknown outcome are dropped, too: they were based on the lost history.
        let unsettled: Vec<ConnId> = self.sessions.keys().copied().collect();
        unsettled.iter().for_each(|conn| self.remove_closed_session(*conn, out));
        self.session_by_request_id.clear();
        self.sync_waiters.clear();
        self.waiters_for_next_sync.clear();
        self.delayed_syncs.clear();
        self.awaiting_visible_seq.clear();
        self.awaiting_acknowledged_seq.clear();
        self.pending_commit_bytes = 0;
    }

    /// Starts again without sessions, from the state `applied`. Request ids continue.
    pub fn reset_to_position(&mut self, applied: Seq, generation: Generation) {
        assert!(self.sessions.is_empty(), "there are sessions from before");
        self.change_log = ChangeLog::new(applied, generation);
        self.generation_reported_as_seen = generation;
        self.survey = None;
        self.removed_oids_still_cached = None;
    }

    /// Removes a closed session that has no request outstanding.
    pub(super) fn remove_closed_session(&mut self, conn: ConnId, out: &mut Vec<SessionAction>) {
        let session = self.sessions.remove(&conn).expect("a session is forgotten once");
        self.total_memory_bytes -= session.counted_memory_bytes;
        assert!(session.is_closed, "session {conn} is open");
        self.release_room(conn, out);
        if session.may_hold_oids_on_master {
            self.notify_master(RequestToMaster::FreeSession { session: conn.0 }, out);
        }
    }
}
