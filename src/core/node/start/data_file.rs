//! Opens the current file at the start, or begins with a blank one if it is gone or damaged.

use std::sync::Arc;

use super::{StartError, in_file, links};
use crate::shelf::damage::unwritten::has_unwritten_sector;
use crate::shelf::{self, IncrementalSha1, OpenedShelf, Shelf, ShelfError};
use crate::storage::loss::{self, LossBound};
use crate::storage::set_aside::{self, SetAsideFile, SetAsidePiece};
use crate::storage::task::{CURRENT, FIRST, RECOVERING, generation_of};
use crate::storage::{Disk, DiskError, DiskFile, promise, synced};
use crate::types::{Epoch, Generation, Now, Seq, Tip};

/// The blank file that is current while the data is fetched from other nodes.
const BLANK: &str = "g00000001-blank.durus";
/// The name of the blank file if `BLANK` itself is damaged.
const SECOND_BLANK_FILE_NAME: &str = "g00000001-blank-again.durus";

/// Whether the link points to this file, and the file ends at its tip.
pub(super) fn is_linked_and_unchanged(disk: &dyn Disk, shelf: &Shelf) -> Result<bool, StartError> {
    let name = shelf.name();
    Ok(disk.read_link(CURRENT)?.as_deref() == Some(name)
        && disk.exists(name)?
        && disk.open(name)?.len()? == shelf.tip().offset)
}

/// For a directory that was never used: makes the first file current if it exists. This needs no proof (`links`).
pub(super) fn link_imported_file(disk: &dyn Disk) -> Result<(), DiskError> {
    let is_unlinked = disk.read_link(CURRENT)?.is_none() && !disk.exists(CURRENT)?;
    if is_unlinked && disk.exists(FIRST)? { link_first_generation_file(disk) } else { Ok(()) }
}

fn link_first_generation_file(disk: &dyn Disk) -> Result<(), DiskError> {
    // The file may be from a process that was killed before it had synced the directory. So its name must be durable
    // before the link that points to it.
    disk.sync_dir()?;
    disk.set_link(CURRENT, FIRST)?;
    disk.sync_dir()
}

/// Opens and verifies the current file, and cuts off an incomplete transaction at its end. Creates a file if the
/// directory is empty.
pub(super) fn open_current_file(
    disk: &Arc<dyn Disk>,
    promised: Epoch,
    log: &slog::Logger,
    now: Now,
    others: bool,
    was_used: bool,
    hashing: Box<dyn IncrementalSha1>,
) -> Result<Shelf, StartError> {
    let link = match disk.read_link(CURRENT)? {
        None => links::recreate_current_link(&**disk, promised, log)?,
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
        return replace_with_blank_file(&**disk, promised, None, now);
    }
    if link.is_none() {
        if !disk.exists(FIRST)? {
            slog::info!(log, "the data directory is empty: creating an empty database"; "file" => FIRST);
            in_file(FIRST, Shelf::create(&**disk, FIRST))?;
        }
        link_first_generation_file(&**disk)?;
    }
    let name = link.unwrap_or_else(|| FIRST.to_string());
    finish_orphaning_damaged_file(&**disk, &name)?;
    let opened = match Shelf::open_proved_by(&**disk, &name, hashing) {
        Err(error) if promised > Epoch(0) => Err(explain_lost_seal(&**disk, &name, error)?),
        opened => opened,
    };
    if let Err(damage @ (ShelfError::Corrupt { .. } | ShelfError::NotShelf { .. })) = &opened
        && others
        && (promised > Epoch(0) || was_used && !matches!(promise::read(&**disk), Ok(Some(_))))
    {
        // This node has taken part in the cluster, or has lost the promise that would show it.
        // So the others have the file.
        if let Some(shelf) = open_with_damaged_base(&**disk, &name, log)? {
            return Ok(shelf);
        }
        let blocks = describe_bad_blocks(&**disk, &name);
        slog::crit!(log, "the file's base is damaged: it is kept aside, and fetched from the others; until then this \
            node neither votes nor acknowledges"; "damage" => %damage, "bad_blocks" => blocks);
        return replace_with_blank_file(&**disk, promised, Some(&name), now);
    }
    let (opened, damage) = in_file(&name, opened)?;
    cut_unverified_end(&**disk, opened, damage, promised, others, now, log)
}

