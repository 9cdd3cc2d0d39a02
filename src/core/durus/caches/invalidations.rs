//! Keeps, for each session, the changes that its client has not been told of.
//!
//! **The log.** A commit must not cost work for every session. So it is recorded once, in a log that all sessions
//! share, and each session has a cursor into it. When a session needs to know (for a load or a sync), it reads the log
//! from its cursor into a set of its own. The log is bounded. When it is full, a round begins: all sessions are brought
//! forward to its present end, a few at each commit, so that no step takes long. Then this part of the log is dropped.
//!
//! **Packs.** The objects that a pack removed are one set, which all sessions share that have not reported it. It may
//! contain millions of oids; a client is told only of those that it has loaded, or to which its records refer.
//!
//! **Idle clients.** Any number of objects may change while a client is idle. Beyond a limit, its session keeps only
//! those that the client has loaded. The others go into one set for all sessions, and a load of one is answered as
//! invalid until the next sync. That sync reports those of them to which the client's records refer, because it may use
//! them without a load (`stateless`).
//!
//! **Own commits** are not reported to the session that made them.

use std::collections::VecDeque;
use std::sync::Arc;

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use crate::durus::sessions::saved::{SavedChangeLog, SavedInvalidations};
use crate::types::{ConnId, Generation, Oid, Seq};

/// The shared log is full at this many oids or transactions, and sessions are brought forward. Until they are, it can
/// grow by half, and by one more transaction of any size.
const LOG_OIDS_MAX: usize = 1 << 14;
const LOG_TRANSACTIONS_MAX: usize = 1 << 12;
/// What each transaction costs, in oids, in addition to its own oids.
const TRANSACTION_COST_IN_OIDS: usize = LOG_OIDS_MAX / LOG_TRANSACTIONS_MAX;

/// Limit for an idle session's set of changes that includes objects which its client cannot have in its cache. It holds
/// 16,000 oids if they are far apart.
pub(in crate::durus) const IDLE_INVALID_SET_BYTES_MAX: u64 = 32 << 10;

/// One transaction in the `ChangeLog`, with the objects that it has changed.
#[derive(Serialize, Deserialize)]
struct ChangeLogEntry {
    seq: Seq,
    /// The session of this node that made this commit.
    committer: Option<ConnId>,
    changed_oids: Arc<[Oid]>,
}

/// The recent transactions that became visible on this node.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::durus) struct ChangeLog {
    changes: VecDeque<ChangeLogEntry>,
    logged_oid_count: usize,
    last_visible_seq: Seq,
    trim_pass: Option<ChangeLogTrimPass>,
    /// Oids that idle sessions have dropped from their sets. Cleared when no session depends on it any more.
    idle_sessions_changed_oids: RoaringTreemap,
    /// Removed objects that some session has not reported yet; oldest first.
    pack_removals: VecDeque<PackRemovedOids>,
    generation: Generation,
}

#[derive(Serialize, Deserialize)]
struct PackRemovedOids {
    generation: Generation,
    oids: RoaringTreemap,
}

/// One pass (a *round*) in which every session reads the `ChangeLog` to its end, so that the log can be trimmed.
#[derive(Serialize, Deserialize)]
struct ChangeLogTrimPass {
    /// The changes that the sessions read in this round.
    first_seq: Seq,
    last_seq: Seq,
    changed_oids: RoaringTreemap,
    /// The last session that was brought forward; the order is that of their numbers.
    last_advanced_session: Option<ConnId>,
    /// Work that is due in this round, in pushed oids times sessions.
    work_due: usize,
    /// Some session depends on `ChangeLog::idle_sessions_changed_oids`.
    needs_idle_changed_oids: bool,
}

impl ChangeLog {
    pub fn new(applied: Seq, generation: Generation) -> ChangeLog {
        ChangeLog { last_visible_seq: applied, generation, ..ChangeLog::default() }
    }

    pub fn save(&self) -> SavedChangeLog {
        let removals = self.pack_removals.iter().map(|pack| (pack.generation, pack.oids.clone()));
        SavedChangeLog {
            last_visible_seq: self.last_visible_seq,
            generation: self.generation,
            idle_sessions_changed_oids: self.idle_sessions_changed_oids.clone(),
            pack_removals: removals.collect(),
        }
    }

