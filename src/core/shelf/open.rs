//! Creates shelf files, and opens them in bounded steps.

use roaring::RoaringTreemap;
use sha1::{Digest, Sha1};

use super::adopt::seal_meta;
use super::index::ObjectIndex;
use super::index::index_file::{IndexFileContents, SavedIndexExtent};
use super::offset_map::{OffsetMap, OffsetMapLayout};
use super::scan::reader::hash_file_prefix;
use super::scan::{IncrementalSha1, PREFIX, Scan, ScanItem, ScanResult, ScanStepResult, TornTail};
use super::store::{LoadedShelfParts, OpenedShelf, RecentChains, Shelf, push_recent_chain_record};
use super::{ShelfError, TxMeta, transaction};
use crate::storage::table_file::DataFileIdentity;
use crate::storage::{BlockSums, Disk, DiskError, DiskFile, disk_space, reserve};
use crate::types::{Chain, Generation, Seq, Tip};

const COPY_CHUNK_BYTES: u64 = 1 << 20;

/// The bytes of a plain Durus file without objects.
pub fn empty_base() -> Vec<u8> {
    let empty_map = OffsetMapLayout::new(16, None).expect("an empty map fits");
    [&PREFIX[..], &[0; 8], &empty_map.head()].concat()
}

/// The bytes that `Shelf::create` writes.
pub(crate) fn blank_file_bytes() -> Vec<u8> {
    let base = empty_base();
    let before = Chain(Sha1::digest(&base).into());
    let seal = transaction::build(&before, &seal_meta(Generation(1), Tip::default(), 0), &[]);
    [&base[..], &seal.bytes].concat()
}

impl Shelf {
    /// Creates a file without objects: an empty base and its seal. When it returns, the file and its name are durable.
    pub fn create(disk: &dyn Disk, name: &str) -> Result<Shelf, ShelfError> {
        if disk.exists(name)? {
            return Err(ShelfError::Exists { name: name.to_owned() });
        }
        let unfinished = format!("{name}.new");
        let file = disk.create(&unfinished)?;
        let base = empty_base();
        file.write_at(0, &base)?;
        let before = hash_file_prefix(&file, base.len() as u64)?;
        let seal = transaction::build(&before, &seal_meta(Generation(1), Tip::default(), 0), &[]);
        file.write_at(base.len() as u64, &seal.bytes)?;
        file.sync()?;
        disk.rename(&unfinished, name)?;
        disk.sync_dir()?;
        Ok(Shelf::open(disk, name)?.shelf)
    }

    /// Reads, verifies and indexes the whole file. `ShelfLoader` does the same in steps.
    pub fn open(disk: &dyn Disk, name: &str) -> Result<OpenedShelf, ShelfError> {
        ShelfLoader::new(disk, name)?.load_to_end()
    }

    /// Opens a file that may be damaged, to repair it. Returns the part before the damage, reports the rest as `torn`
    /// (which `cut_torn` saves), and says what is wrong. Without an error the file is undamaged. A node that uses the
    /// result may have lost transactions that it has acknowledged.
    pub fn open_proved(
        disk: &dyn Disk,
        name: &str,
    ) -> Result<(OpenedShelf, Option<ShelfError>), ShelfError> {
        Shelf::open_proved_by(disk, name, Box::new(Sha1::new()))
    }

    /// Like `open_proved`, but `hashing` computes the hash of the base, which takes most of the time.
    pub(crate) fn open_proved_by(
        disk: &dyn Disk,
        name: &str,
        hashing: Box<dyn IncrementalSha1>,
    ) -> Result<(OpenedShelf, Option<ShelfError>), ShelfError> {
        let mut loader = ShelfLoader::new(disk, name)?;
        loader.scan = loader.scan.hashed_by(hashing);
        let damage = loop {
            match loader.step(u64::MAX) {
                Ok(Some(opened)) => return Ok((opened, None)),
                Ok(None) => {}
                Err(damage @ ShelfError::Corrupt { .. }) => break damage,
                Err(error) => return Err(error),
            }
        };
        match loader.open_part_before_damage()? {
            Some(opened) => Ok((opened, Some(damage))),
            None => Err(damage),
        }
    }

    /// Copies a torn end to the new file `keep_as`, and then cuts it off. Both are durable.
    pub fn cut_torn(
        disk: &dyn Disk,
        name: &str,
        torn: &TornTail,
        keep_as: &str,
    ) -> Result<(), ShelfError> {
        Shelf::save_torn_tail(disk, name, torn, keep_as)?;
        let file = disk.open(name)?;
        file.truncate(torn.offset)?;
        Ok(file.sync()?)
    }

