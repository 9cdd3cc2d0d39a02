//! One client connection, and what is known of its client. The module `sessions` says how they work.

use bytes::{Bytes, BytesMut};
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::close::CloseReason;
use super::node::SessionAction;
use super::stage::Stage;
use super::wait_state::WaitState;
use crate::durus::caches::invalidations::{ChangeLog, SessionInvalidations};
use crate::durus::caches::positions::PositionNotices;
use crate::durus::caches::stateless::has_none_as_state;
use crate::durus::limits::{Limits, ListenerPolicy};
use crate::durus::oids::unused::UnusedOids;
use crate::durus::reads::snapshots::Snapshot;
use crate::durus::turns::delayed_syncs::RecentWrites;
use crate::durus::turns::{
    ClientThread, Contention, SYNCS_BETWEEN_ATTEMPTS_MAX, StarvationTracker, TurnStage,
};
use crate::types::{ConnId, Epoch, Generation, Now, Oid, Seq};
use crate::{milestones, shelf};

/// The work done for a session in its present share.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::durus) struct WorkBudgetUsed {
    pub commands: usize,
    pub oids: usize,
    pub bytes: usize,
}

/// Limits of one share of work. Each oid may be a read of the disk.
pub const OIDS_PER_WORK_SHARE: usize = 256;
const COMMANDS_PER_WORK_SHARE: usize = OIDS_PER_WORK_SHARE;
const BYTES_PER_WORK_SHARE: usize = 4 << 20;
/// A session pauses while more than this many bytes of answers have not reached its client.
const UNSENT_BYTES_MAX: u64 = 4 << 20;

impl WorkBudgetUsed {
    pub fn is_exhausted(&self) -> bool {
        self.commands >= COMMANDS_PER_WORK_SHARE
            || self.oids >= OIDS_PER_WORK_SHARE
            || self.bytes >= BYTES_PER_WORK_SHARE
    }
}

/// The state of one client connection.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::durus) struct Session {
    pub listener_policy: ListenerPolicy,
    pub buffer: BytesMut,
    /// When the client last sent something, or the session last answered or continued.
    pub last_activity_time: Now,
    /// Bytes of the present command that have arrived, and since when.
    pub command_start_and_bytes: (Now, u64),
    /// The session's part of `Sessions::total_memory_bytes`.
    pub counted_memory_bytes: u64,
    pub stage: Stage,
    /// When the client was last told that a transfer makes progress.
    pub last_notice_time: Now,
    /// The load or sync that is not answered completely yet, and when it began.
    pub command_being_timed: Option<(milestones::DurusCommandKind, Now)>,
    /// `C` was answered as of this seq, and the client's data has not arrived yet.
    pub commit_base_seq: Option<Seq>,
    /// Epoch and seq of the newest uncommitted transaction that the client was told of in the answer to `C`.
    pub uncommitted_tip_seen: Option<(Epoch, Seq)>,
    /// The objects of those transactions. The client is told of them again, unless its commit is stored.
    pub reported_uncommitted_oids: RoaringTreemap,
    /// The uncommitted transactions up to `uncommitted_tip_seen` changed something that the client may have read.
    pub has_read_uncommitted_oids: bool,
    /// A transaction that made the last commit fail and may not be visible yet: the next sync waits for it.
    pub next_sync_awaits_seq: Seq,
    /// When the client's commit command (`C`) arrived, and how long it waited for its answer.
    pub commit_command_at: Now,
    pub commit_command_wait_us: u64,
    /// When `C` was answered.
    pub commit_data_awaited_since: Now,
    pub turn: TurnStage,
    pub contention: Contention,
    /// The thread that uses the connection, if the client has named it.
    pub thread: Option<ClientThread>,
    /// None before the first sync, and after a handover.
    pub snapshot: Option<Snapshot>,
    pub is_snapshot_loss_counted: bool,
    pub starvation: StarvationTracker,
    pub last_commit_lacked_space: bool,
    pub has_synced: bool,
    /// This node shows all that was committed when the present command arrived.
    pub is_command_confirmed: bool,
    /// The client has no object that the packs up to this generation have removed.
    pub first_generation: Generation,
    pub position_notices: PositionNotices,
    /// This many further syncs ask the master, even if local reads are allowed.
    pub master_syncs_left: u32,
    pub recent_writes: RecentWrites,
    pub invalid: SessionInvalidations,
    /// The objects that the client loaded, looked for or stored, without those that it was later told to be invalid.
    pub read_set: RoaringTreemap,
    /// The objects that the client may use without a load, also after it was told that they are invalid: those to which
    /// its records have referred, and the stateless ones among its records. They stay until a pack removes them.
    pub referenced: RoaringTreemap,
    /// Memory of `read_set` and `referenced` when it was last measured, and how many oids were added since.
    oid_sets_memory_bytes: u64,
    oids_added_since_measured: u64,
    /// Bytes that were sent to the client, and that it may not have received yet.
    pub undelivered_bytes: u64,
    /// The value of `undelivered_bytes` when the shell was asked to report that the client has received everything.
    pub draining: Option<u64>,
    /// Work in the present share; empty between shares.
    pub work_budget_used: WorkBudgetUsed,
    /// The shell was asked not to read from the client for now.
    pub is_reading_paused: bool,
    /// The session is in `Sessions::work_queue`.
    pub is_queued_for_work: bool,
    /// The client has sent `V`.
    pub has_sent_version: bool,
    /// The client has sent a command before the previous one was answered.
    pub is_pipelining: bool,
    /// Oids that the session was given and has not used.
    pub unused_oids: UnusedOids,
    /// Oids in `unused_oids` that belong to others, according to the master. A commit in progress may show that they do
    /// not.
    pub revoked_oids: Vec<Oid>,
    /// The session may hold oids on the master, which must be told when it ends.
    pub may_hold_oids_on_master: bool,
    /// The client has closed its sending side. It may still read.
    pub has_input_ended: bool,
    /// The connection is closed, but the outcome of a commit is not known yet.
    pub is_closed: bool,
}

