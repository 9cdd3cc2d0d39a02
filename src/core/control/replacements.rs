//! Which disks of members were replaced, and when.
//!
//! A member that was away still knows disks that have been replaced since. So does a rolled-back majority, whose terms
//! and indexes soon pass those of a member that remembers more. So no counter shows which of two states is right about
//! a disk. This record does: a state is out of date about a disk if a later committed command has replaced that disk.
//!
//! No command depends on the record, so it needs no level (`levels`). A snapshot of 0.2.0 has no record. It is then
//! derived from the history, which names the members but not their disks, and may not reach back to the beginning.

use bytes::Bytes;
use packmaster_proto::control::Replacements;

use super::DecisionKind;
use super::state::{HistoryEntry, State};
use crate::types::NodeId;

impl State {
    /// The former disks of the members.
    pub(crate) fn replacements(&self) -> &Replacements {
        &self.disk_replacements
    }

    pub(crate) fn has_replaced_disk_of(&self, node: NodeId) -> bool {
        self.disk_replacements.disks.iter().any(|disk| disk.node == node.0)
    }

    /// Gives a member another disk, and records the former disk under the command that is being applied.
    pub(super) fn replace_disk(&mut self, node: NodeId, disk: [u8; 16]) {
        let member = self.members.get_mut(&node).expect("the caller has checked that");
        if let Some(former) = member.disk_uuid.replace(disk) {
            self.disk_replacements.push(node, Bytes::copy_from_slice(&former), self.applied_index);
        }
    }

    /// Derives the record from the history, for a state that 0.2.0 has written.
    pub(super) fn derive_disk_replacements(&self) -> Replacements {
        let oldest = self.history.front().filter(|entry| entry.number > 1);
        let complete_after = oldest.map_or(0, |entry| entry.raft_index);
        let mut found = Replacements { disks: Vec::new(), complete_after };
        for HistoryEntry { kind_name, node, raft_index, .. } in &self.history {
            let is_replaced = |id: &NodeId| match DecisionKind::of(kind_name) {
                DecisionKind::DiskReplaced => Some(*id) == *node,
                DecisionKind::LossAccepted => Some(*id) != *node && !self.is_witness(*id),
                _ => false,
            };
            for id in self.members.keys().copied().filter(is_replaced) {
                found.push(id, Bytes::new(), *raft_index);
            }
        }
        found
    }
}
