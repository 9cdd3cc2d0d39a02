//! What a node with an older generation does if the current one does not fit beside its own files.
//!
//! It first releases older files. If the current file would not fit even alone, it waits for a pack. If only its own
//! outdated file is in the way, it gives that up, and fetches the base like a new node. It may do so on two conditions
//! (model `outdated_file`):
//!
//! * A majority of the voters without this node has the start of the present epoch. This node has acknowledged only in
//!   earlier ones, so every election finds all that was committed with its help.
//! * Each transaction of the file is known to be committed, or was saved as an orphan.
//!
//! The node makes a blank file current and restarts, so that nothing keeps the old files open. The start removes them.

use packmaster_proto::control::Beat;
use serde::{Deserialize, Serialize};

use super::GenerationHandler;
use super::rebase::{RebaseStage, is_own_base_the_agreed_one};
use super::release::SpaceNeed;
use crate::node::state::{Context, DiskTaskPurpose, local_file};
use crate::policy::disk_space::needed_to_write_file;
use crate::policy::eligible;
use crate::replication::quorum::majority;
use crate::shelf::{self, Shelf};
use crate::storage::task::{DiskTask, DiskTaskResult, generation_of};
use crate::storage::{Disk, DiskError};
use crate::types::{Generation, NodeId, Seq, bytes_text};

/// The name of the blank file that replaces an outdated one.
pub const EMPTIED: &str = "g00000001-emptied.durus";

/// Why a node cannot begin its rebase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RoomWait {
    #[error("it is freeing space for the current file")]
    Freeing,
    #[error("the current file is too long for its disk")]
    TooLong,
    #[error(
        "its outdated file is in the way, and must stay until a majority without it is in sync"
    )]
    NoMajority,
    #[error("its outdated file is in the way, and may have transactions that no other node has")]
    Orphans,
}

/// At a start: removes the data files that the previous process has replaced by the blank `current` one.
pub fn remove_given_up_files(disk: &dyn Disk, current: &Shelf) -> Result<(), DiskError> {
    if current.name() != EMPTIED || current.tip().seq > Seq(0) {
        return Ok(());
    }
    let is_given_up = |name: &&String| generation_of(name).is_some() && *name != EMPTIED;
    disk.list()?.iter().filter(is_given_up).try_for_each(|name| disk.remove(name))?;
    disk.sync_dir()
}

/// The master's heartbeat, if it is about the current generation.
fn master_heartbeat(cx: &Context) -> Option<&Beat> {
    let beat = cx.peers.health().heartbeat(cx.control.mastership()?.master)?;
    has_current_file(beat, cx).then_some(beat)
}

fn has_current_file(beat: &Beat, cx: &Context) -> bool {
    eligible::counts(beat, cx.control.generation().map(|it| (it.number, Some(it.base_hash))))
}

fn base_bytes(master: &Beat) -> u64 {
    master.file_bytes.saturating_sub(master.tail_bytes)
}

/// Whether `more_bytes` fit on the disk together with the current generation's base. True if that is not known.
pub(super) fn has_room_beside_base(more_bytes: u64, cx: &Context) -> bool {
    let wanted = more_bytes.saturating_add(master_heartbeat(cx).map_or(0, base_bytes));
    let room = cx.file.capacity().map(|it| it.bytes.saturating_sub(cx.file.tip().offset));
    room.is_none_or(|room| room >= needed_to_write_file(wanted))
}

fn do_others_hold_all(cx: &Context) -> bool {
    let epoch = cx.control.epoch();
    let has_epoch_start = |id: &&NodeId| {
        let beat = cx.peers.health().heartbeat(**id).filter(|beat| has_current_file(beat, cx));
        let tip = beat.and_then(|beat| beat.position.as_ref()?.tip.as_ref());
        **id != cx.setup.id && tip.is_some_and(|tip| tip.epoch == epoch.0)
    };
    let voters = cx.control.voters();
    // Without the promise, the others would take the blank file for a disk that has forgotten its acknowledgements.
    cx.control.is_open()
        && cx.voter.durable_promise() == epoch
        && voters.iter().filter(has_epoch_start).count() >= majority(voters.len())
}

