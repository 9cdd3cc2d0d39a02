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

use super::saved::{SavedChangeLog, SavedInvalidations};
use crate::types::{ConnId, Generation, Oid, Seq};

/// The shared log is full at this many oids or transactions, and sessions are brought forward. Until they are, it can
/// grow by half, and by one more transaction of any size.
const LOG_OIDS_MAX: usize = 1 << 14;
const LOG_TRANSACTIONS_MAX: usize = 1 << 12;
/// What each transaction costs, in oids, in addition to its own oids.
const TRANSACTION_OIDS: usize = LOG_OIDS_MAX / LOG_TRANSACTIONS_MAX;

/// Limit for an idle session's set of changes that includes objects which its client cannot have in its cache. It holds
/// 16,000 oids if they are far apart.
pub(super) const IDLE_BYTES_MAX: u64 = 32 << 10;

/// One transaction in the `ChangeLog`, with the objects that it has changed.
#[derive(Serialize, Deserialize)]
struct ChangeLogEntry {
    seq: Seq,
    /// The session of this node that made this commit.
    owner: Option<ConnId>,
    oids: Arc<[Oid]>,
}

/// The recent transactions that became visible on this node.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct ChangeLog {
    changes: VecDeque<ChangeLogEntry>,
    oids: usize,
    last: Seq,
    round: Option<ChangeLogTrimPass>,
    /// Oids that idle sessions have dropped from their sets. Cleared when no session depends on it any more.
    dropped: RoaringTreemap,
    /// Removed objects that some session has not reported yet; oldest first.
    removals: VecDeque<PackRemovedOids>,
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
    first: Seq,
    upto: Seq,
    oids: RoaringTreemap,
    /// The last session that was brought forward; the order is that of their numbers.
    after: Option<ConnId>,
    /// Work that is due in this round, in pushed oids times sessions.
    due: usize,
    /// Some session depends on `ChangeLog::dropped`.
    dropped: bool,
}

impl ChangeLog {
    pub fn new(applied: Seq, generation: Generation) -> ChangeLog {
        ChangeLog { last: applied, generation, ..ChangeLog::default() }
    }

    pub fn save(&self) -> SavedChangeLog {
        let removals = self.removals.iter().map(|pack| (pack.generation, pack.oids.clone()));
        SavedChangeLog {
            last: self.last,
            generation: self.generation,
            dropped: self.dropped.clone(),
            removals: removals.collect(),
        }
    }

    pub fn restore(saved: SavedChangeLog) -> ChangeLog {
        let SavedChangeLog { last, generation, dropped, removals } = saved;
        let removals =
            removals.into_iter().map(|(generation, oids)| PackRemovedOids { generation, oids });
        ChangeLog { dropped, removals: removals.collect(), ..ChangeLog::new(last, generation) }
    }

    pub fn last(&self) -> Seq {
        self.last
    }

    pub fn generation(&self) -> Generation {
        self.generation
    }

    /// Adds one transaction. Without sessions, its oids are not kept.
    pub fn push(&mut self, seq: Seq, owner: Option<ConnId>, oids: &[Oid], has_sessions: bool) {
        let last = self.last;
        assert!(seq == last.next(), "transaction {seq} became visible after {last}");
        self.last = seq;
        if has_sessions && !oids.is_empty() && !mutant!(InvalidationLost) {
            self.oids += oids.len();
            self.changes.push_back(ChangeLogEntry { seq, owner, oids: oids.into() });
        }
    }

    /// Called after a `push` of `oids` oids. Returns how many sessions must be brought forward now, and the session
    /// after which to begin.
    pub fn turns(&mut self, oids: usize, sessions: usize) -> (usize, Option<ConnId>) {
        if self.round.is_none() && self.is_full() {
            self.begin_round();
        }
        let Some(round) = &mut self.round else { return (0, None) };
        round.due += (TRANSACTION_OIDS + oids) * sessions;
        let turns = round.due / (LOG_OIDS_MAX / 2);
        round.due %= LOG_OIDS_MAX / 2;
        (turns, round.after)
    }

    fn is_full(&self) -> bool {
        self.oids >= LOG_OIDS_MAX || self.changes.len() >= LOG_TRANSACTIONS_MAX
    }

    fn begin_round(&mut self) {
        let Some(first) = self.changes.front() else { return };
        let mut oids = RoaringTreemap::new();
        for change in &self.changes {
            oids.extend(change.oids.iter().map(|oid| oid.0));
        }
        let first = first.seq;
        let upto = self.last;
        let round = ChangeLogTrimPass { first, upto, oids, after: None, due: 0, dropped: false };
        self.round = Some(round);
    }

