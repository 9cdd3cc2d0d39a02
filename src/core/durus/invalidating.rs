//! Passes changes to the sessions, and tells clients of them.
//!
//! Each node has one log of what became visible (`invalidations`), and each session a position in it. A client is told
//! of the changes since the last time when it syncs or commits. The objects that a pack removed are reported in the
//! same way. When all clients of this node have been told of them, the master is informed, because it may then reuse
//! their oids. Until then it reuses those that no client has in its cache (`still_cached`).

use std::ops::Bound;

use roaring::RoaringTreemap;

use super::invalidations::IDLE_BYTES_MAX;
use super::node::{SessionAction, UncommittedTail};
use super::requests::RequestToMaster;
use super::session::WaitState;
use super::sessions::Sessions;
use super::snapshots::Snapshot;
use super::still_cached::RemovedOidCacheScan;
use super::wire;
use crate::types::{CommitId, ConnId, Generation, Now, Oid, Seq};

/// Greatest number of invalid oids that a client is sent in one share of work: 512 KiB. Tests use less.
pub const INVALIDATIONS_AT_ONCE: usize = 64 << 10;

impl Sessions {
    /// Records that a transaction became visible on this node. Must be called for each transaction, in order, before
    /// [`Sessions::wake`] and before any other call.
    pub fn applied(&mut self, seq: Seq, oids: &[Oid], commit_id: CommitId) {
        let owner = self.owner_of(commit_id);
        self.log.push(seq, owner, oids, self.live > 0);
        if let Some(conn) = owner {
            let session = self.sessions.get_mut(&conn).expect("each request has a session");
            // The commit id comes from the master: a faulty one may name a request of this node that is not a commit.
            if let Some(WaitState::Commit(commit)) = &mut session.waiting {
                if let Some(answered_seq) = commit.seq.replace(seq) {
                    self.visible.remove(&(answered_seq, conn));
                }
                let may_answer = commit.said;
                session.on_own_commit(conn, &self.log, session.waiting_since);
                // If the client has gone, the session needs only the outcome, not the permission to answer.
                if may_answer || session.closed || mutant!(ShownIsTold) {
                    self.visible.insert((seq, conn))
                } else {
                    self.settling.insert((seq, conn))
                };
            }
        }
        self.bring_forward(oids.len());
    }

    /// Called after a transaction that changed `changed` objects. If the shared log is full, some sessions copy their
    /// unread part of the log, so that it can be trimmed.
    fn bring_forward(&mut self, changed: usize) {
        let (turns, after) = self.log.turns(changed, self.live);
        if turns == 0 {
            return;
        }
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let rest = self.sessions.range_mut((from, Bound::Unbounded));
        let mut live = rest.filter(|(_, session)| !session.closed);
        for _ in 0..turns {
            let Some((conn, session)) = live.next() else { return self.log.end_round() };
            self.log.bring_forward(*conn, &mut session.invalid);
            // A commit in progress may store objects that are not in `read_set` yet.
            let takes_part = session.waiting.is_some() || session.commit_base.is_some();
            self.log.bound(&mut session.invalid, takes_part, &session.touched, IDLE_BYTES_MAX);
        }
    }

    fn owner_of(&self, commit_id: CommitId) -> Option<ConnId> {
        let count = u64::from_be_bytes(commit_id.0[8..].try_into().expect("8 of 16 bytes"));
        if self.commit_id(count) != commit_id {
            return None;
        }
        self.requests.get(&count).copied()
    }

    /// Records that the visible seq has jumped to `to`, skipping transactions, because the node switched to another
    /// file.
    pub fn jumped(&mut self, to: Seq) {
        self.log.jump(to);
        for session in self.sessions.values_mut() {
            session.invalid.jumped(to);
        }
    }

    /// Records that the node has switched to `generation`, whose pack removed these objects.
    pub fn removed(
        &mut self,
        generation: Generation,
        oids: &RoaringTreemap,
        out: &mut Vec<SessionAction>,
    ) {
        self.log.remove(generation, oids);
        self.announce(out);
        self.survey = Some(RemovedOidCacheScan::default());
        self.continue_survey(out);
    }

