//! How a node rejoins when its disk is an older copy of itself, or not the disk that the cluster knows under its id.
//!
//! Such a disk lacks votes, promises or acknowledgements that were given after the copy was made (`rollback_check`),
//! and nothing on it can recover them. But its data is a prefix of the cluster's history, and the other nodes can
//! continue without it. So once they have a Raft leader, this node marks its disk and restarts: the next process sets
//! the Raft log aside, forgets the promise, and rejoins like a node that has lost both (`rejoin`, `barrier`). It keeps
//! its file and fetches the rest.
//!
//! The same happens to a node whose cluster has a successor, created by `ctl rescue` from another member's disk.
//!
//! Without a leader among the others, this node stays silent and keeps everything. Its data may then be needed to
//! recover the cluster.

use packmaster_proto::control::{Beat, OddityKind};

use super::electorate::others_have_a_leader;
use crate::control::is_successor;
use crate::node::state::{
    Context, DiskTaskPurpose, OwnDiskTrust, VotingEligibilityChange, consensus, members, peers,
    voter,
};
use crate::plausible::PeerClaimKind;
use crate::policy::quorums::reports_needed;
use crate::storage::task::{DiskTask, REJOINING};
use crate::types::NodeId;

/// Marks an outdated disk for a rejoin as soon as the other nodes can admit this node.
pub fn mark_outdated_disk_for_rejoin(cx: &mut Context) {
    let is_marker = |purpose: &DiskTaskPurpose| matches!(purpose, DiskTaskPurpose::Outdated);
    if !cx.voter.has_rollback_marker() || cx.tasks.has_purpose(is_marker) {
        return;
    }
    // An administrator decides about a copy that may have acknowledged commits alone.
    let has_needed_others = cx.control.members().count() > 1 && !voter::is_sole_voter_copy(cx);
    let can_rejoin = has_needed_others && others_have_a_leader(cx) && !mutant!(AmnesiacTakesPart);
    if can_rejoin || matches!(cx.voter.disk_trust, OwnDiskTrust::Superseded(_)) {
        cx.queue_task(DiskTaskPurpose::Outdated, DiskTask::Create { name: REJOINING.into() });
    } else {
        voter::end_quarantine_if_disproved(cx);
    }
}

/// Restarts the node, now that the marker file `REJOINING` or `FORKED` is on the disk.
pub fn restart_to_rejoin(cx: &mut Context) {
    let why = if matches!(cx.voter.disk_trust, OwnDiskTrust::Superseded(_)) {
        "its cluster was replaced by a new one"
    } else {
        "its disk lacks what this node has reported to others"
    };
    cx.exit_and_restart(&format!("{why}: it starts again with an empty Raft log"));
}

/// Handles a member's heartbeat that is ignored. Either the member's disk is new, or it belongs to a cluster
/// that an administrator created from its data because this cluster was lost. Then this node must not revive the old
/// cluster. If the old cluster still works, the rescue was a mistake, and it continues until it needs a new Raft
/// leader.
pub fn on_successor_heartbeat(from: NodeId, beat: &Beat, cx: &mut Context) {
    // Without a leader, the successor cannot admit any node.
    if !is_from_successor_cluster(beat, cx) || beat.raft_leader == 0 {
        return;
    }
    // A Raft leader does not prove that the old cluster works: nodes that have lost their data may still vote.
    if members::live_raft_leader(cx).is_some() && can_elect_master_without(from, cx) {
        let what = "it belongs to a cluster that `packmaster ctl rescue` has created from this cluster's data. Clients \
            must use only one of the two clusters: stop the nodes of the other one";
        return consensus::on_peer_oddity(from, OddityKind::Stranger, what, cx);
    }
    let stands = cx.peers.claims_mut().record_claim(from, PeerClaimKind::DiskForgotten, cx.now);
    // An earlier process may have exited between writing its two marker files.
    let trust = &cx.voter.disk_trust;
    if !stands || matches!(trust, OwnDiskTrust::Quarantined(_) | OwnDiskTrust::Superseded(_)) {
        return;
    }
    let name = cx.control.member_name(from);
    let me = cx.control.member_name(cx.setup.id);
    let why = format!(
        "its cluster was replaced: {name} has created a new one with `packmaster ctl rescue`. This node keeps its \
         data. To admit it to the new cluster, run: packmaster ctl member replace {me}"
    );
    slog::crit!(cx.log, "this node belongs to a cluster that was replaced"; "why" => &why);
    cx.voter.change_eligibility(VotingEligibilityChange::GivenUp(why));
    voter::write_rollback_markers(cx);
}

/// Whether the heartbeat comes from a cluster that was created by a rescue from this node's cluster.
pub fn is_from_successor_cluster(beat: &Beat, cx: &Context) -> bool {
    is_successor(&beat.rescues, cx.control.rescues())
}

/// Whether enough other voters may still have their data to elect a master. Only a voter's own report rules it out.
fn can_elect_master_without(gone: NodeId, cx: &Context) -> bool {
    let voters = cx.control.voters();
    let has_data = |id: &&NodeId| {
        if **id == cx.setup.id {
            cx.voter.unrecovered_loss.is_none()
        } else {
            cx.peers.health().heartbeat(**id).is_none_or(|beat| beat.quarantined.is_none())
        }
    };
    let others = voters.iter().filter(|id| **id != gone);
    others.filter(has_data).count() >= reports_needed(voters.len(), cx.control.may_shrink())
}

/// Whether a cluster was created by a rescue from this node's cluster, and could admit this node.
pub fn has_live_successor_cluster(cx: &Context) -> bool {
    let mut beats = cx.control.members().filter_map(|member| peers::live_heartbeat(member.id, cx));
    beats.any(|beat| is_from_successor_cluster(beat, cx) && beat.raft_leader != 0)
}

/// Moves a file whose history a rescue has discarded to `orphans/`, before anything can remove it as a leftover.
/// It may be the only file that has the last transactions of that history.
pub fn orphan_file_discarded_by_rescue(name: String, cx: &mut Context) {
    if cx.control.rescues().is_empty() {
        return;
    }
    cx.file.close_old_shelves_if(|old| old == name);
    let to = format!("orphans/{name}-replaced-{}", cx.now.wall_us);
    cx.queue_task(DiskTaskPurpose::Housekeeping, DiskTask::Rename { from: name, to });
}

#[cfg(test)]
mod tests;
