//! Corrects a link to the current file that was put back from an older copy of the directory.
//!
//! The file of a later generation shows that it has been current: only then does it get a transaction of a later epoch
//! than that of its seal, or a sync marker. If the Raft log has elected its base too, only the link is out of date.
//! Otherwise the running node sets the file aside (`policy::leftovers`).

use super::votes::RecoveredVotingState;
use crate::node::handlers::generations::EMPTIED;
use crate::shelf::compare::{self, FileSeal};
use crate::storage::task::{CURRENT, RECOVERING, generation_of};
use crate::storage::{Disk, DiskError, synced};

pub(super) fn link_newest_used_file(
    disk: &dyn Disk,
    votes: &RecoveredVotingState,
    log: &slog::Logger,
) -> Result<(), DiskError> {
    let Some(linked) = disk.read_link(CURRENT)? else { return Ok(()) };
    let Some(own) = generation_of(&linked) else { return Ok(()) };
    // A node that has lost data, or has given up its outdated file, links a blank file on purpose.
    if linked == EMPTIED || disk.exists(RECOVERING)? || mutant!(StaleLinkFollowed) {
        return Ok(());
    }
    let is_elected = |seal: FileSeal| {
        let state = votes.last_state();
        let record = state.as_ref().and_then(|state| state.generation_record(seal.info.generation));
        record.is_some_and(|record| record.base_hash == seal.base_hash)
    };
    let names = disk.list()?;
    let mut later = names.iter().rev().filter(|name| generation_of(name) > Some(own));
    let Some(name) = later.find(|name| seal_if_used(disk, name).is_some_and(is_elected)) else {
        return Ok(());
    };
    slog::warn!(log, "the link to the current file was out of date, and now points to the newest generation";
        "link" => CURRENT, "was" => &linked, "file" => name);
    disk.sync_dir()?;
    disk.set_link(CURRENT, name)?;
    disk.sync_dir()
}

/// The seal of the file, if the file has been current under this name.
fn seal_if_used(disk: &dyn Disk, name: &str) -> Option<FileSeal> {
    let file = disk.open(name).ok()?;
    let seal = compare::seal_in(&*file)
        .filter(|seal| Some(seal.info.generation) == generation_of(name))?;
    let is_used = compare::last_epoch(&*file) > Some(seal.meta.epoch)
        || synced::recorded_offset(disk, seal.info.generation).is_ok_and(|offset| offset > 0);
    is_used.then_some(seal)
}
