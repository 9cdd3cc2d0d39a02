//! Reads a gap: the bytes that no chain verifies, up to the next verified transaction.
//!
//! Records are found by their heads. A self-consistent record is skipped as a whole, so that an object which contains a
//! Durus file is not mistaken for a part of the damaged file.

use std::ops::Range;

use packmaster_core::shelf::{OffsetMapLayout, TxMeta, parse_chain_record};
use packmaster_core::storage::DiskError;
use packmaster_core::types::Oid;

use super::proof::{BASE_START, TransactionVerifier, VerifiedTransaction};
use super::record::{HEAD_BYTES, RecordHeader, has_consistent_pickles, read_u64_at};

const SEARCH_CHUNK_BYTES: u64 = 64 << 10;

/// What was found between two verified transactions.
#[derive(Default)]
pub struct UnverifiedRegion {
    pub range: Range<u64>,
    pub items: Vec<RecordOrJunk>,
    /// The offset map. Found only if the gap begins at the start of the file.
    pub offset_map: Option<OffsetMapLayout>,
    /// The number of chain records, the number of their unverified bytes, and the metadata of the last well-formed one.
    pub chain_record_count: u64,
    pub unverified_chain_bytes: u64,
    pub last_unverified_meta: Option<TxMeta>,
    /// The transaction after the gap; None at the end of the file.
    pub next_transaction: Option<VerifiedTransaction>,
}

pub enum RecordOrJunk {
    Record(UnchainedRecord),
    /// Bytes that are not a record, but long enough to hide one. They begin like a record of an object in `guesses`.
    Junk {
        range: Range<u64>,
        candidate_oids: Vec<Oid>,
    },
}

/// A record in a gap, which no chain verifies. Saved checksums may still verify it.
pub struct UnchainedRecord {
    pub oid: Oid,
    pub range: Range<u64>,
    /// Whether saved checksums verify the record's head, and whether they verify the whole record.
    pub is_header_verified: bool,
    pub is_verified: bool,
    /// The result of the function `has_consistent_pickles`. False for a verified record, which is not checked.
    pub has_valid_pickles: bool,
    /// The record follows a transaction's length field.
    pub is_first_in_transaction: bool,
}

enum RecordOrMapHead {
    Record(RecordHeader),
    Map(OffsetMapLayout),
}

impl UnverifiedRegion {
    /// Reads from `start` up to a verified transaction for which `follows` holds.
    pub fn read(
        verifier: &mut TransactionVerifier<'_>,
        start: u64,
        follows: &dyn Fn(&VerifiedTransaction) -> bool,
    ) -> Result<UnverifiedRegion, DiskError> {
        let mut gap =
            UnverifiedRegion { range: start..verifier.source.len(), ..UnverifiedRegion::default() };
        // Everything before `at` is accounted for. `search` is ahead of `at` inside a record whose length is suspect.
        let mut at = start.max(BASE_START);
        let mut search = at;
        let mut after_chain = None;
        while let Some((place, found)) = gap.find_next_header(verifier, search)? {
            let tx = place - 8;
            let may_begin = tx >= at && tx > start && matches!(found, RecordOrMapHead::Record(_));
            if may_begin
                && (after_chain == Some(tx) || verifier.declared_len_if_chained(tx)?.is_some())
                && let Some(next) = verifier.verify_transaction_at(tx, None)?.filter(follows)
            {
                gap.range.end = tx;
                gap.next_transaction = Some(next);
                break;
            }
            gap.add_junk(verifier, at..place)?;
            let end = match found {
                RecordOrMapHead::Map(shape) => gap.offset_map.insert(shape).end(),
                RecordOrMapHead::Record(head) if head.oid == Oid::CHAIN => {
                    gap.add_chain_record(verifier, place..place + head.len)?;
                    *after_chain.insert(place + head.len)
                }
                RecordOrMapHead::Record(head) => {
                    let record = UnchainedRecord::read(verifier, place, head, place - at == 8)?;
                    if !record.is_header_verified && !record.has_valid_pickles {
                        at = place;
                        search = place + HEAD_BYTES;
                        continue;
                    }
                    gap.items.push(RecordOrJunk::Record(record));
                    place + head.len
                }
            };
            at = end;
            search = end;
        }
        gap.add_junk(verifier, at..gap.range.end)?;
        Ok(gap)
    }