    pub fn restore(saved: SavedChangeLog) -> ChangeLog {
        let removed = |(generation, oids)| PackRemovedOids { generation, oids };
        ChangeLog {
            idle_sessions_changed_oids: saved.idle_sessions_changed_oids,
            pack_removals: saved.pack_removals.into_iter().map(removed).collect(),
            ..ChangeLog::new(saved.last_visible_seq, saved.generation)
        }
    }

    pub fn last_seq(&self) -> Seq {
        self.last_visible_seq
    }

    pub fn generation(&self) -> Generation {
        self.generation
    }

    /// Adds one transaction. Without sessions, its oids are not kept.
    pub fn push(&mut self, seq: Seq, committer: Option<ConnId>, oids: &[Oid], has_sessions: bool) {
        let last = self.last_visible_seq;
        assert!(seq == last.next(), "transaction {seq} became visible after {last}");
        self.last_visible_seq = seq;
        if has_sessions && !oids.is_empty() && !mutant!(InvalidationLost) {
            self.logged_oid_count += oids.len();
            self.changes.push_back(ChangeLogEntry { seq, committer, changed_oids: oids.into() });
        }
    }

    /// Called after a `push` of `oids` oids. Returns how many sessions must be brought forward now, and the session
    /// after which to begin.
    pub fn take_due_trim_work(&mut self, oids: usize, sessions: usize) -> (usize, Option<ConnId>) {
        if self.trim_pass.is_none() && self.is_full() {
            self.begin_trim_pass();
        }
        let Some(round) = &mut self.trim_pass else { return (0, None) };
        round.work_due += (TRANSACTION_COST_IN_OIDS + oids) * sessions;
        let turns = round.work_due / (LOG_OIDS_MAX / 2);
        round.work_due %= LOG_OIDS_MAX / 2;
        (turns, round.last_advanced_session)
    }

    fn is_full(&self) -> bool {
        self.logged_oid_count >= LOG_OIDS_MAX || self.changes.len() >= LOG_TRANSACTIONS_MAX
    }

    fn begin_trim_pass(&mut self) {
        let Some(first) = self.changes.front() else { return };
        let mut changed_oids = RoaringTreemap::new();
        for change in &self.changes {
            changed_oids.extend(change.changed_oids.iter().map(|oid| oid.0));
        }
        self.trim_pass = Some(ChangeLogTrimPass {
            first_seq: first.seq,
            last_seq: self.last_visible_seq,
            changed_oids,
            last_advanced_session: None,
            work_due: 0,
            needs_idle_changed_oids: false,
        });
    }

    pub fn advance_session_cursor(&mut self, conn: ConnId, invalid: &mut SessionInvalidations) {
        let Some(mut round) = self.trim_pass.take() else { return };
        let first = round.first_seq;
        if invalid.log_read_up_to_seq < first && invalid.own_last_commit_seq < first {
            invalid.invalid_oids |= &round.changed_oids;
            invalid.log_read_up_to_seq = round.last_seq;
        } else {
            invalid.catch_up_with_log(conn, self);
        }
        round.last_advanced_session = Some(conn);
        self.trim_pass = Some(round);
    }

    /// To be called after `advance_session_cursor`. If the session is idle (`is_busy` is false, and it has loaded
    /// nothing since the last round), it keeps only what its client has `touched`, once its set exceeds `bytes_max`.
    pub fn shrink_idle_invalidations(
        &mut self,
        invalid: &mut SessionInvalidations,
        is_busy: bool,
        touched: &RoaringTreemap,
        bytes_max: u64,
    ) {
        let is_idle = !invalid.has_loaded_recently && !is_busy;
        invalid.has_loaded_recently = false;
        invalid.memory_bytes = invalid.invalid_oids.serialized_size() as u64;
        if is_idle && invalid.memory_bytes > bytes_max {
            if !invalid.invalid_oids.is_subset(&self.idle_sessions_changed_oids) {
                self.idle_sessions_changed_oids |= &invalid.invalid_oids;
            }
            invalid.invalid_oids &= touched;
            invalid.uses_idle_changed_oids = true;
            invalid.memory_bytes = invalid.invalid_oids.serialized_size() as u64;
        }
        if let Some(round) = &mut self.trim_pass {
            round.needs_idle_changed_oids |= invalid.uses_idle_changed_oids;
        }
    }

