//! Carries out additions, removals and role changes of members, one small step at a time (table in `control::members`).
//!
//! The leader computes the next step from the state alone. So if it dies, or the master does, the next leader continues
//! with the same step.

use packmaster_proto::control::Beat;
use packmaster_proto::control::command::Kind;
use packmaster_proto::control::{FenceCommand, MemberRole, MemberStep, Reason};

use super::controller::{Controller, ControllerAction, ControllerView, member_name};
use super::stalls;
use crate::control::{AUTOMATIC, Member, Role};
use crate::delays::VOTER_AGAIN_MS;
use crate::policy::eligible;
use crate::policy::quorums::{is_commit_index_stored, is_needed_among, reports_needed};
use crate::replication::quorum::majority;
use crate::types::NodeId;

/// Length of the damaged blocks that heartbeats name.
const BAD_BLOCK_BYTES: u64 = 4096;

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
        // An election would cancel a pack.
        if view.state.pack().is_some() {
            return false;
        }
        let before = out.len();
        for member in view.state.members() {
            if view.state.is_leaving(member.id) || member.role == Role::Learner {
                self.advance_member_removal(view, member, master, out)
            } else {
                self.advance_member_to_voter(view, member, master, out)
            }
            if out.len() > before {
                return true;
            }
        }
        false
    }

    fn advance_member_to_voter(
        &mut self,
        view: &ControllerView<'_>,
        member: &Member,
        master: NodeId,
        out: &mut Vec<ControllerAction>,
    ) {
        let state = view.state;
        let id = member.id;
        let is_data_voter = state.voters().contains(&id);
        let is_raft_voter = state.raft_voters().contains(&id);
        let is_witness = member.role == Role::Witness;
        if is_raft_voter && (is_data_voter || is_witness) {
            return;
        }
        // A member that has not caught up would delay decisions and commits.
        let Some(beat) = view.live_heartbeat(id) else { return };
        let is_absent = view.heartbeat(master).is_some_and(|beat| beat.absent.contains(&id.0));
        let has_data = !is_absent && view.catch_up(id).is_ready_for_election();
        let has_data = has_data && !needs_masters_damaged_data(view, id, master);
        let has_log = beat.takes_part && beat.raft_applied >= state.members_changed();
        if !has_log || !(has_data || is_witness) {
            return;
        }
        if !is_raft_voter {
            return self.propose_member_step(view, id, MemberRole::RaftVoter, out);
        }
        let limiter = &mut self.voter_readmission_limiter;
        if state.may_shrink() && !limiter.try_permit_election(id, beat.boot, VOTER_AGAIN_MS, view) {
            return;
        }
        let voters = state.voters().into_iter().chain([id]).collect();
        let why = format!("{} has all data and becomes a voter", member_name(view, id));
        self.fence_to_change_voters(view, voters, master, why, out);
    }

    fn advance_member_removal(
        &mut self,
        view: &ControllerView<'_>,
        member: &Member,
        master: NodeId,
        out: &mut Vec<ControllerAction>,
    ) {
        let state = view.state;
        let id = member.id;
        if is_vote_needed(view, id, master) && !mutant!(NeededVoterLeaves) {
            return;
        }
        if state.voters().contains(&id) {
            let is_ready = |other| view.catch_up(other).is_ready_for_election();
            let successor =
                if id == master { view.best_in_sync(master, is_ready) } else { Some(master) };
            let Some(transfer_target) = successor else { return };
            let voters = state.voters().into_iter().filter(|voter| *voter != id).collect();
            let change =
                if state.is_leaving(id) { "leaves the cluster" } else { "becomes a learner" };
            let why = format!("{} {change}", member_name(view, id));
            self.fence_to_change_voters(view, voters, transfer_target, why, out);
        } else if id == view.me {
            // This node may have been elected Raft leader once more after it ceased to be a Raft voter.
            out.extend(next_raft_leader(view).map(ControllerAction::LeadRaft));
        } else if state.raft_voters().contains(&id) {
            self.propose_member_step(view, id, MemberRole::RaftLearner, out);
        } else if state.is_leaving(id) {
            // The node exits once it has learned that it is removed, and that the voters have stored this.
            let changed = state.members_changed();
            let knows = view.heartbeat(id).is_none_or(|beat| beat.raft_applied >= changed);
            let beats = state.raft_voters().into_iter().filter_map(|id| view.live_heartbeat(id));
            if knows && is_commit_index_stored(beats, changed) || !view.is_alive(id) {
                self.propose_member_step(view, id, MemberRole::NoMember, out);
            }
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

/// Whether too few voters would work without this one. Then its departure waits, also if it was forced: the new epoch
/// could not open, and Raft could not even remove the absent members.
fn is_vote_needed(view: &ControllerView<'_>, id: NodeId, master: NodeId) -> bool {
    let runs = |other| view.is_alive(other);
    let keeps_up = |other| {
        let beats = view.live_heartbeat(other).zip(view.heartbeat(master));
        other == master
            || beats.is_some_and(|(beat, of_master)| eligible::keeps_up(other, beat, of_master))
    };
    // The others need not do more than this voter does, or none of several stragglers could ever leave.
    let must_keep_up = keeps_up(id) && !mutant!(VoterLeavesStragglers);
    let works = |other| if must_keep_up { keeps_up(other) } else { runs(other) };
    is_needed_among(id, &view.state.raft_voters(), false, runs)
        || is_needed_among(id, &view.state.voters(), view.state.may_shrink(), works)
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
