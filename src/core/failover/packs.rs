//! The Raft leader's part in packs: when an automatic pack begins, which node builds next, when the new generation can
//! be elected, and when a pack is hopeless.
//!
//! An automatic pack is one that an administrator could have asked for as well. So a wrong wall clock causes at worst
//! one pack too many or too few. The leader measures the time between packs with its monotonic clock, starting when it
//! first saw that the last pack had ended. The wall clock only says how much earlier than that the pack may have
//! ended.
//!
//! A pack is also the way out if no node can repair damage that holds only garbage. Until that pack has ended there are
//! no backups, and no node catches up. So it waits neither for the allowed pack hours nor for a second copy.

mod low_space;
mod pause;

use std::collections::BTreeMap;

use packmaster_proto::control::command::Kind;
use packmaster_proto::control::{DamageContent, PackCancel, PackProgress, PackStart, Reason};
use serde::{Deserialize, Serialize};

use super::controller::{Controller, ControllerAction, ControllerView, member_name};
use crate::control::{
    AUTOMATIC, LastPackEnd, Pack, PackObstacle, PendingElection, Requester, Settings, State,
};
use crate::delays::{BUILDER_PATIENCE_MS, PACK_TURN_AGAIN_MS, RetryTimer};
use crate::policy::disk_space;
use crate::policy::failed_packs::FailedPacks;
use crate::policy::pack_start::{self, Purpose, Start};
use crate::replication::quorum::majority;
use crate::types::{NodeId, Now, PackId};

/// What this leader remembers about packs.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct PackScheduler {
    active_pack: ActivePackSchedule,
    /// The end of the last pack, and when this leader first saw it.
    last_pack_end: Option<(LastPackEnd, Now)>,
    pub(super) pause: pause::PackPause,
    last_reported_obstacle: String,
    /// Since when there has been damage that a pack would remove.
    removable_damage_since: Option<Now>,
}

/// What the leader remembers about the pack in progress.
#[derive(Debug, Default, Serialize, Deserialize)]
struct ActivePackSchedule {
    pack_id: Option<PackId>,
    build_progress_by_node: BTreeMap<NodeId, NodeBuildProgress>,
    majority_ready_since: Option<Now>,
    /// Since when no remaining node has been able to build, although too few nodes are ready.
    no_builder_left_since: Option<Now>,
    /// Since when the master, whose base is wrong, has had no node to hand over to.
    no_successor_since: Option<Now>,
    /// Since when the master has been told to hold commits for the handover.
    handover_started_at: Option<Now>,
    hold_order_resend_timer: RetryTimer,
}

/// One node's turn to build the base: when the leader last told it to build, and its last progress.
#[derive(Debug, Serialize, Deserialize)]
struct NodeBuildProgress {
    order_resend_timer: RetryTimer,
    /// The last progress of the node, and when it was made.
    phase_and_done_bytes: (String, u64),
    last_progress_time: Now,
}

impl PackScheduler {
    pub(super) fn check_invariants(&self, state: &State) {
        let schedule = &self.active_pack;
        // A schedule of an earlier pack is dropped before it is used.
        let Some(pack) = state.pack().filter(|pack| schedule.pack_id == Some(pack.id)) else {
            return;
        };
        invariant!(
            pack.mark_result.is_some() || schedule.build_progress_by_node.is_empty(),
            "no node gets its turn before the seal"
        );
        invariant!(
            pack.base_hash.is_some() || schedule.majority_ready_since.is_none(),
            "no majority is ready without an agreed base"
        );
    }
}

