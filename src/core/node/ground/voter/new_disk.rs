//! How a node begins whose disk has never taken part in a cluster.
//!
//! Its Raft log is empty, and it has no promise. That alone does not show that the cluster is new: an administrator may have
//! replaced the disk of a member, or removed its directory. A vote of such a node could elect a Raft leader without committed
//! commands, and several of them could form a second cluster beside the survivors. So a node with a new disk first takes no part:
//!
//! * If all members report that they have never voted nor acknowledged anything in Raft, and that their configurations list the same
//!   members, the cluster is new. The node stores the promise of epoch 0, which ends this state durably, and takes part.
//! * Otherwise there is a cluster, or was one. The node is treated like one that has lost its Raft log and its promise
//!   (`rejoin`, `barrier`), and fetches its data from the others. If the cluster knows another disk under its id, it waits until an
//!   administrator says that this one replaces it (`ctl member replace`).
//!
//! The configuration may be older than the cluster, and list only members that have lost their disks as well. So the node also waits for a
//! moment (`FOUND_AFTER_MS`), and forms no cluster if a node connects that belongs to one.
//!
//! In the first case a majority must have stored its promise before any of them can become Raft leader, since no other member
//! answers vote requests. So even if all nodes are killed in between, either a majority can elect a leader, or all members still
//! report that they are new.

use crate::node::ground::context::Context;
use crate::node::ground::events::Event;
use crate::node::ground::local_file::tasks::Purpose;
use crate::storage::task::DiskTask;
use crate::types::{Epoch, NodeId};

impl Context {
    /// Whether this node has never voted nor acknowledged anything in Raft, and no earlier process has either.
    pub fn is_blank_in_raft(&self) -> bool {
        self.raft.driver.is_blank() && (self.voter.is_new || !self.voter.rejoins)
    }

    /// Takes part in forming a cluster if all members are new.
    pub fn poll_new_disk(&mut self) {
        if !self.voter.is_new || self.has_task(|purpose| matches!(purpose, Purpose::Founded)) {
            return;
        }
        let is_early = self.now.since_ms(self.peers.begun) < self.setup.found_after_ms;
        if is_early || self.voter.cluster_found {
            return;
        }
        let others = self.control.members().filter(|member| member.id != self.setup.id);
        let founders = self.founders();
        let is_blank = |id| {
            let beat = self.peers.health.beat(id);
            beat.is_some_and(|beat| beat.raft_blank && beat.founders == founders)
        };
        if others.map(|member| member.id).all(is_blank) {
            self.disk(Purpose::Founded, DiskTask::Promise { epoch: Epoch(0) });
        }
    }

    /// The first members, if the cluster is new.
    pub fn founders(&self) -> Vec<u64> {
        self.control.members().map(|member| member.id.0).collect()
    }

    /// For the status: why the cluster cannot begin, if that is the configuration's fault.
    pub fn other_founders(&self) -> Option<String> {
        let ours = self.founders();
        let differs = |id: &NodeId| {
            let beat = self.peers.health.beat(*id);
            beat.is_some_and(|beat| beat.raft_blank && beat.founders != ours)
        };
        let other = self.control.members().map(|member| member.id).find(differs)?;
        let theirs = &self.peers.health.beat(other)?.founders;
        let name = self.name_of(other);
        Some(format!(
            "new: {name} lists the members {theirs:?}, and this node {ours:?}; correct the configurations"
        ))
    }

    /// The cluster is new, and this node remembers that it belongs to it.
    pub fn on_founded(&mut self) {
        self.voter.is_new = false;
        self.voter.rejoins = false;
        self.voter.lost_promise = None;
        self.voter.amnesia_check = None;
        self.raft.tick_due_us = self.now.mono_us;
        self.tell(Event::TakesPart);
        self.beat_soon();
    }
}

#[cfg(test)]
mod tests;
