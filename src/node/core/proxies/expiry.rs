//! Ends the enrollment of proxies that have died without leaving.
//!
//! Every node keeps the times, so that they do not begin again with each master. Safety does not depend on them: a proxy that was
//! forgotten by mistake disconnects its clients.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::delays::Retry;
use crate::node::core::context::Context;
use crate::proto::control::command::Kind;
use crate::proto::control::{ProxyForgotten, ProxyReport};
use crate::types::BootId;

/// A proxy is forgotten after this many checks in a row that have not found it. Checks are counted instead of time, so that it does
/// not count while this node is suspended or has no master.
const CHECKS: u64 = 20;

#[derive(Default, Serialize, Deserialize)]
pub struct Expiry {
    missed: BTreeMap<BootId, u64>,
    checked: Retry,
}

impl Expiry {
    pub fn is_due(&mut self, cx: &Context) -> bool {
        self.checked.take(cx.setup.timing.proxy_forgotten_ms / CHECKS, cx.now)
    }

    /// `own`: the proxies that use this node.
    pub fn poll(&mut self, own: &[ProxyReport], cx: &mut Context) {
        let me = cx.setup.id;
        let heard = cx.control.members().map(|it| it.id).filter(|id| *id != me && cx.is_heard(*id));
        let heard: Vec<_> = heard.collect();
        let master = cx.followed_master().map(|(_, id)| id);
        let voters = cx.control.raft_voters();
        let present = voters.iter().filter(|id| **id == me || heard.contains(id)).count();
        if master.is_none() || 2 * present <= voters.len() {
            return;
        }
        let missed = |(id, _)| (id, self.missed.get(&id).map_or(1, |it| it + 1));
        self.missed = cx.control.proxies().map(missed).collect();
        let beats = heard.iter().filter_map(|id| cx.peers.health.beat(*id));
        for proxy in beats.flat_map(|beat| &beat.report().proxies).chain(own) {
            self.missed.remove(&BootId(proxy.id));
        }
        let is_gone = |id| master == Some(me) && self.missed.get(&id) > Some(&CHECKS);
        let gone: Vec<_> = cx.control.proxies().filter(|(id, _)| is_gone(*id)).collect();
        for (id, enrolled) in gone {
            slog::info!(cx.log, "forgetting a silent proxy"; "id" => format!("{:016x}", id.0));
            cx.propose(Kind::ProxyForgotten(ProxyForgotten { proxy: id.0, enrolled }));
        }
    }
}