/// A file that has lost its seal can look like a plain or new Durus file. But it is damaged, and must not be adopted.
fn explain_lost_seal(
    disk: &dyn Disk,
    name: &str,
    error: ShelfError,
) -> Result<ShelfError, DiskError> {
    if !matches!(
        error,
        ShelfError::NotShelf { .. } | ShelfError::Plain { .. } | ShelfError::Torn { .. }
    ) {
        return Ok(error);
    }
    let len = disk.open(name)?.len()?;
    let Some(noted) = synced::read(disk)?.filter(|noted| noted.offset > len) else {
        return Ok(error);
    };
    let why = format!("the file was truncated, and had at least {} bytes", noted.offset);
    Ok(ShelfError::Corrupt { name: name.to_owned(), offset: len, seq: Seq(0), why })
}

/// Keeps aside what follows the verified part of the file, records a loss if that was damage, and cuts it off.
fn cut_unverified_end(
    disk: &dyn Disk,
    OpenedShelf { shelf, torn }: OpenedShelf,
    damage: Option<ShelfError>,
    promised: Epoch,
    others: bool,
    now: Now,
    log: &slog::Logger,
) -> Result<Shelf, StartError> {
    let name = shelf.name().to_owned();
    let generation = shelf.generation();
    let tip = shelf.tip();
    let file = shelf.file();
    let noted = synced::recorded_offset(disk, generation)?;
    let is_hole = is_hole_in_unsynced_data(disk, &shelf, damage.as_ref(), others, log)?;
    // After a power failure the note can be a second behind, so the hole may be damage in an acknowledged commit. A
    // member records it as a loss until the other voters settle that. A single node has nobody to ask.
    let damage = find_damage_at_file_end(&shelf, damage, noted, others)?;
    let damage = damage.filter(|_| (others || !is_hole) && !mutant!(CorruptionCutAsTorn));
    let is_damaged = !is_hole && (damage.is_some() || tip.offset < noted);
    let what = if is_damaged { "damaged" } else { "torn" };
    let keep_as = format!("orphans/{name}-{what}-at-{}-{}", tip.offset, now.wall_us);
    if let Some(torn) = &torn {
        in_file(&name, Shelf::save_torn_tail(disk, &name, torn, &keep_as))?;
    }
    if let Some(damage) = &damage {
        if is_hole {
            slog::warn!(log, "the incomplete end is kept aside; this node counts again when a master has confirmed \
                its file, or all voters have reported theirs"; "proved" => %tip, "kept_as" => &keep_as);
        } else {
            slog::crit!(log, "the file is damaged: what is proved of it is used, the rest is kept aside; this node \
                neither votes nor acknowledges until it has everything again"; "damage" => %damage,
                "proved" => %tip, "bad_blocks" => describe_bad_blocks(disk, &name));
        }
        // The loss is noted before the cut. Otherwise a crash after the cut would leave a node that looks undamaged.
        let len = file.len()?;
        let (end, bound) = loss_upper_bounds(&name, &*file, len, noted)?;
        let loss = LossBound { epoch: promised, generation, end, bound, is_torn: is_hole };
        let piece = torn.as_ref().map(|_| SetAsidePiece { offset: tip.offset, name: keep_as });
        let found = DamagedFileAtStart { name: &name, generation, len, synced_offset: noted };
        write_loss_record(disk, loss, &found, piece)?;
    } else if tip.offset < noted {
        let ends = match torn {
            Some(_) => "ends inside its last transaction: cut there, the piece is kept",
            None => "ends with an earlier transaction",
        };
        slog::warn!(log, "the file has lost bytes that were synced, and {}", ends;
            "synced_bytes" => noted, "proved" => %tip, "kept_as" => torn.as_ref().map(|_| &keep_as));
    } else if let Some(torn) = &torn {
        slog::warn!(log, "the file ends inside its last transaction: cut there, the piece is kept";
            "offset" => torn.offset, "bytes" => torn.len, "kept_as" => &keep_as);
    }
    let Some(torn) = torn else { return Ok(shelf) };
    file.truncate(torn.offset)?;
    file.sync()?;
    drop((shelf, file));
    let OpenedShelf { shelf, torn } = in_file(&name, Shelf::open(disk, &name))?;
    match torn {
        None => Ok(shelf),
        Some(torn) => Err(StartError::Setup(format!("{name} is torn again at {}", torn.offset))),
    }
}

