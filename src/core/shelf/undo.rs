//! Remembers what the newest transactions have changed in the index, so that they can be removed from it without
//! reading the file.
//!
//! A node that cuts its file back removes a few transactions. They may be in the index, because everything in a file is
//! indexed when it is opened. To build the index again would take as long as reading all transactions after the base.

use std::collections::VecDeque;

use crate::types::Oid;

/// Greatest number of records and transactions that are remembered. The newest transaction is always remembered,
/// however long it is.
const NOTED_MAX: usize = 1 << 16;

/// What is needed to take the newest transactions out of the index again.
#[derive(Default)]
pub(super) struct IndexUndoLog {
    /// The newest transactions, oldest first.
    transactions: VecDeque<TxUndoEntry>,
    /// The stored objects with their previous offsets, in the order of the records. None if not in the in-memory index.
    places: VecDeque<(Oid, Option<u64>)>,
    from: u64,
}

/// One transaction in `IndexUndoLog`: its offset, its number of records, and the bytes of garbage before it.
#[derive(Clone, Copy)]
struct TxUndoEntry {
    offset: u64,
    records: usize,
    garbage_before: u64,
}

impl IndexUndoLog {
    /// An empty log, which cannot undo the transactions before `offset`.
    pub fn beginning_at(offset: u64) -> IndexUndoLog {
        IndexUndoLog { from: offset, ..IndexUndoLog::default() }
    }

    #[cfg(test)]
    pub fn forgotten() -> IndexUndoLog {
        IndexUndoLog { from: u64::MAX, ..IndexUndoLog::default() }
    }

    /// Records that the next transaction passed to `indexed` stores `oid`, whose previous offset is `place`.
    pub fn stored(&mut self, oid: Oid, place: Option<u64>) {
        self.places.push_back((oid, place));
    }

    /// Completes the entry for the transaction at `offset`, after all its records were passed to `stored`.
    pub fn indexed(&mut self, offset: u64, records: usize, garbage_before: u64) {
        self.transactions.push_back(TxUndoEntry { offset, records, garbage_before });
        while self.transactions.len() > 1
            && self.transactions.len() + self.places.len() > NOTED_MAX
            && let Some(oldest) = self.transactions.pop_front()
        {
            self.places.drain(..oldest.records);
            self.from = self.transactions[0].offset;
        }
    }

    pub fn forget_before(&mut self, offset: u64) {
        while let Some(oldest) = self.transactions.pop_front_if(|oldest| oldest.offset < offset) {
            self.places.drain(..oldest.records);
        }
        self.from = self.from.max(offset);
    }

    pub fn stored_since(&self, offset: u64) -> impl Iterator<Item = u64> + '_ {
        let since = self.transactions.iter().rev().take_while(|tx| tx.offset >= offset);
        self.places.iter().rev().take(since.map(|tx| tx.records).sum()).map(|(oid, _)| oid.0)
    }

    pub fn reaches(&self, offset: u64) -> bool {
        offset >= self.from
    }

    pub fn first_offset(&self) -> u64 {
        self.from
    }

    /// The objects that the remembered transactions have overwritten, each with the offset of its previous record.
    pub fn replaced(&self) -> impl Iterator<Item = (Oid, u64)> + '_ {
        self.places.iter().filter_map(|(oid, place)| Some((*oid, (*place)?)))
    }

    /// Removes the newest transaction if it begins at `offset` or later. Returns the previous offsets of its objects,
    /// in reverse order, and the previous amount of garbage in bytes.
    pub fn take_newest(
        &mut self,
        offset: u64,
    ) -> Option<(impl Iterator<Item = (Oid, Option<u64>)> + '_, u64)> {
        let newest = self.transactions.pop_back_if(|newest| newest.offset >= offset)?;
        let first = self.places.len() - newest.records;
        Some((self.places.drain(first..).rev(), newest.garbage_before))
    }
}
