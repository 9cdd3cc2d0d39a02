//! What this node does when the members of the cluster change.

use packmaster_proto::control::command::Kind;
use packmaster_proto::control::peer_message::Kind as MessageKind;
use packmaster_proto::control::{
    Beat, DiskReplaced, LossAccepted, Member as MemberMessage, MemberChange, MemberSet, OddityKind,
    PeerMessage,
};

use crate::control::{Member, PROVISIONAL_ID_MIN};
use crate::delays::NEWCOMER_MS;
use crate::mutants::{self, Mutant};
use crate::node::ground::context::Context;
use crate::node::ground::io::Action;
use crate::node::ground::peers::{Moved, NEWCOMERS_MAX, OtherDisk};
use crate::policy::quorums;
use crate::replication::quorum::majority;
use crate::types::NodeId;

/// Why the process of a removed node ends.
pub const REMOVED: &str = "this node was removed from the cluster, or has an id that was given before. Its data directory still has its \
    data. To join, it needs an empty directory, and an id that no node ever had";

/// Why no machine gets a message.
pub enum Ignored {
    NoMember,
    OtherDisk,
    /// It belongs to the cluster that a rescue has begun from this one.
    InSuccessor,
}

impl Context {
    /// Checks the sender of a message, and notes that it was heard. Returns the message if it is to be handled.
    pub fn admit(
        &mut self,
        from: NodeId,
        from_disk: [u8; 16],
        message: PeerMessage,
    ) -> Result<PeerMessage, Ignored> {
        let Some(member) = self.control.member(from) else {
            // If this node is behind, a newer member may be the Raft leader, who sends what it lacks.
            let may_lead = self.control.may_be_newer(from)
                && matches!(message.kind, Some(MessageKind::Raft(_) | MessageKind::Rejoined(_)));
            return if may_lead { Ok(message) } else { Err(Ignored::NoMember) };
        };
        let known_disk = member.disk_uuid;
        if let Some(MessageKind::Beat(beat)) = &message.kind {
            match known_disk.is_some() && self.is_of_successor(beat) {
                true => self.peers.in_successor.insert(from),
                false => self.peers.in_successor.remove(&from),
            };
            if let Some(known) = known_disk.filter(|known| *known != from_disk) {
                self.judge_other_disk(from, known, from_disk, beat);
            }
        }
        let is_newer =
            self.newer_disk(from) == Some(from_disk) && !mutants::broken(Mutant::NewerDiskRefused);
        // If a node has another disk than before, its promises and votes are gone, so its messages must be ignored. The same
        // holds for one that has joined a successor. Without a Raft log, this node knows no disks, and listens to the successor.
        let has_left = self.peers.in_successor.contains(&from);
        if known_disk.is_some_and(|known| (known != from_disk && !is_newer) || has_left)
            && !mutants::broken(Mutant::WipedBelieved)
        {
            if let Some(MessageKind::Beat(beat)) = &message.kind {
                self.on_successor(from, beat);
            }
            self.peers.on_other_disk(from, from_disk, message, self.now);
            return Err(if has_left { Ignored::InSuccessor } else { Ignored::OtherDisk });
        }
        match message.kind {
            Some(MessageKind::Pulse(_)) => self.peers.health.on_pulse(from, self.now),
            _ => self.peers.health.on_heard(from, self.now),
        }
        Ok(message)
    }

    /// A change of the members was applied, or a state with other members than before.
    pub fn on_members_changed(&mut self) {
        let (voters, learners) = (self.control.raft_voters(), self.control.raft_learners());
        self.raft.driver.set_members(&voters, &learners, self.control.last_node());
        let me = self.setup.id;
        let others = self.control.members().map(|member| member.id).filter(|id| *id != me);
        self.peers.health.set_peers(others, self.now);
        self.peers.newcomers.retain(|id, (it, _)| {
            *id > self.control.last_node() && self.control.member_by_name(&it.name).is_none()
        });
        self.connect();
        self.beat_soon();
    }

    /// Connects to all members. If this node is behind, that includes newer members that it has only heard of: one of them may be the
    /// Raft leader.
    fn connect(&mut self) {
        self.peers.hinted.retain(|id, _| self.control.may_be_newer(*id));
        let origin = self.control.origin().map(|id| id.to_vec().into()).unwrap_or_default();
        let hinted = self.peers.hinted.values().cloned();
        let members = self.control.members().map(Member::message).chain(hinted).collect();
        let has_state = self.control.applied() > 0;
        let last_node = if has_state { self.control.last_node().0 } else { 0 };
        self.out.push(Action::Connect { members, origin, last_node });
        self.peers.connected = true;
    }

