//! When the leader starts a pack by itself: for disk space, for garbage, or because an election has interrupted one.
//!
//! An automatic pack is one that an administrator could have asked for as well. So a wrong wall clock causes at worst
//! one pack too many or too few. The leader measures the time between packs with its monotonic clock, starting when it
//! first saw that the last pack had ended. The wall clock only says how much earlier than that the pack may have
//! ended.
//!
//! A pack is also the way out if no node can repair damage that holds only garbage. Until that pack has ended there are
//! no backups, and no node catches up. So it waits neither for the allowed pack hours nor for a second copy.

use packmaster_proto::control::command::Kind;
use packmaster_proto::control::{DamageContent, PackStart};

use super::low_space;
use super::wait::PackWait;
use crate::control::{Requester, Settings};
use crate::delays::BUILDER_PATIENCE_MS;
use crate::failover::controller::{Controller, ControllerAction, ControllerView, member_name};
use crate::failover::members;
use crate::policy::disk_space;
use crate::policy::failed_packs::FailedPacks;
use crate::policy::pack_start::{self, Purpose, Start};
use crate::replication::quorum::majority;
use crate::types::NodeId;

/// A pack that is due, and whether it can start.
pub(super) struct DuePack {
    pub asked_by: String,
    pub start: Result<Start, PackWait>,
}

impl Controller {
    /// Starts the first pack that is due and can start. Otherwise notes what it waits for.
    pub(super) fn start_pack_if_due(
        &mut self,
        view: &ControllerView<'_>,
        out: &mut Vec<ControllerAction>,
    ) {
        let for_space = self.pack_for_space(view);
        let due = match for_space {
            Some(DuePack { start: Ok(_), .. }) => for_space,
            _ if view.state.pack_again().is_some() => self.interrupted_pack(view),
            _ => self
                .pack_for_garbage(view, out)
                .filter(|it| it.start.is_ok() || for_space.is_none())
                .or(for_space),
        };
        let Some(DuePack { asked_by, start }) = due else { return };
        if let Err(wait) = start.and_then(|start| self.start_pack(view, start, asked_by, out)) {
            self.pack_scheduler.note_wait(&wait);
        }
    }

    /// An automatic pack starts again only within the allowed pack hours.
    fn interrupted_pack(&mut self, view: &ControllerView<'_>) -> Option<DuePack> {
        let asked_by = view.state.pack_again()?.asked_by.clone();
        let mut check = || {
            if matches!(Requester::of(&asked_by), Requester::Cluster(_)) {
                self.check_hours(view)?;
            }
            if FailedPacks::of(view.state).is_last_a_handover
                && self.pack_scheduler.pause.delays_work_for_space(view)
            {
                return Err(PackWait::AfterFailures);
            }
            let start = view.pack_facts().check_start(Purpose::Pack)?;
            self.check_master_is_settled(view).map(|()| start)
        };
        let start = check();
        Some(DuePack { asked_by, start })
    }

    /// Also logs an obstacle once, unless it goes away by itself.
    fn pack_for_garbage(
        &mut self,
        view: &ControllerView<'_>,
        out: &mut Vec<ControllerAction>,
    ) -> Option<DuePack> {
        let Some(cause) = self.automatic_pack_cause(view, &Settings::of(view.state)) else {
            self.pack_scheduler.last_logged_obstacle.clear();
            return None;
        };
        let asked_by = Requester::Cluster(Some(&cause)).to_string();
        let mut check = || {
            self.check_master_is_settled(view)?;
            self.check_hours(view)?;
            self.check_distance_from_last_pack(view)?;
            Ok(view.pack_facts().check_start(Purpose::Pack)?)
        };
        let start = check();
        if let Err(PackWait::Start(obstacle)) = &start
            && let why_blocked = obstacle.to_string()
            && self.pack_scheduler.last_logged_obstacle != why_blocked
        {
            self.pack_scheduler.last_logged_obstacle.clone_from(&why_blocked);
            out.push(ControllerAction::PackWaits { why_due: cause, why_blocked });
        }
        Some(DuePack { asked_by, start })
    }

    fn check_hours(&self, view: &ControllerView<'_>) -> Result<(), PackWait> {
        let is_allowed = Settings::of(view.state).hours.contains_time(view.now.wall_us)
            || self.needs_pack_to_remove_damage(view);
        if is_allowed { Ok(()) } else { Err(PackWait::OutsideHours) }
    }