    /// The newest generation up to which all sessions of this node have been told what packs removed.
    pub fn told_generation(&self) -> Generation {
        let oldest = self.generations.first_key_value();
        oldest.map_or(self.log.generation(), |(generation, _)| *generation)
    }

    /// Tells the client which objects have changed since it was last told: a count and the oids. If there are many, the
    /// rest is sent in later shares of work. `ahead` has further changes, for the answer to `C`.
    pub(super) fn tell(
        &mut self,
        conn: ConnId,
        ahead: Option<UncommittedTail>,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        let at_once = self.invalidations_at_once();
        let Some(session) = self.sessions.get_mut(&conn) else { return };
        let before = session.invalid.generation();
        let unloaded =
            session.invalid.tell_referenced(&self.log, &session.touched, &mut session.referenced);
        let mut changed = if session.invalid.missed_all() {
            // The client's own unused oids are left out. Nobody else can have changed them, but a refused commit has
            // put them into `read_set`, and the client may be using them for a new object.
            let read = &session.touched - session.pool.oids();
            session.invalid.tell(conn, &self.log, &read)
        } else {
            session.invalid.tell(conn, &self.log, &session.touched)
        };
        if !unloaded.is_empty() {
            changed |= unloaded - session.pool.oids();
        }
        session.told_ahead.clear();
        if let Some(ahead) = ahead {
            session.ahead_touches = !ahead.oids.is_disjoint(&session.touched);
            changed |= &ahead.oids;
            session.told_ahead = ahead.oids;
            session.commit_ahead = Some((ahead.epoch, ahead.seq));
        }
        session.snapshot = Some(Snapshot { seq: self.log.last(), taken: now });
        if !changed.is_disjoint(&session.touched) {
            // Without its turn, this commit might have been refused.
            if session.commit_base.is_some() && session.turn.is_some() {
                self.last_collision.note(now);
            }
            session.contention.on_cache_changed(self.last_collision, now);
        }
        if let Some(activity) = &mut self.activity {
            activity.on_told(conn, &changed, &session.touched);
        }
        session.attempts.on_told(&changed, &session.touched, session.commit_base.is_some());
        session.on_told(&changed);
        let after = session.invalid.generation();
        let first = wire::invalid_oids(&mut changed, at_once);
        session.send(conn, first, out);
        if !changed.is_empty() {
            session.waiting = Some(WaitState::Told(changed));
        }
        if before != after {
            self.leave_generation(before);
            *self.generations.entry(after).or_default() += 1;
            self.announce(out);
        }
    }

    fn invalidations_at_once(&self) -> usize {
        if !mutant!(ToldAllAtOnce) { self.invalidations_at_once } else { usize::MAX }
    }

    /// Sends the next part of the invalid oids. Changes since the first part are reported at the next sync.
    pub(super) fn continue_invalidations(
        &mut self,
        conn: ConnId,
        mut rest: RoaringTreemap,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        let at_once = self.invalidations_at_once();
        let session = self.sessions.get_mut(&conn).expect("an open session");
        session.send(conn, wire::more_oids(&mut rest, at_once), out);
        // If this answers `C`, the client has the complete answer only now.
        session.commit_told = now;
        if !rest.is_empty() {
            session.waiting = Some(WaitState::Told(rest));
        }
    }

    pub(super) fn leave_generation(&mut self, generation: Generation) {
        let count = self.generations.get_mut(&generation).expect("every open session is counted");
        *count -= 1;
        if *count == 0 {
            self.generations.remove(&generation);
        }
    }

    pub(super) fn announce(&mut self, out: &mut Vec<SessionAction>) {
        let generation = self.told_generation();
        if generation > self.announced {
            self.announced = generation;
            self.log.told(generation);
            self.notify_master(RequestToMaster::PackSeen(generation), out);
        }
    }
}