    /// The first half of `cut_torn`: makes the durable copy.
    pub(crate) fn save_torn_tail(
        disk: &dyn Disk,
        name: &str,
        torn: &TornTail,
        keep_as: &str,
    ) -> Result<(), ShelfError> {
        let file = disk.open(name)?;
        let copy = |kept: &dyn DiskFile| copy_torn(&*file, torn, kept);
        if let Err(error) = reserve::write_new_file(disk, keep_as, torn.len, copy) {
            // The next start uses another name, so an incomplete copy would only take space.
            let _ = disk.remove(keep_as);
            return Err(disk_space::note_if_full(disk, error, torn.len).into());
        }
        Ok(disk.sync_dir()?)
    }

    /// Whether the file is as `create` makes it. A node has such a file while it fetches a lost one.
    pub(crate) fn is_empty_placeholder(&self) -> bool {
        self.tip().seq == Seq(0) && self.is_blank()
    }
}

fn copy_torn(file: &dyn DiskFile, torn: &TornTail, kept: &dyn DiskFile) -> Result<(), DiskError> {
    let mut done = 0;
    while done < torn.len {
        let mut piece = vec![0; (torn.len - done).min(COPY_CHUNK_BYTES) as usize];
        file.read_unchecked(torn.offset + done, &mut piece)?;
        kept.write_at(done, &piece)?;
        done += piece.len() as u64;
    }
    kept.sync()
}

/// A shelf file that is being read, verified and indexed.
pub struct ShelfLoader {
    file_name: String,
    scan: Scan,
    index: ObjectIndex,
    tx_ends: Vec<u64>,
    recent_chain_records: RecentChains,
    seal: Option<(TxMeta, Chain)>,
    /// If the scan skipped a prefix: the saved index of that prefix, and what it says about the base.
    saved_index_and_base: Option<(SavedIndexExtent, BaseSummary)>,
}

/// What is known about a base, beside the oids that it uses.
pub(super) struct BaseSummary {
    pub map: OffsetMap,
    pub record_count: u64,
    /// The unused oids below the end of the map; None if the map could not be read.
    pub unused_oids: Option<RoaringTreemap>,
}

impl ShelfLoader {
    pub fn new(disk: &dyn Disk, name: &str) -> Result<ShelfLoader, ShelfError> {
        Ok(ShelfLoader::from_scan(name, Scan::new(disk.open(name)?, None)?.vouching()))
    }

    /// See [`Scan::relying_on_checksums`].
    pub(crate) fn relying_on_checksums(self) -> ShelfLoader {
        ShelfLoader { scan: self.scan.relying_on_checksums(), ..self }
    }

    /// Creates a loader from a scan that is at the beginning of the file.
    pub(super) fn from_scan(name: &str, scan: Scan) -> ShelfLoader {
        ShelfLoader {
            file_name: name.to_owned(),
            scan,
            index: ObjectIndex::default(),
            tx_ends: Vec::new(),
            recent_chain_records: RecentChains::new(),
            seal: None,
            saved_index_and_base: None,
        }
    }

    /// Continues after a prefix. `scan` gets the prefix's checksums, and returns a scan that starts at the prefix's
    /// end.
    pub(super) fn after_indexed_prefix(
        name: &str,
        prefix: IndexFileContents,
        scan: impl FnOnce(BlockSums) -> Scan,
    ) -> ShelfLoader {
        ShelfLoader {
            file_name: name.to_owned(),
            scan: scan(prefix.block_checksums),
            index: prefix.object_index,
            tx_ends: prefix.tx_end_offsets,
            recent_chain_records: prefix.recent_chain_records,
            seal: Some(prefix.seal_record),
            saved_index_and_base: Some((prefix.covered_tip_and_size, prefix.base_summary)),
        }
    }

    pub(super) fn scan_mut(&mut self) -> &mut Scan {
        &mut self.scan
    }

    /// For a file with a damaged base: the base is neither read nor verified. `map` says which objects it contains.
    pub(super) fn skipping_base(
        disk: &dyn Disk,
        name: &str,
        map: &OffsetMap,
    ) -> Result<ShelfLoader, ShelfError> {
        let mut loader = ShelfLoader::new(disk, name)?;
        loader.scan = loader.scan.skipping_base();
        map.for_each_used(|oid| _ = loader.index.base_oids.insert(oid))?;
        Ok(loader)
    }

    pub(crate) fn load_to_end(&mut self) -> Result<OpenedShelf, ShelfError> {
        loop {
            if let Some(opened) = self.step(u64::MAX)? {
                return Ok(opened);
            }
        }
    }

