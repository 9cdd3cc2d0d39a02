//! Ends what a node or proxy holds at the master when its link has ended: turns, delayed commits, and room for commits.
//!
//! Its registration and its oids stay, since it may come back with its clients.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::OpenMaster;
use crate::delays::{RetryTimer, SENDER_LOST_MS};
use crate::durus::SessionHost;
use crate::node::state::{Context, peers};
use crate::types::{BootId, Now};

const LOOK_EVERY_MS: u64 = 50;

#[derive(Default, Serialize, Deserialize)]
pub struct MissingSenders {
    missing_since: BTreeMap<SessionHost, Now>,
    look_timer: RetryTimer,
}

impl MissingSenders {
    /// A request proves that its sender lives, also before a heartbeat reports it.
    pub fn on_request(&mut self, sender: SessionHost) {
        self.missing_since.remove(&sender);
    }
}

impl OpenMaster {
    pub fn forget_lost_senders(
        &mut self,
        is_proxy_connected: impl Fn(BootId) -> bool,
        cx: &Context,
    ) {
        if !self.missing.look_timer.take_if_due(LOOK_EVERY_MS, cx.now) {
            return;
        }
        let is_connected = |host: &SessionHost| match *host {
            SessionHost::Node(id) => id == cx.setup.id || peers::is_peer_alive(id, cx),
            SessionHost::Proxy(id) => is_proxy_connected(id),
        };
        let senders = BTreeSet::from_iter(self.held.senders().chain(self.announced.senders()));
        let before = std::mem::take(&mut self.missing.missing_since);
        for host in senders.into_iter().filter(|host| !is_connected(host)) {
            let since = before.get(&host).copied().unwrap_or(cx.now);
            self.missing.missing_since.insert(host, since);
            if cx.now.since_ms(since) >= SENDER_LOST_MS {
                self.announced.on_sender_lost(host, cx.now);
                self.held.forget_requests_of(host, |_| mutant!(TurnsOutliveOwner));
            }
        }
    }
}
