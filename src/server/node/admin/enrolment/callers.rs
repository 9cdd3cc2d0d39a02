//! Answers a request on the port of entry. The caller has passed the handshake with a valid certificate, or without any.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use packmaster_proto::admin::AddMember;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::entry::request::Kind;
use packmaster_proto::entry::{Reply, Request};
use slog::info;

use super::orders::carry_out_here;
use super::{Enrolment, addresses, ask_core, status};
use crate::enrolment::token::role_name;
use crate::enrolment::{EnrolmentError, Result, refuse};
use crate::node::admin::admin_gateway::AdminGateway;
use crate::security::Role;
use crate::security::issuing::Issued;
use crate::system::lock;

/// Callers without a certificate get their refusals one after the other, with this pause. A right token does not wait.
const REFUSE_EVERY: Duration = Duration::from_millis(200);

pub(in crate::node) async fn answer_caller(
    this: &Arc<Enrolment>,
    gateway: &AdminGateway,
    request: Request,
    caller: Option<Issued>,
    from: IpAddr,
) -> Reply {
    let is_stranger = caller.is_none();
    let error = match answer(this, gateway, request, caller, from).await {
        Ok(reply) => return reply,
        Err(error) => error,
    };
    if is_stranger {
        let _turn = this.refusing.lock().await;
        tokio::time::sleep(REFUSE_EVERY).await;
    }
    match error {
        EnrolmentError::NotNow(refused) => Reply { refused, may_pass: true, ..Reply::default() },
        EnrolmentError::Refused(refused) => Reply { refused, ..Reply::default() },
        // The text has paths of this host.
        _ if is_stranger => {
            info!(this.log, "cannot use an invitation"; "why" => %error);
            Reply {
                refused: "the node cannot use its authority: see its log".to_owned(),
                ..Reply::default()
            }
        }
        _ => Reply { refused: error.to_string(), ..Reply::default() },
    }
}

async fn answer(
    this: &Arc<Enrolment>,
    gateway: &AdminGateway,
    request: Request,
    caller: Option<Issued>,
    from: IpAddr,
) -> Result<Reply> {
    if let Some(Kind::Redeem(redeem)) = request.kind {
        // The core is not asked before the secret has been checked.
        let reply = this.blocking(move |this| lock(&this.issuer).redeem(&redeem)).await?;
        info!(this.log, "an invitation was used"; "by" => %Issued::parse(&reply.certificate)?.identity, "from" => %from);
        return Ok(Reply { nodes: addresses(&status(gateway).await?), ..reply });
    }
    let Some(caller) =
        caller.filter(|caller| caller.identity.cluster == this.keys.get().identity.cluster)
    else {
        return refuse("this needs a certificate of this cluster");
    };
    let (status, is_node) = (status(gateway).await?, caller.identity.role == Role::Node);
    let nodes = addresses(&status);
    if !this.blocking(|this| Ok(lock(&this.issuer).has_key())).await? {
        return Ok(Reply { is_elsewhere: true, nodes, ..Reply::default() });
    }
    let reply = match request.kind {
        Some(Kind::Refresh(refresh)) => {
            this.blocking(move |this| lock(&this.issuer).refresh(&caller, &refresh.lists, &status))
                .await?
        }
        Some(Kind::Admit(_)) if is_node => admit(this, gateway, caller).await?,
        Some(Kind::Order(order)) if is_node => {
            let json = this.blocking(move |this| carry_out_here(this, &order, &status)).await?;
            Reply { json: json.to_string().into(), ..Reply::default() }
        }
        _ => return refuse("this request is not known, or is only for nodes"),
    };
    Ok(Reply { nodes, ..reply })
}

async fn admit(this: &Arc<Enrolment>, gateway: &AdminGateway, caller: Issued) -> Result<Reply> {
    let invited = caller.clone();
    if let Some((role, asked_by)) =
        this.blocking(move |this| lock(&this.issuer).awaited_role(&invited)).await?
    {
        let (node, reason) = (caller.identity.name.clone(), "it was invited".to_owned());
        ask_core(
            gateway,
            &asked_by,
            Verb::AddMember(AddMember {
                node,
                role: role_name(role),
                reason,
                ..AddMember::default()
            }),
        )
        .await?;
        let status = status(gateway).await?;
        this.blocking(move |this| lock(&this.issuer).on_admitted(&caller, &status)).await?;
    }
    Ok(Reply::default())
}
