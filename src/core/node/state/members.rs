//! What this node does when the members of the cluster change.

use std::collections::{BTreeMap, BTreeSet};

use packmaster_proto::control::command::Kind;
use packmaster_proto::control::peer_message::Kind as MessageKind;
use packmaster_proto::control::{
    Beat, DiskReplaced, LossAccepted, Member as MemberMessage, MemberChange, MemberSet, OddityKind,
    PeerMessage,
};
use serde::{Deserialize, Serialize};

use crate::control::{AUTOMATIC, Member, PROVISIONAL_ID_MIN};
use crate::delays::NEWCOMER_MS;
use crate::node::state::io::ExitCause;
use crate::node::state::{Action, Context, consensus, peers, voter};
use crate::policy::quorums;
use crate::replication::quorum::majority;
use crate::types::{NodeId, Now};

/// Why the process of a removed node exits.
pub const REMOVED: &str = "this node was removed from the cluster, or has an id that was used before. Its data \
    directory still has its data. To join, it needs an empty directory, and an id that no node has ever had";

/// Why a peer's message is ignored instead of being given to a handler.
pub enum IgnoreReason {
    NoMember,
    OtherDisk,
    /// The sender belongs to the cluster that a rescue has created from this one.
    InSuccessor,
}

/// What this node has heard of nodes, disks and addresses that the replicated state does not have.
#[derive(Default, Serialize, Deserialize)]
pub struct UnconfirmedMembership {
    /// Members that run on another disk than the cluster knows under their id. Nothing else that they say counts.
    unexpected_disks: BTreeMap<NodeId, UnexpectedMemberDisk>,
    /// Members whose last heartbeat came from this cluster's successor after a rescue. They may have kept their disks.
    members_in_successor_cluster: BTreeSet<NodeId>,
    /// Nodes that ask to join, as they describe themselves, and when they last did.
    join_candidates: BTreeMap<NodeId, (MemberMessage, Now)>,
    /// Members that have reported another address than the cluster knows, and are not admitted at that address yet.
    reported_new_addresses: BTreeMap<NodeId, ReportedAddress>,
    /// The address of a second process that ran while the member answered. Only an administrator can move it there.
    duplicate_process_addresses: BTreeMap<NodeId, String>,
    /// Nodes that may be members which this node does not know yet. It connects to them.
    hints: BTreeMap<NodeId, MemberMessage>,
    /// Those of these nodes that have called, and are members by their own state.
    calling_members: BTreeSet<NodeId>,
    /// The last heartbeats of those nodes, while this node takes no part (`voter::electorate`).
    hinted_heartbeats: BTreeMap<NodeId, (Beat, Now)>,
    /// The last caller of this cluster that knew a greater member id than this node, with that id and the time.
    caller_with_later_members: Option<(MemberMessage, NodeId, Now)>,
    has_sent_connect_action: bool,
}

/// Greatest number of remembered newcomers, since anybody can claim to be one.
const NEWCOMERS_MAX: usize = 16;

/// A disk from which a member sends heartbeats, although the replicated state has another disk for that member.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct UnexpectedMemberDisk {
    pub uuid: [u8; 16],
    /// The node remembers nothing that was promised under its id, so the disk can replace the known one.
    pub may_replace_known_disk: bool,
    pub has_formed_own_cluster: bool,
    pub last_heartbeat_time: Now,
}

/// An address that a member reports, and that the replicated state does not have.
#[derive(Serialize, Deserialize)]
pub struct ReportedAddress {
    pub peer: String,
    /// The certificate of the process at this address proves that it is the member.
    pub is_proved_by_certificate: bool,
    pub last_report_time: Now,
}

impl UnconfirmedMembership {
    getters!(ref join_candidates: BTreeMap<NodeId, (MemberMessage, Now)>);
    getters!(ref hints: BTreeMap<NodeId, MemberMessage>);
    getters!(ref duplicate_process_addresses: BTreeMap<NodeId, String>);
    getters!(ref hinted_heartbeats: BTreeMap<NodeId, (Beat, Now)>);

    /// Members that were added after this node's state, and have called it.
    pub fn later_members(&self) -> impl Iterator<Item = &MemberMessage> {
        self.calling_members.iter().filter_map(|id| self.hints.get(id))
    }

    pub fn record_hinted_heartbeat(&mut self, from: NodeId, beat: Beat, now: Now) {
        self.hinted_heartbeats.insert(from, (beat, now));
    }