impl ActivePackSchedule {
    /// The node that becomes master of the new generation instead of the present master, if the setting asks for a
    /// handover or the master cannot build. None if a handover was tried for too long.
    fn successor_of_master(&self, view: &ControllerView<'_>, pack: &Pack) -> Option<NodeId> {
        let tried_ms = self.handover_started_at.map_or(0, |since| view.now.since_ms(since));
        let (master, _) = view.state.master()?;
        let hands_over = Settings::of(view.state).hand_over || has_wrong_base(view, pack, master);
        if tried_ms >= 3 * view.straggler_ms() {
            return None;
        }
        let stays = view.state.maintenance().is_paused(master);
        view.best_in_sync(master, |id| {
            hands_over && pack.ready.contains(&id) && view.is_free_of_maintenance(id) && !stays
        })
        .or_else(|| low_space::successor_of_master_without_room(view, pack))
    }

    fn update_build_progress(&mut self, view: &ControllerView<'_>, pack: &Pack) {
        for (node, turn) in &mut self.build_progress_by_node {
            let at = build_phase_and_bytes(view, pack, *node);
            if turn.phase_and_done_bytes != at {
                turn.phase_and_done_bytes = at;
                turn.last_progress_time = view.now;
            }
        }
    }

    fn watch_progress(
        &mut self,
        view: &ControllerView<'_>,
        pack: &Pack,
        node: NodeId,
    ) -> &mut NodeBuildProgress {
        self.build_progress_by_node.entry(node).or_insert_with(|| NodeBuildProgress {
            order_resend_timer: RetryTimer::default(),
            phase_and_done_bytes: build_phase_and_bytes(view, pack, node),
            last_progress_time: view.now,
        })
    }

    /// Whether the election would have to wait, with commits stopped, for nodes that were ready and have fallen behind.
    fn are_needed_nodes_behind(
        &mut self,
        view: &ControllerView<'_>,
        pack: &Pack,
        target: NodeId,
    ) -> bool {
        let mut ready = view.state.voters();
        let needed = majority(ready.len());
        ready.retain(|id| pack.ready.contains(id));
        ready.retain(|id| {
            self.watch_progress(view, pack, *id);
            !(is_rechaining(view, pack, *id)
                && view.is_alive(*id)
                && self.makes_progress(view, *id))
        });
        ready.len() < needed || !ready.contains(&target)
    }

    /// Whether the node has made progress within `straggler_ms`. Also true if it has not had its turn yet.
    fn makes_progress(&self, view: &ControllerView<'_>, node: NodeId) -> bool {
        let turn = self.build_progress_by_node.get(&node);
        turn.is_none_or(|turn| view.now.since_ms(turn.last_progress_time) < view.straggler_ms())
    }
}

impl Controller {
    pub(super) fn poll_packs(
        &mut self,
        view: &ControllerView<'_>,
        out: &mut Vec<ControllerAction>,
    ) {
        let rested = view.state.rested();
        let scheduler = &mut self.pack_scheduler;
        if scheduler.last_pack_end.is_none_or(|(known, _)| known != rested) {
            scheduler.last_pack_end = Some((rested, view.now));
            scheduler.pause.first_seen(FailedPacks::of(view.state), view.now);
        }
        // Another pack of the same generation may have begun since the last call. Nothing of the old one counts for it.
        let pack_id = view.state.pack().map(|pack| pack.id);
        if scheduler.active_pack.pack_id != pack_id {
            scheduler.active_pack = ActivePackSchedule { pack_id, ..ActivePackSchedule::default() };
        }
        let since = scheduler.removable_damage_since.unwrap_or(view.now);
        scheduler.removable_damage_since = would_pack_remove_damage(view).then_some(since);
        let Some(pack) = view.state.pack() else {
            if self.start_pack_if_space_is_low(view, out) {
                return;
            }
            match view.state.pack_again() {
                Some(again) => self.restart_interrupted_pack(view, &again.asked_by, out),
                None => self.automatic_pack(view, out),
            }
            return;
        };
        self.pack_scheduler.active_pack.update_build_progress(view, pack);
        if pack.mark_result.is_none()
            || self.cancel_hopeless_pack(view, pack, out)
            || self.fence_for_switch_if_ready(view, pack, out)
        {
            return;
        }
        self.schedule_base_builds(view, pack, out);
    }

