//! Decides when a client starves, and for how long it needs a turn.
//!
//! An *attempt* lasts from a sync to the outcome of the commit. It fails if a load is invalid, if the client aborts
//! because of changes that `C` tells it of, or if the master refuses the commit. A client that is slower than others
//! that change the same objects can fail for ever. So after some failures in a row its session takes a turn for each
//! whole attempt, beginning at the sync.
//!
//! No fixed time is long enough for every client on every machine. A turn lasts twice as long as the client's last
//! attempt in a turn took. So it grows until it is long enough, and a client that then idles or hangs delays others
//! only in proportion to the time that it really needs. A client that needs longer than the limits allow gets no long
//! turn, since others would wait for nothing. A client that has never begun a commit gets none at all.
//!
//! One thread may use several connections that compete. Then it waits in one of them for the turn of another, and its
//! attempts take longer the longer the turns are. The Python module names its threads, and then no such wait occurs
//! (`waiting_notice`). For other clients, two rules bound the growth for commits that are not large:
//!
//! * An attempt is *overtaken* if another session of this node gets a turn before the client has sent its data. The
//!   next turn is then the shortest one. The only exception is a failure of the session that has starved longest. So
//!   slow clients of one node get through one after the other, and only one has a growing turn.
//! * If a turn was twice as long as the attempt before and is too short again, the client *waits for itself*. It starts
//!   over, without a turn.

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use crate::delays::{RESERVATION_MS, STARVING_MS};
use crate::durus::limits::Limits;
use crate::types::{Now, Oid};

/// A client starves after this many failures in a row. Fewer are common among equally fast clients, for which
/// turns would only lower the throughput.
pub(in crate::durus) const FAILURES_MAX: u32 = 8;
/// A client whose last commit had this many bytes starves after one failure, since each attempt costs much.
pub const LARGE_COMMIT_BYTES: u64 = 1 << 20;
/// Applications sync more than once between two attempts. A client that syncs more often than this has given up.
pub(in crate::durus) const SYNCS_BETWEEN_ATTEMPTS_MAX: u32 = 4;
/// A turn is at most this many times as long as the one before. An attempt may be slow only because it has
/// waited for an election, or for the turn of another session.
const TURN_GROWTH_FACTOR_MAX: u64 = 8;
/// Replaces `TURN_GROWTH_FACTOR_MAX` after a large commit, which should not be sent in vain several times.
const LARGE_COMMIT_TURN_GROWTH_MAX: u64 = 64;

/// Greatest size of a set of objects that a turn protects: at least 400,000 oids. Of a larger cache, the turn protects
/// only the objects that others have changed during the failed attempts.
const PROTECTED_SET_BYTES_MAX: usize = 1 << 20;

/// The recent transaction attempts of one session. They show whether its client starves and needs a turn.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::durus) struct StarvationTracker {
    has_ever_begun_commit: bool,
    is_last_commit_large: bool,
    /// How long the next turn lasts, if that is longer than `RESERVATION_MS`.
    next_turn_ms: u64,
    present: TransactionAttempt,
    failure_streak: FailureStreak,
}

/// One attempt of a client to run and commit a transaction.
#[derive(Default, Serialize, Deserialize)]
struct TransactionAttempt {
    start_time: Now,
    has_turn: bool,
    /// The answer to `C` has named objects that the client may have read.
    has_read_changed_objects: bool,
    has_failed: bool,
    has_sent_data: bool,
    /// Another session of this node has got a turn meanwhile.
    is_overtaken: bool,
    /// When the attempt was overtaken, no session of this node had starved longer than this session.
    was_longest_starving: bool,
}

impl TransactionAttempt {
    fn new(start_time: Now) -> TransactionAttempt {
        TransactionAttempt { start_time, ..TransactionAttempt::default() }
    }
}

