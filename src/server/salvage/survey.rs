//! One pass over a damaged file: the newest sound version of each object, and what may have come after it.

use std::ops::Range;
use std::sync::Arc;

use packmaster_core::shelf::{
    OffsetMap, OidMap, Scan, ScanItem, ScanResult, ShelfError, TransactionKind, TxMeta,
    TxRecordLocation,
};
use packmaster_core::storage::DiskError;
use packmaster_core::types::{Chain, Epoch, Generation, Oid, Seq};
use roaring::RoaringTreemap;

use super::gap::{RecordOrJunk, UnchainedRecord, UnverifiedRegion};
use super::proof::{TX_BYTES_MIN, TransactionVerifier, VerifiedTransaction};
use super::record::{RecordHeader, has_consistent_pickles};
use super::report::Damage;
use super::source::DamagedFileReader;

/// An epoch or seq this large in an unverified chain record counts as damaged.
const CLAIMED_MAX: u64 = 1 << 40;

/// What a pass over a file has found. Versions are identified by the offsets of their records.
#[derive(Default)]
pub struct DamageScanFindings {
    pub intact_record_offsets: OidMap,
    /// Objects of which a later record is damaged or unverified.
    pub oids_with_later_damage: RoaringTreemap,
    /// For objects in `oids_with_later_damage`: the newest unverified record that shows no sign of damage.
    pub unverified_offsets: OidMap,
    /// The end of the last bytes that may hide a newer version of any object; 0 if there are none.
    pub unreadable_damage_end: u64,
    /// Some bytes that may have been a record are not verified.
    pub has_unverified_records: bool,
    pub damage: Vec<Damage>,
    /// The verified transactions, in the order of the file.
    pub verified_txs: Vec<VerifiedTxPosition>,
    last_verified_chain: Chain,
    /// The epoch and seq at the end of the file, according to its chain records.
    pub last_epoch_and_seq: (Epoch, Seq),
    /// The generation in the last verified seal; 0 without one.
    pub generation: Generation,
    pub is_unchained_file: bool,
}

#[derive(Clone, Copy)]
pub struct VerifiedTxPosition {
    pub end: u64,
    pub epoch: Epoch,
    pub seq: Seq,
    pub time_us: u64,
}

impl DamageScanFindings {
    pub fn scan_damaged_file(source: &Arc<DamagedFileReader>) -> Result<Self, ShelfError> {
        let (mut findings, mut end) = DamageScanFindings::scan_intact_prefix(source)?;
        if findings.verified_txs.is_empty()
            && let Some(to) = TransactionVerifier::new(source).reconstruct_base()?
        {
            (findings, end) = DamageScanFindings::scan_intact_prefix(source)?;
            findings.damage.push(Damage { from: 0, to, is_restored: true });
        }
        let torn = end.as_ref().and_then(|end| end.torn.as_ref()).map(|torn| torn.offset);
        let mut at = match (findings.verified_txs.last(), &end) {
            (None, _) => 0,
            (Some(_), Some(ScanResult { foreign: Some(_), .. })) => torn.unwrap_or(source.len()),
            (Some(last), _) => last.end,
        };
        let mut verifier = TransactionVerifier::new(source);
        while at < source.len() {
            let is_next = findings.verified_txs.last().is_some_and(|last| last.end == at);
            let next = if is_next {
                verifier.verify_transaction_at(at, Some(findings.last_verified_chain))?
            } else {
                None
            };
            at = match next.filter(|next| findings.is_plausible_successor(next)) {
                Some(next) => findings.add_verified_transaction(&next),
                None => {
                    let follows =
                        |next: &VerifiedTransaction| findings.is_plausible_successor(next);
                    let gap = UnverifiedRegion::read(&mut verifier, at, &follows)?;
                    findings.add_unverified_region(&gap, &mut verifier, torn)?;
                    gap.next_transaction
                        .map_or(source.len(), |next| findings.add_verified_transaction(&next))
                }
            };
        }
        let is_whole = end.is_some() && torn.is_none();
        if findings.is_unchained_file
            && !findings.has_unverified_records
            && !(is_whole && offset_map_matches_base(source)?)
        {
            findings.damage.push(Damage { from: 0, to: source.len(), is_restored: true });
        }
        if let Some(to) = source.synced_len.filter(|synced| *synced > source.len()) {
            findings.damage.push(Damage { from: source.len(), to, is_restored: false });
            findings.unreadable_damage_end = to;
            findings.has_unverified_records = true;
        }
        Ok(findings)
    }

