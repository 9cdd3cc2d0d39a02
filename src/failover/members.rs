//! Brings members that were added, are to leave, or have a new role to their place, one small step at a time (table in `control::members`).
//!
//! The leader computes the next step from the state alone. So if it dies, or the master does, the next leader continues with the same
//! step.

use super::controller::{Controller, ControllerAction, View, name};
use crate::control::{Member, Role};
use crate::proto::control::command::Kind;
use crate::proto::control::{FenceCommand, MemberRole, MemberStep, Reason};
use crate::types::NodeId;

impl Controller {
    /// Returns true if it made a decision.
    pub(super) fn change_members(
        &mut self,
        view: &View<'_>,
        master: NodeId,
        out: &mut Vec<ControllerAction>,
    ) -> bool {
        // An election would cancel a pack.
        if view.state.pack().is_some() {
            return false;
        }
        let before = out.len();
        for member in view.state.members() {
            match view.state.is_leaving(member.id) || member.role == Role::Learner {
                true => self.let_leave(view, member, master, out),
                false => self.let_vote(view, member, master, out),
            }
            if out.len() > before {
                return true;
            }
        }
        false
    }

    fn let_vote(
        &mut self,
        view: &View<'_>,
        member: &Member,
        master: NodeId,
        out: &mut Vec<ControllerAction>,
    ) {
        let (state, id) = (view.state, member.id);
        let (counts, votes) = (state.voters().contains(&id), state.raft_voters().contains(&id));
        if member.role != Role::Voter || (counts && votes) {
            return;
        }
        // Before that, it would delay decisions and commits.
        let is_ready = view.is_alive(id)
            && view.beat(id).is_some_and(|beat| {
                beat.in_step && beat.takes_part && beat.raft_applied >= state.members_changed()
            });
        match is_ready {
            false => {}
            true if !votes => self.step(view, id, MemberRole::RaftVoter, out),
            true => {
                let voters = state.voters().into_iter().chain([id]).collect();
                let why = format!("{} has all data and becomes a voter", name(view, id));
                self.change_voters(view, voters, master, why, out);
            }
        }
    }

    fn let_leave(
        &mut self,
        view: &View<'_>,
        member: &Member,
        master: NodeId,
        out: &mut Vec<ControllerAction>,
    ) {
        let (state, id) = (view.state, member.id);
        if state.voters().contains(&id) {
            let heir = match id == master {
                true => view.best_in_step(master, |_| true),
                false => Some(master),
            };
            let Some(heir) = heir else { return };
            let voters = state.voters().into_iter().filter(|voter| *voter != id).collect();
            let why = match state.is_leaving(id) {
                true => format!("{} leaves the cluster", name(view, id)),
                false => format!("{} becomes a learner", name(view, id)),
            };
            self.change_voters(view, voters, heir, why, out);
        } else if state.raft_voters().contains(&id) {
            let others = state.raft_voters().into_iter().filter(|other| *other != id);
            match id == view.me {
                true => out.extend(
                    others.filter(|id| view.is_alive(*id)).map(ControllerAction::LeadRaft).next(),
                ),
                false => self.step(view, id, MemberRole::RaftLearner, out),
            }
        } else if id == view.me {
            // It was elected once more before it learned that it no longer counts.
            let voters = state.raft_voters().into_iter();
            out.extend(
                voters.filter(|id| view.is_alive(*id)).map(ControllerAction::LeadRaft).next(),
            );
        } else if state.is_leaving(id) {
            // It ends when it has learned that it is removed.
            let knows =
                view.beat(id).is_none_or(|beat| beat.raft_applied >= state.members_changed());
            if knows || !view.is_alive(id) {
                self.step(view, id, MemberRole::NoMember, out);
            }
        }
    }

    fn step(
        &mut self,
        view: &View<'_>,
        node: NodeId,
        role: MemberRole,
        out: &mut Vec<ControllerAction>,
    ) {
        let after = view.state.members_changed();
        let step = MemberStep { node: node.0, role: role.into(), after };
        self.propose(view, Kind::MemberStep(step), out);
    }

    /// The new voters count from the next epoch on, which `master` begins.
    fn change_voters(
        &mut self,
        view: &View<'_>,
        voters: Vec<NodeId>,
        master: NodeId,
        why: String,
        out: &mut Vec<ControllerAction>,
    ) {
        let fence = FenceCommand {
            reason: Reason::Members.into(),
            target: master.0,
            asked_by: "automatic".into(),
            why,
            voters: voters.iter().map(|id| id.0).collect(),
            ..FenceCommand::default()
        };
        self.fence(view, fence, out);
    }
}

#[cfg(test)]
#[path = "members_tests.rs"]
mod tests;
