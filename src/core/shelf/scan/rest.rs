//! Finds the transactions of stock Durus in what looks like a torn end.
//!
//! They have no chain records, so they are recognised by the heads of their records: the oid twice, and two lengths
//! that agree. The records of the invalid transaction are skipped as far as their heads lead, so that an object which
//! contains a Durus file proves nothing. After that, every offset is tried. Each byte is read about once.

use super::reader::Reader;
use crate::shelf::damage::unwritten::SECTOR_BYTES;
use crate::shelf::transaction::{RECORD_HEAD, read_be_u64_at};
use crate::storage::DiskError;
use crate::types::Oid;

const LENGTH_BYTES: u64 = 8;
const HEAD_BYTES: u64 = RECORD_HEAD as u64;
/// No writer has held a transaction of this length in its memory.
const IMPOSSIBLE_TX_BYTES: u64 = 1 << 40;

/// The bytes from an invalid transaction to the end of the file.
pub(super) struct Rest(pub Reader);

impl Rest {
    /// Whether a record of an object begins at this offset.
    pub fn has_record_at(&mut self, at: u64) -> Result<bool, DiskError> {
        Ok(self.record_end(at)?.is_some())
    }

    /// Says why the bytes from `start` on are not the beginning of one transaction; None if they may be. `is_plain`:
    /// the transaction has no chain record, so it can be complete where its object records end.
    pub fn find_damage(&mut self, start: u64, is_plain: bool) -> Result<Option<String>, DiskError> {
        let (first, file_end) = (start + LENGTH_BYTES, self.0.end());
        if first + HEAD_BYTES > file_end {
            return Ok(None);
        }
        let stated = self.number_at(start)?.unwrap_or_default();
        let records_end = self.skip_records(first)?;
        if let Some(next) = self.find_later_transaction(first, records_end)? {
            return Ok(Some(format!("another transaction follows at offset {next}")));
        }
        let may_end_here = records_end == file_end || self.number_at(records_end)? == Some(0);
        let is_complete = is_plain
            && records_end > first
            && may_end_here
            && is_damaged_length(stated, records_end - first);
        // A foreign sector that begins within the length leaves a possible one, but not in the record after it.
        let is_half_overwritten = stated > 0
            && start / SECTOR_BYTES < (first - 1) / SECTOR_BYTES
            && self.number_at(first)? >= Some(IMPOSSIBLE_TX_BYTES);
        let is_wrong = is_complete || is_half_overwritten || stated >= IMPOSSIBLE_TX_BYTES;
        Ok(is_wrong.then(|| format!("the length {stated} is wrong")))
    }

    /// The offset of a transaction after the one whose records begin at `first`, and can be followed to `records_end`.
    fn find_later_transaction(
        &mut self,
        first: u64,
        records_end: u64,
    ) -> Result<Option<u64>, DiskError> {
        if records_end > first && self.has_record_at(records_end.saturating_add(LENGTH_BYTES))? {
            return Ok(Some(records_end));
        }
        let (mut at, file_end) = (records_end, self.0.end());
        while at < file_end {
            if self.record_end(at)?.is_none_or(|end| end > file_end) {
                at += 1;
                continue;
            }
            // After a missing sector, these records may still belong to the first transaction.
            let stated = self.number_at(at - LENGTH_BYTES)?;
            let end = self.skip_records(at)?;
            if stated == Some(end - at) {
                return Ok(Some(at - LENGTH_BYTES));
            }
            if self.has_record_at(end.saturating_add(LENGTH_BYTES))? {
                return Ok(Some(end));
            }
            at = end;
        }
        Ok(None)
    }

    /// The end of the consecutive records that begin at `at`. The last one may end beyond the file.
    fn skip_records(&mut self, mut at: u64) -> Result<u64, DiskError> {
        while let Some(end) = self.record_end(at)? {
            at = end;
        }
        Ok(at)
    }

    /// Where the record at `at` ends, if the head of an object's record is there. A head without data does not count,
    /// since any number that zeros follow looks like one.
    fn record_end(&mut self, at: u64) -> Result<Option<u64>, DiskError> {
        if at.saturating_add(HEAD_BYTES) > self.0.end() {
            return Ok(None);
        }
        let head = self.0.bytes(at, RECORD_HEAD)?;
        let [len, oid, inner_oid, last] =
            [0, 8, 16, 20].map(|at| read_be_u64_at(head, at).unwrap_or_default());
        let data_len = last & u64::from(u32::MAX);
        let reference_bytes = len.checked_sub(HEAD_BYTES - LENGTH_BYTES + data_len);
        let is_head = oid == inner_oid
            && Oid(oid) != Oid::CHAIN
            && data_len > 0
            && reference_bytes.is_some_and(|bytes| bytes.is_multiple_of(8));
        Ok(is_head.then(|| len.saturating_add(at + LENGTH_BYTES)))
    }

    fn number_at(&mut self, at: u64) -> Result<Option<u64>, DiskError> {
        if at.saturating_add(LENGTH_BYTES) > self.0.end() {
            return Ok(None);
        }
        Ok(read_be_u64_at(self.0.bytes(at, LENGTH_BYTES as usize)?, 0))
    }
}

/// Whether damage explains a `stated` length better than a file that ends by chance where a record ends, after `found`
/// bytes. In such a file, the two numbers differ in their low bits. A length of 0 was not written yet.
pub fn is_damaged_length(stated: u64, found: u64) -> bool {
    let differing = stated ^ found;
    stated > found && (differing.is_power_of_two() || differing.is_multiple_of(256))
}