/// The failures since the last stored commit.
#[derive(Default, Serialize, Deserialize)]
struct FailureStreak {
    failures: u32,
    /// The time of the first failure.
    first_failure_time: Now,
    last_failure_time: Now,
    syncs_since_failure: u32,
    /// Objects that others have changed, and that the client will load again.
    contested_oids: RoaringTreemap,
    /// It is not known which objects the client needs, so all commits must wait.
    must_protect_all_objects: bool,
    /// The turn is at least twice as long as the last attempt took.
    is_turn_doubled: bool,
}

impl StarvationTracker {
    /// Whether the next attempt needs a turn.
    pub fn is_starving(&self) -> bool {
        let FailureStreak { failures, first_failure_time, last_failure_time, .. } =
            self.failure_streak;
        let is_costly = self.is_last_commit_large
            || last_failure_time.since_ms(first_failure_time) >= STARVING_MS;
        (failures >= FAILURES_MAX || failures > 0 && is_costly) && !mutant!(StarvingNotReserved)
    }

    /// The time of the first failure in the streak. None if the client does not starve, has begun no attempt within
    /// `command_max_ms`, or has a large commit.
    pub fn starves_since_us(&self, limits: &Limits, now: Now) -> Option<u64> {
        let tries = now.since_ms(self.present.start_time) <= limits.command_max_ms;
        (self.is_starving() && tries && !self.is_last_commit_large)
            .then_some(self.failure_streak.first_failure_time.mono_us)
    }

    /// How long the turn must last.
    pub fn needed_turn_ms(&self) -> u64 {
        let needed_ms = self.next_turn_ms.max(RESERVATION_MS);
        if !mutant!(ReservationNeverGrows) { needed_ms } else { RESERVATION_MS }
    }

    /// The objects that others must not change during the attempt; None: all. `touched`: what the client may have read.
    pub fn objects_to_protect(&self, touched: &RoaringTreemap) -> Option<RoaringTreemap> {
        if self.failure_streak.must_protect_all_objects {
            return None;
        }
        let mut objects = self.failure_streak.contested_oids.clone();
        if touched.serialized_size() <= PROTECTED_SET_BYTES_MAX {
            objects |= touched;
        }
        Some(objects)
    }

    /// The client has sent `S`.
    pub fn on_sync(&mut self, now: Now) {
        self.present = TransactionAttempt::new(now);
        self.failure_streak.syncs_since_failure += 1;
        if self.failure_streak.syncs_since_failure > SYNCS_BETWEEN_ATTEMPTS_MAX {
            self.failure_streak = FailureStreak::default();
        }
    }

    /// The client has sent `C`. After a failure it may do so without a sync.
    pub fn on_commit_begun(&mut self) {
        self.has_ever_begun_commit = true;
        self.present.has_read_changed_objects = false;
        self.present.has_failed = false;
    }

    /// The commit was refused for lack of disk space. A turn would not help the next attempt.
    pub fn on_no_space(&mut self) {
        self.failure_streak = FailureStreak::default();
    }

    /// Records that the session asks for, gets, or continues without a turn. Waiting is not part of the attempt.
    pub fn restart_attempt_clock(&mut self, has_turn: bool, now: Now) {
        self.present.has_turn = has_turn;
        self.present.start_time = now;
        self.present.is_overtaken = false;
    }

    /// Whether the client may be waiting for another connection instead of finishing its attempt.
    pub fn can_be_overtaken(&self) -> bool {
        self.present.has_turn && !self.present.has_sent_data && !self.is_last_commit_large
    }

    /// Records that another session has got a turn, or that the client's own thread has made the attempt fail.
    pub fn on_overtaken(&mut self, was_longest_starving: bool) {
        self.present.is_overtaken = true;
        self.present.was_longest_starving = was_longest_starving;
    }

    /// Records that the client was told of changes, at a sync or in the answer to `C`.
    pub fn on_invalidations_sent(
        &mut self,
        invalid: &RoaringTreemap,
        touched: &RoaringTreemap,
        commits: bool,
    ) {
        if (commits || self.failure_streak.failures > 0) && !invalid.is_disjoint(touched) {
            self.present.has_read_changed_objects = commits;
            self.failure_streak.contested_oids |= invalid & touched;
            self.protect_all_if_too_many();
        }
    }

