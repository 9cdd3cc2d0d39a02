//! The object offsets in the saved index. They stay on the disk, so memory does not grow with the number of objects.
//!
//! They are in pages of `PAGE` bytes, ascending by oid. A page has runs of consecutive oids, and then zeros. A run is
//! the number of its objects (2 bytes), the first oid (8), and the offset of each record (8). Memory has the set of all
//! these oids, and the first oid and the checksum of each page.

use std::io;
use std::sync::Arc;

use roaring::RoaringTreemap;

use super::INDEX;
use super::step_reads::MayWaitForDisk;
use crate::storage::{DiskError, DiskFile, crc};
use crate::types::{Oid, Tip};

pub(super) const PAGE: usize = 2048;
const RUN_HEAD: usize = 10;

type Page = [u8; PAGE];

/// What is kept in memory for each page: its first oid and its checksum.
#[derive(Default)]
pub(super) struct PageOidsAndChecksums {
    firsts: Vec<u64>,
    sums: Vec<u32>,
}

impl PageOidsAndChecksums {
    pub fn add(&mut self, page: &Page) {
        self.firsts.push(runs(page).next().map_or(0, |(first, _)| first));
        self.sums.push(crc::of(page));
    }
}

/// Where the objects that were stored after the base are in the state at `tip`.
pub struct SavedRecordOffsets {
    pub(super) tip: Tip,
    pub(super) oids: RoaringTreemap,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) start: u64,
    pub(super) directory: PageOidsAndChecksums,
}

impl SavedRecordOffsets {
    /// The offset of the record of one of `oids`.
    pub(super) fn get(&self, oid: Oid, wait: MayWaitForDisk) -> Result<u64, DiskError> {
        let page = self.read(self.page_of(oid), wait)?;
        let offset = runs(&page).find_map(|(first, offsets)| {
            offsets.get(usize::try_from(oid.0.checked_sub(first)?).ok()?).copied()
        });
        offset.map(u64::from_be_bytes).ok_or_else(|| unreadable(&"an object is missing"))
    }

    /// Tells the disk that `get` will be called soon.
    pub(super) fn will_get(&self, oid: Oid) {
        self.file.will_read(self.offset_of(self.page_of(oid)), PAGE as u64);
    }

    /// Calls `visit` with all objects and their offsets, ascending.
    pub(super) fn for_each(
        &self,
        mut visit: impl FnMut(Oid, u64) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        for number in 0..self.directory.sums.len() {
            for (first, offsets) in runs(&self.read(number, MayWaitForDisk::Yes)?) {
                for (nth, offset) in offsets.iter().enumerate() {
                    visit(Oid(first + nth as u64), u64::from_be_bytes(*offset))?;
                }
            }
        }
        Ok(())
    }

    fn page_of(&self, oid: Oid) -> usize {
        self.directory.firsts.partition_point(|first| *first <= oid.0).saturating_sub(1)
    }

    fn offset_of(&self, page: usize) -> u64 {
        self.start + page as u64 * PAGE as u64
    }

    fn read(&self, number: usize, wait: MayWaitForDisk) -> Result<Page, DiskError> {
        let at = self.offset_of(number);
        let mut page = [0; PAGE];
        let read = match wait {
            MayWaitForDisk::Yes => self.file.read_at(at, &mut page),
            MayWaitForDisk::No => self.file.read_cached(at, &mut page),
        };
        match read {
            Ok(()) if self.directory.sums.get(number) == Some(&crc::of(&page)) => Ok(page),
            Ok(()) => Err(unreadable(&format_args!("wrong checksum at offset {at}"))),
            Err(error @ DiskError::NotCached { .. }) => Err(error),
            Err(error) => Err(unreadable(&error)),
        }
    }
}

/// An error about the index file, which does not make the data file suspect.
fn unreadable(why: &dyn std::fmt::Display) -> DiskError {
    DiskError::Io { verb: "read", name: INDEX.into(), source: io::Error::other(why.to_string()) }
}

/// Whether the error is that of an unreadable page. The same offsets can be found again in the data file.
pub(crate) fn is_lost_page(error: &DiskError) -> bool {
    matches!(error, DiskError::Io { name, .. } if name == INDEX)
}

/// The first oid and the offsets of each run.
fn runs(page: &Page) -> impl Iterator<Item = (u64, &[[u8; 8]])> {
    let mut rest = &page[..];
    std::iter::from_fn(move || {
        let (count, after) = rest.split_first_chunk()?;
        let (first, after) = after.split_first_chunk()?;
        let offsets;
        (offsets, rest) = after.split_at_checked(8 * usize::from(u16::from_be_bytes(*count)))?;
        (!offsets.is_empty()).then(|| (u64::from_be_bytes(*first), offsets.as_chunks().0))
    })
}

/// Fills pages, and passes each to `full`.
pub(super) struct OffsetPageWriter<F> {
    full: F,
    page: Page,
    used: usize,
    /// Where the last run begins in the page, and its last oid.
    run: Option<(usize, u64)>,
    directory: PageOidsAndChecksums,
}

impl<F: FnMut(&[u8]) -> Result<(), DiskError>> OffsetPageWriter<F> {
    pub fn new(full: F) -> OffsetPageWriter<F> {
        OffsetPageWriter {
            full,
            page: [0; PAGE],
            used: 0,
            run: None,
            directory: PageOidsAndChecksums::default(),
        }
    }

    /// Adds the offset of an object. Oids must ascend.
    pub fn push(&mut self, Oid(oid): Oid, offset: u64) -> Result<(), DiskError> {
        let run = match self.run {
            Some((run, last)) if oid - 1 == last && self.used + 8 <= PAGE => run,
            _ => self.begin_run(oid)?,
        };
        self.page[self.used..][..8].copy_from_slice(&offset.to_be_bytes());
        self.used += 8;
        let count = ((self.used - run - RUN_HEAD) / 8) as u16;
        self.page[run..][..2].copy_from_slice(&count.to_be_bytes());
        self.run = Some((run, oid));
        Ok(())
    }

    pub fn finish(mut self) -> Result<PageOidsAndChecksums, DiskError> {
        if self.used > 0 {
            self.end_page()?;
        }
        Ok(self.directory)
    }

    fn begin_run(&mut self, first: u64) -> Result<usize, DiskError> {
        if self.used + RUN_HEAD + 8 > PAGE {
            self.end_page()?;
        }
        let run = self.used;
        self.page[run + 2..][..8].copy_from_slice(&first.to_be_bytes());
        self.used += RUN_HEAD;
        Ok(run)
    }

    fn end_page(&mut self) -> Result<(), DiskError> {
        self.directory.add(&self.page);
        (self.full)(&self.page)?;
        self.page = [0; PAGE];
        self.used = 0;
        Ok(())
    }
}
