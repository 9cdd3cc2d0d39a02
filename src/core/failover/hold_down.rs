//! Limits how often one process causes an election that the cluster could do without.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::controller::ControllerView;
use crate::types::{Epoch, NodeId, Now};

/// For each node: its boot, and the epoch and time at which the leader last asked for an optional election for it.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ElectionRateLimiter(BTreeMap<NodeId, (u64, Epoch, Now)>);

impl ElectionRateLimiter {
    /// Whether the leader may ask for an election for `node` now; if so, records that it does. Within one epoch the
    /// leader may ask again, since a proposal can be lost.
    pub(super) fn try_permit_election(
        &mut self,
        node: NodeId,
        boot: u64,
        every_ms: u64,
        view: &ControllerView<'_>,
    ) -> bool {
        let epoch = view.state.epoch();
        let now = view.now;
        let is_held = self.0.get(&node).is_some_and(|(of, then, at)| {
            *of == boot && *then != epoch && now.since_ms(*at) < every_ms
        });
        if !is_held {
            self.0.insert(node, (boot, epoch, now));
        }
        !is_held
    }
}
