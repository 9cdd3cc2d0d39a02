//! Passes changes to the sessions, and tells clients of them.
//!
//! Each node has one log of what became visible (`invalidations`), and each session a position in it. A client is told
//! of the changes since the last time when it syncs or commits. The objects that a pack removed are reported in the
//! same way. The master is told in which generation the oldest connection began, since it holds back the oids that
//! later packs have removed (`oids::removals`).

use std::ops::Bound;

use roaring::RoaringTreemap;

use super::invalidations::IDLE_INVALID_SET_BYTES_MAX;
use crate::durus::requests::RequestToMaster;
use crate::durus::sessions::Sessions;
use crate::durus::sessions::node::{SessionAction, UncommittedTail};
use crate::durus::sessions::session::Session;
use crate::durus::sessions::wait_state::WaitState;
use crate::durus::wire;
use crate::types::{CommitId, ConnId, Generation, Now, Oid, Seq};

/// Greatest number of invalid oids that a client is sent in one share of work: 512 KiB. Tests use less.
pub const INVALIDATIONS_AT_ONCE: usize = 64 << 10;

impl Sessions {
    /// Records that a transaction became visible on this node. Must be called for each transaction, in order, before
    /// [`Sessions::wake_waiters`] and before any other call.
    pub fn on_transaction_visible(&mut self, seq: Seq, oids: &[Oid], commit_id: CommitId) {
        let owner = self.session_of_commit(commit_id);
        self.change_log.push(seq, owner, oids, self.open_connection_count > 0);
        if let Some(conn) = owner {
            let session = self.sessions.get_mut(&conn).expect("each request has a session");
            // The commit id comes from the master: a faulty one may name a request of this node that is not a commit.
            if session.stage.commit().is_some() {
                session.on_own_commit(conn, &self.change_log, session.stage.since());
                self.waiters.update_commit(conn, &mut session.stage, |commit| {
                    commit.seq = Some(seq);
                    // If the client has gone, the session needs only the outcome, not the permission to answer.
                    commit.is_settled |= session.is_closed || mutant!(ShownIsTold);
                });
            }
        }
        self.advance_change_log_trim(oids.len());
    }

    /// Called after a transaction that changed `changed` objects. If the shared log is full, some sessions copy their
    /// unread part of the log, so that it can be trimmed.
    fn advance_change_log_trim(&mut self, changed: usize) {
        let (session_count, after) =
            self.change_log.take_due_trim_work(changed, self.open_connection_count);
        if session_count == 0 {
            return;
        }
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let rest = self.sessions.range_mut((from, Bound::Unbounded));
        let mut live = rest.filter(|(_, session)| !session.is_closed);
        for _ in 0..session_count {
            let Some((conn, session)) = live.next() else { return self.change_log.end_trim_pass() };
            self.change_log.advance_session_cursor(*conn, &mut session.invalid);
            // A commit in progress may store objects that are not in `read_set` yet.
            let is_busy = session.stage.is_waiting() || session.commit_base_seq.is_some();
            let Session { invalid, read_set, .. } = session;
            let bytes_max = IDLE_INVALID_SET_BYTES_MAX;
            self.change_log.shrink_idle_invalidations(invalid, is_busy, read_set, bytes_max);
        }
    }

    fn session_of_commit(&self, commit_id: CommitId) -> Option<ConnId> {
        self.waiters.session_of_request(commit_id.count_of(self.boot)?)
    }

    /// Records that the visible seq has jumped to `to`, skipping transactions, because the node switched to another
    /// file.
    pub fn on_visible_seq_jumped(&mut self, to: Seq) {
        self.change_log.skip_to_seq(to);
        for session in self.sessions.values_mut() {
            session.invalid.invalidate_everything(to);
        }
    }

    /// Records that the node has switched to `generation`, whose pack removed these objects.
    pub fn on_objects_packed_away(
        &mut self,
        generation: Generation,
        oids: &RoaringTreemap,
        out: &mut Vec<SessionAction>,
    ) {
        self.change_log.record_pack_removal(generation, oids);
        self.on_oldest_generations_changed(out);
    }

