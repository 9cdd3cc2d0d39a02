//! What a node with an older generation does if the current one does not fit beside its own files.
//!
//! It first releases older files. If the current file would not fit even alone, it waits for a pack. If only its own
//! outdated file is in the way, it gives that up, and fetches the base like a new node. It may do so on two conditions
//! (model `outdated_file`):
//!
//! * A majority of the voters without this node runs, and has the start of the present epoch. This node has
//!   acknowledged only in earlier ones, so every election finds all that was committed with its help.
//! * Each transaction of the file is known to be committed, or was saved as an orphan.
//!
//! The node makes a blank file current and restarts, so that nothing keeps the old files open. The start removes them.

use serde::{Deserialize, Serialize};

use super::{Rebase, RebaseStage, is_own_base_the_agreed_one};
use crate::node::handlers::generations::attempts::FailedAttempt;
use crate::node::handlers::generations::old_files::{OldFiles, SpaceNeed};
use crate::node::handlers::generations::room::{
    base_bytes, has_current_file, has_room_beside_base, master_heartbeat,
};
use crate::node::handlers::generations::stage::Stage;
use crate::node::state::{Context, DiskTaskPurpose, local_file, peers};
use crate::policy::disk_space::needed_to_write_file;
use crate::replication::quorum::majority;
use crate::shelf::{self, Shelf, compare};
use crate::storage::task::{DiskTask, generation_of};
use crate::storage::{Disk, DiskError, whole};
use crate::types::{Epoch, Generation, NodeId, Seq, Tip, bytes_text};

/// The name of the blank file that replaces an outdated one.
pub const EMPTIED: &str = "g00000001-emptied.durus";
/// That file until it is needed. It cannot be written then, since the disk may have no block left.
const SPARE_BLANK: &str = "spare/blank";

/// Why a node cannot begin its rebase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RoomWait {
    #[error("it is freeing disk space for the packed file")]
    Freeing,
    #[error("the database does not fit on its disk; `packmaster status` says what to do")]
    TooLong,
    #[error(
        "its outdated file is in the way, and must stay until a majority without it is in sync"
    )]
    NoMajority,
    #[error("its outdated file is in the way, and may have transactions that no other node has")]
    Orphans,
}

/// At a start: removes the data files that the previous process has replaced by the blank `current` one, and writes the
/// next blank file if there is space.
pub fn prepare_at_start(
    disk: &dyn Disk,
    current: &Shelf,
    promised: Epoch,
) -> Result<(), DiskError> {
    if current.name() == EMPTIED && current.tip().seq == Seq(0) {
        // A file with the promised epoch came later, and is here because the blank file is from an older copy.
        let last_epoch = |name: &str| compare::last_epoch(&*disk.open(name).ok()?);
        let is_given_up = |name: &&String| {
            generation_of(name).is_some()
                && *name != EMPTIED
                && last_epoch(name).is_some_and(|last| last < promised)
        };
        disk.list()?.iter().filter(is_given_up).try_for_each(|name| disk.remove(name))?;
        disk.sync_dir()?;
    }
    if has_spare_blank(disk) {
        return Ok(());
    }
    match whole::write(disk, SPARE_BLANK, &shelf::blank_file_bytes()) {
        Err(error) if error.is_no_space() && !error.is_failed_sync() => Ok(()),
        written => written,
    }
}

fn has_spare_blank(disk: &dyn Disk) -> bool {
    let blank = shelf::blank_file_bytes();
    whole::read_if_exists(disk, SPARE_BLANK, blank.len() as u64 + 1)
        .is_ok_and(|it| it == Some(blank))
}

fn do_others_hold_all(cx: &Context) -> bool {
    let epoch = cx.control.epoch();
    let has_epoch_start = |id: &&NodeId| {
        // A node that is silent may have lost its disk since its last heartbeat.
        let last = cx.peers.health().heartbeat(**id);
        let beat = last.filter(|_| peers::is_peer_alive(**id, cx) || mutant!(SilentVoterHoldsAll));
        let beat = beat.filter(|beat| has_current_file(beat, cx));
        let tip = beat.and_then(|beat| beat.position.as_ref()?.tip.as_ref());
        **id != cx.setup.id && tip.is_some_and(|tip| tip.epoch == epoch.0)
    };
    let voters = cx.control.voters();
    // Without the promise, the others would take the blank file for a disk that has forgotten its acknowledgements.
    cx.voter.durable_promise() == epoch
        && cx.control.is_open()
        && voters.iter().filter(has_epoch_start).count() >= majority(voters.len())
}

