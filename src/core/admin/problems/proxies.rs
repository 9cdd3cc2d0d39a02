//! Proxies that cannot serve their clients.

use std::collections::BTreeMap;

use packmaster_proto::control::proxy_trouble::Cause;

use super::{Facts, Finding};
use crate::admin::model::{Certainty, Verdict};
use crate::admin::status::proxies::ProxyStatus;
use crate::next_step::run;
use crate::versions::PROGRAM_VERSION;

/// The names of the proxies that cannot serve, each with its cause. A proxy reports to all nodes, and is listed once.
fn trouble_cause_by_proxy<'a>(facts: &Facts<'a>) -> BTreeMap<&'a str, Cause> {
    let mut causes = BTreeMap::new();
    for trouble in facts.view.fresh_beats().flat_map(|(_, beat)| &beat.report().troubled_proxies) {
        // What a proxy says about itself is worth more than its silence.
        let cause = causes.entry(trouble.name.as_str()).or_insert(trouble.cause());
        if *cause == Cause::Silent {
            *cause = trouble.cause();
        }
    }
    causes
}

pub(super) fn find_proxies_not_ready(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |(name, cause): (&str, Cause)| {
        let why = match cause {
            Cause::NoMaster => ": it reaches no master",
            Cause::NoMajority => ": its master has no majority",
            Cause::NoData => ": it gets no data, although nodes answer its pings",
            Cause::OtherCause => "",
            Cause::OtherVersion => {
                let why = format!("after you have installed packmaster {PROGRAM_VERSION} there");
                let advice = run("packmaster proxy reload", why).on(format!("the host of {name}"));
                let text = format!("The proxy {name} cannot serve: the nodes refuse its version.");
                return Some(Finding::new(text, advice).about(name));
            }
            Cause::Silent | Cause::FormerVoters => return None,
        };
        let advice = if facts.claims.takes_commits == Certainty::Disproved {
            "shows how the proxy sees each node. It serves again when the cluster is available"
        } else {
            "shows how the proxy sees each node. If the cluster is available, check the firewalls and the MTU between \
             that host and the nodes"
        };
        Some(proxy_finding(name, format!("The proxy {name} cannot serve{why}."), advice))
    };
    trouble_cause_by_proxy(facts).into_iter().filter_map(finding).collect()
}

pub(super) fn find_proxies_with_sole_node(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |proxy: &ProxyStatus| {
        let ProxyStatus { name, node, .. } = proxy;
        let text = format!(
            "The proxy {name} reaches only {node}. If {node} fails, the proxy's clients stop."
        );
        let why = "shows why it reaches no other node. Let the firewalls admit that host to the peer port of each node";
        proxy_finding(name, text, why)
    };
    let has_sole_node = |proxy: &&ProxyStatus| {
        proxy.reaches.len() == 1 && facts.grounds.proxies_with_sole_node.contains(&proxy.name)
    };
    facts.status.proxies.connected.iter().filter(has_sole_node).map(finding).collect()
}

/// The cluster cannot tell a proxy that is cut off from one whose host was shut down for good. So this is no warning.
pub(super) fn find_silent_proxies(facts: &Facts<'_>) -> Vec<Finding> {
    // The answering node may be the one that is cut off.
    if facts.status.verdict == Verdict::Unavailable {
        return Vec::new();
    }
    let finding = |(name, _): (&str, Cause)| {
        let why = "shows whether the proxy runs, and why it reaches no node";
        proxy_finding(name, format!("No node hears the proxy {name} any more."), why)
    };
    let causes = trouble_cause_by_proxy(facts).into_iter();
    causes
        .filter(|(name, cause)| *cause == Cause::Silent && !name.is_empty())
        .map(finding)
        .collect()
}

/// Without any proxy, the applications that have used one are probably down. A proxy that is stopped leaves.
pub(super) fn find_last_proxy_gone(facts: &Facts<'_>) -> Vec<Finding> {
    let causes = trouble_cause_by_proxy(facts);
    let are_all_silent = !causes.is_empty() && causes.values().all(|cause| *cause == Cause::Silent);
    if !are_all_silent
        || !facts.status.proxies.connected.is_empty()
        || facts.status.verdict == Verdict::Unavailable
    {
        return Vec::new();
    }
    let name = causes.into_keys().rfind(|name| !name.is_empty()).unwrap_or("the application");
    let why = "shows whether the proxy runs, and how to start it. If it is no longer needed, this warning ends after \
        10 minutes";
    let advice = run("packmaster proxy status", why).on(format!("the host of {name}"));
    vec![Finding::new(
        "No proxy is connected, and the last one has vanished without being stopped.",
        advice,
    )]
}

pub(super) fn find_proxies_of_other_cluster(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |name: &String| {
        let text = format!("{name} belongs to another cluster, so this proxy serves no client.");
        let why = "correct the proxy's list of nodes, or restart it to use this cluster";
        proxy_finding(name, text, why)
    };
    facts.status.proxies.of_other_cluster.iter().map(finding).collect()
}

fn proxy_finding(name: &str, text: String, why: &str) -> Finding {
    let advice = run("packmaster proxy status", why).on(format!("the host of {name}"));
    Finding::new(text, advice).about(name)
}
