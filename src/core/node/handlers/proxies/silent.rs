//! Remembers the names of proxies, so that the status can name one that no node hears any more.
//!
//! The replicated state lists proxies only by their ids. So each node names only those that it has heard of itself.

use std::collections::BTreeMap;

use packmaster_proto::control::ProxyReport;
use serde::{Deserialize, Serialize};

use super::expiry::reported_proxies;
use crate::delays::RetryTimer;
use crate::node::state::Context;
use crate::types::{BootId, Now};

const UPDATE_EVERY_MS: u64 = 1000;
/// A proxy is silent if no node has reported it for this long. A change of its node takes much less.
const SILENT_MS: u64 = 5000;

/// The enrolled proxies that any node has reported since this process started.
#[derive(Default, Serialize, Deserialize)]
pub struct ProxySightings {
    proxies: BTreeMap<BootId, Sighting>,
    timer: RetryTimer,
    updated: Now,
    enrolled: usize,
}

#[derive(Serialize, Deserialize)]
struct Sighting {
    name: String,
    first: Now,
    last: Now,
}

impl Sighting {
    /// Whether this is the process that was started in place of `earlier`.
    fn replaces(&self, earlier: &Sighting) -> bool {
        self.name == earlier.name
            && self.last.mono_us > earlier.last.mono_us
            && earlier.last.since_ms(self.first) < SILENT_MS
    }
}

impl ProxySightings {
    pub fn is_due(&mut self, cx: &Context) -> bool {
        let has_new_proxy = cx.control.proxies().len() > self.enrolled;
        self.timer.take(UPDATE_EVERY_MS, cx.now) || has_new_proxy
    }

    /// `own`: the proxies that follow this node.
    pub fn update(&mut self, own: &[ProxyReport], cx: &Context) {
        for report in reported_proxies(own, cx) {
            let new = || Sighting { name: report.name.clone(), first: cx.now, last: cx.now };
            self.proxies.entry(BootId(report.id)).or_insert_with(new).last = cx.now;
        }
        self.proxies.retain(|id, _| cx.control.enrolled(*id).is_some());
        self.updated = cx.now;
        self.enrolled = cx.control.proxies().len();
    }

    /// The names of the proxies that have fallen silent, and were not started again.
    pub fn silent(&self) -> impl Iterator<Item = &str> {
        let is_silent = |proxy: &&Sighting| {
            self.updated.since_ms(proxy.last) >= SILENT_MS
                && !self.proxies.values().any(|other| other.replaces(proxy))
        };
        self.proxies.values().filter(is_silent).map(|proxy| proxy.name.as_str())
    }
}
