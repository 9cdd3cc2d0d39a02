//! What a pack must not waste, also if nodes restart or are slow.
//!
//! * **SwitchKeepsItsPack:** the election of a switch cancels the pack only after a failure, or at its time limit.
//! * **FilesHaveOwners:** a node has at most one file that is to follow its current one. A disk of the recommended size
//!   has room for no more. The margins of that size are not scaled, so stories with real sizes try such disks.

use std::collections::BTreeMap;

use packmaster_core::storage::task::generation_of;
use packmaster_proto::control::{Elect, FenceCommand, Reason};

use super::SECOND_US;
use crate::world::World;

/// `Timing::open_timeout_ms`: a switch waits at least this long for the nodes that are ready.
const SWITCH_WAITS_US: u64 = 2 * SECOND_US;
/// `Timing::silence_ms`, and the way of a heartbeat: the leader may not know of a failure that is more recent.
const FAILURE_NOTICED_US: u64 = 600_000;
/// A node needs this long to learn the state after its start, and to remove a file.
const REMOVED_WITHIN_US: u64 = SECOND_US;

#[derive(Default)]
pub(super) struct PackChecker {
    switch: Option<Switch>,
    /// Since when each node has had too many files.
    crowded_since_us: BTreeMap<usize, u64>,
}

struct Switch {
    epoch: u64,
    fenced_at_us: u64,
    old_generation: u64,
}

impl World {
    pub(in crate::world) fn note_fence_under_load(&mut self, fence: &FenceCommand) {
        if self.busy.load.is_some() && fence.reason() == Reason::GenerationSwitch {
            let old_generation = self.generation_of(self.last_master());
            self.busy.packs.switch =
                Some(Switch { epoch: fence.epoch, fenced_at_us: self.now, old_generation });
        }
    }

    pub(in crate::world) fn check_switch_keeps_its_pack(&mut self, elect: &Elect) {
        let Some(switch) = self.busy.packs.switch.take_if(|it| it.epoch == elect.epoch) else {
            return;
        };
        if elect.generation.as_ref().is_some_and(|it| it.number > switch.old_generation) {
            return;
        }
        let has_failure =
            self.busy.hardships.ended_at_us + FAILURE_NOTICED_US >= switch.fenced_at_us;
        assert!(
            has_failure || self.now >= switch.fenced_at_us + SWITCH_WAITS_US,
            "violated SwitchKeepsItsPack: no node has failed, and the switch cancels its pack: {}",
            elect.why
        );
        self.count("switch cancels its pack after a failure or at its limit");
        self.busy.excuses.has_upheaval = true;
    }

    pub(super) fn check_files_have_owners(&mut self) {
        // A removal waits behind the writes of a slow disk, and behind a large commit.
        let commit_us = self.slowest_speeds().commit_us(self.load().commit_bytes_max());
        for node in self.data_hosts() {
            let files = self.files_after_current(node);
            let can_remove = self.ledger.says(node).votes && !self.has_slow_parts();
            if files.len() <= 1 || !can_remove || !self.is_majority(|it| self.ledger.says(it).votes)
            {
                self.busy.packs.crowded_since_us.remove(&node);
                continue;
            }
            let since_us = *self.busy.packs.crowded_since_us.entry(node).or_insert(self.now);
            assert!(
                self.now < since_us + REMOVED_WITHIN_US + commit_us,
                "violated FilesHaveOwners: n{} keeps the files {files:?}",
                node + 1
            );
        }
    }

    /// The bases that the node builds, fetches or has finished, and that are not current yet.
    fn files_after_current(&self, node: usize) -> Vec<String> {
        let is_after = |name: &&String| {
            ["building", "fetching"].iter().any(|prefix| name.starts_with(prefix))
                || generation_of(name).is_some_and(|it| it.0 > self.generation_of(node))
        };
        self.hosts[node].medium.lock().names().filter(is_after).cloned().collect()
    }
}
