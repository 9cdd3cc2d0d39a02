//! How a node comes back whose disk is an older copy of itself, or another one than the cluster knows under its id.
//!
//! Such a disk lacks votes, promises or acknowledgements that were given after the copy was made (`rollback_check`), and nothing on it
//! can restore them. But the data in it is a beginning of the cluster's history, and the other nodes can go on without it. So as soon
//! as they have a Raft leader, this node marks its disk and starts again: the next process puts the Raft log aside, forgets the promise,
//! and comes back like a node that has lost both (`rejoin`, `barrier`). It keeps its file, and only fetches what that lacks.
//!
//! The same happens to a node whose cluster has a successor, which began with `ctl rescue` on another member's disk.
//!
//! Without a leader among the others, this node stays silent and keeps everything. What it has may then be needed to restore the
//! cluster.

use packmaster_proto::control::{Beat, OddityKind};

use crate::control::is_successor;
use crate::mutants::{self, Mutant};
use crate::node::state::{Change, Context, Purpose, Trust, consensus, peers, voter};
use crate::plausible::Claim;
use crate::policy::quorums::reports_needed;
use crate::replication::quorum::majority;
use crate::storage::task::{DiskTask, REJOINING};
use crate::types::NodeId;

/// Marks an outdated disk as soon as the other nodes can let this one in.
pub fn poll_outdated(cx: &mut Context) {
    if !cx.voter.is_amnesiac() {
        return;
    }
    let is_marked = cx.tasks.has(|purpose| matches!(purpose, Purpose::Outdated));
    if is_marked {
        return;
    }
    if matches!(cx.voter.trust, Trust::Superseded(_)) || others_have_a_leader(cx) {
        cx.disk(Purpose::Outdated, DiskTask::Create { name: REJOINING.into() });
    } else {
        voter::end_quarantine_if_disproved(cx);
    }
}

/// The mark is on the disk.
pub fn on_outdated_marked(cx: &mut Context) {
    let why = if matches!(cx.voter.trust, Trust::Superseded(_)) {
        "its cluster was given up, and has a successor"
    } else {
        "its disk lacks what this node has said"
    };
    cx.start_again(&format!("{why}: it begins with an empty Raft log"));
}

/// A member's heartbeat is ignored (`admit`). Either its disk is new, or the member belongs to the cluster that an
/// administrator has made from its data because this one was lost. Then this node must not bring the old cluster back. If the
/// old cluster still works, somebody was mistaken, and it goes on until it needs a new Raft leader.
pub fn on_successor(from: NodeId, beat: &Beat, cx: &mut Context) {
    // Without a leader, it can let nobody in.
    if !is_of_successor(beat, cx) || beat.raft_leader == 0 {
        return;
    }
    // A learner never campaigns, so it remembers a leader that is long gone or has stepped down.
    let leads = |id: NodeId| cx.peers.health().beat(id).is_none_or(|it| it.raft_leader == id.0);
    let is_there = |id: NodeId| id == cx.setup.id || peers::is_heard(id, cx) && leads(id);
    // Raft alone does not make it work: the nodes that have lost their data may still have their votes.
    if cx.raft.driver().leader().is_some_and(is_there) && can_elect_without(from, cx) {
        let what = "it belongs to a cluster that `packmaster ctl rescue` has begun from this one's data. Clients must use only one of \
            the two: stop the nodes of the other one";
        return consensus::on_peer_odd(from, OddityKind::Stranger, what, cx);
    }
    let stands = cx.peers.claims_mut().make(from, Claim::DiskForgotten, cx.now);
    // An earlier process may have ended between its two marks.
    if !stands || matches!(cx.voter.trust, Trust::Quarantined(_) | Trust::Superseded(_)) {
        return;
    }
    let (name, me) = (cx.control.name_of(from), cx.control.name_of(cx.setup.id));
    let why = format!(
        "its cluster was given up: {name} has begun a new one by `packmaster ctl rescue`. This node keeps its data. To let it \
         join, type: packmaster ctl member replace {me}"
    );
    slog::crit!(cx.log, "this node belongs to a cluster that was given up"; "why" => &why);
    cx.voter.change(Change::GivenUp(why));
    voter::mark_amnesiac(cx);
}

/// Whether the heartbeat comes from a cluster that has begun with a rescue from this node's one.
pub fn is_of_successor(beat: &Beat, cx: &Context) -> bool {
    is_successor(&beat.rescues, cx.control.rescues())
}

/// Whether enough other voters may still have their data to elect a master. Only their own word says that they do not.
fn can_elect_without(gone: NodeId, cx: &Context) -> bool {
    let voters = cx.control.voters();
    let has_data = |id: &&NodeId| {
        if **id == cx.setup.id {
            cx.voter.recovering.is_none()
        } else {
            cx.peers.health().beat(**id).is_none_or(|beat| beat.quarantined.is_none())
        }
    };
    let others = voters.iter().filter(|id| **id != gone);
    others.filter(has_data).count() >= reports_needed(voters.len(), cx.control.may_shrink())
}

/// Whether a cluster has begun from this node's one, and could let this node in.
pub fn has_successor(cx: &Context) -> bool {
    let members = cx.control.members().filter(|member| peers::is_heard(member.id, cx));
    let mut beats = members.filter_map(|member| cx.peers.health().beat(member.id));
    beats.any(|beat| is_of_successor(beat, cx) && beat.raft_leader != 0)
}

/// The history of this file was given up by a rescue, and the file may be the only one that has its last transactions. The disk
/// renames it before anything can remove it as a leftover.
pub fn keep_given_up(name: String, cx: &mut Context) {
    if cx.control.rescues().is_empty() {
        return;
    }
    cx.file.close_old(|old| old == name);
    let to = format!("orphans/{name}-replaced-{}", cx.now.wall_us);
    cx.disk(Purpose::Housekeeping, DiskTask::Rename { from: name, to });
}

fn others_have_a_leader(cx: &Context) -> bool {
    let voters = cx.control.raft_voters();
    let others: Vec<NodeId> = voters.iter().copied().filter(|id| *id != cx.setup.id).collect();
    let leads =
        |id: &NodeId| cx.peers.health().beat(*id).is_some_and(|beat| beat.raft_leader == id.0);
    let (most, silence_ms) = (majority(voters.len()), cx.setup.timing.silence_ms);
    let can_elect = cx.peers.health().elect_among(&others, most, silence_ms, cx.now);
    can_elect
        && others.iter().any(|id| peers::is_heard(*id, cx) && leads(id))
        && !mutants::broken(Mutant::AmnesiacTakesPart)
}

#[cfg(test)]
mod tests;
