//! Keeps what is known about the bytes of a file: a CRC32C for each block of 4 KiB.
//!
//! For a completely known block, an array holds the checksum: 4 bytes and a bit per block, or 0.1 % of the file. Of
//! other blocks (the last one, or one that is filled in any order) the table keeps *pieces*: ranges that do not
//! overlap, each with its own checksum. Adjacent pieces are joined, and pieces that fill a block become its checksum.
//! So an append only extends the last piece by the appended bytes, and no known bytes are read for it.
//!
//! A piece without a checksum is *spoilt*: the right bytes are unknown, for example in the rest of a damaged block that
//! was partly overwritten or cut off. All reads of it fail, until verified bytes are written or vouched for there.
//!
//! Ranges without an entry are unknown and cannot be checked. This module does not read or write files.

use std::collections::BTreeMap;
use std::ops::Range;

use super::{CHECK_BLOCK, crc};

/// Checksums of consecutive bytes, by block. They are added to a table when the bytes are verified.
#[derive(Clone, Debug)]
pub struct BlockSums {
    start_offset: u64,
    end: u64,
    /// The checksum of the first block's piece, and of each complete block after it.
    finished_sums: Vec<u32>,
    open_sum: u32,
}

impl BlockSums {
    /// Creates an empty set of checksums for bytes that will begin at `start_offset`.
    pub fn new(start_offset: u64) -> BlockSums {
        BlockSums { start_offset, end: start_offset, finished_sums: Vec::new(), open_sum: 0 }
    }

    /// The checksums of `bytes`, which are at `offset`.
    pub fn of(offset: u64, bytes: &[u8]) -> BlockSums {
        let mut sums = BlockSums::new(offset);
        sums.push(bytes);
        sums
    }

    /// The checksums of a file's first `end` bytes, from what `whole_and_partial_checksums` has returned.
    /// None if their number is wrong.
    pub(crate) fn from_parts(whole: Vec<u32>, rest: u32, end: u64) -> Option<BlockSums> {
        let fits = whole.len() as u64 == end / CHECK_BLOCK;
        fits.then_some(BlockSums { start_offset: 0, end, finished_sums: whole, open_sum: rest })
    }

    pub(crate) fn whole_and_partial_checksums(&self) -> (&[u32], u32) {
        assert_eq!(self.start_offset, 0, "the checksums do not begin with the file");
        (&self.finished_sums, self.open_sum)
    }

    /// The offset of the next byte.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// Whether no bytes were summed.
    pub fn is_empty(&self) -> bool {
        self.start_offset == self.end
    }

    /// Adds the next bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        for (at, bytes) in split_at_block_boundaries(self.end, bytes) {
            self.open_sum = crc::extend_checksum(self.open_sum, bytes);
            self.end = at + bytes.len() as u64;
            if self.end.is_multiple_of(CHECK_BLOCK) {
                self.finished_sums.push(std::mem::take(&mut self.open_sum));
            }
        }
    }

    /// Each range with its checksum. No range crosses the end of a block.
    fn ranges_with_checksums(&self) -> impl Iterator<Item = (Range<u64>, u32)> + '_ {
        let open =
            (!self.end.is_multiple_of(CHECK_BLOCK) && !self.is_empty()).then_some(self.open_sum);
        let first = self.start_offset / CHECK_BLOCK;
        (first..).zip(self.finished_sums.iter().copied().chain(open)).map(|(block, sum)| {
            let from = (block * CHECK_BLOCK).max(self.start_offset);
            (from..((block + 1) * CHECK_BLOCK).min(self.end), sum)
        })
    }
}

/// Splits bytes at the ends of blocks. Returns each part with its offset.
pub(super) fn split_at_block_boundaries(
    offset: u64,
    bytes: &[u8],
) -> impl Iterator<Item = (u64, &[u8])> {
    let mut at = offset;
    let mut rest = bytes;
    std::iter::from_fn(move || {
        let room = (CHECK_BLOCK - at % CHECK_BLOCK).min(rest.len() as u64) as usize;
        let (part, others) = rest.split_at(room);
        let begins = at;
        at += room as u64;
        rest = others;
        (!part.is_empty()).then_some((begins, part))
    })
}

/// A range within one block, and the checksum of its bytes. A piece without a checksum is spoilt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct PartialBlockChecksum {
    pub start: u64,
    pub end: u64,
    pub sum: Option<u32>,
}

impl PartialBlockChecksum {
    pub fn without_checksum(range: Range<u64>) -> PartialBlockChecksum {
        PartialBlockChecksum { start: range.start, end: range.end, sum: None }
    }

    pub fn block_start(&self) -> u64 {
        self.start / CHECK_BLOCK * CHECK_BLOCK
    }

    pub fn range(&self) -> Range<u64> {
        self.start..self.end
    }