    fn remember_join_candidate(&mut self, member: MemberMessage, now: Now) {
        self.join_candidates.retain(|_, (earlier, _)| earlier.name != member.name);
        self.join_candidates.insert(NodeId(member.id), (member, now));
        while self.join_candidates.len() > NEWCOMERS_MAX {
            self.join_candidates.pop_last();
        }
    }

    /// Notes a heartbeat that a member has sent from another disk than the cluster knows.
    fn record_unexpected_disk(&mut self, from: NodeId, uuid: [u8; 16], beat: &Beat, now: Now) {
        let disk = UnexpectedMemberDisk {
            uuid,
            may_replace_known_disk: beat.rejoins,
            has_formed_own_cluster: is_from_sole_member(beat),
            last_heartbeat_time: now,
        };
        self.unexpected_disks.insert(from, disk);
    }
}

/// Checks the sender of a message, and notes that it was heard. Returns the message if it is to be handled.
pub fn admit_peer_message(
    from: NodeId,
    from_disk: [u8; 16],
    message: PeerMessage,
    cx: &mut Context,
) -> Result<PeerMessage, IgnoreReason> {
    let Some(member) = cx.control.member(from) else {
        // If this node is behind, a newer member may be the Raft leader, which sends this node the missing entries.
        return match message.kind {
            Some(MessageKind::Raft(_) | MessageKind::Rejoined(_))
                if cx.control.may_be_newer(from) =>
            {
                Ok(message)
            }
            Some(MessageKind::Beat(beat)) if cx.members.hints.contains_key(&from) => {
                voter::on_newer_member_heartbeat(from, *beat, cx);
                Err(IgnoreReason::NoMember)
            }
            _ => Err(IgnoreReason::NoMember),
        };
    };
    let known_disk = member.disk_uuid;
    if let Some(MessageKind::Beat(beat)) = &message.kind {
        if known_disk.is_some() && voter::is_from_successor_cluster(beat, cx) {
            cx.members.members_in_successor_cluster.insert(from)
        } else {
            cx.members.members_in_successor_cluster.remove(&from)
        };
        if let Some(known) = known_disk.filter(|known| *known != from_disk) {
            voter::record_replacement_disk(from, known, from_disk, beat, cx);
        }
    }
    let is_newer = voter::unapplied_replacement_disk(from, cx) == Some(from_disk)
        && !mutant!(NewerDiskRefused);
    // If a node has another disk than before, its promises and votes are gone, so its messages must be ignored. The
    // same holds for one that has joined a successor. Without a Raft log, this node knows no disks, and listens to the
    // successor.
    let has_left = cx.members.members_in_successor_cluster.contains(&from);
    if known_disk.is_some_and(|known| (known != from_disk && !is_newer) || has_left)
        && !mutant!(WipedBelieved)
    {
        if let Some(MessageKind::Beat(beat)) = &message.kind {
            voter::on_successor_heartbeat(from, beat, cx);
            cx.members.record_unexpected_disk(from, from_disk, beat, cx.now);
        }
        return Err(if has_left { IgnoreReason::InSuccessor } else { IgnoreReason::OtherDisk });
    }
    peers::record_sign_of_life(from, &message, cx);
    Ok(message)
}

/// A change of the members was applied, or a state with other members has replaced the previous one.
pub fn on_members_changed(cx: &mut Context) {
    let voters = cx.control.raft_voters();
    let learners = cx.control.raft_learners();
    cx.raft.driver_mut().set_members(&voters, &learners, cx.control.last_node());
    let me = cx.setup.id;
    let others = cx.control.members().map(|member| member.id).filter(|id| *id != me);
    cx.peers.health_mut().set_peers(others, cx.now);
    cx.members.join_candidates.retain(|id, (newcomer, _)| {
        *id > cx.control.last_node() && cx.control.member_by_name(&newcomer.name).is_none()
    });
    connect_to_members(cx);
    cx.request_heartbeat();
}

/// Connects to all members. If this node is behind, that includes newer members that it has only heard of: one of them
/// may be the Raft leader.
fn connect_to_members(cx: &mut Context) {
    cx.members.hints.retain(|id, _| cx.control.may_be_newer(*id));
    cx.members.calling_members.retain(|id| cx.members.hints.contains_key(id));
    cx.members.hinted_heartbeats.retain(|id, _| cx.members.hints.contains_key(id));
    let origin = cx.control.origin().map_or_default(|id| id.to_vec().into());
    let hinted = cx.members.hints.values().cloned();
    let members = cx.control.members().map(Member::message).chain(hinted).collect();
    let has_state = cx.control.applied() > 0;
    let last_node = if has_state { cx.control.last_node().0 } else { 0 };
    cx.actions.push(Action::Connect { members, origin, last_node });
    cx.members.has_sent_connect_action = true;
}

