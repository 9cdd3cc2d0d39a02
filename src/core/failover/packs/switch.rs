//! When the generation of a pack is elected.
//!
//! The election stops commits, and cancels the pack unless a majority reports the new file. So whatever may take long
//! is awaited before the fence. After it, the election waits for the nodes that are ready, but only for a limited time.

use packmaster_proto::control::{Elect, Reason};

use super::wait::PackWait;
use super::{
    ActivePackSchedule, has_wrong_base, is_outrun, is_rechaining, low_space, pack_turn,
    reported_progress, why_build_failed,
};
use crate::control::{AUTOMATIC, Pack, PendingElection, Settings};
use crate::delays::{BUILDER_PATIENCE_MS, PACK_TURN_AGAIN_MS};
use crate::failover::controller::{Controller, ControllerAction, ControllerView, member_name};
use crate::policy::pack_ready::confirms_readiness;
use crate::replication::quorum::majority;
use crate::types::NodeId;

pub(super) fn is_ready(view: &ControllerView<'_>, pack: &Pack, id: NodeId) -> bool {
    let confirmed = view.live_heartbeat(id).zip(pack.base_hash);
    pack.ready.contains(&id)
        && confirmed.is_some_and(|(beat, base)| confirms_readiness(beat, pack.id.0, &base.0))
}

fn ready_voters(view: &ControllerView<'_>, pack: &Pack) -> Vec<NodeId> {
    let mut voters = view.state.voters();
    voters.retain(|id| is_ready(view, pack, *id));
    voters
}

/// The voters whose reports may still save the pack of this fence, if `elect` would cancel it.
pub(in crate::failover) fn voters_that_may_save_pack(
    view: &ControllerView<'_>,
    fence: &PendingElection,
    elect: &Elect,
) -> Vec<NodeId> {
    let elected = elect.generation.as_ref().map(|record| record.number);
    let pack = view.state.pack().filter(|pack| pack.id == fence.switch_pack_id);
    let cancelled =
        pack.filter(|pack| elected != Some(pack.generation.0) && !mutant!(SwitchDoesNotWait));
    cancelled.map_or(Vec::new(), |pack| ready_voters(view, pack))
}

impl ActivePackSchedule {
    /// The node that becomes master of the new generation instead of the present master, if the setting asks for a
    /// handover or the master cannot build. None if a handover was tried for too long.
    pub(super) fn successor_of_master(
        &self,
        view: &ControllerView<'_>,
        pack: &Pack,
    ) -> Option<NodeId> {
        let tried_ms = self.handover_started_at.map_or(0, |since| view.now.since_ms(since));
        let (master, _) = view.state.master()?;
        let hands_over = Settings::of(view.state).hand_over || has_wrong_base(view, pack, master);
        if tried_ms >= 3 * view.straggler_ms() {
            return None;
        }
        let stays = view.state.maintenance().is_paused(master);
        view.best_in_sync(master, |id| {
            hands_over && is_ready(view, pack, id) && view.is_free_of_maintenance(id) && !stays
        })
        .or_else(|| low_space::successor_of_master_without_room(view, pack))
    }

    /// Checks that a majority is ready, that the master is ready or can hand over, and that the slow nodes had their
    /// time. Returns the master of the new generation.
    fn check_switch(&mut self, view: &ControllerView<'_>, pack: &Pack) -> Result<NodeId, PackWait> {
        let (master, _) = view.state.master().expect("a master is open");
        let ready = ready_voters(view, pack);
        if ready.len() < majority(view.state.voters().len()) {
            // A majority may have been ready earlier, before a restart or with a base that was outvoted since.
            self.majority_ready_since = None;
            return Err(self.wait_for_builders(view, pack));
        }
        let waited_ms = view.now.since_ms(*self.majority_ready_since.get_or_insert(view.now));
        let target = if ready.contains(&master) {
            Some(master)
        } else {
            self.successor_of_master(view, pack)
        };
        let target = target.ok_or_else(|| self.wait_for_builders(view, pack))?;
        let is_late = |id: &NodeId| {
            let is_left_behind = pack.is_outvoted(*id)
                || why_build_failed(view, pack, *id).is_some()
                || !view.is_alive(*id)
                || is_outrun(view, *id);
            !ready.contains(id) && *id != master && !is_left_behind
        };
        let late = Vec::from_iter(view.state.voters().into_iter().filter(is_late));
        let makes_progress = late.iter().any(|id| self.makes_progress(view, *id));
        let patience_ms = if makes_progress { BUILDER_PATIENCE_MS } else { view.straggler_ms() };
        if !late.is_empty() && waited_ms < patience_ms {
            return Err(self.wait_for_builders(view, pack));
        }
        if view.state.paused() {
            return Err(PackWait::Paused);
        }
        match self.needed_node_behind(view, pack, &ready, target) {
            Some(behind) => Err(PackWait::NodeBehind(member_name(view, behind))),
            None => Ok(target),
        }
    }

