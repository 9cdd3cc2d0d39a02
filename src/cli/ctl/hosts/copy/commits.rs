//! Compares the commits of a directory with those of its copy.
//!
//! Starts and packs make the files differ although nobody has committed. So the original's newest commit is looked for
//! in the copy. Its epoch, seq, time and id identify it, in every generation.

use std::sync::Arc;

use anyhow::Result;
use packmaster_core::replica::seal_of;
use packmaster_core::shelf::{Scan, ScanItem, TxMeta};
use packmaster_core::storage::task::{CURRENT, generation_of};
use packmaster_core::storage::{Disk, DiskFile};
use packmaster_core::types::Chain;
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::enrolment::home::EnrolmentDirectory;

#[derive(Clone)]
struct DataFile {
    file: Arc<dyn DiskFile>,
    generation: u64,
    chain_at_cut: Option<Chain>,
}

/// What one generation's file shows of the history.
struct FileHistory {
    /// The last transaction that has changed objects, or the seal of a restore.
    last_change: Option<TxMeta>,
    /// The chains from that change on, or from the cut of the pack. All of them stand for the same data.
    unchanged: Vec<Chain>,
}

/// False also if packs have removed the proof.
pub(super) fn has_all_of(copy: &EnrolmentDirectory, original: &EnrolmentDirectory) -> Result<bool> {
    let mut newest = FileHistory { last_change: None, unchanged: Vec::new() };
    for file in files_newest_first(original)? {
        let older = read_history(file)?;
        newest.unchanged.extend(older.unchanged);
        newest.last_change = older.last_change;
        if newest.last_change.is_some() {
            break;
        }
    }
    for DataFile { file, chain_at_cut, .. } in files_newest_first(copy)? {
        let mut is_found = chain_at_cut.is_some_and(|chain| newest.unchanged.contains(&chain));
        visit_transactions(file, |meta, chain, _| {
            is_found |= newest.last_change == Some(meta) || newest.unchanged.contains(&chain);
        })?;
        if is_found {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The current file and its predecessors, up to the first one that is missing.
fn files_newest_first(home: &EnrolmentDirectory) -> Result<Vec<DataFile>> {
    let disk = PosixDisk::read_only(home.path());
    let open = |name: &str| -> Result<DataFile> {
        let file = disk.open(name)?;
        // The seal of an imported file may come after plain transactions.
        let seal = seal_of(&file)?.map(|(seal, ..)| seal);
        let chain_at_cut =
            seal.map(|seal| seal.previous_chain).filter(|chain| *chain != Chain::ZERO);
        Ok(DataFile { file, generation: seal.map_or(1, |seal| seal.generation.0), chain_at_cut })
    };
    let names = disk.list()?;
    let all = Vec::from_iter(
        names.iter().filter(|name| generation_of(name).is_some()).flat_map(|name| open(name)),
    );
    let predecessor =
        |later: &DataFile| all.iter().find(|file| file.generation + 1 == later.generation).cloned();
    Ok(std::iter::successors(Some(open(CURRENT)?), predecessor).collect())
}

fn read_history(DataFile { file, chain_at_cut, .. }: DataFile) -> Result<FileHistory> {
    let mut history = FileHistory { last_change: None, unchanged: Vec::from_iter(chain_at_cut) };
    visit_transactions(file, |meta, chain, is_change| {
        if is_change {
            history.last_change = Some(meta);
            history.unchanged.clear();
        }
        history.unchanged.push(chain);
    })?;
    Ok(history)
}

/// Calls `visit` with each transaction, its chain, and whether it has changed the data.
fn visit_transactions(
    file: Arc<dyn DiskFile>,
    mut visit: impl FnMut(TxMeta, Chain, bool),
) -> Result<()> {
    let len = file.len()?;
    Scan::up_to(file, len).finish(&mut |item| match item {
        ScanItem::Seal { meta, tip, .. } => visit(meta, tip.chain, meta.is_restore()),
        ScanItem::Chained { meta, tip, records, .. } => visit(meta, tip.chain, !records.is_empty()),
        ScanItem::Base { .. } | ScanItem::Plain { .. } => {}
    })?;
    Ok(())
}
