//! The cluster's own CA, which `packmaster serve` creates: who has its key, and how far its replacement has come.

use packmaster_proto::control::EnrolmentReport;
use serde::{Deserialize, Serialize};

use super::model::{NodeStatus, Status};
use super::shell::printable;
use super::view::ClusterView;
use crate::types::NodeId;

/// The name of the CA's directory, in a data directory.
pub const DIRECTORY: &str = "authority";

/// The name of the configuration file that `serve` and `join` write into a data directory.
pub const CONFIGURATION: &str = "packmaster.toml";

/// The newest CA that any member reports. The lists contain names of members.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct AuthorityStatus {
    /// SHA-256 of the CA's certificate, 64 hex digits.
    pub fingerprint: String,
    /// The members that have the CA key, as they last reported.
    pub holders: Vec<String>,
    /// The members that do not trust this CA yet, or have not reported.
    pub not_trusting: Vec<String>,
    /// The members whose certificate is from another CA, or that have not reported.
    pub not_certified: Vec<String>,
    /// A member still trusts an older CA.
    pub changing: bool,
}

pub(super) fn report(view: &ClusterView, id: NodeId) -> Option<&EnrolmentReport> {
    view.beat(id)?.report().enrolment.as_ref()
}

/// The status of the cluster's own CA. `None` unless a member was set up by `serve` or `join`.
pub(super) fn authority(view: &ClusterView) -> Option<AuthorityStatus> {
    let members = Vec::from_iter(
        view.state.members.iter().map(|member| (&member.name, report(view, NodeId(member.id)))),
    );
    let reports = || members.iter().filter_map(|(_, told)| *told);
    let newest = reports().max_by_key(|told| (told.since_s, &told.authority))?;
    let names = |is_listed: &dyn Fn(Option<&EnrolmentReport>) -> bool| {
        let listed = members
            .iter()
            .filter(|(_, told)| is_listed(told.filter(|told| told.authority == newest.authority)));
        listed.map(|(name, _)| (*name).clone()).collect()
    };
    Some(AuthorityStatus {
        fingerprint: printable(&newest.authority),
        holders: names(&|told| told.is_some_and(|told| told.has_key)),
        not_trusting: names(&|told| told.is_none()),
        not_certified: names(&|told| !told.is_some_and(|told| told.is_certified)),
        changing: reports().any(|told| told.trusts_older),
    })
}

/// The members that answer and have the CA key.
pub fn running_holders(status: &Status) -> impl Iterator<Item = &NodeStatus> {
    let holders = status.authority.iter().flat_map(|authority| &authority.holders);
    holders.filter_map(|name| status.node(name)).filter(|node| node.answering)
}

/// Whether the member runs a release that shares no invitations with other members, and takes no CA key from them.
pub fn lacks_ledger(node: &NodeStatus) -> bool {
    ["0.2.", "0.3."].iter().any(|release| node.version.starts_with(release))
}
