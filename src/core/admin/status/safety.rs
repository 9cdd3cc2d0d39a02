//! Determines whether commits work, how many failures the cluster survives, and which node would take over.
//!
//! Unknown counts as bad: a cluster is healthy only if nothing is wrong. Everything that can be wrong is a
//! [`DegradedReason`], and both the verdict and the sentence that explains it are made from these, so they always
//! agree.

use packmaster_proto::control::{Beat, Reason};

use super::certificate::certificate;
use super::lag::reported_tip;
use super::{catch_up, durability, exclusion};
use crate::admin::model::{IfMasterDied, PassedOverCandidate, Verdict};
use crate::admin::view::ClusterView;
use crate::control::{Member, Role};
use crate::policy::catch_up::CatchUp;
use crate::policy::eligible::{
    CandidateRank, EligibilityFacts, IneligibleReason, agreed_file, best, check_electable,
    check_promotable, counts, harmful_damage, is_position_compared,
};
use crate::policy::quorums::{self, VoterCounts};
use crate::replication::quorum::Durability;
use crate::types::{Epoch, NodeId, Seq};

/// Why a cluster that takes commits is not healthy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::admin) enum DegradedReason {
    /// A voter is not in sync.
    NotInStep(NodeId),
    /// A voter or witness is in sync, but its disk is full or nearly full.
    ShortOfSpace(NodeId),
    /// Commits of this many bytes are refused for lack of disk space. Smaller ones may still fit.
    LargeCommitsRefused(u64),
    /// A member that was dropped from the voters is back, and does not count again yet.
    NotCounted(NodeId),
    /// A voter is in sync, but not current.
    Behind(NodeId, CatchUp),
    /// The node has damaged blocks that are not repaired.
    Damaged { node: NodeId, block_count: u64 },
    /// The last verification of the node's file found something wrong.
    Scrub { node: NodeId, found: String },
    /// The node's certificate has expired or was revoked, or cannot be replaced.
    Certificate { node: NodeId, wrong: String },
    /// Two voters that answer cannot reach each other, or data does not flow between them.
    BrokenLink([NodeId; 2]),
    /// There is no Raft leader, so no other master could be elected.
    NoRaftLeader,
    /// Failover is paused, so no other master would be elected automatically.
    Paused,
    /// A proxy has served later voters than this node knows.
    FormerVoters,
}

pub(super) fn health_verdict(view: &ClusterView) -> Verdict {
    if !can_commit(view) {
        Verdict::Unavailable
    } else if degraded_reasons(view).is_empty() && exclusion::of_answering_node(view).is_none() {
        Verdict::Healthy
    } else {
        Verdict::Degraded
    }
}

/// Whether the heartbeats show a master that takes commits.
pub(super) fn can_commit(view: &ClusterView) -> bool {
    let Some(master) = view.serving_master() else { return false };
    let commits_wait = !durability::durability_status(view).waits_for.is_empty()
        && !mutant!(AllTakesCommitsWithMost);
    // With durability `local`, stalled replication alone does not stop commits.
    let is_local = view.durability() == Durability::Local;
    // A slave stays in sync by its own account when it and the master no longer hear each other.
    let broken = view.broken_links();
    let follows =
        |id: NodeId| view.in_step(id) && !broken.contains(&[id.min(master), id.max(master)]);
    let counts =
        |id: &NodeId| follows(*id) || (is_local && view.stalled_from_master(*id).is_some());
    let has_majority = view.state.voters().into_iter().filter(counts).count() >= view.majority();
    let is_full = view.smallest_refused_commit_bytes() == Some(0) && !mutant!(FullDisksTakeCommits);
    let commits_stop =
        commits_wait || view.is_master_stalled() || is_full || view.missing_commits().is_some();
    has_majority && !commits_stop && catch_up::awaited_voter(view).is_none()
}

