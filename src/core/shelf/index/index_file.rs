//! The file `index`: all that a scan has found in a prefix of the current data file.
//!
//! It is bound to that prefix by two chain records, the seal's and the last one. A chain is a hash of everything before
//! it, so a data file with the same records at the same places has the same prefix, or is damaged. The checksums of
//! the blocks find such damage. An index that does not fit, is damaged, or has another format is not used.
//!
//! Integers are big-endian. A *list* is the number of its items (8 bytes), and then the items.
//!
//! | bytes | |
//! | --- | --- |
//! | 8 | `PMINDEX1` |
//! | a chain record | that of the last seal, with generation and base hash, as in the data file |
//! | list, 8 each | the offsets at which the seal and each later transaction end |
//! | list of chain records | those of the last transactions after the seal, at most 1024, oldest first |
//! | list, 4 each | CRC32C of each whole block of 4096 bytes |
//! | 4 | CRC32C of the rest of the prefix |
//! | 8, 8, 8 | the base's offset map: its offset, bytes per slot, number of slots |
//! | list, 4 each | CRC32C of each block of its slots (`offset_map`) |
//! | 8, 8 | number of records in the base; garbage in bytes |
//! | 2 lists, 1 each | the oids that the base uses, and those that it does not: portable 64-bit Roaring bitmaps |
//! | list, 1 each | the oids of the objects after the base, likewise |
//! | pages | their places: see `saved_places` |
//! | 4 | CRC32C of all of the above |

mod stream;

use std::sync::Arc;

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use self::stream::{ChecksummingReader, ChecksummingWriter};
use super::ObjectIndex;
use super::saved_places::{OffsetPageWriter, PAGE_BYTES, PageOidsAndChecksums, SavedRecordOffsets};
use crate::shelf::offset_map::{OffsetMap, OffsetMapLayout};
use crate::shelf::open::BaseSummary;
use crate::shelf::store::{RECENT_CHAIN_RECORDS_MAX, RecentChains, Shelf};
use crate::shelf::transaction::{
    CHAIN_RECORD_LEN, SEAL_RECORD_LEN, TransactionKind, TxMeta, parse_chain_record,
};
use crate::shelf::{ScanResumePoint, ShelfError};
use crate::storage::disk_space::needed_for_extra_file;
use crate::storage::{BlockSums, Disk, DiskError, DiskFile};
use crate::types::{Chain, Tip};

/// The name of the saved index in the data directory.
pub const INDEX: &str = "index";
pub(crate) const UNFINISHED_INDEX_NAME: &str = "index.new";
/// A shorter data file gets no index: a start verifies all of it in less than 0.1 s.
pub const INDEX_BYTES_MIN: u64 = 64 << 20;

const MAGIC: &[u8; 8] = b"PMINDEX1";

/// Describes an index on the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SavedIndexExtent {
    /// The end of the prefix that it covers.
    pub tip: Tip,
    /// The length of the index file.
    pub bytes: u64,
}

/// An index that was just saved.
#[derive(Serialize, Deserialize)]
pub struct NewlySavedIndex {
    /// The prefix that the index covers, and its length.
    pub saved: SavedIndexExtent,
    /// The saved offsets. A flight recording omits them, as it omits the in-memory index that takes them.
    #[serde(skip)]
    pub(in crate::shelf) record_offsets: Option<Arc<SavedRecordOffsets>>,
}

/// The contents of an index.
pub(in crate::shelf) struct IndexFileContents {
    pub covered_tip_and_size: SavedIndexExtent,
    pub resume_point: ScanResumePoint,
    pub seal_record: (TxMeta, Chain),
    pub tx_end_offsets: Vec<u64>,
    pub recent_chain_records: RecentChains,
    pub block_checksums: BlockSums,
    pub base_summary: BaseSummary,
    pub object_index: ObjectIndex,
}

/// Durably replaces the index by that of a shelf which was just opened. `sums` are of the bytes that were verified.
pub(in crate::shelf) fn write(
    disk: &dyn Disk,
    shelf: &Shelf,
    sums: &BlockSums,
) -> Result<NewlySavedIndex, ShelfError> {
    let tip = shelf.tip();
    assert_eq!(sums.end(), tip.offset, "the checksums are of another prefix than {tip}");
    let mut oids = shelf.index().oids_after_base();
    oids.optimize();
    let entries = oids.len() + shelf.transaction_ends().len() as u64;
    let needed = needed_for_extra_file(24 * entries + tip.offset / 128);
    let free = disk.free_bytes()?;
    if free < needed {
        return Err(DiskError::NoSpace { what: format!("write {INDEX}"), needed, free }.into());
    }
    let index_file = disk.create(UNFINISHED_INDEX_NAME)?;
    let written =
        write_index_contents(ChecksummingWriter::new(index_file.clone()), shelf, sums, &oids);
    if written.is_err() {
        // If this fails, the next start removes the file.
        let _ = disk.remove(UNFINISHED_INDEX_NAME);
    }
    let (start, directory, bytes) = written?;
    disk.rename(UNFINISHED_INDEX_NAME, INDEX)?;
    disk.sync_dir()?;
    let places = SavedRecordOffsets {
        covered_tip: tip,
        oids,
        index_file,
        start,
        directory,
        last_page: Default::default(),
    };
    let saved = SavedIndexExtent { tip, bytes };
    Ok(NewlySavedIndex { saved, record_offsets: Some(Arc::new(places)) })
}

