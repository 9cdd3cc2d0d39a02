//! Commands that change the members, or what the state knows of them.
//!
//! A member that is added or removed changes its place in small steps, which the Raft leader proposes
//! (`failover::members`):
//!
//! | added | removed |
//! | --- | --- |
//! | It only learns, in Raft and as a slave. | It is no longer a data voter, by an election. |
//! | It counts in Raft. | It no longer counts in Raft. |
//! | It is a data voter, by an election. | It is no member any more. |
//!
//! A learner that becomes a voter takes the last two steps of the first column; a voter that becomes a learner, the
//! first two of the second.
//!
//! A witness takes only the steps in Raft.
//!
//! **Raft's voters** change by one member at a time. Sets that differ by one member have no majorities without a member
//! in common, so two parts of the cluster can never decide separately. Every command names the last change, so two of
//! them that were decided on the same state cannot both take effect.
//!
//! **Data voters** change by an election, and are *settled* when its master has opened. Every election reads the
//! settled voters. A master with other voters commits nothing before Raft has its `Opened`, which proves that a
//! majority of them has everything. So a change that never opens has no effect. Models: `raft_voters` and `data_voters`
//! in cluster-tests.

use packmaster_proto::control as pb;
use packmaster_proto::control::MemberRole;
use sha1::{Digest, Sha1};

use super::DecisionKind;
use super::apply::{AUTOMATIC, COUNTER_MAX, CommandResult, refuse_if, truncate_text};
use super::codec::decode_member;
use super::member_set::with_reason;
use super::refusal::{Refusal, refuse_as_outdated};
use super::state::{Member, Role, State};
use crate::types::NodeId;

/// Greatest number of members. More voters make every commit slower without making the data safer.
pub const MEMBERS_MAX: usize = 7;
/// No member has this id or a greater one. A node that asks to join with such an id is given the next free id.
pub const PROVISIONAL_ID_MIN: u64 = COUNTER_MAX;

impl State {
    /// A hash of the members' disk uuids. It is random because they are, and every node computes the same value.
    pub(super) fn hash_of_disk_uuids(&self) -> [u8; 16] {
        let disks: Vec<u8> =
            self.members.values().filter_map(|member| member.disk_uuid).flatten().collect();
        Sha1::digest(disks)[..16].try_into().expect("SHA-1 has 20 bytes")
    }

    pub(super) fn on_member_started(&mut self, at: u64, up: &pb::MemberUp) -> CommandResult {
        let member = decode_clipped_member(up.member.as_ref())?;
        let id = member.id;
        let name = member.name.clone();
        let uuid = member.disk_uuid.ok_or("the member does not report its disk's uuid")?;
        let present = self.members.get(&id).ok_or_else(|| format!("node {id} is not a member"))?;
        for other in self.members.values().filter(|other| other.id != id) {
            let same_disk = other.disk_uuid == Some(uuid);
            refuse_if(same_disk, || format!("node {id} reports the disk of node {}", other.id))?;
            let same_name = other.answers_to(&name);
            refuse_if(same_name, || format!("node {id} reports the name of node {}", other.id))?;
        }
        match present.disk_uuid {
            Some(bound) if bound != uuid => {
                let why =
                    format!("node {id} started with another disk than the one that is bound to it");
                self.record_once(at, DecisionKind::MemberRefused, &why, id);
                return Err(why.into());
            }
            Some(_) => {}
            None => {
                let why = format!(
                    "{name} started for the first time; its disk is now bound to node {id}"
                );
                self.add_history(at, DecisionKind::MemberUp, Some(id), AUTOMATIC, &why);
            }
        }
        let member = self.merge_member_report(at, member);
        self.members.insert(id, member);
        Ok(())
    }

    /// Binds a new disk to the member. From now on, the old disk no longer counts.
    pub(super) fn on_disk_replaced(&mut self, at: u64, disk: &pb::DiskReplaced) -> CommandResult {
        let node = NodeId(disk.node);
        self.check_is_member(node)?;
        let parse =
            |uuid: &[u8]| <[u8; 16]>::try_from(uuid).map_err(|_| "a disk's uuid has 16 bytes");
        let old_uuid = parse(&disk.was)?;
        let uuid = parse(&disk.disk_uuid)?;
        let name = self.member_name(node);
        let owner = self.members.values().find(|member| member.disk_uuid == Some(uuid));
        if let Some(owner) = owner {
            return Err(format!("that disk belongs to {} already", owner.name).into());
        }
        if self.members[&node].disk_uuid != Some(old_uuid) {
            let reason =
                format!("the disk of {name} was replaced by another request in the meantime");
            return refuse_as_outdated("history", reason);
        }
        self.replace_disk(node, uuid);
        let why = format!("{name} has a new disk; its old disk no longer counts");
        let why = with_reason(&self.with_possible_loss(why, node), &disk.reason);
        self.give_up_unseen_tails(at, node);
        self.add_history(at, DecisionKind::DiskReplaced, Some(node), &disk.asked_by, &why);
        Ok(())
    }

