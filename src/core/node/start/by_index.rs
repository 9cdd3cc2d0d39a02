//! Opens the current file from its saved index, so that a start takes no longer for a large file.
//!
//! This is only for the plain case: nothing was lost before, and everything after the indexed prefix verifies, except
//! for an append that a crash has interrupted. In all other cases the index is removed, and `data_file` reads the whole
//! file and decides. `handlers::indexer` says what holds for a node that has started with an unverified prefix.

use slog::Logger;

use super::{StartError, in_file, rebuild_commit_checker};
use crate::durus::CommitChecker;
use crate::node::state::Setup;
use crate::shelf::{INDEX, OpenedShelf, Shelf, UNFINISHED_INDEX_NAME};
use crate::storage::task::{CURRENT, RECOVERING};
use crate::storage::{Disk, DiskError, DiskFile, set_aside, synced};
use crate::types::Now;

const CHECK_CHUNK_BYTES: u64 = 1 << 20;

/// Opens the current file, with a checker that knows its newest transactions. None if the whole file must be verified.
/// Then the index is removed, which becomes durable with the next sync of the directory.
pub(super) fn open_by_saved_index(
    setup: &Setup,
    now: Now,
    log: &Logger,
) -> Result<Option<(Shelf, CommitChecker)>, StartError> {
    let disk = &*setup.disk;
    if disk.exists(UNFINISHED_INDEX_NAME)? {
        disk.remove(UNFINISHED_INDEX_NAME)?;
    }
    if !disk.exists(INDEX)? {
        return Ok(None);
    }
    let Some(name) = indexable_current_file(disk, setup.index_bytes_min)? else {
        disk.remove(INDEX)?;
        return Ok(None);
    };
    let (OpenedShelf { shelf, torn }, checker) = match try_open(disk, &name) {
        Ok(opened) => opened,
        Err(why) => {
            slog::info!(log, "the saved index is not used: the whole data file is verified"; "why" => %why);
            disk.open(&name)?.forget_sums();
            disk.remove(INDEX)?;
            return Ok(None);
        }
    };
    if let Some(torn) = torn {
        let keep_as = format!("orphans/{name}-torn-at-{}-{}", torn.offset, now.wall_us);
        in_file(&name, Shelf::cut_torn(disk, &name, &torn, &keep_as))?;
        slog::warn!(log, "the file ends inside its last transaction: cut there, the piece is kept";
            "offset" => torn.offset, "bytes" => torn.len, "kept_as" => &keep_as);
    }
    let indexed = shelf.opened_by().map_or(0, |index| index.tip.offset);
    slog::info!(log, "the data file is opened by its saved index: the scrub verifies the indexed part";
        "indexed_bytes" => indexed, "verified_bytes" => shelf.tip().offset - indexed);
    Ok(Some((shelf, checker)))
}

/// The name of the current file, if it is large and no earlier start has found a loss.
fn indexable_current_file(disk: &dyn Disk, bytes_min: u64) -> Result<Option<String>, DiskError> {
    let Some(name) = disk.read_link(CURRENT)? else { return Ok(None) };
    let is_plain =
        disk.exists(&name)? && !disk.exists(RECOVERING)? && set_aside::read(disk)?.is_none();
    Ok((is_plain && disk.open(&name)?.len()? >= bytes_min).then_some(name))
}

#[derive(Debug, thiserror::Error)]
enum IndexRejection {
    #[error("it is damaged, or belongs to another file")]
    Unfit,
    #[error("it is not known how much of the file was synced")]
    NoNote,
    #[error("the file lacks bytes that were synced")]
    Short,
    #[error(transparent)]
    Shelf(#[from] crate::shelf::ShelfError),
    #[error(transparent)]
    Disk(#[from] DiskError),
}

/// Opens the file from its index, and writes nothing. Reads every part of the prefix that the rest of the start needs,
/// so that damage in the prefix cannot stop the start later.
fn try_open(disk: &dyn Disk, name: &str) -> Result<(OpenedShelf, CommitChecker), IndexRejection> {
    let opened = Shelf::open_by_index(disk, name)?.ok_or(IndexRejection::Unfit)?;
    let shelf = &opened.shelf;
    let noted = synced::recorded_offset(disk, shelf.generation())?;
    if noted == 0 {
        return Err(IndexRejection::NoNote);
    }
    if noted > shelf.tip().offset {
        return Err(IndexRejection::Short);
    }
    // These bytes will be written again, with the rest of their first block.
    let indexed_end = shelf.opened_by().map_or(0, |index| index.tip.offset);
    check_range_readable(&*shelf.file(), noted - 1, indexed_end)?;
    let checker = rebuild_commit_checker(shelf)?;
    Ok((opened, checker))
}

fn check_range_readable(file: &dyn DiskFile, from: u64, to: u64) -> Result<(), DiskError> {
    let mut bytes = Vec::new();
    (from..to).step_by(CHECK_CHUNK_BYTES as usize).try_for_each(|at| {
        bytes.resize(CHECK_CHUNK_BYTES.min(to - at) as usize, 0);
        file.read_at(at, &mut bytes)
    })
}
