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
//! **Waits.** `stage` owns what each session waits for, and `timeouts` says for how long. Syncs wait in `sync_rounds`.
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
//! **Missing objects.** A client may have the oid of a new object from another client. So the status `K` is sent only
//! after a sync round that began after the command. If the object has appeared by then, the answer is a conflict.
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
pub(super) mod stage;
pub(super) mod sync_rounds;
mod timeouts;
pub(super) mod wait_state;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::BytesMut;
use serde::{Deserialize, Serialize};

use self::close::CloseReason;
use self::node::SessionAction;
use self::session::Session;
use self::stage::Waiters;
use self::sync_rounds::{CommittedSeqWaiter, SyncRounds};
use self::wait_state::{CommitInFlight, WaitState};
use super::activity::{ActivityCounters, RecentOutcomeCounts};
use super::caches::generation_counts::GenerationCounts;
use super::caches::invalidations::ChangeLog;
use super::caches::positions::TxStamp;
use super::commit_times::CommitTimes;
use super::limits::{Limits, ListenerPolicy};
use super::names::NamedClient;
use super::progress::TransferProgress;
use super::reads::snapshots::SnapshotLosses;
use super::requests::RequestToMaster;
use super::turns::delayed_syncs::DelayedSync;
use super::turns::{LastCollision, TurnEvent, TurnOwners};
use crate::types::{BootId, CommitId, ConnId, Generation, Now, Oid, Seq};

/// All client connections of one node.
#[derive(Default, Serialize, Deserialize)]
pub struct Sessions {
    pub(super) limits: Limits,
    pub(super) invalidations_per_share: usize,
    pub(super) large_commit_threshold_bytes: u64,
    pub(super) boot: BootId,
    pub(super) transfer_progress: TransferProgress,
    pub(super) sessions: BTreeMap<ConnId, Session>,
    pub(super) waiters: Waiters,
    pub(super) turn_owners: TurnOwners,
    pub(super) clients: BTreeMap<ConnId, NamedClient>,
    pub(super) last_collision: LastCollision,
    /// The master has changed since the last tick, and knows no turns.
    pub(super) must_request_turns_again: bool,
    /// For how long a snapshot can be read. None: snapshot reads are off.
    pub(super) snapshot_age_ms_max: Option<u64>,
    pub(super) snapshot_losses: SnapshotLosses,
    pub(super) open_connection_count: usize,
    pub(super) change_log: ChangeLog,
    pub(super) newest_transaction: TxStamp,
    /// The open sessions, by the generation up to which their clients were told of removed objects.
    pub(super) known_generations: GenerationCounts,
    /// The open sessions, by the generation in which they began.
    pub(super) first_generations: GenerationCounts,
    pub(super) reported_oldest_generation: Generation,
    pub(super) last_id: u64,
    sync_rounds: SyncRounds,
    /// Syncs that begin when the commit of another session is decided, oldest first.
    pub(super) delayed_syncs: Vec<DelayedSync>,
    pub(super) local_sync_count: u64,
    /// Sessions that wait for their next share of work, in order. Some may have ended.
    pub(super) work_queue: VecDeque<ConnId>,
    admission: admission::CommitAdmission,
    /// Memory as limited by `clients_bytes_max`. Each session's part is updated when it does something.
    total_memory_bytes: u64,
    /// Statistics of client activity, collected only while an administrator asks for them.
    pub(super) activity_counters: Option<Box<ActivityCounters>>,
    pub(super) commit_times: CommitTimes,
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

