//! Says which node a list waits for, and for how long.

use packmaster_proto::admin::ListLag;

use super::confirm::Goal;
use crate::admin::render::format_ms_whole;
use crate::node::state::{Context, peers};
use crate::policy::catch_up::{Backlog, CatchUp, SlowPart};
use crate::types::{NodeId, bytes_text};

/// A node that follows the master, and that must store more before this node can give a list.
pub struct Lag {
    node: NodeId,
    /// None if that node is current.
    backlog: Option<Backlog>,
    /// None if that is unknown.
    left_ms: Option<u64>,
}

impl Lag {
    /// None if the list waits for something else. `own` is this node's value.
    pub fn find(goal: Option<Goal>, own: CatchUp, cx: &Context) -> Option<Lag> {
        let node = cx.setup.id;
        let (_, master) = peers::followed_master(cx)?;
        if master != node && !peers::is_peer_alive(master, cx) {
            return None;
        }
        let backlog = own.backlog().filter(|backlog| backlog.gap_bytes > 0);
        let Some(goal) = goal else {
            // On a slow link, the master's answers are late too.
            return Some(Lag { node, backlog, left_ms: Some(backlog?.needs_ms?) });
        };
        let durable = cx.file.durable();
        if goal.is_reached_by(&durable) {
            return Lag::of_majority(own, cx);
        }
        let left_ms = backlog.and_then(|backlog| {
            // The master's file may have grown since the goal was set.
            let lacks_bytes = goal.bytes_beyond(&durable).min(backlog.gap_bytes);
            let share_ms = backlog.needs_ms?.saturating_mul(lacks_bytes);
            share_ms.checked_div(backlog.gap_bytes)
        });
        (own != CatchUp::NotFollowing).then_some(Lag { node, backlog, left_ms })
    }

    /// This node has the data, which is committed once the slowest node of the fastest majority has it too.
    fn of_majority(own: CatchUp, cx: &Context) -> Option<Lag> {
        let voters = cx.control.voters();
        let mut following = Vec::from_iter(voters.iter().filter_map(|&node| {
            let is_own = node == cx.setup.id;
            let catch_up = if is_own { own } else { CatchUp::of(peers::live_heartbeat(node, cx)?) };
            let backlog = catch_up.backlog().filter(|_| !is_own);
            let left_ms = backlog.and_then(|backlog| backlog.needs_ms);
            (catch_up != CatchUp::NotFollowing).then_some(Lag { node, backlog, left_ms })
        }));
        following.sort_by_key(|lag| lag.backlog.map(|_| lag.left_ms.unwrap_or(u64::MAX)));
        following.into_iter().nth(voters.len() / 2).filter(|lag| lag.backlog.is_some())
    }

    /// Whether the wait is not expected to end within this time.
    pub fn outlasts(&self, limit_ms: u64) -> bool {
        self.backlog.is_some() && self.left_ms.is_none_or(|ms| ms > limit_ms)
    }

    pub fn to_protobuf(&self, ticket: u64, cx: &Context) -> ListLag {
        let is_link = self.backlog.is_some_and(|backlog| backlog.slow_part == SlowPart::Link);
        ListLag {
            ticket,
            left_ms: self.left_ms.unwrap_or(0),
            is_far_behind: self.backlog.is_some(),
            stored_bytes: cx.file.durable_committed_end().1.saturating_add(self.incoming_bytes(cx)),
            is_own_link: is_link && self.node == cx.setup.id,
        }
    }

    /// How much of a long transaction has arrived at the slow node.
    fn incoming_bytes(&self, cx: &Context) -> u64 {
        let own_bytes = cx.file.incoming_progress().map_or(0, |(_, bytes)| bytes);
        let of_peer = cx.peers.health().heartbeat(self.node).filter(|_| self.node != cx.setup.id);
        of_peer.map_or(own_bytes, |beat| beat.incoming_bytes)
    }

    pub fn text(&self, cx: &Context) -> String {
        let name = cx.control.member_name(self.node);
        let Some(backlog) = self.backlog else {
            return format!("{name} has not stored the newest commits yet");
        };
        let (gap, part) = (bytes_text(backlog.gap_bytes), backlog.slow_part.text());
        let mut text = format!("{name} is {gap} behind the master, because its {part} is slow");
        if self.node != cx.setup.id {
            text += ", and a majority needs it for the newest commits";
        }
        if let Some(ms) = self.left_ms {
            text += &format!("; about {} left", format_ms_whole(ms.max(1000)));
        }
        text
    }
}
