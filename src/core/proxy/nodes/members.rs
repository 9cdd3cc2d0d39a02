//! Which cluster a proxy belongs to, and which nodes it knows beyond its configured list.
//!
//! Nodes report the members. The proxy believes the followed node if that node hears the master. Otherwise it only adds
//! addresses, since a node without a master may be out of date.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{KnownNode, NodeSelector, NodeSuitability};
use crate::delays::{REMEMBERED_CLUSTER_MS, STRAY_MS};
use crate::types::{LinkId, Now};

/// Greatest number of learned nodes, beyond the configured list.
const LEARNED_NODES_MAX: usize = 64;

impl NodeSelector {
    /// Adds the nodes that an earlier process has learned.
    pub fn add_learned_nodes(&mut self, addresses: impl IntoIterator<Item = String>) {
        for address in addresses.into_iter().take(LEARNED_NODES_MAX) {
            if self.known_nodes.iter().all(|node| node.address != address) {
                let node = KnownNode { address, is_learned: true, ..KnownNode::default() };
                self.known_nodes.push(node);
                self.have_learned_nodes_changed = true;
            }
        }
    }

    /// Prefers the cluster of an earlier process, since the configured list may lead to another cluster by now.
    pub fn prefer_previous_cluster(&mut self, origin: Bytes, addresses: Vec<String>) {
        if self.origin.is_empty() && !origin.is_empty() && !addresses.is_empty() {
            self.origin = origin;
            self.is_cluster_unconfirmed = true;
            self.add_learned_nodes(addresses);
        }
    }

    /// The addresses that are not in the configured list.
    pub fn learned_addresses(&self) -> Vec<String> {
        let learned = self.known_nodes.iter().filter(|node| node.is_learned);
        learned.map(|node| node.address.clone()).collect()
    }

    /// The origin and `learned_addresses`, if that has changed since the last call.
    pub fn take_changed_learned_nodes(&mut self) -> Option<(Bytes, Vec<String>)> {
        std::mem::take(&mut self.have_learned_nodes_changed)
            .then(|| (self.origin.clone(), self.learned_addresses()))
    }

    /// Takes the cluster that answers first, unless the remembered one answers soon.
    pub(super) fn choose_cluster(&mut self, now: Now) {
        let is_ours = |node: &KnownNode| node.last_pong.origin == self.origin;
        if self.is_cluster_unconfirmed && self.known_nodes.iter().any(is_ours) {
            self.is_cluster_unconfirmed = false;
        }
        if !self.is_cluster_unconfirmed && !self.origin.is_empty() {
            return;
        }
        let listed = self.known_nodes.iter().filter(|node| !node.is_learned);
        let origins = listed.map(|node| &node.last_pong.origin);
        let Some(origin) = origins.max().filter(|origin| !origin.is_empty()) else { return };
        let since = *self.first_cluster_answer_time.get_or_insert(now);
        if !self.is_cluster_unconfirmed || now.since_ms(since) >= REMEMBERED_CLUSTER_MS {
            self.origin = Bytes::copy_from_slice(origin);
            self.is_cluster_unconfirmed = false;
        }
    }

    /// Adopts the members that the nodes have reported. Returns the links to former members; `choose_node_to_follow`
    /// must be called next.
    pub fn adopt_reported_members(&mut self, now: Now) -> Vec<LinkId> {
        let is_ours = |node: &&KnownNode| {
            node.link.is_some() && !self.origin.is_empty() && node.last_pong.origin == self.origin
        };
        let followed = self.followed_node().filter(is_ours);
        let believed = followed
            .filter(|node| self.is_followed_node_usable(now) && !node.reported_members.is_empty());
        let (members, mut wanted): (Vec<_>, BTreeSet<String>) = match believed {
            Some(node) => (node.reported_members.iter().collect(), BTreeSet::new()),
            None => {
                let reported =
                    self.known_nodes.iter().filter(is_ours).flat_map(|node| &node.reported_members);
                (reported.collect(), self.learned_addresses().into_iter().collect())
            }
        };
        // The list may have another address of the same node.
        let listed = self.known_nodes.iter().filter(|node| !node.is_learned).filter(is_ours);
        let reached: BTreeSet<&str> = listed.map(|node| node.last_pong.name.as_str()).collect();
        let others = members.into_iter().filter(|member| !reached.contains(member.name.as_str()));
        wanted.extend(others.map(|member| member.peer.clone()));
        if believed.is_none() && self.known_nodes.iter().any(|node| self.has_former_voters(node)) {
            // The list may be as old as that node's voters.
            let known = self.known_voters.iter().flat_map(|known| &known.members);
            wanted.extend(
                known
                    .filter(|(name, _)| !reached.contains(name.as_str()))
                    .map(|(_, peer)| peer.clone()),
            );
        }

        let followed = self.followed_node().map(|node| node.address.clone());
        let is_gone = |node: &mut KnownNode| node.is_learned && !wanted.contains(&node.address);
        let gone: Vec<KnownNode> = self.known_nodes.extract_if(.., is_gone).collect();
        self.have_learned_nodes_changed |= !gone.is_empty();
        self.followed_index =
            self.known_nodes.iter().position(|node| Some(&node.address) == followed.as_ref());
        wanted.retain(|address| self.known_nodes.iter().all(|node| node.address != *address));
        let room = LEARNED_NODES_MAX
            .saturating_sub(self.known_nodes.iter().filter(|node| node.is_learned).count());
        self.add_learned_nodes(wanted.into_iter().take(room));
        gone.into_iter().flat_map(|node| node.link).map(|link| link.id).collect()
    }

    /// Updates `reaches_only_other_cluster`. `is_refused`: a node has refused the proxy for its cluster's name.
    pub fn update_other_cluster_timer(&mut self, is_refused: bool, now: Now) {
        let best = self.known_nodes.iter().map(|node| self.suitability(node, now)).min();
        let meets_only_others = best == Some(NodeSuitability::OtherCluster)
            || is_refused && best == Some(NodeSuitability::NotConnected);
        self.stray_since = meets_only_others.then(|| self.stray_since.unwrap_or(now));
    }

    /// Whether the proxy has reached only another cluster for longer than a restart of its own cluster would take.
    pub fn reaches_only_other_cluster(&self, now: Now) -> bool {
        self.stray_since.is_some_and(|since| now.since_ms(since) >= STRAY_MS)
    }
}