    pub(crate) fn progress_permille(&self) -> u32 {
        let (part, whole) = self.scan.position();
        (part as f64 / whole.max(1) as f64 * 1000.0) as u32
    }

    pub(crate) fn bytes_read(&self) -> u64 {
        self.scan.position().0
    }

    /// Reads about `budget` bytes more. Must not be called again after `Some` or an error.
    pub fn step(&mut self, budget: u64) -> Result<Option<OpenedShelf>, ShelfError> {
        self.step_scan(budget, |_| {})?.map(|end| self.finish_opening(end)).transpose()
    }

    /// The first half of `step`, which also shows to `visit` what the scan finds.
    pub(super) fn step_scan(
        &mut self,
        budget: u64,
        mut visit: impl FnMut(&ScanItem<'_>),
    ) -> Result<Option<ScanResult>, ShelfError> {
        let ShelfLoader { scan, index, tx_ends: ends, recent_chain_records, seal, .. } = self;
        let progress = scan.step(budget, &mut |found| {
            visit(&found);
            match found {
                ScanItem::Base { oid, .. } => _ = index.base_oids.insert(oid.0),
                ScanItem::Plain { offset, records, .. } => index.add_transaction(offset, records),
                ScanItem::Seal { meta, tip, .. } => {
                    *seal = Some((meta, tip.chain));
                    ends.clear();
                    ends.push(tip.offset);
                    recent_chain_records.clear();
                }
                ScanItem::Chained { offset, records, meta, tip, .. } => {
                    ends.push(tip.offset);
                    push_recent_chain_record(recent_chain_records, meta, tip.chain);
                    index.add_transaction(offset, records);
                }
            }
        })?;
        match progress {
            ScanStepResult::More => Ok(None),
            ScanStepResult::Stopped => unreachable!("the scan has no seq to stop at"),
            ScanStepResult::End(end) => Ok(Some(end)),
        }
    }

    /// The second half of `step`, which builds the result when the scan has ended.
    pub(super) fn finish_opening(&mut self, end: ScanResult) -> Result<OpenedShelf, ShelfError> {
        if let Some(offset) = end.foreign {
            return Err(ShelfError::ForeignTail { name: self.file_name.clone(), offset });
        }
        Ok(OpenedShelf { shelf: self.build_shelf()?, torn: end.torn })
    }

    /// After `step` has found that the file is corrupt: opens the part before the damage, and reports the rest as torn.
    /// None if that part has no seal, or if unchained transactions follow it.
    pub(crate) fn open_part_before_damage(&mut self) -> Result<Option<OpenedShelf>, ShelfError> {
        let Some((_, tip)) = self.scan.sealed() else { return Ok(None) };
        if self.scan.in_foreign() {
            return Ok(None);
        }
        let len = self.scan.position().1 - tip.offset;
        let torn = Some(TornTail { offset: tip.offset, len }).filter(|torn| torn.len > 0);
        Ok(Some(OpenedShelf { shelf: self.build_shelf()?, torn }))
    }

    fn build_shelf(&mut self) -> Result<Shelf, ShelfError> {
        let name = self.file_name.clone();
        let Some(((info, tip), (seal_meta, base_hash))) = self.scan.sealed().zip(self.seal) else {
            return Err(ShelfError::Plain { name });
        };
        let file = self.scan.file();
        file.identify(DataFileIdentity { generation: info.generation, base_hash }, self.tx_ends[0]);
        let (saved_index_at_open, base) = self.saved_index_and_base.take().unzip();
        let BaseSummary { map, record_count, unused_oids } =
            base.unwrap_or_else(|| self.summarize_scanned_base());
        Ok(Shelf::from_parts(LoadedShelfParts {
            file_name: name,
            file,
            offset_map: map,
            seal: info,
            seal_meta,
            base_hash,
            base_record_count: record_count,
            unused_base_oids: unused_oids,
            tx_end_offsets: std::mem::take(&mut self.tx_ends),
            recent_chain_records: std::mem::take(&mut self.recent_chain_records),
            tip,
            tip_time_us: self.scan.time_us(),
            index: std::mem::take(&mut self.index),
            saved_index_at_open,
        }))
    }

    fn summarize_scanned_base(&self) -> BaseSummary {
        let map = self.scan.map().expect("the map precedes the seal");
        // Read now, in a job or at the start, because a new master needs it while its clients wait.
        let unused_oids = map.unused().ok();
        let record_count = self.scan.base_records_seen().max(self.index.base_oids.len());
        BaseSummary { map, record_count, unused_oids }
    }
}
