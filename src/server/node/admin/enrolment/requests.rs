//! Answers `packmaster invite` and `ctl authority`. A node without the CA key forwards the orders that need the key to
//! a node that has it.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use packmaster_core::admin::model::{NodeStatus, Status};
use packmaster_core::admin::render::shell::printable;
use packmaster_core::admin::status::authority::{ca_key_loss_commands, running_holders};
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, AdminRequest, Outcome, SetMember};
use packmaster_proto::control::MemberChange;
use packmaster_proto::entry::order::Kind;
use packmaster_proto::entry::{CaKey, Order, node_request, request};
use serde_json::Value;
use slog::info;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::{
    EnrolmentService, ask_core, background, certified_name, clocks, fetch_status,
    other_ca_key_holders, other_members, sharing,
};
use crate::config::host_and_port;
use crate::enrolment::call::{CallError, CallResult, call, send_node_request};
use crate::enrolment::ledger::{EnrolmentLedger, unix_time_s};
use crate::enrolment::{EnrolmentError, Result, address, refuse};
use crate::node::admin::admin_gateway::AdminGateway;
use crate::system::lock;

/// How long an order waits for a master, since `invite` often follows `serve` or `service` at once.
const WAIT_FOR_MASTER_MAX: Duration = Duration::from_secs(5);
/// How long an order waits for a silent member that it needs. A busy host pauses its processes now and then.
const WAIT_FOR_SILENT_MEMBER_MAX: Duration = Duration::from_secs(3);

pub(in crate::node) async fn answer_administrator(
    gateway: &AdminGateway,
    request: &AdminRequest,
    order: &Order,
) -> AdminReply {
    let order = Order { asked_by: request.asked_by.clone(), ..order.clone() };
    let done = match gateway.enrolment() {
        Some(this) => prepare_and_execute_order(this, gateway, order).await,
        None => refuse_order(
            "this node was configured by hand, and has no CA of its own: issue certificates with `packmaster cert` \
             (guides/by-hand.md). Invitations work only in clusters created with `packmaster serve`",
        ),
    };
    let reply = AdminReply { id: request.id, ..AdminReply::default() };
    match done {
        Ok(json) => AdminReply { json: json.to_string().into(), ..reply },
        Err(CallError::Unanswered(message)) => {
            AdminReply { outcome: Outcome::Unknown.into(), message, ..reply }
        }
        Err(error) => {
            AdminReply { outcome: Outcome::Refused.into(), message: error.to_string(), ..reply }
        }
    }
}

fn refuse_order<T>(why: impl Into<String>) -> CallResult<T> {
    Ok(refuse(why)?)
}

async fn prepare_and_execute_order(
    this: &Arc<EnrolmentService>,
    gateway: &AdminGateway,
    order: Order,
) -> CallResult<Value> {
    let _turn = this.admin_order_lock.lock().await;
    if let Some(Kind::Invite(invite)) = &order.kind {
        this.refusal_of_copy().map_or(Ok(()), refuse)?;
        move_peer_port_off_loopback(this, gateway, &invite.advertise, &order.asked_by).await?;
    }
    let needs_key = matches!(order.kind, Some(Kind::Invite(_))) || !order.copy_key_to.is_empty();
    let is_ready =
        |status: &Status| !needs_key || !is_needed_member_silent(status, &order.copy_key_to);
    let status = poll_status_until(gateway, WAIT_FOR_SILENT_MEMBER_MAX, is_ready).await?;
    this.blocking(move |this| Ok(execute_or_forward_order(this, &order, needs_key, &status)))
        .await?
}

fn execute_or_forward_order(
    this: &EnrolmentService,
    order: &Order,
    needs_key: bool,
    status: &Status,
) -> CallResult<Value> {
    if !needs_key || lock(&this.issuer).has_key() {
        return match (execute_order_here(this, order, status)?, &order.kind) {
            (Value::Bool(false), Some(Kind::Withdraw(name))) => refuse_order(format!(
                "no invitation has the name {name:?}: see `packmaster invite --list`"
            )),
            (answer, _) => Ok(answer),
        };
    }
    match other_ca_key_holders(status).next() {
        Some(holder) => forward_order_to_member(this, order, holder),
        None => {
            check_ca_key_permissions(this, status)?;
            clocks::check_clocks_agree(this, status)?;
            Ok(refuse_without_ca_holder(status)?)
        }
    }
}

