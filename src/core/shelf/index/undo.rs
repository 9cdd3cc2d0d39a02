//! Remembers what the newest transactions have changed in the index, so that they can be removed from it without
//! reading the file.
//!
//! A node that cuts its file back removes a few transactions. They may be in the index, because everything in a file is
//! indexed when it is opened. To build the index again would take as long as reading all transactions after the base.

use std::collections::VecDeque;

use crate::types::Oid;

/// Greatest number of records and transactions that are remembered. The newest transaction is always remembered,
/// however long it is.
const UNDO_ENTRIES_MAX: usize = 1 << 16;

/// What is needed to take the newest transactions out of the index again.
#[derive(Default)]
pub(in crate::shelf) struct IndexUndoLog {
    /// The newest transactions, oldest first.
    transactions: VecDeque<TxUndoEntry>,
    /// The stored objects with their previous offsets, in the order of the records. None if not in the in-memory index.
    previous_offsets: VecDeque<(Oid, Option<u64>)>,
    oldest_undoable_offset: u64,
}

/// One transaction in `IndexUndoLog`: its offset, its number of records, and the bytes of garbage before it.
#[derive(Clone, Copy)]
struct TxUndoEntry {
    offset: u64,
    record_count: usize,
    garbage_bytes_before: u64,
}

impl IndexUndoLog {
    /// An empty log, which cannot undo the transactions before `offset`.
    pub fn beginning_at(offset: u64) -> IndexUndoLog {
        IndexUndoLog { oldest_undoable_offset: offset, ..IndexUndoLog::default() }
    }

    #[cfg(test)]
    pub(crate) fn unable_to_undo() -> IndexUndoLog {
        IndexUndoLog { oldest_undoable_offset: u64::MAX, ..IndexUndoLog::default() }
    }

    /// Records that the next transaction passed to `record_transaction` stores `oid`, whose previous offset is `place`.
    pub fn record_stored_object(&mut self, oid: Oid, place: Option<u64>) {
        self.previous_offsets.push_back((oid, place));
    }

    /// Completes the entry for the transaction at `offset`, after its records were passed to `record_stored_object`.
    pub fn record_transaction(
        &mut self,
        offset: u64,
        record_count: usize,
        garbage_bytes_before: u64,
    ) {
        self.transactions.push_back(TxUndoEntry { offset, record_count, garbage_bytes_before });
        while self.transactions.len() > 1
            && self.transactions.len() + self.previous_offsets.len() > UNDO_ENTRIES_MAX
            && let Some(oldest) = self.transactions.pop_front()
        {
            self.previous_offsets.drain(..oldest.record_count);
            self.oldest_undoable_offset = self.transactions[0].offset;
        }
    }

    pub fn forget_transactions_before(&mut self, offset: u64) {
        while let Some(oldest) = self.transactions.pop_front_if(|oldest| oldest.offset < offset) {
            self.previous_offsets.drain(..oldest.record_count);
        }
        self.oldest_undoable_offset = self.oldest_undoable_offset.max(offset);
    }

    /// The objects that were stored from `offset` on, with their previous offsets, newest first.
    pub fn replaced_since(&self, offset: u64) -> impl Iterator<Item = (Oid, Option<u64>)> + '_ {
        let since = self.transactions.iter().rev().take_while(|tx| tx.offset >= offset);
        let records = since.map(|tx| tx.record_count).sum();
        self.previous_offsets.iter().rev().take(records).copied()
    }

    pub fn can_undo_to(&self, offset: u64) -> bool {
        offset >= self.oldest_undoable_offset
    }

    pub fn undoable_from_offset(&self) -> u64 {
        self.oldest_undoable_offset
    }

    /// The objects that the remembered transactions have overwritten, each with the offset of its previous record.
    pub fn replaced_record_offsets(&self) -> impl Iterator<Item = (Oid, u64)> + '_ {
        self.previous_offsets.iter().filter_map(|(oid, place)| Some((*oid, (*place)?)))
    }

    /// Removes the newest transaction if it begins at `offset` or later. Returns the previous offsets of its objects,
    /// in reverse order, and the previous amount of garbage in bytes.
    pub fn pop_newest_transaction(
        &mut self,
        offset: u64,
    ) -> Option<(impl Iterator<Item = (Oid, Option<u64>)> + '_, u64)> {
        let newest = self.transactions.pop_back_if(|newest| newest.offset >= offset)?;
        let first = self.previous_offsets.len() - newest.record_count;
        Some((self.previous_offsets.drain(first..).rev(), newest.garbage_bytes_before))
    }
}