    /// Whether the bytes have this checksum. Never true for a spoilt piece.
    pub fn matches_bytes(&self, bytes: &[u8]) -> bool {
        self.sum == Some(crc::of(bytes))
    }
}

/// The known checksums of one file.
#[derive(Default)]
pub(super) struct BlockChecksumTable {
    /// Checksums by block. Undefined for blocks that are not completely known.
    block_checksums: Vec<u32>,
    /// One bit for each block: whether it is completely known.
    whole_block_bitmap: Vec<u64>,
    /// Pieces of all other blocks, by offset. No piece crosses the end of a block.
    partial_sums: BTreeMap<u64, PartialBlockChecksum>,
}

impl BlockChecksumTable {
    /// Adds all known pieces of `range` to `out`, ascending.
    pub fn collect_checksums_in_range(
        &self,
        range: Range<u64>,
        out: &mut Vec<PartialBlockChecksum>,
    ) {
        let range = range.start..range.end.min(self.offset_upper_bound());
        if range.is_empty() {
            return;
        }
        for block in range.start / CHECK_BLOCK..=(range.end - 1) / CHECK_BLOCK {
            let start = block * CHECK_BLOCK;
            let end = (block + 1) * CHECK_BLOCK;
            match self.whole_block_checksum(block) {
                Some(sum) => out.push(PartialBlockChecksum { start, end, sum: Some(sum) }),
                None if self.partial_sums.is_empty() => {}
                None => {
                    let pieces =
                        self.partial_sums.range(start..end.min(range.end)).map(|(_, piece)| piece);
                    out.extend(pieces.filter(|piece| piece.end > range.start));
                }
            }
        }
    }

    /// Checksums of completely known blocks, from `block` on and without a gap; at most `count`.
    pub fn consecutive_checksums_from(&self, block: u64, count: usize) -> &[u32] {
        let from = usize::try_from(block).unwrap_or(usize::MAX).min(self.block_checksums.len());
        let to = from.saturating_add(count).min(self.block_checksums.len());
        let known = (from..to).position(|block| self.whole_block_checksum(block as u64).is_none());
        &self.block_checksums[from..known.map_or(to, |gap| from + gap)]
    }

    /// Whether each byte before `end` has a checksum.
    pub fn knows_all_before(&self, end: u64) -> bool {
        let full_words =
            self.whole_block_bitmap.iter().take_while(|word| **word == u64::MAX).count();
        let start = full_words as u64 * 64 * CHECK_BLOCK;
        let mut rest = Vec::new();
        self.collect_checksums_in_range(start..end.min(start + 64 * CHECK_BLOCK), &mut rest);
        let follows = |at, piece: &PartialBlockChecksum| {
            (piece.start == at && piece.sum.is_some()).then_some(piece.end)
        };
        rest.iter().try_fold(start, follows).is_some_and(|known_end| known_end >= end)
    }

    fn offset_upper_bound(&self) -> u64 {
        let pieces = self.partial_sums.last_key_value().map_or(0, |(_, piece)| piece.end);
        pieces.max(self.block_checksums.len() as u64 * CHECK_BLOCK)
    }

    pub fn known_end_offset(&self) -> u64 {
        let words = self.whole_block_bitmap.iter().enumerate().rev().find(|(_, word)| **word != 0);
        let whole = words
            .map_or(0, |(nth, word)| (nth as u64 * 64 + u64::from(word.bit_width())) * CHECK_BLOCK);
        self.partial_sums.last_key_value().map_or(0, |(_, piece)| piece.end).max(whole)
    }

    /// Removes all pieces that touch `range`, and adds `rests`: the parts of them outside of `range`.
    pub fn forget_range(&mut self, range: Range<u64>, rests: &[PartialBlockChecksum]) {
        let mut known = Vec::new();
        self.collect_checksums_in_range(range, &mut known);
        for piece in known {
            self.remove_piece(piece);
        }
        for rest in rests {
            self.insert(*rest);
        }
    }

    /// Records that `bytes` were written at `offset`. `rests` are the remaining parts of the overwritten pieces.
    pub fn record_write(&mut self, offset: u64, bytes: &[u8], rests: &[PartialBlockChecksum]) {
        self.forget_range(offset..offset + bytes.len() as u64, rests);
        for (at, part) in split_at_block_boundaries(offset, bytes) {
            let end = at + part.len() as u64;
            // If a piece ends here, this is an append. To extend its checksum is cheaper than to join two.
            let before = self.piece_ending_at(at).and_then(|piece| Some((piece, piece.sum?)));
            let (start, sum) = match before {
                Some((piece, sum)) => {
                    self.partial_sums.remove(&piece.start);
                    (piece.start, crc::extend_checksum(sum, part))
                }
                None => (at, crc::of(part)),
            };
            self.insert(PartialBlockChecksum { start, end, sum: Some(sum) });
        }
    }

