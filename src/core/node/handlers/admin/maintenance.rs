//! Requests for planned work, on the Raft leader: pause, drain and scheduled promote; and their answers.

use packmaster_proto::admin::{Drain, SchedulePromote, SetPause};
use packmaster_proto::control::command::Kind;
use packmaster_proto::control::{Beat, NodeDrain, NodePause, Pause, PromoteSchedule, Seen};

use super::plan::{AdminRequestPlan, member_named, try_out};
use super::rejection::Rejection;
use crate::admin::maintenance::clock_time;
use crate::control::Refusal;
use crate::delays::IDLE_MS;
use crate::failover::controller::may_drain;
use crate::node::state::{Context, consensus};
use crate::types::NodeId;

/// A scheduled time may lie this far in the past, since clocks differ and requests take time.
const PASSED_US_MAX: u64 = 10_000_000;

pub(super) fn ask_pause(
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
    Ok(AdminRequestPlan::Already(
        match maintenance.paused.keys().next().map(|id| cx.control.name_of(NodeId(*id))) {
            _ if set.paused => {
                "automatic elections are paused already; `packmaster ctl resume` ends that".into()
            }
            None => "automatic elections are on already".into(),
            Some(name) => format!(
                "automatic elections are on already, but {name} is paused; `packmaster ctl resume {name}` ends that"
            ),
        },
    ))
}

pub(super) fn ask_drain(
    drain: Drain,
    asked_by: String,
    seen: &Seen,
    own: &Beat,
    cx: &Context,
) -> Result<AdminRequestPlan, Rejection> {
    let node = member_named(&drain.node, cx)?.id;
    let drained = !drain.undo;
    if drained == cx.control.maintenance().is_drained(node) {
        let state = if drained { "drained" } else { "in service" };
        return Ok(AdminRequestPlan::Already(format!("{} is {state} already", drain.node)));
    }
    if drained {
        may_drain(&consensus::view(own, cx), node).map_err(Rejection::by_election)?;
    }
    let after = seen.pause_changed;
    let command = NodeDrain { node: node.0, drained, asked_by, reason: drain.reason, after };
    Ok(AdminRequestPlan::For(Kind::NodeDrain(command)))
}

pub(super) fn ask_schedule(
    promote: SchedulePromote,
    asked_by: String,
    seen: &Seen,
    cx: &Context,
) -> Result<AdminRequestPlan, Refusal> {
    let SchedulePromote { node, at_wall_us, cancel, dry_run, reason } = promote;
    let id = member_named(&node, cx)?.id.0;
    if cancel
        && cx.control.maintenance().promote.as_ref().is_none_or(|promote| promote.target != id)
    {
        return Err(
            format!("no promote of {node} is scheduled: see `packmaster ctl status`").into()
        );
    }
    if at_wall_us != 0 && cx.now.wall_us.saturating_sub(at_wall_us) > PASSED_US_MAX {
        let at = clock_time(at_wall_us);
        let now = clock_time(cx.now.wall_us);
        let name = &cx.setup.me.name;
        return Err(format!("{at} has passed: it is {now} on {name}. Give a later time").into());
    }
    let target = if cancel { 0 } else { id };
    let after = seen.pause_changed;
    let kind =
        Kind::PromoteSchedule(PromoteSchedule { target, at_wall_us, asked_by, reason, after });
    if dry_run {
        try_out(kind, format!("{node} would take over {}", when(at_wall_us)), cx)
    } else {
        Ok(AdminRequestPlan::For(kind))
    }
}

pub(super) fn paused(pause: &Pause) -> String {
    if pause.paused {
        format!("automatic elections are paused{}; `packmaster ctl resume` ends that", until(pause))
    } else {
        "automatic elections are on".into()
    }
}

pub(super) fn node_paused(command: &NodePause, cx: &Context) -> String {
    let name = cx.control.name_of(NodeId(command.node));
    match command.pause.as_ref().filter(|pause| pause.paused).map(until) {
        Some(until) => format!(
            "{name} is paused{until}: automatic elections leave its role as it is; `packmaster ctl resume {name}` ends \
             that"
        ),
        None => format!("{name} is no longer paused"),
    }
}

pub(super) fn drained(drain: &NodeDrain, cx: &Context) -> String {
    let name = cx.control.name_of(NodeId(drain.node));
    if drain.drained {
        format!("{name} is being drained")
    } else {
        format!("{name} is no longer drained: it accepts clients, and may be elected")
    }
}

pub(super) fn scheduled(schedule: &PromoteSchedule, cx: &Context) -> String {
    if schedule.target == 0 {
        return "the scheduled promote is cancelled".into();
    }
    let name = cx.control.name_of(NodeId(schedule.target));
    let when = when(schedule.at_wall_us);
    format!("{name} takes over {when}; `packmaster ctl promote {name} --cancel` prevents that")
}

fn until(pause: &Pause) -> String {
    match pause.until_wall_us {
        0 => String::new(),
        until => format!(" until {}", clock_time(until)),
    }
}

fn when(at_wall_us: u64) -> String {
    match at_wall_us {
        0 => format!("when nothing was committed for {} s", IDLE_MS / 1000),
        at => format!("at {}", clock_time(at)),
    }
}
