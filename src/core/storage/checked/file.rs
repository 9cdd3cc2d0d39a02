//! One handle of a data file: checks reads, and updates the table on writes.

use std::cell::RefCell;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::FailedCheckCounts;
use super::table::FileChecksumState;
use crate::storage::block_repair::apply_patch;
use crate::storage::block_table::{BlockSums, PartialBlockChecksum, outside};
use crate::storage::table_file::{self, BadBlocks, DataFileIdentity};
use crate::storage::{CHECK_BLOCK, Disk, DiskError, DiskFile, crc};
use crate::work;

/// If a read begins or ends inside a block, the rest of the block is read too: in the same call if the total is at most
/// this long, and separately otherwise.
const TOGETHER_BYTES_MAX: u64 = 64 << 10;

/// Bytes read at a time when a whole file is compared with its saved table; a multiple of the block size.
const PIECE_BYTES: usize = 1 << 20;

/// A handle of a data file that checks each read. No other code uses the wrapped handle.
pub(super) struct CheckedFile {
    pub file: Arc<dyn DiskFile>,
    pub table: Arc<FileChecksumState>,
    pub counts: Arc<FailedCheckCounts>,
    pub disk: Arc<dyn Disk>,
    /// Name of the file when it was opened.
    pub data: String,
}

/// Buffers of a thread, so that reads need no allocation.
#[derive(Default)]
struct ReadScratchBuffers {
    known: Vec<PartialBlockChecksum>,
    bytes: Vec<u8>,
}

thread_local! {
    static SCRATCH: RefCell<ReadScratchBuffers> = RefCell::default();
}

/// Whether a read may wait for the disk.
#[derive(Clone, Copy)]
enum ReadBlockingMode {
    Disk,
    /// Only from memory.
    Cache,
}

/// Result of a checked read.
enum ReadOutcome {
    Good,
    /// The first piece with a wrong checksum.
    Bad(PartialBlockChecksum),
}

