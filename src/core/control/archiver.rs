//! Which member writes to the archive.
//!
//! Naming an archiver only avoids duplicate work. A node that was replaced and does not know it yet continues to write,
//! which is harmless: it has committed transactions only, and writers of the same history need no lock.

use packmaster_proto::control::{Archiver, ArchiverNamed};

use super::DecisionKind;
use super::apply::{AUTOMATIC, CommandResult, refuse_if};
use super::settings::ARCHIVE_URL;
use super::state::State;
use crate::types::NodeId;

impl State {
    /// The member that writes to the archive; None if the cluster has no archive, or no member is named for it.
    pub fn archiver(&self) -> Option<NodeId> {
        let named = self.member(NodeId(self.archiver.node))?;
        self.setting(ARCHIVE_URL).map(|_| named.id)
    }

    /// Raft index of the last command that named an archiver. The next such command must refer to this index.
    pub(crate) fn archiver_changed(&self) -> u64 {
        self.archiver.index
    }

    pub(super) fn on_archiver_named(&mut self, at: u64, named: &ArchiverNamed) -> CommandResult {
        let node = NodeId(named.node);
        self.check_is_member(node)?;
        refuse_if(self.is_witness(node), || "a witness has nothing to archive".into())?;
        let is_late = named.after != self.archiver.index;
        refuse_if(is_late, || "another archiver was chosen in the meantime".into())?;
        self.archiver = Archiver { node: node.0, index: self.applied_index };
        self.add_history(at, DecisionKind::Archiver, Some(node), AUTOMATIC, &named.why);
        Ok(())
    }
}