/// How far this node's file is known to be a part of the cluster's history.
fn proved_seq(cx: &Context) -> Seq {
    let own_tip_at = |seq: Seq| cx.file.shelf().tip_at(seq).ok().flatten();
    let next = cx.control.generation_record(cx.file.generation().next());
    let cut = next.filter(|it| own_tip_at(it.cut_seq).is_some_and(|own| own.chain == it.cut_chain));
    let tip = cx.file.tip();
    let in_history =
        cx.control.epoch_ends().range(..=tip.epoch).rev().find_map(|(epoch, end)| {
            own_tip_at(tip.seq.min(*end)).filter(|own| own.epoch == *epoch)
        });
    // The cluster that a rescue has replaced may have gone on to use the same epochs.
    let in_history = in_history.filter(|_| cx.control.rescues().is_empty());
    let proofs = [cut.map(|next| next.cut_seq), in_history.map(|own| own.seq)];
    proofs.into_iter().flatten().fold(cx.file.committed(), Seq::max)
}

impl GenerationHandler {
    /// Returns true if the rebase can begin. Otherwise this has begun to make room, or waits.
    pub(super) fn make_room_for_rebase(&mut self, cx: &mut Context) -> bool {
        let waited_for = self.room_wait.take();
        let (Some(master), Some(capacity)) = (master_heartbeat(cx), cx.file.capacity()) else {
            return true;
        };
        let needed = needed_to_write_file(base_bytes(master));
        let wait = if capacity.bytes < needed_to_write_file(master.file_bytes) {
            RoomWait::TooLong
        } else if has_room_beside_base(0, cx) || cx.file.shelf().is_blank() {
            let lacking = needed.saturating_sub(self.space.new_file_bytes);
            if !self.old_files.remove_files_for_space(lacking, SpaceNeed::Whole, cx) {
                return true;
            }
            RoomWait::Freeing
        } else if waited_for.is_none() || mutant!(OutdatedFileKept) {
            // Files that were removed a moment ago may still take space.
            RoomWait::Freeing
        } else {
            self.old_files.remove_files_for_space(needed, SpaceNeed::AnyPart, cx);
            let Err(wait) = self.give_up_outdated_file(cx) else {
                self.room_wait = waited_for;
                return false;
            };
            wait
        };
        if waited_for != Some(wait) {
            slog::warn!(cx.log, "rebase: this node waits for disk space"; "why" => %wait,
                "capacity" => bytes_text(capacity.bytes));
            cx.request_heartbeat();
        }
        cx.file.mark_behind_for_lack_of_space();
        self.room_wait = Some(wait);
        self.rebase = Some(RebaseStage::Failed { why: wait.to_string(), at: cx.now });
        false
    }

    /// Takes the next step: saves what is not known to be committed, or creates the blank file.
    fn give_up_outdated_file(&mut self, cx: &mut Context) -> Result<(), RoomWait> {
        if !do_others_hold_all(cx) && !mutant!(FileGivenUpEarly) {
            return Err(RoomWait::NoMajority);
        }
        let ours = cx.file.generation();
        let is_history_known =
            cx.control.generation_record(ours).is_some() || cx.control.rescues().is_empty();
        if !is_history_known || !is_own_base_the_agreed_one(ours, cx) {
            return Err(RoomWait::Orphans);
        }
        let tip = cx.file.tip();
        let proved = if !mutant!(OrphansGivenUp) { proved_seq(cx) } else { tip.seq };
        if proved == tip.seq {
            slog::warn!(cx.log, "rebase: the outdated file is in the way, and the other nodes have all of it: it is \
                removed"; "generation" => ours.0, "bytes" => tip.offset);
            cx.queue_task(DiskTaskPurpose::BlankFile, DiskTask::Create { name: EMPTIED.into() });
            self.rebase = Some(RebaseStage::Emptying);
            return Ok(());
        }
        let point = cx.file.shelf().tip_at(proved).ok().flatten();
        let point =
            point.filter(|it| local_file::has_space_to_replicate(tip.offset - it.offset, cx));
        let why = "disk space: these transactions are not known to be committed";
        local_file::cut_file_back(point.ok_or(RoomWait::Orphans)?, why, cx);
        Ok(())
    }

    pub fn on_blank_file_created(&mut self, done: DiskTaskResult, cx: &mut Context) {
        let DiskTaskResult::Created(file) = done else { return };
        for task in [
            DiskTask::Append { file, offset: 0, bytes: shelf::blank_file_bytes().into() },
            DiskTask::NoteSynced { generation: Generation(1), offset: 0 },
            DiskTask::Flip { target: EMPTIED.into() },
        ] {
            cx.queue_task(DiskTaskPurpose::Housekeeping, task);
        }
        cx.exit_and_restart("it gives up its outdated file, to have space for the current one");
    }
}