/// Fails if the CA key is not lost, but a running member cannot use it because of the owner or the mode of a file.
fn check_ca_key_permissions(this: &EnrolmentService, status: &Status) -> Result<()> {
    let issuer = lock(&this.issuer);
    if let Some(why) = issuer.ca_key_error()
        && issuer.is_ca_key_inaccessible()
    {
        return refuse(format!(
            "{} cannot use its copy of the CA key: {why}. Correct the owner or the mode, and repeat this command",
            status.answered_by
        ));
    }
    let names = status.authority.as_ref().map_or(&[][..], |authority| &authority.inaccessible);
    match other_members(status).find(|node| node.answering && names.contains(&node.name)) {
        Some(node) => refuse(format!(
            "{} cannot use its copy of the CA key, because of the owner or the mode of its files. `packmaster status` \
             names the file. Correct that, and repeat this command",
            node.name
        )),
        None => Ok(()),
    }
}

pub(super) fn execute_order_here(
    this: &EnrolmentService,
    order: &Order,
    status: &Status,
) -> CallResult<Value> {
    let log = &this.log;
    let asked_by = &order.asked_by;
    let json = match &order.kind {
        Some(Kind::Invite(invite)) => {
            let invited = sharing::invite_with_unique_name(this, invite, asked_by, status)?;
            info!(log, "made an invitation"; "name" => &invited.name, "role" => &invited.role, "asked_by" => asked_by);
            serde_json::to_value(invited)
        }
        Some(Kind::List(_)) => {
            sharing::exchange_ledgers(this, status, true)?;
            serde_json::to_value(lock(&this.issuer).list()?)
        }
        Some(Kind::Withdraw(name)) => {
            sharing::exchange_ledgers(this, status, true)?;
            let is_known = lock(&this.issuer).withdraw(name)?;
            sharing::exchange_ledgers(this, status, false)?;
            Ok(is_known.into())
        }
        Some(Kind::Replace(_)) => {
            clocks::check_clocks_agree(this, status)?;
            if !order.force && running_holders(status).next().is_none() {
                check_ca_key_permissions(this, status)?;
            }
            // Afterwards nobody fetches the old CA's revocation list. Its key may be lost, so this may fail.
            sharing::exchange_ledgers(this, status, true)?;
            let _ = background::refresh_from_ca_holders(this, status);
            let left_behind = lock(&this.issuer).begin_ca_replacement(status, order.force)?;
            this.credentials.reload()?;
            info!(log, "created a new CA"; "asked_by" => asked_by);
            serde_json::to_value(left_behind)
        }
        None if order.list_proxies => {
            serde_json::to_value(EnrolmentLedger::read(&this.directory)?.renewable_proxies(status))
        }
        None if !order.copy_key_to.is_empty() => {
            send_ca_key_to_member(this, &order.copy_key_to, status)?;
            info!(log, "copied the CA key"; "to" => printable(&order.copy_key_to), "asked_by" => asked_by);
            Ok(Value::Null)
        }
        None if !order.revoke.is_empty() => {
            let has_changed = revoke(this, &order.revoke, order.force, status)?;
            info!(log, "revoked certificates"; "of" => printable(&order.revoke), "asked_by" => asked_by);
            Ok(has_changed.into())
        }
        None if !order.destroyed.is_empty() => {
            declare_destroyed(this, &order.destroyed, status)?;
            info!(log, "a disk with the CA key is declared destroyed"; "of" => printable(&order.destroyed),
                "asked_by" => asked_by);
            Ok(Value::Null)
        }
        None => return refuse_order("this node does not support that request"),
    };
    Ok(json.expect("texts are always representable"))
}

fn send_ca_key_to_member(this: &EnrolmentService, name: &str, status: &Status) -> CallResult<()> {
    let Some(node) = status.node(name) else {
        let why = format!("no member has the name {name:?}: see `packmaster ctl member list`");
        return refuse_order(why);
    };
    if node.name == status.answered_by {
        return Ok(());
    }
    if !node.answering {
        return refuse_order(format!("{name} does not answer: start it first"));
    }
    if !node.raft_voter {
        return refuse_order(format!("{name} is not a voter, and only voters get the CA key"));
    }
    let request = node_request::Kind::StoreCaKey(CaKey { key: lock(&this.issuer).ca_key_pem()? });
    // The receiver may be lost before it reports the key.
    this.change_key_disks(|disks| {
        disks.record_holder(node, status);
        Ok(())
    })?;
    let tls = this.client_tls();
    let reply = send_node_request(&node.addresses.peer, &tls, Some(certified_name(node)), request);
    reply.map(drop).map_err(|error| explain_failure(error, node, "packmaster ctl authority"))
}