    /// Collects what an ordinary scan verifies. Also returns how the file ends, unless it is corrupt.
    fn scan_intact_prefix(
        source: &Arc<DamagedFileReader>,
    ) -> Result<(DamageScanFindings, Option<ScanResult>), ShelfError> {
        let mut findings = DamageScanFindings::default();
        // Transactions of stock Durus after a seal count only if no damage follows.
        let mut foreign: Vec<(u64, Vec<TxRecordLocation>)> = Vec::new();
        let scanned = Scan::new(source.as_file(), None)?.finish(&mut |found| match found {
            ScanItem::Base { oid, offset } => findings.add_sound_record(oid, offset),
            ScanItem::Plain { offset, records, .. } if findings.verified_txs.is_empty() => {
                findings.add_records(offset, records);
            }
            ScanItem::Plain { records: [], .. } => {}
            ScanItem::Plain { offset, records, .. } => foreign.push((offset, records.to_vec())),
            ScanItem::Seal { meta, tip, .. } => {
                for (offset, records) in foreign.drain(..) {
                    findings.add_records(offset, &records);
                }
                findings.record_transaction_end(&meta, tip.offset, tip.chain);
            }
            ScanItem::Chained { offset, records, meta, tip, .. } => {
                findings.add_records(offset, records);
                findings.record_transaction_end(&meta, tip.offset, tip.chain);
            }
        });
        let end = match scanned {
            Ok(end) => Some(end),
            Err(ShelfError::Corrupt { .. } | ShelfError::NotShelf { .. }) => None,
            Err(error) => return Err(error),
        };
        if findings.verified_txs.is_empty() {
            return Ok((DamageScanFindings::default(), end));
        }
        if end.as_ref().is_some_and(|end| end.foreign.is_some()) {
            if !have_consistent_pickles(source, &foreign)? {
                return Ok((findings, None));
            }
            foreign.iter().for_each(|(offset, records)| findings.add_records(*offset, records));
        }
        Ok((findings, end))
    }

    /// Whether a verified transaction belongs at its offset. A disk may have written it to the wrong place, or it may
    /// be the content of an object.
    fn is_plausible_successor(&self, next: &VerifiedTransaction) -> bool {
        let meta = &next.tx.meta;
        self.verified_txs.last().is_none_or(|last| {
            let between = meta.seq.0.checked_sub(last.seq.0.saturating_add(1));
            between.is_some_and(|count| count <= (next.offset - last.end) / TX_BYTES_MIN)
                && meta.epoch >= last.epoch
                && meta.time_us >= last.time_us
        })
    }

    /// Adds a verified transaction, and returns its end offset.
    fn add_verified_transaction(&mut self, verified: &VerifiedTransaction) -> u64 {
        let VerifiedTransaction { offset: at, tx, was_reconstructed } = verified;
        let end = at + tx.len;
        self.add_records(*at, &tx.records);
        self.record_transaction_end(&tx.meta, end, tx.chain);
        if *was_reconstructed {
            self.damage.push(Damage { from: *at, to: end, is_restored: true });
        }
        end
    }

    fn record_transaction_end(&mut self, meta: &TxMeta, end: u64, chain: Chain) {
        if let TransactionKind::Seal(seal) = meta.kind {
            self.generation = seal.generation;
        }
        let TxMeta { epoch, seq, time_us, .. } = *meta;
        self.verified_txs.push(VerifiedTxPosition { end, epoch, seq, time_us });
        self.last_verified_chain = chain;
        self.last_epoch_and_seq = (epoch, seq);
    }

