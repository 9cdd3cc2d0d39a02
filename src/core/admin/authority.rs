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

/// A sentence for each imported file that somebody is still using.
pub(super) fn originals_used(view: &ClusterView) -> impl Iterator<Item = String> {
    view.state.members.iter().filter_map(|member| {
        let file = &report(view, NodeId(member.id))?.original_used;
        (!file.is_empty()).then(|| format!(
            " Somebody still uses {}, which {} has imported: what is written to that file does NOT reach the \
             cluster.", printable(file), member.name))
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

/// Sentences for the summary: that no running member has the CA key, and why a member cannot use its copy of the key.
pub(super) fn key_warnings(view: &ClusterView, status: &Status) -> String {
    let Some(authority) = &status.authority else { return String::new() };
    let mut text = String::new();
    if running_holders(status).next().is_none() {
        let stopped = match &authority.holders[..] {
            [] => String::new(),
            names => format!(" (it is on {})", names.join(" and ")),
        };
        text += &format!(
            " No running member has the CA key{stopped}, so no certificate is issued, renewed or revoked."
        );
    }
    for member in &view.state.members {
        let error = report(view, NodeId(member.id)).map_or("", |report| &report.key_error);
        if !error.is_empty() {
            text += &format!(
                " {} cannot use its copy of the CA key: {}.",
                member.name,
                printable(error)
            );
        }
    }
    text
}