    pub fn on_invalid_load(&mut self, oid: Oid, limits: &Limits, now: Now) {
        if self.has_ever_begun_commit {
            self.failure_streak.contested_oids.insert(oid.0);
            self.protect_all_if_too_many();
            self.on_attempt_failed(limits, now);
        }
    }

    fn protect_all_if_too_many(&mut self) {
        if self.failure_streak.contested_oids.serialized_size() > PROTECTED_SET_BYTES_MAX {
            self.failure_streak.contested_oids.clear();
            self.failure_streak.must_protect_all_objects = true;
        }
    }

    /// The client has sent no data after `C`.
    pub fn on_aborted(&mut self, limits: &Limits, now: Now) {
        if self.present.has_read_changed_objects {
            self.on_attempt_failed(limits, now);
        } else {
            self.failure_streak = FailureStreak::default();
        }
        self.present.has_turn = false;
    }

    pub fn on_commit_data(&mut self, is_large: bool) {
        self.is_last_commit_large = is_large;
        self.present.has_sent_data = true;
    }

    /// Records a failure: others have changed something that the attempt has read, or wants to read.
    pub fn on_attempt_failed(&mut self, limits: &Limits, now: Now) {
        if self.present.has_failed {
            return;
        }
        let next = TransactionAttempt { has_failed: true, ..TransactionAttempt::new(now) };
        let TransactionAttempt { start_time, has_turn, is_overtaken, was_longest_starving, .. } =
            std::mem::replace(&mut self.present, next);
        if self.failure_streak.failures == 0 {
            self.failure_streak.first_failure_time = now;
        }
        self.failure_streak.failures = self.failure_streak.failures.saturating_add(1);
        self.failure_streak.last_failure_time = now;
        self.failure_streak.syncs_since_failure = 0;
        if is_overtaken && !was_longest_starving {
            self.next_turn_ms = 0;
            return;
        }
        if !has_turn && !self.is_last_commit_large {
            return;
        }
        let took_ms = now.since_ms(start_time);
        let waits_for_itself = self.failure_streak.is_turn_doubled
            && !self.is_last_commit_large
            && took_ms >= self.needed_turn_ms();
        if waits_for_itself || took_ms > self.turn_ms_max(limits) {
            self.next_turn_ms = 0;
            self.failure_streak = FailureStreak::default();
            return;
        }
        // The turn was long enough, so it did not cover the right objects.
        self.failure_streak.must_protect_all_objects |= has_turn && took_ms < self.needed_turn_ms();
        self.next_turn_ms = self.next_turn_ms.max(self.sufficient_turn_ms(took_ms, limits));
        self.failure_streak.is_turn_doubled = self.next_turn_ms >= 2 * took_ms;
    }

    pub fn on_commit_stored(&mut self, limits: &Limits, now: Now) {
        self.next_turn_ms = if self.present.is_overtaken {
            0
        } else if self.present.has_turn {
            self.sufficient_turn_ms(now.since_ms(self.present.start_time), limits)
        } else {
            self.next_turn_ms / 2
        };
        self.present = TransactionAttempt::new(now);
        self.failure_streak = FailureStreak::default();
    }

    fn sufficient_turn_ms(&self, took_ms: u64, limits: &Limits) -> u64 {
        let is_large = self.is_last_commit_large;
        let growth = if is_large { LARGE_COMMIT_TURN_GROWTH_MAX } else { TURN_GROWTH_FACTOR_MAX };
        (2 * took_ms).min(growth * self.needed_turn_ms()).min(self.turn_ms_max(limits))
    }

    /// The longest turn. It is bounded by `command_max_ms`, for which a client of stock Durus can also stop all
    /// others. A large commit needs additional time on its way to the master.
    fn turn_ms_max(&self, limits: &Limits) -> u64 {
        let most_ms = limits.turn_ms_max();
        if self.is_last_commit_large { most_ms } else { most_ms.min(limits.command_max_ms) }
    }
}

#[cfg(test)]
mod competing_tests;
#[cfg(test)]
mod tests;