/// Returns the offset of the pages, their directory, and the length of the file.
fn write_index_contents(
    mut out: ChecksummingWriter,
    shelf: &Shelf,
    sums: &BlockSums,
    oids: &RoaringTreemap,
) -> Result<(u64, PageOidsAndChecksums, u64), DiskError> {
    let file = shelf.file();
    let ends = shelf.transaction_ends();
    let map = shelf.offset_map();
    let index = shelf.index();
    out.write_bytes(MAGIC)?;
    out.write_bytes(&ending_at::<SEAL_RECORD_LEN>(&*file, ends[0])?)?;
    out.write_list(ends, u64::to_be_bytes)?;
    let recent = &ends[ends.len().saturating_sub(RECENT_CHAIN_RECORDS_MAX).max(1)..];
    out.write_u64(recent.len() as u64)?;
    for end in recent {
        out.write_bytes(&ending_at::<CHAIN_RECORD_LEN>(&*file, *end)?)?;
    }
    let (whole, rest) = sums.whole_and_partial_checksums();
    out.write_list(whole, u32::to_be_bytes)?;
    out.write_bytes(&rest.to_be_bytes())?;
    let OffsetMapLayout { start, width, slots } = map.map_layout();
    [start, width, slots].into_iter().try_for_each(|number| out.write_u64(number))?;
    out.write_list(map.checksums(), u32::to_be_bytes)?;
    out.write_u64(shelf.records_in_base())?;
    out.write_u64(index.garbage)?;
    write_oid_set(&mut out, &index.base_oids)?;
    match shelf.base_unused() {
        Some(unused) => write_oid_set(&mut out, unused)?,
        None => write_oid_set(&mut out, &map.unused()?)?,
    }
    write_oid_set(&mut out, oids)?;
    let start = out.position();
    let mut pages = OffsetPageWriter::new(|page: &[u8]| out.write_bytes(page));
    index.for_each_object_offset(|oid, offset| pages.push(oid, offset))?;
    Ok((start, pages.finish()?, out.finish()?))
}

fn write_oid_set(out: &mut ChecksummingWriter, set: &RoaringTreemap) -> Result<(), DiskError> {
    let mut bytes = Vec::with_capacity(set.serialized_size());
    set.serialize_into(&mut bytes).expect("a vector takes all bytes");
    out.write_u64(bytes.len() as u64)?;
    out.write_bytes(&bytes)
}

fn ending_at<const N: usize>(file: &dyn DiskFile, end: u64) -> Result<[u8; N], DiskError> {
    let mut bytes = [0; N];
    file.read_at(end.saturating_sub(N as u64), &mut bytes)?;
    Ok(bytes)
}

/// Reads the saved index. None unless it is undamaged and covers a prefix of `file` that ends at or before `end_max`.
pub(in crate::shelf) fn read(
    disk: &dyn Disk,
    file: &Arc<dyn DiskFile>,
    end_max: u64,
) -> Option<IndexFileContents> {
    let index_file = disk.open(INDEX).ok()?;
    let mut from = ChecksummingReader::new(index_file.clone())?;
    from.read_array().filter(|magic| magic == MAGIC)?;
    let seal_record: [u8; SEAL_RECORD_LEN] = from.read_array()?;
    let ends = from.read_list(u64::from_be_bytes)?;
    let records = from.read_list(|record: [u8; CHAIN_RECORD_LEN]| record)?;
    let end = *ends.last().filter(|end| **end <= end_max)?;
    let is_of_file = ending_at(&**file, ends[0]).ok() == Some(seal_record)
        && records.last().is_none_or(|last| ending_at(&**file, end).ok() == Some(*last));
    if !is_of_file && !mutant!(IndexOfOtherFile) {
        return None;
    }
    let whole = from.read_list(u32::from_be_bytes)?;
    let block_checksums =
        BlockSums::from_parts(whole, u32::from_be_bytes(from.read_array()?), end)?;
    let start = from.read_u64()?;
    let shape = OffsetMapLayout { start, width: from.read_u64()?, slots: from.read_u64()? };
    let map = OffsetMap::with_block_checksums(file, shape, from.read_list(u32::from_be_bytes)?);
    let base_records = from.read_u64()?;
    let garbage = from.read_u64()?;
    let used = read_oid_set(&mut from)?;
    let unused = read_oid_set(&mut from)?;
    let oids = read_oid_set(&mut from)?;
    let start = from.position();
    let mut directory = PageOidsAndChecksums::default();
    while let Some(page) = from.read_bytes(PAGE_BYTES) {
        directory.add_page(page.try_into().ok()?);
    }
    let bytes = from.verify_checksum_at_end()?;

    let seal = parse_chain_record(&seal_record).ok()?;
    let TransactionKind::Seal(info) = seal.0.kind else { return None };
    let recent = records.iter().map(|record| parse_chain_record(record).ok());
    let recent: RecentChains = recent.collect::<Option<_>>()?;
    let (last, chain) = *recent.back().unwrap_or(&seal);
    let tip = Tip { epoch: last.epoch, seq: last.seq, offset: end, chain };
    let places = SavedRecordOffsets {
        covered_tip: tip,
        oids,
        index_file,
        start,
        directory,
        last_page: Default::default(),
    };
    let object_index = ObjectIndex::restored(places, used, garbage);
    (tip.seq.0.checked_sub(info.cut.0) == Some(ends.len() as u64 - 1)).then(|| IndexFileContents {
        covered_tip_and_size: SavedIndexExtent { tip, bytes },
        resume_point: ScanResumePoint::after(info, tip, last.time_us),
        seal_record: seal,
        tx_end_offsets: ends,
        recent_chain_records: recent,
        block_checksums,
        base_summary: BaseSummary { map, record_count: base_records, unused_oids: Some(unused) },
        object_index,
    })
}

fn read_oid_set(from: &mut ChecksummingReader) -> Option<RoaringTreemap> {
    let len = usize::try_from(from.read_u64()?).ok()?;
    RoaringTreemap::deserialize_from(from.read_bytes(len)?).ok()
}
