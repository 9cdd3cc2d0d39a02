//! Signs that acknowledged commits are missing from the cluster after disks were reset.
//!
//! The process that gave a sign may never speak again, and the status must not call the data safe after a restart. So
//! each sign is the name of an empty file. The signs are not in Raft, because they also come while there is no
//! majority. Heartbeats bring them to the other nodes. A single node stops instead (`missing_commits`).

use std::collections::BTreeSet;

use packmaster_proto::control::MetCopy;
use serde::{Deserialize, Serialize};

use crate::control::DecisionKind;
use crate::datadir::survivors::first_epoch_after_rescue;
use crate::delays::LOSS_REPORT_DURATION_US;
use crate::node::state::{Context, DiskTaskPurpose, local_file, peers, voter};
use crate::shelf::TransactionKind;
use crate::storage::task::DiskTask;
use crate::storage::{Disk, DiskError};
use crate::types::{BootId, NodeId, Seq, Tip};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Sign {
    /// See `voter::sole_voter_copy`. The number is None if the histories could not be compared.
    SoleVoterCopy { node: NodeId, lone_commits: Option<u64> },
    /// A proxy has seen a committed transaction that the cluster lacks.
    SeenByProxy { wall_us: u64 },
    /// This node has cut off transactions that were committed.
    CommittedCut { wall_us: u64 },
}

impl Sign {
    fn file_name(self) -> String {
        match self {
            Sign::SoleVoterCopy { node, lone_commits: None } => format!("sign-copy-{}", node.0),
            Sign::SoleVoterCopy { node, lone_commits: Some(count) } => {
                format!("sign-copy-{}-{count}", node.0)
            }
            Sign::SeenByProxy { wall_us } => format!("sign-proxy-{wall_us}"),
            Sign::CommittedCut { wall_us } => format!("sign-cut-{wall_us}"),
        }
    }

    fn from_file_name(name: &str) -> Option<Sign> {
        let copy = |id: &str, lone_commits| {
            Some(Sign::SoleVoterCopy { node: NodeId(id.parse().ok()?), lone_commits })
        };
        match Vec::from_iter(name.split('-'))[..] {
            ["sign", "copy", id] => copy(id, None),
            ["sign", "copy", id, count] => copy(id, Some(count.parse().ok()?)),
            ["sign", "proxy", time] => Some(Sign::SeenByProxy { wall_us: time.parse().ok()? }),
            ["sign", "cut", time] => Some(Sign::CommittedCut { wall_us: time.parse().ok()? }),
            _ => None,
        }
    }
}

#[derive(Serialize, Deserialize)]
pub struct LossSigns {
    stored: BTreeSet<Sign>,
    /// Its word counts once the cluster has forgotten it. Before that, this node could be a master that was replaced.
    proxy_with_other_history: Option<BootId>,
    checked_second: u64,
}

impl LossSigns {
    pub fn read(disk: &dyn Disk) -> Result<LossSigns, DiskError> {
        let stored = disk.list()?.iter().filter_map(|name| Sign::from_file_name(name)).collect();
        Ok(LossSigns { stored, proxy_with_other_history: None, checked_second: 0 })
    }

    pub fn met_copies(&self) -> Vec<MetCopy> {
        let copy = |sign: &Sign| match *sign {
            Sign::SoleVoterCopy { node, lone_commits } => {
                Some(MetCopy { node: node.0, lone_commits })
            }
            Sign::SeenByProxy { .. } | Sign::CommittedCut { .. } => None,
        };
        self.stored.iter().filter_map(copy).collect()
    }

    pub fn seen_by_proxy_wall_us(&self) -> Option<u64> {
        self.stored.iter().rev().find_map(|sign| match *sign {
            Sign::SeenByProxy { wall_us } => Some(wall_us),
            _ => None,
        })
    }

    pub fn committed_cut_wall_us(&self) -> Option<u64> {
        self.stored.iter().rev().find_map(|sign| match *sign {
            Sign::CommittedCut { wall_us } => Some(wall_us),
            _ => None,
        })
    }
}

/// This proxy has seen a committed transaction which this node's history lacks.
pub fn note_loss_seen_by_proxy(proxy: BootId, cx: &mut Context) {
    // A rescue and an accepted loss end all enrollments. The administrator knows of those losses.
    if cx.control.enrolled(proxy).is_some() && cx.control.members().count() > 1 {
        cx.loss_signs.proxy_with_other_history = Some(proxy);
    }
}

