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
const PROXY_SILENT_AFTER_MS: u64 = 5000;

/// The enrolled proxies that any node has reported since this process started.
#[derive(Default, Serialize, Deserialize)]
pub struct ProxySightings {
    proxies: BTreeMap<BootId, Sighting>,
    update_timer: RetryTimer,
    last_updated_at: Now,
    enrolled_count_at_update: usize,
}

#[derive(Serialize, Deserialize)]
struct Sighting {
    proxy_name: String,
    first_seen: Now,
    last_seen: Now,
}

impl Sighting {
    /// Whether this is the process that was started in place of `earlier`.
    fn is_restart_of(&self, earlier: &Sighting) -> bool {
        self.proxy_name == earlier.proxy_name
            && self.last_seen.mono_us > earlier.last_seen.mono_us
            && earlier.last_seen.since_ms(self.first_seen) < PROXY_SILENT_AFTER_MS
    }
}

impl ProxySightings {
    pub fn take_due_update(&mut self, cx: &Context) -> bool {
        let has_new_proxy = cx.control.proxies().len() > self.enrolled_count_at_update;
        self.update_timer.take_if_due(UPDATE_EVERY_MS, cx.now) || has_new_proxy
    }

    /// `own`: the proxies that follow this node.
    pub fn record_reported_proxies(&mut self, own: &[ProxyReport], cx: &Context) {
        for report in reported_proxies(own, cx) {
            let new = || Sighting {
                proxy_name: report.name.clone(),
                first_seen: cx.now,
                last_seen: cx.now,
            };
            self.proxies.entry(BootId(report.id)).or_insert_with(new).last_seen = cx.now;
        }
        self.proxies.retain(|id, _| cx.control.enrolled(*id).is_some());
        self.last_updated_at = cx.now;
        self.enrolled_count_at_update = cx.control.proxies().len();
    }

    /// The names of the proxies that have fallen silent, and were not started again.
    pub fn silent_proxy_names(&self) -> impl Iterator<Item = &str> {
        let is_silent = |proxy: &&Sighting| {
            self.last_updated_at.since_ms(proxy.last_seen) >= PROXY_SILENT_AFTER_MS
                && !self.proxies.values().any(|other| other.is_restart_of(proxy))
        };
        self.proxies.values().filter(is_silent).map(|proxy| proxy.proxy_name.as_str())
    }
}
