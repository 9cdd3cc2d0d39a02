//! Records where a file is damaged, and finds the hashes that can verify a repair.
//!
//! If a read of an open shelf returns wrong bytes, the offset of the 4 KiB block is recorded as a *suspect block*. It
//! is kept here until the repair takes it, whatever the reader does with the error.
//!
//! A block can only be verified by hashes that are not in suspect blocks themselves. A `TransactionSpan` consists of
//! the transactions that overlap some blocks, with the chain before the first one and the chain of the last one. Both
//! chains are known from memory or from undamaged blocks. If the chain record of the last transaction is in the block
//! itself, the span also includes the next transaction, and so on.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};

use crate::replay_log::record_or_replay;
use crate::shelf::ShelfError;
use crate::shelf::store::Shelf;
use crate::shelf::transaction::{CHAIN_RECORD_LEN, SEAL_RECORD_LEN};
use crate::storage::{CHECK_BLOCK, DiskError};
use crate::types::{Chain, Seq, Tip};

/// If a failed read covers more blocks than this, only its first blocks, up to this number, become suspect.
const SUSPECT_BLOCKS_PER_READ_MAX: u64 = 256;

/// Offsets of suspect blocks.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::shelf) struct SuspectBlocks(Mutex<BTreeSet<u64>>);

impl SuspectBlocks {
    /// Records the damaged blocks as suspect if `result` is an error, and returns `result`.
    pub fn record_damage_from_result<T, E: DamageReportingError>(
        &self,
        result: Result<T, E>,
    ) -> Result<T, E> {
        if let Err(error) = &result {
            self.lock().extend(error.blocks());
        }
        result
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What an error says about damage of the file.
pub(crate) trait DamageReportingError {
    /// Offsets of the blocks that returned wrong bytes or none; empty for other errors.
    fn blocks(&self) -> Vec<u64>;
    /// The name of the damaged file; None for other errors.
    fn doubted(&self) -> Option<&str>;
}

fn block_start_offset(offset: u64) -> u64 {
    offset - offset % CHECK_BLOCK
}

pub fn blocks_covering(from: u64, to: u64) -> impl Iterator<Item = u64> {
    (block_start_offset(from)..to).step_by(CHECK_BLOCK as usize)
}

impl DamageReportingError for DiskError {
    fn blocks(&self) -> Vec<u64> {
        match self {
            DiskError::Rot { offset, .. } => vec![block_start_offset(*offset)],
            // The checksums of the offset map are for other blocks, of the same size.
            DiskError::Changed { offset, .. } => {
                blocks_covering(*offset, offset + CHECK_BLOCK).collect()
            }
            DiskError::Short { offset, wanted, .. } => blocks_covering(*offset, offset + wanted)
                .take(SUSPECT_BLOCKS_PER_READ_MAX as usize)
                .collect(),
            DiskError::Io { .. }
            | DiskError::Missing { .. }
            | DiskError::NotCached { .. }
            | DiskError::NoSpace { .. } => Vec::new(),
        }
    }

    fn doubted(&self) -> Option<&str> {
        match self {
            DiskError::Rot { name, .. }
            | DiskError::Changed { name, .. }
            | DiskError::Short { name, .. } => Some(name),
            DiskError::Io { .. }
            | DiskError::Missing { .. }
            | DiskError::NotCached { .. }
            | DiskError::NoSpace { .. } => None,
        }
    }
}

impl DamageReportingError for ShelfError {
    fn blocks(&self) -> Vec<u64> {
        match self {
            ShelfError::Io(error) => error.blocks(),
            ShelfError::Corrupt { offset, .. } => vec![block_start_offset(*offset)],
            _ => Vec::new(),
        }
    }

    fn doubted(&self) -> Option<&str> {
        match self {
            ShelfError::Io(error) => error.doubted(),
            ShelfError::Corrupt { name, .. } => Some(name),
            _ => None,
        }
    }
}

/// Consecutive transactions between two known chains.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TransactionSpan {
    /// The offset at which the first transaction begins.
    pub from: u64,
    /// The chain before the first transaction.
    pub before: Chain,
    /// The end offset of each transaction.
    pub ends: Vec<u64>,
    /// The tip after the last transaction.
    pub after: Tip,
}

impl Shelf {
    /// Whether `take_doubts` would return any suspect blocks.
    pub(crate) fn has_doubts(&self) -> bool {
        !self.suspect_block_set().lock().is_empty()
    }

    /// Adds suspect blocks that were not found by a read.
    pub(super) fn add_suspect_blocks(&self, blocks: Vec<u64>) {
        self.suspect_block_set().lock().extend(blocks);
    }

    /// Takes the offsets of the blocks that were found damaged since the last call.
    pub fn take_doubts(&self) -> BTreeSet<u64> {
        std::mem::take(&mut self.suspect_block_set().lock())
    }