    /// Sets from which size on a commit counts as large (`turns::delayed_syncs`).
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
            reported_oldest_generation: generation,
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
        self.add_open_session(conn, session);
        self.request_committed_seq(CommittedSeqWaiter::Start(conn), out);
    }

    fn add_open_session(&mut self, conn: ConnId, session: Session) {
        self.known_generations.add(session.invalid.known_generation());
        self.first_generations.add(session.first_generation);
        let before = self.sessions.insert(conn, session);
        assert!(before.is_none(), "connection {conn} opened twice");
        self.open_connection_count += 1;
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
        let is_over = |session: &Session| session.has_input_ended && !session.stage.is_waiting();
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
        if !session.revoked_oids.is_empty() && !session.stage.commit().is_some_and(stores) {
            self.close(conn, CloseReason::Revoked, out);
        }
    }

    pub(super) fn commit_id_of_request(&self, conn: ConnId, id: u64) -> CommitId {
        let commit_id = CommitId::new(self.boot, id);
        let is_undo = self.clients.get(&conn).is_some_and(|client| client.is_undo);
        if is_undo { commit_id.as_undo() } else { commit_id }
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
        self.session_of_request(id).is_some() || self.sync_rounds.is_running(id)
    }

    /// The session that waits for the answer to this request, unless that is a sync.
    pub(super) fn session_of_request(&self, id: u64) -> Option<ConnId> {
        self.waiters.session_of_request(id).or_else(|| self.turn_owners.session_of_request(id))
    }

    /// Whether the client of this request has closed its connection. That looks like the end of its input.
    pub fn has_client_left(&self, id: u64) -> bool {
        let session = self.session_of_request(id).map(|conn| &self.sessions[&conn]);
        session.is_some_and(|session| session.is_closed || session.has_input_ended)
    }

    /// The time at which [`Sessions::tick`] must be called, in microseconds of the monotonic clock. It is 0 if work is
    /// waiting, and None if nothing is scheduled.
    pub fn deadline(&self) -> Option<u64> {
        let timer = self.waiters.next_timeout().map(|(due_us, _)| due_us);
        let delayed = self.delayed_syncs.first().map(|sync| sync.due_us);
        let at_once = self.sync_rounds.is_next_due().then_some(0);
        [timer, delayed, at_once].into_iter().flatten().min()
    }

    /// The oldest state that a load in progress still reads (`CommittedStateView::load_as_of_seq`).
    pub fn oldest_bulk_load_seq(&self) -> Option<Seq> {
        self.waiters.oldest_load_seq()
    }

    /// Whether [`Sessions::run_queued_work`] has something to do.
    pub fn has_queued_work(&self) -> bool {
        !self.work_queue.is_empty()
    }

    /// Whether [`Sessions::wake_waiters`] has something to do although nothing new is visible: a session has waited
    /// long enough and continues without its turn, or without the transaction that it has waited for.
    pub fn needs_wake(&self) -> bool {
        self.waiters.next_visible(Seq(0)).is_some()
    }

    /// Closes clients that stalled and sessions that waited too long.
    pub fn tick(&mut self, now: Now, out: &mut Vec<SessionAction>) {
        self.count_memory_waits(now);
        self.resume_delayed_syncs(now, out);
        self.send_shared_sync_request(out);
        if std::mem::take(&mut self.must_request_turns_again) {
            self.request_turns_from_new_master(now, out);
        }
        while let Some((due_us, conn)) = self.waiters.next_timeout()
            && due_us <= now.mono_us
        {
            self.on_session_timeout(conn, now, out);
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
        self.sync_rounds.join_next(waiter);
        // A further round begins at the next tick, so that all syncs that have arrived together share it.
        if !self.sync_rounds.is_any_running() {
            self.send_shared_sync_request(out);
        }
    }

    /// Sets how many sync requests may be outstanding at the same time.
    pub fn set_concurrent_syncs_max(&mut self, rounds_max: usize) {
        self.sync_rounds.set_running_max(rounds_max);
    }

    /// Sends one sync request for all waiting sessions, if there are any and not too many requests are outstanding.
    pub(super) fn send_shared_sync_request(&mut self, out: &mut Vec<SessionAction>) {
        if self.sync_rounds.is_next_due() {
            let id = self.next_request_id();
            self.sync_rounds.begin_next(id);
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
        self.known_generations.remove(session.invalid.known_generation());
        self.first_generations.remove(session.first_generation);
        // If the commit is visible, only its client would have waited for the acknowledgement.
        let awaits_outcome =
            session.stage.commit().is_some_and(|commit| commit.seq.is_none() || commit.is_settled);
        self.release_turn(conn, out);
        self.update_timeout_and_memory(conn);
        self.open_connection_count -= 1;
        if self.open_connection_count == 0 {
            self.change_log.clear();
        }
        if !awaits_outcome {
            self.remove_closed_session(conn, out);
        }
        self.on_oldest_generations_changed(out);
    }

    pub fn newest_visible_seq(&self) -> Seq {
        self.change_log.last_seq()
    }

    /// Closes the sessions that are between two commands. So no client is left in doubt about a commit.
    pub fn close_idle_sessions(&mut self, reason: &CloseReason, out: &mut Vec<SessionAction>) {
        let is_idle =
            |session: &Session| !session.stage.is_waiting() && session.commit_base_seq.is_none();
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
        self.sync_rounds.clear();
        self.delayed_syncs.clear();
    }

    /// Starts again without sessions, from the state `applied`. Request ids continue.
    pub fn reset_to_position(&mut self, applied: Seq, generation: Generation) {
        assert!(self.sessions.is_empty(), "there are sessions from before");
        self.change_log = ChangeLog::new(applied, generation);
        self.reported_oldest_generation = generation;
    }

    /// Panics if the state breaks a rule that the code relies on.
    pub fn check_invariants(&self) {
        let all = || self.sessions.iter();
        self.waiters.check_invariants(all().map(|(conn, session)| (*conn, &session.stage)));
        self.turn_owners.check_invariants(all().map(|(conn, session)| (*conn, &session.turn)));
        let delayed = self.delayed_syncs.iter().map(|sync| sync.conn);
        let syncing = BTreeSet::from_iter(self.sync_rounds.commands().chain(delayed));
        for (conn, session) in all() {
            let wait = session.stage.wait();
            invariant!(
                matches!(wait, Some(WaitState::Sync(_))) == syncing.contains(conn),
                "a session is in a round of syncs while it waits for one"
            );
            invariant!(
                !matches!(wait, Some(WaitState::Turn { .. })) || session.turn.awaits_answer(),
                "a session waits only for a turn that it has asked for"
            );
            let is_only_commit =
                session.stage.commit().is_some() && session.turn.request().is_none();
            invariant!(!session.is_closed || is_only_commit, "only a commit outlives its client");
        }
    }

    /// Removes a closed session, and what it waits for.
    pub(super) fn remove_closed_session(&mut self, conn: ConnId, out: &mut Vec<SessionAction>) {
        self.change_turn_stage(conn, TurnEvent::Ended);
        let mut session = self.sessions.remove(&conn).expect("a session is forgotten once");
        self.waiters.end_wait(conn, &mut session.stage);
        self.total_memory_bytes -= session.counted_memory_bytes;
        assert!(session.is_closed, "session {conn} is open");
        self.release_room(conn, out);
        self.forget_client(conn);
        if session.may_hold_oids_on_master {
            self.notify_master(RequestToMaster::FreeSession { session: conn.0 }, out);
        }
    }
}
