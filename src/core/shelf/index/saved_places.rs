//! The object offsets in the saved index. They stay on the disk, so memory does not grow with the number of objects.
//!
//! They are in pages of `PAGE_BYTES` bytes, ascending by oid. A page has runs of consecutive oids, and then zeros. A
//! run is the number of its objects (2 bytes), the first oid (8), and the offset of each record (8). Memory has the set
//! of all these oids, and the first oid and the checksum of each page.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use roaring::RoaringTreemap;

use crate::shelf::INDEX;
use crate::shelf::store::step_reads::MayWaitForDisk;
use crate::storage::{DiskError, DiskFile, crc};
use crate::types::{Oid, Tip};

pub(super) const PAGE_BYTES: usize = 2048;
const RUN_HEADER_BYTES: usize = 10;

type Page = [u8; PAGE_BYTES];

/// What is kept in memory for each page: its first oid and its checksum.
#[derive(Default)]
pub(in crate::shelf) struct PageOidsAndChecksums {
    first_oids: Vec<u64>,
    checksums: Vec<u32>,
}

impl PageOidsAndChecksums {
    pub fn add_page(&mut self, page: &Page) {
        self.first_oids.push(parse_oid_runs(page).next().map_or(0, |(first, _)| first));
        self.checksums.push(crc::of(page));
    }
}

/// Where the objects that were stored after the base are in the state at `covered_tip`.
pub struct SavedRecordOffsets {
    pub(in crate::shelf) covered_tip: Tip,
    pub(in crate::shelf) oids: RoaringTreemap,
    pub(in crate::shelf) index_file: Arc<dyn DiskFile>,
    pub(in crate::shelf) start: u64,
    pub(super) directory: PageOidsAndChecksums,
    /// The page that was read last, with its number. Objects that are loaded in a row usually share a page.
    pub(super) last_page: Mutex<Option<(usize, Page)>>,
}

impl SavedRecordOffsets {
    /// The offset of the record of one of `oids`.
    pub(in crate::shelf) fn record_offset(
        &self,
        oid: Oid,
        wait: MayWaitForDisk,
    ) -> Result<u64, DiskError> {
        let find = |page: &Page| {
            parse_oid_runs(page).find_map(|(first, offsets)| {
                offsets.get(usize::try_from(oid.0.checked_sub(first)?).ok()?).copied()
            })
        };
        let last_page = || self.last_page.lock().unwrap_or_else(PoisonError::into_inner);
        let number = self.page_number_of(oid);
        let mut offset = last_page()
            .as_ref()
            .filter(|(last, _)| *last == number)
            .and_then(|(_, page)| find(page));
        if offset.is_none() {
            // No lock is held while the disk is waited for.
            let page = self.read_page(number, wait)?;
            offset = find(&page);
            *last_page() = Some((number, page));
        }
        offset.map(u64::from_be_bytes).ok_or_else(|| index_read_error(&"an object is missing"))
    }

    /// Tells the disk that `record_offset` will be called soon.
    pub(in crate::shelf) fn hint_read_ahead(&self, oid: Oid) {
        self.index_file
            .will_read(self.page_file_offset(self.page_number_of(oid)), PAGE_BYTES as u64);
    }

    /// Calls `visit` with all objects and their offsets, ascending.
    pub(in crate::shelf) fn for_each(
        &self,
        mut visit: impl FnMut(Oid, u64) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        for number in 0..self.directory.checksums.len() {
            for (first, offsets) in parse_oid_runs(&self.read_page(number, MayWaitForDisk::Yes)?) {
                for (nth, offset) in offsets.iter().enumerate() {
                    visit(Oid(first + nth as u64), u64::from_be_bytes(*offset))?;
                }
            }
        }
        Ok(())
    }

    fn page_number_of(&self, oid: Oid) -> usize {
        self.directory.first_oids.partition_point(|first| *first <= oid.0).saturating_sub(1)
    }

    fn page_file_offset(&self, page: usize) -> u64 {
        self.start + page as u64 * PAGE_BYTES as u64
    }