    /// Where the seal begins. Its chain covers everything before this offset.
    pub(crate) fn seal_begin(&self) -> u64 {
        self.base_end() - 8 - SEAL_RECORD_LEN as u64
    }

    /// The smallest span whose chains verify the bytes `from..to`, as far as they are after the base. `bad` holds all
    /// suspect blocks, including those of these bytes. None if all bytes are in the base or after the tip.
    pub fn span(&self, from: u64, to: u64, bad: &BTreeSet<u64>) -> Option<TransactionSpan> {
        let from = from.max(self.base_end());
        let to = to.min(self.tip().offset);
        if from >= to {
            return None;
        }
        let cut = self.cut();
        let nth = |seq: Seq| (seq.0 - cut.0) as usize;
        let ends = self.transaction_ends();
        // Index 0 is that of the seal.
        let mut before = record_or_replay(|| ends.partition_point(|end| *end <= from)) - 1;
        let known = |nth: usize| self.tip_if_chain_readable(Seq(cut.0 + nth as u64), bad);
        let first = loop {
            match known(before) {
                Some(tip) => break tip,
                None => before -= 1, // ends at the seal, which is in memory
            }
        };
        let mut last = record_or_replay(|| ends.partition_point(|end| *end < to));
        let after = loop {
            match known(last) {
                Some(tip) => break tip,
                None => last += 1, // ends at the tip, which is in memory
            }
        };
        let ends = record_or_replay(|| ends[before + 1..=nth(after.seq)].to_vec());
        Some(TransactionSpan { from: first.offset, before: first.chain, ends, after })
    }

    /// The newest transaction that ends at `offset` or before and whose chain can be read.
    pub(crate) fn sound_before(&self, offset: u64, bad: &BTreeSet<u64>) -> Option<Tip> {
        let cut = self.cut();
        let ends = self.transaction_ends();
        let below = record_or_replay(|| ends.partition_point(|end| *end <= offset));
        (0..below).rev().find_map(|nth| self.tip_if_chain_readable(Seq(cut.0 + nth as u64), bad))
    }

    /// The tip after transaction `seq`, if its chain is in memory or outside the suspect blocks.
    pub(super) fn tip_if_chain_readable(&self, seq: Seq, bad: &BTreeSet<u64>) -> Option<Tip> {
        let end = self.end_of(seq)?;
        let mut record = blocks_covering(end - CHAIN_RECORD_LEN as u64, end);
        if !self.is_chain_record_in_memory(seq) && record.any(|block| bad.contains(&block)) {
            return None;
        }
        self.tip_at(seq).ok().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shelf::testing::commit;
    use crate::storage::mem::MemDisk;

    /// Twelve transactions of about 1.1 KiB each.
    fn shelf(disk: &MemDisk) -> Shelf {
        let mut shelf = Shelf::create(disk, "a").unwrap();
        for nth in 0..12u64 {
            commit(&mut shelf, &[(nth, &[nth as u8; 1000], &[])]);
        }
        drop(shelf);
        // As with a long history: only the tip is in memory.
        let mut shelf = Shelf::open(disk, "a").unwrap().shelf;
        shelf.clear_recent_chain_records();
        shelf
    }

    #[test]
    fn the_chains_at_the_ends_of_a_span_are_not_in_the_block() {
        let disk = MemDisk::new();
        let shelf = shelf(&disk);
        let bad = BTreeSet::from([4096]);
        let span = shelf.span(4096, 8192, &bad).unwrap();
        assert!(span.from <= 4096 && *span.ends.last().unwrap() == span.after.offset);
        assert!(span.after.offset - CHAIN_RECORD_LEN as u64 >= 8192, "{span:?}");
        assert_eq!(span.after, shelf.tip_at(span.after.seq).unwrap().unwrap());
        let before = shelf.tip_ending_at(span.from).unwrap().unwrap();
        assert_eq!(before.chain, span.before);
    }

    #[test]
    fn damaged_neighbours_make_a_span_longer() {
        let disk = MemDisk::new();
        let shelf = shelf(&disk);
        let all: BTreeSet<u64> = blocks_covering(0, shelf.tip().offset).collect();
        let span = shelf.span(4096, 8192, &all).unwrap();
        assert_eq!((span.from, span.before), (shelf.base_end(), shelf.base_hash()));
        assert_eq!(span.after, shelf.tip(), "both ends are known from memory");
        assert_eq!(span.ends.len(), 12);
    }

    #[test]
    fn there_is_no_span_in_the_base_or_after_the_tip() {
        let disk = MemDisk::new();
        let shelf = shelf(&disk);
        let none = BTreeSet::new();
        assert_eq!(shelf.span(0, shelf.base_end(), &none), None);
        assert_eq!(shelf.span(shelf.tip().offset, u64::MAX, &none), None);
    }
}