    /// Ends the round once all sessions have been brought forward, and drops the part of the log that it covered.
    pub fn end_trim_pass(&mut self) {
        let Some(round) = self.trim_pass.take() else { return };
        if !round.needs_idle_changed_oids {
            self.idle_sessions_changed_oids.clear();
        }
        let read = self.changes.partition_point(|change| change.seq <= round.last_seq);
        let read = self.changes.drain(..read);
        self.logged_oid_count -= read.map(|change| change.changed_oids.len()).sum::<usize>();
    }

    /// Clears the log when no session is left.
    pub fn clear(&mut self) {
        self.changes.clear();
        self.logged_oid_count = 0;
        self.trim_pass = None;
        self.idle_sessions_changed_oids.clear();
    }

    /// Moves the log to `to` without knowing the changes up to there.
    pub fn skip_to_seq(&mut self, to: Seq) {
        self.clear();
        self.last_visible_seq = to;
    }

    /// Records that this node's file is now of `generation`, whose pack has removed these objects.
    pub fn record_pack_removal(&mut self, generation: Generation, oids: &RoaringTreemap) {
        let current = self.generation;
        assert!(generation > current, "generation {generation} after {current}");
        self.generation = generation;
        if !oids.is_empty() {
            self.pack_removals.push_back(PackRemovedOids { generation, oids: oids.clone() });
        }
    }

