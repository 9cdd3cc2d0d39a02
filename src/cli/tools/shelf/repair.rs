//! `packmaster shelf repair`: repairs a damaged file that no server uses, with bytes that are verified by hashes.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, bail};
use packmaster_core::admin::render::shell::quoted;
use packmaster_core::next_step;
use packmaster_core::shelf::damage::reconstruct;
use packmaster_core::shelf::damage::reconstruct::MergeOutcome;
use packmaster_core::shelf::{self, Repaired, ShelfError, TornTail};
use packmaster_core::storage::set_aside::SetAsideFile;
use packmaster_core::storage::task::{CURRENT, generation_of};
use packmaster_core::storage::{Disk, DiskFile, set_aside, synced};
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

pub fn repair_damaged_file(args: &Args) -> Result<()> {
    let (dir, name) = split_dir_and_name(&args.file)?;
    let path = args.file.display();
    let disk = PosixDisk::new(dir);
    let is_of_node = disk.read_link(CURRENT)?.is_some();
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
    let current = disk.read_link(CURRENT)?;
    let is_current = name == CURRENT || current.as_deref() == Some(name);
    if is_current
        && let Some(kept) = set_aside::read(&disk)?.filter(|kept| kept.is_all)
        && let Some(copy) = &copy
    {
        return reconstruct_set_aside_file(&disk, &kept, copy, &path.to_string());
    }
    let repair = if is_of_node { shelf::repair_keeping_torn_tail } else { shelf::repair };
    let repaired = repair(&disk, name, copy.as_ref());
    if let Some(current) = current.filter(|_| is_current) {
        check_not_truncated(&disk, &current, &path.to_string())?;
    }
    let Repaired { written, cut, kept } = repaired.map_err(|error| match (&error, &args.from) {
        (ShelfError::Corrupt { .. }, None) => anyhow!("{error}\n{}", advice_without_copy(&path.to_string())),
        (ShelfError::Corrupt { .. }, Some(copy)) => anyhow!(
            "{error}\n{} has no bytes that match the hashes at that offset: try another copy. Without a copy, \
             `packmaster shelf salvage` lists what is lost",
            copy.display()
        ),
        _ => error.into(),
    })?;
    if written.is_empty() && cut.is_none() {
        outln!("{path}: there is nothing to repair");
        return Ok(());
    }
    for range in &written {
        outln!("{path}: repaired {} bytes at offset {}", range.end - range.start, range.start);
    }
    if let Some(TornTail { offset, len }) = cut {
        outln!("{path}: cut off an incomplete transaction of {len} bytes at offset {offset}");
    }
    outln!("{path}: the file is intact now; the old bytes are kept in: {}", kept.join(" "));
    Ok(())
}

/// Fails if a node's current file is shorter than the node has synced. Its hashes cannot show that.
fn check_not_truncated(disk: &dyn Disk, name: &str, path: &str) -> Result<()> {
    let Some(generation) = generation_of(name) else { return Ok(()) };
    let synced_bytes = synced::recorded_offset(disk, generation)?;
    let len = disk.open(name)?.len()?;
    if len < synced_bytes {
        bail!(
            "{path} was truncated: it has {len} of at least {synced_bytes} bytes, and this command does not add the \
             missing commits. If another node has them, start this node. Otherwise keep a copy of the file, and \
             overwrite the file with a longer backup that was made since the last pack. A single node that starts \
             now may continue WITHOUT those commits"
        );
    }
    Ok(())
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
