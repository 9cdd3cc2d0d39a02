//! Keeps a proxy from going back to voters that its cluster had earlier. Model: `known_voters`.
//!
//! A disk from the time when the cluster was smaller may form a majority of that time, and commit without the present
//! voters. Its node cannot know that, but a proxy that has served the present voters does. The proxy follows no such
//! node, and gives up what it knows only in three cases:
//!
//! * A majority of the known voters has a master with the older voters. No cluster can continue without them.
//! * A rescue has created a new cluster.
//! * An administrator says so.

use std::collections::BTreeSet;

use bytes::Bytes;
use packmaster_proto::proxy::{Pong, RaftVoters};
use serde::{Deserialize, Serialize};

use super::{KnownNode, NodeSelector};
use crate::delays::{NODE_SILENT_MS, OLDER_EPOCH_MS};
use crate::replication::quorum::majority;
use crate::types::Now;

/// The newest Raft voters that a node with a master has reported. A proxy stores them, and passes them on at a reload.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct KnownVoters {
    origin: Bytes,
    /// All rescues that the proxy has heard of. The last one has created the cluster of these voters.
    rescues: Vec<Bytes>,
    ids: Vec<u64>,
    members_changed: u64,
    last_node: u64,
    /// The id and the digest of each `MemberDisk`.
    disks: BTreeSet<(u64, u64)>,
    /// The epoch in which they were first reported.
    epoch: u64,
    /// The names and peer addresses of the members with data.
    pub(super) members: Vec<(String, String)>,
}

impl KnownVoters {
    fn is_new_rescue(&self, voters: &RaftVoters) -> bool {
        voters.rescues.last().is_some_and(|rescue| !self.rescues.contains(rescue))
    }

    /// Whether a copy has given the id of a known member to another node.
    fn is_other_member(&self, id: u64, voters: &RaftVoters) -> bool {
        let reported = || voters.disks.iter().filter(|disk| disk.node == id);
        self.disks.iter().any(|(node, _)| *node == id)
            && reported().next().is_some()
            && !reported().any(|disk| self.disks.contains(&(id, disk.digest)))
    }

    fn may_share_history(&self, voters: &RaftVoters) -> bool {
        voters.rescues.last() == self.rescues.last()
            && !self.ids.iter().any(|id| self.is_other_member(*id, voters))
    }

    fn is_followed_by(&self, voters: &RaftVoters) -> bool {
        // A copy has Raft indexes of its own, so the ids that it has given out are compared too.
        let is_later =
            voters.members_changed > self.members_changed && voters.last_node >= self.last_node;
        let has_new_disk = (voters.members_changed, &voters.ids)
            == (self.members_changed, &self.ids)
            && voters.disks.iter().any(|disk| !self.disks.contains(&(disk.node, disk.digest)));
        self.is_new_rescue(voters) || ((is_later || has_new_disk) && self.may_share_history(voters))
    }

    fn is_later_than(&self, pong: &Pong) -> bool {
        if pong.origin != self.origin {
            return false;
        }
        let Some(voters) = &pong.voters else {
            // The snapshot of a host also has the program of its time, which reports only the size of its majority.
            let state = pong.state.unwrap_or_default();
            return (1..self.epoch).contains(&state.epoch)
                && (1..majority(self.ids.len())).contains(&(state.majority as usize));
        };
        let are_same = voters.ids == self.ids && self.may_share_history(voters);
        !are_same && !self.is_followed_by(voters)
    }
}

impl KnownNode {
    fn has_master(&self, now: Now) -> bool {
        let is_heard = self.link.as_ref().is_some_and(|link| {
            link.flow.round_trip_us().is_some()
                && now.since_ms(link.last_heard_time) < NODE_SILENT_MS
        });
        is_heard && self.state().hears_master
    }
}

impl NodeSelector {
    pub fn known_voters(&self) -> Option<&KnownVoters> {
        self.known_voters.as_ref()
    }

    pub fn set_known_voters(&mut self, voters: Option<KnownVoters>) {
        self.have_known_voters_changed |= voters != self.known_voters;
        self.known_voters = voters;
    }

    pub fn take_change_of_known_voters(&mut self) -> bool {
        std::mem::take(&mut self.have_known_voters_changed)
    }

    pub(super) fn has_former_voters(&self, node: &KnownNode) -> bool {
        self.known_voters.as_ref().is_some_and(|known| known.is_later_than(&node.last_pong))
            && !mutant!(FormerVotersFollowed)
    }

    fn nodes_with_master(&self, now: Now) -> impl Iterator<Item = &KnownNode> {
        let ours = self.known_nodes.iter().filter(|node| node.last_pong.origin == self.origin);
        ours.filter(move |node| !self.origin.is_empty() && node.has_master(now))
    }

    /// Whether some nodes have a master, and all of those have former voters.
    pub fn reaches_only_former_voters(&self, now: Now) -> bool {
        self.nodes_with_master(now).next().is_some()
            && self.nodes_with_master(now).all(|node| self.has_former_voters(node))
    }

    pub(super) fn update_known_voters(&mut self, now: Now) {
        // Nodes that are only late in applying a change look the same, but not for long.
        self.rolled_back_since =
            self.is_majority_rolled_back(now).then(|| self.rolled_back_since.unwrap_or(now));
        if self.rolled_back_since.is_some_and(|since| now.since_ms(since) >= OLDER_EPOCH_MS) {
            self.set_known_voters(None);
        }
        let newer = self.nodes_with_master(now).find_map(|node| self.voters_if_newer(node));
        if newer.is_some() {
            self.set_known_voters(newer);
        }
    }

    fn is_majority_rolled_back(&self, now: Now) -> bool {
        let Some(known) = self.known_voters().filter(|_| self.reaches_only_former_voters(now))
        else {
            return false;
        };
        let is_from_known_voter = |voters: &&RaftVoters| {
            known.ids.contains(&voters.node) && !known.is_other_member(voters.node, voters)
        };
        let reports = self.nodes_with_master(now).filter_map(|node| node.last_pong.voters.as_ref());
        BTreeSet::from_iter(reports.filter(is_from_known_voter).map(|voters| voters.node)).len()
            >= majority(known.ids.len())
    }

    fn voters_if_newer(&self, node: &KnownNode) -> Option<KnownVoters> {
        let voters = node.last_pong.voters.as_ref()?;
        let known = self.known_voters().filter(|known| known.origin == self.origin);
        if known.is_some_and(|known| !known.is_followed_by(voters)) {
            return None;
        }
        let abandoned =
            known.iter().flat_map(|known| &known.rescues).filter(|id| !voters.rescues.contains(id));
        Some(KnownVoters {
            origin: self.origin.clone(),
            rescues: abandoned
                .chain(&voters.rescues)
                .map(|id| Bytes::copy_from_slice(id))
                .collect(),
            ids: voters.ids.clone(),
            members_changed: voters.members_changed,
            last_node: voters.last_node,
            disks: voters.disks.iter().map(|disk| (disk.node, disk.digest)).collect(),
            epoch: node.state().epoch,
            members: node
                .reported_members
                .iter()
                .map(|member| (member.name.clone(), member.peer.clone()))
                .collect(),
        })
    }
}