    pub fn bring_forward(&mut self, conn: ConnId, invalid: &mut SessionInvalidations) {
        let Some(mut round) = self.round.take() else { return };
        let first = round.first;
        if invalid.cursor < first && invalid.own < first {
            invalid.oids |= &round.oids;
            invalid.cursor = round.upto;
        } else {
            invalid.read(conn, self);
        }
        round.after = Some(conn);
        self.round = Some(round);
    }

    /// To be called after `bring_forward`. If the session is idle (`takes_part` is false, and it has loaded nothing
    /// since the last round), it keeps only what its client has `touched`, once its set is larger than `bytes_max`.
    pub fn bound(
        &mut self,
        invalid: &mut SessionInvalidations,
        takes_part: bool,
        touched: &RoaringTreemap,
        bytes_max: u64,
    ) {
        let is_idle = !invalid.asked && !takes_part;
        invalid.asked = false;
        invalid.bytes = invalid.oids.serialized_size() as u64;
        if is_idle && invalid.bytes > bytes_max {
            if !invalid.oids.is_subset(&self.dropped) {
                self.dropped |= &invalid.oids;
            }
            invalid.oids &= touched;
            invalid.dropped = true;
            invalid.bytes = invalid.oids.serialized_size() as u64;
        }
        if let Some(round) = &mut self.round {
            round.dropped |= invalid.dropped;
        }
    }

    /// Ends the round once all sessions have been brought forward, and drops the part of the log that it covered.
    pub fn end_round(&mut self) {
        let Some(round) = self.round.take() else { return };
        if !round.dropped {
            self.dropped.clear();
        }
        let read = self.changes.partition_point(|change| change.seq <= round.upto);
        let read = self.changes.drain(..read);
        self.oids -= read.map(|change| change.oids.len()).sum::<usize>();
    }

    /// Clears the log when no session is left.
    pub fn forget(&mut self) {
        self.changes.clear();
        self.oids = 0;
        self.round = None;
        self.dropped.clear();
    }

    /// Moves the log to `to` without knowing the changes up to there.
    pub fn jump(&mut self, to: Seq) {
        self.forget();
        self.last = to;
    }

    /// Records that this node's file is now of `generation`, whose pack has removed these objects.
    pub fn remove(&mut self, generation: Generation, oids: &RoaringTreemap) {
        let current = self.generation;
        assert!(generation > current, "generation {generation} after {current}");
        self.generation = generation;
        if !oids.is_empty() {
            self.removals.push_back(PackRemovedOids { generation, oids: oids.clone() });
        }
    }