    fn add_records(&mut self, tx: u64, records: &[TxRecordLocation]) {
        records.iter().for_each(|record| self.add_sound_record(record.oid, tx + record.offset));
    }

    fn add_sound_record(&mut self, oid: Oid, offset: u64) {
        self.intact_record_offsets.insert(oid, offset);
        if self.oids_with_later_damage.remove(oid.0) {
            self.unverified_offsets.remove(oid);
        }
    }

    /// Adds the records and the damage of a gap. `torn` is where an ordinary scan finds an incomplete transaction.
    fn add_unverified_region(
        &mut self,
        gap: &UnverifiedRegion,
        verifier: &mut TransactionVerifier<'_>,
        torn: Option<u64>,
    ) -> Result<(), DiskError> {
        let source = verifier.source;
        let start = gap.range.start;
        let is_unchained_end = gap.next_transaction.is_none() && gap.chain_record_count == 0;
        let is_short = verifier.declared_len(start)?.is_none();
        let is_unsynced = source.synced_len.is_some_and(|to| to <= start);
        if is_unchained_end && is_short && start > 0 && is_unsynced {
            return Ok(());
        }
        self.is_unchained_file =
            is_unchained_end && start == 0 && !source.is_written_by_packmaster();
        let is_readable = |item: &RecordOrJunk| match item {
            RecordOrJunk::Record(record) => record.has_valid_pickles,
            RecordOrJunk::Junk { .. } => false,
        };
        let has_only_records = !gap.items.is_empty() && gap.items.iter().all(is_readable);
        let is_foreign = is_unchained_end && start > 0 && !is_short && has_only_records;
        let believed_to = if self.is_unchained_file || is_foreign {
            torn.map_or_else(|| end_of_complete_transactions(gap, verifier), Ok)?
        } else {
            0
        };
        let mut has_doubts = self.add_region_items(gap, verifier, believed_to)?;
        // The rest of a transaction is missing, or a hole in the disk has taken the end of the last one.
        let is_cut_short = if self.is_unchained_file {
            gap.offset_map.is_none() || believed_to < gap.range.end
        } else {
            believed_to == 0 && (is_unchained_end || ends_in_record(gap))
        };
        if gap.next_transaction.is_none() && is_cut_short {
            self.unreadable_damage_end = gap.range.end;
            has_doubts = true;
        }
        self.has_unverified_records |= has_doubts;
        if has_doubts || believed_to == 0 {
            self.damage.push(Damage { from: start, to: gap.range.end, is_restored: !has_doubts });
        }
        if gap.next_transaction.is_none() {
            let is_plausible = |meta: &TxMeta| meta.epoch.0.max(meta.seq.0) < CLAIMED_MAX;
            let claimed =
                if self.verified_txs.is_empty() { gap.last_unverified_meta } else { None };
            let claimed = claimed.filter(is_plausible);
            let (epoch, seq) = self.last_epoch_and_seq;
            let counted = (epoch, Seq(seq.0 + gap.chain_record_count.max(1)));
            self.last_epoch_and_seq = claimed.map_or(counted, |meta| (meta.epoch, meta.seq));
        }
        Ok(())
    }