/// A proxy has found that the cluster has gone back to an earlier epoch (`proxy/reset.rs`).
pub fn note_epoch_lost(cx: &mut Context) {
    if cx.control.members().count() > 1 {
        store(Sign::SeenByProxy { wall_us: cx.now.wall_us }, cx);
    }
}

/// The history continues after `point` with other transactions than this node's file, whose end is about to be cut off.
///
/// A master takes commits only when its epoch start is committed. So if the end has a commit of an epoch that began
/// after `point`, a majority has served another history. That is no surprise after a rescue or an accepted loss.
pub fn note_cut_of_other_history(point: Tip, cx: &mut Context) {
    let shelf = cx.file.shelf();
    let seqs = (point.seq.next().0..=shelf.tip().seq.0).rev().map(Seq);
    let mut in_later_epochs =
        seqs.map_while(|seq| shelf.meta_at(seq).ok()?.filter(|meta| meta.epoch > point.epoch));
    let Some(commit) = in_later_epochs.find(|meta| meta.kind == TransactionKind::Commit) else {
        return;
    };
    let is_accepted = cx.control.epoch() >= first_epoch_after_rescue(commit.epoch)
        || cx
            .control
            .history()
            .any(|entry| DecisionKind::of(&entry.kind_name) == DecisionKind::LossAccepted);
    if !is_accepted {
        store(Sign::CommittedCut { wall_us: cx.now.wall_us }, cx);
    }
}

fn store(sign: Sign, cx: &mut Context) {
    if cx.loss_signs.stored.insert(sign) {
        cx.queue_task(DiskTaskPurpose::Housekeeping, DiskTask::Create { name: sign.file_name() });
    }
}

pub fn on_heartbeat_of_copy(from: NodeId, cx: &mut Context) {
    if cx.loss_signs.met_copies().iter().all(|copy| copy.node != from.0) {
        update(cx);
    }
}

pub fn update_once_a_second(cx: &mut Context) {
    let second = cx.now.mono_us / 1_000_000;
    if std::mem::replace(&mut cx.loss_signs.checked_second, second) != second {
        update(cx);
    }
}

/// Stores the new signs, and then removes those that have ended.
fn update(cx: &mut Context) {
    let mut signs =
        BTreeSet::from_iter(cx.loss_signs.stored.iter().copied().filter(|sign| lasts(*sign, cx)));
    signs.extend(cx.control.members().filter_map(|member| sign_in_last_heartbeat(member.id, cx)));
    if cx
        .loss_signs
        .proxy_with_other_history
        .take_if(|proxy| cx.control.enrolled(*proxy).is_none())
        .is_some()
    {
        signs.insert(Sign::SeenByProxy { wall_us: cx.now.wall_us });
    }
    let before = std::mem::take(&mut cx.loss_signs.stored);
    signs.difference(&before).for_each(|new| store(*new, cx));
    for ended in before.difference(&signs) {
        local_file::remove_files(vec![ended.file_name()], cx);
    }
    cx.loss_signs.stored = signs;
}

fn sign_in_last_heartbeat(node: NodeId, cx: &Context) -> Option<Sign> {
    let beat =
        cx.peers.health().heartbeat(node).filter(|beat| beat.report().sole_voter_copy.is_some())?;
    Some(Sign::SoleVoterCopy { node, lone_commits: voter::count_lone_commits(beat, cx) })
}

/// The sign of a copy ends when its member is removed, is in sync again, or gives a newer sign.
fn lasts(sign: Sign, cx: &Context) -> bool {
    match sign {
        Sign::SoleVoterCopy { node, .. } => {
            let is_removed = cx.control.member(node).is_none() && node <= cx.control.last_node();
            let is_in_sync = peers::live_heartbeat(node, cx).is_some_and(|beat| {
                beat.takes_part && !beat.views.is_empty() && (beat.in_step || beat.open)
            });
            !is_removed && !is_in_sync && sign_in_last_heartbeat(node, cx).is_none()
        }
        Sign::SeenByProxy { wall_us } | Sign::CommittedCut { wall_us } => {
            cx.now.wall_us.saturating_sub(wall_us) < LOSS_REPORT_DURATION_US
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sign_is_read_from_its_file_name() {
        for sign in [
            Sign::SoleVoterCopy { node: NodeId(1), lone_commits: None },
            Sign::SoleVoterCopy { node: NodeId(12), lone_commits: Some(0) },
            Sign::SeenByProxy { wall_us: u64::MAX },
            Sign::CommittedCut { wall_us: 7 },
        ] {
            assert_eq!(Sign::from_file_name(&sign.file_name()), Some(sign));
            assert_eq!(Sign::from_file_name(&(sign.file_name() + ".bak")), None);
        }
    }
}
