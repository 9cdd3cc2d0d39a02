//! Lets a master hand over whose own disk keeps delaying commits. The election is that of a promote.
//!
//! All nodes write the same bytes, so their measured rates can be compared. The master's disk is never idle, and a
//! slave's rate is a lower bound (`local_file::disk_rate`). The handover helps only if the faster nodes are a majority
//! without the master.
//!
//! A node that has handed over is *relieved* for an hour: it neither hands over nor takes over for this reason. The
//! history records that, so it holds for the next Raft leader too.

use packmaster_proto::control::{Beat, Reason};

use super::controller::{Controller, ControllerAction, ControllerView, member_name};
use crate::control::{DecisionKind, Requester, Settings};
use crate::replication::quorum::{Durability, majority};
use crate::types::{NodeId, bytes_text};

/// Marks these handovers in the history, so it must not change.
const REQUESTER: Requester<'static> = Requester::Cluster(Some("slow disk"));
/// A disk is clearly faster if it writes this many times as fast.
const FASTER_FACTOR: u64 = 2;
const RELIEVED_US: u64 = 3_600_000_000;

/// Why the master stays. The texts continue "It does not hand over, because".
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, serde::Serialize, serde::Deserialize,
)]
pub enum HandoverObstacle {
    #[error("the durability is local")]
    DurabilityLocal,
    #[error("the durability is all, so commits would still wait for that disk")]
    DurabilityAll,
    #[error("failover is paused")]
    Paused,
    #[error("a pack or a restore is running")]
    Pack,
    #[error("a promote is under way")]
    Promote,
    #[error("it has handed over for its disk in the last hour")]
    Relieved,
    #[error("the other nodes are no majority without it")]
    Needed,
    #[error("too few other nodes are current and have a disk that is known to be twice as fast")]
    NoFasterMajority,
    #[error("no node with a faster disk may take over now")]
    NoSuccessor,
}

impl Controller {
    /// Fences if the master's disk keeps delaying commits, and a handover would help. Otherwise notes the obstacle.
    pub(super) fn relieve_slow_master(
        &mut self,
        view: &ControllerView<'_>,
        master: NodeId,
        out: &mut Vec<ControllerAction>,
    ) {
        let is_slow = |beat: &&Beat| {
            beat.commits_wait_for_disk
                && beat.promised == view.state.epoch().0
                && !mutant!(SlowMasterStays)
        };
        let Some(beat) = view.live_heartbeat(master).filter(is_slow) else { return };
        let choice = if self.is_promote_waiting() {
            Err(HandoverObstacle::Promote)
        } else {
            check_handover_allowed(view, master).and_then(|()| choose_successor(view, master))
        };
        self.slow_master_obstacle = choice.err();
        let Ok(target) = choice else { return };
        let why = format!(
            "commits keep waiting for the disk of {}, which writes {}/s; that of {} writes at least {}/s",
            member_name(view, master),
            bytes_text(beat.disk_bytes_per_s),
            member_name(view, target),
            bytes_text(disk_bytes_per_s(view, target)),
        );
        self.start_election(view, Reason::Promote, Some(target), &REQUESTER.to_string(), &why, out);
    }
}

fn check_handover_allowed(
    view: &ControllerView<'_>,
    master: NodeId,
) -> Result<(), HandoverObstacle> {
    let is_paused = view.state.paused() || view.state.maintenance().is_paused(master);
    match Settings::of(view.state).durability {
        Durability::Local if !mutant!(HandoverUnderLocal) => Err(HandoverObstacle::DurabilityLocal),
        Durability::All => Err(HandoverObstacle::DurabilityAll),
        _ if is_paused && !mutant!(HandoverDuringPause) => Err(HandoverObstacle::Paused),
        _ if view.state.pack().is_some() && !mutant!(HandoverDuringPack) => {
            Err(HandoverObstacle::Pack)
        }
        _ if is_relieved(view, master) => Err(HandoverObstacle::Relieved),
        _ => Ok(()),
    }
}

fn choose_successor(view: &ControllerView<'_>, master: NodeId) -> Result<NodeId, HandoverObstacle> {
    let voters = view.state.voters();
    let needed = majority(voters.len());
    if voters.len() <= needed {
        return Err(HandoverObstacle::Needed);
    }
    let masters_rate = disk_bytes_per_s(view, master);
    let is_faster = |id: NodeId| {
        let is_clearly =
            masters_rate > 0 && disk_bytes_per_s(view, id) >= FASTER_FACTOR * masters_rate;
        id != master
            && (is_clearly || mutant!(HandoverToEqualDisk))
            && view.catch_up(id).is_current()
    };
    if voters.into_iter().filter(|id| is_faster(*id)).count() < needed {
        return Err(HandoverObstacle::NoFasterMajority);
    }
    let fits = |id| {
        is_faster(id)
            && view.catch_up(id).is_ready_for_election()
            && view.is_free_of_maintenance(id)
            && !is_relieved(view, id)
    };
    view.best_in_sync(master, fits).ok_or(HandoverObstacle::NoSuccessor)
}

/// 0 if it is unknown.
fn disk_bytes_per_s(view: &ControllerView<'_>, id: NodeId) -> u64 {
    view.live_heartbeat(id).map_or(0, |beat| beat.disk_bytes_per_s)
}

/// Whether the node has lately been the master when such a handover began.
pub(super) fn is_relieved(view: &ControllerView<'_>, node: NodeId) -> bool {
    let mut master = None;
    let has_handed_over = view.state.history().any(|entry| {
        if entry.kind() == DecisionKind::Opened {
            master = entry.node;
        }
        let age_us = view.now.wall_us.abs_diff(entry.wall_us);
        master == Some(node) && is_recent_handover(entry.kind(), &entry.asked_by, age_us)
    });
    has_handed_over && !mutant!(HandoverBackAndForth)
}

/// Whether an entry of the history is the beginning of such a handover in the last hour.
pub(crate) fn is_recent_handover(kind: DecisionKind, asked_by: &str, age_us: u64) -> bool {
    kind == DecisionKind::Fence && Requester::of(asked_by) == REQUESTER && age_us < RELIEVED_US
}

#[cfg(test)]
mod tests;