/// Whether an unfinished write explains what the scan has `found`, and nothing from there on is noted as synced.
fn is_hole_in_unsynced_data(
    disk: &dyn Disk,
    shelf: &Shelf,
    found: Option<&ShelfError>,
    others: bool,
    log: &slog::Logger,
) -> Result<bool, DiskError> {
    let Some(ShelfError::Corrupt { offset, why, .. }) = found else { return Ok(false) };
    let tip = shelf.tip();
    let is_noted = tip.offset < synced::recorded_offset(disk, shelf.generation())?
        && !mutant!(NotedHoleTakenAsTorn);
    // The election relies on a member's record, so a missing one proves nothing.
    let lacks_record = others && synced::read(disk)?.is_none();
    if is_noted || lacks_record || !has_unwritten_sector(&*shelf.file(), &tip)? {
        return Ok(false);
    }
    slog::warn!(log, "the end of the file is not recorded as synced, and a part of it never reached the disk, as after \
        a power failure"; "offset" => offset, "what" => why);
    Ok(true)
}

/// Returns the damage after the verified part of the file, if it may affect acknowledged transactions. `found` is what
/// the scan has reported, and the file was noted as synced up to `noted`.
fn find_damage_at_file_end(
    shelf: &Shelf,
    found: Option<ShelfError>,
    noted: u64,
    others: bool,
) -> Result<Option<ShelfError>, StartError> {
    let tip = shelf.tip();
    let file = shelf.file();
    // Data that was synced is missing, even if the rest looks as if an append was interrupted. If the file is too
    // short, a single node has no source to fetch it from, and an administrator may have put an older copy there.
    if found.is_none() && tip.offset < noted && (others || file.len()? >= noted) {
        let why = format!("{noted} bytes were on the disk, and not all of them are there");
        let name = shelf.name().to_owned();
        return Ok(Some(ShelfError::Corrupt { name, offset: tip.offset, seq: tip.seq, why }));
    }
    Ok(found)
}

struct DamagedFileAtStart<'a> {
    name: &'a str,
    generation: Generation,
    len: u64,
    synced_offset: u64,
}

/// Records durably that data was lost, and where the damaged part of the file is kept.
fn write_loss_record(
    disk: &dyn Disk,
    loss: LossBound,
    found: &DamagedFileAtStart<'_>,
    piece: Option<SetAsidePiece>,
) -> Result<(), DiskError> {
    let Some(piece) = piece else { return loss::write(disk, loss) };
    let mut kept = set_aside::read(disk)?.unwrap_or(SetAsideFile {
        generation: found.generation,
        epoch: loss.epoch,
        end: found.len,
        synced: found.synced_offset,
        is_all: found.len >= found.synced_offset && !disk.exists(RECOVERING)?,
        file: found.name.to_owned(),
        pieces: Vec::new(),
    });
    if kept.file == found.name && !kept.pieces.contains(&piece) {
        kept.pieces.push(piece);
    }
    loss::write_with(disk, loss, &kept)
}

/// The orphan name that an interrupted start has recorded for this whole file, if the file was not yet renamed to it.
fn pending_orphan_name(disk: &dyn Disk, name: &str) -> Result<Option<String>, DiskError> {
    let Some(SetAsideFile { file, mut pieces, end, .. }) = set_aside::read(disk)? else {
        return Ok(None);
    };
    let first = pieces.swap_remove(0);
    let is_whole_file = file == name && first.offset == 0 && disk.open(name)?.len()? == end;
    Ok((is_whole_file && !disk.exists(&first.name)?).then_some(first.name))
}

