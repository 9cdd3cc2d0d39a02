//! Disks that have no space for commits.

use super::{Facts, Finding};
use crate::admin::advice::{Advice, NodeLocation};
use crate::admin::model::{NodeStatus, Status};
use crate::admin::render;
use crate::admin::summary::refusal_text;
use crate::policy::commit_space;
use crate::types::NodeId;

pub(super) const DISK_FULL: &str = "disk_full";
/// The code of the problem that a recent commit did not fit, while smaller ones do.
pub(super) const LARGE_COMMIT_REFUSED: &str = "large_commit_refused";

impl Status {
    /// Whether the disk of the member with this name is full.
    pub fn has_full_disk(&self, name: &str) -> bool {
        let mut full_disks = self.problems.iter().filter(|problem| problem.code == DISK_FULL);
        full_disks.any(|problem| problem.subject.as_deref() == Some(name))
    }
}

pub(super) fn commits_refused(facts: &Facts<'_>) -> Vec<Finding> {
    match facts.view.refused_commit_bytes() {
        Some(0) => vec![refusal(facts, 0)],
        _ => Vec::new(),
    }
}

pub(super) fn large_commit_refused(facts: &Facts<'_>) -> Vec<Finding> {
    match facts.view.refused_commit_bytes() {
        Some(bytes @ 1..) => vec![refusal(facts, bytes)],
        _ => Vec::new(),
    }
}

/// The master refuses commits of `bytes` or more.
fn refusal(facts: &Facts<'_>, bytes: u64) -> Finding {
    let text = format!("The master refuses {}.", refusal_text(facts.view, bytes));
    let short = facts.view.voters_without_space(bytes);
    let advice = match short.first().and_then(|id| facts.view.member(*id)) {
        Some(member) => {
            let at = NodeLocation::new(facts.view, member);
            let needed = if bytes == 0 { "commits".to_owned() } else { render::bytes(bytes) };
            format!(
                "{}  # {at} has no space for {needed}: free space on that file system, or enlarge it. Delete nothing \
                 in the data directory. Commits then resume by themselves",
                at.show_free_space()
            )
        }
        None => Advice::ReadHistory.to_string(),
    };
    Finding::new(text, advice).only_listed()
}

pub(super) fn disk_full(facts: &Facts<'_>) -> Vec<Finding> {
    super::nodes::of_members(facts, |node| {
        if node.stopped.is_some() {
            Some("has stopped, because its disk is full".to_owned())
        } else {
            is_full(facts, node).then(|| "has a full disk".to_owned())
        }
    })
}

fn is_full(facts: &Facts<'_>, node: &NodeStatus) -> bool {
    facts.view.fresh_beat(NodeId(node.id)).is_some_and(commit_space::is_full)
}