    /// A process at another address says that it is this member, and has moved. One that still answers at its known address has not.
    pub fn on_moved(&mut self, node: NodeId, disk: [u8; 16], peer: String, certified: bool) {
        let Some(member) = self.control.member(node) else { return };
        if self.is_heard(node) {
            let what = format!(
                "from {peer}, although {} still answers at {}: it may be a copy of the node's directory",
                member.name, member.peer
            );
            self.peers.twins.insert(node, peer);
            return self.on_peer_odd(node, OddityKind::Stranger, &what);
        }
        if member.disk_uuid == Some(disk) && self.peers.twins.get(&node) != Some(&peer) {
            self.peers.moved.insert(node, Moved { peer, certified, heard: self.now });
            self.beat_soon();
        }
    }

    /// Members that wait to be found at a new address, with that address.
    pub(in crate::node) fn waiting_elsewhere(&self) -> impl Iterator<Item = (&Member, &Moved)> {
        self.peers.moved.iter().filter_map(|(id, moved)| {
            let member = self.control.member(*id)?;
            let is_new = self.now.since_ms(moved.heard) < NEWCOMER_MS && member.peer != moved.peer;
            (is_new && !self.is_heard(*id)).then_some((member, moved))
        })
    }

    /// On the Raft leader: agrees on the new address of a member whose certificate proves that it is there. Without TLS, an administrator
    /// has to say so.
    pub(in crate::node) fn let_moved_in(&mut self) {
        let found = self.waiting_elsewhere().find(|(_, moved)| moved.certified);
        let Some((id, peer)) = found.map(|(member, moved)| (member.id, moved.peer.clone())) else {
            return;
        };
        // It says so again if this is refused.
        self.peers.moved.remove(&id);
        let change = Some(MemberChange { peer: Some(peer), ..MemberChange::default() });
        let reason = "it reports that it has moved, and has its certificate".to_owned();
        let (after, asked_by) = (self.control.members_changed(), "automatic".to_owned());
        self.propose(Kind::MemberSet(MemberSet { node: id.0, asked_by, after, reason, change }));
    }

    /// Sessions may have been told of commits that are given up, or wait for them. They end with their process.
    pub fn on_loss_accepted(&mut self, accepted: &LossAccepted) {
        let is_mine = (accepted.node, accepted.boot) == (self.setup.id.0, self.setup.boot.0);
        if is_mine && !mutants::broken(Mutant::SessionsOutliveLoss) {
            self.start_again("commits were given up, so its clients must connect again");
        }
    }

    /// The disk on which this member runs now, if it is another one than the cluster knows.
    pub(in crate::node) fn other_disk(&self, id: NodeId) -> Option<OtherDisk> {
        let known = self.control.member(id)?.disk_uuid;
        let disk = self.peers.other_disks.get(&id)?;
        let is_there = self.now.since_ms(disk.heard) < self.setup.timing.silence_ms;
        (is_there && known != Some(disk.uuid)).then_some(*disk)
    }

    /// The other data voters that are not in step. While there is one, this member's disk may have commits that only one other has.
    pub(in crate::node) fn others_behind(&self, member: NodeId, own: &Beat) -> Vec<NodeId> {
        let view = self.view(own);
        let voters = self.control.voters();
        // Each of two voters has every commit, and without the other one there may be no master to be in step with.
        let is_sound =
            |beat: &Beat| voters.len() == 2 && beat.takes_part && beat.quarantined.is_none();
        let has_all = |id: NodeId| {
            view.is_alive(id)
                && view.beat(id).is_some_and(|beat| beat.in_step || beat.open || is_sound(beat))
        };
        voters.iter().copied().filter(|id| *id != member && !has_all(*id)).collect()
    }