    pub(super) fn check_members_unchanged(&self, after: u64) -> CommandResult {
        let changed = self.last_member_change_index;
        if after != changed {
            let reason = format!(
                "the members were changed by another request in the meantime (at Raft index {changed}, known was \
                 {after})"
            );
            return refuse_as_outdated("member list", reason);
        }
        Ok(())
    }

    pub(super) fn on_member_added(&mut self, at: u64, added: &pb::MemberAdded) -> CommandResult {
        self.check_members_unchanged(added.after)?;
        // The new member would be among the voters of the first election without having joined.
        refuse_if(self.mastership.is_none(), || {
            "the cluster has not had its first election yet: wait until it has a master".into()
        })?;
        let member = decode_clipped_member(added.member.as_ref())?;
        let id = member.id;
        let name = member.name.clone();
        refuse_if(id <= self.last_node || id.0 >= COUNTER_MAX, || {
            format!(
                "id {id} is or was used by another member: give {name} the id {} in its configuration",
                self.last_node.0 + 1
            )
        })?;
        refuse_if(self.members.len() >= MEMBERS_MAX, || {
            format!(
                "there are {MEMBERS_MAX} members already, and more would only make commits slower"
            )
        })?;
        refuse_if(member.disk_uuid.is_none(), || "the new member has no disk".into())?;
        for other in self.members.values() {
            refuse_if(other.answers_to(&name), || format!("a member named {name} already exists"))?;
            let same_disk = other.disk_uuid == member.disk_uuid;
            refuse_if(same_disk, || format!("{name} has the disk of {}", other.name))?;
        }
        let why = with_reason(&format!("{name} joins as a {}", member.role.name()), &added.reason);
        self.last_node = id;
        self.members.insert(id, member.with_config_recorded());
        self.last_member_change_index = self.applied_index;
        self.add_history(at, DecisionKind::MemberAdded, Some(id), &added.asked_by, &why);
        Ok(())
    }

    pub(super) fn on_member_leaves(&mut self, at: u64, leaves: &pb::MemberLeaves) -> CommandResult {
        self.check_members_unchanged(leaves.after)?;
        let node = NodeId(leaves.node);
        self.check_is_member(node)?;
        let name = self.member_name(node);
        refuse_if(self.leaving_members.contains(&node), || format!("{name} is leaving already"))?;
        let stays = |id: NodeId| id != node && !self.is_leaving(id);
        let may_lead = |member: &Member| member.role == Role::Voter && member.may_be_master;
        let can_lead = self.members().any(|member| stays(member.id) && may_lead(member));
        refuse_if(!can_lead, || format!("without {name} there would be no master"))?;
        self.leaving_members.insert(node);
        self.last_member_change_index = self.applied_index;
        // `admin::model::sentences` reads the name back.
        let why = with_reason(&format!("{name} leaves the cluster"), &leaves.reason);
        self.add_history(at, DecisionKind::MemberLeaves, Some(node), &leaves.asked_by, &why);
        Ok(())
    }

    pub(super) fn on_membership_step(&mut self, at: u64, step: &pb::MemberStep) -> CommandResult {
        self.check_members_unchanged(step.after)?;
        let node = NodeId(step.node);
        self.check_is_member(node)?;
        let is_open = self.is_open();
        refuse_if(!is_open, || "no master is serving: an election may be in progress".into())?;
        let name = self.member_name(node);
        let leaves = self.leaving_members.contains(&node);
        let is_voter = self.members[&node].role != Role::Learner;
        let votes = self.raft_voters.contains(&node);
        let is_needed = self.voters().contains(&node) || (votes && self.raft_voters.len() == 1);
        let (fits, what) = match step.role() {
            MemberRole::RaftVoter => (is_voter && !leaves && !votes, "counts in Raft"),
            MemberRole::RaftLearner => {
                ((leaves || !is_voter) && votes && !is_needed, "no longer counts in Raft")
            }
            MemberRole::NoMember => (leaves && !votes && !is_needed, "is no member any more"),
        };
        refuse_if(!fits, || format!("it is not the time for this step: {name} {what}"))?;
        let mut why = format!("{name} {what}");
        match step.role() {
            MemberRole::RaftVoter => _ = self.raft_voters.insert(node),
            MemberRole::RaftLearner => _ = self.raft_voters.remove(&node),
            MemberRole::NoMember => {
                why = self.with_possible_loss(why, node);
                self.give_up_unseen_tails(at, node);
                self.members.remove(&node);
                self.record_former_name(name, node);
                self.leaving_members.remove(&node);
                self.promises.remove(&node);
                self.outvoted_builds.remove(&node);
                super::maintenance::remove_plans_of_node(&mut self.maintenance, node);
            }
        }
        self.last_member_change_index = self.applied_index;
        self.add_history(at, DecisionKind::MemberStep, Some(node), AUTOMATIC, &why);
        Ok(())
    }
}

fn decode_clipped_member(member: Option<&pb::Member>) -> Result<Member, Refusal> {
    let mut member = decode_member(member.ok_or("no member is named")?)?;
    for text in [&mut member.name, &mut member.durus, &mut member.peer, &mut member.http] {
        *text = truncate_text(text);
    }
    Ok(member)
}
