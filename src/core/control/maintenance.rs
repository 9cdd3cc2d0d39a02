//! Commands for planned work: pauses, drains and the scheduled promote.
//!
//! None of them changes who votes or acknowledges, or which position an election requires. They decide only when an
//! election begins, and which of the possible masters is preferred (`policy::eligible`).
//!
//! The state machine does not act on the times that it stores. The Raft leader compares them with its clock, and
//! proposes what is due (`failover::maintenance`).

use std::time::Duration;

use packmaster_proto::control::{self as pb, PromoteSchedule};

use super::DecisionKind;
use super::apply::{AUTOMATIC, CommandResult, refuse_if, stale_change_reason, truncate_text};
use super::member_set::with_reason;
use super::refusal::{refuse, refuse_as_outdated};
use super::state::{Member, Role, State};
use crate::next_step::{ctl, quoted};
use crate::types::NodeId;

/// The nodes that are paused, drained, or the target of a scheduled promote.
pub(super) fn nodes_in_maintenance(plans: &pb::Maintenance) -> impl Iterator<Item = NodeId> {
    let target = plans.promote.as_ref().map(|promote| &promote.target);
    plans.paused.keys().chain(plans.drained.keys()).chain(target).copied().map(NodeId)
}

/// Removes all plans for a node that is no longer a member.
pub(super) fn remove_plans_of_node(plans: &mut pb::Maintenance, node: NodeId) {
    plans.paused.remove(&node.0);
    plans.drained.remove(&node.0);
    plans.promote.take_if(|promote| promote.target == node.0);
}

impl State {
    /// What administrators have arranged for planned work.
    pub fn maintenance(&self) -> &pb::Maintenance {
        &self.maintenance
    }

    /// Whether the node is to send its clients away. The master never does, so that one node always serves.
    pub(crate) fn sends_clients_away(&self, node: NodeId) -> bool {
        self.maintenance.is_drained(node)
            && self.mastership.as_ref().is_some_and(|elected| elected.master != node)
    }

    pub(super) fn on_pause(&mut self, at: u64, pause: &pb::Pause) -> CommandResult {
        let present = self.are_elections_paused.then_some(self.maintenance.pause_until_wall_us);
        let until = self.check_and_record_pause(at, None, present, pause)?;
        self.are_elections_paused = until.is_some();
        self.maintenance.pause_until_wall_us = until.unwrap_or(0);
        Ok(())
    }

    pub(super) fn on_node_pause(&mut self, at: u64, command: &pb::NodePause) -> CommandResult {
        let node = NodeId(command.node);
        let pause = command.pause.as_ref().ok_or("the command has no pause")?;
        self.check_is_member(node)?;
        let present = self.maintenance.paused.get(&node.0).copied();
        match self.check_and_record_pause(at, Some(node), present, pause)? {
            Some(until) => self.maintenance.paused.insert(node.0, until),
            None => self.maintenance.paused.remove(&node.0),
        };
        Ok(())
    }

    /// Checks and records a pause or resume. `present` and the result are the pause's end time, or None if not paused.
    fn check_and_record_pause(
        &mut self,
        at: u64,
        node: Option<NodeId>,
        present: Option<u64>,
        pause: &pb::Pause,
    ) -> Result<Option<u64>, super::CommandRefusal> {
        let wanted = pause.paused.then_some(pause.until_wall_us);
        let (kind, already) = if pause.paused {
            (DecisionKind::Pause, "automatic elections are paused already")
        } else {
            (DecisionKind::Resume, "automatic elections are not paused")
        };
        refuse_if(wanted == present, || already.into())?;
        self.check_plans_unchanged(pause.after)?;
        let why = match wanted {
            Some(until @ 1..) => format!("for {}", time_between_text(at, until)),
            None if pause.asked_by == AUTOMATIC => "the pause has expired".into(),
            _ => String::new(),
        };
        self.record_planned_work(at, kind, node, &pause.asked_by, &why);
        Ok(wanted)
    }

