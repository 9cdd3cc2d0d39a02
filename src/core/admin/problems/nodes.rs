//! Members that do not take part, and what else keeps the cluster from committing or failing over.

use super::{Facts, Finding, advise_log, lag};
use crate::admin::advice::Advice;
use crate::admin::model::words::NodeRole;
use crate::admin::model::{Certainty, NodeStatus, Verdict};
use crate::admin::status::safety::{self, DegradedReason};
use crate::admin::status::summary::degraded_reason_text;
use crate::types::NodeId;

pub(super) fn find_cluster_unavailable(facts: &Facts<'_>) -> Vec<Finding> {
    if facts.status.verdict != Verdict::Unavailable {
        return Vec::new();
    }
    let advice = facts.advice.first().unwrap_or(&Advice::ReadHistory).step_in(facts.view);
    let text = match facts.claims.takes_commits {
        Certainty::Disproved => "The cluster is unavailable.".to_owned(),
        _ => format!("{} sees no master that takes commits.", facts.status.answered_by),
    };
    vec![Finding::new(text, advice).omit_from_summary()]
}

/// A finding for each member of which `describe` says something. The text follows the member's name.
pub(super) fn findings_per_member(
    facts: &Facts<'_>,
    describe: impl Fn(&NodeStatus) -> Option<String>,
) -> Vec<Finding> {
    let finding = |node: &NodeStatus| {
        let text = format!("{} {}.", node.name, describe(node)?);
        let advice = facts.advice_about(&node.name);
        Some(Finding::new(text, advice).about(&node.name).omit_from_summary())
    };
    facts.status.nodes.iter().filter_map(finding).collect()
}

pub(super) fn find_down_nodes(facts: &Facts<'_>) -> Vec<Finding> {
    findings_per_member(facts, |node| {
        let is_needed = !node.is(NodeRole::Learner) && !node.is(NodeRole::Leaving);
        let id = NodeId(node.id);
        let text = if facts.view.other_disks.contains_key(&id) {
            "runs on a new disk, which the cluster has not admitted".to_owned()
        } else if facts.view.has_other_database_at(id) {
            format!("does not answer: {}", node.state)
        } else {
            "does not answer".to_owned()
        };
        (is_needed && !node.answering).then_some(text)
    })
}

pub(super) fn find_quarantined_nodes(facts: &Facts<'_>) -> Vec<Finding> {
    findings_per_member(facts, |node| {
        let is_quarantined = node.answering && node.quarantined.is_some();
        is_quarantined.then(|| "neither votes nor acknowledges commits".to_owned())
    })
}

pub(super) fn find_failing_nodes(facts: &Facts<'_>) -> Vec<Finding> {
    findings_per_member(facts, |node| {
        let why = node.failing.as_ref()?;
        node.answering.then(|| format!("is failing: {why}"))
    })
}

/// Voters that run, and for which no other problem explains why they are not in sync.
pub(super) fn find_voters_not_in_sync(facts: &Facts<'_>) -> Vec<Finding> {
    // Without a master, no node is in sync.
    if facts.view.serving_master().is_none() {
        return Vec::new();
    }
    let finding = |reason: &DegradedReason| {
        let (DegradedReason::NotInStep(id)
        | DegradedReason::NotCounted(id)
        | DegradedReason::Behind(id, _)) = reason
        else {
            return None;
        };
        let node = facts.status.node(&facts.view.name(*id))?;
        let is_down = !node.answering && !node.is(NodeRole::Learner) && !node.is(NodeRole::Leaving);
        if is_down || node.quarantined.is_some() || node.failing.is_some() {
            return None;
        }
        if let DegradedReason::Behind(_, value) = reason {
            return Some(lag::finding_of_lagging_voter(facts.view, *id, *value));
        }
        let text = format!("{}.", degraded_reason_text(facts.view, facts.status, reason));
        let advice = facts.advice_about(&node.name);
        Some(Finding::new(text, advice).about(&node.name).omit_from_summary())
    };
    safety::degraded_reasons(facts.view).iter().filter_map(finding).collect()
}

pub(super) fn find_learners_not_in_sync(facts: &Facts<'_>) -> Vec<Finding> {
    findings_per_member(facts, |node| {
        let is_apart = !node.answering || (facts.status.master.is_some() && !node.in_step);
        (node.is(NodeRole::Learner) && is_apart)
            .then(|| format!("is a learner, and is not in sync ({})", node.state_in_words()))
    })
}

pub(super) fn find_missing_raft_leader(facts: &Facts<'_>) -> Vec<Finding> {
    let status = facts.status;
    if status.verdict != Verdict::Degraded || status.raft_leader.is_some() {
        return Vec::new();
    }
    let advice = advise_log(&status.answered_by, "shows why the elections of Raft fail");
    vec![Finding::new("There is no Raft leader.", advice).omit_from_summary()]
}

pub(super) fn find_paused_failover(facts: &Facts<'_>) -> Vec<Finding> {
    let advice = match facts.view.mastership() {
        _ if facts.status.paused => Advice::Resume,
        Some(elect) if facts.view.is_failover_paused() => {
            Advice::ResumeNode { name: facts.view.name(elect.master) }
        }
        _ => return Vec::new(),
    };
    vec![Finding::new("Automatic failover is paused.", advice.step()).omit_from_summary()]
}

pub(super) fn find_lost_sockets(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (member, beat) in facts.view.fresh_beats() {
        let (name, why) = (&member.name, &beat.report().lost_socket);
        if !why.is_empty() {
            let text = format!("New clients of {name} cannot connect to {why}.");
            let advice = super::advise_log(
                name,
                "shows since when. The node keeps trying to create the socket",
            );
            findings.push(Finding::new(text, advice).about(name));
        }
    }
    findings
}
