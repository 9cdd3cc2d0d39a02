//! The pause after a failed attempt to get the base of a generation, by a rebase or for a restore.

use serde::{Deserialize, Serialize};

use crate::delays::{REBASE_AGAIN_MS, REBASE_AGAIN_MS_MAX};
use crate::policy::retry_pause::RetryPause;
use crate::types::Now;

/// Why an attempt has ended, and when.
#[derive(Serialize, Deserialize)]
pub struct FailedAttempt {
    why: String,
    at: Now,
}

impl FailedAttempt {
    pub fn new(why: String, at: Now) -> FailedAttempt {
        FailedAttempt { why, at }
    }

    pub fn status_text(&self) -> String {
        format!("can't rebase: {}", self.why)
    }
}

/// How many attempts in a row could not write their base. That says nothing about its source, but each further attempt
/// is much work.
#[derive(Default, Serialize, Deserialize)]
pub struct UnwrittenBases {
    count: u32,
}

impl UnwrittenBases {
    pub fn count_one(&mut self) {
        self.count = self.count.saturating_add(1);
    }

    pub fn is_pause_over(&self, failed: &FailedAttempt, now: Now) -> bool {
        let pause = RetryPause { first_ms: REBASE_AGAIN_MS, max_ms: REBASE_AGAIN_MS_MAX };
        now.since_ms(failed.at) >= pause.after_ms(self.count.max(1))
    }
}
