//! Passes the CA key on before its last holder is removed.
//!
//! The node that is asked does this, so it works with every `ctl`.

use std::sync::Arc;
use std::time::Duration;

use packmaster_core::admin::model::{NodeStatus, Status};
use packmaster_core::admin::refusal;
use packmaster_core::admin::status::authority::{
    KeyHandover, plan_ca_key_handover, running_holders,
};
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, AdminRequest, Outcome, RemoveMember, TryAgain};
use packmaster_proto::entry::Order;

use super::requests::{execute_order_here, forward_order_to_member, poll_status_until};
use super::{EnrolmentService, clocks, fetch_status};
use crate::enrolment::call::CallResult;
use crate::node::admin::admin_gateway::AdminGateway;

const NEW_HOLDER_REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Answers the removal of a member. None if the CA key is not at stake, so that the core answers alone.
pub(in crate::node) async fn remove_ca_key_holder(
    gateway: &AdminGateway,
    request: &AdminRequest,
    remove: &RemoveMember,
) -> Option<AdminReply> {
    let this = gateway.enrolment()?;
    let status = fetch_status(gateway).await.ok()?;
    let handover = plan_ca_key_handover(&status, &remove.node, remove.force);
    if handover == KeyHandover::NotNeeded {
        return None;
    }
    // The key is not copied for a removal that is refused anyway.
    let dry_run = Verb::RemoveMember(RemoveMember { dry_run: true, ..remove.clone() });
    let trial = gateway.ask_core(AdminRequest { verb: Some(dry_run), ..request.clone() }).await;
    if trial.outcome() != Outcome::Done {
        return Some(trial);
    }
    let (from, to) = match handover {
        KeyHandover::NotNeeded => return None,
        KeyHandover::Refused(why) => return Some(refuse_removal(this, status.clone(), why).await),
        KeyHandover::Copy { from, to } => (from, to),
    };
    if remove.dry_run {
        let message =
            format!("{}. It would first pass the CA key on to {}", trial.message, to.name);
        return Some(AdminReply { message, ..trial });
    }
    let asked_by = request.asked_by.clone();
    let order = Order { asked_by, copy_key_to: to.name.clone(), ..Order::default() };
    if let Err(error) = copy_ca_key_and_wait(this, gateway, order, from, &status).await {
        let why = format!(
            "{} is not removed, because its CA key cannot be copied to {}: {error}",
            from.name, to.name
        );
        return Some(AdminReply { try_again: TryAgain::NoUse.into(), ..refusal(request.id, why) });
    }
    let mut reply = gateway.ask_core(request.clone()).await;
    reply.message += &format!(". {} has passed the CA key on to {}", from.name, to.name);
    Some(reply)
}

/// Refuses with the reason `why`, unless a wrong clock is the reason that the member does not answer.
async fn refuse_removal(this: &Arc<EnrolmentService>, status: Status, why: String) -> AdminReply {
    let clocks = this.blocking(move |this| clocks::check_clocks_agree(this, &status)).await;
    let why = clocks.err().map_or(why, |error| error.to_string());
    AdminReply { try_again: TryAgain::NoUse.into(), ..refusal(0, why) }
}

/// Has `holder` carry out the order to copy its key, and waits for the receiver's report.
async fn copy_ca_key_and_wait(
    this: &Arc<EnrolmentService>,
    gateway: &AdminGateway,
    order: Order,
    holder: &NodeStatus,
    status: &Status,
) -> CallResult<()> {
    let _turn = this.admin_order_lock.lock().await;
    let receiver = order.copy_key_to.clone();
    let holder = holder.clone();
    let status = status.clone();
    let copy = move |this: &EnrolmentService| {
        Ok(if holder.name == status.answered_by {
            execute_order_here(this, &order, &status)
        } else {
            forward_order_to_member(this, &order, &holder)
        })
    };
    this.blocking(copy).await??;
    let has_reported = |status: &Status| running_holders(status).any(|node| node.name == receiver);
    // If the report is late, the Raft leader refuses the removal for now, and `ctl` repeats it.
    poll_status_until(gateway, NEW_HOLDER_REPORT_TIMEOUT, has_reported).await?;
    Ok(())
}