    fn read_page(&self, number: usize, wait: MayWaitForDisk) -> Result<Page, DiskError> {
        let at = self.page_file_offset(number);
        let mut page = [0; PAGE_BYTES];
        let read = match wait {
            MayWaitForDisk::Yes => self.index_file.read_at(at, &mut page),
            MayWaitForDisk::No => self.index_file.read_cached(at, &mut page),
        };
        match read {
            Ok(()) if self.directory.checksums.get(number) == Some(&crc::of(&page)) => Ok(page),
            Ok(()) => Err(index_read_error(&format_args!("wrong checksum at offset {at}"))),
            Err(error @ DiskError::NotCached { .. }) => Err(error),
            Err(error) => Err(index_read_error(&error)),
        }
    }
}

/// An error about the index file, which does not make the data file suspect.
fn index_read_error(why: &dyn std::fmt::Display) -> DiskError {
    DiskError::Io {
        verb: "read".into(),
        name: INDEX.into(),
        source: io::Error::other(why.to_string()),
    }
}

/// Whether the error is that of an unreadable page. The same offsets can be found again in the data file.
pub(crate) fn is_unreadable_index_error(error: &DiskError) -> bool {
    matches!(error, DiskError::Io { name, .. } if name == INDEX)
}

/// The first oid and the offsets of each run.
fn parse_oid_runs(page: &Page) -> impl Iterator<Item = (u64, &[[u8; 8]])> {
    let mut rest = &page[..];
    std::iter::from_fn(move || {
        let (count, after) = rest.split_first_chunk()?;
        let (first, after) = after.split_first_chunk()?;
        let offsets;
        (offsets, rest) = after.split_at_checked(8 * usize::from(u16::from_be_bytes(*count)))?;
        (!offsets.is_empty()).then(|| (u64::from_be_bytes(*first), offsets.as_chunks().0))
    })
}

/// Fills pages, and passes each to `on_page_full`.
pub(in crate::shelf) struct OffsetPageWriter<F> {
    on_page_full: F,
    page: Page,
    used_page_bytes: usize,
    /// Where the last run begins in the page, and its last oid.
    run_start_and_last_oid: Option<(usize, u64)>,
    page_directory: PageOidsAndChecksums,
}

impl<F: FnMut(&[u8]) -> Result<(), DiskError>> OffsetPageWriter<F> {
    pub fn new(on_page_full: F) -> OffsetPageWriter<F> {
        OffsetPageWriter {
            on_page_full,
            page: [0; PAGE_BYTES],
            used_page_bytes: 0,
            run_start_and_last_oid: None,
            page_directory: PageOidsAndChecksums::default(),
        }
    }

    /// Adds the offset of an object. Oids must ascend.
    pub fn push(&mut self, Oid(oid): Oid, offset: u64) -> Result<(), DiskError> {
        let run = match self.run_start_and_last_oid {
            Some((run, last)) if oid - 1 == last && self.used_page_bytes + 8 <= PAGE_BYTES => run,
            _ => self.begin_run(oid)?,
        };
        self.page[self.used_page_bytes..][..8].copy_from_slice(&offset.to_be_bytes());
        self.used_page_bytes += 8;
        let count = ((self.used_page_bytes - run - RUN_HEADER_BYTES) / 8) as u16;
        self.page[run..][..2].copy_from_slice(&count.to_be_bytes());
        self.run_start_and_last_oid = Some((run, oid));
        Ok(())
    }

    pub fn finish(mut self) -> Result<PageOidsAndChecksums, DiskError> {
        if self.used_page_bytes > 0 {
            self.flush_page()?;
        }
        Ok(self.page_directory)
    }

    fn begin_run(&mut self, first: u64) -> Result<usize, DiskError> {
        if self.used_page_bytes + RUN_HEADER_BYTES + 8 > PAGE_BYTES {
            self.flush_page()?;
        }
        let run = self.used_page_bytes;
        self.page[run + 2..][..8].copy_from_slice(&first.to_be_bytes());
        self.used_page_bytes += RUN_HEADER_BYTES;
        Ok(run)
    }

    fn flush_page(&mut self) -> Result<(), DiskError> {
        self.page_directory.add_page(&self.page);
        (self.on_page_full)(&self.page)?;
        self.page = [0; PAGE_BYTES];
        self.used_page_bytes = 0;
        Ok(())
    }
}
