//! Decides whether this node confirms an epoch for a sync (`role::confirm`).

use super::{Act, may};
use crate::durus::RequestToMaster;
use crate::node::state::Context;
use crate::replication::requests::RequestEnvelope;
use crate::types::{Epoch, NodeId};

/// Whether this node is certain that it has promised `epoch`, and no newer one.
pub fn may_confirm_epoch(epoch: Epoch, cx: &Context) -> bool {
    // A late request of an earlier epoch must not be answered for this one. The master may be the same process,
    // whose rounds begin again with each epoch.
    let of_this_epoch = epoch == cx.voter.promised() || mutant!(ConfirmOfNewerEpoch);
    of_this_epoch && may(Act::Confirm, cx)
}

/// Sends a request to the master. A sync carries this node's confirmation if it can give one, and never a proxy's.
pub fn ask_master(master: NodeId, mut request: RequestEnvelope, cx: &mut Context) {
    if let RequestToMaster::Sync | RequestToMaster::ConfirmedSync = request.ask {
        let confirms = may_confirm_epoch(request.epoch, cx);
        request.ask = if confirms { RequestToMaster::ConfirmedSync } else { RequestToMaster::Sync };
    }
    cx.send_request_to_master(master, request);
}