    // ---- a pack in progress ----

    /// Cancels a pack that cannot succeed. Returns true if it did.
    fn cancel_hopeless_pack(
        &mut self,
        view: &ControllerView<'_>,
        pack: &Pack,
        out: &mut Vec<ControllerAction>,
    ) -> bool {
        let why = why_too_many_builds_failed(view, pack)
            .or_else(|| why_all_bases_differ(view, pack))
            .or_else(|| why_restore_is_impossible(view, pack))
            .or_else(|| self.why_no_transfer_target(view, pack))
            .or_else(|| self.why_no_builder_is_left(view, pack));
        let Some(why) = why else { return false };
        let generation = pack.generation.0;
        let cancel = PackCancel { pack: pack.id.0, generation, why, asked_by: AUTOMATIC.into() };
        self.propose(view, Kind::PackCancel(cancel), out);
        true
    }

    /// The reason to cancel a pack of which too few nodes are ready, while each other node has failed or does not take
    /// part, or has nowhere to fetch the base from. None until this has lasted as long as the leader waits for slow
    /// nodes. The pack must not stay: as long as it exists, commits that refer to its dead objects are refused.
    fn why_no_builder_is_left(&mut self, view: &ControllerView<'_>, pack: &Pack) -> Option<String> {
        let voters = view.state.voters();
        let (ready, others): (Vec<NodeId>, Vec<NodeId>) =
            voters.iter().partition(|id| pack.ready.contains(id));
        let is_quarantined =
            |id: NodeId| view.heartbeat(id).is_some_and(|beat| beat.quarantined.is_some());
        let can_build = |id: &NodeId| still_has_to_build(view, pack, *id) && !is_quarantined(*id);
        let can_finish = ready.len() >= majority(voters.len()) || others.iter().any(can_build);
        let is_base_lost = is_restored_base_lost(view, pack) && !mutant!(LostBaseAwaited);
        if can_finish && !is_base_lost {
            self.pack_scheduler.active_pack.no_builder_left_since = None;
            return None;
        }
        let since = *self.pack_scheduler.active_pack.no_builder_left_since.get_or_insert(view.now);
        if view.now.since_ms(since) < view.straggler_ms() {
            return None;
        }
        if is_base_lost {
            let names = Vec::from_iter(ready.iter().map(|id| member_name(view, *id))).join(", ");
            return Some(format!(
                "the nodes that had built the restored file ({names}) stopped before the others had fetched it"
            ));
        }
        let causes = others.iter().map(|&id| match why_build_failed(view, pack, id) {
            Some(why) => format!("{}: {why}", member_name(view, id)),
            None if pack.has_disputed_base(id) => {
                format!("{} built another base", member_name(view, id))
            }
            None => format!("{} does not take part", member_name(view, id)),
        });
        Some(format!(
            "{} of {} nodes have built the new generation, and no other node can build it ({})",
            ready.len(),
            voters.len(),
            causes.collect::<Vec<_>>().join("; ")
        ))
    }

    /// The reason to cancel a pack whose master has built another base than the others, when no node could take over
    /// for as long as the leader waits for slow nodes.
    fn why_no_transfer_target(&mut self, view: &ControllerView<'_>, pack: &Pack) -> Option<String> {
        let (master, _) = view.state.master()?;
        let running = &mut self.pack_scheduler.active_pack;
        if !has_wrong_base(view, pack, master) || running.successor_of_master(view, pack).is_some()
        {
            running.no_successor_since = None;
            return None;
        }
        let since = *running.no_successor_since.get_or_insert(view.now);
        (view.now.since_ms(since) >= view.straggler_ms()).then(|| {
            let who = member_name(view, master);
            format!("{who} is master and built another base than the others, and no node can take over from it")
        })
    }

