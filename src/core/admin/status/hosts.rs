//! Finds voters that would fail together, because they share a host.

use std::collections::BTreeSet;

use packmaster_proto::control::Process;

use super::safety;
use crate::admin::view::ClusterView;
use crate::types::NodeId;

/// Where a voter runs.
struct Location<'a> {
    id: NodeId,
    /// The host of its peer address.
    address: &'a str,
    /// None unless it has reported its kernel.
    process: Option<&'a Process>,
}

/// The voters of one host without which commits would stop. Empty if there is no such host, and for a trial, in which
/// all voters have the same host.
pub(super) fn needed_together(view: &ClusterView) -> Vec<NodeId> {
    let locations =
        Vec::from_iter(view.state.raft_voters().into_iter().filter_map(|id| location(view, id)));
    let kernels = BTreeSet::from_iter(locations.iter().filter_map(|at| Some(at.process?.kernel)));
    let share_host = |one: &Location<'_>, other: &Location<'_>| match one.process.zip(other.process)
    {
        // Containers and pods of one machine have different addresses.
        Some((one, other)) if kernels.len() > 1 => one.kernel == other.kernel,
        Some((one, other)) if one.network != 0 && one.network == other.network => true,
        _ => one.address.eq_ignore_ascii_case(other.address),
    };
    let neighbours = |one| {
        Vec::from_iter(locations.iter().filter(|other| share_host(one, other)).map(|at| at.id))
    };
    let mut shared =
        locations.iter().map(neighbours).filter(|ids| (2..locations.len()).contains(&ids.len()));
    shared.find(|ids| safety::spare_voters_without(view, ids).is_none()).unwrap_or_default()
}

fn location(view: &ClusterView, id: NodeId) -> Option<Location<'_>> {
    let (host, _) = view.state.member(id)?.peer.rsplit_once(':')?;
    let address = if host.starts_with("127.") || host == "[::1]" { "localhost" } else { host };
    let process = view.fresh_beat(id).and_then(|beat| beat.report().process.as_ref());
    Some(Location { id, address, process: process.filter(|process| process.kernel != 0) })
}