/// The next transaction after a conflict sees the newest state, whichever of the following syncs begins it.
pub(super) const STRICT_SYNCS_AFTER_CONFLICT: u32 = SYNCS_BETWEEN_ATTEMPTS_MAX;
/// How many oids are added to `read_set` and `referenced` before their memory is measured again.
const OIDS_BETWEEN_MEASUREMENTS: u64 = 1 << 16;

impl Session {
    pub fn new(listener_policy: ListenerPolicy, now: Now, log: &ChangeLog) -> Session {
        Session {
            listener_policy,
            last_activity_time: now,
            command_start_and_bytes: (now, 0),
            last_notice_time: now,
            commit_data_awaited_since: now,
            master_syncs_left: 1,
            first_generation: log.generation(),
            invalid: SessionInvalidations::new(log),
            ..Session::default()
        }
    }

    /// Records that the client may have this object in its cache from now on.
    pub fn add_to_read_set(&mut self, oid: Oid) {
        self.oids_added_since_measured += u64::from(self.read_set.insert(oid.0));
        if self.oids_added_since_measured >= OIDS_BETWEEN_MEASUREMENTS {
            self.measure_oid_sets_memory();
        }
    }

    /// Records the references in a record that the client loads or stores. `add_to_read_set` must follow.
    pub fn record_referenced_oids(&mut self, oid: Oid, record: &[u8]) {
        if mutant!(ReferencedNotTold) {
            return;
        }
        let own = has_none_as_state(record).then_some(oid);
        for oid in shelf::refs(record).into_iter().flatten().chain(own) {
            self.oids_added_since_measured += u64::from(self.referenced.insert(oid.0));
        }
    }

    /// The client was told that these objects are invalid. It drops them from its cache, or aborts its transaction if
    /// it has used one of them in it. So they count as read only when it loads them again.
    pub fn on_invalidations_sent(&mut self, invalid: &RoaringTreemap) {
        if !invalid.is_empty() {
            self.read_set -= invalid;
            if self.oid_sets_memory_bytes > 0 {
                self.measure_oid_sets_memory();
            }
        }
    }

    fn measure_oid_sets_memory(&mut self) {
        self.oids_added_since_measured = 0;
        self.oid_sets_memory_bytes =
            (self.read_set.serialized_size() + self.referenced.serialized_size()) as u64;
    }

    /// Records a conflict: a load was invalid, or a commit was aborted or refused.
    pub fn on_conflict(&mut self, now: Now) {
        self.master_syncs_left = STRICT_SYNCS_AFTER_CONFLICT;
        self.recent_writes.on_conflict(now);
    }

    /// Records that the session's commit has just become visible, as the newest transaction of `log`.
    pub fn on_own_commit(&mut self, conn: ConnId, log: &ChangeLog, now: Now) {
        self.invalid.record_own_commit(log.last_seq());
        // The client has dropped these objects and loaded nothing since, so it may load their present state.
        let reported = std::mem::take(&mut self.reported_uncommitted_oids);
        if !reported.is_empty() {
            self.invalid.mark_valid(conn, &reported, log);
        }
        if !mutant!(SnapshotBeforeOwnCommit) {
            self.take_snapshot(log, now);
        }
    }

    /// Records that the client's cache belongs to the newest state of `log`.
    pub fn take_snapshot(&mut self, log: &ChangeLog, now: Now) {
        self.snapshot = Some(Snapshot { seq: log.last_seq(), taken_at: now });
        self.is_snapshot_loss_counted = false;
    }