    /// Starts the election of the new generation when a majority is ready, the master is ready or can hand over, and
    /// the slow nodes had their time. A node that still gains on the clients is waited for. Returns true if the
    /// election is due, even if it still waits for the end of a pause or for the handover.
    fn fence_for_switch_if_ready(
        &mut self,
        view: &ControllerView<'_>,
        pack: &Pack,
        out: &mut Vec<ControllerAction>,
    ) -> bool {
        let (master, _) = view.state.master().expect("a master is open");
        let voters = view.state.voters();
        let is_ready = |id: &NodeId| pack.ready.contains(id);
        let ready = voters.iter().filter(|id| is_ready(id)).count();
        if ready < majority(voters.len()) {
            // A majority may have been ready earlier, with a base that two other nodes have outvoted since.
            self.pack_scheduler.active_pack.majority_ready_since = None;
            return false;
        }
        let since = *self.pack_scheduler.active_pack.majority_ready_since.get_or_insert(view.now);
        let waited_ms = view.now.since_ms(since);
        let running = &mut self.pack_scheduler.active_pack;
        let transfer_target =
            if is_ready(&master) { None } else { running.successor_of_master(view, pack) };
        if transfer_target.is_none() && !is_ready(&master) {
            return false;
        }
        let is_done = |id: &NodeId| {
            is_ready(id)
                || pack.is_outvoted(*id)
                || why_build_failed(view, pack, *id).is_some()
                || !view.is_alive(*id)
                || is_outrun(view, *id)
                || (transfer_target.is_some() && *id == master)
        };
        let late: Vec<NodeId> = voters.iter().copied().filter(|id| !is_done(id)).collect();
        let makes_progress = late.iter().any(|id| running.makes_progress(view, *id));
        let patience_ms = if makes_progress { BUILDER_PATIENCE_MS } else { view.straggler_ms() };
        if !late.is_empty() && waited_ms < patience_ms {
            return false;
        }
        if view.state.paused() {
            return true;
        }
        if running.are_needed_nodes_behind(view, pack, transfer_target.unwrap_or(master)) {
            return false;
        }
        if let Some(target) = transfer_target {
            let is_drained = reported_progress(view, pack, master).is_some()
                && view.heartbeat(master).is_some_and(|beat| beat.drained_for == target.0);
            if !is_drained {
                running.handover_started_at.get_or_insert(view.now);
                if running.hold_order_resend_timer.take_if_due(PACK_TURN_AGAIN_MS, view.now) {
                    out.push(pack_turn(pack, master, Some(target)));
                }
                return true;
            }
        }
        let generation = pack.generation;
        let mut why = format!("{ready} of {} nodes have generation {generation}", voters.len());
        if let Some(target) = transfer_target {
            let old_master = member_name(view, master);
            why += &format!("; {old_master} hands over to {}", member_name(view, target));
        }
        let target = transfer_target.unwrap_or(master);
        self.start_election(view, Reason::GenerationSwitch, Some(target), AUTOMATIC, &why, out);
        true
    }

    /// Lets as many slaves build at the same time as the setting allows, and the master when no other slave makes
    /// progress.
    fn schedule_base_builds(
        &mut self,
        view: &ControllerView<'_>,
        pack: &Pack,
        out: &mut Vec<ControllerAction>,
    ) {
        let hands_over = self.pack_scheduler.active_pack.majority_ready_since.is_some()
            && self.pack_scheduler.active_pack.successor_of_master(view, pack).is_some();
        let builders = Settings::of(view.state).builders;
        let (master, _) = view.state.master().expect("a master is open");
        let voters = view.state.voters();
        if view.state.restoring().is_some() {
            // Commits during a restore are discarded, so all nodes build at once. Some may also need another node's
            // base.
            for voter in voters.into_iter().filter(|id| still_has_to_build(view, pack, *id)) {
                self.order_node_to_build(view, pack, voter, out);
            }
            return;
        }
        let mut building = 0;
        let slaves = voters.into_iter().filter(|id| *id != master);
        for slave in slaves.filter(|id| still_has_to_build(view, pack, *id)) {
            if building >= builders {
                return;
            }
            if self.order_node_to_build(view, pack, slave, out) {
                building += 1;
            }
        }
        if building == 0 && still_has_to_build(view, pack, master) && !hands_over {
            self.order_node_to_build(view, pack, master, out);
        }
    }

