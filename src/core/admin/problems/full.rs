//! Disks that have no space for commits.

use super::{Facts, Finding};
use crate::admin::advice::{Advice, NodeLocation};
use crate::admin::model::Status;
use crate::admin::render;
use crate::admin::status::summary::refused_commits_text;
use crate::next_step::ctl;
use crate::policy::commit_space;
use crate::policy::disk_space::FREE_BYTES_MIN;
use crate::types::NodeId;

pub(super) const DISK_FULL_CODE: &str = "disk_full";
/// The code of the problem that a recent commit did not fit, while smaller ones do.
pub(super) const LARGE_COMMIT_REFUSED_CODE: &str = "large_commit_refused";
const HOW_HELD_COMMITS_RESUME: &str = "commits resume when the master has measured the garbage and the cluster has \
    packed, or when the disks are enlarged. A low `pack.rate` delays both steps, and a pack needs a majority that is \
    in sync and has room. `packmaster ctl pause` lets commits take that room, but then only larger disks may help";

impl Status {
    /// Whether the disk of the member with this name is full.
    pub fn has_full_disk(&self, name: &str) -> bool {
        let mut full_disks = self.problems.iter().filter(|problem| problem.code == DISK_FULL_CODE);
        full_disks.any(|problem| problem.subject.as_deref() == Some(name))
    }
}

pub(super) fn find_all_commits_refused(facts: &Facts<'_>) -> Vec<Finding> {
    match facts.view.smallest_refused_commit_bytes() {
        Some(0) => vec![refused_commits_finding(facts, 0)],
        _ => Vec::new(),
    }
}

pub(super) fn find_large_commit_refused(facts: &Facts<'_>) -> Vec<Finding> {
    match facts.view.smallest_refused_commit_bytes() {
        Some(bytes @ 1..) => vec![refused_commits_finding(facts, bytes).advise_first()],
        _ => Vec::new(),
    }
}

/// The master refuses commits of `bytes` or more.
fn refused_commits_finding(facts: &Facts<'_>, bytes: u64) -> Finding {
    let text = format!("The master refuses {}.", refused_commits_text(facts.view, bytes));
    let short = facts.view.voters_without_space(bytes);
    let advice = match short.first().and_then(|id| facts.view.state.member(*id)) {
        _ if facts.view.are_commits_held_for_pack() => {
            ctl("status --watch", HOW_HELD_COMMITS_RESUME)
        }
        Some(member) => {
            let needed = if bytes == 0 { "commits".to_owned() } else { render::bytes(bytes) };
            NodeLocation::new(facts.view, member).check_space(format!(
                "has no space for {needed}: free space on that file system, or enlarge it. Delete nothing in the data \
                 directory. Commits then resume by themselves"
            ))
        }
        None => Advice::ReadHistory.step(),
    };
    Finding::new(text, advice).omit_from_summary()
}

pub(super) fn find_full_disks(facts: &Facts<'_>) -> Vec<Finding> {
    super::nodes::findings_per_member(facts, |node| {
        if node.stopped.is_some() {
            Some("has stopped, because its disk is full".to_owned())
        } else {
            let beat = facts.view.fresh_beat(NodeId(node.id))?;
            let is_behind = !beat.in_step && beat.free_bytes >= FREE_BYTES_MIN;
            let what = if is_behind {
                "has no space for the commits that it has missed"
            } else {
                "has a full disk"
            };
            commit_space::is_disk_full(beat).then(|| what.to_owned())
        }
    })
}
