//! The master's part in a change of the data voters (`control::members`). It never changes them itself: it reports
//! which slaves it cannot count on, and with new voters it waits until Raft has settled them.

use packmaster_proto::control::Beat;

use crate::delays::SLAVE_STALLED_MS;
use crate::failover::speed::Steps;
use crate::node::handlers::role::master::Master;
use crate::node::state::{Context, members, speed};
use crate::types::NodeId;

impl Master {
    /// Lets a master with new voters commit, once Raft has recorded its `Opened`.
    pub fn commit_if_voters_settled(&mut self, cx: &mut Context) {
        if self.has_unsettled_voters && cx.control.is_open() && cx.control.epoch() == self.epoch {
            self.has_unsettled_voters = false;
            self.advance_committed_seq(cx);
        }
    }

    /// Notes since when each slave has made no progress. Only clusters with a witness act on that.
    pub fn update_lagging_slaves(&mut self, cx: &Context) {
        if !cx.control.may_shrink() {
            return self.lagging_slaves.clear();
        }
        for (id, follower) in &self.followers {
            let moved = follower.transferred_bytes();
            if follower.durable_tip().seq >= cx.file.durable().seq {
                self.lagging_slaves.remove(id);
            } else if self.lagging_slaves.get(id).is_none_or(|(before, _)| *before != moved) {
                self.lagging_slaves.insert(*id, (moved, cx.now));
            }
        }
    }

    /// Fills in the master's fields of a heartbeat that are about its voters.
    pub fn fill_voter_change_fields(&self, beat: &mut Beat, cx: &Context) {
        let ready = if self.has_unsettled_voters { self.ack_tracker.committed_seq() } else { None };
        beat.ready_seq = ready.map_or(0, |seq| seq.0);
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
                || self.is_blocked_by_full_slave(*id, cx)
                || health.heartbeat(*id).is_some_and(|beat| beat.quarantined.is_some())
        };
        beat.absent =
            members::other_data_members(cx).into_iter().filter(is_absent).map(|id| id.0).collect();
    }
}
