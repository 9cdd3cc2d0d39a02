//! Makes a data file out of a plain file of stock Durus, by appending one transaction, the seal.
//!
//! First the whole file is checked: its records, each slot of its offset map, and its transactions. The same plain file
//! gets the same seal everywhere. A data file to which stock Durus has appended is adopted in the same way. Its new
//! seal is appended at the end, and covers all bytes before it. This makes it a new generation, because its contents at
//! seq `cut` are not those of the old one.

use std::sync::Arc;

use super::index::index_file;
use super::scan::reader::hash_file_prefix;
use super::store::corruption_error;
use super::{
    OidMap, OpenedShelf, Scan, ScanItem, ScanResult, SealInfo, ShelfError, ShelfLoader, TornTail,
    TransactionKind, TxMeta, transaction,
};
use crate::storage::{BlockSums, Disk, DiskFile};
use crate::types::{CommitId, Generation, Oid, Seq, Tip};

/// The result of `adopt`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Adopted {
    /// The generation that the new seal names.
    pub generation: Generation,
    /// The end of the seal, which is the new end of the file.
    pub tip: Tip,
    /// Number of objects in the base.
    pub base_objects: u64,
    /// Number of transactions of stock Durus before the seal, after the base or the last chained transaction.
    pub plain_transactions: u64,
}

/// Checks all of `name`, and appends a seal durably.
///
/// Errors: `AlreadyChained` if there is nothing to adopt, `Torn` if the file must be cut first (`cut_torn`),
/// `Corrupt` and `NotShelf` if it cannot be adopted. After these errors nothing was written.
pub fn adopt(disk: &dyn Disk, name: &str) -> Result<Adopted, ShelfError> {
    let mut scan = Scan::new(disk.open(name)?, None)?;
    let mut summary = AdoptionScanSummary::default();
    let end = scan.finish(&mut |found| summary.record_scan_item(&found))?;
    scan.check_only_last_is_torn(&end)?;
    append_seal(name, &mut scan, summary, end)
}

/// A file that was verified in one pass, and adopted if it was plain.
pub(crate) struct VerifiedFile {
    pub opened_shelf: OpenedShelf,
    pub len_before_adoption: u64,
    block_checksums: BlockSums,
}

impl VerifiedFile {
    /// Opens the file, after adopting it if it has no seal. When this returns, all of it is durable. The errors are
    /// those of `Shelf::open`, and of `adopt` for a plain file.
    pub fn open_or_adopt(disk: &dyn Disk, name: &str) -> Result<VerifiedFile, ShelfError> {
        let file = disk.open(name)?;
        let len_before_adoption = file.len()?;
        let scan =
            Scan::up_to(file.clone(), len_before_adoption).keeping_checksums(BlockSums::new(0));
        let mut loader = ShelfLoader::from_scan(name, scan);
        let mut summary = AdoptionScanSummary::default();
        let mut end = scan_to_end(&mut loader, &mut summary)?;
        loader.scan_mut().check_only_last_is_torn(&end)?;
        if loader.scan_mut().sealed().is_some() {
            file.sync()?;
        } else {
            append_seal(name, loader.scan_mut(), summary, end)?;
            loader.scan_mut().go_on(None)?;
            end = scan_to_end(&mut loader, &mut AdoptionScanSummary::default())?;
        }
        Ok(VerifiedFile {
            opened_shelf: loader.finish_opening(end)?,
            len_before_adoption,
            block_checksums: loader.scan_mut().kept_checksums().clone(),
        })
    }

    /// Saves the index of the whole file, unless its end is torn.
    pub fn save_index(&self, disk: &dyn Disk) -> Result<(), ShelfError> {
        if self.opened_shelf.torn.is_none() {
            index_file::write(disk, &self.opened_shelf.shelf, &self.block_checksums)?;
        }
        Ok(())
    }
}

fn scan_to_end(
    loader: &mut ShelfLoader,
    summary: &mut AdoptionScanSummary,
) -> Result<ScanResult, ShelfError> {
    loop {
        if let Some(end) = loader.step_scan(u64::MAX, |found| summary.record_scan_item(found))? {
            return Ok(end);
        }
    }
}