    /// Finds the first head of a record or of the offset map at or after `from`.
    fn find_next_header(
        &self,
        verifier: &mut TransactionVerifier<'_>,
        from: u64,
    ) -> Result<Option<(u64, RecordOrMapHead)>, DiskError> {
        let len = verifier.source.len();
        let lacks_map =
            self.range.start == 0 && self.offset_map.is_none() && self.chain_record_count == 0;
        for start in (from..len).step_by(SEARCH_CHUNK_BYTES as usize) {
            let bytes = verifier.bytes(start, SEARCH_CHUNK_BYTES + HEAD_BYTES)?;
            for at in start..len.min(start + SEARCH_CHUNK_BYTES) {
                let bytes = &bytes[(at - start) as usize..];
                if read_u64_at(bytes, 0).is_none_or(|field| field == 0 || field > len - at) {
                    continue;
                }
                let fits = |map: &OffsetMapLayout| map.end() <= len;
                if lacks_map && let Some(shape) = parse_offset_map_at(at, bytes).filter(fits) {
                    return Ok(Some((at, RecordOrMapHead::Map(shape))));
                }
                let head = RecordHeader::parse(bytes, len - at);
                if let Some(head) = head.filter(RecordHeader::has_data) {
                    return Ok(Some((at, RecordOrMapHead::Record(head))));
                }
            }
        }
        Ok(None)
    }

    fn add_chain_record(
        &mut self,
        verifier: &mut TransactionVerifier<'_>,
        range: Range<u64>,
    ) -> Result<(), DiskError> {
        let parsed = parse_chain_record(verifier.bytes(range.start, range.end - range.start)?);
        self.last_unverified_meta = parsed.ok().map(|(meta, _)| meta).or(self.last_unverified_meta);
        self.chain_record_count += 1;
        self.unverified_chain_bytes += verifier.source.unproved_bytes(range)?;
        Ok(())
    }

    /// Notes bytes in which no record was found.
    fn add_junk(
        &mut self,
        verifier: &mut TransactionVerifier<'_>,
        mut range: Range<u64>,
    ) -> Result<(), DiskError> {
        if range.end.saturating_sub(range.start) < HEAD_BYTES {
            return Ok(());
        }
        let mut guesses = Vec::new();
        // The length of a transaction may come first.
        for at in [range.start, range.start + 8] {
            let room = verifier.bytes_remaining(at);
            if guesses.is_empty()
                && let Some(head) = RecordHeader::decode_unchecked(verifier.bytes(at, HEAD_BYTES)?)
            {
                guesses = head.candidate_oids(room);
            }
        }
        // A real record is followed by another record. If verified bytes contradict that, the records since the last
        // junk were the content of an object whose head is damaged.
        let next_head = range.start..range.end.min(range.start + 8 + HEAD_BYTES);
        if verifier.source.unproved_bytes(next_head)? == 0
            && let Some(nth) =
                self.items.iter().rposition(|item| matches!(item, RecordOrJunk::Junk { .. }))
            && let Some(RecordOrJunk::Junk { range: earlier, candidate_oids: theirs }) =
                self.items.drain(nth..).next()
        {
            range.start = earlier.start;
            guesses = theirs;
        }
        self.items.push(RecordOrJunk::Junk { range, candidate_oids: guesses });
        Ok(())
    }
}

impl UnchainedRecord {
    fn read(
        verifier: &mut TransactionVerifier<'_>,
        at: u64,
        head: RecordHeader,
        is_first_in_transaction: bool,
    ) -> Result<UnchainedRecord, DiskError> {
        let range = at..at + head.len;
        let is_header_verified = verifier.source.unproved_bytes(at..at + HEAD_BYTES)? == 0;
        let is_verified = is_header_verified && verifier.source.unproved_bytes(range.clone())? == 0;
        let has_valid_pickles =
            !is_verified && has_consistent_pickles(verifier.bytes(at + 16, head.len - 16)?);
        Ok(UnchainedRecord {
            oid: head.oid,
            range,
            is_header_verified,
            is_verified,
            has_valid_pickles,
            is_first_in_transaction,
        })
    }
}

/// The offset map at `at`, if it has the shape that a pack would give it there.
fn parse_offset_map_at(at: u64, head: &[u8]) -> Option<OffsetMapLayout> {
    let shape = OffsetMapLayout::parse(at, head)?;
    (OffsetMapLayout::new(at, shape.slots.checked_sub(2).map(Oid)) == Some(shape)).then_some(shape)
}
