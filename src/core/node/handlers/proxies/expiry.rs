//! Ends the enrollment of proxies that have died without leaving.
//!
//! Every node tracks how long proxies have been silent, so that the count does not restart with each master. Safety
//! does not depend on these times: a proxy that was forgotten by mistake disconnects its clients.
//!
//! A proxy that holds the oid of a missing root is forgotten much sooner, since until then nobody can use the database.

use std::collections::BTreeMap;

use packmaster_proto::control::command::Kind;
use packmaster_proto::control::{ProxyForgotten, ProxyReport};
use serde::{Deserialize, Serialize};

use crate::delays::{ROOT_HOLDER_SILENT_MS, RetryTimer};
use crate::node::state::{Context, consensus, peers};
use crate::types::{BootId, NodeId, Now};

/// A proxy is forgotten after this many consecutive checks have not found it. Counting checks instead of time leaves
/// out periods in which this node is suspended or has no master.
const MISSED_CHECKS_MAX: u64 = 20;

/// Detects dead proxies: counts the consecutive checks in which no node has reported each enrolled proxy.
#[derive(Default, Serialize, Deserialize)]
pub struct DeadProxyDetector {
    missed_checks: BTreeMap<BootId, u64>,
    check_timer: RetryTimer,
    /// The proxy that holds the oid of the missing root object, and since when no node has heard from that proxy.
    blocker: Option<(BootId, Now)>,
}

fn live_peers(cx: &Context) -> impl Iterator<Item = NodeId> {
    let members = cx.control.members().map(|member| member.id);
    members.filter(|id| *id != cx.setup.id && peers::is_peer_alive(*id, cx))
}

/// The proxies that follow any node that this node hears, and then `own`.
pub(super) fn reported_proxies<'a>(
    own: &'a [ProxyReport],
    cx: &'a Context,
) -> impl Iterator<Item = &'a ProxyReport> {
    let beats = live_peers(cx).filter_map(|id| cx.peers.health().heartbeat(id));
    beats.flat_map(|beat| &beat.report().proxies).chain(own)
}

impl DeadProxyDetector {
    pub fn take_due_check(&mut self, cx: &Context) -> bool {
        self.check_timer.take_if_due(cx.setup.timing.proxy_forgotten_ms / MISSED_CHECKS_MAX, cx.now)
    }

    /// Forgets `blocker`, the proxy that holds the oid of the missing root object, if it stays silent. `own`: the
    /// proxies that use this node.
    pub fn forget_silent_root_holder(
        &mut self,
        blocker: Option<BootId>,
        own: &[ProxyReport],
        cx: &mut Context,
    ) {
        let is_silent =
            |proxy: &BootId| reported_proxies(own, cx).all(|report| report.id != proxy.0);
        self.blocker = blocker.filter(is_silent).map(|proxy| {
            self.blocker.filter(|(before, _)| *before == proxy).unwrap_or((proxy, cx.now))
        });
        let is_over =
            |(_, since): &mut (BootId, Now)| cx.now.since_ms(*since) >= ROOT_HOLDER_SILENT_MS;
        if let Some((proxy, _)) = self.blocker.take_if(is_over)
            && let Some(enrolled) = cx.control.enrolled(proxy)
        {
            slog::info!(cx.log, "forgetting a silent proxy that holds the oid of the missing root";
                "id" => format!("{:016x}", proxy.0));
            let forgotten = ProxyForgotten { proxy: proxy.0, enrolled };
            consensus::propose(Kind::ProxyForgotten(forgotten), cx);
        }
    }

    /// Counts one check; the master forgets proxies that have missed too many. `own`: the proxies that use this node.
    pub fn forget_dead_proxies(&mut self, own: &[ProxyReport], cx: &mut Context) {
        let me = cx.setup.id;
        let master = peers::followed_master(cx).map(|(_, id)| id);
        let voters = cx.control.raft_voters();
        let is_present = |id: &&NodeId| **id == me || live_peers(cx).any(|peer| peer == **id);
        let present = voters.iter().filter(is_present).count();
        if master.is_none() || 2 * present <= voters.len() {
            return;
        }
        let missed = |(id, _)| (id, self.missed_checks.get(&id).map_or(1, |count| count + 1));
        self.missed_checks = cx.control.proxies().map(missed).collect();
        for proxy in reported_proxies(own, cx) {
            self.missed_checks.remove(&BootId(proxy.id));
        }
        let is_gone =
            |id| master == Some(me) && self.missed_checks.get(&id) > Some(&MISSED_CHECKS_MAX);
        let gone: Vec<_> = cx.control.proxies().filter(|(id, _)| is_gone(*id)).collect();
        for (id, enrolled) in gone {
            slog::info!(cx.log, "forgetting a silent proxy"; "id" => format!("{:016x}", id.0));
            consensus::propose(Kind::ProxyForgotten(ProxyForgotten { proxy: id.0, enrolled }), cx);
        }
    }
}
