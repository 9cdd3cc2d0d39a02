//! Opens a file by its saved index (`index_file`), and updates that index. Both scan only what follows the
//! prefix that the index covers.
//!
//! An index holds nothing but the results of scans of verified bytes. It is never made from the index
//! of a file that is in use, so a running node shares no memory with the job, and waits for nothing.

use super::index_file::{self, NewlySavedIndex};
use crate::shelf::ShelfError;
use crate::shelf::open::ShelfLoader;
use crate::shelf::scan::Scan;
use crate::shelf::store::{OpenedShelf, Shelf};
use crate::storage::{BlockSums, Disk};
use crate::types::Tip;

impl Shelf {
    /// Like `open`, but does not read the prefix that the saved index covers. From now on, its reads are checked with
    /// the index's checksums, also after an error: see `DiskFile::forget_sums`. None, without any effect, if no index
    /// fits, or if the file does not check its reads.
    pub fn open_by_index(disk: &dyn Disk, name: &str) -> Result<Option<OpenedShelf>, ShelfError> {
        let file = disk.open(name)?;
        let end = file.len()?;
        let prefix = file.is_checked().then(|| index_file::read(disk, &file, end));
        let Some(prefix) = prefix.flatten() else { return Ok(None) };
        if !mutant!(IndexedPrefixUnchecked) {
            file.vouch_sums(&prefix.block_checksums);
        }
        let scan = Scan::resume_from(file, end, &prefix.resume_point).vouching();
        ShelfLoader::after_indexed_prefix(name, prefix, |_| scan).load_to_end().map(Some)
    }
}

/// Saves the index of a file that is in use, in steps.
pub struct IndexWriter {
    data_file_name: String,
    target_tip: Tip,
    loader_and_start_offset: Option<(ShelfLoader, u64)>,
    /// What clients have added to the data file behind `target_tip`.
    added_bytes: u64,
}

impl IndexWriter {
    /// Prepares to index the file up to `target_tip`, a transaction that is on the disk and will never be cut off.
    pub fn new(data_file_name: String, target_tip: Tip) -> IndexWriter {
        IndexWriter { data_file_name, target_tip, loader_and_start_offset: None, added_bytes: 0 }
    }

    /// Bytes of the data file that were read so far.
    pub fn moved(&self) -> u64 {
        self.loader_and_start_offset.as_ref().map_or(0, |(loader, from)| loader.bytes_read() - from)
    }

    /// By how much the data file has grown beyond the prefix.
    pub(crate) fn added_bytes(&self) -> u64 {
        self.added_bytes
    }

    /// The part of the prefix that is indexed, in thousandths.
    pub fn permille(&self) -> u32 {
        self.loader_and_start_offset.as_ref().map_or(0, |(loader, _)| loader.progress_permille())
    }

    /// Reads about `budget` bytes more. The first step also reads the previous index, and the last one writes the new
    /// one. Must not be called again after `Some` or an error.
    pub fn step(
        &mut self,
        disk: &dyn Disk,
        budget: u64,
    ) -> Result<Option<NewlySavedIndex>, ShelfError> {
        let (loader, _) = match &mut self.loader_and_start_offset {
            Some(begun) => begun,
            None => {
                let loader = create_loader(disk, &self.data_file_name, self.target_tip.offset)?;
                let from = loader.bytes_read();
                self.loader_and_start_offset.insert((loader, from))
            }
        };
        let Some(OpenedShelf { shelf, .. }) = loader.step(budget)? else {
            let file_bytes = loader.scan_mut().file().len()?;
            self.added_bytes = file_bytes.saturating_sub(self.target_tip.offset);
            return Ok(None);
        };
        if shelf.tip() != self.target_tip {
            return Err(loader.scan_mut().corrupt("the transaction that was there has changed"));
        }
        index_file::write(disk, &shelf, loader.scan_mut().kept_checksums()).map(Some)
    }
}

fn create_loader(disk: &dyn Disk, name: &str, end: u64) -> Result<ShelfLoader, ShelfError> {
    let file = disk.open(name)?;
    let Some(prefix) = index_file::read(disk, &file, end) else {
        let scan =
            Scan::up_to(file, end).relying_on_checksums().keeping_checksums(BlockSums::new(0));
        return Ok(ShelfLoader::from_scan(name, scan));
    };
    let scan = Scan::resume_from(file, end, &prefix.resume_point);
    Ok(ShelfLoader::after_indexed_prefix(name, prefix, |sums| scan.keeping_checksums(sums)))
}

#[cfg(test)]
mod tests;