fn declare_destroyed(this: &EnrolmentService, name: &str, status: &Status) -> Result<()> {
    sharing::exchange_ledgers(this, status, true)?;
    if !this.change_key_disks(|disks| Ok(disks.declare_destroyed(name, status)))? {
        return refuse(match status.node(name) {
            Some(_) => format!(
                "{name} is a member, and no former disk of it has had the CA key. If its disk is destroyed, first \
                 remove the member or replace the disk"
            ),
            None => format!(
                "no former disk of {name:?} has had the CA key: see `packmaster ctl authority`"
            ),
        });
    }
    sharing::exchange_ledgers(this, status, false).map(drop)
}

/// Returns whether anything was still valid.
fn revoke(this: &EnrolmentService, name: &str, force: bool, status: &Status) -> Result<bool> {
    let is_needed = status.node(name).is_some_and(|node| node.answering && node.raft_voter);
    if is_needed && status.survives_failures == 0 && !force {
        return refuse(format!(
            "commits would stop without {name}, until it has joined again with `packmaster invite --name {name}`. To \
             revoke its certificate anyway, add --force"
        ));
    }
    let name = status.node(name).map_or(name, certified_name);
    let mut holders = running_holders(status).peekable();
    if holders.peek().is_some() && holders.all(|node| certified_name(node) == name) {
        return refuse(format!(
            "{name} alone has the CA key, so nobody could invite it again. Copy the key first: packmaster ctl \
             authority --copy-to NODE"
        ));
    }
    sharing::exchange_ledgers(this, status, true)?;
    let revoke = |ledger: &mut EnrolmentLedger| Ok(ledger.revoke_by_name(name, unix_time_s()));
    let Some(has_changed) = EnrolmentLedger::update_on_disk(&this.directory, revoke)? else {
        return refuse(format!(
            "no certificate or invitation has the name {name:?}: see `packmaster invite --list`"
        ));
    };
    // A failure is ignored: the background work repeats this until a member with the CA key answers.
    let _ = background::refresh_from_ca_holders(this, status);
    Ok(has_changed)
}

pub(super) fn forward_order_to_member(
    this: &EnrolmentService,
    order: &Order,
    node: &NodeStatus,
) -> CallResult<Value> {
    let tls = this.client_tls();
    let check =
        if order.kind.is_some() { "packmaster invite --list" } else { "packmaster ctl authority" };
    let (reply, _) = call(&node.addresses.peer, &tls, request::Kind::Order(order.clone()))
        .map_err(|error| explain_failure(error, node, check))?;
    serde_json::from_slice(&reply.json)
        .or_else(|_| refuse_order(format!("{} no longer has the CA key", node.name)))
}

/// Adds what to do to the failure of a request to `node`. The command `check` shows whether it was carried out.
fn explain_failure(error: CallError, node: &NodeStatus, check: &str) -> CallError {
    let name = &node.name;
    match error {
        CallError::Unanswered(why) => CallError::Unanswered(format!(
            "the request went to {name}, and may still be carried out there, as `{check}` shows: {why}"
        )),
        CallError::Other(EnrolmentError::NotNow(why)) => EnrolmentError::NotNow(format!(
            "{name} cannot carry out the request now, so repeat the command: {why}"
        ))
        .into(),
        other => other,
    }
}

fn refuse_without_ca_holder(status: &Status) -> Result<Value> {
    let holders = status.authority.as_ref().map_or(&[][..], |authority| &authority.holders);
    let silent = Vec::from_iter(other_members(status).filter(|node| !node.answering));
    let problem = match holders {
        [] => "no reachable member has the CA key. Start the member that has the key, or run this command on its \
            host".to_owned(),
        names => {
            format!("the CA key is on {}, which this node cannot reach. Start that member, or run this command on its \
                host", names.join(" and "))
        }
    };
    let commands = match &silent[..] {
        [] => "packmaster ctl authority --replace".to_owned(),
        [node] if status.master.is_some() => ca_key_loss_commands(&node.name),
        _ => "packmaster ctl authority --replace --force".to_owned(),
    };
    refuse(format!(
        "{problem}. If that member is to return on a new disk, follow \"A lost disk\" in \
        guides/trouble.md. Only if the key is lost: {commands}"
    ))
}