/// A process at another address claims to be this member, and to have moved. This is not accepted while the member
/// still answers at its known address.
pub fn on_moved(node: NodeId, disk: [u8; 16], peer: String, is_certified: bool, cx: &mut Context) {
    let Some(member) = cx.control.member(node) else { return };
    if peers::is_peer_alive(node, cx) {
        let what = format!(
            "from {peer}, although {} still answers at {}: it may be a copy of the node's directory",
            member.name, member.peer
        );
        cx.members.duplicate_process_addresses.insert(node, peer);
        return consensus::on_peer_oddity(node, OddityKind::Stranger, &what, cx);
    }
    let is_duplicate = cx.members.duplicate_process_addresses.get(&node) == Some(&peer);
    if member.disk_uuid == Some(disk) && !is_duplicate {
        let address = ReportedAddress {
            peer,
            is_proved_by_certificate: is_certified,
            last_report_time: cx.now,
        };
        cx.members.reported_new_addresses.insert(node, address);
        cx.request_heartbeat();
    }
}

/// Members that have reported a new address and are not admitted there yet, with that address.
pub fn members_at_new_addresses(cx: &Context) -> impl Iterator<Item = (&Member, &ReportedAddress)> {
    cx.members.reported_new_addresses.iter().filter_map(|(id, moved)| {
        let member = cx.control.member(*id)?;
        let is_new =
            cx.now.since_ms(moved.last_report_time) < NEWCOMER_MS && member.peer != moved.peer;
        (is_new && !peers::is_peer_alive(*id, cx)).then_some((member, moved))
    })
}

/// On the Raft leader: proposes the new address of a member whose certificate proves that it has moved there. Without
/// TLS, an administrator has to set the address.
pub fn propose_certified_new_address(cx: &mut Context) {
    let found = members_at_new_addresses(cx).find(|(_, moved)| moved.is_proved_by_certificate);
    let Some((id, peer)) = found.map(|(member, moved)| (member.id, moved.peer.clone())) else {
        return;
    };
    // The member reports its address again if this is refused.
    cx.members.reported_new_addresses.remove(&id);
    let change = Some(MemberChange { peer: Some(peer), ..MemberChange::default() });
    let reason = "it reports that it has moved, and has its certificate".to_owned();
    let after = cx.control.members_changed();
    let asked_by = AUTOMATIC.to_owned();
    let command = MemberSet { node: id.0, asked_by, after, reason, change };
    consensus::propose(Kind::MemberSet(command), cx);
}

/// Restarts this node if the accepted loss names it: its sessions may have seen discarded commits, or wait for them.
pub fn on_loss_accepted(accepted: &LossAccepted, cx: &mut Context) {
    let is_mine = (accepted.node, accepted.boot) == (cx.setup.id.0, cx.setup.boot.0);
    if is_mine && !mutant!(SessionsOutliveLoss) {
        cx.exit_and_restart("commits were discarded, so its clients must connect again");
    }
}

/// The disk on which this member runs now, if it is another one than the cluster knows.
pub fn unexpected_disk_of(id: NodeId, cx: &Context) -> Option<UnexpectedMemberDisk> {
    let known = cx.control.member(id)?.disk_uuid;
    let disk = cx.members.unexpected_disks.get(&id)?;
    let is_there = cx.now.since_ms(disk.last_heartbeat_time) < cx.setup.timing.silence_ms;
    (is_there && known != Some(disk.uuid)).then_some(*disk)
}

fn is_from_sole_member(beat: &Beat) -> bool {
    beat.views.is_empty() && !beat.rejoins && beat.promised > 0
}

/// Whether this other member considers itself the only member. It never corrects that by itself.
pub fn considers_itself_sole_member(id: NodeId, cx: &Context) -> bool {
    let same_disk = || peers::live_heartbeat(id, cx).is_some_and(is_from_sole_member);
    unexpected_disk_of(id, cx).map_or_else(same_disk, |disk| disk.has_formed_own_cluster)
}

