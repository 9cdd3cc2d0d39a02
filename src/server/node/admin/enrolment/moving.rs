//! A node that joins or has moved asks a member to connect to it, and so learns whether its address works.
//!
//! With a majority, that member has the cluster agree on the address. Without one, as with two voters, it looks for the
//! node there until the cluster has agreed.

use std::collections::BTreeSet;
use std::sync::Arc;

use packmaster_core::admin::model::Status;
use packmaster_core::control::AUTOMATIC;
use packmaster_core::types::NodeId;
use packmaster_proto::admin::SetMember;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::control::MemberChange;
use packmaster_proto::entry::node_request::Kind;
use packmaster_proto::entry::{CallBack, Reply};
use slog::warn;

use super::{EnrolmentService, ask_core, members_refusing_us, other_members};
use crate::config::host_and_port;
use crate::enrolment::call::{check_node_reachable, send_node_request};
use crate::enrolment::issuer::member_named_by_cert;
use crate::enrolment::{EnrolmentError, Result, refuse};
use crate::node::admin::admin_gateway::AdminGateway;
use crate::security::issuing::CertificateFields;
use crate::system::lock;

/// Announces this node's address to the other members, if they may be looking for it elsewhere.
pub(super) fn announce_own_address(this: &EnrolmentService, status: &Status) -> Result<()> {
    let peer = this.own_peer_address(status);
    let mut addresses = BTreeSet::new();
    let Some(own) = status.own_node() else { return Ok(()) };
    if status.raft_leader.is_none() && own.addresses.peer != peer {
        addresses.extend(other_members(status).map(|node| node.addresses.peer.clone()));
        // The others may have moved too.
        addresses.extend(lock(&this.announced_member_addresses).values().cloned());
        let listed = this.directory.read_node()?.join.into_iter().flatten();
        addresses.extend(listed.filter(|address| *address != peer));
    } else if own.in_step {
        // A member that refuses this node may have been off while this node moved. A stale copy of this node is never
        // in sync, so it does not get here.
        addresses.extend(members_refusing_us(status).map(|node| node.addresses.peer.clone()));
    }
    let tls = this.client_tls();
    for address in addresses {
        let request = Kind::CallBack(CallBack { peer: peer.clone(), is_joining: false });
        // A failure is ignored: the announcement is repeated as long as it is needed.
        let _ = send_node_request(&address, &tls, None, request);
    }
    Ok(())
}

/// Connects back to the address that a node has announced. `look_at` makes the links try another address for a member.
pub(super) async fn verify_and_adopt_address(
    this: &Arc<EnrolmentService>,
    gateway: &AdminGateway,
    (caller, request): (&CertificateFields, CallBack),
    status: &Status,
    look_at: &(dyn Fn(NodeId, &str) + Sync),
) -> Result<Reply> {
    let CallBack { peer, is_joining } = request;
    if host_and_port(&peer).is_none() {
        return refuse("this is not a peer address");
    }
    let address = peer.clone();
    let name = caller.identity.name.clone();
    let me = status.answered_by.clone();
    this.blocking(move |this| {
        check_node_reachable(&address, &this.client_tls(), &name).map_err(|error| {
            EnrolmentError::NotNow(format!(
                "{me} cannot connect to this host at {address} ({error}). Open that port in the firewall, or repeat \
                 the command with --advertise and an address at which {me} reaches this host"
            ))
        })
    })
    .await?;
    if is_joining {
        lock(&this.joining_node_addresses).insert(caller.identity.name.clone(), peer.clone());
    }
    let moved = member_named_by_cert(status, caller).filter(|node| node.addresses.peer != peer);
    let Some(node) = moved else { return Ok(Reply::default()) };
    // A copy of a member's directory that has run beside the member must not take its place when that restarts.
    if node.answering && !is_joining {
        lock(&this.member_copy_addresses).insert((node.id, peer.clone()));
    }
    // The core knows of the copies that have connected without an announcement.
    if node.answering
        || this.is_copy(node.id, &peer)
        || node.duplicate_address.as_ref() == Some(&peer)
    {
        if !is_joining {
            warn!(this.log, "a copy of a member has announced itself, and is ignored. If the member has moved there, \
                use `packmaster ctl member set --peer`"; "member" => &node.name, "address" => &peer);
        }
        return Ok(Reply::default());
    }
    if status.raft_leader.is_none() {
        look_at(NodeId(node.id), &peer);
        lock(&this.announced_member_addresses).insert(node.id, peer);
        return Ok(Reply::default());
    }
    let change = Some(MemberChange { peer: Some(peer), ..MemberChange::default() });
    let reason = "it answers at this address, and has its certificate".to_owned();
    let set = SetMember { node: node.name.clone(), dry_run: false, force: true, reason, change };
    ask_core(gateway, AUTOMATIC, Verb::SetMember(set)).await?;
    Ok(Reply::default())
}
