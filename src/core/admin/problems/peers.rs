//! The connections between members, and what the members notice about each other.

use std::collections::BTreeSet;

use packmaster_proto::control::OddityKind;

use super::{Facts, Finding, advise_log};
use crate::admin::advice::{Advice, advise_stop_twin, shows_twin};
use crate::admin::model::{NodeAnomalyStatus, NodeStatus, Status};
use crate::admin::status::authority;
use crate::next_step::run;
use crate::types::NodeId;

/// For how long an implausible message is listed. The node's row keeps it longer.
const IMPLAUSIBLE_REPORT_DURATION_S: f64 = 3600.0;

/// For each member, the newest report of this kind about it. A member that does not answer cannot withdraw its reports,
/// so they do not count.
fn newest_anomaly_per_member(
    status: &Status,
    kind: OddityKind,
) -> impl Iterator<Item = (&NodeStatus, &NodeAnomalyStatus)> {
    status.nodes.iter().filter_map(move |node| {
        let reports = anomalies_from_live_reporters(status, node, kind);
        Some((node, reports.min_by(|one, other| one.seconds_ago.total_cmp(&other.seconds_ago))?))
    })
}

fn anomalies_from_live_reporters<'a>(
    status: &'a Status,
    node: &'a NodeStatus,
    kind: OddityKind,
) -> impl Iterator<Item = &'a NodeAnomalyStatus> {
    node.disbelieved.iter().filter(move |report| {
        report.is(kind) && status.node(&report.seen_by).is_some_and(|reporter| reporter.answering)
    })
}

/// A single node that others keep calling may have created its database in place of a lost member.
pub(super) fn find_unknown_caller(facts: &Facts<'_>) -> Vec<Finding> {
    let [member] = Vec::from_iter(facts.view.state.members())[..] else { return Vec::new() };
    let Some(report) = authority::report(facts.view, member.id) else { return Vec::new() };
    if report.refused_caller.is_empty() {
        return Vec::new();
    }
    let name = &member.name;
    let caller = &report.refused_caller;
    let text = format!(
        "A program at {caller} keeps connecting to {name}, and the two do not accept each other's certificates. It may \
         be a node or proxy of an earlier cluster at this address. If {name} should be a member of that cluster, it \
         now serves a second database."
    );
    let why = format!(
        "shows which cluster looks for {name}; for a proxy, run `packmaster proxy status`. If {name} belongs to that \
         cluster, stop {name}, and mount its old disk or follow \"A lost disk\" in guides/trouble.md. If {name} has \
         replaced that cluster on purpose, stop the old nodes and proxies on that host, and invite new ones. Otherwise \
         check the clock of that host"
    );
    vec![Finding::new(text, run("packmaster status", why).on(caller)).about(name)]
}

pub(super) fn find_broken_links(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |[one, other]: &[String; 2]| {
        let text = format!("The connection between {one} and {other} does not work.");
        let otherwise =
            advise_log(one, "check the network and the firewalls between the two nodes");
        // The advice about links is the first that names a log.
        let advice = facts.advice_or(|advice| matches!(advice, Advice::ReadLog { .. }), otherwise);
        Finding::new(text, advice).about(&format!("{one} and {other}")).omit_from_summary()
    };
    facts.status.broken_links.iter().map(finding).collect()
}

pub(super) fn find_refused_connections(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (node, report) in newest_anomaly_per_member(facts.status, OddityKind::TurnsAway) {
        if facts.view.turn_away_cause(NodeId(node.id), report) != OddityKind::IsStarting {
            let name = &node.name;
            let text = format!("{} cannot connect to {name}: {}.", report.seen_by, report.what);
            let otherwise = advise_log(&report.seen_by, "shows why the connection is refused");
            let advice = facts.advice_about_or(name, otherwise);
            findings.push(Finding::new(text, advice).about(name));
        }
    }
    findings
}

pub(super) fn find_duplicate_nodes(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (node, report) in newest_anomaly_per_member(facts.status, OddityKind::Stranger) {
        if shows_twin(facts.status, report) {
            let text = format!(
                "Another process that claims to be {} was refused: {}, reported by {} {:.0} s ago.",
                node.name, report.what, report.seen_by, report.seconds_ago
            );
            let is_about_node =
                |advice: &Advice| !node.answering && advice.affected_member() == Some(&node.name);
            let advice = facts.advice_or(is_about_node, advise_stop_twin(node, report).step());
            findings.push(Finding::new(text, advice).about(&node.name));
        }
    }
    findings
}

/// Both members report a difference, but each pair is listed once.
pub(super) fn find_config_mismatches(facts: &Facts<'_>) -> Vec<Finding> {
    let mut pairs = BTreeSet::new();
    let mut findings = Vec::new();
    for node in facts.status.nodes.iter().filter(|node| node.answering) {
        for report in anomalies_from_live_reporters(facts.status, node, OddityKind::Configuration) {
            let one = &node.name;
            let other = &report.seen_by;
            let pair = format!("{} and {}", one.min(other), one.max(other));
            if pairs.insert(pair.clone()) {
                let text =
                    format!("{one} and {other} are configured differently: {}.", report.what);
                let why = "explains the keys. Make them equal in the configurations of all nodes, and restart the \
                    nodes that you have changed";
                findings
                    .push(Finding::new(text, run("packmaster config example", why)).about(&pair));
            }
        }
    }
    findings
}

pub(super) fn find_implausible_messages(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (node, report) in newest_anomaly_per_member(facts.status, OddityKind::Number) {
        if report.seconds_ago < IMPLAUSIBLE_REPORT_DURATION_S {
            let text = format!(
                "An implausible message in the name of {} was ignored: {}, reported by {} {:.0} s ago.",
                node.name, report.what, report.seen_by, report.seconds_ago
            );
            let advice = advise_log(&report.seen_by, "shows the messages");
            findings.push(Finding::new(text, advice).about(&node.name));
        }
    }
    findings
}

/// A cluster may be left open on purpose, in a network of its own. So this is no warning.
pub(super) fn find_unprotected_peer_ports(facts: &Facts<'_>) -> Vec<Finding> {
    let is_open = |node: &&NodeStatus| {
        node.disbelieved.iter().any(|report| report.is(OddityKind::Unprotected))
    };
    let open = facts.status.nodes.iter().filter(is_open).map(|node| node.name.as_str());
    let names = Vec::from_iter(open).join(", ");
    if names.is_empty() {
        return Vec::new();
    }
    let text = format!(
        "Anyone who can connect to the peer ports of {names} can destroy this cluster. Allow only members and \
         administrators."
    );
    let why = "use certificates, or restrict the ports: see guides/security.md";
    vec![Finding::new(text, run("packmaster cert --help", why)).omit_from_summary()]
}
