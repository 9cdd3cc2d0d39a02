//! Decides when a client starves, and for how long it needs a turn.
//!
//! An *attempt* lasts from a sync to the outcome of the commit. It fails if a load is invalid, if the client aborts
//! because of changes that `C` tells it of, or if the master refuses the commit. A client that is slower than others
//! that change the same objects can fail for ever. So after some failures in a row, each further failure earns a turn
//! for the whole next attempt.
//!
//! No fixed time is long enough for every client on every machine. A turn lasts twice as long as the client's last
//! attempt in a turn took. So it grows until it is long enough, and a client that then idles or hangs delays others
//! only in proportion to the time that it really needs. A client that needs longer than the limits allow gets no long
//! turn, since others would wait for nothing. A client that has never begun a commit gets none at all.
//!
//! One thread may use several connections that compete. Then it waits in one of them for the turn of another, and its
//! attempts take longer the longer the turns are. The Python module names its threads, and then no such wait occurs
//! (`waiting_notice`). For other clients, two rules bound the growth:
//!
//! * An attempt is *overtaken* if a rival at this node gets a turn before the client has sent its data. The next turn
//!   is then the shortest one. The only exception is a failure of the rival that has starved longest. So slow rivals at
//!   one node get through one after the other, and only one has a growing turn.
//! * If a turn was twice as long as the attempt before and is too short again, the client *waits for itself*, unless
//!   it was making progress. It starts over, without a turn.

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::conflicts::{Conflicts, Width};
use super::retries::{Failure, RetryPattern};
use super::scope::TurnScope;
use crate::delays::{RESERVATION_MS, STARVING_MS, SYNC_AT_ONCE_MS};
use crate::durus::limits::Limits;
use crate::types::{Now, Oid};

/// A client starves after this many failures in a row. Fewer are common among equally fast clients, for which
/// turns would only lower the throughput.
pub(in crate::durus) const FAILURES_MAX: u32 = 8;
/// A turn is at most this many times as long as the one before. An attempt may be slow only because it has
/// waited for an election, or for the turn of another session. The third turn can have any length, so the turns that
/// are too short use only 1 s of the share.
const TURN_GROWTH_FACTOR_MAX: u64 = 32;

/// The recent transaction attempts of one session. They show whether its client starves and needs a turn.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::durus) struct StarvationTracker {
    has_ever_begun_commit: bool,
    /// How long the next turn lasts, if that is longer than `RESERVATION_MS`.
    next_turn_ms: u64,
    present: TransactionAttempt,
    failure_streak: FailureStreak,
    retries: RetryPattern,
}

/// What a sync means for the session's attempt turn.
#[derive(PartialEq, Eq)]
pub(super) enum TurnAtSync {
    /// A turn that the session has ends.
    None,
    Continues,
    /// A turn that the session has ends, and the next one is requested.
    Begins,
}

/// One attempt of a client to run and commit a transaction.
#[derive(Default, Serialize, Deserialize)]
struct TransactionAttempt {
    start_time: Now,
    /// What the attempt's turn covers, if it has one.
    turn: Option<TurnScope>,
    /// When the last sync was answered, if the client has neither loaded nor committed since.
    idle_since: Option<Now>,
    loaded_count: usize,
    /// The client has loaded an object over which it has had a conflict. So this is no other work between two attempts.
    has_loaded_contested: bool,
    /// The client has loaded in the second half of its turn, so it was not waiting for that turn's end.
    has_loaded_late: bool,
    miss: Option<Miss>,
    /// The answer to `C` has named objects that the client may have read.
    has_read_changed_objects: bool,
    has_failed: bool,
    has_sent_data: bool,
    /// A rival at this node has got a turn meanwhile.
    is_overtaken: bool,
    /// When the attempt was overtaken, no rival at this node had starved longer than this session.
    was_longest_starving: bool,
}

/// An object that the attempt's turn does not protect has changed.
#[derive(Clone, Copy, Serialize, Deserialize)]
enum Miss {
    /// If the attempt fails, then because of such an object. A turn of this width would have protected it.
    Certain(Width),
    /// That is the cause of a failure, unless the turn had expired.
    Possible,
}

impl TransactionAttempt {
    fn new(start_time: Now) -> TransactionAttempt {
        TransactionAttempt { start_time, ..TransactionAttempt::default() }
    }

    fn is_any_unprotected(&self, oids: &RoaringTreemap) -> bool {
        self.turn.as_ref().is_some_and(|turn| !turn.protects_all_of(oids))
    }
}

