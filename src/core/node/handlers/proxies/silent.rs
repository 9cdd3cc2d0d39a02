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

/// When each enrolled proxy was reported by any node.
#[derive(Default, Serialize, Deserialize)]
pub struct ProxySightings {
    proxies: BTreeMap<BootId, Sighting>,
    update_timer: RetryTimer,
    last_updated_at: Now,
    enrolled_count_at_update: usize,
}

#[derive(Serialize, Deserialize)]
struct Sighting {
    /// Empty if no node has reported the proxy since this process started.
    proxy_name: String,
    was_started_again: bool,
    first_seen: Now,
    last_seen: Now,
}

impl Sighting {
    /// Whether this is the process that was started in place of `earlier`.
    fn is_restart_of(&self, earlier: &Sighting) -> bool {
        !self.proxy_name.is_empty()
            && (self.proxy_name == earlier.proxy_name || earlier.proxy_name.is_empty())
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
        let new = || Sighting {
            proxy_name: String::new(),
            was_started_again: false,
            first_seen: cx.now,
            last_seen: cx.now,
        };
        for (id, _) in cx.control.proxies() {
            self.proxies.entry(id).or_insert_with(new);
        }
        for report in reported_proxies(own, cx) {
            let sighting = self.proxies.entry(BootId(report.id)).or_insert_with(new);
            sighting.proxy_name.clone_from(&report.name);
            sighting.was_started_again = false;
            sighting.last_seen = cx.now;
        }
        // This is remembered, since the later process may leave before the earlier one is forgotten.
        let unheard = self.proxies.iter().filter(|(_, proxy)| proxy.last_seen != cx.now);
        let restarted = unheard
            .filter(|(_, proxy)| self.proxies.values().any(|other| other.is_restart_of(proxy)));
        for id in Vec::from_iter(restarted.map(|(id, _)| *id)) {
            self.proxies.entry(id).and_modify(|proxy| proxy.was_started_again = true);
        }
        self.proxies.retain(|id, _| cx.control.enrolled(*id).is_some());
        self.last_updated_at = cx.now;
        self.enrolled_count_at_update = cx.control.proxies().len();
    }

    /// The names of the proxies that have fallen silent, and were not started again. A name may be empty.
    pub fn silent_proxy_names(&self) -> impl Iterator<Item = &str> {
        let is_silent = |proxy: &&Sighting| {
            self.last_updated_at.since_ms(proxy.last_seen) >= PROXY_SILENT_AFTER_MS
                && !proxy.was_started_again
        };
        self.proxies.values().filter(is_silent).map(|proxy| proxy.proxy_name.as_str())
    }
}
