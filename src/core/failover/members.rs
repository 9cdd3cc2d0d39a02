//! Carries out additions, removals and role changes of members, one small step at a time (table in `control::members`).
//!
//! The leader computes the next step from the state alone. So if it dies, or the master does, the next leader continues
//! with the same step. `check_step` returns that step or what it waits for, which the leader reports to the status.
//!
//! The election for a change cancels a pack, so the change waits for one that is running. It does not wait for the next
//! one too, or packs that follow each other would starve it.

use std::collections::BTreeMap;

use packmaster_proto::control::command::Kind;
use packmaster_proto::control::member_wait::Cause;
use packmaster_proto::control::{
    Beat, FenceCommand, MemberRole, MemberStep, MemberWait, NodeReport, Reason,
};
use serde::{Deserialize, Serialize};

use super::controller::{Controller, ControllerAction, ControllerView, member_name};
use super::stalls;
use crate::control::{AUTOMATIC, Member, Role};
use crate::delays::VOTER_AGAIN_MS;
use crate::policy::eligible;
use crate::policy::quorums::{is_commit_index_stored, is_needed_among, reports_needed};
use crate::replication::quorum::majority;
use crate::types::{NodeId, PackId};

/// Length of the damaged blocks that heartbeats name.
const BAD_BLOCK_BYTES: u64 = 4096;

/// The next step in the change of one member.
enum Step {
    InRaft(MemberRole),
    /// The member becomes a data voter.
    Admit,
    /// It ceases to be one, and this node is master afterwards.
    Dismiss(NodeId),
    /// It leads Raft, and must first pass that on.
    LeadRaft(NodeId),
}

/// What a step waits for, and the other member that this concerns.
struct Obstacle(Cause, Option<NodeId>);

impl From<Cause> for Obstacle {
    fn from(cause: Cause) -> Obstacle {
        Obstacle(cause, None)
    }
}

/// What the leader remembers of changes that wait.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct MemberWaits {
    /// What the last decision has met.
    waits: Vec<MemberWait>,
    /// The first pack for which the change of each member has waited.
    awaited_packs: BTreeMap<NodeId, PackId>,
}

impl MemberWaits {
    pub(super) fn observe(&mut self, view: &ControllerView<'_>) {
        self.waits.clear();
        self.awaited_packs
            .retain(|id, _| view.state.member(*id).is_some_and(|it| is_changing(view, it)));
        for member in view.state.members() {
            let Err(Obstacle(cause, other)) = self.check_step(view, member) else { continue };
            if let (Cause::Pack, Some(pack)) = (cause, view.state.pack()) {
                self.awaited_packs.entry(member.id).or_insert(pack.id);
            }
            let other = other.map_or(0, |id| id.0);
            self.waits.push(MemberWait { node: member.id.0, cause: cause.into(), other });
        }
    }

    pub(super) fn fill_node_report(&self, report: &mut NodeReport) {
        report.member_waits.clone_from(&self.waits);
    }

    /// None if nothing is to be done, or if the next step follows within a few heartbeats.
    fn check_step(
        &self,
        view: &ControllerView<'_>,
        member: &Member,
    ) -> Result<Option<Step>, Obstacle> {
        if !is_changing(view, member) {
            return Ok(None);
        }
        let step = if is_departing(view, member) {
            check_departure(view, member.id)
        } else {
            check_arrival(view, member)
        };
        let Some(step) = step? else { return Ok(None) };
        if view.state.paused() {
            return Err(Cause::Paused.into());
        }
        if self.is_pack_awaited(view, member.id) {
            return Err(Cause::Pack.into());
        }
        Ok(Some(step))
    }

    /// A restore would not start again, and a pack that commits wait for goes first.
    fn is_pack_awaited(&self, view: &ControllerView<'_>, id: NodeId) -> bool {
        let Some(pack) = view.state.pack() else { return false };
        let master = view.state.master().and_then(|(master, _)| view.heartbeat(master)?.pack_space);
        self.awaited_packs.get(&id).is_none_or(|awaited| *awaited == pack.id)
            || view.state.restoring().is_some()
            || master.is_some_and(|space| space.holds_commits)
            || mutant!(PacksStarveMembers)
    }
}

impl Controller {
    /// In a cluster with a witness: lets a master that cannot reach a majority continue with half of its voters. The
    /// others come back like new members. Returns true if it made a decision.
    pub(super) fn shrink_voters_if_no_majority(
        &mut self,
        view: &ControllerView<'_>,
        master: NodeId,
        out: &mut Vec<ControllerAction>,
    ) -> bool {
        let state = view.state;
        let Some(elected) = state.mastership() else { return false };
        let Some(beat) = view.live_heartbeat(master) else { return false };
        if !state.may_shrink() || beat.promised != elected.epoch.0 {
            return false;
        }
        let (absent, present): (Vec<NodeId>, Vec<NodeId>) =
            elected.voters.iter().partition(|id| beat.absent.contains(&id.0));
        let all = elected.voters.len();
        if present.len() >= majority(all) || present.len() < reports_needed(all, true) {
            return false;
        }
        if absent.iter().any(|slave| stalls::is_fault_unclear(view, master, *slave)) {
            return false;
        }
        let absent =
            Vec::from_iter(absent.into_iter().map(|id| member_name(view, id))).join(" and ");
        let why = format!("{} gets no acknowledgements from {absent}", member_name(view, master));
        self.fence_to_change_voters(view, present, master, why, out);
        true
    }

