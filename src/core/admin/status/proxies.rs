//! The proxies in the status, from the reports of the nodes that they follow.

use std::collections::{BTreeMap, BTreeSet};

use packmaster_proto::control::ProxyReport;
use serde::{Deserialize, Serialize};

use super::certificate::{EXPIRES_SOON_DAYS, days_left};
use crate::admin::view::ClusterView;
use crate::next_step::printable;

/// `ctl status` lists this many, and counts the others.
const LISTED_MAX: usize = 5;
/// For so long a proxy may reach only one node, before that is a problem.
const SOLE_NODE_MS: u64 = 20_000;

/// All enrolled proxies.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ProxiesStatus {
    /// The proxies that a node hears, sorted by name.
    pub connected: Vec<ProxyStatus>,
    /// The number of proxies that are still enrolled, although no node hears them.
    pub silent: usize,
    /// The names of proxies that belong to another cluster, and reach only this one. They serve no client. Left out if
    /// there is none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub of_other_cluster: Vec<String>,
}

/// A proxy that is connected to a node, as that node reports it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProxyStatus {
    /// The name that it gives itself, and in parentheses what its connection proves.
    pub name: String,
    /// The node that it follows.
    pub node: String,
    /// Number of its clients.
    pub clients: u64,
    /// The proxy's certificate; `null` without TLS.
    #[serde(default)]
    pub certificate: Option<ProxyCertificate>,
    /// The nodes with data that answer it. Empty if the proxy does not report them.
    #[serde(default)]
    pub reaches: Vec<String>,
}

/// The certificate that a proxy shows to nodes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProxyCertificate {
    /// The name in the certificate, as `packmaster cert renew` takes it.
    pub name: String,
    /// The earliest expiry in the certificate's chain, in seconds since 1970.
    pub expires_seconds: u64,
    /// Full days until then.
    pub days_left: i64,
}

/// The version of a connected proxy.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProxyVersion {
    /// As in [`ProxyStatus`].
    pub name: String,
    /// `null` if it is not known.
    pub version: Option<String>,
}

/// The newest report of each enrolled proxy, with the node that has made it.
pub(in crate::admin) fn newest_reports(
    view: &ClusterView,
) -> impl Iterator<Item = (&ProxyReport, &String)> {
    let mut reports = Vec::new();
    for (member, beat) in view.fresh_beats() {
        let reported = beat.report().proxies.iter();
        let enrolled =
            reported.filter(|proxy| view.state.enrolled(crate::types::BootId(proxy.id)).is_some());
        reports.extend(enrolled.map(|proxy| (proxy, &member.name)));
    }
    // The node that a proxy has left may still report it.
    reports.sort_by_key(|(proxy, _)| proxy.incarnation);
    BTreeMap::from_iter(reports.into_iter().map(|report| (report.0.id, report))).into_values()
}

/// The names of the proxies that the loss of their node would cut off, although other nodes run.
pub(super) fn with_sole_node(view: &ClusterView) -> Vec<String> {
    let reports = newest_reports(view).filter(|(proxy, _)| proxy.sole_node_ms >= SOLE_NODE_MS);
    reports.map(|(proxy, _)| proxy.name.clone()).collect()
}

pub(in crate::admin) fn proxy_versions(view: &ClusterView) -> Vec<ProxyVersion> {
    let mut all = Vec::from_iter(newest_reports(view).map(|(proxy, _)| ProxyVersion {
        name: proxy.name.clone(),
        version: crate::admin::non_empty(&printable(&proxy.version)),
    }));
    let troubles = view.fresh_beats().flat_map(|(_, beat)| &beat.report().troubled_proxies);
    let refused = troubles.filter(|trouble| !trouble.version.is_empty());
    let refused = BTreeSet::from_iter(refused.map(|proxy| (&proxy.name, &proxy.version)));
    all.extend(refused.into_iter().map(|(name, version)| ProxyVersion {
        name: name.clone(),
        version: Some(printable(version)),
    }));
    all.sort();
    all
}

pub(super) fn proxies_status(view: &ClusterView) -> ProxiesStatus {
    let newest = newest_reports(view).map(|(proxy, node)| {
        let expires = i64::try_from(proxy.certificate_expires_s).unwrap_or(0);
        let certificate = (expires > 0).then(|| ProxyCertificate {
            name: proxy.certificate_name.clone(),
            expires_seconds: proxy.certificate_expires_s,
            days_left: days_left(expires, (view.now_wall_us / 1_000_000) as i64),
        });
        let name = proxy.name.clone();
        ProxyStatus {
            name,
            node: node.clone(),
            clients: proxy.clients,
            certificate,
            reaches: proxy.reached.clone(),
        }
    });
    let mut connected = Vec::from_iter(newest);
    connected.sort();
    let strays: BTreeSet<_> =
        view.fresh_beats().flat_map(|(_, beat)| &beat.report().stray_proxies).collect();
    ProxiesStatus {
        silent: view.state.proxies().len() - connected.len(),
        connected,
        of_other_cluster: strays.into_iter().cloned().collect(),
    }
}

/// The count as text, such as "1 client" or "3 clients".
pub fn clients(count: u64) -> String {
    format!("{count} client{}", if count == 1 { "" } else { "s" })
}

impl ProxiesStatus {
    /// A one-line summary of the proxies; `None` if there is no proxy.
    pub fn summary(&self) -> Option<String> {
        let all = self.connected.iter().map(|proxy| proxy.clients).fold(0, u64::saturating_add);
        let mut text = format!("{} connected, with {}", self.connected.len(), clients(all));
        if self.silent > 0 {
            text += &format!("; {} silent (forgotten after 10 minutes)", self.silent);
        }
        if !self.of_other_cluster.is_empty() {
            text += &format!("; {} of another cluster", self.of_other_cluster.len());
        }
        (*self != ProxiesStatus::default()).then_some(text)
    }

    /// The days left of each certificate that expires soon, by its name, which several proxies may share.
    pub(in crate::admin) fn expiring_certificates(&self) -> BTreeMap<&String, i64> {
        let certificates = self.connected.iter().flat_map(|proxy| &proxy.certificate);
        let expiring = certificates.filter(|certificate| certificate.days_left < EXPIRES_SOON_DAYS);
        expiring.map(|certificate| (&certificate.name, certificate.days_left)).collect()
    }

    pub(in crate::admin) fn status_lines(
        &self,
        versions: &[ProxyVersion],
        lists_each: bool,
    ) -> String {
        let Some(summary) = self.summary() else { return String::new() };
        let describe = |name: Option<&String>| {
            let named = versions.iter().filter(|proxy| name.is_none_or(|name| *name == proxy.name));
            let known = BTreeSet::from_iter(named.filter_map(|proxy| proxy.version.as_ref()));
            String::from_iter(known.iter().map(|version| format!(" · {version}")))
        };
        let mut out = format!("proxies {summary}{}\n", describe(None));
        for proxy in self.connected.iter().take(if lists_each { LISTED_MAX } else { 0 }) {
            let clients = clients(proxy.clients) + &describe(Some(&proxy.name));
            out += &format!("proxy   {} follows {}, {clients}\n", proxy.name, proxy.node);
        }
        if lists_each && self.connected.len() > LISTED_MAX {
            out += &format!("proxy   {} more: see --json\n", self.connected.len() - LISTED_MAX);
        }
        out
    }
}
