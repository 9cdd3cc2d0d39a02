//! Compares the commits of a directory with those of its copy.
//!
//! Starts and packs make the files differ although nobody has committed. So the original's newest commit is looked for
//! in the copy. Its epoch, seq, time and id identify it, in every generation.
//!
//! `has_all_commits` reads and verifies whole files. A start or an exit must not wait for that, so `newest_known` reads
//! only their ends.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use packmaster_core::replica::seal_of;
use packmaster_core::shelf::{
    CHAIN_RECORD_LEN, SEAL_RECORD_LEN, Scan, ScanItem, TransactionKind, TxMeta, parse_chain_record,
};
use packmaster_core::storage::task::{CURRENT, RECOVERING, generation_of};
use packmaster_core::storage::{Disk, DiskFile, synced};
use packmaster_core::types::{Chain, Seq};
use packmaster_proto::control::TransactionEnd;

use super::home::EnrolmentDirectory;
use crate::disk::posix::PosixDisk;

/// `newest_known` gives up after this many starts and packs without a commit.
const TRANSACTIONS_AT_END_MAX: usize = 1000;

/// Whether a copy has all commits of its original.
pub enum Evidence {
    Yes,
    No,
    /// With the reason, and what helps.
    Unknown(String),
}

#[derive(Clone)]
struct DataFile {
    file: Arc<dyn DiskFile>,
    generation: u64,
    cut: Seq,
    chain_at_cut: Option<Chain>,
}

/// What one generation's file shows of the history.
struct FileHistory {
    /// The last transaction that has changed objects, or the seal of a restore.
    last_change: Option<TxMeta>,
    /// The chains from that change on, or from the cut of the pack. All of them stand for the same data.
    unchanged: Vec<Chain>,
}

pub fn has_all_commits(copy: &EnrolmentDirectory, original: &EnrolmentDirectory) -> Evidence {
    let compare = || {
        let newest = newest_history(original).context(
            "the original is damaged or unreadable. Its later commits may be intact: see \"Damaged files\" in \
             guides/trouble.md, and repair it from the copy",
        )?;
        find(copy, &newest)
            .context("the copy is damaged or unreadable. Make a new one, in another directory")
    };
    compare().unwrap_or_else(|error| Evidence::Unknown(format!("{error} ({})", error.root_cause())))
}

/// Fails if the current file is missing or incomplete, as after an interrupted `cp`. Its length is known only if the
/// node had stopped: the files of a running one are copied at different moments.
pub(super) fn check_current_file_is_whole(home: &EnrolmentDirectory) -> Result<()> {
    let disk = PosixDisk::read_only(home.path());
    let current = files_newest_first(&disk)?.swap_remove(0);
    let at_exit =
        synced::read(&disk)?.filter(|it| it.clean && it.generation.0 == current.generation);
    let (len, wanted) = (current.file.len()?, at_exit.map_or(0, |it| it.offset));
    ensure!(len >= wanted, "it has only {len} of {wanted} bytes");
    Ok(())
}

/// A node that finds damage at its start moves the rest of its file away, which then ends without a sign of that.
fn uncut_files(home: &EnrolmentDirectory) -> Result<Vec<DataFile>> {
    ensure!(!home.path().join(RECOVERING).exists(), "its node has found damage at its start");
    files_newest_first(&PosixDisk::read_only(home.path()))
}

fn newest_history(original: &EnrolmentDirectory) -> Result<FileHistory> {
    let mut newest = FileHistory { last_change: None, unchanged: Vec::new() };
    for file in uncut_files(original)? {
        let older = read_history(file)?;
        newest.unchanged.extend(older.unchanged);
        newest.last_change = older.last_change;
        if newest.last_change.is_some() {
            break;
        }
    }
    Ok(newest)
}

fn find(copy: &EnrolmentDirectory, newest: &FileHistory) -> Result<Evidence> {
    for DataFile { file, cut, chain_at_cut, .. } in uncut_files(copy)? {
        let mut is_found = chain_at_cut.is_some_and(|chain| newest.unchanged.contains(&chain));
        visit_transactions(file, |meta, chain, _| {
            is_found |= newest.last_change == Some(meta) || newest.unchanged.contains(&chain);
        })?;
        if is_found {
            return Ok(Evidence::Yes);
        }
        if newest.last_change.is_some_and(|change| change.seq > cut) {
            return Ok(Evidence::No);
        }
    }
    let why = "packs have removed what would show that. If the original was in use last, stop it, and copy it \
        into a new directory";
    Ok(Evidence::Unknown(why.to_owned()))
}

/// The current file and its predecessors, up to the first one that is missing.
fn files_newest_first(disk: &dyn Disk) -> Result<Vec<DataFile>> {
    let open = |name: &str| -> Result<DataFile> {
        let file = disk.open(name)?;
        // The seal of an imported file may come after plain transactions.
        let seal = seal_of(&file)?.map(|(seal, ..)| seal);
        let chain_at_cut =
            seal.map(|seal| seal.previous_chain).filter(|chain| *chain != Chain::ZERO);
        let (generation, cut) = seal.map_or((1, Seq(0)), |seal| (seal.generation.0, seal.cut));
        Ok(DataFile { file, generation, cut, chain_at_cut })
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
    let end = Scan::up_to(file, len).finish(&mut |item| match item {
        ScanItem::Seal { meta, tip, .. } => visit(meta, tip.chain, meta.is_restore()),
        ScanItem::Chained { meta, tip, records, .. } => visit(meta, tip.chain, !records.is_empty()),
        ScanItem::Base { .. } | ScanItem::Plain { .. } => {}
    })?;
    // A torn end was never acknowledged.
    ensure!(end.foreign.is_none(), "stock Durus has appended transactions to it");
    Ok(())
}

/// The last transaction that has changed the data. If a few short reads do not show it, as after packs, the oldest one
/// that they show: a file that has this transaction also has that change.
pub(crate) fn newest_known(disk: &dyn Disk) -> Option<TransactionEnd> {
    if disk.exists(RECOVERING).ok()? {
        return None;
    }
    let files = files_newest_first(disk).ok()?;
    let newest_first = files.iter().flat_map(|it| last_transactions(&it.file));
    let mut oldest = None;
    for meta in newest_first.take(TRANSACTIONS_AT_END_MAX).map_while(|meta| meta) {
        oldest = Some(TransactionEnd {
            seq: meta.seq.0,
            time_us: meta.time_us,
            ..TransactionEnd::default()
        });
        if is_change(&meta) {
            break;
        }
    }
    oldest
}

fn is_change(meta: &TxMeta) -> bool {
    meta.is_restore()
        || !matches!(meta.kind, TransactionKind::EpochStart | TransactionKind::Seal(_))
}

/// From the end of the file back to the first transaction that is no start of an epoch. None: it cannot be read.
fn last_transactions(file: &Arc<dyn DiskFile>) -> impl Iterator<Item = Option<TxMeta>> {
    let mut next_end = Some(file.len().unwrap_or(0));
    std::iter::from_fn(move || {
        let end = next_end.take()?;
        let meta = [CHAIN_RECORD_LEN, SEAL_RECORD_LEN].into_iter().find_map(|len| {
            let mut record = vec![0; len];
            file.read_at(end.checked_sub(len as u64)?, &mut record).ok()?;
            Some(parse_chain_record(&record).ok()?.0)
        });
        let is_start = meta.is_some_and(|meta| meta.kind == TransactionKind::EpochStart);
        next_end = is_start.then(|| end.saturating_sub(8 + CHAIN_RECORD_LEN as u64));
        Some(meta)
    })
}
