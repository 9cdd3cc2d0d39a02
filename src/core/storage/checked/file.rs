//! One handle of a data file: checks reads, and updates the table on writes.

use std::cell::RefCell;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::FailedCheckCounts;
use super::table::FileChecksumState;
use crate::storage::block_repair::apply_patch;
use crate::storage::block_table::{BlockSums, PartialBlockChecksum, parts_outside_range};
use crate::storage::table_file::{self, BadBlocks, DataFileIdentity};
use crate::storage::{CHECK_BLOCK, Disk, DiskError, DiskFile, crc};
use crate::types::Chain;
use crate::work;

/// If a read begins or ends inside a block, the rest of the block is read too: in the same call if the total is at most
/// this long, and separately otherwise.
const SINGLE_READ_BYTES_MAX: u64 = 64 << 10;

/// Bytes read at a time when a whole file is compared with its saved table; a multiple of the block size.
const COMPARE_CHUNK_BYTES: usize = 1 << 20;

/// A handle of a data file that checks each read. No other code uses the wrapped handle.
pub(super) struct CheckedFile {
    pub inner_file: Arc<dyn DiskFile>,
    pub checksum_state: Arc<FileChecksumState>,
    pub failed_check_counts: Arc<FailedCheckCounts>,
    pub disk: Arc<dyn Disk>,
    /// Name of the file when it was opened.
    pub data: String,
}

