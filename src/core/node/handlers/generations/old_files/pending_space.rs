//! The space of removed files that the disk does not show as free yet.
//!
//! While a node expects such space, it releases no other file for it. That must not keep a pack or a commit waiting for
//! space that has come and gone. So the node adds its own writes to the free space before it looks for an increase.
//! Another program can still hide the increase, but only until that removal's own deadline.

use serde::{Deserialize, Serialize};

use crate::types::Now;

/// The space of a removed file is expected to be free after this time at the latest.
const SPACE_FREED_WITHIN_MS: u64 = 30_000;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct PendingSpace {
    removals: Vec<Removal>,
    /// The length of the current file and of the files of a pack or rebase, at the last measurement.
    own_file_bytes: u64,
}

#[derive(Serialize, Deserialize)]
struct Removal {
    bytes: u64,
    /// How much the node's own files have grown since the removal.
    written_bytes: u64,
    /// The least free space since the removal, as it would be without `written_bytes`.
    lowest_free_bytes: u64,
    removed_at: Now,
}

impl PendingSpace {
    pub(super) fn bytes(&self) -> u64 {
        self.removals.iter().map(|removal| removal.bytes).sum()
    }

    pub(super) fn add_removal(&mut self, bytes: u64, free_bytes: u64, now: Now) {
        let removal =
            Removal { bytes, written_bytes: 0, lowest_free_bytes: free_bytes, removed_at: now };
        self.removals.push(removal);
    }

    /// Both numbers must have been measured together.
    pub(super) fn on_measured(&mut self, free_bytes: u64, own_file_bytes: u64, now: Now) {
        let grown_bytes = own_file_bytes.saturating_sub(self.own_file_bytes);
        self.own_file_bytes = own_file_bytes;
        for removal in &mut self.removals {
            removal.written_bytes += grown_bytes;
            let unused_bytes = free_bytes.saturating_add(removal.written_bytes);
            removal.lowest_free_bytes = removal.lowest_free_bytes.min(unused_bytes);
        }
        self.forget_arrived_and_overdue(free_bytes, now);
    }

    pub(super) fn forget_arrived_and_overdue(&mut self, free_bytes: u64, now: Now) {
        self.removals.retain(|removal| {
            let unused_bytes = free_bytes.saturating_add(removal.written_bytes);
            let arrived_bytes = unused_bytes.saturating_sub(removal.lowest_free_bytes);
            arrived_bytes < removal.bytes / 2
                && now.since_ms(removal.removed_at) < SPACE_FREED_WITHIN_MS
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Now {
        Now { mono_us: ms * 1000, wall_us: 0 }
    }

    /// A file of 36 bytes was removed, with 32 bytes free and a current file of 30.
    fn after_removal() -> PendingSpace {
        let mut pending = PendingSpace::default();
        pending.on_measured(32, 30, at(0));
        pending.add_removal(36, 32, at(0));
        pending
    }

    #[test]
    fn own_writes_of_any_speed_neither_hide_nor_feign_the_arrival() {
        for before in 0..=32 {
            for meanwhile in 0..=36 {
                let mut pending = after_removal();
                pending.forget_arrived_and_overdue(32 - before, at(50));
                pending.on_measured(32 - before, 30 + before, at(100));
                assert_eq!(pending.bytes(), 36, "{before}");
                let written = before + meanwhile;
                pending.on_measured(32 + 36 - written, 30 + written, at(200));
                assert_eq!(pending.bytes(), 0, "{before}, {meanwhile}");
            }
        }
    }

    #[test]
    fn a_later_removal_does_not_prolong_the_wait_for_an_earlier_one() {
        let mut pending = after_removal();
        pending.add_removal(10, 32, at(20_000));
        assert_eq!(pending.bytes(), 46);
        pending.on_measured(32, 30, at(SPACE_FREED_WITHIN_MS));
        assert_eq!(pending.bytes(), 10);
    }
}