/// The failures since the last attempt that has succeeded.
#[derive(Default, Serialize, Deserialize)]
struct FailureStreak {
    failures: u32,
    /// The time of the first failure.
    first_failure_time: Now,
    last_failure_time: Now,
    /// The last failure in a turn that led to no longer or wider one, or else the first failure.
    unhelped_since: Now,
    conflicts: Conflicts,
    width: Width,
    /// If an invalid load has cut the last attempt in a turn short: how many objects it had loaded.
    cut_short_after: Option<usize>,
    /// The next turn is twice as long again, since the attempts so far do not show how long a whole one takes.
    is_turn_extended: bool,
    /// The turn is at least twice as long as the last attempt took.
    is_turn_doubled: bool,
}

impl StarvationTracker {
    fn is_starving(&self) -> bool {
        let FailureStreak { failures, first_failure_time, last_failure_time, .. } =
            self.failure_streak;
        (failures >= FAILURES_MAX || last_failure_time.since_ms(first_failure_time) >= STARVING_MS)
            && !mutant!(StarvingNotReserved)
    }

    /// The client's rank for the share. One that no turn helps must not keep the first place.
    pub(super) fn starved_ms(&self, now: Now) -> u64 {
        let FailureStreak { failures, unhelped_since, .. } = self.failure_streak;
        if failures > 0 { now.since_ms(unhelped_since) } else { 0 }
    }

    /// The time of the first failure in the streak. None if the client does not starve, or has begun no attempt within
    /// the longest turn.
    pub(super) fn starves_since_us(&self, limits: &Limits, now: Now) -> Option<u64> {
        let tries = now.since_ms(self.present.start_time) <= limits.turn_ms_max();
        (self.is_starving() && tries).then_some(self.failure_streak.first_failure_time.mono_us)
    }

    /// Whether this client has had conflicts over an object that `turn` protects.
    pub(super) fn is_rival_of(&self, turn: &TurnScope) -> bool {
        turn.protects_any_of(self.failure_streak.conflicts.likely_contested())
    }

    /// What the turn of the present attempt covers, if it has one.
    pub(super) fn turn(&self) -> Option<&TurnScope> {
        self.present.turn.as_ref()
    }

    /// How long the turn must last.
    pub(super) fn needed_turn_ms(&self) -> u64 {
        let needed_ms = self.next_turn_ms.max(RESERVATION_MS);
        if !mutant!(ReservationNeverGrows) { needed_ms } else { RESERVATION_MS }
    }

    /// How long the client's attempts are known to take.
    pub(super) fn least_turn_ms(&self) -> u64 {
        self.needed_turn_ms() / if self.failure_streak.is_turn_extended { 4 } else { 2 }
    }

    fn turn_width(&self) -> Width {
        self.failure_streak.width.max(if mutant!(TurnCoversCache) {
            Width::Cache
        } else {
            Width::Contested
        })
    }

    /// Whether the attempt has a turn, and its commit could still be refused over an object that it has not used.
    pub(super) fn leaves_cache_unprotected(&self, read_set: &RoaringTreemap) -> bool {
        self.present.is_any_unprotected(read_set)
    }

    /// Records that the session asks for a turn, and returns its scope. `read_set`: what the client may have read.
    pub(super) fn on_turn_requested(&mut self, read_set: &RoaringTreemap, now: Now) -> TurnScope {
        self.restart_attempt_clock(now);
        let scope = self.failure_streak.conflicts.scope(self.turn_width(), read_set);
        self.present.turn.insert(scope).clone()
    }

    /// Records that the session continues without the turn that it has asked for. If this attempt fails, the next turn
    /// is as wide and at least as long.
    pub(super) fn on_turn_missed(&mut self, now: Now) {
        self.present.turn = None;
        self.restart_attempt_clock(now);
    }

    /// Waiting for the turn is not part of the attempt.
    pub(super) fn restart_attempt_clock(&mut self, now: Now) {
        self.present.start_time = now;
        self.present.is_overtaken = false;
    }

