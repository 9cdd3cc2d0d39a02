//! A master that does not build the new generation (`pack.master = hand_over`) hands over to a slave that has built it.
//! The master holds new commits until the slave has everything, and says so in its heartbeat. Then the Raft leader
//! elects the slave in the new generation.
//!
//! This is not needed for safety. The election itself decides by reported positions which node is elected, and in which
//! generation (`failover::election`). The held commits are sent again to the next master, like all unanswered ones. If
//! the slave lacks something at the election, the old generation continues, and the pack begins again.

use serde::{Deserialize, Serialize};

use crate::delays::{HOLD_COMMITS_AGAIN_MS, HOLD_COMMITS_MS};
use crate::failover::speed::Steps;
use crate::node::handlers::role::master::replicator::Replicator;
use crate::node::state::{Context, speed};
use crate::types::NodeId;

#[derive(Default, Serialize, Deserialize)]
pub struct HandoverCommitHold {
    /// The slave for which commits are held, and until when, in microseconds of the monotonic clock.
    target_and_deadline_us: Option<(NodeId, u64)>,
    /// A heartbeat was sent for the news that the slave has everything.
    is_catch_up_reported: bool,
}

impl HandoverCommitHold {
    /// Begins to hold commits for `slave`. The leader repeats this request; after a failed attempt there is a
    /// pause.
    pub fn begin(&mut self, slave: NodeId, cx: &mut Context) {
        let now_us = cx.now.mono_us;
        let hold_us = (HOLD_COMMITS_MS + speed::time_for_ms(Steps::COMMIT, cx)) * 1000;
        let hold = &mut self.target_and_deadline_us;
        if hold.is_none_or(|(_, until_us)| now_us >= until_us + HOLD_COMMITS_AGAIN_MS * 1000) {
            *hold = Some((slave, now_us + hold_us));
            slog::info!(cx.log, "pack: commits are held, to hand over"; "to" => slave.0);
        }
    }

    pub fn target(&self, cx: &Context) -> Option<NodeId> {
        let (slave, until_us) = self.target_and_deadline_us?;
        (cx.now.mono_us < until_us).then_some(slave)
    }

    pub fn caught_up_target(&self, replicator: &Replicator, cx: &Context) -> Option<NodeId> {
        let slave = self.target(cx)?;
        let tip = cx.file.tip();
        let has_all = replicator
            .followers()
            .get(&slave)
            .is_some_and(|follower| follower.durable_tip() == tip);
        (has_all && cx.file.committed() == tip.seq).then_some(slave)
    }

    /// Sends a heartbeat once, as soon as the slave has everything.
    pub fn report_catch_up(&mut self, replicator: &Replicator, cx: &mut Context) {
        if self.caught_up_target(replicator, cx).is_some() && !self.is_catch_up_reported {
            self.is_catch_up_reported = true;
            cx.request_heartbeat();
        } else if self.target(cx).is_none() {
            self.is_catch_up_reported = false;
        }
    }

    /// When the master stops holding commits for a handover, in microseconds of the monotonic clock.
    pub fn end_us(&self) -> Option<u64> {
        self.target_and_deadline_us.map(|(_, until_us)| until_us)
    }
}
