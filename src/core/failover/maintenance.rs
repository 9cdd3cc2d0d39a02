//! Carries out planned work (`control::maintenance`): ends pauses that have expired, lets a drained master hand over,
//! and begins the scheduled promote.
//!
//! Times are compared with the time of the majority's clocks. If that is wrong, these things happen early or late,
//! which loses no data.

use packmaster_proto::control::command::Kind;
use packmaster_proto::control::{
    FenceCommand, NodePause, Pause, PromoteSchedule, Reason, ScheduledPromote,
};
use serde::{Deserialize, Serialize};

use super::controller::{Controller, ControllerAction, ControllerView, member_name};
use super::hold_down::ElectionRateLimiter;
use crate::control::{AUTOMATIC, Refusal};
use crate::delays::{DRAIN_AGAIN_MS, IDLE_MS, PROPOSE_AGAIN_MS, RetryTimer, SCHEDULE_MISSED_MS};
use crate::types::{NodeId, Now};

/// What the leader remembers of planned work.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct MaintenanceTimers {
    expiry_proposal_timer: RetryTimer,
    drain_handover_limiter: ElectionRateLimiter,
    /// The master's newest transaction, and since when it is the newest.
    master_seq_unchanged_since: Option<(u64, Now)>,
}

/// Checks that another node can take over the work of `node` now.
pub fn check_successor_for_drain(view: &ControllerView<'_>, node: NodeId) -> Result<(), Refusal> {
    let is_master = view.state.master().is_some_and(|(master, _)| master == node);
    let fits = |id| view.is_free_of_maintenance(id) && view.catch_up(id).is_current();
    if is_master && view.best_in_sync(node, fits).is_none() {
        return Err(format!(
            "no node can take over from {} now: a node must be current, and neither drained nor paused. See \
             `packmaster status`",
            member_name(view, node)
        )
        .into());
    }
    Ok(())
}

impl Controller {
    pub(super) fn end_expired_maintenance(
        &mut self,
        view: &ControllerView<'_>,
        out: &mut Vec<ControllerAction>,
    ) {
        if let Some(kind) = expired_pause(view).or_else(|| command_to_cancel_schedule(view))
            && self.maintenance_timers.expiry_proposal_timer.take_if_due(PROPOSE_AGAIN_MS, view.now)
        {
            out.push(ControllerAction::Propose(kind));
        }
    }

    /// Fences for a scheduled promote or a drain. Administrators have asked for these, so a pause does not prevent
    /// them.
    pub(super) fn hand_over_as_planned(
        &mut self,
        view: &ControllerView<'_>,
        master: NodeId,
        out: &mut Vec<ControllerAction>,
    ) {
        let timers = &mut self.maintenance_timers;
        let planned = timers.scheduled(view, master);
        if let Some(fence) = planned.or_else(|| timers.drained(view, master)) {
            self.propose_fence(view, FenceCommand { reason: Reason::Promote.into(), ..fence }, out);
        }
    }
}

impl MaintenanceTimers {
    /// The fence with which a drained master hands over, if another node can take over now.
    fn drained(&mut self, view: &ControllerView<'_>, master: NodeId) -> Option<FenceCommand> {
        let by = view.state.maintenance().drained.get(&master.0)?;
        let fits =
            |id| view.is_free_of_maintenance(id) && view.catch_up(id).is_ready_for_election();
        let target = view.best_in_sync(master, fits)?;
        // A new drain need not wait because of an earlier one.
        let drain = view.state.pause_changed();
        let limiter = &mut self.drain_handover_limiter;
        limiter.try_permit_election(master, drain, DRAIN_AGAIN_MS, view).then(|| FenceCommand {
            target: target.0,
            asked_by: format!("{by} (drain)"),
            why: format!("{} is drained", member_name(view, master)),
            ..FenceCommand::default()
        })
    }

    /// The fence for the scheduled promote, if it is due and its target can take over now.
    fn scheduled(&mut self, view: &ControllerView<'_>, master: NodeId) -> Option<FenceCommand> {
        let promote = view.state.maintenance().promote.as_ref()?;
        let is_due = match promote.at_wall_us {
            0 => self.track_master_idleness(view, master),
            at => view.now.wall_us >= at && !is_schedule_missed(promote, view.now),
        };
        let fits = |id: NodeId| {
            is_due && id.0 == promote.target && view.catch_up(id).is_ready_for_election()
        };
        let target = view.best_in_sync(master, fits)?;
        let why = match promote.reason.as_str() {
            "" => format!("{} was asked for", member_name(view, target)),
            reason => reason.to_owned(),
        };
        Some(FenceCommand {
            target: target.0,
            scheduled: promote.id,
            asked_by: format!("{} (scheduled)", promote.asked_by),
            why,
            ..FenceCommand::default()
        })
    }

    /// Whether the master has written nothing for `IDLE_MS`, and no pack is running that an election would cancel.
    fn track_master_idleness(&mut self, view: &ControllerView<'_>, master: NodeId) -> bool {
        let Some(seq) = view.heartbeat(master).map(|beat| beat.written_seq) else { return false };
        self.master_seq_unchanged_since.take_if(|(newest, _)| *newest != seq);
        let (_, since) = self.master_seq_unchanged_since.get_or_insert((seq, view.now));
        view.now.since_ms(*since) >= IDLE_MS && view.state.pack().is_none()
    }
}

fn expired_pause(view: &ControllerView<'_>) -> Option<Kind> {
    let maintenance = view.state.maintenance();
    let is_over = |until: u64| until != 0 && view.now.wall_us >= until;
    let resume = || Pause {
        asked_by: AUTOMATIC.into(),
        after: view.state.pause_changed(),
        ..Pause::default()
    };
    if view.state.paused() && is_over(maintenance.pause_until_wall_us) {
        return Some(Kind::Pause(resume()));
    }
    let (node, _) = maintenance.paused.iter().find(|(_, until)| is_over(**until))?;
    Some(Kind::NodePause(NodePause { node: *node, pause: Some(resume()) }))
}

fn command_to_cancel_schedule(view: &ControllerView<'_>) -> Option<Kind> {
    let promote = view.state.maintenance().promote.as_ref()?;
    let target = NodeId(promote.target);
    let is_master =
        view.state.is_open() && view.state.master().is_some_and(|(master, _)| master == target);
    let reason = if is_master && view.now.wall_us >= promote.at_wall_us {
        format!("{} is master already", member_name(view, target))
    } else if is_schedule_missed(promote, view.now) {
        let name = member_name(view, target);
        let minutes = SCHEDULE_MISSED_MS / 60_000;
        format!("{name} could not take over within {minutes} minutes of the scheduled time")
    } else {
        return None;
    };
    let asked_by = AUTOMATIC.into();
    let after = view.state.pause_changed();
    Some(Kind::PromoteSchedule(PromoteSchedule { reason, asked_by, after, ..Default::default() }))
}

fn is_schedule_missed(promote: &ScheduledPromote, now: Now) -> bool {
    promote.at_wall_us != 0
        && now.wall_us.saturating_sub(promote.at_wall_us) > SCHEDULE_MISSED_MS * 1000
}

#[cfg(test)]
mod tests;
