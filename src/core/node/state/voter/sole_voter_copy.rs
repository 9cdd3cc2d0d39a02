//! A disk that was reset to a time when its node was the only voter.
//!
//! Such a copy needs no other node, so it serves until a later member reaches it. The commits of that time are its
//! *lone commits*: they were acknowledged, and the cluster does not have them. Therefore it does not rejoin by itself,
//! as other outdated disks do (`outdated`):
//!
//! 1. The copy reports where the epochs in its file end, and each member compares that with its own history.
//! 2. `ctl member replace` makes the Raft leader commit `Rejoin` for the copy's process, and send it the state.
//! 3. The copy marks its disk with `FORKED`, and restarts. The next process moves the data files to `orphans/`, and
//!    rejoins like a node that has lost everything but its identity (`start/forked.rs`).

use packmaster_proto::control::{Beat, EpochCommits, SoleVoterCopy};

use crate::node::state::{Context, DiskTaskPurpose, OwnDiskTrust, local_file};
use crate::replication::wire;
use crate::shelf::Shelf;
use crate::storage::task::{DiskTask, FORKED};
use crate::types::{Generation, Seq, Tip};

/// Each start of the copy begins an epoch. Only so many of the newest are examined.
const EPOCHS_MAX: usize = 64;

pub fn is_sole_voter_copy(cx: &Context) -> bool {
    matches!(cx.voter.disk_trust, OwnDiskTrust::Amnesiac(_))
        && !cx.voter.is_awaiting_raft_log()
        && cx.control.raft_voters() == [cx.setup.id]
}

/// This node's report, if it is such a copy.
pub fn sole_voter_copy_report(cx: &Context) -> Option<SoleVoterCopy> {
    if !is_sole_voter_copy(cx) {
        return None;
    }
    let shelf = cx.file.shelf();
    let ends = std::iter::successors(Some(shelf.tip()), |end| end_of_previous_epoch(shelf, *end));
    let ends = Vec::from_iter(ends.take(EPOCHS_MAX));
    let epochs = ends.iter().zip(&ends[1..]).map(|(last, before)| {
        let epoch_starts = u64::from(before.epoch < last.epoch);
        EpochCommits {
            last: Some(wire::encode_tip(last)),
            count: last.seq.0 - before.seq.0 - epoch_starts,
        }
    });
    Some(SoleVoterCopy {
        epochs: epochs.filter(|epoch| epoch.count > 0).collect(),
        lone_commits: None,
    })
}

/// The last position before the epoch of `tip`, or else the seal. None at the seal, or if the file cannot be read.
fn end_of_previous_epoch(shelf: &Shelf, tip: Tip) -> Option<Tip> {
    let mut before = shelf.tip_at(shelf.cut()).ok()?.filter(|seal| seal.seq < tip.seq)?;
    let mut within = tip.seq;
    while before.seq.next() < within {
        let middle = shelf.tip_at(Seq(before.seq.0.midpoint(within.0))).ok()??;
        if middle.epoch < tip.epoch { before = middle } else { within = middle.seq }
    }
    Some(before)
}

/// How many lone commits the copy with this heartbeat has at most. None if this node cannot compare the histories,
/// because one of the two has packed since.
pub fn count_lone_commits(beat: &Beat, cx: &Context) -> Option<u64> {
    let position = beat.position.as_ref()?;
    let generation = Generation(position.generation);
    if cx.control.generation_record(generation)?.base_hash.0[..] != position.base_hash {
        return None;
    }
    let mut count: u64 = 0;
    for epoch in &beat.report().sole_voter_copy.as_ref()?.epochs {
        let last = wire::decode_tip("last commit", epoch.last.as_ref()).ok()?;
        let is_lone = match local_file::chain_at(generation, last.seq, cx) {
            Some(chain) => chain != last.chain,
            None if cx.control.epoch_ends().get(&last.epoch).is_some_and(|end| *end < last.seq) => {
                true
            }
            // This node's file ends earlier, although it reaches into the present epoch.
            None if generation == cx.file.generation()
                && cx.file.tip().epoch == cx.control.epoch() =>
            {
                true
            }
            None => return None,
        };
        if !is_lone {
            break;
        }
        count = count.saturating_add(epoch.count);
    }
    Some(count)
}

/// An administrator has readmitted this copy.
pub(super) fn mark_copy_as_forked(cx: &mut Context) {
    if !cx.tasks.has_purpose(|purpose| matches!(purpose, DiskTaskPurpose::Outdated)) {
        cx.queue_task(DiskTaskPurpose::Outdated, DiskTask::Create { name: FORKED.into() });
    }
}
