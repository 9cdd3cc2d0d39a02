//! Decides whether a file that does not end with a complete transaction is torn or corrupt.
//!
//! A file is *torn* if it ends inside its last transaction: a crash has interrupted an append,
//! which was not acknowledged yet. It is *corrupt* if data that was complete is damaged. A torn end is cut off, while
//! corruption is reported. So all doubtful cases count as corrupt.
//!
//! If a transaction is longer than the rest of the file, its length may be wrong. Therefore the rest is searched for a
//! complete chain record, and for transactions of stock Durus (`rest`). A torn append contains neither. After a crash,
//! a file may also have its full length without all of its data. Sectors that never reached the disk read as zeros, and
//! the file counts as ended where they begin.
//!
//! Only a node writes several transactions at once, and only it has a record of how far they were synced. In any other
//! file, zeros that reach beyond one transaction have replaced complete ones.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Scan;
use super::rest::Rest;
use crate::shelf::ShelfError;
use crate::shelf::damage::unwritten::{SECTOR_BYTES, has_unwritten_sector};
use crate::shelf::scan::reader::{READ_CHUNK_BYTES, Reader};
use crate::shelf::store::corruption_error;
use crate::shelf::transaction::{
    CHAIN_RECORD_LEN, PREAMBLE, RECORD_HEAD, SEAL_RECORD_LEN, announced_len, parse_chain_record,
};
use crate::storage::{DiskError, DiskFile};
use crate::types::{Chain, Seq};

/// No transaction ends with so many zeros: a pickle does not, and a record refers to the root only once.
const TRANSACTION_END_BYTES: u64 = 16;
const ZEROS_FOR_SEVERAL: &str =
    "zeros have replaced the end of a transaction, and what followed it";

/// An incomplete transaction at the end of a file: `len` bytes from `offset`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TornTail {
    /// Where it begins, which is the end of the complete transactions.
    pub offset: u64,
    /// Bytes from there to the end of the file.
    pub len: u64,
}

/// The result of a scan without an error.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScanResult {
    /// None if the file ends with a complete transaction.
    pub torn: Option<TornTail>,
    /// Stock Durus has appended transactions from this offset on, and no later seal covers them.
    pub foreign: Option<u64>,
}

impl Scan {
    /// Decides whether the file is torn or corrupt at `offset`, where an invalid transaction begins. `end` is the end
    /// of that transaction, or None if it would lie beyond the end of the file.
    pub(super) fn classify_end(
        &mut self,
        end: Option<u64>,
        why: &str,
    ) -> Result<ScanResult, ShelfError> {
        let from = self.first_unchained_offset.or(self.empty_txs_offset).unwrap_or(self.offset);
        if contains_chain_record(&self.file, from, self.reader.end())? {
            return Err(self.corrupt(why));
        }
        // Stock Durus writes a length of 0, then the records, and the length last. So an empty transaction before
        // invalid data is one that stock Durus did not finish, unless that data has a length of its own.
        let mut rest = Rest(Reader::new(self.file.clone(), self.reader.end()));
        let lacks_length = self.empty_txs_offset.is_some()
            && (rest.has_record_at(self.offset)? || !rest.has_record_at(self.offset + 8)?);
        if let Some(end) = end
            && !lacks_length
            && !self.are_last_sectors_missing(end)?
        {
            return Err(self.corrupt(why));
        }
        let start = if lacks_length { self.offset - 8 } else { self.offset };
        if let Some(found) = rest.find_damage(start, self.is_in_plain_part())? {
            let why = if lacks_length { "a length reads as zeros" } else { why };
            let offset = self.empty_txs_offset.filter(|_| lacks_length).unwrap_or(self.offset);
            return Err(self.corrupt_at(offset, &format!("{why}, and {found}")));
        }
        self.build_result(Some(self.empty_txs_offset.unwrap_or(self.offset)))
    }

    /// Whether stock Durus has written the last transactions that were read.
    fn is_in_plain_part(&self) -> bool {
        self.last_seal_and_tip.is_none() || self.has_unchained_records
    }

    /// Fails if the last transactions only read as empty: their zeros begin earlier, with a sector that had the end of
    /// the transaction before. If a seal follows, its hash decides.
    pub(super) fn check_empty_transactions(&self) -> Result<(), ShelfError> {
        let Some(offset) = self.empty_txs_offset else { return Ok(()) };
        let sector = offset.saturating_sub(TRANSACTION_END_BYTES) / SECTOR_BYTES * SECTOR_BYTES;
        if trailing_zeros(&self.file, sector, offset)? == sector
            && !contains_chain_record(&self.file, self.offset, self.reader.end())?
        {
            return Err(self.corrupt_at(offset, ZEROS_FOR_SEVERAL));
        }
        Ok(())
    }

