//! Requests for planned work, on the Raft leader: pause, drain and scheduled promote; and their answers.

use packmaster_proto::admin::{Drain, SchedulePromote, SetPause};
use packmaster_proto::control::command::Kind;
use packmaster_proto::control::{Beat, NodeDrain, NodePause, Pause, PromoteSchedule, Seen};

use super::plan::{AdminRequestPlan, dry_run_command, member_named, was_removed};
use super::rejection::Rejection;
use crate::admin::status::maintenance::rfc3339_whole_seconds;
use crate::control::Refusal;
use crate::delays::IDLE_MS;
use crate::failover::controller::check_successor_for_drain;
use crate::node::state::{Context, consensus};
use crate::types::NodeId;

/// A scheduled time may lie this far in the past, since clocks differ and requests take time.
const SCHEDULE_IN_PAST_US_MAX: u64 = 10_000_000;

/// The plan for a request that takes something back from a member: its removal has done that.
fn ended_by_removal(name: &str, cx: &Context) -> Option<AdminRequestPlan> {
    was_removed(name, cx)
        .then(|| AdminRequestPlan::Already(format!("{name} is no longer a member")))
}

pub(super) fn plan_pause(
    set: &SetPause,
    asked_by: String,
    seen: &Seen,
    cx: &Context,
) -> Result<AdminRequestPlan, Refusal> {
    let until_wall_us = match set.for_ms {
        0 => 0,
        ms => cx.now.wall_us.saturating_add(ms.saturating_mul(1000)),
    };
    let pause = Pause { paused: set.paused, asked_by, after: seen.pause_changed, until_wall_us };
    let wanted = set.paused.then_some(until_wall_us);
    let maintenance = cx.control.maintenance();
    if !set.node.is_empty() {
        if let Some(plan) = ended_by_removal(&set.node, cx).filter(|_| !set.paused) {
            return Ok(plan);
        }
        let node = member_named(&set.node, cx)?.id.0;
        let state = if set.paused { "paused" } else { "resumed" };
        return Ok(if wanted == maintenance.paused.get(&node).copied() {
            AdminRequestPlan::Already(format!("{} is {state} already", set.node))
        } else {
            AdminRequestPlan::For(Kind::NodePause(NodePause { node, pause: Some(pause) }))
        });
    }
    if wanted != cx.control.paused().then_some(maintenance.pause_until_wall_us) {
        return Ok(AdminRequestPlan::For(Kind::Pause(pause)));
    }
    let paused_node = maintenance.paused.keys().next();
    let text = match paused_node.map(|id| cx.control.member_name(NodeId(*id))) {
        _ if set.paused => {
            "automatic elections are paused already; `packmaster ctl resume` ends that".into()
        }
        None => "automatic elections are on already".into(),
        Some(name) => format!(
            "automatic elections are on already, but {name} is paused; `packmaster ctl resume {name}` ends that"
        ),
    };
    Ok(AdminRequestPlan::Already(text))
}

pub(super) fn plan_drain(
    drain: Drain,
    asked_by: String,
    seen: &Seen,
    own: &Beat,
    cx: &Context,
) -> Result<AdminRequestPlan, Rejection> {
    if let Some(plan) = ended_by_removal(&drain.node, cx).filter(|_| drain.undo) {
        return Ok(plan);
    }
    let node = member_named(&drain.node, cx)?.id;
    let drained = !drain.undo;
    if drained == cx.control.maintenance().is_drained(node) {
        let state = if drained { "drained" } else { "in service" };
        return Ok(AdminRequestPlan::Already(format!("{} is {state} already", drain.node)));
    }
    if drained {
        check_successor_for_drain(&consensus::controller_view(own, cx), node)
            .map_err(Rejection::caused_by_election)?;
    }
    let after = seen.pause_changed;
    let command = NodeDrain { node: node.0, drained, asked_by, reason: drain.reason, after };
    Ok(AdminRequestPlan::For(Kind::NodeDrain(command)))
}

