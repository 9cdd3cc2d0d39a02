//! The cluster's own CA, which `packmaster serve` creates: who has its key, and how far its replacement has come.

mod handover;

use std::collections::BTreeSet;

use packmaster_proto::control::{ClockReading, EnrolmentReport};
use serde::{Deserialize, Serialize};

pub use self::handover::{KeyHandover, ca_key_loss_commands, plan_ca_key_handover};
use super::to_hex;
use crate::admin::model::{NodeStatus, Status};
use crate::admin::render::shell::printable;
use crate::admin::view::ClusterView;
use crate::control::Member;
use crate::types::NodeId;

/// The name of the CA's directory, in a data directory.
pub const CA_DIRECTORY_NAME: &str = "authority";

/// The name of the configuration file that `serve` and `join` write into a data directory.
pub const CONFIG_FILE_NAME: &str = "packmaster.toml";

/// While this file exists, a node without TLS checks the users at its peer port. Releases before 0.10.0 do not
/// create it.
pub const CHECKS_USERS: &str = "checks-users";
/// The socket for the clients of a node or proxy that has joined a private database.
pub const PRIVATE_SOCKET: &str = "durus.sock";

/// A `ClockReading` counts clocks as agreeing unless they differ by more than this.
pub const CLOCKS_APART_S_MIN: u64 = 3600;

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
    /// The members that have a copy of the CA key, but cannot use it because of the owner or the mode of its files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inaccessible: Vec<String>,
    /// The members, past or present, whose former disk may still have the key of a trusted CA.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_holders: Vec<String>,
}

pub(in crate::admin) fn report(view: &ClusterView, id: NodeId) -> Option<&EnrolmentReport> {
    view.beat(id)?.report().enrolment.as_ref()
}

/// The status of the cluster's own CA. `None` unless a member was set up by `serve` or `join`.
pub(super) fn authority_status(view: &ClusterView) -> Option<AuthorityStatus> {
    let all = view.state.members();
    let members = Vec::from_iter(all.map(|member| (&member.name, report(view, member.id))));
    let reports = || members.iter().filter_map(|(_, report)| *report);
    let newest = reports().max_by_key(|report| (report.since_s, &report.authority))?;
    let is_of_newest = |report: &&EnrolmentReport| report.authority == newest.authority;
    let names = |is_listed: &dyn Fn(Option<&EnrolmentReport>) -> bool| {
        let listed = members.iter().filter(|(_, report)| is_listed(report.filter(is_of_newest)));
        listed.map(|(name, _)| (*name).clone()).collect()
    };
    Some(AuthorityStatus {
        fingerprint: printable(&newest.authority),
        holders: names(&|report| report.is_some_and(|report| report.has_key)),
        not_trusting: names(&|report| report.is_none()),
        not_certified: names(&|report| !report.is_some_and(|report| report.is_certified)),
        changing: reports().any(|report| report.trusts_older),
        inaccessible: names(&|report| {
            report.is_some_and(|report| !report.key_error.is_empty() && !report.key_is_damaged)
        }),
        former_holders: former_holders(view),
    })
}

fn former_holders(view: &ClusterView) -> Vec<String> {
    // A node that replays its log does not know the newer members yet.
    let is_current = view.beat(view.own).is_some_and(|beat| beat.takes_part);
    let own = report(view, view.own).filter(|_| is_current);
    let present = Vec::from_iter(view.state.members().flat_map(|member| member.disk_uuid));
    let disks = own.into_iter().flat_map(|report| &report.key_disks);
    let former = disks.filter(|disk| present.iter().all(|uuid| to_hex(uuid) != disk.disk_id));
    Vec::from_iter(BTreeSet::from_iter(former.map(|disk| printable(&disk.name))))
}

/// A member that makes the database private, as it has last reported.
pub(in crate::admin) fn private_member(view: &ClusterView) -> Option<&Member> {
    view.state.members().find(|member| {
        let process = view.beat(member.id).and_then(|beat| beat.report().process.as_ref());
        process.and_then(|it| it.exposure.as_ref()).is_some_and(|it| it.has_only_sockets)
            && report(view, member.id).is_some_and(|report| report.passes_privacy_on)
    })
}

/// The clocks that the answering node has read from members with which it has no connection.
pub(in crate::admin) fn clock_readings(view: &ClusterView) -> impl Iterator<Item = &ClockReading> {
    let readings = report(view, view.own).into_iter().flat_map(|report| &report.clocks);
    readings.filter(|reading| view.fresh_beat(NodeId(reading.node)).is_none())
}

/// The `clock_readings` that differ from the answering node's clock.
pub(in crate::admin) fn skewed_clock_readings(
    view: &ClusterView,
) -> impl Iterator<Item = &ClockReading> {
    clock_readings(view).filter(|reading| reading.ahead_s != 0)
}

/// A sentence without its full stop: the clock of `other` is `ahead_s` ahead of that of `own`.
pub fn clock_difference_text(other: &str, own: &str, ahead_s: i64) -> String {
    let hours = ahead_s.unsigned_abs().saturating_add(1800) / 3600;
    let amount =
        if hours < 48 { format!("{hours} h") } else { format!("{} days", (hours + 12) / 24) };
    let direction = if ahead_s > 0 { "ahead of" } else { "behind" };
    format!("The clock of {other} is {amount} {direction} that of {own}")
}

/// The members that answer and have the CA key.
pub fn running_holders(status: &Status) -> impl Iterator<Item = &NodeStatus> {
    let holders = status.authority.iter().flat_map(|authority| &authority.holders);
    holders.filter_map(|name| status.node(name)).filter(|node| node.answering)
}
