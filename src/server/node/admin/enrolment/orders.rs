//! `packmaster invite` and `ctl authority --replace`. A node without the authority's key passes orders on to those with it.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use packmaster_core::admin::model::Status;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, AdminRequest, Outcome, SetMember};
use packmaster_proto::control::MemberChange;
use packmaster_proto::entry::order::Kind;
use packmaster_proto::entry::{Order, request};
use serde_json::Value;
use slog::info;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::{Enrolment, ask_core, other_holders, status};
use crate::config::host_and_port;
use crate::enrolment::call::call;
use crate::enrolment::{EnrolmentError, Result, address, refuse};
use crate::node::admin::admin_gateway::AdminGateway;
use crate::security::entry;
use crate::system::lock;

pub(in crate::node) async fn answer_administrator(
    gateway: &AdminGateway,
    request: &AdminRequest,
    order: &Order,
) -> AdminReply {
    let order = Order { asked_by: request.asked_by.clone(), ..order.clone() };
    let done = match gateway.enrolment() {
        Some(this) => carry_out(this, gateway, order).await,
        None => refuse(
            "this node was configured by hand, and has no authority of its own: make certificates with `packmaster cert` \
             (guides/install.md). Invitations are for clusters that `packmaster serve` has begun",
        ),
    };
    let reply = AdminReply { id: request.id, ..AdminReply::default() };
    match done {
        Ok(json) => AdminReply { json: json.to_string().into(), ..reply },
        Err(error) => {
            AdminReply { outcome: Outcome::Refused.into(), message: error.to_string(), ..reply }
        }
    }
}

async fn carry_out(this: &Arc<Enrolment>, gateway: &AdminGateway, order: Order) -> Result<Value> {
    let _turn = this.ordering.lock().await;
    if let Some(Kind::Invite(invite)) = &order.kind {
        become_reachable(this, gateway, &invite.advertise, &order.asked_by).await?;
    }
    let status = status(gateway).await?;
    this.blocking(move |this| {
        if matches!(order.kind, Some(Kind::Replace(_))) {
            lock(&this.issuer).replace(&status)?;
            info!(this.log, "made a new authority"; "asked_by" => &order.asked_by);
            return Ok(Value::Null);
        }
        let own = lock(&this.issuer).has_key().then_some(None);
        let mut answers =
            own.into_iter().chain(other_holders(&status).into_iter().map(Some)).map(|holder| {
                match holder {
                    None => carry_out_here(this, &order, &status),
                    Some(address) => pass_on(this, &order, &address),
                }
            });
        let first = answers.next().unwrap_or_else(|| no_holder(&status))?;
        match &order.kind {
            Some(Kind::List(_)) => {
                let all = std::iter::once(Ok(first)).chain(answers).collect::<Result<Vec<_>>>()?;
                let mut rows = Vec::new();
                // A copy of the authority's directory has the same invitations.
                for row in all.iter().filter_map(Value::as_array).flatten() {
                    if !rows.contains(row) {
                        rows.push(row.clone());
                    }
                }
                Ok(rows.into())
            }
            Some(Kind::Withdraw(name)) => match answers
                .try_fold(first == true, |found, answer| {
                    answer.map(|answer| found || answer == true)
                })? {
                true => Ok(true.into()),
                false => refuse(format!(
                    "no invitation has the name {name:?}: see `packmaster invite --list`"
                )),
            },
            _ => Ok(first),
        }
    })
    .await
}

/// With the key of this node.
pub(super) fn carry_out_here(this: &Enrolment, order: &Order, status: &Status) -> Result<Value> {
    let issuer = lock(&this.issuer);
    let json = match &order.kind {
        Some(Kind::Invite(invite)) => {
            let Some(own) = status.own() else { return refuse("this node is no member") };
            let invited = issuer.invite(invite, &order.asked_by, &own.addresses.peer, status)?;
            info!(this.log, "made an invitation"; "name" => &invited.name, "role" => &invited.role, "asked_by" => &order.asked_by);
            serde_json::to_value(invited)
        }
        Some(Kind::List(_)) => serde_json::to_value(issuer.list()?),
        Some(Kind::Withdraw(name)) => Ok(issuer.withdraw(name)?.into()),
        Some(Kind::Replace(_)) | None => return refuse("this node does not know that order"),
    };
    Ok(json.expect("texts are always representable"))
}

