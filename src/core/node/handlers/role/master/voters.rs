//! The master's part in a change of the data voters (`control::members`). It never changes them itself: it reports
//! which slaves it cannot count on, and with new voters it waits until Raft has settled them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::replicator::Replicator;
use crate::control::State;
use crate::delays::SLAVE_STALLED_MS;
use crate::failover::speed::Steps;
use crate::node::handlers::role::open::full_disks::is_blocked_by_full_slave;
use crate::node::state::{Context, members, speed};
use crate::types::{Epoch, NodeId, Now};

/// The voters of one epoch.
#[derive(Serialize, Deserialize)]
pub struct DataVoters {
    ids: Vec<NodeId>,
    are_settled: bool,
    /// Slaves that are behind this node's durable data: how many bytes were transferred to each, and since when.
    lagging_slaves: BTreeMap<NodeId, (u64, Now)>,
}

impl DataVoters {
    pub fn new(ids: Vec<NodeId>, are_settled: bool) -> DataVoters {
        DataVoters { ids, are_settled, lagging_slaves: BTreeMap::new() }
    }

    pub fn ids(&self) -> &[NodeId] {
        &self.ids
    }

    /// Whether the next election will ask these voters. Until then the master commits nothing.
    pub fn are_settled(&self) -> bool {
        self.are_settled
    }

    /// Settles new voters once Raft has recorded the `Opened` of their epoch. Returns whether this call did so.
    pub fn settle_if_opened(&mut self, epoch: Epoch, control: &State) -> bool {
        let settles = !self.are_settled && control.is_open() && control.epoch() == epoch;
        self.are_settled |= settles;
        settles
    }

    /// Notes since when each slave has made no progress. Only clusters with a witness act on that.
    pub fn update_lagging_slaves(&mut self, replicator: &Replicator, cx: &Context) {
        if !cx.control.may_shrink() {
            return self.lagging_slaves.clear();
        }
        for (id, follower) in replicator.followers() {
            let moved = follower.transferred_bytes();
            if follower.durable_tip().seq >= cx.file.durable().seq {
                self.lagging_slaves.remove(id);
            } else if self.lagging_slaves.get(id).is_none_or(|(before, _)| *before != moved) {
                self.lagging_slaves.insert(*id, (moved, cx.now));
            }
        }
    }

    /// The slaves that the master cannot count on. `waiting_bytes`: the longest commit that waits for disk space.
    pub fn absent_slaves(&self, waiting_bytes: u64, cx: &Context) -> Vec<u64> {
        let me = cx.setup.id;
        let health = cx.peers.health();
        // After a pause of this master, its slaves briefly seem absent. Dropping one would cancel a pack.
        let patient_ms = cx.setup.timing.silence_limit_during_pack_ms(&cx.control);
        let silence_ms = patient_ms.unwrap_or(cx.setup.timing.silence_ms);
        let stalled_ms =
            patient_ms.unwrap_or(SLAVE_STALLED_MS) + speed::time_for_ms(Steps::COMMIT, cx);
        let is_absent = |id: &NodeId| {
            let lagging = self.lagging_slaves.get(id);
            lagging.is_some_and(|(_, since)| cx.now.since_ms(*since) >= stalled_ms)
                || !health.hear_each_other(me, *id, silence_ms, cx.now)
                || cx.peers.is_link_stalled(*id)
                || is_blocked_by_full_slave(*id, waiting_bytes, cx)
                || health.heartbeat(*id).is_some_and(|beat| beat.quarantined.is_some())
        };
        members::other_data_members(cx).into_iter().filter(is_absent).map(|id| id.0).collect()
    }
}
