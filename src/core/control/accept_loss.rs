//! A dropped voter takes over although it is missing commits (`ctl promote --accept-loss`).
//!
//! Beside a witness, one data node can continue alone. If its disk is then lost, Raft still works, but no node has all
//! commits. This command makes the dropped voter the only settled one, and begins an election. As in a `rescue`, no
//! other disk with data belongs to a member afterwards: it may have commits that the new history contradicts, and comes
//! back only by `ctl member replace`.
//!
//! A master that is alone needs no other node to commit. So only the administrator can make sure that it has stopped
//! (model `data_voters`, rule `GivenUpHasStopped`).

use packmaster_proto::control as pb;

use super::DecisionKind;
use super::apply::{CommandResult, refuse_if};
use super::member_set::with_reason;
use super::refusal::refuse;
use super::rescue::disk_uuid_after_rescue;
use super::state::{Role, State};
use crate::next_step::ctl;
use crate::replication::quorum::majority;
use crate::types::NodeId;

impl State {
    pub(super) fn on_loss_accepted(&mut self, at: u64, loss: &pb::LossAccepted) -> CommandResult {
        self.check_members_unchanged(loss.after)?;
        let node = NodeId(loss.node);
        self.check_is_member(node)?;
        let name = self.member_name(node);
        let member = &self.members[&node];
        refuse_if(self.voters().contains(&node), || {
            format!(
                "{name} counts as a voter, so there is no loss to accept: leave out --accept-loss"
            )
        })?;
        let remain = self.raft_voters.iter().filter(|id| **id == node || self.is_witness(**id));
        let may_lead = member.role == Role::Voter && member.may_be_master && !self.is_leaving(node);
        if !may_lead || remain.count() < majority(self.raft_voters.len()) {
            let reason = format!(
                "{name} must be a voter that may be master, and must form a majority with the witnesses"
            );
            return refuse(reason, ctl("rescue show --help", "Otherwise only a rescue helps"));
        }
        let why = with_reason(&format!("commits that {name} lacks are discarded"), &loss.reason);
        let fence = pb::FenceCommand {
            epoch: self.epoch.0 + 1,
            reason: pb::Reason::Promote.into(),
            target: node.0,
            asked_by: loss.asked_by.clone(),
            why: why.clone(),
            ..pb::FenceCommand::default()
        };
        self.on_fence(at, &fence)?;
        let unused = self.hash_of_disk_uuids();
        let others = self.data_members().map(|member| member.id).filter(|id| *id != node);
        for other in others.collect::<Vec<_>>() {
            self.replace_disk(other, disk_uuid_after_rescue(unused, other, node));
        }
        self.settled_voters = vec![node];
        self.unseen_tails.clear();
        self.clear_proxy_enrollments();
        self.last_member_change_index = self.applied_index;
        self.add_history(at, DecisionKind::LossAccepted, Some(node), &loss.asked_by, &why);
        Ok(())
    }
}
