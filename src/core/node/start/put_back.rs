//! Puts a damaged file back into use after the previous process, or `packmaster shelf repair`, has reconstructed it.
//!
//! The pieces in `orphans/` and the saved result stay as they are until the node has recovered the lost data. So after
//! a crash the next start does the same again.

use super::{StartError, in_file};
use crate::shelf::Shelf;
use crate::shelf::damage::reconstruct::{FilePatches, RESTORED};
use crate::storage::task::CURRENT;
use crate::storage::{Disk, DiskError, set_aside, synced};
use crate::types::Tip;

/// Returns the current file, and the end of the reconstructed one. If the current file has that position, nothing is
/// lost any more. `open` opens and verifies the current file again.
pub(super) fn install_reconstructed_file(
    disk: &dyn Disk,
    shelf: Shelf,
    log: &slog::Logger,
    open: impl FnOnce() -> Result<Shelf, StartError>,
) -> Result<(Shelf, Option<Tip>), StartError> {
    let Some(kept) = set_aside::read(disk)?.filter(|kept| kept.is_all) else {
        return Ok((shelf, None));
    };
    let Some(restored) = FilePatches::read(disk, &kept)? else { return Ok((shelf, None)) };
    let tip = restored.tip;
    if in_file(shelf.name(), shelf.has_tip(&tip))? {
        return Ok((shelf, Some(tip)));
    }
    let continues = match restored.has(disk, &kept, &shelf.tip()) {
        // An administrator has removed or changed the orphan.
        Err(DiskError::Missing { .. } | DiskError::Short { .. }) => return Ok((shelf, None)),
        continues => continues?,
    };
    if continues {
        restored.copy(disk, &kept, shelf.tip().offset, &*shelf.file())?;
    } else if shelf.is_empty_placeholder() {
        let unfinished = format!("{}.new", kept.file);
        restored.copy(disk, &kept, 0, &*disk.create(&unfinished)?)?;
        synced::reset_to_zero(disk)?;
        disk.rename(&unfinished, &kept.file)?;
        disk.sync_dir()?;
        disk.set_link(CURRENT, &kept.file)?;
        disk.sync_dir()?;
    } else {
        // A master has sent another history in the meantime, and will send the rest.
        return Ok((shelf, None));
    }
    drop(shelf);
    slog::warn!(log, "the damaged file is reconstructed, with all its data; the damaged bytes stay in orphans/";
        "tip" => %tip, "blocks" => restored.blocks.len());
    Ok((open()?, Some(tip)))
}

/// Removes the saved reconstruction, which was used or is useless. This is durable with the next sync of the directory.
pub(super) fn remove_saved_reconstruction(disk: &dyn Disk) -> Result<(), DiskError> {
    if disk.exists(RESTORED)? {
        disk.remove(RESTORED)?;
    }
    Ok(())
}