/// Everything that is wrong, the most important first.
pub(in crate::admin) fn degraded_reasons(view: &ClusterView) -> Vec<DegradedReason> {
    let mut found = disk_space_degraded_reasons(view);
    found.extend(view.has_outdated_members().then_some(DegradedReason::FormerVoters));
    for node in view.state.voters() {
        match view.catch_up(node) {
            CatchUp::Current { .. } => {}
            CatchUp::NotFollowing => found.push(DegradedReason::NotInStep(node)),
            value => found.push(DegradedReason::Behind(node, value)),
        }
    }
    // Members that are to vote, and do not yet.
    let is_awaited = |member: &&Member| {
        let id = member.id;
        member.role == Role::Voter
            && !view.state.is_leaving(member.id)
            && !view.state.voters().contains(&id)
    };
    let awaited = view.state.members().filter(is_awaited).map(|member| member.id);
    for node in awaited {
        match view.fresh_beat(node) {
            None => found.push(DegradedReason::NotInStep(node)),
            Some(_) if view.state.may_shrink() => found.push(DegradedReason::NotCounted(node)),
            Some(_) => {}
        }
    }
    let witnesses = view.state.raft_voters().into_iter().filter(|id| view.state.is_witness(*id));
    found.extend(witnesses.filter(|id| !view.in_step(*id)).map(DegradedReason::NotInStep));
    for (member, beat) in view.fresh_beats() {
        let node = member.id;
        let block_count: u64 = beat.rot.iter().flat_map(|rot| &rot.bad).map(|bad| bad.blocks).sum();
        if block_count > 0 {
            found.push(DegradedReason::Damaged { node, block_count });
        }
        if let Some(scrub) = beat.report().scrub.as_ref().filter(|scrub| !scrub.found.is_empty()) {
            found.push(DegradedReason::Scrub { node, found: scrub.found.clone() });
        }
        if let Some(wrong) = certificate(view, node).and_then(|certificate| certificate.wrong) {
            found.push(DegradedReason::Certificate { node, wrong });
        }
    }
    // Skip stalled links to the master: the node's own state already reports them.
    let is_new = |&[one, other]: &[NodeId; 2]| {
        view.stalled_from_master(one) != Some(other) && view.stalled_from_master(other) != Some(one)
    };
    found.extend(view.broken_links().into_iter().filter(is_new).map(DegradedReason::BrokenLink));
    if view.state.members().count() > 1 {
        if view.raft_leader.is_none() {
            found.push(DegradedReason::NoRaftLeader);
        }
        if view.is_failover_paused() {
            found.push(DegradedReason::Paused);
        }
    }
    found
}

pub(in crate::admin) fn is_lag_all_that_is_wrong(view: &ClusterView) -> bool {
    let reasons = degraded_reasons(view);
    !reasons.is_empty() && reasons.iter().all(|reason| matches!(reason, DegradedReason::Behind(..)))
}

fn disk_space_degraded_reasons(view: &ClusterView) -> Vec<DegradedReason> {
    let refused = view.smallest_refused_commit_bytes().map(DegradedReason::LargeCommitsRefused);
    let witnesses = view.state.raft_voters().into_iter().filter(|id| view.state.is_witness(*id));
    let is_short = |id: &NodeId| {
        view.in_step(*id) && view.beat(*id).is_some_and(|beat| !beat.failing.is_empty())
    };
    let short = view.state.voters().into_iter().chain(witnesses).filter(is_short);
    refused.into_iter().chain(short.map(DegradedReason::ShortOfSpace)).collect()
}

/// How many more nodes may fail without stopping commits, if the worst ones fail.
pub(super) fn tolerable_failure_count(view: &ClusterView) -> u32 {
    if !can_commit(view) || exclusion::of_answering_node(view).is_some() {
        return 0;
    }
    // If the master fails, no other one can be elected.
    if view.is_failover_paused() || view.raft_leader.is_none() {
        return 0;
    }
    // With durability `all`, the next failed voter stops commits.
    if view.durability() == Durability::All || mutant!(SurvivalDenied) {
        return 0;
    }
    spare_voters_without(view, &[]).unwrap_or(0) as u32
}

