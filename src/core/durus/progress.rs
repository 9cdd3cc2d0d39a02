//! `limits.wait_max` counts from the last progress of a transfer that a session waits for. So a commit or a record of
//! any allowed size passes a slow link.

use serde::{Deserialize, Serialize};

use crate::types::Now;

/// What has made progress.
#[derive(Clone, Copy)]
pub enum Moving {
    /// A commit on its way to the master, or from there to the voters.
    Commit,
    /// A long record on its way to a proxy.
    Record,
    /// The backlog on a proxy's link, behind which all commands wait.
    Link,
}

/// When each kind of `Moving` has last made progress.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct TransferProgress([Now; 3]);

impl TransferProgress {
    pub fn record(&mut self, moving: Moving, now: Now) {
        self.0[moving as usize] = now;
    }

    /// From when a wait counts that has begun at `since`.
    pub fn counted_from(&self, since: Now, awaited: Moving) -> Now {
        if mutant!(WaitMaxEndsTransfer) {
            return since;
        }
        let progress = [awaited, Moving::Link].map(|moving| self.0[moving as usize]);
        progress.into_iter().fold(since, |a, b| if b.mono_us > a.mono_us { b } else { a })
    }
}
