//! The progress of an elected master toward opening its epoch.

use crate::node::handlers::role::Role;
use crate::node::handlers::role::master::Master;
use crate::node::state::Context;

impl Role {
    /// Drops pieces of a transaction that does not follow this node's file any more, and notes the progress of an
    /// elected master.
    pub fn poll_transfer(&mut self, cx: &mut Context) {
        let tip = cx.file.tip();
        cx.file.forget_stale_incoming();
        let incoming = cx.file.incoming_after_tip().map_or(0, |(_, bytes)| bytes);
        let place = tip.offset + cx.file.durable().offset + incoming;
        if let Some(master) = self.master().filter(|master| !master.open) {
            master.moved.is_at(place);
        }
    }
}

impl Master {
    /// Bytes that an elected master has transferred since its election, to its own disk and to its slaves.
    pub fn opening_moved_bytes(&self) -> u64 {
        let slaves = self.followers.values().map(|follower| follower.moved_bytes());
        self.moved.bytes() + slaves.sum::<u64>()
    }
}