/// What an adoption needs from a scan.
#[derive(Default)]
struct AdoptionScanSummary {
    base_record_offsets: OidMap,
    first_duplicate_oid: Option<Oid>,
    plain_transaction_count: u64,
}

impl AdoptionScanSummary {
    fn record_scan_item(&mut self, found: &ScanItem<'_>) {
        match *found {
            ScanItem::Base { oid, offset } => {
                if self.base_record_offsets.insert(oid, offset).is_some() {
                    self.first_duplicate_oid.get_or_insert(oid);
                }
            }
            ScanItem::Plain { .. } => self.plain_transaction_count += 1,
            ScanItem::Seal { .. } => self.plain_transaction_count = 0,
            ScanItem::Chained { .. } => {}
        }
    }
}

/// Appends the seal to a file whose scan has ended.
fn append_seal(
    name: &str,
    scan: &mut Scan,
    summary: AdoptionScanSummary,
    end: ScanResult,
) -> Result<Adopted, ShelfError> {
    let file = scan.file();
    if let Some(TornTail { offset, len }) = end.torn {
        return Err(ShelfError::Torn { name: name.to_owned(), offset, len });
    }
    if scan.sealed().is_some() && end.foreign.is_none() {
        return Err(ShelfError::AlreadyChained { name: name.to_owned() });
    }
    check_offset_map(&file, scan, &summary)?;
    let (at, _) = scan.position();
    let Some(meta) = next_seal_meta(scan) else {
        let why = "no generation can follow the highest generation number";
        return Err(corruption_error(name, at, Seq(0), why));
    };
    let before = match scan.whole_hash() {
        Some(hash) => hash,
        None => hash_file_prefix(&file, at)?,
    };
    let seal = transaction::build(&before, &meta, &[]);
    file.write_at(at, &seal.bytes)?;
    file.sync()?;
    let TransactionKind::Seal(info) = meta.kind else { unreachable!("seal_after makes seals") };
    let offset = at + seal.bytes.len() as u64;
    let tip = Tip { epoch: meta.epoch, seq: meta.seq, offset, chain: seal.chain };
    let base_objects = scan.base_records_seen();
    let plain_transactions = summary.plain_transaction_count;
    Ok(Adopted { generation: info.generation, tip, base_objects, plain_transactions })
}

/// Compares the offset map with the records. Stock Durus finds the objects of the base only by the map.
fn check_offset_map(
    file: &Arc<dyn DiskFile>,
    scan: &Scan,
    summary: &AdoptionScanSummary,
) -> Result<(), ShelfError> {
    let base = &summary.base_record_offsets;
    let map = scan.map();
    let start = map.as_ref().map_or(0, |map| map.map_layout().start);
    let refuse = |why: &str| Err(corruption_error(file.name(), start, Seq(0), why));
    if let Some(oid) = summary.first_duplicate_oid {
        return refuse(&format!("the base holds oid {oid} twice"));
    }
    let Some(map) = map else { return refuse("there is no offset map") };
    if let Some(oid) = map.first_wrong(|oid| base.get(oid))? {
        return refuse(&format!("the offset map is wrong about oid {oid}"));
    }
    match base.last().filter(|last| last.0 >= map.len()) {
        Some(last) => refuse(&format!("the offset map has no slot for oid {last}")),
        None => Ok(()),
    }
}

/// The seal that follows the last verified transaction. In a first seal, all numbers are zero, except the generation.
/// None if the last generation has the greatest number.
fn next_seal_meta(scan: &Scan) -> Option<TxMeta> {
    let (generation, cut) = match scan.sealed() {
        Some((info, tip)) => (Generation(info.generation.0.checked_add(1)?), tip),
        None => (Generation(1), Tip::default()),
    };
    Some(seal_meta(generation, cut, scan.time_us()))
}

/// The seal of `generation`, whose base was taken at `cut`.
pub(crate) fn seal_meta(generation: Generation, cut: Tip, time_us: u64) -> TxMeta {
    let kind =
        TransactionKind::Seal(SealInfo { generation, cut: cut.seq, previous_chain: cut.chain });
    TxMeta { kind, epoch: cut.epoch, seq: cut.seq, time_us, commit_id: CommitId::NONE }
}
