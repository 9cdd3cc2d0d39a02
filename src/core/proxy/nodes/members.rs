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
const LEARNED_MAX: usize = 64;

impl NodeSelector {
    /// Adds the nodes that an earlier process has learned.
    pub fn add_learned(&mut self, addresses: impl IntoIterator<Item = String>) {
        for address in addresses.into_iter().take(LEARNED_MAX) {
            if self.all.iter().all(|node| node.address != address) {
                self.all.push(KnownNode { address, is_learned: true, ..KnownNode::default() });
                self.has_news = true;
            }
        }
    }

    /// Prefers the cluster of an earlier process, since the configured list may lead to another cluster by now.
    pub fn remember(&mut self, origin: Bytes, addresses: Vec<String>) {
        if self.origin.is_empty() && !origin.is_empty() && !addresses.is_empty() {
            self.origin = origin;
            self.is_remembered = true;
            self.add_learned(addresses);
        }
    }

    /// The addresses that are not in the configured list.
    pub fn learned(&self) -> Vec<String> {
        self.all.iter().filter(|node| node.is_learned).map(|node| node.address.clone()).collect()
    }

    /// The origin and `learned_addresses`, if that has changed since the last call.
    pub fn take_news(&mut self) -> Option<(Bytes, Vec<String>)> {
        std::mem::take(&mut self.has_news).then(|| (self.origin.clone(), self.learned()))
    }

    /// Takes the cluster that answers first, unless the remembered one answers soon.
    pub(super) fn choose_cluster(&mut self, now: Now) {
        if self.is_remembered && self.all.iter().any(|node| node.pong.origin == self.origin) {
            self.is_remembered = false;
        }
        if !self.is_remembered && !self.origin.is_empty() {
            return;
        }
        let listed = self.all.iter().filter(|node| !node.is_learned).map(|node| &node.pong.origin);
        let Some(origin) = listed.max().filter(|origin| !origin.is_empty()) else { return };
        let since = *self.other_since.get_or_insert(now);
        if !self.is_remembered || now.since_ms(since) >= REMEMBERED_CLUSTER_MS {
            self.origin = Bytes::copy_from_slice(origin);
            self.is_remembered = false;
        }
    }

    /// Adopts the members that the nodes have reported. Returns the links to former members; `choose_node_to_follow`
    /// must be called next.
    pub fn learn(&mut self, now: Now) -> Vec<LinkId> {
        let is_ours = |node: &&KnownNode| {
            node.link.is_some() && !self.origin.is_empty() && node.pong.origin == self.origin
        };
        let followed = self.followed.map(|at| &self.all[at]).filter(is_ours);
        let believed = followed.filter(|node| self.is_fit(now) && !node.members.is_empty());
        let (members, mut wanted): (Vec<_>, BTreeSet<String>) = match believed {
            Some(node) => (node.members.iter().collect(), BTreeSet::new()),
            None => {
                let reported = self.all.iter().filter(is_ours).flat_map(|node| &node.members);
                (reported.collect(), self.learned().into_iter().collect())
            }
        };
        // The list may have another address of the same node.
        let listed = self.all.iter().filter(|node| !node.is_learned).filter(is_ours);
        let reached: BTreeSet<&str> = listed.map(|node| node.pong.name.as_str()).collect();
        let others = members.into_iter().filter(|member| !reached.contains(member.name.as_str()));
        wanted.extend(others.map(|member| member.peer.clone()));

        let followed = self.followed.map(|at| self.all[at].address.clone());
        let is_gone = |node: &mut KnownNode| node.is_learned && !wanted.contains(&node.address);
        let gone: Vec<KnownNode> = self.all.extract_if(.., is_gone).collect();
        self.has_news |= !gone.is_empty();
        self.followed = self.all.iter().position(|node| Some(&node.address) == followed.as_ref());
        wanted.retain(|address| self.all.iter().all(|node| node.address != *address));
        let room =
            LEARNED_MAX.saturating_sub(self.all.iter().filter(|node| node.is_learned).count());
        self.add_learned(wanted.into_iter().take(room));
        gone.into_iter().flat_map(|node| node.link).map(|link| link.id).collect()
    }

    /// Updates `is_stray`. `is_refused`: a node has refused the proxy because their clusters have different names.
    pub fn check_stray(&mut self, is_refused: bool, now: Now) {
        let best = self.all.iter().map(|node| self.health(node, now)).min();
        let meets_only_others = best == Some(NodeSuitability::OtherCluster)
            || is_refused && best == Some(NodeSuitability::NotConnected);
        self.stray_since = meets_only_others.then(|| self.stray_since.unwrap_or(now));
    }

    /// Whether the proxy has reached only another cluster for longer than a restart of its own cluster would take.
    pub fn is_stray(&self, now: Now) -> bool {
        self.stray_since.is_some_and(|since| now.since_ms(since) >= STRAY_MS)
    }
}
