//! Recreates the link to the current file if it is missing.
//!
//! The file of every generation is a complete database, and only the link says which one is current. An older file,
//! which is kept for nodes that are behind, is missing what was acknowledged since. So the link is only recreated if
//! there is proof:
//!
//! * The directory was copied with its links followed. Then the file in the place of the link is equal to one of the
//!   generations' files, byte by byte, and that one is current.
//! * There is only one generation's file. It is undamaged, this node has noted that it was synced while it was current,
//!   and it has a transaction of the promised epoch. Another file can only have become current in a later epoch, which
//!   this node would have promised before.
//!
//! Without proof, the data is fetched from the other nodes, as if it was lost.

use slog::Logger;

use crate::node::start::StartError;
use crate::shelf::Shelf;
use crate::storage::task::{CURRENT, generation_of};
use crate::storage::{Disk, DiskFile, synced};
use crate::types::Epoch;

const COMPARE_CHUNK_BYTES: usize = 1 << 20;

/// Finds the file that the link pointed to, and recreates the link durably. None if it is not certain which file that
/// was.
pub(super) fn recreate_current_link(
    disk: &dyn Disk,
    promised: Epoch,
    log: &Logger,
) -> Result<Option<String>, StartError> {
    let names: Vec<String> =
        disk.list()?.into_iter().filter(|name| generation_of(name).is_some()).collect();
    let copied = disk.exists(CURRENT)?;
    let found = if copied {
        find_copy_of_current(disk, &names)?
    } else {
        sole_provably_current_file(disk, &names, promised)?
    };
    let name = match found {
        Some(name) => name,
        None if copied => return Err(StartError::Copied(unused_name_for_current(disk, &names))),
        None => return Ok(None),
    };
    slog::warn!(log, "the link to the current file was missing; it was created again, since its target is certain";
        "link" => CURRENT, "file" => &name);
    disk.set_link(CURRENT, &name)?;
    disk.sync_dir()?;
    Ok(Some(name))
}

fn find_copy_of_current(disk: &dyn Disk, names: &[String]) -> Result<Option<String>, StartError> {
    let current = disk.open(CURRENT)?;
    for name in names {
        let file = disk.open(name)?;
        if have_equal_content(&*current, &*file)? {
            // The file may be in the page cache only.
            file.sync()?;
            return Ok(Some(name.clone()));
        }
    }
    Ok(None)
}

fn have_equal_content(a: &dyn DiskFile, b: &dyn DiskFile) -> Result<bool, StartError> {
    let len = a.len()?;
    if len != b.len()? {
        return Ok(false);
    }
    let mut left = vec![0; COMPARE_CHUNK_BYTES];
    let mut right = vec![0; COMPARE_CHUNK_BYTES];
    for at in (0..len).step_by(COMPARE_CHUNK_BYTES) {
        let piece = COMPARE_CHUNK_BYTES.min((len - at) as usize);
        a.read_at(at, &mut left[..piece])?;
        b.read_at(at, &mut right[..piece])?;
        if left[..piece] != right[..piece] {
            return Ok(false);
        }
    }
    Ok(true)
}

fn sole_provably_current_file(
    disk: &dyn Disk,
    names: &[String],
    promised: Epoch,
) -> Result<Option<String>, StartError> {
    let [name] = names else { return Ok(None) };
    // A damaged file proves nothing.
    let Ok(opened) = Shelf::open(disk, name) else { return Ok(None) };
    let tip = opened.shelf.tip();
    let noted = synced::recorded_offset(disk, opened.shelf.generation())?;
    let proved = tip.epoch == promised && noted > 0 && noted <= tip.offset;
    Ok(proved.then(|| name.clone()))
}

/// An unused name for the plain file that is in the place of the link.
fn unused_name_for_current(disk: &dyn Disk, names: &[String]) -> String {
    let generation = Shelf::open(disk, CURRENT).map_or(1, |opened| opened.shelf.generation().0);
    let plain = format!("g{generation:08}.durus");
    if names.contains(&plain) { format!("g{generation:08}-copied.durus") } else { plain }
}
