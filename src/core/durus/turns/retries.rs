//! Finds the sync with which a client begins its next attempt.
//!
//! A client that has failed may sync several times before it tries again: Durus syncs after an invalid load, and an
//! application may abort, pause, read something, and abort again. A turn at each of these syncs would block others
//! while the client idles, or after it has given up. So the one turn that a failure earns begins at the sync with which
//! the client usually begins its attempts.

use serde::{Deserialize, Serialize};

/// A client that has synced more often than this since its failure, and then begins a transaction, has given up.
pub(in crate::durus) const SYNCS_BETWEEN_ATTEMPTS_MAX: u32 = 4;

/// How an attempt has failed. Clients sync a different number of times after each kind.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::durus) enum Failure {
    InvalidLoad,
    /// The client has aborted because of the changes in the answer to `C`.
    Aborted,
    /// The master has refused the commit.
    Refused,
}

/// What a client does between a failure and its next attempt.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct RetryPattern {
    /// None if the client has not failed lately.
    present_gap: Option<Gap>,
    usual_sync_by_failure: [UsualSync; 3],
}

/// The time since the last failure. Its syncs are numbered from 1.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Gap {
    failure: Failure,
    sync_count: u32,
    /// The newest sync that has not followed another one at once.
    transaction_start_sync: u32,
}

/// The sync of a gap that usually begins the next attempt.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct UsualSync {
    /// 0 if it is not known.
    number: u32,
    was_wrong_last_time: bool,
}

impl UsualSync {
    /// The number changes when it is wrong twice in a row. Otherwise it would always be wrong for a client that
    /// alternates, such as one that pauses after every second attempt.
    fn learn_from(&mut self, gap: Gap) {
        let right = self.number.clamp(gap.transaction_start_sync, gap.sync_count);
        if self.number == 0 || self.was_wrong_last_time {
            self.number = right;
        }
        self.was_wrong_last_time = self.number != right;
    }
}

impl RetryPattern {
    pub fn on_failure(&mut self, failure: Failure) {
        let next = Gap { failure, sync_count: 0, transaction_start_sync: 0 };
        let Some(gap) = self.present_gap.replace(next) else { return };
        // After its own sync, Durus continues the transaction if that has used no changed object.
        let was_continued = gap.failure == Failure::InvalidLoad && gap.sync_count == 1;
        if !was_continued && !mutant!(RetriesNotLearned) {
            self.usual_sync_by_failure[gap.failure as usize].learn_from(gap);
        }
    }

    /// `follows_at_once`: the client has done nothing since its last sync, as in `abort(); abort()`.
    pub fn on_sync(&mut self, follows_at_once: bool) {
        let Some(gap) = &mut self.present_gap else { return };
        gap.sync_count = gap.sync_count.saturating_add(1);
        if !follows_at_once {
            gap.transaction_start_sync = gap.sync_count;
        }
        if gap.transaction_start_sync > SYNCS_BETWEEN_ATTEMPTS_MAX {
            *self = RetryPattern::default();
        }
    }

    /// Whether the newest sync is the one that begins the next attempt.
    pub fn is_attempt_beginning(&self) -> bool {
        self.present_gap.is_some_and(|gap| {
            let usual = self.usual_sync_by_failure[gap.failure as usize].number.max(1);
            gap.sync_count == usual || mutant!(TurnAtEverySync)
        })
    }

    /// Whether the client has failed, and has not synced since.
    pub fn has_just_failed(&self) -> bool {
        self.present_gap.is_some_and(|gap| gap.sync_count == 0)
    }

    pub fn has_given_up(&self) -> bool {
        self.present_gap.is_none()
    }
}