    pub(super) fn on_node_drain(&mut self, at: u64, drain: &pb::NodeDrain) -> CommandResult {
        let node = NodeId(drain.node);
        self.check_is_member(node)?;
        self.check_plans_unchanged(drain.after)?;
        let name = self.member_name(node);
        let is_same = drain.drained == self.maintenance.is_drained(node);
        refuse_if(is_same, || format!("nothing to change: {name} is already in that state"))?;
        let (kind, why) = if drain.drained {
            let has_other = self.members.keys().any(|id| *id != node && self.is_promotable(*id));
            if !has_other {
                let reason = format!("without {name} no node would be left to be master");
                return refuse(
                    reason,
                    ctl("status", "Add a member, or end another drain as this shows"),
                );
            }
            if self.maintenance.promote.as_ref().is_some_and(|promote| promote.target == node.0) {
                return self.refuse_for_scheduled_promote(node);
            }
            self.maintenance.drained.insert(node.0, truncate_text(&drain.asked_by));
            (DecisionKind::Drain, format!("{name} gives up mastership and clients"))
        } else {
            self.maintenance.drained.remove(&node.0);
            (DecisionKind::DrainUndone, format!("{name} serves clients again"))
        };
        let why = with_reason(&why, &drain.reason);
        self.record_planned_work(at, kind, Some(node), &drain.asked_by, &why);
        Ok(())
    }

    pub(super) fn on_promote_schedule(&mut self, at: u64, plan: &PromoteSchedule) -> CommandResult {
        let &PromoteSchedule { target, at_wall_us, ref asked_by, ref reason, after } = plan;
        self.check_plans_unchanged(after)?;
        if target == 0 {
            let cancelled = self.maintenance.promote.take().ok_or("no promote is scheduled")?;
            let node = Some(NodeId(cancelled.target));
            self.record_planned_work(at, DecisionKind::PromoteCancelled, node, asked_by, reason);
            return Ok(());
        }
        if let Some(other) = &self.maintenance.promote {
            return self.refuse_for_scheduled_promote(NodeId(other.target));
        }
        let node = NodeId(target);
        if !self.is_promotable(node) {
            let name = self.member_name(node);
            let reason = format!("{name} is drained, or may not be master by its role or settings");
            return refuse(reason, ctl("status", "To see which nodes may be master"));
        }
        let when = match at_wall_us {
            0 => "when no client commits".into(),
            _ => format!("in {}", time_between_text(at, at_wall_us)),
        };
        let why = with_reason(&when, reason);
        self.record_planned_work(at, DecisionKind::PromoteScheduled, Some(node), asked_by, &why);
        let id = self.applied_index;
        let asked_by = truncate_text(asked_by);
        let reason = truncate_text(reason);
        self.maintenance.promote =
            Some(pb::ScheduledPromote { id, target, at_wall_us, asked_by, reason });
        Ok(())
    }

    /// Consumes the scheduled promote with this id for a fence, so that it runs once, and not after a cancellation.
    /// The id 0 means that the fence names no schedule.
    pub(super) fn consume_scheduled_promote(&mut self, id: u64) -> CommandResult {
        if id != 0 {
            let promote = self.maintenance.promote.take_if(|promote| promote.id == id);
            promote.ok_or("this promote is no longer scheduled")?;
        }
        Ok(())
    }

    fn is_promotable(&self, node: NodeId) -> bool {
        let may_lead = |member: &Member| member.role == Role::Voter && member.may_be_master;
        self.member(node).is_some_and(may_lead)
            && !self.is_leaving(node)
            && !self.maintenance.is_drained(node)
    }

    fn check_plans_unchanged(&self, after: u64) -> CommandResult {
        let changed = self.last_maintenance_change_index;
        if after != changed && !mutant!(LateSettingTaken) {
            let reason = stale_change_reason("the planned work", after, changed);
            return refuse_as_outdated("status", reason);
        }
        Ok(())
    }

    fn refuse_for_scheduled_promote(&self, target: NodeId) -> CommandResult {
        let name = self.member_name(target);
        let cancel = ctl(format!("promote {} --cancel", quoted(&name)), "Cancel it first");
        refuse(format!("a promote of {name} is scheduled"), cancel)
    }

    fn record_planned_work(
        &mut self,
        at: u64,
        kind: DecisionKind,
        node: Option<NodeId>,
        asked_by: &str,
        why: &str,
    ) {
        self.last_maintenance_change_index = self.applied_index;
        self.add_history(at, kind, node, asked_by, why);
    }
}

/// The duration between two points in time, in whole seconds, such as "1h 30m".
fn time_between_text(from_us: u64, to_us: u64) -> humantime::FormattedDuration {
    let seconds = to_us.saturating_sub(from_us).div_ceil(1_000_000);
    humantime::format_duration(Duration::from_secs(seconds))
}