    /// On the Raft leader, with `repair.replaced_disk = automatic`: lets a new disk in, if `ctl member replace` would do so without
    /// force, and no majority has heard from the old one for `repair.replace_after`.
    pub(in crate::node) fn let_new_disk_in(&mut self, own: &Beat) {
        let Some(after_ms) = self.settings.replace_after_ms else { return };
        let (me, voters) = (self.setup.id, self.control.raft_voters());
        let replaced = self.control.members().find_map(|member| {
            let disk = self.other_disk(member.id).filter(|disk| disk.can_replace)?;
            let unheard = self.peers.health.count(me, member.id, &voters, after_ms, self.now);
            let is_safe = self.control.voters() != [member.id]
                && self.others_behind(member.id, own).is_empty();
            (is_safe && unheard.silent >= majority(voters.len())).then_some(DiskReplaced {
                node: member.id.0,
                was: member.disk_uuid?.to_vec().into(),
                disk_uuid: disk.uuid.to_vec().into(),
                asked_by: "automatic".into(),
                reason: "repair.replaced_disk is automatic".into(),
            })
        });
        if let Some(replaced) = replaced.filter(|_| !self.control.paused()) {
            // It reports again if this is refused.
            self.peers.other_disks.remove(&NodeId(replaced.node));
            self.propose(Kind::DiskReplaced(replaced));
        }
    }

    /// A node that this one does not know wants to connect. It may wait to be added. But without a Raft leader, this node may be
    /// behind, and the other one a newer member that knows more.
    pub fn on_newcomer(&mut self, member: MemberMessage, last_node: u64) {
        if last_node > 0 {
            self.on_cluster_found(&member.name);
        }
        let is_alone = self.control.raft_voters() == [self.setup.id]
            && self.control.is_open()
            && self.raft.driver.is_up_to_date();
        if is_alone && last_node > self.control.last_node().0 && self.voter.quarantined.is_none() {
            // Only this node could have given out that id.
            self.quarantine_amnesiac(
                "another node of this cluster knows of members that were added later",
            );
            return self.start_again("its directory is a copy from before the cluster grew");
        }
        let is_provisional = member.id >= PROVISIONAL_ID_MIN;
        if is_provisional && self.control.members().any(|it| it.answers_to(&member.name)) {
            return; // the answer to its hello has told it its id
        }
        if self.present_leader().is_none() && !is_provisional {
            self.on_hints(vec![member.clone()]);
        }
        self.peers.on_newcomer(member, self.now);
    }

    /// A new disk does not begin a second cluster beside one that exists.
    fn on_cluster_found(&mut self, name: &str) {
        if self.voter.is_new && !self.voter.cluster_found {
            self.voter.cluster_found = true;
            slog::warn!(self.log, "this node has a new disk, and there is a cluster already: it waits to be let in"; "found" => name);
        }
    }

    /// Tells the shell whom to connect to: at the start, since the configuration may list other members than there are; and when this
    /// node follows a leader that is a member, because then it learns of all others from the log.
    pub fn poll_connections(&mut self) {
        let is_member = |leader: NodeId| self.control.member(leader).is_some();
        let has_hints =
            !self.peers.hinted.is_empty() && self.present_leader().is_some_and(is_member);
        if has_hints {
            self.peers.hinted.clear();
        }
        if has_hints || !self.peers.connected {
            self.connect();
        }
    }

    /// The Raft leader, unless it is silent or follows another one. A learner never campaigns, so Raft remembers its last leader for ever.
    fn present_leader(&self) -> Option<NodeId> {
        let leads =
            |id: NodeId| self.peers.health.beat(id).is_none_or(|beat| beat.raft_leader == id.0);
        self.raft
            .driver
            .leader()
            .filter(|id| *id == self.setup.id || (self.is_heard(*id) && leads(*id)))
    }

    /// Another node has told which members it knows. Ids are never given twice. So if it has none with this node's id, although later ones
    /// were given, this node was removed.
    pub fn on_members_told(&mut self, members: Vec<MemberMessage>, last_node: u64) {
        let me = self.setup.id.0;
        if last_node >= me && members.iter().all(|member| member.id != me) && !self.is_exited() {
            return self.exit(REMOVED, false);
        }
        self.on_hints(members);
    }