    /// The client has sent `S`.
    pub(super) fn on_sync(&mut self, now: Now) -> TurnAtSync {
        let TransactionAttempt {
            idle_since, loaded_count, has_loaded_contested, has_failed, ..
        } = self.present;
        let has_turn = self.present.turn.is_some();
        let follows_at_once = idle_since.is_some_and(|at| now.since_ms(at) < SYNC_AT_ONCE_MS);
        self.retries.on_sync(follows_at_once);
        if follows_at_once && has_turn && !mutant!(RepeatedSyncEndsTurn) {
            return TurnAtSync::Continues;
        }
        self.present = TransactionAttempt::new(now);
        let has_succeeded = loaded_count > 0 && !has_failed;
        if has_succeeded && self.is_starving() && mutant!(StreakOutlivesSuccess) {
            return TurnAtSync::Begins;
        }
        if has_succeeded && has_loaded_contested || self.retries.has_given_up() {
            self.end_streak();
        } else if has_succeeded && has_turn {
            // If the attempt is still to come, `retries` learns from it that this turn came too early.
            self.failure_streak = FailureStreak::default();
        }
        let is_due = self.is_starving() && self.retries.is_attempt_beginning();
        if is_due { TurnAtSync::Begins } else { TurnAtSync::None }
    }

    pub fn on_load(&mut self, oids: &[Oid], now: Now) {
        self.present.idle_since = None;
        self.present.loaded_count += oids.len();
        if self.failure_streak.failures > 0 {
            self.present.has_loaded_contested |= self.failure_streak.conflicts.on_load(oids);
            // The master may end the turn a little earlier than this session thinks.
            let late_ms = self.needed_turn_ms() / 2..self.needed_turn_ms() / 8 * 7;
            self.present.has_loaded_late |=
                late_ms.contains(&now.since_ms(self.present.start_time));
        }
    }

    /// The client has sent `C`. Returns whether that begins an attempt which needs a turn: after a failure, a client of
    /// the storage interface may send its commit again without a sync.
    pub(super) fn on_commit_begun(&mut self) -> bool {
        self.has_ever_begun_commit = true;
        self.present.idle_since = None;
        self.present.has_read_changed_objects = false;
        self.present.has_failed = false;
        self.is_starving() && self.retries.has_just_failed()
    }

    /// The attempt has succeeded, or has failed for a cause against which no turn helps.
    pub fn end_streak(&mut self) {
        // The next streak begins with a narrow turn, which may miss an object again, and should then be short.
        if self.failure_streak.width != Width::Contested {
            self.next_turn_ms = 0;
        }
        self.present.turn = None;
        self.failure_streak = FailureStreak::default();
        self.retries = RetryPattern::default();
    }

    /// Whether the client may be waiting for another connection instead of finishing its attempt.
    pub(super) fn can_be_overtaken_by(&self, other: &TurnScope) -> bool {
        let is_rival = self.present.turn.as_ref().is_some_and(|turn| turn.competes_with(other));
        is_rival && !self.present.has_sent_data
    }

    /// Records that a rival has got a turn, or that the client's own thread has made the attempt fail.
    pub(super) fn on_overtaken(&mut self, was_longest_starving: bool) {
        self.present.is_overtaken = true;
        self.present.was_longest_starving = was_longest_starving;
    }

    /// Records that the client was told of changes, at a sync or in the answer to `C`.
    pub fn on_invalidations_sent(
        &mut self,
        invalid: &RoaringTreemap,
        read_set: &RoaringTreemap,
        commits: bool,
        now: Now,
    ) {
        self.present.idle_since = (!commits).then_some(now);
        if (commits || self.failure_streak.failures > 0) && !invalid.is_disjoint(read_set) {
            let changed = invalid & read_set;
            self.present.has_read_changed_objects = commits;
            self.present.miss = self.miss_among(&changed).filter(|_| commits);
            self.failure_streak.conflicts.add_changed(&changed);
        }
    }

    /// What it means for the turn that these objects of the client's cache have changed.
    fn miss_among(&self, changed: &RoaringTreemap) -> Option<Miss> {
        let turn = self.present.turn.as_ref()?;
        if self.turn_width() == Width::Contested {
            // Others change a warm cache all the time. A changed contested object explains the failure.
            (!turn.protects_any_of(changed)).then_some(Miss::Certain(Width::Cache))
        } else {
            (!turn.protects_all_of(changed)).then_some(Miss::Possible)
        }
    }

    pub fn on_invalid_load(&mut self, oid: Oid, limits: &Limits, now: Now) {
        if self.has_ever_begun_commit {
            let changed = RoaringTreemap::from([oid.0]);
            let miss = Miss::Certain(self.failure_streak.conflicts.width_for(oid));
            self.present.miss = self.present.is_any_unprotected(&changed).then_some(miss);
            self.add_contested_oids(&changed);
            self.on_attempt_failed(Failure::InvalidLoad, limits, now);
        }
    }

    /// Adds objects that the next turn must protect. If they are too many, that turn will miss some.
    pub fn add_contested_oids(&mut self, oids: &RoaringTreemap) {
        self.failure_streak.conflicts.add_contested(oids);
    }