impl CheckedFile {
    fn read_from(
        &self,
        source: ReadBlockingMode,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<(), DiskError> {
        match source {
            ReadBlockingMode::Disk => self.file.read_at(offset, buf),
            ReadBlockingMode::Cache => self.file.read_cached(offset, buf),
        }
    }

    fn read_checked(
        &self,
        source: ReadBlockingMode,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<(), DiskError> {
        work::read(buf.len());
        if mutant!(ReadUnchecked) {
            return self.read_from(source, offset, buf);
        }
        let mut scratch = SCRATCH.take();
        let read = match self.try_read(source, offset, buf, &mut scratch) {
            Ok(ReadOutcome::Good) => Ok(()),
            Ok(ReadOutcome::Bad(_)) | Err(DiskError::Short { .. }) => {
                self.read_again(offset, buf, &mut scratch)
            }
            Err(error) => Err(error),
        };
        SCRATCH.set(scratch);
        read
    }

    /// Reads `buf` and the rest of all pieces that it touches, and checks them.
    fn read_pieces(
        &self,
        source: ReadBlockingMode,
        offset: u64,
        buf: &mut [u8],
        scratch: &mut ReadScratchBuffers,
    ) -> Result<ReadOutcome, DiskError> {
        let end = offset + buf.len() as u64;
        let Some((first, last)) = scratch.known.first().zip(scratch.known.last()) else {
            return self.read_from(source, offset, buf).map(|()| ReadOutcome::Good);
        };
        let span = first.from.min(offset)..last.to.max(end);
        let bytes = &mut scratch.bytes;
        if span == (offset..end) {
            self.read_from(source, offset, buf)?;
            return Ok(first_bad(&scratch.known, &[(offset, buf)]));
        }
        let before = (offset - span.start) as usize;
        if span.end - span.start <= TOGETHER_BYTES_MAX {
            bytes.resize((span.end - span.start) as usize, 0);
            self.read_from(source, span.start, bytes)?;
            buf.copy_from_slice(&bytes[before..before + buf.len()]);
            return Ok(first_bad(&scratch.known, &[(span.start, bytes)]));
        }
        bytes.resize(before + (span.end - end) as usize, 0);
        self.read_from(source, offset, buf)?;
        let (head, tail) = bytes.split_at_mut(before);
        if !head.is_empty() {
            self.read_from(source, span.start, head)?;
        }
        if !tail.is_empty() {
            self.read_from(source, end, tail)?;
        }
        Ok(first_bad(&scratch.known, &[(span.start, head), (offset, buf), (end, tail)]))
    }

    /// Copies the entries of the table, and then reads.
    fn try_read(
        &self,
        source: ReadBlockingMode,
        offset: u64,
        buf: &mut [u8],
        scratch: &mut ReadScratchBuffers,
    ) -> Result<ReadOutcome, DiskError> {
        scratch.known.clear();
        let end = offset.saturating_add(buf.len() as u64);
        self.table.read().known(offset..end, &mut scratch.known);
        self.read_pieces(source, offset, buf, scratch)
    }

    fn read_again(
        &self,
        offset: u64,
        buf: &mut [u8],
        scratch: &mut ReadScratchBuffers,
    ) -> Result<(), DiskError> {
        let changing = self.table.change();
        let read = self.try_read(ReadBlockingMode::Disk, offset, buf, scratch);
        drop(changing);
        let bad = match read {
            Ok(ReadOutcome::Good) => {
                self.counts.transient.fetch_add(1, Ordering::Relaxed);
                return Ok(());
            }
            Ok(ReadOutcome::Bad(piece)) => piece.block_start(),
            Err(DiskError::Short { name, .. }) => match self.lost_from(scratch)? {
                Some(block) => block,
                None => return Err(DiskError::Short { name, offset, wanted: buf.len() as u64 }),
            },
            Err(error) => return Err(error),
        };
        self.counts.rotten.fetch_add(1, Ordering::Relaxed);
        Err(DiskError::Rot { name: self.file.name().to_owned(), offset: bad })
    }

    fn read_each(&self, offset: u64, piece: &mut [u8]) {
        let size = CHECK_BLOCK as usize;
        for (at, block) in (offset..).step_by(size).zip(piece.chunks_mut(size)) {
            if self.file.read_at(at, block).is_err() {
                block.fill(0);
            }
        }
    }

    fn lost_from(&self, scratch: &ReadScratchBuffers) -> Result<Option<u64>, DiskError> {
        let len = self.file.len()?;
        Ok(scratch.known.iter().find(|piece| piece.to > len).map(PartialBlockChecksum::block_start))
    }

    /// The remaining parts of pieces that `range` touches, with their checksums. `new` are the bytes that will be
    /// written to `range`; empty for a cut. Must be called before the change.
    fn rests(&self, range: Range<u64>, new: &[u8]) -> Vec<PartialBlockChecksum> {
        let mut known = Vec::new();
        self.table.read().known(range.clone(), &mut known);
        let edges = known.iter().filter(|piece| piece.from < range.start || piece.to > range.end);
        edges.flat_map(|piece| self.rest_of(piece, range.clone(), new)).collect()
    }

    fn rest_of(
        &self,
        piece: &PartialBlockChecksum,
        range: Range<u64>,
        new: &[u8],
    ) -> Vec<PartialBlockChecksum> {
        let mut rests: Vec<PartialBlockChecksum> = outside(piece, range.clone()).collect();
        let mut bytes = vec![0; (piece.to - piece.from) as usize];
        // Two attempts, because the first read may be misdirected and return the data of another offset.
        for _ in 0..2 {
            if self.holds(piece, &range, new, &mut bytes) {
                for rest in &mut rests {
                    rest.sum = Some(crc::of(within(&bytes, piece.from, rest.range())));
                }
                break;
            }
        }
        rests
    }

    /// Reads a piece into `bytes` and returns whether its checksum matches. The checksum may already be that of the
    /// `new` bytes in `range`, so a match with those in place also shows that the other bytes are correct.
    fn holds(
        &self,
        piece: &PartialBlockChecksum,
        range: &Range<u64>,
        new: &[u8],
        bytes: &mut [u8],
    ) -> bool {
        // An unreadable piece has no known bytes.
        if piece.sum.is_none() || self.file.read_at(piece.from, bytes).is_err() {
            return false;
        }
        if piece.is_of(bytes) {
            return true;
        }
        apply_patch(range.start, new, piece.from, bytes);
        piece.is_of(bytes)
    }
}

/// The part of `bytes`, which begin at `offset`, that is in `range`.
fn within(bytes: &[u8], offset: u64, range: Range<u64>) -> &[u8] {
    let end = offset + bytes.len() as u64;
    let from = range.start.max(offset);
    let to = range.end.min(end);
    if from >= to {
        return &[];
    }
    &bytes[(from - offset) as usize..(to - offset) as usize]
}

/// `parts` are the consecutive bytes that were read, each part with its offset.
fn first_bad(known: &[PartialBlockChecksum], parts: &[(u64, &[u8])]) -> ReadOutcome {
    let sum = |piece: &PartialBlockChecksum| {
        parts.iter().map(|(at, bytes)| within(bytes, *at, piece.range())).fold(0, crc::append)
    };
    match known.iter().find(|piece| piece.sum != Some(sum(piece))) {
        Some(piece) => ReadOutcome::Bad(*piece),
        None => ReadOutcome::Good,
    }
}

impl DiskFile for CheckedFile {
    fn name(&self) -> &str {
        self.file.name()
    }

    fn is_named(&self, name: &str) -> Result<bool, DiskError> {
        self.file.is_named(name)
    }

    fn lead_to(&self, name: &str) -> Result<(), DiskError> {
        self.file.lead_to(name)
    }

    fn len(&self) -> Result<u64, DiskError> {
        self.file.len()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.read_checked(ReadBlockingMode::Disk, offset, buf)
    }

    fn read_cached(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.read_checked(ReadBlockingMode::Cache, offset, buf)
    }

    fn will_read(&self, offset: u64, len: u64) {
        let first = offset - offset % CHECK_BLOCK;
        self.file.will_read(first, (offset + len).next_multiple_of(CHECK_BLOCK) - first);
    }

    fn read_unchecked(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        work::read(buf.len());
        self.file.read_at(offset, buf)
    }

    fn vouch(&self, offset: u64, bytes: &[u8]) {
        self.vouch_sums(&BlockSums::of(offset, bytes));
    }

    fn vouch_sums(&self, sums: &BlockSums) {
        if !sums.is_empty() {
            let _changing = self.table.change();
            self.table.write().vouch(sums);
        }
    }

    fn forget_sums(&self) {
        let _changing = self.table.change();
        self.table.begin_anew();
    }

    fn identify(&self, of: DataFileIdentity, base_end: u64) {
        self.table.identify(of, base_end);
    }

    fn bad_blocks(&self) -> Result<Option<BadBlocks>, DiskError> {
        let saved = table_file::read(&*self.disk, &self.data)?;
        saved.map(|saved| saved.compare(&*self.file)).transpose()
    }

    fn believe_saved(
        &self,
        of: DataFileIdentity,
        end: u64,
        needed: &[Range<u64>],
    ) -> Result<Option<Vec<u64>>, DiskError> {
        let saved = table_file::read(&*self.disk, &self.data)?.filter(|saved| saved.of == of);
        let Some(saved) = saved else { return Ok(None) };
        let _changing = self.table.change();
        let len = self.file.len()?;
        let mut good = vec![BlockSums::new(0)];
        let mut bad = Vec::new();
        let mut piece = vec![0; PIECE_BYTES];
        for at in (0..end).step_by(CHECK_BLOCK as usize) {
            let nth = at as usize % PIECE_BYTES;
            if nth == 0 {
                let present_len = len.saturating_sub(at).min(PIECE_BYTES as u64) as usize;
                // An unreadable block counts as damaged.
                if self.file.read_at(at, &mut piece[..present_len]).is_err() {
                    self.read_each(at, &mut piece[..present_len]);
                }
            }
            let block = &piece[nth..nth + CHECK_BLOCK as usize];
            if at + CHECK_BLOCK > len || saved.sum(at / CHECK_BLOCK) != Some(crc::of(block)) {
                bad.push(at);
                good.push(BlockSums::new(at + CHECK_BLOCK));
            } else if let Some(run) = good.last_mut() {
                run.push(block);
            }
        }
        let touches =
            |at: &u64| needed.iter().any(|range| range.start < at + CHECK_BLOCK && *at < range.end);
        if bad.iter().any(touches) {
            return Ok(None);
        }
        let mut table = self.table.write();
        good.iter().for_each(|sums| table.vouch(sums));
        if !mutant!(BadBaseServed) {
            for block in bad.iter().map(|from| *from..(from + CHECK_BLOCK).min(end)) {
                table.forget(block.clone(), &[PartialBlockChecksum::spoilt(block)]);
            }
        }
        Ok(Some(bad))
    }

    fn is_checked(&self) -> bool {
        true
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        let _changing = self.table.change();
        let range = offset..offset + data.len() as u64;
        let rests = self.rests(range.clone(), data);
        let mut known = Vec::new();
        self.table.read().known(range.clone(), &mut known);
        if !known.is_empty() {
            self.table.changes.fetch_add(1, Ordering::Release);
        }
        let written = self.file.write_at(offset, data);
        let mut blocks = self.table.write();
        match written {
            Ok(()) => blocks.write(offset, data, &rests),
            Err(_) => {
                // Any part of the data may have been written, so the known bytes there are spoilt.
                let mut spoilt = Vec::new();
                blocks.known(range.clone(), &mut spoilt);
                let spoilt = spoilt.iter().map(|piece| {
                    PartialBlockChecksum::spoilt(
                        piece.from.max(range.start)..piece.to.min(range.end),
                    )
                });
                let remaining: Vec<PartialBlockChecksum> =
                    rests.into_iter().chain(spoilt).collect();
                blocks.forget(range, &remaining);
            }
        }
        written
    }

    fn truncate(&self, len: u64) -> Result<(), DiskError> {
        let _changing = self.table.change();
        let rests = self.rests(len..u64::MAX, &[]);
        self.file.truncate(len)?;
        self.table.write().forget(len..u64::MAX, &rests);
        self.table.synced.fetch_min(len, Ordering::AcqRel);
        self.table.changes.fetch_add(1, Ordering::Release);
        Ok(())
    }

    fn sync(&self) -> Result<(), DiskError> {
        let changes = self.table.changes.load(Ordering::Acquire);
        let end = self.table.read().end();
        self.file.sync()?;
        // Bytes that were cut off or overwritten in the meantime were not synced.
        let _changing = self.table.change();
        if changes == self.table.changes.load(Ordering::Acquire) {
            self.table.synced.fetch_max(end, Ordering::AcqRel);
        }
        Ok(())
    }
}