/// How many more voters may fail after those in `failed`. None if commits would stop already.
pub(super) fn spare_voters_without(view: &ClusterView, failed: &[NodeId]) -> Option<usize> {
    let mut in_step = view.in_sync_voters();
    in_step.retain(|id| !failed.contains(id));
    // Commits would wait for a node that is not current.
    let full = view.voters_without_space(0);
    let is_current = |id: NodeId| view.catch_up(id).is_current() || mutant!(LagKeepsClaim);
    let is_near = |id: &&NodeId| is_current(**id) && !full.contains(id);
    let near = in_step.iter().filter(is_near).count();
    // The worst case: the nodes that could replace the master fail first.
    let members = in_step.iter().filter_map(|id| view.state.member(*id));
    let heirs = members.filter(|member| check_eligible(view, member).is_ok());
    let raft = VoterCounts::count(&view.state.raft_voters(), |id| {
        view.takes_part(*id) && !failed.contains(id)
    });
    let data = VoterCounts { total: view.state.voters().len(), working: near };
    let spare = quorums::tolerated_failures(raft, data, view.state.may_shrink())?;
    // At worst, a broken link is like the failure of one of its ends.
    let spare = spare.saturating_sub(view.broken_links().len());
    Some(spare.min(heirs.count().checked_sub(1)?))
}

pub(super) fn check_eligible(view: &ClusterView, member: &Member) -> Result<(), IneligibleReason> {
    let beat = view.fresh_beat(member.id).ok_or(IneligibleReason::Silent)?;
    check_promotable(&EligibilityFacts::of_member(member, &view.state), beat)
}

/// Predicts the next election from the newest heartbeats: the present one if an epoch is fenced, and otherwise the one
/// after the master's death. Heartbeats do not say how far a damaged file went, nor whether a disk still writes. So an
/// election can find a winner where this finds none, and it can take longer.
pub(super) fn predict_failover(view: &ClusterView) -> IfMasterDied {
    let master = view.mastership().map(|elect| elect.master);
    let reports = counted_election_reports(view, master);
    let greatest =
        reports.iter().flatten().map(|(_, beat)| sort_key(beat)).max().unwrap_or_default();
    let mut candidates = Vec::new();
    let mut others = Vec::new();
    let passed_over = |id, why| PassedOverCandidate { name: view.name(id), why };
    for member in view.state.members().filter(|member| Some(member.id) != master) {
        let beat = view.fresh_beat(member.id).ok_or(IneligibleReason::Silent);
        let facts = EligibilityFacts::of_member(member, &view.state);
        match beat.and_then(|beat| check_electable(&facts, beat).map(|()| beat)) {
            Ok(beat) if !beat.takes_part => {
                others.push(passed_over(member.id, "it does not take part yet".to_owned()))
            }
            Ok(beat) => candidates.push(candidate_rank(view, member, beat, greatest)),
            Err(why) => others.push(passed_over(member.id, why.to_string())),
        }
    }
    let won = best(&candidates, next_election_reason(view));
    if let Some(won) = won {
        let name = view.name(won.node);
        for lost in candidates.iter().filter(|lost| lost.node != won.node) {
            others.push(passed_over(lost.node, lost.why_ranked_below(won, &name)));
        }
    }
    let prevented = match &reports {
        _ if exclusion::of_answering_node(view).is_some() => {
            Some("the node that was asked cannot know")
        }
        _ if view.is_failover_paused() => {
            Some("elections are paused; otherwise it would take over")
        }
        None => Some("too few voters would be left to elect it"),
        Some(_) if is_raft_partitioned_without(view, master) => {
            Some("the remaining voters cannot reach each other")
        }
        Some(_) => None,
    };
    if let Some(why) = prevented {
        if let Some(won) = won {
            others.insert(0, passed_over(won.node, why.to_owned()));
        }
        return IfMasterDied { winner: None, transactions_at_risk: 0, others };
    }
    let transactions_at_risk = count_transactions_at_risk(view, master, won);
    IfMasterDied { winner: won.map(|won| view.name(won.node)), transactions_at_risk, others }
}