/// The plan for a promote of the node that serves as master, unless another node is about to take over.
pub(super) fn already_master(node: NodeId, own: &Beat, cx: &Context) -> Option<AdminRequestPlan> {
    let is_master =
        cx.control.is_open() && cx.control.master().is_some_and(|(master, _)| master == node);
    let serves =
        consensus::controller_view(own, cx).live_heartbeat(node).is_some_and(|beat| beat.open);
    let hands_over = own.report().promote.as_ref().is_some_and(|it| it.called_off.is_empty());
    let (name, epoch) = (cx.control.member_name(node), cx.control.epoch());
    (is_master && serves && !hands_over)
        .then(|| AdminRequestPlan::Already(format!("{name} is master already (epoch {epoch})")))
}

pub(super) fn plan_scheduled_promote(
    promote: SchedulePromote,
    asked_by: String,
    seen: &Seen,
    own: &Beat,
    cx: &Context,
) -> Result<AdminRequestPlan, Refusal> {
    let SchedulePromote { node, at_wall_us, cancel, dry_run, reason } = promote;
    if let Some(plan) = ended_by_removal(&node, cx).filter(|_| cancel) {
        return Ok(plan);
    }
    let id = member_named(&node, cx)?.id.0;
    let scheduled = cx.control.maintenance().promote.as_ref().filter(|it| it.target == id);
    if cancel && scheduled.is_none() {
        return Ok(AdminRequestPlan::Already(format!("no promote of {node} is scheduled")));
    }
    if !cancel && scheduled.is_some_and(|promote| promote.at_wall_us == at_wall_us) {
        let when = schedule_time_text(at_wall_us);
        return Ok(AdminRequestPlan::Already(format!("{node} takes over {when} already")));
    }
    let is_due = !cancel && at_wall_us <= cx.now.wall_us;
    if let Some(plan) = already_master(NodeId(id), own, cx).filter(|_| is_due) {
        return Ok(plan);
    }
    if at_wall_us != 0 && cx.now.wall_us.saturating_sub(at_wall_us) > SCHEDULE_IN_PAST_US_MAX {
        let at = rfc3339_whole_seconds(at_wall_us);
        let now = rfc3339_whole_seconds(cx.now.wall_us);
        let name = &cx.setup.me.name;
        return Err(format!("{at} has passed: it is {now} on {name}. Give a later time").into());
    }
    let target = if cancel { 0 } else { id };
    let after = seen.pause_changed;
    let kind =
        Kind::PromoteSchedule(PromoteSchedule { target, at_wall_us, asked_by, reason, after });
    if dry_run {
        let effect = format!("{node} would take over {}", schedule_time_text(at_wall_us));
        dry_run_command(kind, effect, cx)
    } else {
        Ok(AdminRequestPlan::For(kind))
    }
}

pub(super) fn pause_reply_text(pause: &Pause) -> String {
    if pause.paused {
        let until = pause_end_text(pause);
        format!("automatic elections are paused{until}; `packmaster ctl resume` ends that")
    } else {
        "automatic elections are on".into()
    }
}

pub(super) fn node_pause_reply_text(command: &NodePause, cx: &Context) -> String {
    let name = cx.control.member_name(NodeId(command.node));
    match command.pause.as_ref().filter(|pause| pause.paused).map(pause_end_text) {
        Some(until) => format!(
            "{name} is paused{until}: automatic elections leave its role as it is; `packmaster ctl resume {name}` ends \
             that"
        ),
        None => format!("{name} is no longer paused"),
    }
}

pub(super) fn drain_reply_text(drain: &NodeDrain, cx: &Context) -> String {
    let name = cx.control.member_name(NodeId(drain.node));
    if drain.drained {
        format!("{name} is being drained")
    } else {
        format!("{name} is no longer drained: it accepts clients, and may be elected")
    }
}

pub(super) fn schedule_reply_text(schedule: &PromoteSchedule, cx: &Context) -> String {
    if schedule.target == 0 {
        return "the scheduled promote is cancelled".into();
    }
    let name = cx.control.member_name(NodeId(schedule.target));
    let when = schedule_time_text(schedule.at_wall_us);
    format!("{name} takes over {when}; `packmaster ctl promote {name} --cancel` prevents that")
}

fn pause_end_text(pause: &Pause) -> String {
    match pause.until_wall_us {
        0 => String::new(),
        until => format!(" until {}", rfc3339_whole_seconds(until)),
    }
}

fn schedule_time_text(at_wall_us: u64) -> String {
    match at_wall_us {
        0 => format!("when nothing was committed for {} s", IDLE_MS / 1000),
        at => format!("at {}", rfc3339_whole_seconds(at)),
    }
}