    /// Adds the checksums of verified bytes. Known checksums are kept, and spoilt pieces are replaced.
    pub fn add_verified_checksums(&mut self, sums: &BlockSums) {
        let mut known = Vec::new();
        for (Range { start: from, end: to }, sum) in sums.ranges_with_checksums() {
            // The usual case when a file is opened: nothing is known from here on.
            if from >= self.offset_upper_bound() {
                self.insert(PartialBlockChecksum { start: from, end: to, sum: Some(sum) });
                continue;
            }
            known.clear();
            self.collect_checksums_in_range(from..to, &mut known);
            let inside = |piece: &PartialBlockChecksum| from <= piece.start && piece.end <= to;
            let stays = known.iter().any(|piece| {
                piece.sum.is_some() && (!inside(piece) || (piece.start, piece.end) == (from, to))
            });
            if stays {
                continue;
            }
            let rests = known.iter().flat_map(|piece| parts_outside_range(piece, from..to));
            self.forget_range(from..to, &Vec::from_iter(rests));
            self.insert(PartialBlockChecksum { start: from, end: to, sum: Some(sum) });
        }
    }

    fn whole_block_checksum(&self, block: u64) -> Option<u32> {
        let word = self.whole_block_bitmap.get((block / 64) as usize)?;
        (word >> (block % 64) & 1 == 1).then(|| self.block_checksums[block as usize])
    }

    fn piece_ending_at(&self, at: u64) -> Option<PartialBlockChecksum> {
        let (_, piece) = self.partial_sums.range(..at).next_back()?;
        (piece.end == at && !at.is_multiple_of(CHECK_BLOCK)).then_some(*piece)
    }

    fn remove_piece(&mut self, piece: PartialBlockChecksum) {
        if self.partial_sums.remove(&piece.start).is_none() {
            let block = piece.start / CHECK_BLOCK;
            self.whole_block_bitmap[(block / 64) as usize] &= !(1 << (block % 64));
        }
    }

    fn insert(&mut self, mut piece: PartialBlockChecksum) {
        if let (Some(before), Some(sum)) = (self.piece_ending_at(piece.start), piece.sum)
            && let Some(first) = before.sum
        {
            self.partial_sums.remove(&before.start);
            let len = (piece.end - piece.start) as usize;
            piece.start = before.start;
            piece.sum = Some(crc32c::crc32c_combine(first, sum, len));
        }
        if let Some(after) = self.partial_sums.get(&piece.end).copied()
            && !piece.end.is_multiple_of(CHECK_BLOCK)
            && let (Some(sum), Some(last)) = (piece.sum, after.sum)
        {
            self.partial_sums.remove(&after.start);
            let len = (after.end - after.start) as usize;
            piece.end = after.end;
            piece.sum = Some(crc32c::crc32c_combine(sum, last, len));
        }
        match piece.sum {
            Some(sum) if piece.end - piece.start == CHECK_BLOCK => {
                let block = (piece.start / CHECK_BLOCK) as usize;
                if self.block_checksums.len() <= block {
                    self.block_checksums.resize(block + 1, 0);
                    self.whole_block_bitmap.resize(block / 64 + 1, 0);
                }
                self.block_checksums[block] = sum;
                self.whole_block_bitmap[block / 64] |= 1 << (block % 64);
            }
            _ => _ = self.partial_sums.insert(piece.start, piece),
        }
    }
}