    /// Tells the node to build. Returns whether the next node must wait for it. That ends when it only re-chains, since
    /// each wait lengthens what all later nodes must re-chain, and when it makes no progress or cannot gain.
    fn order_node_to_build(
        &mut self,
        view: &ControllerView<'_>,
        pack: &Pack,
        node: NodeId,
        out: &mut Vec<ControllerAction>,
    ) -> bool {
        let turn = self.pack_scheduler.active_pack.watch_progress(view, pack, node);
        if turn.order_resend_timer.take_if_due(PACK_TURN_AGAIN_MS, view.now) {
            out.push(pack_turn(pack, node, None));
        }
        self.pack_scheduler.active_pack.makes_progress(view, node)
            && !is_rechaining(view, pack, node)
            && !is_outrun(view, node)
    }

    // ---- the next pack ----

    /// Restarts a pack that an election cancelled. An automatic pack restarts only within the allowed pack hours.
    fn restart_interrupted_pack(
        &mut self,
        view: &ControllerView<'_>,
        asked_by: &str,
        out: &mut Vec<ControllerAction>,
    ) {
        let hours = Settings::of(view.state).hours;
        let is_automatic = matches!(Requester::of(asked_by), Requester::Cluster(_));
        let out_of_hours = is_automatic && !hours.contains_time(view.now.wall_us);
        let out_of_hours = out_of_hours && !self.needs_pack_to_remove_damage(view);
        if self.is_master_open_long_enough(view)
            && !out_of_hours
            && !(FailedPacks::of(view.state).is_last_a_handover
                && self.pack_scheduler.pause.delays_work_for_space(view))
            && let Ok(start) = view.pack_facts().check_start(Purpose::Pack)
        {
            self.start_pack(view, start, asked_by.to_owned(), out);
        }
    }