/// Buffers of a thread, so that reads need no allocation.
#[derive(Default)]
struct ReadScratchBuffers {
    expected_sums: Vec<PartialBlockChecksum>,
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
    fn read_inner_file(
        &self,
        source: ReadBlockingMode,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<(), DiskError> {
        match source {
            ReadBlockingMode::Disk => self.inner_file.read_at(offset, buf),
            ReadBlockingMode::Cache => self.inner_file.read_cached(offset, buf),
        }
    }

    fn read_checked(
        &self,
        source: ReadBlockingMode,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<(), DiskError> {
        work::count_file_read(buf.len());
        if mutant!(ReadUnchecked) {
            return self.read_inner_file(source, offset, buf);
        }
        let mut scratch = SCRATCH.take();
        let read = match self.try_checked_read(source, offset, buf, &mut scratch) {
            Ok(ReadOutcome::Good) => Ok(()),
            Ok(ReadOutcome::Bad(_)) | Err(DiskError::Short { .. }) => {
                self.retry_read_under_lock(offset, buf, &mut scratch)
            }
            Err(error) => Err(error),
        };
        SCRATCH.set(scratch);
        read
    }

    /// Reads `buf` and the rest of all pieces that it touches, and checks them.
    fn read_and_verify_pieces(
        &self,
        source: ReadBlockingMode,
        offset: u64,
        buf: &mut [u8],
        scratch: &mut ReadScratchBuffers,
    ) -> Result<ReadOutcome, DiskError> {
        let end = offset + buf.len() as u64;
        let ReadScratchBuffers { expected_sums, bytes } = scratch;
        let Some((first, last)) = expected_sums.first().zip(expected_sums.last()) else {
            return self.read_inner_file(source, offset, buf).map(|()| ReadOutcome::Good);
        };
        let span = first.start.min(offset)..last.end.max(end);
        if span == (offset..end) {
            self.read_inner_file(source, offset, buf)?;
            return Ok(find_checksum_mismatch(expected_sums, &[(offset, buf)]));
        }
        let before = (offset - span.start) as usize;
        if span.end - span.start <= SINGLE_READ_BYTES_MAX {
            bytes.resize((span.end - span.start) as usize, 0);
            self.read_inner_file(source, span.start, bytes)?;
            buf.copy_from_slice(&bytes[before..before + buf.len()]);
            return Ok(find_checksum_mismatch(expected_sums, &[(span.start, bytes)]));
        }
        bytes.resize(before + (span.end - end) as usize, 0);
        self.read_inner_file(source, offset, buf)?;
        let (head, tail) = bytes.split_at_mut(before);
        if !head.is_empty() {
            self.read_inner_file(source, span.start, head)?;
        }
        if !tail.is_empty() {
            self.read_inner_file(source, end, tail)?;
        }
        Ok(find_checksum_mismatch(expected_sums, &[(span.start, head), (offset, buf), (end, tail)]))
    }

    /// Copies the entries of the table, and then reads.
    fn try_checked_read(
        &self,
        source: ReadBlockingMode,
        offset: u64,
        buf: &mut [u8],
        scratch: &mut ReadScratchBuffers,
    ) -> Result<ReadOutcome, DiskError> {
        scratch.expected_sums.clear();
        let end = offset.saturating_add(buf.len() as u64);
        let expected = &mut scratch.expected_sums;
        self.checksum_state.read_lock_table().collect_checksums_in_range(offset..end, expected);
        self.read_and_verify_pieces(source, offset, buf, scratch)
    }

    fn retry_read_under_lock(
        &self,
        offset: u64,
        buf: &mut [u8],
        scratch: &mut ReadScratchBuffers,
    ) -> Result<(), DiskError> {
        let changing = self.checksum_state.lock_for_change();
        let read = self.try_checked_read(ReadBlockingMode::Disk, offset, buf, scratch);
        drop(changing);
        let bad = match read {
            Ok(ReadOutcome::Good) => {
                self.failed_check_counts.transient_failures.fetch_add(1, Ordering::Relaxed);
                return Ok(());
            }
            Ok(ReadOutcome::Bad(piece)) => piece.block_start(),
            Err(DiskError::Short { name, .. }) => {
                let len = self.inner_file.len()?;
                let missing = scratch.expected_sums.iter().find(|piece| piece.end > len);
                let wanted = buf.len() as u64;
                missing.ok_or(DiskError::Short { name, offset, wanted })?.block_start()
            }
            Err(error) => return Err(error),
        };
        self.failed_check_counts.persistent_failures.fetch_add(1, Ordering::Relaxed);
        Err(DiskError::Rot { name: self.inner_file.name().to_owned(), offset: bad })
    }

    /// Notes if the file is shorter than `end`, although its bytes up to there are known.
    fn note_if_truncated_before(&self, end: u64) {
        let Some(len) = self.inner_file.len().ok().filter(|len| *len < end) else { return };
        let mut last = Vec::new();
        self.checksum_state.read_lock_table().collect_checksums_in_range(end - 1..end, &mut last);
        if !last.is_empty() {
            let mut noted = self.checksum_state.lock_truncated_range();
            let earlier = noted.take().unwrap_or(len..end);
            *noted = Some(earlier.start.min(len)..earlier.end.max(end));
        }
    }

    fn read_blocks_or_zero_fill(&self, offset: u64, piece: &mut [u8]) {
        let size = CHECK_BLOCK as usize;
        for (at, block) in (offset..).step_by(size).zip(piece.chunks_mut(size)) {
            if self.inner_file.read_at(at, block).is_err() {
                block.fill(0);
            }
        }
    }

    /// The remaining parts of pieces that `range` touches, with their checksums. `new` are the bytes that will be
    /// written to `range`; empty for a cut. Must be called before the change.
    fn checksums_around_range(&self, range: Range<u64>, new: &[u8]) -> Vec<PartialBlockChecksum> {
        let mut known = Vec::new();
        self.checksum_state.read_lock_table().collect_checksums_in_range(range.clone(), &mut known);
        let edges = known.iter().filter(|piece| piece.start < range.start || piece.end > range.end);
        edges.flat_map(|piece| self.checksum_piece_remainders(piece, range.clone(), new)).collect()
    }

    fn checksum_piece_remainders(
        &self,
        piece: &PartialBlockChecksum,
        range: Range<u64>,
        new: &[u8],
    ) -> Vec<PartialBlockChecksum> {
        let mut rests: Vec<_> = parts_outside_range(piece, range.clone()).collect();
        let mut bytes = vec![0; (piece.end - piece.start) as usize];
        // Two attempts, because the first read may be misdirected and return the data of another offset.
        for _ in 0..2 {
            if self.read_and_verify_piece(piece, &range, new, &mut bytes) {
                for rest in &mut rests {
                    rest.sum =
                        Some(crc::of(slice_at_file_range(&bytes, piece.start, rest.range())));
                }
                break;
            }
        }
        rests
    }

    /// Reads a piece into `bytes` and returns whether its checksum matches. The checksum may already be that of the
    /// `new` bytes in `range`, so a match with those in place also shows that the other bytes are correct.
    fn read_and_verify_piece(
        &self,
        piece: &PartialBlockChecksum,
        range: &Range<u64>,
        new: &[u8],
        bytes: &mut [u8],
    ) -> bool {
        // An unreadable piece has no known bytes.
        if piece.sum.is_none() || self.inner_file.read_at(piece.start, bytes).is_err() {
            return false;
        }
        if piece.matches_bytes(bytes) {
            return true;
        }
        apply_patch(range.start, new, piece.start, bytes);
        piece.matches_bytes(bytes)
    }
}

/// The part of `bytes`, which begin at `offset`, that is in `range`.
fn slice_at_file_range(bytes: &[u8], offset: u64, range: Range<u64>) -> &[u8] {
    let end = offset + bytes.len() as u64;
    let from = range.start.max(offset);
    let to = range.end.min(end);
    if from >= to {
        return &[];
    }
    &bytes[(from - offset) as usize..(to - offset) as usize]
}

/// `parts` are the consecutive bytes that were read, each part with its offset.
fn find_checksum_mismatch(known: &[PartialBlockChecksum], parts: &[(u64, &[u8])]) -> ReadOutcome {
    let sum = |piece: &PartialBlockChecksum| {
        let slices = parts.iter().map(|(at, bytes)| slice_at_file_range(bytes, *at, piece.range()));
        slices.fold(0, crc::extend_checksum)
    };
    let mismatch = known.iter().find(|piece| piece.sum != Some(sum(piece)));
    mismatch.map_or(ReadOutcome::Good, |piece| ReadOutcome::Bad(*piece))
}

impl DiskFile for CheckedFile {
    fn name(&self) -> &str {
        self.inner_file.name()
    }

    fn is_named(&self, name: &str) -> Result<bool, DiskError> {
        self.inner_file.is_named(name)
    }

    fn lead_to(&self, name: &str) -> Result<(), DiskError> {
        self.inner_file.lead_to(name)
    }

    fn len(&self) -> Result<u64, DiskError> {
        self.inner_file.len()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.read_checked(ReadBlockingMode::Disk, offset, buf)
    }

    fn read_cached(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.read_checked(ReadBlockingMode::Cache, offset, buf)
    }

    fn will_read(&self, offset: u64, len: u64) {
        let first = offset - offset % CHECK_BLOCK;
        self.inner_file.will_read(first, (offset + len).next_multiple_of(CHECK_BLOCK) - first);
    }

    fn start_writing(&self, offset: u64, len: u64) {
        self.inner_file.start_writing(offset, len);
    }

    fn read_unchecked(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        work::count_file_read(buf.len());
        self.inner_file.read_at(offset, buf)
    }

    fn vouch(&self, offset: u64, bytes: &[u8]) {
        self.vouch_sums(&BlockSums::of(offset, bytes));
    }

    fn vouch_sums(&self, sums: &BlockSums) {
        if !sums.is_empty() {
            let _changing = self.checksum_state.lock_for_change();
            self.checksum_state.write_lock_table().add_verified_checksums(sums);
        }
    }

    fn forget_sums(&self) {
        let _changing = self.checksum_state.lock_for_change();
        self.checksum_state.forget_all_checksums();
    }

    fn identify(&self, of: DataFileIdentity, base_end: u64) {
        self.checksum_state.set_file_identity(of, base_end);
    }

    fn take_truncated_range(&self, end: u64) -> Option<Range<u64>> {
        self.note_if_truncated_before(end);
        self.checksum_state.lock_truncated_range().take()
    }

    fn checked_base(&self) -> Option<(Chain, u64)> {
        self.checksum_state.checked_base()
    }

    fn bad_blocks(&self) -> Result<Option<BadBlocks>, DiskError> {
        let saved = table_file::read(&*self.disk, &self.data)?;
        saved.map(|saved| saved.find_changed_blocks(&*self.inner_file)).transpose()
    }

    fn believe_saved(
        &self,
        of: DataFileIdentity,
        end: u64,
        needed: &[Range<u64>],
    ) -> Result<Option<Vec<u64>>, DiskError> {
        let saved =
            table_file::read(&*self.disk, &self.data)?.filter(|saved| saved.file_identity == of);
        let Some(saved) = saved else { return Ok(None) };
        let _changing = self.checksum_state.lock_for_change();
        let len = self.inner_file.len()?;
        let mut good = vec![BlockSums::new(0)];
        let mut bad = Vec::new();
        let mut piece = vec![0; COMPARE_CHUNK_BYTES];
        for at in (0..end).step_by(CHECK_BLOCK as usize) {
            let nth = at as usize % COMPARE_CHUNK_BYTES;
            if nth == 0 {
                let present_len = len.saturating_sub(at).min(COMPARE_CHUNK_BYTES as u64) as usize;
                // An unreadable block counts as damaged.
                if self.inner_file.read_at(at, &mut piece[..present_len]).is_err() {
                    self.read_blocks_or_zero_fill(at, &mut piece[..present_len]);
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
        let mut table = self.checksum_state.write_lock_table();
        good.iter().for_each(|sums| table.add_verified_checksums(sums));
        if !mutant!(BadBaseServed) {
            for block in bad.iter().map(|from| *from..(from + CHECK_BLOCK).min(end)) {
                table.forget_range(block.clone(), &[PartialBlockChecksum::without_checksum(block)]);
            }
        }
        Ok(Some(bad))
    }

    fn is_checked(&self) -> bool {
        true
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        let _changing = self.checksum_state.lock_for_change();
        let range = offset..offset + data.len() as u64;
        let rests = self.checksums_around_range(range.clone(), data);
        let mut known = Vec::new();
        self.checksum_state.read_lock_table().collect_checksums_in_range(range.clone(), &mut known);
        if known.is_empty() {
            // This write would make the file long enough again.
            self.note_if_truncated_before(offset);
        } else {
            self.checksum_state.overwrite_count.fetch_add(1, Ordering::Release);
        }
        let written = self.inner_file.write_at(offset, data);
        let mut blocks = self.checksum_state.write_lock_table();
        match written {
            Ok(()) => blocks.record_write(offset, data, &rests),
            Err(_) => {
                // Any part of the data may have been written, so the known bytes there are spoilt.
                let mut spoilt = Vec::new();
                blocks.collect_checksums_in_range(range.clone(), &mut spoilt);
                let spoilt = spoilt.iter().map(|piece| {
                    let overlap = piece.start.max(range.start)..piece.end.min(range.end);
                    PartialBlockChecksum::without_checksum(overlap)
                });
                let remaining: Vec<_> = rests.into_iter().chain(spoilt).collect();
                blocks.forget_range(range, &remaining);
            }
        }
        written
    }

    fn hold_blocks(&self, end: u64) -> Result<(), DiskError> {
        self.inner_file.hold_blocks(end)
    }

    fn truncate(&self, len: u64) -> Result<(), DiskError> {
        let _changing = self.checksum_state.lock_for_change();
        let rests = self.checksums_around_range(len..u64::MAX, &[]);
        self.inner_file.truncate(len)?;
        self.checksum_state.write_lock_table().forget_range(len..u64::MAX, &rests);
        self.checksum_state.synced_offset.fetch_min(len, Ordering::AcqRel);
        self.checksum_state.overwrite_count.fetch_add(1, Ordering::Release);
        Ok(())
    }

    fn sync(&self) -> Result<(), DiskError> {
        let changes = self.checksum_state.overwrite_count.load(Ordering::Acquire);
        let end = self.checksum_state.read_lock_table().known_end_offset();
        self.inner_file.sync()?;
        // Bytes that were cut off or overwritten in the meantime were not synced.
        let _changing = self.checksum_state.lock_for_change();
        if changes == self.checksum_state.overwrite_count.load(Ordering::Acquire) {
            self.checksum_state.synced_offset.fetch_max(end, Ordering::AcqRel);
        }
        Ok(())
    }
}