/// Whether broken links leave no node that reaches a majority in Raft.
fn is_raft_partitioned_without(view: &ClusterView, master: Option<NodeId>) -> bool {
    let broken = view.broken_links();
    let all = view.state.raft_voters();
    let left = || all.iter().copied().filter(|id| Some(*id) != master && view.takes_part(*id));
    let reaches = |one: NodeId| {
        left().filter(|other| !broken.contains(&[one.min(*other), one.max(*other)])).count()
    };
    !broken.is_empty() && left().all(|one| 2 * reaches(one) <= all.len())
}

/// The reports that an election without `master` would count; None if they are too few. Damaged files are left out if
/// the others are a majority. Otherwise an undamaged one must have everything that the damaged ones have.
fn counted_election_reports(
    view: &ClusterView,
    master: Option<NodeId>,
) -> Option<Vec<(NodeId, &Beat)>> {
    let votes = |id: &NodeId| Some(*id) != master && view.takes_part(*id);
    let voters = view.state.voters().into_iter().filter(votes);
    let fresh = voters.filter_map(|id| Some((id, view.fresh_beat(id)?)));
    let all: Vec<_> = fresh.filter(|(_, beat)| counts(beat, agreed_file(&view.state))).collect();
    let sound: Vec<_> =
        all.iter().copied().filter(|(_, beat)| harmful_damage(beat).is_none()).collect();
    let raft = VoterCounts::count(&view.state.raft_voters(), votes);
    if 2 * raft.working <= raft.total || mutant!(SuccessorDenied) {
        return None;
    }
    if sound.len() >= view.election_reports_needed() {
        return Some(sound);
    }
    let greatest = |of: &[(NodeId, &Beat)]| of.iter().map(|(_, beat)| sort_key(beat)).max();
    (all.len() >= view.majority() && greatest(&sound) == greatest(&all)).then_some(all)
}

fn sort_key(beat: &Beat) -> (Epoch, Seq) {
    let tip = reported_tip(beat);
    (Epoch(tip.epoch), Seq(tip.seq))
}

fn next_election_reason(view: &ClusterView) -> Reason {
    view.state.pending_election().map_or(Reason::MasterDead, |fence| fence.reason)
}

fn candidate_rank(
    view: &ClusterView,
    member: &Member,
    beat: &Beat,
    greatest: (Epoch, Seq),
) -> CandidateRank {
    let fence = view.state.pending_election();
    let reason = next_election_reason(view);
    let requested = fence.is_some_and(|fence| fence.target == Some(member.id));
    let is_failing = !beat.failing.is_empty();
    let is_compared = is_position_compared(reason, requested, is_failing);
    CandidateRank {
        node: member.id,
        epoch_and_seq: if is_compared { sort_key(beat) } else { greatest },
        is_failing,
        requested,
        priority: member.priority,
        is_master: view.state.mastership().is_some_and(|elect| elect.master == member.id),
        is_last_resort: false,
    }
    .with_maintenance(view.state.maintenance())
}

/// With `majority` and `all`, every possible winner has all acknowledged transactions. With `local` the master
/// acknowledges transactions that it alone has. They stay at risk after the setting is changed back.
fn count_transactions_at_risk(
    view: &ClusterView,
    master: Option<NodeId>,
    winner: Option<&CandidateRank>,
) -> u64 {
    let Some(master) = master.and_then(|id| view.beat(id)) else { return 0 };
    let Some(winner) = winner else { return 0 };
    let acknowledged = match view.durability() {
        Durability::Local => reported_tip(master).seq.max(master.acknowledged_seq),
        _ if master.acknowledged_seq > master.committed_seq => master.acknowledged_seq,
        _ => return 0,
    };
    acknowledged.saturating_sub(winner.epoch_and_seq.1.0)
}

#[cfg(test)]
mod tests;