    /// Proposes the next step of a pending change of the members. Returns true if it made a decision.
    pub(super) fn advance_member_change(
        &mut self,
        view: &ControllerView<'_>,
        master: NodeId,
        out: &mut Vec<ControllerAction>,
    ) -> bool {
        let before = out.len();
        for member in view.state.members() {
            if let Ok(Some(step)) = self.member_waits.check_step(view, member) {
                self.take_member_step(view, member.id, step, master, out);
            }
            if out.len() > before {
                return true;
            }
        }
        false
    }

    fn take_member_step(
        &mut self,
        view: &ControllerView<'_>,
        id: NodeId,
        step: Step,
        master: NodeId,
        out: &mut Vec<ControllerAction>,
    ) {
        let state = view.state;
        match step {
            Step::InRaft(role) => self.propose_member_step(view, id, role, out),
            Step::Admit => {
                let boot = view.heartbeat(id).map_or(0, |beat| beat.boot);
                let limiter = &mut self.voter_readmission_limiter;
                if state.may_shrink()
                    && !limiter.try_permit_election(id, boot, VOTER_AGAIN_MS, view)
                {
                    return;
                }
                let voters = state.voters().into_iter().chain([id]).collect();
                let why = format!("{} has all data and becomes a voter", member_name(view, id));
                self.fence_to_change_voters(view, voters, master, why, out);
            }
            Step::Dismiss(next_master) => {
                let voters = state.voters().into_iter().filter(|voter| *voter != id).collect();
                let change =
                    if state.is_leaving(id) { "leaves the cluster" } else { "becomes a learner" };
                let why = format!("{} {change}", member_name(view, id));
                self.fence_to_change_voters(view, voters, next_master, why, out);
            }
            Step::LeadRaft(leader) => out.push(ControllerAction::LeadRaft(leader)),
        }
    }

    fn propose_member_step(
        &mut self,
        view: &ControllerView<'_>,
        node: NodeId,
        role: MemberRole,
        out: &mut Vec<ControllerAction>,
    ) {
        let after = view.state.members_changed();
        let step = MemberStep { node: node.0, role: role.into(), after };
        self.propose(view, Kind::MemberStep(step), out);
    }

    /// Fences to change the data voters. The new voters count from the next epoch on, which `master` begins.
    fn fence_to_change_voters(
        &mut self,
        view: &ControllerView<'_>,
        voters: Vec<NodeId>,
        master: NodeId,
        why: String,
        out: &mut Vec<ControllerAction>,
    ) {
        let fence = FenceCommand {
            reason: Reason::Members.into(),
            target: master.0,
            asked_by: AUTOMATIC.into(),
            why,
            voters: voters.iter().map(|id| id.0).collect(),
            ..FenceCommand::default()
        };
        self.propose_fence(view, fence, out);
    }
}

fn is_departing(view: &ControllerView<'_>, member: &Member) -> bool {
    view.state.is_leaving(member.id) || member.role == Role::Learner
}

/// Whether the member does not have its role yet.
fn is_changing(view: &ControllerView<'_>, member: &Member) -> bool {
    let (state, id) = (view.state, member.id);
    let (is_data_voter, is_raft_voter) =
        (state.voters().contains(&id), state.raft_voters().contains(&id));
    match member.role {
        _ if state.is_leaving(id) => true,
        // This node may have been elected Raft leader once more after it ceased to be a Raft voter.
        Role::Learner => is_data_voter || is_raft_voter || id == view.me,
        Role::Witness => !is_raft_voter,
        Role::Voter => !is_data_voter || !is_raft_voter,
    }
}

fn open_master(view: &ControllerView<'_>) -> Result<NodeId, Cause> {
    let master = view.state.master().filter(|_| view.state.is_open());
    master.map(|(master, _)| master).ok_or(Cause::NoMaster)
}

/// A member that has not caught up would delay decisions and commits.
fn check_arrival(view: &ControllerView<'_>, member: &Member) -> Result<Option<Step>, Obstacle> {
    let (master, id) = (open_master(view)?, member.id);
    let beat = view.live_heartbeat(id).ok_or(Cause::Silent)?;
    if member.role != Role::Witness {
        let is_absent = view.heartbeat(master).is_some_and(|beat| beat.absent.contains(&id.0));
        if needs_masters_damaged_data(view, id, master) {
            return Err(Cause::MasterDamaged.into());
        }
        if is_absent || !view.catch_up(id).is_ready_for_election() {
            return Err(Cause::CatchingUp.into());
        }
    }
    let has_log = beat.takes_part && beat.raft_applied >= view.state.members_changed();
    let is_raft_voter = view.state.raft_voters().contains(&id);
    Ok(has_log.then_some(if is_raft_voter {
        Step::Admit
    } else {
        Step::InRaft(MemberRole::RaftVoter)
    }))
}