/// The last transaction that this node's file shares with the cluster's history. None if the state does not tell.
pub(super) fn last_shared_tip(cx: &Context) -> Option<Tip> {
    let tip = cx.file.tip();
    if cx.file.committed() == tip.seq || mutant!(OrphansGivenUp) {
        return Some(tip);
    }
    // The cluster that a rescue has replaced may have gone on to use the same epochs.
    if !cx.control.rescues().is_empty() {
        return None;
    }
    let shared = cx.control.epoch_ends().range(..=tip.epoch).rev().find_map(|(epoch, end)| {
        cx.file.shelf().tip_at(tip.seq.min(*end)).ok()?.filter(|own| own.epoch == *epoch)
    });
    shared.filter(|shared| shared.seq >= cx.file.committed())
}

impl Rebase {
    /// Returns true if the rebase can begin. Otherwise this has begun to make room, or waits. `written_bytes`: how much
    /// of a new file is on the disk already.
    pub(super) fn make_room_for_rebase(
        &mut self,
        written_bytes: u64,
        old_files: &mut OldFiles,
        cx: &mut Context,
    ) -> bool {
        let waited_for = self.room_wait.take();
        let (Some(master), Some(capacity)) = (master_heartbeat(cx), cx.file.capacity()) else {
            return true;
        };
        let needed = needed_to_write_file(base_bytes(master));
        let wait = if capacity.bytes < needed_to_write_file(master.file_bytes) {
            RoomWait::TooLong
        } else if has_room_beside_base(0, cx) || cx.file.shelf().is_blank() {
            let lacking = needed.saturating_sub(written_bytes);
            if !old_files.remove_files_for_space(lacking, SpaceNeed::Whole, cx) {
                return true;
            }
            RoomWait::Freeing
        } else if waited_for.is_none() || mutant!(OutdatedFileKept) {
            // Files that were removed a moment ago may still take space.
            RoomWait::Freeing
        } else {
            let Err(wait) = give_up_outdated_file(needed, old_files, cx) else {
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
        self.stage.enter(RebaseStage::Failed(FailedAttempt::new(wait.to_string(), cx.now)));
        false
    }
}

/// Takes the next step: saves the orphans, or replaces the file. `needed`: the space for the base.
fn give_up_outdated_file(
    needed: u64,
    old_files: &mut OldFiles,
    cx: &mut Context,
) -> Result<(), RoomWait> {
    if !do_others_hold_all(cx) && !mutant!(FileGivenUpEarly) {
        return Err(RoomWait::NoMajority);
    }
    // The older files must go as well, also if an operator has to move this one.
    old_files.remove_files_for_space(needed, SpaceNeed::AnyPart, cx);
    let ours = cx.file.generation();
    let is_history_known =
        cx.control.generation_record(ours).is_some() || cx.control.rescues().is_empty();
    let shared =
        last_shared_tip(cx).filter(|_| is_history_known && is_own_base_the_agreed_one(ours, cx));
    let shared = shared.ok_or(RoomWait::Orphans)?;
    let orphan_bytes = cx.file.tip().offset - shared.offset;
    if orphan_bytes > 0 && local_file::has_space_to_replicate(orphan_bytes, cx) {
        local_file::cut_file_back(shared, "the history of a later generation", cx);
        return Ok(());
    }
    if orphan_bytes > 0 || !has_spare_blank(&*cx.setup.disk) {
        return Err(RoomWait::Orphans);
    }
    slog::warn!(cx.log, "rebase: the outdated file is in the way, and the other nodes have all of it: this node \
            removes it, and restarts"; "generation" => ours.0, "bytes" => shared.offset);
    for task in [
        DiskTask::Rename { from: SPARE_BLANK.into(), to: EMPTIED.into() },
        DiskTask::ResetSynced { generation: Generation(1), offset: 0 },
        DiskTask::Flip { target: EMPTIED.into() },
    ] {
        cx.queue_task(DiskTaskPurpose::Housekeeping, task);
    }
    cx.exit_and_restart("it gives up its outdated file, to have space for the current one");
    Ok(())
}
