//! Opens the current file at the start, or begins with a blank one if it is gone or damaged.

use std::sync::Arc;

use super::{StartError, at, links};
use crate::mutants::{self, Mutant};
use crate::node::core::local_file::FIRST;
use crate::shelf::{self, Hashing, Opened, Shelf, ShelfError};
use crate::storage::loss::{self, LossBound};
use crate::storage::synced;
use crate::storage::task::{CURRENT, generation_of};
use crate::storage::{Disk, DiskFile};
use crate::types::{Epoch, Generation, Now, Tip};

/// The blank file that is current while the data is fetched from other nodes.
const BLANK: &str = "g00000001-blank.durus";
/// The same if that file is damaged itself.
const BLANK_AGAIN: &str = "g00000001-blank-again.durus";

/// Whether the link points to this file, and the file ends at its tip.
pub(super) fn is_current(disk: &dyn Disk, shelf: &Shelf) -> Result<bool, StartError> {
    let name = shelf.name();
    Ok(disk.read_link(CURRENT)?.as_deref() == Some(name)
        && disk.exists(name)?
        && disk.open(name)?.len()? == shelf.tip().offset)
}

/// Opens and verifies the current file, and cuts off an incomplete transaction at its end. Creates a file if the
/// directory is empty.
pub(super) fn open_current(
    disk: &Arc<dyn Disk>,
    promised: Epoch,
    log: &slog::Logger,
    now: Now,
    others: bool,
    was_used: bool,
    hashing: Box<dyn Hashing>,
) -> Result<Shelf, StartError> {
    let link = match disk.read_link(CURRENT)? {
        None => links::find(&**disk, promised, log)?,
        link => link,
    };
    let is_there = link.as_ref().map_or(Ok(false), |name| disk.exists(name))?;
    if was_used && !is_there {
        let what = link.unwrap_or_else(|| format!("the link {CURRENT}"));
        if !others {
            return Err(StartError::DataLost(what));
        }
        slog::crit!(log, "the data file is gone: it is fetched from the others; until then this node neither votes nor \
            acknowledges"; "missing" => what);
        return begin_anew(&**disk, promised, None, now);
    }
    let name = match link {
        Some(name) => name,
        None => {
            if !disk.exists(FIRST)? {
                slog::info!(log, "the data directory is empty: creating an empty database"; "file" => FIRST);
                at(FIRST, Shelf::create(&**disk, FIRST))?;
            }
            // The file may be from a process that was killed before it had synced the directory. So its name must be
            // durable before the link that points to it.
            disk.sync_dir()?;
            disk.set_link(CURRENT, FIRST)?;
            disk.sync_dir()?;
            FIRST.to_string()
        }
    };
    let opened = Shelf::open_proved_by(&**disk, &name, hashing);
    if let Err(damage @ (ShelfError::Corrupt { .. } | ShelfError::NotShelf { .. })) = &opened
        && others
        && promised > Epoch(0)
    {
        // This node has taken part in the cluster, so the others have the file.
        if let Some(shelf) = open_with_bad_base(&**disk, &name, log)? {
            return Ok(shelf);
        }
        let blocks = bad_blocks(&**disk, &name);
        slog::crit!(log, "the file's base is damaged: it is kept aside, and fetched from the others; until then this \
            node neither votes nor acknowledges"; "damage" => %damage, "bad_blocks" => blocks);
        return begin_anew(&**disk, promised, Some(&name), now);
    }
    let (Opened { shelf, torn }, mut damage) = at(&name, opened)?;
    let noted = synced::noted(&**disk, shelf.generation())?;
    let has_noted = shelf.tip().offset >= noted;
    if let Some(ShelfError::Corrupt { offset, why, .. }) = &damage
        && !others
        && has_noted
    {
        slog::warn!(log, "the end of the file was never synced, and is damaged after a power failure; nothing of it was \
            acknowledged"; "offset" => offset, "what" => why);
        damage = None;
    }
    // Data that was synced is missing, even if the rest looks as if an append was interrupted. A node alone cannot
    // fetch it from anywhere: it logs what it cuts off, and continues. (An administrator may also have restored an
    // older copy of the file.)
    if damage.is_none() && !has_noted && others {
        let why = format!("{noted} bytes were on the disk, and not all of them are there");
        let (name, offset, seq) = (name.clone(), shelf.tip().offset, shelf.tip().seq);
        damage = Some(ShelfError::Corrupt { name, offset, seq, why });
    }
    if let Some(damage) = damage.as_ref().filter(|_| !mutants::broken(Mutant::CorruptionCutAsTorn))
    {
        let blocks = bad_blocks(&**disk, &name);
        slog::crit!(log, "the file is damaged: what is proved of it is used, the rest is kept aside; this node neither \
            votes nor acknowledges until it has fetched everything again"; "damage" => %damage,
            "proved" => %shelf.tip(), "bad_blocks" => blocks);
        // The loss is noted before the cut. Otherwise a crash after the cut would leave a node that looks undamaged.
        let end = torn.as_ref().map_or(shelf.tip().offset, |torn| torn.offset + torn.len);
        let generation = shelf.generation();
        let (end, bound) = how_far(&name, &*shelf.file(), end, noted)?;
        loss::write(&**disk, LossBound { epoch: promised, generation, end, bound })?;
    }
    let Some(torn) = torn else { return Ok(shelf) };
    drop(shelf);
    let keep_as = format!("orphans/{name}-torn-at-{}-{}", torn.offset, now.wall_us);
    if damage.is_none() {
        slog::warn!(log, "the file ends inside its last transaction: cut there, the piece is kept";
            "offset" => torn.offset, "bytes" => torn.len, "kept_as" => &keep_as);
    }
    at(&name, Shelf::cut_torn(&**disk, &name, &torn, &keep_as))?;
    let Opened { shelf, torn } = at(&name, Shelf::open(&**disk, &name))?;
    match torn {
        None => Ok(shelf),
        Some(torn) => Err(StartError::Setup(format!("{name} is torn again at {}", torn.offset))),
    }
}