    /// Drops the removals up to this generation, once all clients have been told of them.
    pub fn told(&mut self, generation: Generation) {
        self.removals.retain(|removal| removal.generation > generation);
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct SessionInvalidations {
    /// The log was read up to this seq.
    cursor: Seq,
    own: Seq,
    /// Changes read from the log since the client was last told.
    oids: RoaringTreemap,
    /// The client was told of the removals up to this generation.
    generation: Generation,
    /// Memory of `invalid_oids` when the session was last brought forward.
    bytes: u64,
    /// The client has loaded something since the session was last brought forward.
    asked: bool,
    /// Objects in `ChangeLog::dropped` that the client has not touched count as changed.
    dropped: bool,
    /// Any object may have changed.
    all: bool,
}

impl SessionInvalidations {
    /// The state of a new session, which has read nothing so far.
    pub fn new(log: &ChangeLog) -> SessionInvalidations {
        SessionInvalidations { cursor: log.last, generation: log.generation, ..Default::default() }
    }

    pub fn generation(&self) -> Generation {
        self.generation
    }

    pub fn save(&mut self, conn: ConnId, log: &ChangeLog) -> SavedInvalidations {
        if !mutant!(SavedWithoutChanges) {
            self.read(conn, log);
        }
        SavedInvalidations {
            oids: self.oids.clone(),
            generation: self.generation,
            dropped: self.dropped,
            all: self.all,
        }
    }

    pub fn restore(saved: SavedInvalidations, log: &ChangeLog) -> SessionInvalidations {
        let SavedInvalidations { oids, generation, dropped, all } = saved;
        SessionInvalidations { oids, generation, dropped, all, ..SessionInvalidations::new(log) }
    }

    /// Starts over at `seq`, for a client that has read nothing yet and will not read anything older.
    pub fn start_at(&mut self, seq: Seq) {
        self.cursor = self.cursor.max(seq);
        self.oids.clear();
        self.bytes = 0;
        self.dropped = false;
        self.all = false;
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn own_commit(&mut self, seq: Seq) {
        self.own = self.own.max(seq);
    }

    /// Marks these objects as invalid for this client, whatever the log says.
    pub fn add(&mut self, oids: &[Oid]) {
        self.oids.extend(oids.iter().map(|oid| oid.0));
    }

    /// Drops the changes that these objects have had so far: the client need not be told of them.
    pub fn remove(&mut self, conn: ConnId, oids: &RoaringTreemap, log: &ChangeLog) {
        self.read(conn, log);
        self.oids -= oids;
    }

    /// Records that the client got these oids for new objects. Drops changes of the removed objects that had them.
    pub fn given(&mut self, conn: ConnId, oids: &[Oid], log: &ChangeLog) {
        if self.generation < log.generation {
            self.read(conn, log);
            oids.iter().for_each(|oid| _ = self.oids.remove(oid.0));
        }
    }

    /// Those of `oids` that a pack may have removed since the client was last told.
    pub fn removed_among(&self, oids: &RoaringTreemap, log: &ChangeLog) -> RoaringTreemap {
        if self.all && self.generation < log.generation {
            return oids.clone();
        }
        let add = |found, removal: &PackRemovedOids| found | (oids & &removal.oids);
        self.removals(log).fold(RoaringTreemap::new(), add)
    }

    /// Records a gap in the log, after which everything that the client knows may be out of date.
    pub fn jumped(&mut self, to: Seq) {
        self.all = true;
        self.cursor = to;
    }

    /// Whether the client must be told that everything in its cache is invalid.
    pub fn missed_all(&self) -> bool {
        self.all
    }

    fn read(&mut self, conn: ConnId, log: &ChangeLog) {
        // If the session starts at a seq that is not visible yet, its cursor is ahead of the log.
        if self.cursor >= log.last {
            return;
        }
        let from = log.changes.partition_point(|change| change.seq <= self.cursor);
        for change in log.changes.range(from..) {
            if change.owner != Some(conn) {
                self.oids.extend(change.oids.iter().map(|oid| oid.0));
            }
        }
        self.cursor = log.last;
    }

    /// Whether a load of `oid` must be answered as invalid. `touched`: all that the client may have in its cache.
    pub fn contains(
        &mut self,
        conn: ConnId,
        oid: Oid,
        touched: &RoaringTreemap,
        log: &ChangeLog,
    ) -> bool {
        self.read(conn, log);
        self.asked = true;
        self.all
            || self.dropped && !touched.contains(oid.0) && log.dropped.contains(oid.0)
            || self.oids.contains(oid.0)
            || self.removals(log).any(|removal| removal.oids.contains(oid.0))
    }

    fn removals<'a>(
        &self,
        log: &'a ChangeLog,
    ) -> impl Iterator<Item = &'a PackRemovedOids> + use<'a> {
        let reported = self.generation;
        log.removals.iter().filter(move |removal| removal.generation > reported)
    }

    /// Returns the objects in `referenced` that may have changed, and drops from `referenced` those that packs have
    /// removed. Call this before `take_invalidations`, which reports only `touched` objects after a gap, a pack or a
    /// long idle time.
    pub fn tell_referenced(
        &self,
        log: &ChangeLog,
        touched: &RoaringTreemap,
        referenced: &mut RoaringTreemap,
    ) -> RoaringTreemap {
        let mut changed = if self.all {
            referenced.clone()
        } else if self.dropped {
            (&log.dropped & &*referenced) - touched
        } else {
            RoaringTreemap::new()
        };
        for removal in self.removals(log) {
            let removed = &removal.oids & &*referenced;
            *referenced -= &removed;
            changed |= removed;
        }
        changed
    }

    /// Takes the oids that the client must be told of now, up to the end of the log. `touched`: all that it may have in
    /// its cache.
    pub fn tell(
        &mut self,
        conn: ConnId,
        log: &ChangeLog,
        touched: &RoaringTreemap,
    ) -> RoaringTreemap {
        self.read(conn, log);
        for removal in self.removals(log) {
            if !mutant!(ToldWhatItNeverHad) {
                self.oids |= &removal.oids & touched;
            } else {
                self.oids |= &removal.oids;
            }
        }
        if self.all {
            self.oids |= touched;
        }
        self.bytes = 0;
        self.dropped = false;
        self.all = false;
        self.generation = log.generation;
        std::mem::take(&mut self.oids)
    }
}

#[cfg(test)]
mod tests;
