//! `packmaster shelf repair`: repairs a damaged file that no server uses, with bytes that are verified by hashes.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, bail};
use packmaster_core::admin::render::shell::quoted;
use packmaster_core::datadir::rescue;
use packmaster_core::next_step;
use packmaster_core::shelf::damage::reconstruct;
use packmaster_core::shelf::damage::reconstruct::MergeOutcome;
use packmaster_core::shelf::damage::truncated::{self, KnownFile};
use packmaster_core::shelf::{self, Repaired, ShelfError, TornTail};
use packmaster_core::storage::block_repair::read_unchecked;
use packmaster_core::storage::set_aside::SetAsideFile;
use packmaster_core::storage::synced::{self, SyncedPosition};
use packmaster_core::storage::task::{CURRENT, FIRST, generation_of};
use packmaster_core::storage::{CHECK_BLOCK, Disk, DiskFile, loss, lost_end, promise, set_aside};
use packmaster_core::types::Chain;
use packmaster_proto::control::LostEnd;
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::outln;

use crate::tools::{open_read_only, split_dir_and_name};

#[derive(Debug, clap::Args)]
pub struct Args {
    pub file: PathBuf,
    /// Another copy of this file, which may be damaged elsewhere: from a node, a replica or a backup
    #[arg(long, value_name = "COPY")]
    pub from: Option<PathBuf>,
}

/// Returns whether the file was changed.
pub fn repair_damaged_file(args: &Args) -> Result<bool> {
    let (dir, name) = split_dir_and_name(&args.file)?;
    let path = args.file.display();
    let disk = PosixDisk::new(dir);
    let current = disk.read_link(CURRENT)?;
    let is_of_node = current.is_some();
    let disk = if is_of_node { disk.private() } else { disk.for_copies() };
    if is_of_node && args.from.is_none() {
        // A file that this user may not read need not be damaged.
        open_read_only(&args.file)?;
        bail!(
            "{path} is in the data directory of a node. Start the node: it repairs the file from the other nodes. If \
             all nodes have the same damage, stop this node, and add --from BACKUP. Without a backup: packmaster ctl \
             salvage"
        );
    }
    let _lock = is_of_node.then(|| disk.lock()).transpose().context("stop the node first")?;
    let copy = args.from.as_deref().map(open_read_only).transpose()?;
    let is_current = current.is_some_and(|current| name == CURRENT || name == current);
    if is_current
        && let Some(kept) = set_aside::read(&disk)?.filter(|kept| kept.is_all)
        && let Some(copy) = &copy
    {
        return reconstruct_set_aside_file(&disk, &kept, copy, &path.to_string()).map(|()| true);
    }
    let is_changed = match &copy {
        Some(copy) if is_current => repair_current_file(&disk, name, copy, args)?,
        copy if is_of_node => {
            print_repairs(shelf::repair_keeping_torn_tail(&disk, name, copy.as_ref()), args)?
        }
        copy => print_repairs(shelf::repair(&disk, name, copy.as_ref()), args)?,
    };
    if is_changed {
        outln!("{path}: the file is intact now");
    } else {
        outln!("{path}: there is nothing to repair");
    }
    Ok(is_changed)
}

/// Repairs a node's current file, and appends the end that it has lost. Returns whether the file was changed.
fn repair_current_file(
    disk: &dyn Disk,
    name: &str,
    copy: &Arc<dyn DiskFile>,
    args: &Args,
) -> Result<bool> {
    let path = args.file.display();
    let file = disk.open(name)?;
    let known = read_known_file(disk)?;
    let appended = truncated::append_lost_end(&*file, &known, copy)?;
    if let Some(end) = appended {
        outln!("{path}: appended its lost end, up to seq {}", end.seq);
    }
    let repaired = print_repairs(shelf::repair_keeping_torn_tail(disk, name, Some(copy)), args);
    let len = file.len()?;
    let Some(synced_bytes) = known.synced_bytes else {
        repaired?;
        bail!(
            "the node has already started without the end of its file, so it is unknown whether {path} is complete. \
             Start the node: it fetches the rest from the master. If no master is elected, the cluster can continue \
             with the longest file: see \"Most disks are lost\" in guides/trouble.md"
        );
    };
    if len < synced_bytes {
        let problem = format!(
            "{path} was truncated, and still has only {len} of at least {synced_bytes} bytes. Try a newer backup of \
             this database"
        );
        repaired.with_context(|| format!("{problem}, made since the last pack"))?;
        bail!(
            "{problem}. If there is none, start the node: it fetches the rest from other nodes, but a single node \
             takes no commits until it is restored, or the loss is accepted"
        );
    }
    let is_changed = repaired? || appended.is_some();
    if !is_changed && has_continued_without(disk, &*file, &**copy)? {
        let backup = quoted(&args.from.clone().unwrap_or_default().to_string_lossy());
        let restore = format!("restore --from {backup} --dry-run");
        bail!(
            "the node has already continued without the lost end of {path}, so that end cannot be appended\n{}",
            next_step::ctl(restore, "Start the node. Then this shows what a restore would change")
        );
    }
    if !is_changed && synced_bytes == 0 && copy.len()? > len {
        bail!(
            "{path} may have been truncated: the copy is longer, and the node has no record of its file's length. \
             Nothing was appended, because nothing proves that the copy continues this file. Try another backup of \
             this database, made since the last pack"
        );
    }
    Ok(is_changed)
}

