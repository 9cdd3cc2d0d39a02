//! A node's side of the rule that a proxy never goes back to former voters (`proxy/nodes/voters.rs`).

use packmaster_proto::control::proxy_trouble::Cause;
use packmaster_proto::control::{ProxyReport, ProxyTrouble};
use packmaster_proto::proxy::{MemberDisk, RaftVoters};
use serde::{Deserialize, Serialize};

use super::expiry::reported_proxies;
use crate::node::state::Context;

pub(super) fn for_pong(cx: &Context) -> RaftVoters {
    let disk = |node, uuid| {
        let number = u128::from_be_bytes(uuid);
        MemberDisk { node, digest: (number >> 64) as u64 ^ number as u64 }
    };
    let present =
        cx.control.members().filter_map(|member| Some(disk(member.id.0, member.disk_uuid?)));
    let replaced = cx.control.replacements().disks.iter();
    let replaced = replaced
        .filter_map(|former| Some(disk(former.node, former.disk_uuid[..].try_into().ok()?)));
    RaftVoters {
        node: cx.setup.id.0,
        ids: cx.control.raft_voters().into_iter().map(|id| id.0).collect(),
        members_changed: cx.control.members_changed(),
        last_node: cx.control.last_node().0,
        rescues: cx.control.rescues().iter().map(|id| id.to_vec().into()).collect(),
        disks: present.chain(replaced).collect(),
    }
}

/// A sole voter has no other sign that its disk is an old copy. So it keeps the proxy's word when the proxy is gone.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct RefusalByProxy {
    proxy_name: Option<String>,
}

impl RefusalByProxy {
    pub(super) fn on_ping(&mut self, trouble: Option<&(String, i32)>, cx: &Context) {
        if let Some((name, cause)) = trouble
            && *cause == i32::from(Cause::FormerVoters)
            && cx.control.raft_voters() == [cx.setup.id]
        {
            self.proxy_name = Some(name.clone());
        }
    }

    /// `own`: the proxies that follow this node.
    pub(super) fn end_if_proxy_follows(&mut self, own: &[ProxyReport], cx: &Context) {
        self.proxy_name.take_if(|name| reported_proxies(own, cx).any(|proxy| proxy.name == *name));
    }

    pub(super) fn trouble(&self) -> Option<ProxyTrouble> {
        self.proxy_name.clone().map(|name| ProxyTrouble {
            name,
            cause: Cause::FormerVoters.into(),
            ..Default::default()
        })
    }
}