fn pass_on(this: &Enrolment, order: &Order, address: &str) -> Result<Value> {
    let (reply, _) =
        call(address, &entry::certified(&this.keys.get()), request::Kind::Order(order.clone()))?;
    serde_json::from_slice(&reply.json)
        .or_else(|_| refuse(format!("the node at {address} no longer has the authority's key")))
}

fn no_holder(status: &Status) -> Result<Value> {
    match status.authority.as_ref().and_then(|authority| authority.holders.first()) {
        Some(name) => refuse(format!(
            "{name} has the authority's key, and does not answer. Start it; or if it is gone for good: packmaster ctl member \
             remove {name} && packmaster ctl authority --replace"
        )),
        None => refuse(
            "no member that answers has the authority's key. If it is gone for good, remove lost members, and then: packmaster ctl authority --replace",
        ),
    }
}

/// `invite` often follows `serve` or `service` at once. Gives up well before the administrator does.
async fn status_with_master(gateway: &AdminGateway) -> Result<Status> {
    let until = Instant::now() + Duration::from_secs(5);
    loop {
        let status = status(gateway).await?;
        if status.master.is_some() || Instant::now() >= until {
            return Ok(status);
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Moves the peer port of a single node from loopback to `advertise`, or to an address that it finds.
async fn become_reachable(
    this: &Arc<Enrolment>,
    gateway: &AdminGateway,
    advertise: &str,
    asked_by: &str,
) -> Result<()> {
    if advertise.is_empty() && !this.blocking(|this| Ok(this.home.note()?.is_private)).await? {
        return Ok(());
    }
    let status = status_with_master(gateway).await?;
    let own = status.own().filter(|_| status.master.is_some());
    let Some((name, (present, port))) =
        own.and_then(|own| Some((own.name.clone(), host_and_port(&own.addresses.peer)?)))
    else {
        return refuse("the cluster has no master yet: repeat this in a moment");
    };
    let is_usable =
        !present.parse().is_ok_and(|ip: IpAddr| ip.is_loopback() || ip.is_unspecified());
    let host = match advertise {
        "" if is_usable => present.to_owned(),
        "" => address::reachable().map(|ip| ip.to_string()).map_or_else(
            || refuse("this host has no address but loopback. To try several nodes on it: packmaster invite --advertise 127.0.0.1"), Ok)?,
        given => address::advertised_host(given)?,
    };
    if status.nodes.len() > 1 {
        return if host == present {
            Ok(())
        } else {
            refuse(format!(
                "the others know {name} at {present}, and --advertise is only for a single node: see \"Members\" in guides/operate.md"
            ))
        };
    }
    let (peer, listen, has_moved) =
        (address::joined(&host, port), address::listening(&host, port), host != present);
    this.is_private.store(false, Ordering::SeqCst);
    let (answer, moved) = oneshot::channel();
    // If the port has closed, the answer is dropped.
    let _ = this.moves.0.send((listen.clone(), answer)).await;
    let moved = moved.await.unwrap_or_else(|_| Err(std::io::Error::other("the node stops")));
    moved.map_err(|error| {
        EnrolmentError::Refused(format!(
            "cannot listen on {listen}: {error}. Name another address with --advertise"
        ))
    })?;
    info!(this.log, "listening for nodes and ctl, with TLS only"; "listener" => &listen);
    *lock(&this.moved_to) = Some(peer.clone());
    let address = peer.clone();
    this.blocking(move |this| {
        let mut raw = this.home.read_node()?;
        raw.listen.peer = Some(listen);
        match raw.member.first_mut() {
            Some(member) => member.peer = address,
            None => raw.advertise = Some(host),
        }
        this.home.write_node(&raw)
    })
    .await?;
    if has_moved {
        let change = Some(MemberChange { peer: Some(peer), ..MemberChange::default() });
        let set = SetMember {
            node: name,
            dry_run: false,
            force: true,
            reason: "it invites others".to_owned(),
            change,
        };
        ask_core(gateway, asked_by, Verb::SetMember(set)).await?;
    }
    this.blocking(|this| this.home.change_note(|note| note.is_private = false)).await
}