    fn wait_for_builders(&self, view: &ControllerView<'_>, pack: &Pack) -> PackWait {
        let stands_still = |id: &NodeId| {
            super::still_has_to_build(view, pack, *id) && !self.makes_progress(view, *id)
        };
        let stuck = view.state.voters().into_iter().find(stands_still);
        stuck.map_or(PackWait::Builds, |id| PackWait::NoProgress(member_name(view, id)))
    }

    /// A node that is ready, and for which the election or the first commits after it would have to wait.
    fn needed_node_behind(
        &mut self,
        view: &ControllerView<'_>,
        pack: &Pack,
        ready: &[NodeId],
        target: NodeId,
    ) -> Option<NodeId> {
        let voters = view.state.voters();
        // If all running voters are ready, commits wait for the same ones before and after the switch.
        let is_any_left_out = voters.iter().any(|id| !ready.contains(id) && view.is_alive(*id));
        let mut behind = ready.to_vec();
        behind.retain(|id| {
            self.watch_progress(view, pack, *id);
            let rechains = is_rechaining(view, pack, *id) && self.makes_progress(view, *id);
            rechains || (is_any_left_out && !view.catch_up(*id).is_ready_for_election())
        });
        let are_enough = ready.len() - behind.len() >= majority(voters.len());
        behind.into_iter().find(|id| *id == target || !are_enough)
    }
}

impl Controller {
    /// Starts the election of the new generation if it is due. Returns true if no node has to build for it any more.
    pub(super) fn switch_if_due(
        &mut self,
        view: &ControllerView<'_>,
        pack: &Pack,
        out: &mut Vec<ControllerAction>,
    ) -> bool {
        let running = &mut self.pack_scheduler.active_pack;
        let checked = running.check_switch(view, pack);
        let target = checked.and_then(|target| running.await_handover(view, pack, target, out));
        match target {
            Ok(target) => self.fence_for_switch(view, pack, target, out),
            Err(PackWait::Builds) => return false,
            Err(wait) => {
                self.pack_scheduler.note_wait(&wait);
                return matches!(wait, PackWait::Paused | PackWait::Handover(_));
            }
        }
        true
    }

    fn fence_for_switch(
        &mut self,
        view: &ControllerView<'_>,
        pack: &Pack,
        target: NodeId,
        out: &mut Vec<ControllerAction>,
    ) {
        let (master, _) = view.state.master().expect("a master is open");
        let ready = ready_voters(view, pack).len();
        let voters = view.state.voters();
        let generation = pack.generation;
        let mut why = format!("{ready} of {} nodes have generation {generation}", voters.len());
        if target != master {
            let old_master = member_name(view, master);
            why += &format!("; {old_master} hands over to {}", member_name(view, target));
        }
        self.start_election(view, Reason::GenerationSwitch, Some(target), AUTOMATIC, &why, out);
    }
}

impl ActivePackSchedule {
    /// Tells a master that hands over to hold its commits. Returns `target` once that has all of them.
    fn await_handover(
        &mut self,
        view: &ControllerView<'_>,
        pack: &Pack,
        target: NodeId,
        out: &mut Vec<ControllerAction>,
    ) -> Result<NodeId, PackWait> {
        let (master, _) = view.state.master().expect("a master is open");
        let is_drained = reported_progress(view, pack, master).is_some()
            && view.heartbeat(master).is_some_and(|beat| beat.drained_for == target.0);
        if target == master || is_drained {
            return Ok(target);
        }
        self.handover_started_at.get_or_insert(view.now);
        if self.hold_order_resend_timer.take_if_due(PACK_TURN_AGAIN_MS, view.now) {
            out.push(pack_turn(pack, master, Some(target)));
        }
        Err(PackWait::Handover(member_name(view, target)))
    }
}
