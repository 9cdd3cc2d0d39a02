//! How a node that has lost its Raft log takes part again, under its old id and without a change of members.
//!
//! The node has forgotten what it voted for and what it acknowledged in Raft. So it creates an empty log and marks that durably
//! (`REJOINING`). While the mark exists, it ignores all Raft messages and sends none. It says so in its heartbeats. After that the
//! Raft leader proposes `Rejoin`, and when that is applied, sends the state up to there. The node makes the state durable, removes
//! the mark and takes part again.
//!
//! Why this is safe: a majority without this node has committed `Rejoin`, and everything before it. So nothing that this node had
//! acknowledged depends on it any more. A forgotten vote can only help a candidate that began before `Rejoin` existed. It lacks that
//! entry, and some node of every majority refuses its vote for that, or has already moved to a later term, in which case `Rejoin`
//! would not have been committed. This node's own new vote goes to no such candidate either, since its new log has the entry. The
//! model `raft_rejoin` in cluster-tests shows that each of these rules is needed.

use packmaster_proto::control::command::Kind as CommandKind;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Rejoin, Rejoined};

use crate::delays::{PROPOSE_AGAIN_MS, Retry};
use crate::node::ground::consensus::control::check_snapshot;
use crate::node::ground::context::{Context, Handled, bad};
use crate::node::ground::events::Event;
use crate::node::ground::local_file::tasks::Purpose;
use crate::storage::task::{DiskTask, REJOINING};
use crate::types::{BootId, NodeId};

impl Context {
    // ---- the Raft leader ----

    /// Helps members that have lost their Raft log.
    pub fn poll_rejoins(&mut self) {
        if !self.raft.driver.is_leader() {
            return;
        }
        let waits = |node: &NodeId| {
            let beat = self.peers.health.beat(*node).filter(|beat| beat.rejoins);
            beat.filter(|_| self.is_heard(*node)).map(|beat| (*node, BootId(beat.boot)))
        };
        let members: Vec<NodeId> = self.control.members().map(|member| member.id).collect();
        let waiting: Vec<(NodeId, BootId)> = members.iter().filter_map(waits).collect();
        for (node, boot) in waiting {
            let helped = self.raft.rejoin_helped.entry(node).or_default();
            if !helped.take(PROPOSE_AGAIN_MS, self.now) {
                continue;
            }
            if self.raft.rejoined.get(&node) != Some(&boot) {
                self.propose(CommandKind::Rejoin(Rejoin { node: node.0, boot: boot.0 }));
                continue;
            }
            let snapshot = self.raft.driver.snapshot_for(node, self.snapshot_of_control());
            let rejoined = Rejoined { boot: boot.0, snapshot: Some(snapshot) };
            self.send(node, Kind::Rejoined(rejoined));
        }
    }

    /// On every node, since any of them may be the leader by the time the node is sent the state.
    pub fn on_rejoin(&mut self, rejoin: &Rejoin) {
        let node = NodeId(rejoin.node);
        self.raft.rejoined.insert(node, BootId(rejoin.boot));
        self.raft.rejoin_helped.insert(node, Retry::default());
    }

    // ---- the node that has lost its log ----

    /// The Raft leader has sent the replicated state.
    pub fn on_rejoined(&mut self, from: NodeId, rejoined: Rejoined) -> Handled {
        let snapshot = rejoined.snapshot.ok_or("a state without a snapshot")?;
        if snapshot.from != from.0 || snapshot.snapshot.is_none() {
            return bad(format!("node {from} sent no state of its own"));
        }
        // One that is late was made for an earlier loss, and may lack what was acknowledged since.
        let is_late = !self.voter.rejoins || rejoined.boot != self.setup.boot.0;
        // A second state would replace the first one before that is durable, and so on.
        if is_late || self.raft.driver.installing() {
            return Ok(());
        }
        if let Err(number) = check_snapshot(&snapshot) {
            self.disbelieve(from, &number.to_string());
            return Ok(());
        }
        Ok(self.raft.driver.step_claimed(&snapshot)?)
    }

    /// The leader's state is durable here.
    pub fn on_restored_after_loss(&mut self) {
        if self.voter.rejoins {
            self.disk(Purpose::Rejoined, DiskTask::Remove { names: vec![REJOINING.into()] });
        }
    }

    /// The mark is removed.
    pub fn on_rejoining_ended(&mut self) {
        match std::mem::take(&mut self.voter.is_new) {
            true => slog::info!(self.log, "this node was let in, and has the cluster's state"),
            false => slog::warn!(
                self.log,
                "this disk had no Raft log that remembers what this node has said; the other nodes have \
                everything that was in it, and this node takes part again"
            ),
        }
        self.voter.rejoins = false;
        self.raft.tick_due_us = self.now.mono_us;
        self.tell(Event::TakesPart);
        self.beat_soon();
    }
}