/// The parts of a piece before and after `range`. They are spoilt, unless the caller computes their checksums.
pub(super) fn parts_outside_range(
    piece: &PartialBlockChecksum,
    range: Range<u64>,
) -> impl Iterator<Item = PartialBlockChecksum> + use<> {
    let before = piece.start..piece.end.min(range.start);
    let after = piece.start.max(range.end)..piece.end;
    let parts = [before, after].into_iter().filter(|part| !part.is_empty());
    parts.map(PartialBlockChecksum::without_checksum)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: usize = CHECK_BLOCK as usize;

    fn bytes(len: usize) -> Vec<u8> {
        (0..len).map(|at| (at * 31 % 251) as u8).collect()
    }

    fn known(table: &BlockChecksumTable, range: Range<u64>) -> Vec<PartialBlockChecksum> {
        let mut known = Vec::new();
        table.collect_checksums_in_range(range, &mut known);
        known
    }

    /// All bytes of `content` are known, with the smallest possible number of pieces.
    fn expect_whole(table: &BlockChecksumTable, content: &[u8]) {
        let pieces = known(table, 0..content.len() as u64);
        assert_eq!(pieces.len(), content.len().div_ceil(BLOCK));
        for (nth, piece) in pieces.iter().enumerate() {
            let range = nth * BLOCK..content.len().min((nth + 1) * BLOCK);
            assert_eq!(piece.range(), range.start as u64..range.end as u64);
            assert!(piece.matches_bytes(&content[range]));
        }
        assert_eq!(table.known_end_offset(), content.len() as u64);
    }

    #[test]
    fn appends_of_any_length_fill_blocks() {
        let content = bytes(5 * BLOCK + 77);
        for step in [1, 100, BLOCK - 1, BLOCK, BLOCK + 1, 3 * BLOCK + 5] {
            let mut table = BlockChecksumTable::default();
            for at in (0..content.len()).step_by(step) {
                table.record_write(at as u64, &content[at..content.len().min(at + step)], &[]);
            }
            expect_whole(&table, &content);
        }
    }

    #[test]
    fn pieces_in_any_order_are_joined() {
        let content = bytes(4 * BLOCK + 1000);
        let mut table = BlockChecksumTable::default();
        for nth in [7, 3, 0, 11, 5, 1, 9, 2, 4, 10, 6, 8] {
            let at = nth * 1500;
            let end = content.len().min(at + 1500);
            match nth % 2 {
                0 => table.record_write(at as u64, &content[at..end], &[]),
                _ => table.add_verified_checksums(&BlockSums::of(at as u64, &content[at..end])),
            }
        }
        expect_whole(&table, &content);
        assert!(table.partial_sums.len() <= 1, "complete blocks are in the array");
    }

    #[test]
    fn vouching_keeps_known_checksums_and_replaces_spoilt_pieces() {
        let content = bytes(2 * BLOCK);
        let mut table = BlockChecksumTable::default();
        table.record_write(0, &content, &[]);
        let other = vec![7; 2 * BLOCK];
        table.add_verified_checksums(&BlockSums::of(0, &other));
        table.add_verified_checksums(&BlockSums::of(100, &other[..50]));
        expect_whole(&table, &content);
        // A write to the second block leaves the rest of it unknown.
        let hole = 5000..6000;
        let rests: Vec<PartialBlockChecksum> = known(&table, hole.clone())
            .iter()
            .flat_map(|it| parts_outside_range(it, hole.clone()))
            .collect();
        table.record_write(5000, &other[..1000], &rests);
        let ranges: Vec<_> =
            known(&table, 4096..8192).iter().map(|it| (it.range(), it.sum.is_some())).collect();
        assert_eq!(ranges, [(4096..5000, false), (5000..6000, true), (6000..8192, false)]);
        table.add_verified_checksums(&BlockSums::of(4096, &content[4096..4500]));
        let ranges: Vec<_> =
            known(&table, 4096..8192).iter().map(|it| (it.range(), it.sum.is_some())).collect();
        assert_eq!(
            ranges,
            [(4096..4500, true), (4500..5000, false), (5000..6000, true), (6000..8192, false)]
        );
        table.add_verified_checksums(&BlockSums::of(4096, &content[4096..]));
        expect_whole(&table, &content);
    }

    #[test]
    fn a_cut_removes_its_entries() {
        let content = bytes(3 * BLOCK + 9);
        let mut table = BlockChecksumTable::default();
        table.record_write(0, &content, &[]);
        let cut = 2 * BLOCK as u64 + 10;
        let rest = PartialBlockChecksum {
            start: 2 * CHECK_BLOCK,
            end: cut,
            sum: Some(crc32c::crc32c(&content[2 * BLOCK..cut as usize])),
        };
        assert_eq!(table.consecutive_checksums_from(1, 100).len(), 2);
        table.forget_range(cut..u64::MAX, &[rest]);
        assert_eq!(table.consecutive_checksums_from(0, 100).len(), 2);
        assert_eq!(
            (
                table.consecutive_checksums_from(1, 1).len(),
                table.consecutive_checksums_from(9, 1).len()
            ),
            (1, 0)
        );
        expect_whole(&table, &content[..cut as usize]);
        table.record_write(cut, &content[cut as usize..], &[]);
        expect_whole(&table, &content);
    }

    #[test]
    fn checksums_do_not_depend_on_how_the_bytes_are_split() {
        let content = bytes(3 * BLOCK);
        for start in [0, 1, BLOCK - 1, BLOCK, 2 * BLOCK + 17] {
            for step in [1, 999, BLOCK] {
                let mut sums = BlockSums::new(start as u64);
                content[start..].chunks(step).for_each(|part| sums.push(part));
                let pieces: Vec<_> = sums.ranges_with_checksums().collect();
                let at_once: Vec<_> = BlockSums::of(start as u64, &content[start..])
                    .ranges_with_checksums()
                    .collect();
                assert_eq!(pieces, at_once);
                for (range, sum) in pieces {
                    let range = range.start as usize..range.end as usize;
                    assert_eq!(sum, crc32c::crc32c(&content[range]));
                }
            }
        }
        assert_eq!(BlockSums::new(7).ranges_with_checksums().count(), 0);
    }
}
