//! Decides whether an invalid transaction was never written completely, or was damaged afterwards.
//!
//! A sector that never reached the disk reads as zeros. But a transaction may have only a few bytes in its first and in
//! its last sector, and those may be zeros anyway: a length begins with zeros, and a chain may end with them. Such
//! zeros explain nothing.

use std::ops::Range;

use super::reconstruct::find_single_bit_repair;
use crate::shelf::transaction::{
    CHAIN_RECORD_LEN, PREAMBLE, RECORD_HEAD, parse_chain_record, read_be_u64_at, rechain,
};
use crate::storage::block_repair::read_unchecked;
use crate::storage::{DiskError, DiskFile};
use crate::types::{Chain, Tip};

/// The smallest unit that a disk writes, in bytes.
pub(crate) const SECTOR_BYTES: u64 = 512;
/// The size of the length that precedes a transaction, and each of its records.
const LENGTH_BYTES: u64 = 8;

/// Whether an unfinished write explains why the transaction after `tip` is invalid: its part of a sector reads as
/// zeros, and may have had other bytes.
pub(crate) fn has_unwritten_sector(file: &dyn DiskFile, tip: &Tip) -> Result<bool, DiskError> {
    let stated_end = end_by_length(file, tip.offset)?;
    let true_end = find_true_end(file, tip.offset, stated_end)?;
    let end = if stated_end == tip.offset + LENGTH_BYTES {
        // The length is 0. If it was never written, the length of the first record is missing too.
        stated_end + LENGTH_BYTES
    } else {
        true_end.unwrap_or(stated_end)
    };
    let end = end.min(file.len()?);
    // Objects may contain zeros too, so a flipped bit elsewhere is the better explanation.
    let flipped = find_single_bit_repair(file, tip.offset, &tip.chain)?.map(|(at, _)| at);
    let mut from = tip.offset;
    while from < end {
        let part = from..end.min((from + 1).next_multiple_of(SECTOR_BYTES));
        from = part.end;
        if are_zeros(&read_range(file, &part)?)
            && flipped.is_none_or(|at| part.contains(&at))
            && true_end.map_or(Ok(true), |end| may_have_lost_bytes(file, tip, end, &part))?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// For a `part` of the transaction from `tip` to `end` that reads as zeros. It is known what a length must be, and
/// what a chain must be if nothing else is wrong.
fn may_have_lost_bytes(
    file: &dyn DiskFile,
    tip: &Tip,
    end: u64,
    part: &Range<u64>,
) -> Result<bool, DiskError> {
    if part.end <= tip.offset + LENGTH_BYTES {
        let length = (end - tip.offset - LENGTH_BYTES).to_be_bytes();
        return Ok(!are_zeros(&length[..(part.end - tip.offset) as usize]));
    }
    if part.start > end - Chain::LEN as u64 {
        let found = read_range(file, &(tip.offset..end))?;
        let right = rechain(&tip.chain, &found).bytes;
        let (before, within) = right.split_at((part.start - tip.offset) as usize);
        return Ok(found.starts_with(before) && !are_zeros(within));
    }
    Ok(true)
}

/// Where the transaction at `start` ends, if its own length or those of its records lead to a chain record.
fn find_true_end(
    file: &dyn DiskFile,
    start: u64,
    stated_end: u64,
) -> Result<Option<u64>, DiskError> {
    let (first_record, record_len) = (start + LENGTH_BYTES, CHAIN_RECORD_LEN as u64);
    let file_len = file.len()?;
    if (first_record + record_len..=file_len).contains(&stated_end) {
        // The damage may be in the chain record, so one of two marks is enough.
        let record = read_range(file, &(stated_end - record_len..stated_end))?;
        let has_reserved_oid = read_be_u64_at(&record, LENGTH_BYTES as usize) == Some(u64::MAX);
        if has_reserved_oid || record[RECORD_HEAD..].starts_with(&PREAMBLE) {
            return Ok(Some(stated_end));
        }
    }
    let mut at = first_record;
    loop {
        let next = end_by_length(file, at)?;
        if next > file_len || next - at < RECORD_HEAD as u64 {
            return Ok(None);
        }
        if next - at == record_len && parse_chain_record(&read_range(file, &(at..next))?).is_ok() {
            return Ok(Some(next));
        }
        at = next;
    }
}

/// Where the transaction or the record at `start` ends, according to its length.
fn end_by_length(file: &dyn DiskFile, start: u64) -> Result<u64, DiskError> {
    let length = read_be_u64_at(&read_unchecked(file, start, LENGTH_BYTES as usize)?, 0);
    Ok(length.unwrap_or_default().saturating_add(start + LENGTH_BYTES))
}

fn read_range(file: &dyn DiskFile, range: &Range<u64>) -> Result<Vec<u8>, DiskError> {
    read_unchecked(file, range.start, (range.end - range.start) as usize)
}

fn are_zeros(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}
