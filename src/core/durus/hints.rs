//! Tells a client that begins a commit what the undecided commits of other local sessions will change.
//!
//! The master knows only what a client may have in its cache, and refuses its commit if any of that has just changed.
//! The client knows which objects its transaction has really used. So the answer to `C` also names the objects of
//! commits that are still on their way. If the client has used one of them, it aborts. Otherwise it drops them from its
//! cache, and they no longer count as read. The master checks the commit as always, so a wrong hint costs at most one
//! conflict.
//!
//! A snapshot does not include undecided commits, so a transaction that uses one of their objects must fail. Therefore
//! the sync of a client that has just written, and has had a conflict recently, waits until those commits are decided.

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::invalidations::{ChangeLog, SessionInvalidations};
use super::node::SessionAction;
use super::session::{CommandAwaitingSeq, CommitInFlight, WaitState};
use super::sessions::{CommittedSeqWaiter, Sessions};
use crate::delays::{CONTENTION_MS, RESERVATION_WAIT_MS};
use crate::types::{ConnId, Now, Oid};

/// The hints in one answer to `C` come from at most this many requests. Commits with too many objects are skipped.
const REQUESTS_MAX: usize = 32;
const OBJECTS_MAX: usize = 64;

/// What one session's client was told, and how its commits have gone.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct SessionConflictHints {
    /// The objects that the last answer to `C` has named in advance.
    oids: RoaringTreemap,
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

impl SessionConflictHints {
    pub fn oids(&self) -> &RoaringTreemap {
        &self.oids
    }

    /// The session's commit has just become visible. The client has loaded nothing since it dropped the hinted objects,
    /// and the master has found the rest of its cache unchanged. So it may load their present state without a sync.
    pub fn on_stored(&mut self, conn: ConnId, invalid: &mut SessionInvalidations, log: &ChangeLog) {
        let oids = std::mem::take(&mut self.oids);
        if !oids.is_empty() {
            invalid.remove(conn, &oids, log);
        }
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

    /// The objects that undecided commits change, and that this session's client has in its cache or has just dropped
    /// for a hint. Each comes with the request id of its commit, the newest commit first.
    fn undecided_changes(&self, conn: ConnId) -> impl Iterator<Item = (u64, Oid)> {
        let session = &self.sessions[&conn];
        let commits =
            self.requests.keys().rev().take(REQUESTS_MAX).filter_map(|id| self.undecided(*id));
        let small = commits.filter(|commit| {
            commit.records.len() <= OBJECTS_MAX && commit.bytes < self.large_commit_bytes
        });
        let changes =
            small.flat_map(|commit| commit.records.iter().map(|(oid, _)| (commit.id, *oid)));
        // A refused commit leaves the client's own unused oids in `touched`. Nobody else can change those.
        changes.filter(|(_, oid)| {
            (session.touched.contains(oid.0) || session.hints.oids.contains(oid.0))
                && !session.pool.holds(*oid)
        })
    }

    /// Collects the hints for a session whose `C` is about to be answered.
    pub(super) fn find_hints(&mut self, conn: ConnId) {
        let mut oids = RoaringTreemap::new();
        // With a reservation, the commits that are on their way wait for this one.
        if self.sessions[&conn].reservation.is_none() {
            oids.extend(self.undecided_changes(conn).map(|(_, oid)| oid.0));
        }
        let hints = &mut self.sessions.get_mut(&conn).expect("an open session").hints;
        (hints.oids, hints.has_written) = (oids, true);
    }

    /// Begins a sync once the commits that change something in the client's cache are decided.
    pub(super) fn sync_after_commits(
        &mut self,
        conn: ConnId,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        let Some((commit, _)) = self.undecided_changes(conn).next() else {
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
