//! The Raft leader's part in packs: which node builds next, and when a pack is hopeless. `next` decides when a pack
//! begins by itself, and `switch` when its generation is elected. Both return a `PackWait` if they wait, which the
//! leader reports to the status.

mod low_space;
mod next;
mod pause;
pub(super) mod switch;
mod wait;

use std::collections::BTreeMap;

use packmaster_proto::control::command::Kind;
use packmaster_proto::control::{NodeReport, PackCancel, PackProgress};
use serde::{Deserialize, Serialize};

use self::switch::is_ready;
use self::wait::PackWait;
use super::controller::{Controller, ControllerAction, ControllerView, member_name};
use crate::control::{AUTOMATIC, LastPackEnd, Pack, PackObstacle, Settings, State};
use crate::delays::{PACK_TURN_AGAIN_MS, RetryTimer};
use crate::policy::failed_packs::FailedPacks;
use crate::replication::quorum::majority;
use crate::types::{NodeId, Now, PackId};

/// What this leader remembers about packs.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct PackScheduler {
    active_pack: ActivePackSchedule,
    /// The end of the last pack, and when this leader first saw it.
    last_pack_end: Option<(LastPackEnd, Now)>,
    pub(super) pause: pause::PackPause,
    /// The text of the `PackWait` that the last decision has met.
    wait_text: Option<String>,
    last_logged_obstacle: String,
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
    /// A new decision begins.
    pub(super) fn forget_waits(&mut self) {
        self.wait_text = None;
        self.pause.forget_delay();
    }

    pub(super) fn fill_node_report(&self, report: &mut NodeReport) {
        report.pack_waits = self.wait_text.clone().unwrap_or_default();
        report.pack_pause = self.pause.last_delay();
    }

    fn note_wait(&mut self, wait: &PackWait) {
        self.wait_text = Some(wait.to_string());
    }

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
        scheduler.removable_damage_since = next::would_pack_remove_damage(view).then_some(since);
        let Some(pack) = view.state.pack() else { return self.start_pack_if_due(view, out) };
        self.pack_scheduler.active_pack.update_build_progress(view, pack);
        if pack.mark_result.is_none() {
            let (master, _) = view.state.master().expect("a master is open");
            if reported_progress(view, pack, master).is_some_and(|it| it.awaits_commit) {
                self.pack_scheduler.note_wait(&PackWait::Commit);
            }
        } else if !self.cancel_hopeless_pack(view, pack, out)
            && !self.switch_if_due(view, pack, out)
        {
            self.schedule_base_builds(view, pack, out);
        }
    }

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
            voters.iter().partition(|id| is_ready(view, pack, **id));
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
            let names =
                Vec::from_iter(pack.ready.iter().map(|id| member_name(view, *id))).join(", ");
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
    /// each wait lengthens what all later nodes must re-chain, and when it makes no progress or falls behind.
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
}

fn pack_turn(pack: &Pack, node: NodeId, transfer_target: Option<NodeId>) -> ControllerAction {
    ControllerAction::PackTurn { node, pack: pack.id, generation: pack.generation, transfer_target }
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

/// Whether a restore's base was built, but no node offers or builds it now.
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

/// Whether the node has reported that it cannot catch up with the clients.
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
    let has_built = is_ready(view, pack, id) || pack.has_disputed_base(id) || pack.is_outvoted(id);
    !has_built && why_build_failed(view, pack, id).is_none() && view.is_alive(id)
}

#[cfg(test)]
mod tests;