    /// The reason why an automatic pack is due now, according to the master's heartbeat.
    fn automatic_pack_cause(
        &self,
        view: &ControllerView<'_>,
        settings: &Settings,
    ) -> Option<String> {
        if self.needs_pack_to_remove_damage(view) {
            return Some("damaged garbage that no node can repair".to_owned());
        }
        let (master, _) = view.state.master()?;
        let beat = view.heartbeat(master)?;
        let share = disk_space::garbage_percent(beat.file_bytes, beat.garbage_bytes);
        if settings.garbage_share != 0 && share >= settings.garbage_share {
            return Some(format!("garbage share {share} % >= {} %", settings.garbage_share));
        }
        let tail = beat.tail_bytes;
        let most = settings.pack_bytes;
        (most != 0 && tail >= most).then(|| format!("{tail} bytes since the last pack >= {most}"))
    }

    /// Whether a pack is needed to remove damage. A node that has just returned gets a short time to repair it instead.
    fn needs_pack_to_remove_damage(&self, view: &ControllerView<'_>) -> bool {
        let since = self.pack_scheduler.removable_damage_since;
        since.is_some_and(|since| view.now.since_ms(since) >= view.timing.pack_again_ms)
    }

    pub(super) fn check_master_is_settled(
        &self,
        view: &ControllerView<'_>,
    ) -> Result<(), PackWait> {
        let open_ms = self.epoch_open_since.map_or(0, |(_, since)| view.now.since_ms(since));
        if open_ms >= view.timing.pack_again_ms { Ok(()) } else { Err(PackWait::NewMaster) }
    }

    /// The time since the end of the last pack, which is endless before the first one.
    fn ms_since_last_pack(&self, view: &ControllerView<'_>) -> Option<u64> {
        let (rested, seen) = self.pack_scheduler.last_pack_end?;
        if rested.ended_wall_us == 0 {
            return Some(u64::MAX);
        }
        let before_ms = seen.wall_us.saturating_sub(rested.ended_wall_us) / 1000;
        Some(before_ms.saturating_add(view.now.since_ms(seen)))
    }

    /// Checks that enough time has passed since the last pack: longer after a failure, and while a new voter has to
    /// rebase after each one.
    pub(super) fn check_distance_from_last_pack(
        &mut self,
        view: &ControllerView<'_>,
    ) -> Result<(), PackWait> {
        if self.pack_scheduler.pause.delays_other_packs(view) {
            return Err(PackWait::AfterFailures);
        }
        if self.needs_pack_to_remove_damage(view) {
            return Ok(());
        }
        let rested_ms = self.ms_since_last_pack(view).unwrap_or(0);
        if rested_ms < Settings::of(view.state).min_distance_ms {
            return Err(PackWait::MinDistance);
        }
        match members::joiner_that_catches_up(view).filter(|_| rested_ms < BUILDER_PATIENCE_MS) {
            Some(joiner) => Err(PackWait::Joiner(member_name(view, joiner))),
            None => Ok(()),
        }
    }

    fn start_pack(
        &mut self,
        view: &ControllerView<'_>,
        start: Start,
        asked_by: String,
        out: &mut Vec<ControllerAction>,
    ) -> Result<(), PackWait> {
        self.pack_scheduler.pause.record_try(view);
        if let Start::AfterHandover(successors) = start {
            let target =
                low_space::successor_for_pack(view, &successors).ok_or(PackWait::NoSuccessor)?;
            self.hand_over_for_pack(view, target, out);
        } else {
            let generation = view.state.generation().map_or(1, |current| current.number.next().0);
            let after = view.state.packs_changed();
            self.propose(view, Kind::PackStart(PackStart { generation, asked_by, after }), out);
        }
        Ok(())
    }
}

/// What the damaged blocks of the node's current file hold. None if it reports none.
fn damage_of(view: &ControllerView<'_>, id: NodeId) -> Option<DamageContent> {
    view.heartbeat(id).and_then(pack_start::damage_content)
}

fn master_damage_content(view: &ControllerView<'_>) -> Option<DamageContent> {
    damage_of(view, view.state.master()?.0)
}

/// Whether the master has damage that holds only garbage, and a majority can build in spite of their own damage. If
/// only other nodes are damaged, the master repairs them.
pub(super) fn would_pack_remove_damage(view: &ControllerView<'_>) -> bool {
    if master_damage_content(view) != Some(DamageContent::Garbage) {
        return false;
    }
    let voters = view.state.voters();
    let can_build = |id: &&NodeId| {
        view.is_alive(**id) && matches!(damage_of(view, **id), None | Some(DamageContent::Garbage))
    };
    voters.iter().filter(can_build).count() >= majority(voters.len())
}