    /// The generation in which the oldest connection began, or in which the next one will.
    pub fn oldest_connection_generation(&self) -> Generation {
        let counts =
            if !mutant!(KeptOidReused) { &self.first_generations } else { &self.known_generations };
        counts.oldest().unwrap_or(self.change_log.generation())
    }

    /// Tells the client which objects have changed since it was last told: a count and the oids. If there are many, the
    /// rest is sent in later shares of work. `ahead` has further changes, for the answer to `C`.
    pub(in crate::durus) fn send_invalidations(
        &mut self,
        conn: ConnId,
        ahead: Option<UncommittedTail>,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        let at_once = self.invalidations_per_share();
        let Some(session) = self.sessions.get_mut(&conn) else { return };
        let log = &self.change_log;
        let Session { invalid, read_set, referenced, unused_oids, .. } = session;
        let before = invalid.known_generation();
        let unloaded = invalid.take_referenced_invalidations(log, read_set, referenced);
        let mut changed = if invalid.is_everything_invalid() {
            // The client's own unused oids are left out. Nobody else can have changed them, but a refused commit has
            // put them into `read_set`, and the client may be using them for a new object.
            invalid.take_invalidations(conn, log, &(&*read_set - unused_oids.oids()))
        } else {
            invalid.take_invalidations(conn, log, read_set)
        };
        if !unloaded.is_empty() {
            changed |= unloaded - unused_oids.oids();
        }
        session.reported_uncommitted_oids.clear();
        if let Some(ahead) = ahead {
            session.has_read_uncommitted_oids = !ahead.oids.is_disjoint(&session.read_set);
            changed |= &ahead.oids;
            session.reported_uncommitted_oids = ahead.oids;
            session.uncommitted_tip_seen = Some((ahead.epoch, ahead.seq));
        }
        session.take_snapshot(log, now);
        if !changed.is_disjoint(&session.read_set) {
            // Without its turn, this commit might have been refused.
            if session.commit_base_seq.is_some() && session.turn.request().is_some() {
                self.last_collision.record_collision(now);
            }
            session.contention.on_cache_invalidated(self.last_collision, now);
        }
        if let Some(activity) = &mut self.activity_counters {
            activity.on_invalidations_sent(conn, &changed, &session.read_set);
        }
        let commits = session.commit_base_seq.is_some();
        session.starvation.on_invalidations_sent(&changed, &session.read_set, commits, now);
        session.on_invalidations_sent(&changed);
        let after = session.invalid.known_generation();
        let first = wire::invalid_oids(&mut changed, at_once);
        session.send_with_position(conn, first, self.newest_transaction, out);
        if !changed.is_empty() {
            self.waiters.change_stage(
                conn,
                &mut session.stage,
                Some(WaitState::Invalidations(changed)),
            );
        }
        if before != after {
            self.known_generations.remove(before);
            self.known_generations.add(after);
            self.on_oldest_generations_changed(out);
        }
    }

    fn invalidations_per_share(&self) -> usize {
        if !mutant!(ToldAllAtOnce) { self.invalidations_per_share } else { usize::MAX }
    }

    /// Sends the next part of the invalid oids. Changes since the first part are reported at the next sync.
    pub(in crate::durus) fn send_more_invalidations(
        &mut self,
        conn: ConnId,
        mut rest: RoaringTreemap,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        let at_once = self.invalidations_per_share();
        let session = self.sessions.get_mut(&conn).expect("an open session");
        session.send(conn, wire::encode_more_oids(&mut rest, at_once), out);
        // If this answers `C`, the client has the complete answer only now.
        session.commit_data_awaited_since = now;
        if !rest.is_empty() {
            self.waiters.change_stage(
                conn,
                &mut session.stage,
                Some(WaitState::Invalidations(rest)),
            );
        }
    }

    /// Drops the removals that all clients were told of, and informs the master if older connections have ended.
    pub(in crate::durus) fn on_oldest_generations_changed(&mut self, out: &mut Vec<SessionAction>) {
        let known = self.known_generations.oldest().unwrap_or(self.change_log.generation());
        self.change_log.drop_reported_removals(known);
        let oldest = self.oldest_connection_generation();
        if oldest > self.reported_oldest_generation {
            self.reported_oldest_generation = oldest;
            self.notify_master(RequestToMaster::OldestConnection(oldest), out);
        }
    }
}