/// Whether no holder of the CA key answers, or the member `copy_key_to` does not answer.
fn is_needed_member_silent(status: &Status, copy_key_to: &str) -> bool {
    let has_holder =
        status.authority.as_ref().is_some_and(|authority| !authority.holders.is_empty());
    (has_holder && running_holders(status).next().is_none())
        || status.node(copy_key_to).is_some_and(|node| !node.answering)
}

/// The first status that `is_ready` accepts, or the status after `patience`.
pub(super) async fn poll_status_until(
    gateway: &AdminGateway,
    patience: Duration,
    is_ready: impl Fn(&Status) -> bool,
) -> Result<Status> {
    let until = Instant::now() + patience;
    loop {
        let status = fetch_status(gateway).await?;
        if is_ready(&status) || Instant::now() >= until {
            return Ok(status);
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// The value of `--advertise`; without one, the `present` host if others can reach it, or else an address of this host.
fn host_to_advertise(advertise: &str, present: &str) -> Result<String> {
    if !advertise.is_empty() {
        return address::parse_advertised_host(advertise);
    }
    if !present.parse().is_ok_and(|ip: IpAddr| ip.is_loopback() || ip.is_unspecified()) {
        return Ok(present.to_owned());
    }
    match address::guess_reachable_ip() {
        Some(ip) => Ok(ip.to_string()),
        None => refuse(
            "this host has only a loopback address. To try several nodes on this host: packmaster invite \
             --advertise 127.0.0.1",
        ),
    }
}

/// Moves the peer port of a single node from loopback to `advertise`, or to an address that it finds.
async fn move_peer_port_off_loopback(
    this: &Arc<EnrolmentService>,
    gateway: &AdminGateway,
    advertise: &str,
    asked_by: &str,
) -> Result<()> {
    let is_private = |this: &EnrolmentService| Ok(this.directory.metadata()?.is_private);
    if advertise.is_empty() && !this.blocking(is_private).await? {
        return Ok(());
    }
    let status =
        poll_status_until(gateway, WAIT_FOR_MASTER_MAX, |status| status.master.is_some()).await?;
    let own = status.master.as_ref().and(status.own_node());
    let own = own.and_then(|own| Some((own.name.clone(), host_and_port(&own.addresses.peer)?)));
    let Some((name, (present, port))) = own else {
        return refuse("the cluster has no master yet: try again in a few seconds");
    };
    let host = host_to_advertise(advertise, present)?;
    if status.nodes.len() > 1 {
        if host == present {
            return Ok(());
        }
        return refuse(format!(
            "the other members know {name} at {present}. To change its address, repeat its `serve` or `join` \
             command with --advertise"
        ));
    }
    let peer = address::format_host_port(&host, port);
    let listen = address::listen_address_for(&host, port);
    let has_moved = host != present;
    this.is_loopback_only.store(false, Ordering::SeqCst);
    let (answer, moved) = oneshot::channel();
    // If the port has closed, the answer is dropped.
    let _ = this.peer_port_move_channel.0.send((listen.clone(), answer)).await;
    let moved = moved.await.unwrap_or_else(|_| Err(std::io::Error::other("the node is stopping")));
    if let Err(error) = moved {
        let advice = "Name another address with --advertise";
        return refuse(format!("cannot listen on {listen}: {error}. {advice}"));
    }
    info!(this.log, "listening for nodes and ctl, with TLS only"; "listener" => &listen);
    *lock(&this.new_peer_address) = Some(peer.clone());
    let address = peer.clone();
    this.blocking(move |this| {
        let mut raw = this.directory.read_node()?;
        raw.listen.peer = Some(listen);
        match raw.member.first_mut() {
            Some(member) => member.peer = address,
            None => raw.advertise = Some(host),
        }
        this.directory.write_node(&raw)
    })
    .await?;
    if has_moved {
        let change = Some(MemberChange { peer: Some(peer), ..MemberChange::default() });
        let reason = "it invites others".to_owned();
        let set = SetMember { node: name, dry_run: false, force: true, reason, change };
        ask_core(gateway, asked_by, Verb::SetMember(set)).await?;
    }
    this.blocking(move |this| {
        this.directory.change_note(|note| {
            note.is_private = false;
            // `serve` can move the node back with its former option.
            note.options.advertise.take_if(|_| has_moved);
        })
    })
    .await
}