/// Puts a damaged file aside, if a start was interrupted after it had made the blank file current.
fn finish_orphaning_damaged_file(disk: &dyn Disk, current: &str) -> Result<(), DiskError> {
    if let Some(SetAsideFile { file, .. }) = set_aside::read(disk)?
        && file != current
        && disk.exists(&file)?
        && let Some(keep_as) = pending_orphan_name(disk, &file)?
    {
        disk.rename(&file, &keep_as)?;
        disk.sync_dir()?;
    }
    Ok(())
}

/// For a damaged file of `end` bytes: how long it was, and the greatest position that this node can have acknowledged.
/// Both are unknown if the file is shorter than it was noted to be.
fn loss_upper_bounds(
    name: &str,
    file: &dyn DiskFile,
    end: u64,
    noted: u64,
) -> Result<(u64, Option<Tip>), StartError> {
    if end < noted { Ok((u64::MAX, None)) } else { Ok((end, in_file(name, shelf::end_tip(file))?)) }
}

/// Opens the file if only blocks of its base are damaged, and it is known which. They are repaired while the node runs.
fn open_with_damaged_base(
    disk: &dyn Disk,
    name: &str,
    log: &slog::Logger,
) -> Result<Option<Shelf>, StartError> {
    let Some(shelf) = in_file(name, Shelf::open_with_bad_base(disk, name))? else {
        return Ok(None);
    };
    // Only what was verified is written again, and nothing may be missing at the end.
    let noted = synced::recorded_offset(disk, shelf.generation())?;
    if noted < shelf.base_end() || noted > shelf.tip().offset {
        return Ok(None);
    }
    slog::warn!(log, "the file's base is damaged, and what comes after it is whole: the damaged blocks are repaired \
        from the other nodes, and requests that need them wait"; "file" => name, "proved" => %shelf.tip());
    Ok(Some(shelf))
}

fn describe_bad_blocks(disk: &dyn Disk, name: &str) -> String {
    match disk.open(name).and_then(|file| file.bad_blocks()) {
        Ok(Some(bad)) => bad.to_string(),
        Ok(None) => "the file has no table of checksums".into(),
        Err(error) => error.to_string(),
    }
}

/// Begins with a blank file. All data is fetched from the other nodes.
fn replace_with_blank_file(
    disk: &dyn Disk,
    promised: Epoch,
    damaged: Option<&str>,
    now: Now,
) -> Result<Shelf, StartError> {
    // The generation of the lost file is not known. Of a missing file, not even the length is known.
    let unknown = LossBound::unknown(promised);
    let mut keep_as = None;
    if let Some(name) = damaged {
        // An imported file has the name of the first generation, whatever its generation is.
        let noted = synced::read(disk)?.map(|note| note.generation).filter(|noted| noted.0 > 0);
        let named = if name == FIRST { None } else { generation_of(name) };
        let generation = named.or(noted).unwrap_or(Generation(1));
        let file = disk.open(name)?;
        let len = file.len()?;
        let noted = synced::recorded_offset(disk, generation)?;
        let (end, bound) = loss_upper_bounds(name, &*file, len, noted)?;
        let fresh = || format!("orphans/{name}-damaged-{}", now.wall_us);
        keep_as = Some(pending_orphan_name(disk, name)?.unwrap_or_else(fresh));
        let piece = keep_as.clone().map(|name| SetAsidePiece { offset: 0, name });
        let found = DamagedFileAtStart { name, generation, len, synced_offset: noted };
        write_loss_record(disk, LossBound { end, bound, ..unknown }, &found, piece)?;
    } else {
        loss::write(disk, unknown)?;
    }
    if disk.exists(synced::SYNCED)? {
        synced::reset_to_zero(disk)?;
    }
    // The link must never point to a missing file. So the damaged file keeps its name until the link points to another
    // one.
    let blank = if damaged == Some(BLANK) { SECOND_BLANK_FILE_NAME } else { BLANK };
    if disk.exists(blank)? {
        disk.remove(blank)?;
    }
    let shelf = in_file(blank, Shelf::create(disk, blank))?;
    disk.set_link(CURRENT, blank)?;
    disk.sync_dir()?;
    if let Some((damaged, keep_as)) = damaged.zip(keep_as) {
        disk.rename(damaged, &keep_as)?;
        disk.sync_dir()?;
    }
    Ok(shelf)
}

#[cfg(test)]
mod tests;
