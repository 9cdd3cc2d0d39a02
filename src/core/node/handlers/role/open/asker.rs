//! Who has sent a request, and how the answer reaches that process.

use serde::{Deserialize, Serialize};

use crate::durus::{MasterAnswer, SessionHost, SessionKey};
use crate::node::state::Context;
use crate::replication::requests::ReplyEnvelope;
use crate::types::{BootId, NodeId};

/// Identifies a request by the process that sent it and the request's number. The next process of the same node begins
/// again with number 1, so the answer for one process must never be sent to another.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestKey {
    /// The node that gets the answer. For a proxy, this is the node that has forwarded the request.
    pub(super) reply_node: NodeId,
    pub(super) boot: BootId,
    pub(super) proxy_incarnation: u64,
    pub(super) request_id: u64,
}

impl RequestKey {
    pub fn is_from_client_of(&self, node: NodeId) -> bool {
        self.session_host() == SessionHost::Node(node)
    }

    pub fn session_host(&self) -> SessionHost {
        match self.proxy_incarnation {
            0 => SessionHost::Node(self.reply_node),
            _ => SessionHost::Proxy(self.boot),
        }
    }

    pub fn session_key(&self, conn_number: u64) -> SessionKey {
        SessionKey { host: self.session_host(), conn_number }
    }
}

pub fn send_answer(to: RequestKey, answer: MasterAnswer, cx: &mut Context) {
    let RequestKey { reply_node, boot, request_id: id, .. } = to;
    let epoch = cx.voter.promised();
    // After a sync or a conflict, a session may also wait for a transaction that is not committed yet.
    let seq = if let MasterAnswer::Committed(seq) = answer { seq } else { cx.file.tip().seq };
    cx.peers.raise_awaited_seq(reply_node, seq);
    cx.send_master_reply(reply_node, ReplyEnvelope { epoch, boot, id, answer });
}

/// Sends a proxy a keepalive for a repeated request that must still wait. A proxy that gets no answers leaves its node,
/// and its sessions lose their turns. No request has the answer's number, 0, so it has no other effect.
pub fn send_keepalive_to_proxy(to: RequestKey, cx: &mut Context) {
    if matches!(to.session_host(), SessionHost::Proxy(_)) {
        send_answer(RequestKey { request_id: 0, ..to }, MasterAnswer::Done, cx);
    }
}
