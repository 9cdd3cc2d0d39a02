//! A node that does not learn what the cluster decides speaks only of itself, and names a node to ask.

use packmaster_proto::control::{Beat, OddityKind, QuarantineCause};
use packmaster_proto::first_clause;

use super::forgotten_promise_text;
use crate::admin::advice::{is_first_cluster_start, is_replaced_by_rescue};
use crate::admin::model::{Exclusion, Status};
use crate::admin::view::ClusterView;
use crate::control::Member;
use crate::replication::quorum::majority;
use crate::types::NodeId;

/// None also while a new cluster waits for its founders, since no node knows more then.
pub(in crate::admin) fn of_answering_node(view: &ClusterView) -> Option<Exclusion> {
    let own = view.beat(view.own)?;
    let voters = view.state.raft_voters();
    let refusing = voters.iter().filter(|id| refuses_answering_node(view, **id)).count();
    let has_others = view.state.members().count() > 1 || own.report().sole_voter_copy.is_some();
    if is_replaced_by_rescue(view) {
        Some(Exclusion::ClusterReplaced)
    } else if refusing >= majority(voters.len()) {
        Some(Exclusion::Refused)
    } else if view.has_other_raft_log(view.own) {
        Some(Exclusion::OtherHistory)
    } else if view.awaits_admission() {
        Some(Exclusion::NewDisk)
    } else if own.rejoins && own.raft_blank {
        (!is_first_cluster_start(view)).then_some(Exclusion::NewDisk)
    } else if own.rejoins {
        Some(Exclusion::NoRaftLog)
    } else {
        (has_others && is_outdated(view, view.own, own)).then_some(Exclusion::OutdatedDisk)
    }
}

/// Whether the cluster goes on without the answering node's disk. Certificates that have expired do not count, since
/// they may part all nodes from each other.
pub fn is_shut_out(view: &ClusterView) -> bool {
    let voters = view.state.raft_voters();
    let refuses = |id: &&NodeId| {
        refuses_answering_node(view, **id)
            && view.own_turn_away_cause(**id) == Some(OddityKind::RefusesCertificate)
    };
    view.own_disk_is_strange || voters.iter().filter(refuses).count() >= majority(voters.len())
}

fn is_outdated(view: &ClusterView, id: NodeId, beat: &Beat) -> bool {
    beat.quarantined
        .as_ref()
        .is_some_and(|quarantine| quarantine.cause() == QuarantineCause::Forgotten)
        || forgotten_promise_text(view, id).is_some()
}

/// Whether the member runs, and does not accept the answering node.
pub(in crate::admin) fn refuses_answering_node(view: &ClusterView, id: NodeId) -> bool {
    let is_refusal = |cause| !matches!(cause, OddityKind::IsStarting | OddityKind::IsRevoked);
    view.accepting.contains(&id)
        && view.fresh_beat(id).is_none()
        && view.own_turn_away_cause(id).is_some_and(is_refusal)
}

/// Whether the answering node has heard this member, or a node with a Raft log has named it.
pub(super) fn has_heard_of(view: &ClusterView, id: NodeId) -> bool {
    let names_it = |beat: &Beat| !beat.rejoins && beat.views.iter().any(|peer| peer.node == id.0);
    view.heard.contains_key(&id)
        || refuses_answering_node(view, id)
        || view.fresh_beats().any(|(_, beat)| names_it(beat))
}

/// A running node that can judge the cluster, if the answering node knows of one.
pub(in crate::admin) fn node_to_ask(view: &ClusterView) -> Option<&Member> {
    let informed = view.fresh_beats().filter(|(member, beat)| {
        member.id != view.own && !beat.rejoins && !is_outdated(view, member.id, beat)
    });
    let best =
        informed.max_by_key(|(member, beat)| (beat.raft_leader == member.id.0, beat.raft_applied));
    let refusing = || view.state.members().find(|member| refuses_answering_node(view, member.id));
    let later_member = view.later_members.first().filter(|_| !mutant!(LaterMemberUnnamed));
    best.map(|(member, _)| member)
        .or_else(refusing)
        .or(later_member)
        .filter(|_| !mutant!(ExcludedNodeAdvises))
}

/// A sentence that says why the answering node takes no part.
pub(in crate::admin) fn cause_sentence(status: &Status, exclusion: Exclusion) -> String {
    let name = &status.answered_by;
    match exclusion {
        Exclusion::NewDisk => format!("{name} has a new disk, and is not admitted."),
        Exclusion::NoRaftLog => {
            format!("{name} has lost its Raft log, and waits for the Raft leader to send it.")
        }
        Exclusion::OutdatedDisk => {
            let why = status.own_node().and_then(|own| own.quarantined.as_deref());
            format!(
                "{name} does not take part: {}.",
                why.map_or("its disk is out of date", first_clause)
            )
        }
        Exclusion::OtherHistory => format!("{name} has another history than the Raft leader."),
        Exclusion::ClusterReplaced => format!(
            "The cluster of {name} was abandoned, and `packmaster ctl rescue` has created a new cluster without this \
             node. The node's data is kept."
        ),
        Exclusion::Refused => {
            format!("{name} is not admitted: the other voters refuse its connections.")
        }
    }
}

/// The whole summary of such a node.
pub(super) fn summary(view: &ClusterView, status: &Status, exclusion: Exclusion) -> String {
    let cause = cause_sentence(status, exclusion);
    let ignorance =
        format!("{} does not know the state of the cluster or of its data", status.answered_by);
    let is_member = |id| status.knows_members() || has_heard_of(view, NodeId(id));
    let silent = status.nodes.iter().filter(|node| !node.answering && is_member(node.id));
    let silent = Vec::from_iter(silent.map(|node| node.name.as_str())).join(" or ");
    match node_to_ask(view) {
        Some(member) => format!("{cause} {ignorance}: ask {}.", member.name),
        None if silent.is_empty() => {
            format!("{cause} {ignorance}, and hears from no node that does.")
        }
        None => format!("{cause} {ignorance}: ask {silent}, from which it hears nothing."),
    }
}