fn read_known_file(disk: &dyn Disk) -> Result<KnownFile> {
    let name = disk.read_link(CURRENT)?.unwrap_or_default();
    // An imported file has the name of the first generation, whatever its generation is.
    let is_about_file =
        |noted: &SyncedPosition| name == FIRST || generation_of(&name) == Some(noted.generation);
    let noted = synced::read(disk)?.filter(is_about_file);
    let generation = noted.map(|noted| noted.generation).or(generation_of(&name));
    let state = rescue::last_state(disk, "")?;
    let promised = promise::read_without_syncing(disk)?.unwrap_or_default();
    let is_length_lost = loss::read(disk, promised)?.is_some_and(|loss| loss.end == u64::MAX);
    Ok(KnownFile {
        base_hash: state
            .and_then(|(state, ..)| Some(state.generation_record(generation?)?.base_hash)),
        synced_bytes: (!is_length_lost).then(|| noted.map_or(0, |noted| noted.offset)),
        promised,
    })
}

/// Whether the copy has an end that the file has lost, and in whose place the node has written other transactions.
fn has_continued_without(
    disk: &dyn Disk,
    file: &dyn DiskFile,
    copy: &dyn DiskFile,
) -> Result<bool> {
    let Some(LostEnd { offset, .. }) = lost_end::read(disk)? else { return Ok(false) };
    let is_equal = |at, len| -> Result<bool> {
        Ok(read_unchecked(file, at, len)? == read_unchecked(copy, at, len)?)
    };
    let common_bytes = file.len()?.min(copy.len()?).saturating_sub(offset).min(CHECK_BLOCK);
    Ok(is_equal(offset.saturating_sub(Chain::LEN as u64), Chain::LEN)?
        && !is_equal(offset, common_bytes as usize)?)
}

/// Prints what a repair has done, or adds advice to its error. Returns whether the file was changed.
fn print_repairs(repaired: Result<Repaired, ShelfError>, args: &Args) -> Result<bool> {
    let path = args.file.display();
    let Repaired { written, cut, kept } = repaired.map_err(|error| match (&error, &args.from) {
        (ShelfError::Corrupt { .. }, None) => anyhow!("{error}\n{}", advice_without_copy(&path.to_string())),
        (ShelfError::Corrupt { .. } | ShelfError::NotShelf { .. }, Some(copy)) => anyhow!(
            "{error}\n{} has no bytes that match the hashes there: try another copy. Without a copy, \
             `packmaster shelf salvage` lists what is lost",
            copy.display()
        ),
        _ => error.into(),
    })?;
    if written.is_empty() && cut.is_none() {
        return Ok(false);
    }
    for adjacent in written.chunk_by(|before, after| before.end == after.start) {
        let bytes: u64 = adjacent.iter().map(|range| range.end - range.start).sum();
        outln!("{path}: repaired {bytes} bytes at offset {}", adjacent[0].start);
    }
    if let Some(TornTail { offset, len }) = cut {
        outln!("{path}: cut off an incomplete transaction of {len} bytes at offset {offset}");
    }
    outln!("{path}: the old bytes are kept in: {}", kept.join(" "));
    Ok(true)
}

/// Uses `copy` to reconstruct the file of a node that found the damage at its start, and set the damaged part aside.
fn reconstruct_set_aside_file(
    disk: &dyn Disk,
    kept: &SetAsideFile,
    copy: &Arc<dyn DiskFile>,
    path: &str,
) -> Result<()> {
    let piece = &kept.pieces[0].name;
    let merged = reconstruct::save_merge_of_copies(disk, kept, std::slice::from_ref(copy));
    let merged = merged.with_context(|| {
        format!("reconstruct {path} with {piece}, where the node has kept its damaged part")
    })?;
    match merged {
        MergeOutcome::Whole(restored) => {
            let seq = restored.tip.seq;
            outln!(
                "{path}: reconstructed up to seq {seq} with {piece}; the node uses the result when it starts"
            );
            Ok(())
        }
        MergeOutcome::Lacks(offset) => bail!(
            "{path} is damaged after offset {offset}, and {} has no bytes that match the hashes there: try another \
             copy. Nothing was changed",
            copy.name()
        ),
    }
}

/// What to do about damage that the file's own hashes cannot repair.
pub(super) fn advice_without_copy(file: &str) -> String {
    let file = quoted(file);
    let why = "If you have a copy from another node, a replica or a backup (a file without a hash chain cannot be \
        repaired: use the copy itself)";
    let repair = next_step::run(format!("packmaster shelf repair {file} --from COPY"), why);
    let why = "Without a copy, this lists what is lost";
    format!("{repair}\n{}", next_step::run(format!("packmaster shelf salvage {file}"), why))
}