/// The other data voters that are not in sync. While there are any, this member's disk may have commits that only one
/// other voter has.
pub fn other_voters_out_of_sync(member: NodeId, own: &Beat, cx: &Context) -> Vec<NodeId> {
    let view = consensus::controller_view(own, cx);
    let voters = cx.control.voters();
    // With two voters, each has every commit. Without `member`, the other may have no master to be in sync with.
    let is_sound = |beat: &Beat| voters.len() == 2 && beat.takes_part && beat.quarantined.is_none();
    let has_all = |id: NodeId| {
        view.is_alive(id)
            && view.heartbeat(id).is_some_and(|beat| beat.in_step || beat.open || is_sound(beat))
    };
    voters.iter().copied().filter(|id| *id != member && !has_all(*id)).collect()
}

/// On the Raft leader, with `repair.replaced_disk = automatic`: admits a new disk, if `ctl member replace` would do so
/// without force, and no majority has heard from the old one for `repair.replace_after`.
pub fn propose_disk_replacement_if_safe(own: &Beat, cx: &mut Context) {
    let Some(after_ms) = cx.settings.replace_after_ms else { return };
    let me = cx.setup.id;
    let voters = cx.control.raft_voters();
    let replaced = cx.control.members().find_map(|member| {
        let disk = unexpected_disk_of(member.id, cx).filter(|disk| disk.may_replace_known_disk)?;
        let unheard = cx.peers.health().count_votes(me, member.id, &voters, after_ms, cx.now);
        let is_safe = cx.control.voters() != [member.id]
            && other_voters_out_of_sync(member.id, own, cx).is_empty();
        (is_safe && unheard.silent_count >= majority(voters.len())).then_some(DiskReplaced {
            node: member.id.0,
            was: member.disk_uuid?.to_vec().into(),
            disk_uuid: disk.uuid.to_vec().into(),
            asked_by: AUTOMATIC.into(),
            reason: "repair.replaced_disk is automatic".into(),
        })
    });
    if let Some(replaced) = replaced
        && !cx.control.paused()
    {
        // The node reports its new disk again if this is refused.
        cx.members.unexpected_disks.remove(&NodeId(replaced.node));
        consensus::propose(Kind::DiskReplaced(replaced), cx);
    }
}

/// An unknown node wants to connect. It may be waiting to be added. But without a Raft leader, this node may be behind,
/// and the unknown node may be a newer member that knows more.
pub fn on_newcomer(member: MemberMessage, last_node: u64, cx: &mut Context) {
    if last_node > 0 {
        voter::on_existing_cluster_found(&member.name, cx);
    }
    let is_alone = cx.control.raft_voters() == [cx.setup.id]
        && cx.control.is_open()
        && cx.raft.driver().is_up_to_date();
    if is_alone && last_node > cx.control.last_node().0 && cx.voter.quarantine().is_none() {
        // Only this node, the only voter, can have assigned the id `last_node`. So its disk has forgotten that.
        let why = "another node of this cluster knows of members that were added later";
        voter::quarantine_for_rollback(why, cx);
        return cx.exit_and_restart("its directory is a copy from before the cluster grew");
    }
    if last_node > cx.control.last_node().0 && cx.raft.driver().is_up_to_date() {
        cx.members.caller_with_later_members = Some((member.clone(), NodeId(last_node), cx.now));
    }
    let is_provisional = member.id >= PROVISIONAL_ID_MIN;
    if is_provisional && cx.control.members().any(|known| known.answers_to(&member.name)) {
        return; // the answer to its hello has told it its id
    }
    if live_raft_leader(cx).is_none() && !is_provisional {
        connect_to_newer_members(vec![member.clone()], cx);
    }
    if member.id <= last_node && cx.members.hints.contains_key(&NodeId(member.id)) {
        cx.members.calling_members.insert(NodeId(member.id));
    }
    cx.members.remember_join_candidate(member, cx.now);
}

/// On the Raft leader, which knows every id that its cluster has assigned: a caller that knows a later one. This
/// cluster has then grown from an old copy. After a rescue, the caller may just be left over from the former cluster.
pub fn unknown_member(cx: &Context) -> Option<&MemberMessage> {
    let (caller, last_node, called) = cx.members.caller_with_later_members.as_ref()?;
    let stands = *last_node > cx.control.last_node() && cx.now.since_ms(*called) < NEWCOMER_MS;
    (stands && cx.raft.driver().is_leader() && cx.control.rescues().is_empty()).then_some(caller)
}

