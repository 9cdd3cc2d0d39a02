//! The names that members had until they were removed or renamed. They tell a repeated request from a mistyped name.
//!
//! No command depends on them, so they need no level (`levels`). A snapshot of 0.9.0 has none. They are then derived
//! from the history.

use packmaster_proto::control::FormerName;

use super::DecisionKind;
use super::state::State;
use crate::types::NodeId;

pub(super) const FORMER_NAMES_MAX: usize = 256;

/// The member's name in the reason of a `MemberLeaves` decision, which must begin with it.
pub(crate) fn parse_leaving_member_name(why: &str) -> &str {
    why.split_once(' ').map_or(why, |(name, _)| name)
}

impl State {
    /// The node that was the last to give up this name. It may still be a member, under another name.
    pub(crate) fn former_owner_of(&self, name: &str) -> Option<NodeId> {
        let former = self.former_names.iter().find(|former| former.name == name)?;
        Some(NodeId(former.node))
    }

    pub(super) fn record_former_name(&mut self, name: String, node: NodeId) {
        self.former_names.retain(|former| former.name != name);
        self.former_names.push(FormerName { name, node: node.0 });
        self.former_names.drain(..self.former_names.len().saturating_sub(FORMER_NAMES_MAX));
    }

    pub(super) fn derive_former_names(&mut self) {
        let removals = self.history.iter().filter(|it| it.kind() == DecisionKind::MemberLeaves);
        let removed = removals.filter_map(|entry| {
            let node = entry.node.filter(|node| self.member(*node).is_none())?;
            Some((parse_leaving_member_name(&entry.why).to_owned(), node))
        });
        for (name, node) in Vec::from_iter(removed) {
            self.record_former_name(name, node);
        }
    }
}