    /// Fails if the torn end has more than one transaction. For a file that no node will open as its own.
    pub fn check_only_last_is_torn(&self, end: &ScanResult) -> Result<(), ShelfError> {
        // A length that lies in two sectors may have lost its second part.
        let has_length =
            |torn: &&TornTail| torn.len >= 8 && torn.offset % SECTOR_BYTES + 8 <= SECTOR_BYTES;
        let Some(torn) = end.torn.as_ref().filter(has_length) else { return Ok(()) };
        let mut length = [0; 8];
        self.file.read_at(torn.offset, &mut length)?;
        if announced_len(&length).is_some_and(|len| 8 < len && len < torn.len) {
            return Err(self.corrupt_at(torn.offset, ZEROS_FOR_SEVERAL));
        }
        Ok(())
    }

    /// An error for damage at the present position.
    pub fn corrupt(&self, why: &str) -> ShelfError {
        self.corrupt_at(self.offset, why)
    }

    fn corrupt_at(&self, offset: u64, why: &str) -> ShelfError {
        let seq = Seq(self.last_seal_and_tip.map_or(0, |(_, tip)| tip.seq.0.saturating_add(1)));
        corruption_error(self.file.name(), offset, seq, why)
    }

    /// Whether the last sectors of the transaction that ends at `end` are missing: only zeros follow from the start of
    /// a sector to the end of the file, and no complete chain record precedes them, so the length is not at fault.
    pub(super) fn are_last_sectors_missing(&self, end: u64) -> Result<bool, DiskError> {
        let zeros = trailing_zeros(&self.file, self.offset, self.reader.end())?;
        let sector = zeros.next_multiple_of(SECTOR_BYTES);
        if sector >= end || contains_chain_record(&self.file, self.offset, sector)? {
            return Ok(false);
        }
        // So few zeros may be the end of a chain that was written.
        let are_few = end - sector < Chain::LEN as u64;
        match self.last_seal_and_tip {
            Some((_, tip)) if are_few && tip.offset == self.offset => {
                has_unwritten_sector(&*self.file, &tip)
            }
            _ => Ok(true),
        }
    }

    /// Ends the scan. `torn` is the offset at which an incomplete last transaction begins, if there is one.
    pub(super) fn build_result(&mut self, torn: Option<u64>) -> Result<ScanResult, ShelfError> {
        self.check_empty_transactions()?;
        // After a seal, a crash can leave empty transactions in a file that had already grown. They contain nothing to
        // adopt.
        let (foreign, torn) = match self.first_unchained_offset {
            Some(from) if !self.has_unchained_records => (None, Some(from)),
            foreign => (foreign, torn),
        };
        let end = self.reader.end();
        let torn = torn.map(|offset| TornTail { offset, len: end - offset });
        let result = ScanResult { torn, foreign };
        if self.is_in_plain_part() {
            self.check_only_last_is_torn(&result)?;
        }
        Ok(result)
    }
}

/// Where the zeros at the end of `from..to` begin.
pub(crate) fn trailing_zeros(
    file: &Arc<dyn DiskFile>,
    from: u64,
    to: u64,
) -> Result<u64, DiskError> {
    let mut bytes = Vec::new();
    let mut end = to;
    while end > from {
        let start = from.max(end.saturating_sub(READ_CHUNK_BYTES as u64));
        bytes.resize((end - start) as usize, 0);
        file.read_at(start, &mut bytes)?;
        if let Some(last) = bytes.iter().rposition(|byte| *byte != 0) {
            return Ok(start + last as u64 + 1);
        }
        end = start;
    }
    Ok(from)
}

/// Whether there is a complete chain record in `from..to`. A torn append has none, because the chain record is at its
/// end.
pub(super) fn contains_chain_record(
    file: &Arc<dyn DiskFile>,
    from: u64,
    to: u64,
) -> Result<bool, DiskError> {
    let mut reader = Reader::new(file.clone(), to);
    let mut at = from;
    while to - at >= CHAIN_RECORD_LEN as u64 {
        // The pieces overlap by the length of the longest chain record less one byte.
        let piece = (to - at).min(READ_CHUNK_BYTES as u64) as usize;
        let bytes = reader.bytes(at, piece)?;
        let lead = RECORD_HEAD;
        for found in pattern_positions(bytes, &PREAMBLE).filter(|found| *found >= lead) {
            let record = &bytes[found - lead..];
            for len in [CHAIN_RECORD_LEN, SEAL_RECORD_LEN] {
                if record.get(..len).is_some_and(|record| parse_chain_record(record).is_ok()) {
                    return Ok(true);
                }
            }
        }
        if at + piece as u64 == to {
            break;
        }
        at += (piece - SEAL_RECORD_LEN + 1) as u64;
    }
    Ok(false)
}

fn pattern_positions<'a>(bytes: &'a [u8], pattern: &'a [u8]) -> impl Iterator<Item = usize> + 'a {
    let first = pattern[0];
    (0..bytes.len()).filter(move |at| bytes[*at] == first && bytes[*at..].starts_with(pattern))
}