    /// The client has sent no data after `C`.
    pub fn on_aborted(&mut self, limits: &Limits, now: Now) {
        if self.present.has_read_changed_objects {
            self.on_attempt_failed(Failure::Aborted, limits, now);
        } else {
            self.end_streak();
        }
    }

    /// The client has sent its data. If the master refuses it, the cause can be any object in `read_set`.
    pub fn on_commit_data(&mut self, read_set: &RoaringTreemap) {
        self.present.has_sent_data = true;
        self.present.miss = self.present.is_any_unprotected(read_set).then_some(Miss::Possible);
    }

    /// Records a failure: others have changed something that the attempt has read, or wants to read.
    pub fn on_attempt_failed(&mut self, failure: Failure, limits: &Limits, now: Now) {
        if self.present.has_failed {
            return;
        }
        let next = TransactionAttempt { has_failed: true, ..TransactionAttempt::new(now) };
        let failed = std::mem::replace(&mut self.present, next);
        self.retries.on_failure(failure);
        if self.failure_streak.failures == 0 {
            self.failure_streak.first_failure_time = now;
            self.failure_streak.unhelped_since = now;
        }
        self.failure_streak.failures = self.failure_streak.failures.saturating_add(1);
        self.failure_streak.last_failure_time = now;
        let took_ms = now.since_ms(failed.start_time);
        let (last_ms, last_width) = (self.needed_turn_ms(), self.turn_width());
        if failed.turn.is_some() && !mutant!(TurnNeverWidens) {
            self.failure_streak.width = self.next_width(failed.miss, took_ms);
        }
        if failed.is_overtaken && !failed.was_longest_starving {
            self.next_turn_ms = 0;
        } else if failed.turn.is_some() {
            self.grow_turn(&failed, failure, took_ms, limits);
        }
        if failed.turn.is_some()
            && self.needed_turn_ms() <= last_ms
            && self.turn_width() <= last_width
        {
            self.failure_streak.unhelped_since = now;
        }
    }

    fn next_width(&self, miss: Option<Miss>, took_ms: u64) -> Width {
        let width = self.turn_width();
        match miss {
            Some(Miss::Certain(needed)) if needed > width => needed,
            _ if took_ms >= self.needed_turn_ms() => width,
            Some(_) if width == Width::Contested => Width::Cache,
            Some(_) => Width::All,
            // If a turn over all objects has not helped, another one like it would not.
            None => width.min(Width::Cache),
        }
    }

    fn grow_turn(
        &mut self,
        failed: &TransactionAttempt,
        failure: Failure,
        took_ms: u64,
        limits: &Limits,
    ) {
        let is_cut_short = failure == Failure::InvalidLoad;
        let streak = &self.failure_streak;
        let has_got_further = streak
            .cut_short_after
            .is_some_and(|count| !is_cut_short || failed.loaded_count > count);
        let was_making_progress =
            (failed.has_loaded_late || has_got_further) && !mutant!(ProgressTakenForWaiting);
        let waits_for_itself =
            streak.is_turn_doubled && took_ms >= self.needed_turn_ms() && !was_making_progress;
        if waits_for_itself || took_ms > limits.turn_ms_max() {
            self.next_turn_ms = 0;
            self.failure_streak = FailureStreak::default();
            return;
        }
        let is_extended = is_cut_short && was_making_progress;
        let turn_ms = self.limited_turn_ms(took_ms * if is_extended { 4 } else { 2 }, limits);
        if turn_ms > self.next_turn_ms {
            self.next_turn_ms = turn_ms;
            self.failure_streak.is_turn_extended = is_extended;
        }
        self.failure_streak.is_turn_doubled = self.next_turn_ms >= 2 * took_ms;
        self.failure_streak.cut_short_after = is_cut_short.then_some(failed.loaded_count);
    }

    pub fn on_commit_stored(&mut self, limits: &Limits, now: Now) {
        self.next_turn_ms = if self.present.is_overtaken {
            0
        } else if self.present.turn.is_some() {
            self.limited_turn_ms(2 * now.since_ms(self.present.start_time), limits)
        } else {
            self.next_turn_ms / 2
        };
        self.present = TransactionAttempt::new(now);
        self.end_streak();
    }

    fn limited_turn_ms(&self, wanted_ms: u64, limits: &Limits) -> u64 {
        wanted_ms.min(TURN_GROWTH_FACTOR_MAX * self.needed_turn_ms()).min(limits.turn_ms_max())
    }
}

#[cfg(test)]
mod tests;