/// For a damaged file of `end` bytes: how long it was, and the greatest position that this node can have acknowledged.
/// Both are unknown if the file is shorter than it was noted to be.
fn how_far(
    name: &str,
    file: &dyn DiskFile,
    end: u64,
    noted: u64,
) -> Result<(u64, Option<Tip>), StartError> {
    match end < noted {
        true => Ok((u64::MAX, None)),
        false => Ok((end, at(name, shelf::end_tip(file))?)),
    }
}

/// Opens the file if only blocks of its base are damaged, and it is known which. They are repaired while the node runs.
fn open_with_bad_base(
    disk: &dyn Disk,
    name: &str,
    log: &slog::Logger,
) -> Result<Option<Shelf>, StartError> {
    let Some(shelf) = at(name, Shelf::open_with_bad_base(disk, name))? else { return Ok(None) };
    // Only what was verified is written again, and nothing may be missing at the end.
    let noted = synced::noted(disk, shelf.generation())?;
    if noted < shelf.base_end() || noted > shelf.tip().offset {
        return Ok(None);
    }
    slog::warn!(log, "the file's base is damaged, and what comes after it is whole: the damaged blocks are repaired from the \
        other nodes, and requests that need them wait"; "file" => name, "proved" => %shelf.tip());
    Ok(Some(shelf))
}

/// Which blocks do not match the file's table of checksums, for the log.
fn bad_blocks(disk: &dyn Disk, name: &str) -> String {
    match disk.open(name).and_then(|file| file.bad_blocks()) {
        Ok(Some(bad)) => bad.to_string(),
        Ok(None) => "the file has no table of checksums".into(),
        Err(error) => error.to_string(),
    }
}

/// Begins with a blank file. All data is fetched from the other nodes.
fn begin_anew(
    disk: &dyn Disk,
    promised: Epoch,
    damaged: Option<&str>,
    now: Now,
) -> Result<Shelf, StartError> {
    // The generation of the lost file is not known either, so within this epoch no later generation makes up for the
    // loss. Of a missing file, not even the length is known.
    let (end, bound) = match damaged {
        None => (u64::MAX, None),
        Some(name) => {
            let file = disk.open(name)?;
            let noted = match generation_of(name) {
                Some(generation) => synced::noted(disk, generation)?,
                None => 0,
            };
            how_far(name, &*file, file.len()?, noted)?
        }
    };
    loss::write(disk, LossBound { epoch: promised, generation: Generation(u64::MAX), end, bound })?;
    if disk.exists(synced::SYNCED)? {
        synced::forget(disk)?;
    }
    // The link must never point to a missing file. So the damaged file keeps its name until the link points to another
    // one.
    let blank = if damaged == Some(BLANK) { BLANK_AGAIN } else { BLANK };
    if disk.exists(blank)? {
        disk.remove(blank)?;
    }
    let shelf = at(blank, Shelf::create(disk, blank))?;
    disk.set_link(CURRENT, blank)?;
    disk.sync_dir()?;
    if let Some(damaged) = damaged {
        disk.rename(damaged, &format!("orphans/{damaged}-damaged-{}", now.wall_us))?;
        disk.sync_dir()?;
    }
    Ok(shelf)
}
