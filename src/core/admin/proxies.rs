//! The proxies in the status, from the reports of the nodes that they follow.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::certificate::{EXPIRES_SOON_DAYS, days_left};
use super::view::ClusterView;

/// `ctl status` lists this many, and counts the others.
const LISTED_MAX: usize = 5;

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

pub(super) fn proxies_status(view: &ClusterView) -> ProxiesStatus {
    let mut reports = Vec::new();
    for (member, beat) in view.fresh_beats() {
        let reported = beat.report().proxies.iter();
        let enrolled = reported.filter(|proxy| view.state.proxies.contains_key(&proxy.id));
        reports.extend(enrolled.map(|proxy| (proxy, &member.name)));
    }
    // The node that a proxy has left may still report it.
    reports.sort_by_key(|(proxy, _)| proxy.incarnation);
    let newest = reports.into_iter().map(|(proxy, node)| {
        let expires = i64::try_from(proxy.certificate_expires_s).unwrap_or(0);
        let certificate = (expires > 0).then(|| ProxyCertificate {
            name: proxy.certificate_name.clone(),
            expires_seconds: proxy.certificate_expires_s,
            days_left: days_left(expires, (view.now_wall_us / 1_000_000) as i64),
        });
        let name = proxy.name.clone();
        (proxy.id, ProxyStatus { name, node: node.clone(), clients: proxy.clients, certificate })
    });
    let mut connected: Vec<_> = BTreeMap::from_iter(newest).into_values().collect();
    connected.sort();
    let strays: BTreeSet<_> =
        view.fresh_beats().flat_map(|(_, beat)| &beat.report().stray_proxies).collect();
    ProxiesStatus {
        silent: view.state.proxies.len() - connected.len(),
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
    pub(super) fn expiring_certificates(&self) -> BTreeMap<&String, i64> {
        let certificates = self.connected.iter().flat_map(|proxy| &proxy.certificate);
        let expiring = certificates.filter(|certificate| certificate.days_left < EXPIRES_SOON_DAYS);
        expiring.map(|certificate| (&certificate.name, certificate.days_left)).collect()
    }

    pub(super) fn status_lines(&self, lists_each: bool) -> String {
        let Some(summary) = self.summary() else { return String::new() };
        let mut out = format!("proxies {summary}\n");
        for proxy in self.connected.iter().take(if lists_each { LISTED_MAX } else { 0 }) {
            let clients = clients(proxy.clients);
            out += &format!("proxy   {} follows {}, {clients}\n", proxy.name, proxy.node);
        }
        if lists_each && self.connected.len() > LISTED_MAX {
            out +=
                &format!("proxy   {} more: see --output json\n", self.connected.len() - LISTED_MAX);
        }
        out
    }
}
