//! Answers a request at the enrolment endpoint. The caller has passed the handshake with a valid certificate or with
//! none.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use packmaster_core::admin::advice::address_taken_text;
use packmaster_core::admin::model::Status;
use packmaster_core::types::NodeId;
use packmaster_proto::admin::AddMember;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::entry::request::Kind;
use packmaster_proto::entry::{CaKey, Redeem, Reply, node_request};
use slog::info;

use super::moving::verify_and_adopt_address;
use super::requests::execute_order_here;
use super::{EnrolmentService, ask_core, fetch_status, member_peer_addresses, recovery, sharing};
use crate::enrolment::address::is_same_address;
use crate::enrolment::call::CallError;
use crate::enrolment::key_disks::KeyDisks;
use crate::enrolment::ledger::{EnrolmentLedger, unix_time_s};
use crate::enrolment::token::role_name;
use crate::enrolment::{EnrolmentError, Result, refuse};
use crate::node::admin::admin_gateway::AdminGateway;
use crate::security::Role;
use crate::security::issuing::CertificateFields;
use crate::system::lock;

/// Callers without a certificate get their refusals one after the other, with this pause. A valid token does not wait.
const ANONYMOUS_REFUSAL_DELAY: Duration = Duration::from_millis(200);
const UNKNOWN_REQUEST_MESSAGE: &str = "this request is not known, or is only for nodes";

/// The two kinds of message that the enrolment endpoint accepts.
pub(in crate::node) enum EnrolmentMessage {
    Request(Kind),
    Node(node_request::Kind),
    Unknown,
}

/// The other side of a connection to the enrolment endpoint.
pub(in crate::node) struct EnrolmentCaller<'a> {
    pub certificate: Option<CertificateFields>,
    pub address: IpAddr,
    pub try_member_address: &'a (dyn Fn(NodeId, &str) + Sync),
}

pub(in crate::node) async fn answer_caller(
    this: &Arc<EnrolmentService>,
    gateway: &AdminGateway,
    call: EnrolmentMessage,
    caller: EnrolmentCaller<'_>,
) -> Reply {
    let is_stranger = caller.certificate.is_none();
    let error = match dispatch_request(this, gateway, call, caller).await {
        Ok(reply) => return reply,
        Err(error) => error,
    };
    if is_stranger {
        let _turn = this.refusal_delay_lock.lock().await;
        tokio::time::sleep(ANONYMOUS_REFUSAL_DELAY).await;
    }
    match error {
        EnrolmentError::NotNow(refused) => Reply { refused, may_pass: true, ..Reply::default() },
        EnrolmentError::Refused(refused) => Reply { refused, ..Reply::default() },
        // The error's text has paths of this host, which a stranger must not see.
        _ if is_stranger => {
            info!(this.log, "cannot use an invitation"; "why" => %error);
            let refused = "the node cannot use its CA: see the node's log".to_owned();
            Reply { refused, ..Reply::default() }
        }
        _ => Reply { refused: error.to_string(), ..Reply::default() },
    }
}

async fn dispatch_request(
    this: &Arc<EnrolmentService>,
    gateway: &AdminGateway,
    call: EnrolmentMessage,
    EnrolmentCaller { certificate, address, try_member_address }: EnrolmentCaller<'_>,
) -> Result<Reply> {
    if let EnrolmentMessage::Request(Kind::Redeem(redeem)) = call {
        // The core is not asked before the secret has been checked.
        if !redeem.peer.is_empty() {
            check_address_is_free(this, gateway, redeem.clone()).await?;
        }
        let reply = this.blocking(move |this| lock(&this.issuer).redeem(&redeem)).await?;
        info!(this.log, "an invitation was used";
            "by" => %CertificateFields::parse(&reply.certificate)?.identity, "from" => %address);
        let status = fetch_status(gateway).await?;
        let nodes = member_peer_addresses(&status);
        // Another member must be able to revoke this certificate, also if this node is lost right afterwards.
        this.blocking(move |this| sharing::exchange_ledgers(this, &status, false)).await?;
        return Ok(Reply { nodes, ..reply });
    }
    if let EnrolmentMessage::Node(node_request::Kind::ReadClock(_)) = call {
        return Ok(Reply { now_s: unix_time_s(), ..Reply::default() });
    }
    if let EnrolmentMessage::Node(node_request::Kind::Recover(recover)) = call {
        let status = fetch_status(gateway).await?;
        let certificate = recover.certificate;
        return this.blocking(move |this| recovery::answer(this, &certificate, &status)).await;
    }
    if let EnrolmentMessage::Node(node_request::Kind::CaKeyReceipt(receipt)) = call {
        let status = fetch_status(gateway).await?;
        let take = move |disks: &mut KeyDisks| disks.take_receipt(&receipt, &status);
        this.blocking(move |this| this.change_key_disks(take)).await?;
        return Ok(Reply::default());
    }
    let is_ours = |cluster: &String| *cluster == this.credentials.get().identity.cluster;
    let Some(caller) = certificate.filter(|caller| is_ours(&caller.identity.cluster)) else {
        return refuse("this request needs a certificate of this cluster");
    };
    // A revoked certificate may not be on the revocation list yet, because signing that list needs the CA key.
    let ledger = this.blocking(|this| EnrolmentLedger::read(&this.directory)).await?;
    if ledger.revoked_serials.contains(&caller.serial_hex) {
        return refuse("this certificate was revoked");
    }
    let status = fetch_status(gateway).await?;
    let is_node = caller.identity.role == Role::Node;
    match call {
        EnrolmentMessage::Request(request) => {
            answer_request_needing_ca(this, gateway, request, caller, status).await
        }
        EnrolmentMessage::Node(node_request::Kind::MergeLedger(json)) if is_node => {
            // A revocation is signed before the caller continues.
            let merge = move |this: &EnrolmentService| {
                let reply = sharing::merge(this, &json)?;
                lock(&this.issuer).sync_ledger_and_ca(&status).map(|()| reply)
            };
            this.blocking(merge).await
        }
        EnrolmentMessage::Node(node_request::Kind::CallBack(request)) if is_node => {
            let announcement = (&caller, request);
            verify_and_adopt_address(this, gateway, announcement, &status, try_member_address).await
        }
        EnrolmentMessage::Node(node_request::Kind::StoreCaKey(CaKey { key })) if is_node => {
            this.blocking(move |this| lock(&this.issuer).store_received_ca_key(&key)).await?;
            info!(this.log, "this node has been given the CA key"; "by" => &caller.identity.name);
            Ok(Reply::default())
        }
        _ => refuse(UNKNOWN_REQUEST_MESSAGE),
    }
}