    /// These nodes may be members that this node does not know yet. This is only used to connect.
    fn on_hints(&mut self, members: Vec<MemberMessage>) {
        let has_changed = |member: &MemberMessage| {
            let id = NodeId(member.id);
            self.control.may_be_newer(id) && !self.peers.hinted.contains_key(&id)
        };
        let newer: Vec<MemberMessage> = members.into_iter().filter(has_changed).collect();
        if newer.is_empty() {
            return;
        }
        self.peers.hinted.extend(newer.into_iter().map(|member| (NodeId(member.id), member)));
        while self.peers.hinted.len() > NEWCOMERS_MAX {
            self.peers.hinted.pop_last();
        }
        self.connect();
    }

    /// Whether the remaining voters know that this node no longer counts. Until then, they may need its vote to learn that.
    fn is_removal_known(&self) -> bool {
        let heard = self.control.raft_voters().into_iter().filter(|id| self.is_heard(*id));
        let beats = heard.filter_map(|id| self.peers.health.beat(id));
        quorums::have_stored(beats, self.control.members_changed())
    }

    /// Ends the process if this node was removed from the cluster.
    pub fn poll_removed(&mut self) {
        let me = self.setup.id;
        let is_gone = self.control.applied() > 0
            && match self.control.member(me) {
                None => me <= self.control.last_node(),
                Some(_) => {
                    self.control.is_leaving(me)
                        && !self.control.raft_voters().contains(&me)
                        && !self.control.voters().contains(&me)
                        && (self.is_removal_known() || mutants::broken(Mutant::LeavesUnknown))
                }
            };
        if is_gone && !self.is_exited() {
            self.exit(REMOVED, false);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use packmaster_proto::control::{
        Elect, FenceCommand, MemberLeaves, MemberRole, MemberStep, Opened, Reason,
    };

    use super::*;
    use crate::node::testing::{decide, elect_second, first_of_three, own_generation};
    use crate::storage::mem::MemDisk;
    use crate::types::Now;

    /// (Regression: the copy took the member's place as soon as that was restarted.)
    #[test]
    fn a_copy_that_ran_beside_its_member_has_not_moved() {
        let (now, node) = (Now { mono_us: 1, wall_us: 1 }, NodeId(2));
        let mut core = first_of_three(Arc::new(MemDisk::default()), now);
        let member =
            MemberMessage { disk_uuid: vec![2; 16].into(), ..core.cx.setup.members[1].clone() };
        decide(
            &mut core,
            Kind::MemberUp(packmaster_proto::control::MemberUp { member: Some(member) }),
        );
        core.cx.peers.health.on_beat(node, Beat::default(), now);
        core.cx.on_moved(node, [2; 16], "copy:1".into(), true);
        core.cx.now.mono_us += 10_000_000;
        for (peer, waiting) in [("copy:1", 0), ("new:1", 1)] {
            core.cx.on_moved(node, [2; 16], peer.into(), true);
            assert_eq!(core.cx.waiting_elsewhere().count(), waiting, "{peer}");
        }
    }

    #[test]
    fn a_removed_node_stays_until_a_remaining_voter_knows_of_it() {
        let now = Now { mono_us: 1, wall_us: 1 };
        let mut core = first_of_three(Arc::new(MemDisk::default()), now);
        let generation = own_generation(&core);
        elect_second(&mut core, 1, generation);
        decide(&mut core, Kind::MemberLeaves(MemberLeaves { node: 1, ..Default::default() }));
        let (epoch, voters, reason) = (2, vec![2, 3], Reason::Members.into());
        let elect = Elect {
            epoch,
            voters: voters.clone(),
            ..core.cx.control.message().mastership.unwrap()
        };
        decide(
            &mut core,
            Kind::Fence(FenceCommand { epoch, voters, reason, ..Default::default() }),
        );
        decide(&mut core, Kind::Elect(elect));
        decide(&mut core, Kind::Opened(Opened { epoch, seq: 1, ..Default::default() }));
        let (role, after) = (MemberRole::RaftLearner.into(), core.cx.control.members_changed());
        decide(&mut core, Kind::MemberStep(MemberStep { node: 1, role, after }));
        let step = core.cx.control.applied();
        for (raft_applied, raft_commit_unstored, ends) in
            [(step - 1, false, false), (step, true, false), (step, false, true)]
        {
            let beat = Beat { raft_applied, raft_commit_unstored, ..Beat::default() };
            core.cx.peers.health.on_heard(NodeId(2), now);
            core.cx.peers.health.on_beat(NodeId(2), beat, now);
            core.cx.poll_removed();
            assert_eq!(core.cx.is_exited(), ends);
        }
    }
}
