//! A node that joins or has moved asks a member to connect to it, and so learns whether its address works.
//!
//! With a majority, the cluster learns a new address from the node's own connections (`peers`). Without one, as with two
//! voters, the member that was asked looks for the node there until the cluster has agreed on the address.

use std::collections::BTreeSet;
use std::sync::Arc;

use packmaster_core::admin::model::Status;
use packmaster_core::types::NodeId;
use packmaster_proto::admin::SetMember;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::control::MemberChange;
use packmaster_proto::entry::node_request::Kind;
use packmaster_proto::entry::{CallBack, Reply};

use super::{Enrolment, ask_core, others};
use crate::config::host_and_port;
use crate::enrolment::call::{call_node, reach};
use crate::enrolment::issuer::member_of;
use crate::enrolment::{EnrolmentError, Result, refuse};
use crate::node::admin::admin_gateway::AdminGateway;
use crate::security::entry;
use crate::security::issuing::Issued;
use crate::system::lock;

/// Tells the others where this node is, if they may be looking for it elsewhere.
pub(super) fn announce(this: &Enrolment, status: &Status) -> Result<()> {
    let peer = this.own_peer(status);
    if status.own().is_none_or(|own| own.addresses.peer == peer) || status.raft_leader.is_some() {
        return Ok(());
    }
    let mut addresses = BTreeSet::from_iter(others(status).map(|node| node.addresses.peer.clone()));
    // The others may have moved too.
    addresses.extend(lock(&this.announced).values().cloned());
    addresses.extend(this.home.note()?.nodes.into_iter().filter(|address| *address != peer));
    let tls = entry::certified(&this.keys.get());
    for address in addresses {
        let request = Kind::CallBack(CallBack { peer: peer.clone(), is_joining: false });
        // It is repeated while the cluster has no leader.
        let _ = call_node(&address, &tls, None, request);
    }
    Ok(())
}

/// `look_at` makes the links try another address for a member.
pub(super) async fn call_back(
    this: &Arc<Enrolment>,
    gateway: &AdminGateway,
    (caller, request): (&Issued, CallBack),
    status: &Status,
    look_at: &(dyn Fn(NodeId, &str) + Sync),
) -> Result<Reply> {
    let CallBack { peer, is_joining } = request;
    if host_and_port(&peer).is_none() {
        return refuse("this is no peer address");
    }
    let (address, name, me) =
        (peer.clone(), caller.identity.name.clone(), status.answered_by.clone());
    this.blocking(move |this| {
        reach(&address, &entry::certified(&this.keys.get()), &name).map_err(|error| {
            EnrolmentError::NotNow(format!(
                "{me} cannot connect to this host at {address} ({error}). Open that port in the firewall, or repeat \
                 the command with --advertise and an address at which {me} reaches this host"
            ))
        })
    })
    .await?;
    if is_joining {
        lock(&this.reached).insert(caller.identity.name.clone(), peer.clone());
    }
    let moved =
        member_of(status, caller).filter(|node| !node.answering && node.addresses.peer != peer);
    match moved {
        Some(node) if status.raft_leader.is_none() => {
            look_at(NodeId(node.id), &peer);
            lock(&this.announced).insert(node.id, peer);
        }
        // It has never had the cluster's state, so it cannot know that its address has changed.
        Some(node) if is_joining => {
            let change = Some(MemberChange { peer: Some(peer), ..MemberChange::default() });
            let reason = "it has corrected its address while it joins".to_owned();
            let set =
                SetMember { node: node.name.clone(), dry_run: false, force: true, reason, change };
            ask_core(gateway, "automatic", Verb::SetMember(set)).await?;
        }
        _ => {}
    }
    Ok(Reply::default())
}