    /// Drops the removals up to this generation, once all clients have been told of them.
    pub fn drop_reported_removals(&mut self, generation: Generation) {
        self.pack_removals.retain(|removal| removal.generation > generation);
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(in crate::durus) struct SessionInvalidations {
    /// The log was read up to this seq.
    log_read_up_to_seq: Seq,
    own_last_commit_seq: Seq,
    /// Changes read from the log since the client was last told.
    invalid_oids: RoaringTreemap,
    /// The client was told of the removals up to this generation.
    known_generation: Generation,
    /// Memory of `invalid_oids` when the session was last brought forward.
    memory_bytes: u64,
    /// The client has loaded something since the session was last brought forward.
    has_loaded_recently: bool,
    /// Objects in `ChangeLog::idle_sessions_changed_oids` that the client has not touched count as changed.
    uses_idle_changed_oids: bool,
    /// Any object may have changed.
    is_everything_invalid: bool,
}

impl SessionInvalidations {
    /// The state of a new session, which has read nothing so far.
    pub fn new(log: &ChangeLog) -> SessionInvalidations {
        SessionInvalidations {
            log_read_up_to_seq: log.last_visible_seq,
            known_generation: log.generation,
            ..Default::default()
        }
    }

    pub fn known_generation(&self) -> Generation {
        self.known_generation
    }

    pub fn save(&mut self, conn: ConnId, log: &ChangeLog) -> SavedInvalidations {
        if !mutant!(SavedWithoutChanges) {
            self.catch_up_with_log(conn, log);
        }
        SavedInvalidations {
            invalid_oids: self.invalid_oids.clone(),
            known_generation: self.known_generation,
            uses_idle_changed_oids: self.uses_idle_changed_oids,
            is_everything_invalid: self.is_everything_invalid,
        }
    }

    pub fn restore(saved: SavedInvalidations, log: &ChangeLog) -> SessionInvalidations {
        SessionInvalidations {
            invalid_oids: saved.invalid_oids,
            known_generation: saved.known_generation,
            uses_idle_changed_oids: saved.uses_idle_changed_oids,
            is_everything_invalid: saved.is_everything_invalid,
            ..SessionInvalidations::new(log)
        }
    }

    /// Starts over at `seq`, for a client that has read nothing yet and will not read anything older.
    pub fn start_at(&mut self, seq: Seq) {
        self.log_read_up_to_seq = self.log_read_up_to_seq.max(seq);
        self.invalid_oids.clear();
        self.memory_bytes = 0;
        self.uses_idle_changed_oids = false;
        self.is_everything_invalid = false;
    }

    pub fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    pub fn record_own_commit(&mut self, seq: Seq) {
        self.own_last_commit_seq = self.own_last_commit_seq.max(seq);
    }

    /// Marks these objects as invalid for this client, whatever the log says.
    pub fn mark_invalid(&mut self, oids: &[Oid]) {
        self.invalid_oids.extend(oids.iter().map(|oid| oid.0));
    }

    /// Drops the changes that these objects have had so far: the client need not be told of them.
    pub fn mark_valid(&mut self, conn: ConnId, oids: &RoaringTreemap, log: &ChangeLog) {
        self.catch_up_with_log(conn, log);
        self.invalid_oids -= oids;
    }

    /// Records that the client got these oids for new objects. Drops changes of the removed objects that had them.
    pub fn on_new_oids_granted(&mut self, conn: ConnId, oids: &[Oid], log: &ChangeLog) {
        if self.known_generation < log.generation {
            self.catch_up_with_log(conn, log);
            oids.iter().for_each(|oid| _ = self.invalid_oids.remove(oid.0));
        }
    }

    /// Records a gap in the log, after which everything that the client knows may be out of date.
    pub fn invalidate_everything(&mut self, to: Seq) {
        self.is_everything_invalid = true;
        self.log_read_up_to_seq = to;
    }

    /// Whether the client must be told that everything in its cache is invalid.
    pub fn is_everything_invalid(&self) -> bool {
        self.is_everything_invalid
    }

    fn catch_up_with_log(&mut self, conn: ConnId, log: &ChangeLog) {
        // If the session starts at a seq that is not visible yet, its cursor is ahead of the log.
        if self.log_read_up_to_seq >= log.last_visible_seq {
            return;
        }
        let from = log.changes.partition_point(|change| change.seq <= self.log_read_up_to_seq);
        for change in log.changes.range(from..) {
            if change.committer != Some(conn) {
                self.invalid_oids.extend(change.changed_oids.iter().map(|oid| oid.0));
            }
        }
        self.log_read_up_to_seq = log.last_visible_seq;
    }

    /// Whether a load of `oid` must be answered as invalid. `touched`: all that the client may have in its cache.
    pub fn check_load_is_invalid(
        &mut self,
        conn: ConnId,
        oid: Oid,
        touched: &RoaringTreemap,
        log: &ChangeLog,
    ) -> bool {
        self.catch_up_with_log(conn, log);
        self.has_loaded_recently = true;
        self.is_everything_invalid
            || self.uses_idle_changed_oids
                && !touched.contains(oid.0)
                && log.idle_sessions_changed_oids.contains(oid.0)
            || self.invalid_oids.contains(oid.0)
            || self.unreported_removals(log).any(|removal| removal.oids.contains(oid.0))
    }

    fn unreported_removals<'a>(
        &self,
        log: &'a ChangeLog,
    ) -> impl Iterator<Item = &'a PackRemovedOids> + use<'a> {
        let reported = self.known_generation;
        log.pack_removals.iter().filter(move |removal| removal.generation > reported)
    }

    /// Returns the objects in `referenced` that may have changed, and drops from `referenced` those that packs have
    /// removed. Call this before `take_invalidations`, which reports only `touched` objects after a gap, a pack or a
    /// long idle time.
    pub fn take_referenced_invalidations(
        &self,
        log: &ChangeLog,
        touched: &RoaringTreemap,
        referenced: &mut RoaringTreemap,
    ) -> RoaringTreemap {
        let mut changed = if self.is_everything_invalid {
            referenced.clone()
        } else if self.uses_idle_changed_oids {
            (&log.idle_sessions_changed_oids & &*referenced) - touched
        } else {
            RoaringTreemap::new()
        };
        for removal in self.unreported_removals(log) {
            let removed = &removal.oids & &*referenced;
            *referenced -= &removed;
            changed |= removed;
        }
        changed
    }

    /// Takes the oids that the client must be told of now, up to the end of the log. `touched`: all that it may have in
    /// its cache.
    pub fn take_invalidations(
        &mut self,
        conn: ConnId,
        log: &ChangeLog,
        touched: &RoaringTreemap,
    ) -> RoaringTreemap {
        self.catch_up_with_log(conn, log);
        for removal in self.unreported_removals(log) {
            if !mutant!(ToldWhatItNeverHad) {
                self.invalid_oids |= &removal.oids & touched;
            } else {
                self.invalid_oids |= &removal.oids;
            }
        }
        if self.is_everything_invalid {
            self.invalid_oids |= touched;
        }
        self.memory_bytes = 0;
        self.uses_idle_changed_oids = false;
        self.is_everything_invalid = false;
        self.known_generation = log.generation;
        std::mem::take(&mut self.invalid_oids)
    }
}

#[cfg(test)]
mod tests;