    /// Begins an automatic pack if one is due, or reports once what prevents it.
    fn automatic_pack(&mut self, view: &ControllerView<'_>, out: &mut Vec<ControllerAction>) {
        let settings = Settings::of(view.state);
        let Some(cause) = self.automatic_pack_cause(view, &settings) else {
            self.pack_scheduler.last_reported_obstacle.clear();
            return;
        };
        // Obstacles that go away by themselves are not reported.
        let now = view.now.wall_us;
        let is_in_hours =
            settings.hours.contains_time(now) || self.needs_pack_to_remove_damage(view);
        let is_rested = self.is_pause_between_packs_over(view);
        if !self.is_master_open_long_enough(view) || !is_in_hours || !is_rested {
            return;
        }
        match view.pack_facts().check_start(Purpose::Pack).map_err(|why| why.to_string()) {
            Ok(start) => {
                self.start_pack(view, start, Requester::Cluster(Some(&cause)).to_string(), out)
            }
            Err(why) if self.pack_scheduler.last_reported_obstacle != why => {
                self.pack_scheduler.last_reported_obstacle.clone_from(&why);
                out.push(ControllerAction::PackWaits { why_due: cause, why_blocked: why });
            }
            Err(_) => {}
        }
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

    fn is_master_open_long_enough(&self, view: &ControllerView<'_>) -> bool {
        self.epoch_open_since
            .is_some_and(|(_, since)| view.now.since_ms(since) >= view.timing.pack_again_ms)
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

    /// Whether enough time has passed since the last pack. The pause is longer after a failed pack.
    fn is_pause_between_packs_over(&mut self, view: &ControllerView<'_>) -> bool {
        let Some(rested_ms) = self.ms_since_last_pack(view) else { return false };
        let is_urgent = self.needs_pack_to_remove_damage(view);
        let distance_ms = if is_urgent { 0 } else { Settings::of(view.state).min_distance_ms };
        rested_ms >= distance_ms && !self.pack_scheduler.pause.delays_other_packs(view)
    }

    fn start_pack(
        &mut self,
        view: &ControllerView<'_>,
        start: Start,
        asked_by: String,
        out: &mut Vec<ControllerAction>,
    ) {
        self.pack_scheduler.pause.record_try(view);
        if let Start::AfterHandover(successors) = start {
            self.hand_over_for_pack(view, &successors, out);
            return;
        }
        let generation = view.state.generation().map_or(1, |current| current.number.next().0);
        let after = view.state.packs_changed();
        self.propose(view, Kind::PackStart(PackStart { generation, asked_by, after }), out);
    }
}

/// The voters whose reports the switch needs, because another one could not build. That one's report would complete a
/// majority without the new generation, and so cancel the pack.
pub(super) fn builders_needed_for_switch(
    view: &ControllerView<'_>,
    fence: &PendingElection,
) -> Vec<NodeId> {
    let pack = view.state.pack().filter(|pack| pack.id == fence.switch_pack_id);
    let has_failure = |pack: &&Pack| {
        view.state.voters().into_iter().any(|id| why_build_failed(view, pack, id).is_some())
    };
    pack.filter(has_failure).map_or(Vec::new(), |pack| pack.ready.iter().copied().collect())
}

fn pack_turn(pack: &Pack, node: NodeId, transfer_target: Option<NodeId>) -> ControllerAction {
    ControllerAction::PackTurn { node, pack: pack.id, generation: pack.generation, transfer_target }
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
fn would_pack_remove_damage(view: &ControllerView<'_>) -> bool {
    if master_damage_content(view) != Some(DamageContent::Garbage) {
        return false;
    }
    let voters = view.state.voters();
    let can_build = |id: &&NodeId| {
        view.is_alive(**id) && matches!(damage_of(view, **id), None | Some(DamageContent::Garbage))
    };
    voters.iter().filter(can_build).count() >= majority(voters.len())
}

/// The reason to cancel a pack whose build has failed on the master, or on so many nodes that no majority is left.
fn why_too_many_builds_failed(view: &ControllerView<'_>, pack: &Pack) -> Option<String> {
    let (master, _) = view.state.master().expect("a master is open");
    let voters = view.state.voters();
    let failed: Vec<(NodeId, &str)> =
        voters.iter().filter_map(|id| Some((*id, why_build_failed(view, pack, *id)?))).collect();
    // A master with a wrong base hands over to a node with the right base.
    let by_master =
        failed.iter().any(|(id, _)| *id == master) && !has_wrong_base(view, pack, master);
    let causes = failed.iter().map(|(id, why)| format!("{}: {why}", member_name(view, *id)));
    let count = failed.len();
    let total = voters.len();
    (by_master || count >= majority(total)).then(|| {
        let causes = Vec::from_iter(causes).join("; ");
        format!("{count} of {total} nodes could not build the new generation ({causes})")
    })
}

/// The reason to cancel a pack when all nodes have built and no two bases are equal: none of them can be trusted.
fn why_all_bases_differ(view: &ControllerView<'_>, pack: &Pack) -> Option<String> {
    let voters = view.state.voters();
    let built: Vec<_> =
        voters.iter().filter_map(|id| Some((*id, pack.built_bases.get(id)?))).collect();
    let none_twice = built.iter().all(|(_, base)| pack.count_builders_of(base) == 1);
    if built.len() < voters.len() || built.len() < 2 || !none_twice {
        return None;
    }
    let bases =
        built.iter().map(|(id, base)| format!("{}: {}", member_name(view, *id), base.base_hash));
    Some(format!(
        "every node built a different base ({}): disks or memory return wrong bytes, or the nodes run different \
         versions",
        bases.collect::<Vec<_>>().join("; ")
    ))
}

/// The reason to cancel a restore that no node can build.
fn why_restore_is_impossible(view: &ControllerView<'_>, pack: &Pack) -> Option<String> {
    let lacks = |id: NodeId| {
        let why =
            PackObstacle::parse_from_phase(&reported_progress(view, pack, id)?.phase)?.reason();
        Some(format!("{}: {why}", member_name(view, id)))
    };
    let alive = view.state.voters().into_iter().filter(|id| view.is_alive(*id));
    let causes: Vec<String> = alive.map(lacks).collect::<Option<_>>()?;
    let is_at_hand = pack.ready.iter().any(|id| view.is_alive(*id));
    (!is_at_hand && view.state.restoring().is_some())
        .then(|| format!("no node can read that state ({})", causes.join("; ")))
}

/// Whether a restore's base was built, but no node offers or builds it now. A node that has restarted still counts as
/// ready, although it opens that base only after the switch.
fn is_restored_base_lost(view: &ControllerView<'_>, pack: &Pack) -> bool {
    let has_or_builds = |report: &PackProgress| {
        !report.base_hash.is_empty() || matches!(report.phase.as_str(), "build" | "verify")
    };
    let mut alive = view.state.voters().into_iter().filter(|id| view.is_alive(*id));
    view.state.restoring().is_some()
        && !pack.ready.is_empty()
        && !alive.any(|id| reported_progress(view, pack, id).is_some_and(has_or_builds))
}

fn reported_progress<'a>(
    view: &'a ControllerView<'_>,
    pack: &Pack,
    id: NodeId,
) -> Option<&'a PackProgress> {
    view.heartbeat(id)?.pack.as_ref().filter(|report| report.pack == pack.id.0)
}

fn why_build_failed<'a>(view: &'a ControllerView<'_>, pack: &Pack, id: NodeId) -> Option<&'a str> {
    match PackObstacle::parse_from_phase(&reported_progress(view, pack, id)?.phase)? {
        PackObstacle::Failed(why) => Some(why),
        PackObstacle::LacksState(_) => None,
    }
}

/// Whether the node's base was outvoted, or has failed the node's own check.
fn has_wrong_base(view: &ControllerView<'_>, pack: &Pack, id: NodeId) -> bool {
    let has_noticed = reported_progress(view, pack, id).is_some_and(|report| report.is_base_wrong);
    pack.is_outvoted(id) || (has_noticed && !mutant!(WrongBuilderStays))
}

fn is_rechaining(view: &ControllerView<'_>, pack: &Pack, id: NodeId) -> bool {
    reported_progress(view, pack, id).is_some_and(|report| report.phase == "rechain")
}

/// Whether the node has reported that it cannot gain on the clients.
fn is_outrun(view: &ControllerView<'_>, id: NodeId) -> bool {
    view.heartbeat(id).is_some_and(|beat| beat.outrun.is_some()) && !mutant!(OutrunNodeAwaited)
}

fn build_phase_and_bytes(view: &ControllerView<'_>, pack: &Pack, id: NodeId) -> (String, u64) {
    reported_progress(view, pack, id)
        .map_or(Default::default(), |report| (report.phase.clone(), report.done_bytes))
}

/// Whether the node can be reached and still has to build. A node that has built another base than the agreed one waits
/// for others.
fn still_has_to_build(view: &ControllerView<'_>, pack: &Pack, id: NodeId) -> bool {
    let has_built = pack.ready.contains(&id) || pack.has_disputed_base(id) || pack.is_outvoted(id);
    !has_built && why_build_failed(view, pack, id).is_none() && view.is_alive(id)
}

#[cfg(test)]
mod tests;
