//! Queries on the record of replaced disks, which nodes also send to each other.

use bytes::Bytes;

use crate::control::{FormerDisk, Replacements};

/// Number of remembered replacements.
const FORMER_DISKS_MAX: usize = 64;

impl Replacements {
    /// Whether `disk` of `node` was replaced after the Raft index `applied`. Also true if the record does not reach
    /// back that far. So the caller must know that the member has another disk in the state that this record belongs
    /// to.
    pub fn outdates(&self, node: impl Into<u64>, disk: &[u8], applied: u64) -> bool {
        let is_meant =
            |former: &FormerDisk| former.disk_uuid.is_empty() || former.disk_uuid == disk;
        applied < self.complete_after
            || self.disks_of(node).any(|former| former.index > applied && is_meant(former))
    }

    /// Whether `node` has had another disk, or the record is too short to tell.
    pub fn may_concern(&self, node: impl Into<u64>) -> bool {
        self.complete_after > 0 || self.disks_of(node).next().is_some()
    }

    /// The part of the record that concerns `node`.
    pub fn of(&self, node: impl Into<u64>) -> Replacements {
        let disks = self.disks_of(node).cloned().collect();
        Replacements { disks, complete_after: self.complete_after }
    }

    fn disks_of(&self, node: impl Into<u64>) -> impl Iterator<Item = &FormerDisk> {
        let node = node.into();
        self.disks.iter().filter(move |former| former.node == node)
    }

    /// Notes that the command with this Raft index has replaced a disk.
    pub fn push(&mut self, node: impl Into<u64>, disk_uuid: Bytes, index: u64) {
        self.disks.push(FormerDisk { node: node.into(), disk_uuid, index });
        while self.disks.len() > FORMER_DISKS_MAX {
            self.complete_after = self.complete_after.max(self.disks.remove(0).index);
        }
    }
}
