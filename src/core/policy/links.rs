//! Decides between which nodes data flows, from what their heartbeats report (`failover::flow`).

use packmaster_proto::control::{Beat, FlowReport};

use crate::replication::quorum::majority;
use crate::types::NodeId;

/// The links between all members, as one node knows them.
pub struct MemberConnectivity<F> {
    pub heartbeat_of: F,
    pub silence_limit_ms: u64,
}

impl<'a, F: Fn(NodeId) -> Option<&'a Beat>> MemberConnectivity<F> {
    fn flow_of(&self, node: NodeId) -> Option<&'a FlowReport> {
        (self.heartbeat_of)(node)?.flow.as_ref()
    }

    fn does_either_end_report(
        &self,
        one: NodeId,
        other: NodeId,
        list: fn(&FlowReport) -> &Vec<u64>,
    ) -> bool {
        let names =
            |by, of: NodeId| self.flow_of(by).is_some_and(|flow| list(flow).contains(&of.0));
        names(one, other) || names(other, one)
    }

    /// Whether heartbeats pass between the two nodes, but data does not, in one direction or in both.
    pub fn is_stalled(&self, one: NodeId, other: NodeId) -> bool {
        self.does_either_end_report(one, other, |flow| &flow.stalled)
    }

    /// Whether either node reports that the link between them is stalled or may soon count as stalled.
    pub fn is_stall_suspected(&self, one: NodeId, other: NodeId) -> bool {
        self.does_either_end_report(one, other, |flow| &flow.suspected)
    }

    /// Whether the two nodes hear each other. If only one of them reports, that report decides.
    fn is_connected(&self, one: NodeId, other: NodeId) -> bool {
        let hears = |by: NodeId, of: NodeId| {
            let views = &(self.heartbeat_of)(by)?.views;
            let mut heard =
                views.iter().filter(|view| !view.refused && view.silent_ms < self.silence_limit_ms);
            Some(heard.any(|view| view.node == of.0))
        };
        let reports = [hears(one, other), hears(other, one)];
        reports.contains(&Some(true)) && !reports.contains(&Some(false))
    }

    /// How many of `voters` exchange data with `node` over links that are not suspected, counting the node itself.
    pub fn count_voters_reached(&self, node: NodeId, voters: &[NodeId]) -> usize {
        let works =
            |other: NodeId| self.is_connected(node, other) && !self.is_stall_suspected(node, other);
        voters.iter().filter(|other| **other == node || works(**other)).count()
    }

    /// Whether stalled links keep `node` from a majority of `voters`.
    pub fn is_cut_off_by_stalls(&self, node: NodeId, voters: &[NodeId]) -> bool {
        let works = |other: NodeId| self.is_connected(node, other) && !self.is_stalled(node, other);
        let reached = || voters.iter().filter(|other| **other == node || works(**other)).count();
        voters.iter().any(|other| self.is_stalled(node, *other))
            && reached() < majority(voters.len())
    }

    /// Whether the master has left the requests of this node unanswered for a while.
    pub fn has_waiting_clients(&self, node: NodeId) -> bool {
        self.flow_of(node).is_some_and(|flow| flow.clients_wait)
    }

    /// Whether stalled links keep the master from serving. `is_local`: with durability `local` it acknowledges commits
    /// alone.
    pub fn blocks_master(&self, master: NodeId, voters: &[NodeId], is_local: bool) -> bool {
        self.is_cut_off_by_stalls(master, voters) && (!is_local || self.has_waiting_clients(master))
    }
}
