//! Delays the sync of a busy writer until the commits of other local sessions are decided.
//!
//! Stock Durus shows a commit as soon as it has the data. Here a commit first waits for the disks, and a transaction
//! that begins meanwhile must fail if it uses one of the commit's objects. So the sync of a client that has just
//! written, and has had a conflict recently, waits for the commits that change something in its cache.

use serde::{Deserialize, Serialize};

use crate::delays::{COMMIT_TURN_WAIT_MS, CONTENTION_MS};
use crate::durus::sessions::Sessions;
use crate::durus::sessions::node::SessionAction;
use crate::durus::sessions::sync_rounds::CommittedSeqWaiter;
use crate::durus::sessions::wait_state::{CommandAwaitingSeq, CommitInFlight, WaitState};
use crate::types::{ConnId, Now, Oid};

/// A sync considers at most this many requests, and skips commits with more objects than this.
const INSPECTED_REQUESTS_MAX: usize = 32;
const AWAITED_COMMIT_OBJECTS_MAX: usize = 64;
/// No sync waits for the commit of another client that has this many bytes.
pub const LARGE_COMMIT_BYTES: u64 = 1 << 20;

/// Whether a client has written and had conflicts lately.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::durus) struct RecentWrites {
    /// The client has begun a commit since its last sync.
    has_written_since_sync: bool,
    last_conflict_time: Option<Now>,
}

/// A sync that waits for the commit of another session.
#[derive(Serialize, Deserialize)]
pub(in crate::durus) struct DelayedSync {
    pub conn: ConnId,
    commit_request_id: u64,
    /// The sync begins at this time anyway, in microseconds of the monotonic clock.
    pub due_us: u64,
}

impl RecentWrites {
    pub fn on_commit(&mut self) {
        self.has_written_since_sync = true;
    }

    pub fn on_conflict(&mut self, now: Now) {
        self.last_conflict_time = Some(now);
    }

    /// Records a sync. Returns whether the client is likely to write, and to conflict with other writers.
    pub fn take_is_busy_writer(&mut self, now: Now) -> bool {
        std::mem::take(&mut self.has_written_since_sync)
            && self.last_conflict_time.is_some_and(|at| now.since_ms(at) < CONTENTION_MS)
    }
}

impl Sessions {
    /// The commit with this request id, if it is neither refused nor visible here yet.
    fn undecided(&self, id: u64) -> Option<&CommitInFlight> {
        let commit = self.awaited_commit(id)?;
        commit.seq.is_none_or(|seq| seq > self.change_log.last_seq()).then_some(commit)
    }

    /// The commit that the session of this request waits for.
    fn awaited_commit(&self, id: u64) -> Option<&CommitInFlight> {
        self.sessions[&self.waiters.session_of_request(id)?].stage.commit()
    }

    /// Whether this request is a commit whose transaction is visible, so that only its acknowledgement is missing.
    pub fn is_commit_visible(&self, id: u64) -> bool {
        self.awaited_commit(id).is_some() && self.undecided(id).is_none()
    }

    /// The request id of the newest undecided commit that changes an object which this session's client has in its
    /// cache, or has just dropped from it.
    fn newest_conflicting_commit(&self, conn: ConnId) -> Option<u64> {
        let session = &self.sessions[&conn];
        let is_cached = |oid: Oid| {
            let is_known = session.read_set.contains(oid.0)
                || session.reported_uncommitted_oids.contains(oid.0);
            // A refused commit leaves the client's own unused oids in `read_set`. Nobody else can change those.
            is_known && !session.unused_oids.contains(oid)
        };
        let is_rival = |commit: &&CommitInFlight| {
            let is_small = commit.records.len() <= AWAITED_COMMIT_OBJECTS_MAX
                && commit.data_bytes < self.large_commit_threshold_bytes;
            is_small && commit.records.iter().any(|(oid, _)| is_cached(*oid))
        };
        let newest = self.waiters.newest_request_ids().take(INSPECTED_REQUESTS_MAX);
        newest.filter_map(|id| self.undecided(id)).find(is_rival).map(|commit| commit.request_id)
    }

    /// Begins a sync once the commits that change something in the client's cache are decided.
    pub(super) fn sync_after_pending_commits(
        &mut self,
        conn: ConnId,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        let Some(commit_request_id) = self.newest_conflicting_commit(conn) else {
            return self.begin_sync(conn, CommandAwaitingSeq::Sync, now, out);
        };
        self.set_wait_state(conn, WaitState::Sync(CommandAwaitingSeq::Sync), now);
        let due_us = now.mono_us + COMMIT_TURN_WAIT_MS * 1000;
        self.delayed_syncs.push(DelayedSync { conn, commit_request_id, due_us });
    }

    pub(in crate::durus) fn resume_delayed_syncs(
        &mut self,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        for sync in std::mem::take(&mut self.delayed_syncs) {
            if now.mono_us < sync.due_us && self.undecided(sync.commit_request_id).is_some() {
                self.delayed_syncs.push(sync);
            } else {
                self.request_committed_seq(CommittedSeqWaiter::Command(sync.conn), out);
            }
        }
    }
}