/// Refuses a new member at the address of another one, before its invitation is used up.
async fn check_address_is_free(
    this: &Arc<EnrolmentService>,
    gateway: &AdminGateway,
    redeem: Redeem,
) -> Result<()> {
    let mut unsaved = this.blocking(|this| EnrolmentLedger::read(&this.directory)).await?;
    let name = unsaved.redeem(&redeem.secret, &redeem.public_key, unix_time_s())?.name;
    let status = fetch_status(gateway).await?;
    this.blocking(move |_| {
        let mut others = status.nodes.iter().filter(|node| node.name != name);
        match others.find(|node| is_same_address(&node.addresses.peer, &redeem.peer)) {
            Some(owner) if owner.answering => refuse(format!(
                "the member {} runs at {}: repeat the command with another --advertise or --port",
                owner.name, owner.addresses.peer
            )),
            Some(owner) => refuse(address_taken_text(&owner.name, &owner.addresses.peer, true)),
            None => Ok(()),
        }
    })
    .await
}

async fn answer_request_needing_ca(
    this: &Arc<EnrolmentService>,
    gateway: &AdminGateway,
    request: Kind,
    caller: CertificateFields,
    status: Status,
) -> Result<Reply> {
    let nodes = member_peer_addresses(&status);
    let is_node = caller.identity.role == Role::Node;
    if !this.blocking(|this| Ok(lock(&this.issuer).has_key())).await? {
        return Ok(Reply { is_elsewhere: true, nodes, ..Reply::default() });
    }
    let reply = match request {
        Kind::Refresh(refresh) => {
            this.blocking(move |this| {
                lock(&this.issuer).answer_refresh(&caller, &refresh.lists, &status)
            })
            .await?
        }
        Kind::Admit(_) if is_node => add_invited_member(this, gateway, caller).await?,
        Kind::Order(order) if is_node => {
            match this.blocking(move |this| Ok(execute_order_here(this, &order, &status))).await? {
                Ok(json) => Reply { json: json.to_string().into(), ..Reply::default() },
                Err(CallError::Unanswered(refused)) => {
                    Reply { refused, may_pass: true, is_unknown: true, ..Reply::default() }
                }
                Err(error) => return Err(error.into()),
            }
        }
        _ => return refuse(UNKNOWN_REQUEST_MESSAGE),
    };
    Ok(Reply { nodes, ..reply })
}

async fn add_invited_member(
    this: &Arc<EnrolmentService>,
    gateway: &AdminGateway,
    caller: CertificateFields,
) -> Result<Reply> {
    let invited = caller.clone();
    if let Some((role, asked_by)) =
        this.blocking(move |this| lock(&this.issuer).pending_admission_role(&invited)).await?
    {
        let node = caller.identity.name.clone();
        let reason = "it was invited".to_owned();
        // The leader may still remember the address of an earlier attempt.
        let peer = lock(&this.joining_node_addresses).get(&node).cloned().unwrap_or_default();
        let add = AddMember { node, peer, role: role_name(role), reason, ..AddMember::default() };
        ask_core(gateway, &asked_by, Verb::AddMember(add)).await?;
        let status = fetch_status(gateway).await?;
        this.blocking(move |this| lock(&this.issuer).record_admission(&caller, &status)).await?;
    }
    Ok(Reply::default())
}