/// Tells the shell whom to connect to: at the start, since the configuration may list other members than there are; and
/// when this node follows a leader that is a member, because then it learns of all others from the log.
pub fn poll_connections(cx: &mut Context) {
    let is_member = |leader: NodeId| cx.control.member(leader).is_some();
    let has_hints = !cx.members.hints.is_empty() && live_raft_leader(cx).is_some_and(is_member);
    if has_hints {
        cx.members.hints.clear();
    }
    if has_hints || !cx.members.has_sent_connect_action {
        connect_to_members(cx);
    }
}

/// The Raft leader, unless it is silent or follows another one. A learner never campaigns, so Raft remembers its last
/// leader for ever.
pub fn live_raft_leader(cx: &Context) -> Option<NodeId> {
    let leads =
        |id: NodeId| cx.peers.health().heartbeat(id).is_none_or(|beat| beat.raft_leader == id.0);
    let leader = cx.raft.driver().leader()?;
    (leader == cx.setup.id || (peers::is_peer_alive(leader, cx) && leads(leader))).then_some(leader)
}

/// Another node has reported the members that it knows. Ids are never reused. So if this node's id is not among them,
/// although later ids were assigned, this node was removed.
pub fn on_members_reported(members: Vec<MemberMessage>, last_node: u64, cx: &mut Context) {
    let me = cx.setup.id.0;
    if last_node >= me && members.iter().all(|member| member.id != me) && !cx.has_exited() {
        return cx.exit(REMOVED, ExitCause::Removed);
    }
    connect_to_newer_members(members, cx);
}

/// Notes nodes that may be members which this node does not know yet.
fn connect_to_newer_members(members: Vec<MemberMessage>, cx: &mut Context) {
    let has_changed = |member: &MemberMessage| {
        let id = NodeId(member.id);
        cx.control.may_be_newer(id) && !cx.members.hints.contains_key(&id)
    };
    let newer: Vec<MemberMessage> = members.into_iter().filter(has_changed).collect();
    if newer.is_empty() {
        return;
    }
    cx.members.hints.extend(newer.into_iter().map(|member| (NodeId(member.id), member)));
    while cx.members.hints.len() > NEWCOMERS_MAX {
        cx.members.hints.pop_last();
    }
    connect_to_members(cx);
}

/// Whether the remaining voters know that this node no longer counts. Until then, they may need its vote to learn that.
fn is_own_removal_stored_by_voters(cx: &Context) -> bool {
    let beats = cx.control.raft_voters().into_iter().filter_map(|id| peers::live_heartbeat(id, cx));
    quorums::is_commit_index_stored(beats, cx.control.members_changed())
}

pub fn exit_if_removed(cx: &mut Context) {
    let me = cx.setup.id;
    let is_gone = match cx.control.member(me) {
        None => me <= cx.control.last_node(),
        Some(_) => {
            cx.control.is_leaving(me)
                && !cx.control.raft_voters().contains(&me)
                && !cx.control.voters().contains(&me)
                && (is_own_removal_stored_by_voters(cx) || mutant!(LeavesUnknown))
        }
    };
    if is_gone && cx.control.applied() > 0 && !cx.has_exited() {
        cx.exit(REMOVED, ExitCause::Removed);
    }
}

pub fn other_data_members(cx: &Context) -> Vec<NodeId> {
    cx.control.data_members().map(|member| member.id).filter(|id| *id != cx.setup.id).collect()
}

/// Whether this node votes in Raft only. Its data file stays empty.
pub fn is_witness(cx: &Context) -> bool {
    cx.control.is_witness(cx.setup.id)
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
        core.cx.peers.health_mut().on_heartbeat(node, Beat::default(), now);
        on_moved(node, [2; 16], "copy:1".into(), true, &mut core.cx);
        core.cx.now.mono_us += 10_000_000;
        for (peer, waiting) in [("copy:1", 0), ("new:1", 1)] {
            on_moved(node, [2; 16], peer.into(), true, &mut core.cx);
            assert_eq!(members_at_new_addresses(&core.cx).count(), waiting, "{peer}");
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
            ..core.cx.control.to_protobuf().mastership.unwrap()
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
            core.cx.peers.health_mut().on_heard(NodeId(2), now);
            core.cx.peers.health_mut().on_heartbeat(NodeId(2), beat, now);
            exit_if_removed(&mut core.cx);
            assert_eq!(core.cx.has_exited(), ends);
        }
    }
}
