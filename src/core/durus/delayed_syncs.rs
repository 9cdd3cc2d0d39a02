//! Delays the sync of a busy writer until the commits of other local sessions are decided.
//!
//! Stock Durus shows a commit as soon as it has the data. Here a commit first waits for the disks, and a transaction
//! that begins meanwhile must fail if it uses one of the commit's objects. So the sync of a client that has just
//! written, and has had a conflict recently, waits for the commits that change something in its cache.

use serde::{Deserialize, Serialize};

use super::node::SessionAction;
use super::session::{CommandAwaitingSeq, CommitInFlight, WaitState};
use super::sessions::{CommittedSeqWaiter, Sessions};
use crate::delays::{CONTENTION_MS, RESERVATION_WAIT_MS};
use crate::types::{ConnId, Now};

/// A sync considers at most this many requests, and skips commits with more objects than this.
const REQUESTS_MAX: usize = 32;
const OBJECTS_MAX: usize = 64;

/// Whether a client has written and had conflicts lately.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct RecentWrites {
    /// The client has begun a commit since its last sync.
    has_written: bool,
    last_conflict: Option<Now>,
}

/// A sync that waits for the commit of another session.
#[derive(Serialize, Deserialize)]
pub(super) struct DelayedSync {
    conn: ConnId,
    /// The request id of that commit.
    commit: u64,
    /// The sync begins at this time anyway, in microseconds of the monotonic clock.
    pub due_us: u64,
}

impl RecentWrites {
    pub fn on_commit(&mut self) {
        self.has_written = true;
    }

    pub fn on_conflict(&mut self, now: Now) {
        self.last_conflict = Some(now);
    }

    /// Records a sync. Returns whether the client is likely to write, and to conflict with other writers.
    pub fn on_sync(&mut self, now: Now) -> bool {
        std::mem::take(&mut self.has_written)
            && self.last_conflict.is_some_and(|at| now.since_ms(at) < CONTENTION_MS)
    }
}

impl Sessions {
    /// The commit with this request id, if it is neither refused nor visible here yet.
    fn undecided(&self, id: u64) -> Option<&CommitInFlight> {
        match &self.sessions.get(self.requests.get(&id)?)?.waiting {
            Some(WaitState::Commit(commit)) if commit.id == id => Some(commit),
            _ => None,
        }
        .filter(|commit| commit.seq.is_none_or(|seq| seq > self.log.last()))
    }

    /// Whether this request is a commit whose transaction is visible, so that only its acknowledgement is missing.
    pub fn is_stored(&self, id: u64) -> bool {
        let waiting =
            self.requests.get(&id).and_then(|conn| self.sessions.get(conn)?.waiting.as_ref());
        matches!(waiting, Some(WaitState::Commit(_))) && self.undecided(id).is_none()
    }

    /// The request id of the newest undecided commit that changes an object which this session's client has in its
    /// cache, or has just dropped from it.
    fn newest_rival(&self, conn: ConnId) -> Option<u64> {
        let session = &self.sessions[&conn];
        let is_rival = |commit: &&CommitInFlight| {
            let is_small =
                commit.records.len() <= OBJECTS_MAX && commit.bytes < self.large_commit_bytes;
            // A refused commit leaves the client's own unused oids in `read_set`. Nobody else can change those.
            is_small
                && commit.records.iter().any(|(oid, _)| {
                    (session.touched.contains(oid.0) || session.told_ahead.contains(oid.0))
                        && !session.pool.holds(*oid)
                })
        };
        let newest = self.requests.keys().rev().take(REQUESTS_MAX);
        newest.filter_map(|id| self.undecided(*id)).find(is_rival).map(|commit| commit.id)
    }

    /// Begins a sync once the commits that change something in the client's cache are decided.
    pub(super) fn sync_after_commits(
        &mut self,
        conn: ConnId,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        let Some(commit) = self.newest_rival(conn) else {
            return self.sync(conn, CommandAwaitingSeq::Sync, now, out);
        };
        self.wait(conn, WaitState::Sync(CommandAwaitingSeq::Sync), now);
        let due_us = now.mono_us + RESERVATION_WAIT_MS * 1000;
        self.delayed_syncs.push(DelayedSync { conn, commit, due_us });
    }

    pub(super) fn resume_delayed_syncs(&mut self, now: Now, out: &mut Vec<SessionAction>) {
        for sync in std::mem::take(&mut self.delayed_syncs) {
            if now.mono_us < sync.due_us && self.undecided(sync.commit).is_some() {
                self.delayed_syncs.push(sync);
            } else {
                self.ask_position(CommittedSeqWaiter::Command(sync.conn), out);
            }
        }
    }
}