    /// Records that end by `believed_to` count as sound. Returns whether any item is in doubt.
    fn add_region_items(
        &mut self,
        gap: &UnverifiedRegion,
        verifier: &mut TransactionVerifier<'_>,
        believed_to: u64,
    ) -> Result<bool, DiskError> {
        let source = verifier.source;
        // The base has each object once, so nothing in it hides a newer version of another of its records.
        let base_end = gap.offset_map.map_or(0, |map| map.start);
        let suspect_bytes = source.unproved_bytes(gap.range.clone())? - gap.unverified_chain_bytes;
        let mut has_doubts = false;
        for item in &gap.items {
            let (range, hides) = match item {
                RecordOrJunk::Record(record)
                    if record.is_verified || record.range.end <= believed_to =>
                {
                    self.add_sound_record(record.oid, record.range.start);
                    continue;
                }
                RecordOrJunk::Record(record) => {
                    self.oids_with_later_damage.insert(record.oid.0);
                    if record.has_valid_pickles
                        && !is_likely_damaged(record, suspect_bytes, source)?
                    {
                        self.unverified_offsets.insert(record.oid, record.range.start);
                    }
                    (&record.range, !record.is_header_verified)
                }
                RecordOrJunk::Junk { range, candidate_oids } => {
                    self.oids_with_later_damage.extend(
                        candidate_oids.iter().filter(|oid| **oid != Oid::CHAIN).map(|oid| oid.0),
                    );
                    (range, !(self.is_unchained_file && is_one_record(range, verifier)?))
                }
            };
            has_doubts = true;
            if hides && range.end > base_end {
                self.unreadable_damage_end = range.end;
            }
        }
        Ok(has_doubts)
    }
}

/// Whether all records of these transactions agree with themselves. No hash covers them.
fn have_consistent_pickles(
    source: &DamagedFileReader,
    transactions: &[(u64, Vec<TxRecordLocation>)],
) -> Result<bool, DiskError> {
    for (tx, records) in transactions {
        for TxRecordLocation { offset, len, .. } in records {
            if !has_consistent_pickles(&source.read(tx + offset + 16..tx + offset + 8 + len)?) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// The offset up to which the stock Durus transactions in a gap are complete, if damage has stopped the ordinary scan.
/// The last one is not complete if it still has the length 0.
fn end_of_complete_transactions(
    gap: &UnverifiedRegion,
    verifier: &mut TransactionVerifier<'_>,
) -> Result<u64, DiskError> {
    let last_start = gap.items.iter().rev().find_map(|item| match item {
        RecordOrJunk::Record(record) if record.is_first_in_transaction => {
            Some(record.range.start - 8)
        }
        _ => None,
    });
    Ok(match last_start {
        Some(start) if verifier.bytes(start, 8)? == [0; 8] => start,
        _ => gap.range.end,
    })
}

/// Whether the gap ends with an object's record, where a chain record should follow.
fn ends_in_record(gap: &UnverifiedRegion) -> bool {
    let is_last = |record: &UnchainedRecord| gap.range.end - record.range.end < TX_BYTES_MIN - 8;
    matches!(gap.items.last(), Some(RecordOrJunk::Record(record)) if is_last(record))
}

/// Whether the damage is probably in this record: it has a bad block, or more than half of the suspect bytes.
fn is_likely_damaged(
    record: &UnchainedRecord,
    suspect_bytes: u64,
    source: &DamagedFileReader,
) -> Result<bool, DiskError> {
    Ok(2 * source.unproved_bytes(record.range.clone())? > suspect_bytes
        || source.has_bad_block(record.range.clone())?)
}

/// Whether junk is exactly one record with a valid head, perhaps followed by the length of the next transaction.
fn is_one_record(
    range: &Range<u64>,
    verifier: &mut TransactionVerifier<'_>,
) -> Result<bool, DiskError> {
    let fills =
        |head: RecordHeader| [0, 8].map(|more| range.start + head.len + more).contains(&range.end);
    Ok(verifier.read_record_header(range.start)?.is_some_and(fills))
}

fn offset_map_matches_base(source: &Arc<DamagedFileReader>) -> Result<bool, DiskError> {
    let (start, base) = TransactionVerifier::new(source).scan_base_records()?;
    let Some(map) = OffsetMap::open(&source.as_file(), start)? else { return Ok(false) };
    let places = map.places()?;
    Ok(places.len() as u64 == base.len()
        && places.iter().all(|(at, oid)| base.get(*oid) == Some(*at)))
}