    /// When the data of the commit arrived, less the time for which `C` has waited for its answer.
    pub fn commit_timed_since(&self) -> Now {
        let Now { mono_us, wall_us } = self.stage.since();
        let [mono_us, wall_us] =
            [mono_us, wall_us].map(|us| us.saturating_sub(self.commit_command_wait_us));
        Now { mono_us, wall_us }
    }

    /// All that the client may have read; None if it is longer than `bytes_max` when encoded.
    pub fn read_set_if_small(&self, bytes_max: usize) -> Option<RoaringTreemap> {
        (self.read_set.serialized_size() <= bytes_max).then(|| self.read_set.clone())
    }

    /// Whether the client behaves like a stock client, which stops reading a bulk load at its first failure.
    pub fn is_stock_client(&self) -> bool {
        self.has_sent_version && !self.is_pipelining
    }

    /// Whether a command waits for a transaction that may never be committed.
    pub fn awaits_uncommitted(&self) -> bool {
        matches!(self.stage.wait(), Some(WaitState::Visible { fallback_seq: Some(_), .. }))
    }

    pub fn awaits_room(&self) -> bool {
        matches!(self.stage.wait(), Some(WaitState::Room))
    }

    /// Whether the session only waits for its next share of work.
    pub fn is_waiting_for_work_share(&self) -> bool {
        use WaitState::{Bulk, Commands, Invalidations};
        matches!(self.stage.wait(), Some(Bulk(_) | Invalidations(_) | Commands))
    }

    /// Whether the session waits for this node: for its next share of work or for the disk.
    pub fn awaits_work_share_or_disk(&self) -> bool {
        self.is_waiting_for_work_share()
            || matches!(self.stage.wait(), Some(WaitState::Prefetch(_)))
    }

    pub fn send(&mut self, conn: ConnId, bytes: Bytes, out: &mut Vec<SessionAction>) {
        self.count_sent_bytes(bytes.len());
        out.push(SessionAction::Send { conn, bytes });
    }

    /// Counts bytes that are sent in this step.
    pub fn count_sent_bytes(&mut self, bytes: usize) {
        self.undelivered_bytes += bytes as u64;
        self.work_budget_used.bytes += bytes;
    }

    fn unprocessed_input_bytes(&self) -> u64 {
        self.buffer.len() as u64 + self.stage.commit().map_or(0, |commit| commit.data_bytes)
    }

    /// Restarts the time limit for the client's next input, after the session has answered or continued.
    pub fn restart_input_timeout(&mut self, now: Now) {
        self.last_activity_time = now;
        self.command_start_and_bytes = (now, 0);
    }

    /// Memory for the objects that the client may have read, and for the changes that it has not been told of.
    fn oid_tracking_bytes(&self) -> u64 {
        self.oid_sets_memory_bytes + self.invalid.memory_bytes()
    }

    /// Whether the session must pause until the client has received its answers. `session_bytes_max` must leave space
    /// for one more record.
    pub fn must_pause_for_output(&self, limits: &Limits) -> bool {
        if mutant!(AnswersPileUp) {
            return false;
        }
        let held =
            self.unprocessed_input_bytes() + self.undelivered_bytes + self.oid_tracking_bytes();
        self.undelivered_bytes > UNSENT_BYTES_MAX
            || self.undelivered_bytes > 0
                && held + limits.record_bytes_max > limits.session_bytes_max
    }

    /// Since when the session has been waiting for the rest of the present command.
    pub fn awaiting_input_since(&self) -> Now {
        let (since, _) = self.command_start_and_bytes;
        let is_earlier = since.mono_us < self.last_activity_time.mono_us;
        if is_earlier && !self.buffer.is_empty() { since } else { self.last_activity_time }
    }

    /// Updates this session's part of `all`, the memory of all sessions.
    pub fn update_memory_total(&mut self, all: &mut u64) {
        *all -= self.counted_memory_bytes;
        self.counted_memory_bytes = self.buffer.len() as u64 + self.oid_tracking_bytes();
        *all += self.counted_memory_bytes;
    }

    /// Checks `session_bytes_max`. `unsent`: the bytes of answers to count; the client may have received some of them
    /// already.
    pub fn check_memory_limit(&self, unsent: u64, limits: &Limits) -> Result<(), CloseReason> {
        let sent = self.unprocessed_input_bytes();
        let known = self.oid_tracking_bytes();
        if sent + unsent + known <= limits.session_bytes_max {
            return Ok(());
        }
        let what = format!(
            "{sent} bytes from the client, {unsent} of answers, {known} for oids it may have read or must be told"
        );
        Err(CloseReason::limit_exceeded("session_bytes_max", limits.session_bytes_max, what))
    }
}
