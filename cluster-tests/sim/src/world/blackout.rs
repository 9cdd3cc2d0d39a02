//! A power failure of all hosts in the middle of their commits.
//!
//! A simulated disk writes and syncs in one event, so a power failure between two events finds no unsynced transaction.
//! Here the syncs hang for a moment, and the power fails when the appends of that moment are written.

use packmaster_core::storage::task::DiskTask;

use super::{Event, World};
use crate::faults::Fault;

impl World {
    pub(super) fn begin_blackout(&mut self) {
        let after_us = self.rng.between(5000, 100_000);
        self.syncs_hang_until = self.now + after_us;
        self.at(after_us, Event::Blackout);
    }

    /// Lets the node's disk try again later if its next task is an append, and syncs hang. Returns whether they do.
    pub(super) fn postpone_if_sync_hangs(&mut self, node: usize) -> bool {
        let hangs = self.now <= self.syncs_hang_until && self.next_append_offset(node).is_some();
        if hangs {
            let life = self.hosts[node].life;
            self.at(self.syncs_hang_until + 1 - self.now, Event::DiskRun { node, life });
        }
        hangs
    }

    pub(super) fn black_out(&mut self) {
        if self.mending || self.now < self.calm_until {
            return;
        }
        (0..self.hosts.len()).for_each(|node| self.write_without_sync(node));
        self.inject(&Fault::CrashAll { power: true });
    }

    /// Writes the appends that are next in the node's queue. Its process must end in the same event.
    pub(super) fn write_without_sync(&mut self, node: usize) {
        let process = self.hosts[node].process.as_ref();
        let Some(process) = process.filter(|process| !process.performer.is_broken()) else {
            return;
        };
        for (_, task) in &process.tasks {
            let DiskTask::Append { file, offset, bytes, .. } = task else { return };
            if file.write_at(*offset, bytes).is_err() {
                return;
            }
        }
    }
}
