//! Opens a file by its saved index (`index_file`), and updates that index. Both scan only what follows the
//! prefix that the index covers.
//!
//! An index holds nothing but the results of scans that have verified every chain. It is never made from the index
//! of a file that is in use, so a running node shares no memory with the job, and waits for nothing.

use super::ShelfError;
use super::index_file::{self, NewlySavedIndex};
use super::open::ShelfLoader;
use super::scan::Scan;
use super::store::{OpenedShelf, Shelf};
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
            file.vouch_sums(&prefix.sums);
        }
        let scan = Scan::going_on(file, end, &prefix.reached).vouching();
        ShelfLoader::after(name, prefix, |_| scan).finish().map(Some)
    }
}

/// Saves the index of a file that is in use, in steps.
pub struct IndexWriter {
    name: String,
    until: Tip,
    loader: Option<(ShelfLoader, u64)>,
}

impl IndexWriter {
    /// Prepares to index the file `name` up to `until`, a transaction that is on the disk and will never be cut off.
    pub fn new(name: String, until: Tip) -> IndexWriter {
        IndexWriter { name, until, loader: None }
    }

    /// Bytes of the data file that were read so far.
    pub fn moved(&self) -> u64 {
        self.loader.as_ref().map_or(0, |(loader, from)| loader.read_bytes() - from)
    }

    /// The part of the prefix that is indexed, in thousandths.
    pub fn permille(&self) -> u32 {
        self.loader.as_ref().map_or(0, |(loader, _)| loader.permille())
    }

    /// Reads about `budget` bytes more. The first step also reads the previous index, and the last one writes the new
    /// one. Must not be called again after `Some` or an error.
    pub fn step(
        &mut self,
        disk: &dyn Disk,
        budget: u64,
    ) -> Result<Option<NewlySavedIndex>, ShelfError> {
        let (loader, _) = match &mut self.loader {
            Some(begun) => begun,
            None => {
                let loader = begin(disk, &self.name, self.until.offset)?;
                let from = loader.read_bytes();
                self.loader.insert((loader, from))
            }
        };
        let Some(OpenedShelf { shelf, .. }) = loader.step(budget)? else { return Ok(None) };
        if shelf.tip() != self.until {
            return Err(loader.scan().corrupt("the transaction that was there has changed"));
        }
        index_file::write(disk, &shelf, loader.scan().sums()).map(Some)
    }
}

fn begin(disk: &dyn Disk, name: &str, end: u64) -> Result<ShelfLoader, ShelfError> {
    let file = disk.open(name)?;
    Ok(match index_file::read(disk, &file, end) {
        Some(prefix) => {
            let scan = Scan::going_on(file, end, &prefix.reached);
            ShelfLoader::after(name, prefix, |sums| scan.keeping_sums(sums))
        }
        None => ShelfLoader::by(name, Scan::up_to(file, end).keeping_sums(BlockSums::new(0))),
    })
}

#[cfg(test)]
mod tests;
