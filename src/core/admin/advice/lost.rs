//! Advice for a cluster that has lost disks, blocks or votes.

use packmaster_proto::control::{Beat, OddityKind, QuarantineCause};

use super::{Advice, NodeLocation};
use crate::admin::model::words::NodeRole;
use crate::admin::model::{NodeStatus, Status};
use crate::admin::status::claims::do_running_voters_have_all;
use crate::admin::view::ClusterView;
use crate::control::{Member, is_successor};
use crate::policy::eligible;
use crate::policy::quorums::{self, VoterCounts};
use crate::types::NodeId;

/// Whether `ctl rescue` has created a new cluster from the one that the answering node knows.
pub fn is_replaced_by_rescue(view: &ClusterView) -> bool {
    view.fresh_beats()
        .any(|(_, beat)| is_successor(&beat.rescues, view.state.rescues()) && beat.raft_leader != 0)
}

/// Whether no node that answers shows a sign of an earlier cluster.
pub fn is_first_cluster_start(view: &ClusterView) -> bool {
    let is_new = |beat: &Beat| beat.promised == 0 && (beat.raft_blank || !beat.rejoins);
    view.state.epoch().0 == 0 && view.fresh_beats().all(|(_, beat)| is_new(beat))
}

/// Whether a majority can elect a Raft leader without this member, which has lost its votes or promises.
pub(super) fn others_suffice(view: &ClusterView, member: &Member) -> bool {
    let remembers = |id: &NodeId| {
        let forgotten = |beat: &Beat| {
            let cause = beat.quarantined.as_ref().map(|quarantine| quarantine.cause());
            beat.rejoins || cause == Some(QuarantineCause::Forgotten)
        };
        *id != member.id && view.fresh_beat(*id).is_some_and(|beat| !forgotten(beat))
    };
    let voters = view.state.raft_voters();
    2 * voters.iter().filter(|id| remembers(id)).count() > voters.len()
}

/// Whether the member's process accepts connections or is starting, but sends no heartbeats, and no other disk was seen
/// under its name. Such a process may be frozen, or its TLS settings or version may not match.
fn is_running_without_heartbeats(view: &ClusterView, id: NodeId) -> bool {
    (view.accepting.contains(&id) || view.is_member_starting(id))
        && view.fresh_beat(id).is_none()
        && !view.other_disks.contains_key(&id)
        && view.own_turn_away_cause(id) != Some(OddityKind::IsRevoked)
}

/// Advice for a member at whose address a process with another CA answers.
pub(super) fn advise_on_foreign_database(at: NodeLocation) -> Advice {
    let why = format!(
        "is not what answers at {}: that process has a certificate of another CA. If `serve` has created a new \
         database there, stop it, since its commits do not reach this cluster. Then mount the old disk, or follow \"A \
         lost disk\" in guides/trouble.md. If the CA was replaced, invite the node that has missed that again",
        at.peer
    );
    Advice::LookAtDirectory { at, why }
}

/// Whether this node's directory is from the time when it was the only member, and later members have reached it.
pub(super) fn is_copy_of_grown_cluster(view: &ClusterView) -> bool {
    view.state.members().count() == 1
        && view.beat(view.own).is_some_and(|own| own.report().sole_voter_copy.is_some())
}

/// Whether `ctl member replace` would work, and would give up no disk that may have the only copy of a commit.
pub(super) fn may_replace_disk(view: &ClusterView, id: NodeId) -> bool {
    view.raft_leader.is_some() && view.state.voters() != [id] && do_running_voters_have_all(view)
}

/// Advises a rescue, the last resort, if the nodes that answer can elect no Raft leader or master, and no others run.
pub(super) fn advise_rescue(view: &ClusterView) -> Option<Advice> {
    if view.state.raft_voters().into_iter().any(|id| is_running_without_heartbeats(view, id)) {
        return None;
    }
    let raft = VoterCounts::count(&view.state.raft_voters(), |id| view.takes_part(*id));
    let has_data =
        |id: &NodeId| view.fresh_beat(*id).is_some_and(|beat| beat.quarantined.is_none());
    let data = VoterCounts::count(&view.state.voters(), has_data);
    let is_stuck = match view.state.mastership() {
        Some(_) => quorums::tolerated_failures(raft, data, view.state.has_witness()).is_none(),
        // There was a cluster, but no Raft log remembers it.
        None => {
            let has_lost_log = |beat: &Beat| beat.rejoins && !beat.raft_blank;
            view.raft_leader.is_none() && view.beat(view.own).is_some_and(has_lost_log)
        }
    };
    let peer = view.state.member(view.own)?.peer.clone();
    (is_stuck && !is_replaced_by_rescue(view)).then_some(Advice::Rescue { peer })
}

/// Advises `promote --accept-loss` in place of a rescue, if two data nodes and a witness still have a Raft leader.
pub(super) fn advise_accepting_loss(view: &ClusterView, status: &Status) -> Option<Advice> {
    let dropped = status.nodes.iter().find(|node| node.is(NodeRole::Dropped))?;
    // The leader refuses a node that is still checking its disk after a start.
    let is_possible = view.raft_leader.is_some()
        && view.state.raft_voters().len() == 3
        && view.takes_part(NodeId(dropped.id));
    let has_more = |node: &NodeStatus| {
        node.answering && (node.tip_epoch, node.seq) > (dropped.tip_epoch, dropped.seq)
    };
    (is_possible && !status.nodes.iter().any(has_more))
        .then(|| Advice::AcceptLoss { name: dropped.name.clone() })
}

/// Advice for a node whose file was damaged or lost. Its recovery is certain only if the master's file is undamaged.
pub(super) fn advise_recovering_node(view: &ClusterView, member: &Member) -> Option<Advice> {
    let is_stuck = |member: &&Member| view.has_unrepairable_file(member.id);
    if is_stuck(&member) {
        // Advise only the first such node: one repaired file is enough for all nodes with the same damage.
        let first = view.state.data_members().find(is_stuck)?;
        return (first.id == member.id)
            .then(|| Advice::RepairFromBackup { at: NodeLocation::new(view, member) });
    }
    let master = view.serving_master().and_then(|id| view.fresh_beat(id));
    if master.is_some_and(|beat| eligible::damage(beat).is_none()) {
        return Some(Advice::Watch { at: NodeLocation::new(view, member) });
    }
    let name = member.name.clone();
    let why = format!(
        "{name}'s file was damaged or lost, and no master has an undamaged file. The log shows what {name} has found, \
         and whether the other nodes can reconstruct the file"
    );
    Some(Advice::ReadLog { name, why })
}

/// Advises a repair from a backup if all nodes share the damage. Prefers a node that is stopped already, then a slave.
pub(super) fn advise_repair_from_backup(view: &ClusterView) -> Option<Advice> {
    view.offset_damaged_on_all_nodes()?;
    let cost = |id| (view.fresh_beat(id).is_some(), view.serving_master() == Some(id));
    let member = view.state.data_members().min_by_key(|member| cost(member.id))?;
    Some(Advice::RepairFromBackup { at: NodeLocation::new(view, member) })
}