/// A member that is to become a voter, and will have all data soon unless another pack comes between.
pub(super) fn joiner_that_catches_up(view: &ControllerView<'_>) -> Option<NodeId> {
    let catches_up = |member: &&Member| {
        let can_catch_up = |beat: &Beat| beat.outrun.is_none() && beat.failing.is_empty();
        is_changing(view, member)
            && !is_departing(view, member)
            && matches!(check_arrival(view, member), Err(Obstacle(Cause::CatchingUp, _)))
            && view.heartbeat(member.id).is_some_and(can_catch_up)
    };
    view.state.members().find(catches_up).map(|member| member.id)
}

fn check_departure(view: &ControllerView<'_>, id: NodeId) -> Result<Option<Step>, Obstacle> {
    let state = view.state;
    if !mutant!(NeededVoterLeaves) {
        check_vote_not_needed(view, id)?;
    }
    let master = open_master(view)?;
    if state.voters().contains(&id) {
        let is_ready = |other| view.catch_up(other).is_ready_for_election();
        let next_master =
            if id == master { view.best_in_sync(master, is_ready) } else { Some(master) };
        Ok(Some(Step::Dismiss(next_master.ok_or(Cause::NoSuccessor)?)))
    } else if id == view.me {
        Ok(next_raft_leader(view).map(Step::LeadRaft))
    } else if state.raft_voters().contains(&id) {
        Ok(Some(Step::InRaft(MemberRole::RaftLearner)))
    } else {
        // The node exits once it has learned that it is removed, and that the voters have stored this.
        let changed = state.members_changed();
        let knows = view.heartbeat(id).is_none_or(|beat| beat.raft_applied >= changed);
        let beats = state.raft_voters().into_iter().filter_map(|id| view.live_heartbeat(id));
        let may_go = knows && is_commit_index_stored(beats, changed) || !view.is_alive(id);
        Ok(may_go.then_some(Step::InRaft(MemberRole::NoMember)))
    }
}

/// Checks that enough voters would work without this one. Otherwise its departure waits, also if it was forced: the new
/// epoch could not open, and Raft could not even remove the absent members.
fn check_vote_not_needed(view: &ControllerView<'_>, id: NodeId) -> Result<(), Obstacle> {
    let (voters, raft_voters) = (view.state.voters(), view.state.raft_voters());
    let may_shrink = view.state.may_shrink();
    let runs = |other| view.is_alive(other);
    if is_needed_among(id, &raft_voters, false, runs)
        || is_needed_among(id, &voters, may_shrink, runs)
    {
        let absent =
            raft_voters.iter().chain(&voters).find(|other| **other != id && !runs(**other));
        return Err(Obstacle(Cause::VoterAbsent, absent.copied()));
    }
    let master = open_master(view)?;
    let keeps_up = |other| {
        let beats = view.live_heartbeat(other).zip(view.heartbeat(master));
        other == master
            || beats.is_some_and(|(beat, of_master)| eligible::keeps_up(other, beat, of_master))
    };
    // A voter that lags may leave even if other voters lag too. If it had to wait for them, each of several lagging
    // voters would wait for the others.
    if keeps_up(id)
        && is_needed_among(id, &voters, may_shrink, keeps_up)
        && !mutant!(VoterLeavesStragglers)
    {
        return Err(Obstacle(
            Cause::VoterBehind,
            voters.into_iter().find(|other| !keeps_up(*other)),
        ));
    }
    Ok(())
}

/// Whether damage keeps the master from sending what the node is missing. As a voter, the node would stop all commits.
fn needs_masters_damaged_data(view: &ControllerView<'_>, id: NodeId, master: NodeId) -> bool {
    let end = |id| Some(view.heartbeat(id)?.position.as_ref()?.tip.as_ref()?.offset);
    let bad = view.heartbeat(master).and_then(eligible::damage);
    bad.is_some_and(|bad| {
        end(id) < Some(bad.offset.saturating_add(BAD_BLOCK_BYTES)).min(end(master))
    })
}

/// The voter to which a leaving leader hands Raft over. Raft takes no proposal meanwhile, so a voter that waits for a
/// command, or that gets no entries, would block all decisions.
fn next_raft_leader(view: &ControllerView<'_>) -> Option<NodeId> {
    let alive =
        view.state.raft_voters().into_iter().filter(|id| *id != view.me && view.is_alive(*id));
    let able = alive
        .filter_map(|id| view.heartbeat(id).filter(|beat| beat.takes_part).map(|beat| (id, beat)));
    let applied = |beat: &Beat| if !mutant!(LeadGivenToAnyVoter) { beat.raft_applied } else { 0 };
    able.min_by_key(|(_, beat)| std::cmp::Reverse(applied(beat))).map(|(id, _)| id)
}

#[cfg(test)]
mod tests;
