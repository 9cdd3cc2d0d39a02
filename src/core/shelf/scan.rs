//! Reads a whole shelf file once, from front to back, and decides what is wrong with it.
//!
//! A `Scan` reads the base, the offset map and the transactions in bounded steps, verifies each chain, and shows what
//! it finds to a visitor. Opening, adopting, verifying and packing are built on it. It keeps only one transaction in
//! memory, and reads the base record by record.

use std::sync::Arc;

use sha1::{Digest, Sha1};

use self::moment::Moment;
use self::reader::{READ_CHUNK_BYTES, Reader, hash_and_checksum_prefix};
use super::ShelfError;
use super::offset_map::{MapBlockChecksummer, OffsetMap, OffsetMapLayout};
use super::transaction::{
    CHAIN_RECORD_LEN, SEAL_RECORD_LEN, SealInfo, TransactionKind, TxError, TxMeta,
    TxRecordLocation, check_chain, parse_chain_record, parse_into, parse_plain_into,
    read_be_u64_at,
};
use crate::milestones::{self, WholeFilePassKind};
use crate::storage::{BlockSums, DiskError, DiskFile};
use crate::types::{Chain, Oid, Seq, Tip};

pub(super) mod backward;
mod base;
mod end;
pub(super) mod moment;
pub(super) mod reader;
mod rest;
pub(super) mod verify;

pub(crate) use end::trailing_zeros;
pub use end::{ScanResult, TornTail};
pub use rest::is_damaged_length;

/// The first bytes of a shelf file.
pub const PREFIX: &[u8; 8] = b"SHELF-1\n";
pub(super) const FIRST_RECORD_OFFSET: u64 = 16;

/// What a scan shows to its visitor.
pub enum ScanItem<'a> {
    /// A record of the base transaction. `offset` is that of its length field.
    Base {
        /// The record's object.
        oid: Oid,
        /// Where it begins in the file, in bytes.
        offset: u64,
    },
    /// A complete transaction of stock Durus, `bytes` long. A later seal may cover it.
    Plain {
        /// Where it begins in the file, in bytes.
        offset: u64,
        /// Its length.
        bytes: u64,
        /// Its object records.
        records: &'a [TxRecordLocation],
    },
    /// A seal whose chain matches everything before it.
    Seal {
        /// Where it begins in the file, in bytes.
        offset: u64,
        /// The fields of its chain record.
        meta: TxMeta,
        /// The position at its end.
        tip: Tip,
    },
    /// A transaction with a correct chain; `bytes` begin at `offset`.
    Chained {
        /// Where it begins in the file, in bytes.
        offset: u64,
        /// The whole transaction.
        bytes: &'a [u8],
        /// Its object records.
        records: &'a [TxRecordLocation],
        /// The fields of its chain record.
        meta: TxMeta,
        /// The position at its end.
        tip: Tip,
    },
}

/// The state of a scan, from which another one can continue.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ScanResumePoint {
    /// All transactions before this offset are complete, and nothing will be written there any more.
    pub end: u64,
    /// The last seal, and the newest verified tip after it.
    pub sealed: Option<(SealInfo, Tip)>,
    /// Time of the newest chained transaction.
    pub time_us: u64,
    /// The offset of the first unchained transaction after the seal.
    pub foreign: Option<u64>,
}

impl ScanResumePoint {
    /// The state after the chained transaction that ends at `tip`.
    pub(crate) fn after(seal: SealInfo, tip: Tip, time_us: u64) -> ScanResumePoint {
        ScanResumePoint { end: tip.offset, sealed: Some((seal, tip)), time_us, foreign: None }
    }

    /// The chain at `end`; None if the transactions before it are of stock Durus.
    pub fn chain(&self) -> Option<Chain> {
        if self.foreign.is_none() { self.sealed.map(|(_, tip)| tip.chain) } else { None }
    }
}

/// Whether a scan has ended after a step.
pub enum ScanStepResult {
    /// The scan needs another step.
    More,
    /// The scan has reached `stop_after_seq`.
    Stopped,
    /// The scan has reached the end of the file.
    End(ScanResult),
}

/// The part of the file that a scan reads next.
enum ScanPhase {
    Start,
    Base,
    Map,
    Tail,
}

/// What becomes of the checksums of verified blocks. They are made from the same bytes that were hashed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ChecksumMode {
    /// No checksums are computed.
    Off,
    /// The checksums are passed to the file, which checks later reads with them.
    Vouched,
    /// The scan keeps the checksums.
    Kept,
}

/// Computes a SHA-1 of consecutive bytes, at once or on another thread.
pub trait IncrementalSha1: Send {
    /// Adds the next bytes of the file to the hash.
    fn update(&mut self, bytes: &[u8]);
    /// The hash of all bytes so far.
    fn hash(&mut self) -> Chain;
}

impl IncrementalSha1 for Sha1 {
    fn update(&mut self, bytes: &[u8]) {
        Digest::update(self, bytes);
    }

    fn hash(&mut self) -> Chain {
        Chain(self.clone().finalize().into())
    }
}

/// One pass over a shelf file.
pub struct Scan {
    reader: Reader,
    file: Arc<dyn DiskFile>,
    phase: ScanPhase,
    /// Everything before this offset has been read and accepted.
    offset: u64,
    base_end_offset: u64,
    base_record_count: u64,
    offset_map_state: Option<(OffsetMapLayout, MapBlockChecksummer)>,
    /// The hash of all bytes before `offset`; None after a seal, or if no seal is expected.
    prefix_hasher: Option<Box<dyn IncrementalSha1>>,
    checksum_mode: ChecksumMode,
    /// The base is not read, and the chain of its seal is not checked: the caller verifies them.
    skips_base: bool,
    /// The hash and the end of a base that is read, but not hashed: the checksums of the file vouch for its bytes.
    checked_base: Option<(Chain, u64)>,
    /// No chain is checked: the caller computes all hashes.
    trusts_all_chains: bool,
    /// Checksums of hashed blocks that the file was not given yet. After a seal, all of them are verified.
    block_checksums: BlockSums,
    last_seal_and_tip: Option<(SealInfo, Tip)>,
    newest_tx_time_us: u64,
    first_unchained_offset: Option<u64>,
    has_unchained_records: bool,
    /// If the last transaction is empty: the offset of the first of the empty ones in a row.
    empty_txs_offset: Option<u64>,
    stop_after_seq: Option<Seq>,
    /// The scan stops before the first chained transaction that is later than this.
    stop_at_moment: Option<Moment>,
    current_tx_records: Vec<TxRecordLocation>,
}

impl Scan {
    /// Scans the file up to its present end.
    pub fn new(file: Arc<dyn DiskFile>, stop_after_seq: Option<Seq>) -> Result<Scan, ShelfError> {
        let end = file.len()?;
        Ok(Scan { stop_after_seq, ..Scan::up_to(file, end) })
    }

    /// Scans the first `end` bytes of the file.
    pub fn up_to(file: Arc<dyn DiskFile>, end: u64) -> Scan {
        Scan {
            reader: Reader::new(file.clone(), end),
            file,
            phase: ScanPhase::Start,
            offset: 0,
            base_end_offset: 0,
            base_record_count: 0,
            offset_map_state: None,
            prefix_hasher: Some(Box::new(Sha1::new())),
            checksum_mode: ChecksumMode::Off,
            skips_base: false,
            checked_base: None,
            trusts_all_chains: false,
            block_checksums: BlockSums::new(0),
            last_seal_and_tip: None,
            newest_tx_time_us: 0,
            first_unchained_offset: None,
            has_unchained_records: false,
            empty_txs_offset: None,
            stop_after_seq: None,
            stop_at_moment: None,
            current_tx_records: Vec::new(),
        }
    }

    /// Stops before the first chained transaction that is later than `stop_at_moment`.
    pub fn at_moment(self, stop_at_moment: Option<Moment>) -> Scan {
        Scan { stop_at_moment, ..self }
    }

    /// Continues where another scan ended, in a file with the same bytes up to there.
    pub fn resume_from(file: Arc<dyn DiskFile>, end: u64, reached: &ScanResumePoint) -> Scan {
        Scan {
            phase: ScanPhase::Tail,
            offset: reached.end,
            prefix_hasher: None,
            last_seal_and_tip: reached.sealed,
            newest_tx_time_us: reached.time_us,
            first_unchained_offset: reached.foreign,
            has_unchained_records: reached.foreign.is_some(),
            ..Scan::up_to(file, end)
        }
    }

    /// The state from which another scan can continue; None before the end of the offset map.
    ///
    /// Empty transactions at the end do not count: stock Durus writes the length of a transaction last, so an
    /// unfinished one begins like an empty one.
    pub fn reached(&self) -> Option<ScanResumePoint> {
        if !matches!(self.phase, ScanPhase::Tail) {
            return None;
        }
        let zeros = if self.has_unchained_records { None } else { self.first_unchained_offset };
        Some(ScanResumePoint {
            end: zeros.or(self.empty_txs_offset).unwrap_or(self.offset),
            sealed: self.last_seal_and_tip,
            time_us: self.newest_tx_time_us,
            foreign: if self.has_unchained_records { self.first_unchained_offset } else { None },
        })
    }

    /// Gives the file the checksums of verified blocks, so that later reads of them are checked.
    pub(crate) fn vouching(self) -> Scan {
        let checksum_mode =
            if self.file.is_checked() { ChecksumMode::Vouched } else { ChecksumMode::Off };
        Scan { checksum_mode, block_checksums: BlockSums::new(self.offset), ..self }
    }

    /// Adds the checksums of verified blocks to `block_checksums`, which end where the scan begins.
    pub(super) fn keeping_checksums(self, block_checksums: BlockSums) -> Scan {
        Scan { checksum_mode: ChecksumMode::Kept, block_checksums, ..self }
    }

    /// After `keeping_checksums`, and a seal: the checksums of all verified bytes.
    pub(super) fn kept_checksums(&self) -> &BlockSums {
        &self.block_checksums
    }

    /// Does not read the base, and trusts the chain of the first seal. Reads the offset map.
    pub fn skipping_base(self) -> Scan {
        Scan { skips_base: true, prefix_hasher: None, ..self }
    }

    /// Does not hash a base that was verified before, and whose reads are checked since. Later transactions are still
    /// hashed: their checksums may come from bytes that were written, and never read back.
    pub(crate) fn relying_on_checksums(mut self) -> Scan {
        self.checked_base = self.file.checked_base();
        self.prefix_hasher.take_if(|_| self.checked_base.is_some());
        self
    }

    /// Trusts all chains in the file, for a caller that computes the hashes itself.
    pub fn believing(self) -> Scan {
        Scan { trusts_all_chains: true, prefix_hasher: None, ..self }
    }

    /// Scans a file to which nothing is written.
    pub fn of_unchanging_file(file: Arc<dyn DiskFile>) -> Result<Scan, ShelfError> {
        Scan::new(file, None)?.expecting_chain()
    }

    /// Turns off hashing during the scan if the file does not end in a chain record: such a file has no seal, or will
    /// probably be refused. If the scan does find a seal, it reads the bytes before the seal a second time.
    pub fn expecting_chain(mut self) -> Result<Scan, ShelfError> {
        if !ends_with_chain_record(&self.file, self.reader.end())? {
            self.prefix_hasher = None;
        }
        Ok(self)
    }

    /// Computes the hash of all bytes with `hashing`.
    pub fn hashed_by(mut self, hashing: Box<dyn IncrementalSha1>) -> Scan {
        if self.prefix_hasher.is_some() {
            self.prefix_hasher = Some(hashing);
        }
        self
    }

    /// Continues in a file that has grown, up to a later seq.
    pub fn go_on(&mut self, stop_after: Option<Seq>) -> Result<(), ShelfError> {
        self.stop_after_seq = stop_after;
        self.reader = Reader::new(self.file.clone(), self.file.len()?);
        Ok(())
    }

    /// The number of accepted bytes and of all bytes.
    pub fn position(&self) -> (u64, u64) {
        (self.offset, self.reader.end())
    }

    /// A shared handle of the file that is being scanned.
    pub fn file(&self) -> Arc<dyn DiskFile> {
        self.file.clone()
    }

    /// The offset map, after all of it has been read.
    pub fn map(&self) -> Option<OffsetMap> {
        let (shape, sums) =
            self.offset_map_state.as_ref().filter(|(shape, _)| self.offset >= shape.end())?;
        Some(OffsetMap::proved(&self.file, *shape, sums))
    }

    pub(crate) fn base_records_seen(&self) -> u64 {
        self.base_record_count
    }

    /// The last seal, and the newest verified tip after it.
    pub fn sealed(&self) -> Option<(SealInfo, Tip)> {
        self.last_seal_and_tip
    }

    /// Whether there are unchained transactions after the last seal.
    pub(crate) fn in_foreign(&self) -> bool {
        // Zeros alone do not count: a page that never reached the disk reads like empty transactions.
        self.first_unchained_offset.is_some() && self.has_unchained_records
    }

    /// SHA-1 of all accepted bytes of a file without a seal. None if they are not being hashed.
    pub fn whole_hash(&mut self) -> Option<Chain> {
        self.prefix_hasher.as_mut().map(|whole| whole.hash())
    }

    /// Time of the newest chained transaction, in microseconds since 1970-01-01 UTC.
    pub fn time_us(&self) -> u64 {
        self.newest_tx_time_us
    }

    /// Runs to the end.
    pub fn finish(
        &mut self,
        visit: &mut dyn FnMut(ScanItem<'_>),
    ) -> Result<ScanResult, ShelfError> {
        loop {
            match self.step(u64::MAX, visit)? {
                ScanStepResult::More => {}
                ScanStepResult::Stopped => return Ok(ScanResult { torn: None, foreign: None }),
                ScanStepResult::End(end) => return Ok(end),
            }
        }
    }

    /// Reads about `budget` bytes more.
    pub fn step(
        &mut self,
        budget: u64,
        visit: &mut dyn FnMut(ScanItem<'_>),
    ) -> Result<ScanStepResult, ShelfError> {
        let progress = self.read_within_budget(budget, visit);
        // Also after an error, since the part before the error is verified.
        self.pass_checksums_to_file();
        progress
    }

    fn read_within_budget(
        &mut self,
        budget: u64,
        visit: &mut dyn FnMut(ScanItem<'_>),
    ) -> Result<ScanStepResult, ShelfError> {
        let until = self.offset.saturating_add(budget);
        loop {
            match self.phase {
                ScanPhase::Start => self.read_file_header()?,
                ScanPhase::Base => self.read_base_records(until, visit)?,
                ScanPhase::Map => self.read_offset_map(until)?,
                ScanPhase::Tail => {
                    if self.has_reached_stop_seq()? || self.is_next_tx_after_moment()? {
                        return Ok(ScanStepResult::Stopped);
                    }
                    if let Some(end) = self.read_next_transaction(visit)? {
                        return Ok(ScanStepResult::End(end));
                    }
                }
            }
            if self.offset >= until {
                return Ok(ScanStepResult::More);
            }
        }
    }

    fn is_in_checked_base(&self, end: u64) -> bool {
        self.checked_base.is_some_and(|(_, base_end)| end <= base_end)
    }

    fn hash_and_advance_to(&mut self, to: u64) -> Result<(), ShelfError> {
        milestones::report_pass_progress(WholeFilePassKind::Verify, self.offset, self.reader.end());
        if self.prefix_hasher.is_some() || self.is_in_checked_base(to) {
            let mut at = self.offset;
            while at < to {
                let piece = (to - at).min(READ_CHUNK_BYTES as u64) as usize;
                let bytes = self.reader.bytes(at, piece)?;
                self.prefix_hasher.iter_mut().for_each(|whole| whole.update(bytes));
                if self.checksum_mode != ChecksumMode::Off {
                    self.block_checksums.push(bytes);
                }
                at += piece as u64;
            }
        }
        self.offset = to;
        Ok(())
    }

    /// Gives the file the checksums of verified blocks. No block is verified until a seal has been read.
    fn pass_checksums_to_file(&mut self) {
        if self.checksum_mode == ChecksumMode::Vouched && self.last_seal_and_tip.is_some() {
            self.file.vouch_sums(&self.block_checksums);
            self.block_checksums = BlockSums::new(self.block_checksums.end());
        }
    }

    /// Whether `stop_after_seq` is reached. Unchained transactions after that seq belong to it if a later seal has
    /// the same seq.
    fn has_reached_stop_seq(&mut self) -> Result<bool, ShelfError> {
        let last_seq = self.last_seal_and_tip.map(|(_, tip)| tip.seq);
        let is_reached = self.stop_after_seq.zip(last_seq).is_some_and(|(stop, last)| last >= stop);
        if !is_reached || self.first_unchained_offset.is_some() {
            return Ok(false);
        }
        let Some(len) = self.next_transaction_len()? else { return Ok(true) };
        let bytes = self.reader.bytes(self.offset, len)?;
        Ok(len == 8 || parse_plain_into(bytes, &mut self.current_tx_records).is_err())
    }

    fn is_next_tx_after_moment(&mut self) -> Result<bool, ShelfError> {
        let Some(moment) = self.stop_at_moment else { return Ok(false) };
        let Some(len) = self.next_transaction_len()? else { return Ok(false) };
        let bytes = self.reader.bytes(self.offset, len)?;
        let parsed = parse_into(bytes, &mut self.current_tx_records);
        Ok(parsed.is_ok_and(|(meta, ..)| moment.is_before(&meta)))
    }

    /// Length of the transaction at `offset`; None if it is not complete.
    fn next_transaction_len(&mut self) -> Result<Option<usize>, ShelfError> {
        let rest = self.reader.end() - self.offset;
        if rest < 8 {
            return Ok(None);
        }
        let len = read_be_u64_at(self.reader.bytes(self.offset, 8)?, 0).unwrap_or_default();
        let whole = len.saturating_add(8);
        Ok(if whole <= rest { usize::try_from(whole).ok() } else { None })
    }

    /// Reads one transaction, or finds the end of the file.
    fn read_next_transaction(
        &mut self,
        visit: &mut dyn FnMut(ScanItem<'_>),
    ) -> Result<Option<ScanResult>, ShelfError> {
        if self.offset == self.reader.end() {
            return self.build_result(None).map(Some);
        }
        let Some(len) = self.next_transaction_len()? else {
            return self.classify_end(None, "its length runs past the end of the file").map(Some);
        };
        let offset = self.offset;
        let end = offset + len as u64;
        let bytes = self.reader.bytes(offset, len)?;
        match parse_into(bytes, &mut self.current_tx_records) {
            Ok((meta, chain, _)) => {
                let tip = Tip { epoch: meta.epoch, seq: meta.seq, offset: end, chain };
                let end = match meta.kind {
                    TransactionKind::Seal(info) => {
                        self.accept_seal(info, meta, tip, visit)?;
                        None
                    }
                    _ => self.accept_chained_transaction(meta, tip, visit)?,
                };
                self.empty_txs_offset = None;
                Ok(end)
            }
            Err(TxError::NotChained) => match parse_plain_into(bytes, &mut self.current_tx_records)
            {
                Ok(_) => self.accept_plain_transaction(len, visit).map(|()| None),
                Err(why) => self.classify_end(Some(end), &why.to_string()).map(Some),
            },
            Err(why) => self.classify_end(Some(end), &why.to_string()).map(Some),
        }
    }

    fn accept_seal(
        &mut self,
        info: SealInfo,
        meta: TxMeta,
        tip: Tip,
        visit: &mut dyn FnMut(ScanItem<'_>),
    ) -> Result<(), ShelfError> {
        self.pass_checksums_to_file();
        if self.skips_base && self.last_seal_and_tip.is_none() {
            self.block_checksums = BlockSums::new(tip.offset);
        } else if self.checked_base == Some((tip.chain, tip.offset)) {
            self.block_checksums
                .push(self.reader.bytes(self.offset, (tip.offset - self.offset) as usize)?);
        } else if !self.trusts_all_chains {
            self.verify_seal_chain(&tip)?;
        }
        if meta.seq != info.cut {
            return Err(self.corrupt("a seal whose seq is not its cut"));
        }
        if let Some((old, last)) = self.last_seal_and_tip {
            let follows = info.generation.0 == old.generation.0.saturating_add(1)
                && (info.cut, info.previous_chain, tip.epoch) == (last.seq, last.chain, last.epoch);
            if !follows || meta.time_us != self.newest_tx_time_us {
                return Err(self.corrupt("a seal that does not follow the generation before it"));
            }
        }
        self.prefix_hasher = None;
        self.last_seal_and_tip = Some((info, tip));
        self.newest_tx_time_us = meta.time_us;
        self.first_unchained_offset = None;
        self.has_unchained_records = false;
        let offset = std::mem::replace(&mut self.offset, tip.offset);
        visit(ScanItem::Seal { offset, meta, tip });
        Ok(())
    }

    /// Verifies the chain of the seal, which covers all bytes before it.
    fn verify_seal_chain(&mut self, tip: &Tip) -> Result<(), ShelfError> {
        let before = match self.whole_hash() {
            Some(hash) => hash,
            None => {
                let (hash, sums) = hash_and_checksum_prefix(&self.file, self.offset)?;
                self.block_checksums = sums;
                hash
            }
        };
        let bytes = self.reader.bytes(self.offset, (tip.offset - self.offset) as usize)?;
        if let Err(why) = check_chain(&before, bytes, &tip.chain) {
            // The bytes before the seal are not verified either.
            self.block_checksums = BlockSums::new(self.offset);
            return Err(self.corrupt(&why.to_string()));
        }
        if self.checksum_mode != ChecksumMode::Off {
            self.block_checksums.push(bytes);
        }
        Ok(())
    }

    fn accept_chained_transaction(
        &mut self,
        meta: TxMeta,
        tip: Tip,
        visit: &mut dyn FnMut(ScanItem<'_>),
    ) -> Result<Option<ScanResult>, ShelfError> {
        let offset = self.offset;
        let sealed =
            if self.first_unchained_offset.is_none() { self.last_seal_and_tip } else { None };
        let Some((info, last)) = sealed else {
            return Err(self.corrupt("a chained transaction without a seal before it"));
        };
        let bytes = self.reader.bytes(offset, (tip.offset - offset) as usize)?;
        if !self.trusts_all_chains
            && let Err(why) = check_chain(&last.chain, bytes, &tip.chain)
        {
            // If the last sectors are missing, the end of the chain itself may be zeros.
            if self.are_last_sectors_missing(tip.offset)? {
                return self.build_result(Some(offset)).map(Some);
            }
            return Err(self.corrupt(&why.to_string()));
        }
        if Some(tip.seq.0) != last.seq.0.checked_add(1) {
            let why = format!("seq {} follows seq {}", tip.seq, last.seq);
            return Err(self.corrupt(&why));
        }
        if tip.epoch < last.epoch || meta.time_us < self.newest_tx_time_us {
            let why = "its epoch or time is lower than that of the previous transaction";
            return Err(self.corrupt(why));
        }
        if self.checksum_mode != ChecksumMode::Off {
            self.block_checksums.push(bytes);
        }
        self.last_seal_and_tip = Some((info, tip));
        self.newest_tx_time_us = meta.time_us;
        self.offset = tip.offset;
        visit(ScanItem::Chained { offset, bytes, records: &self.current_tx_records, meta, tip });
        Ok(None)
    }

    fn accept_plain_transaction(
        &mut self,
        len: usize,
        visit: &mut dyn FnMut(ScanItem<'_>),
    ) -> Result<(), ShelfError> {
        let offset = self.offset;
        if len > 8 {
            self.check_empty_transactions()?;
        }
        if self.last_seal_and_tip.is_some() {
            self.first_unchained_offset.get_or_insert(offset);
            self.has_unchained_records |= !self.current_tx_records.is_empty();
        }
        self.empty_txs_offset = (len == 8).then(|| self.empty_txs_offset.unwrap_or(offset));
        self.hash_and_advance_to(offset + len as u64)?;
        visit(ScanItem::Plain { offset, bytes: len as u64, records: &self.current_tx_records });
        Ok(())
    }
}

fn ends_with_chain_record(file: &Arc<dyn DiskFile>, end: u64) -> Result<bool, DiskError> {
    for len in [CHAIN_RECORD_LEN, SEAL_RECORD_LEN] {
        let Some(start) = end.checked_sub(len as u64) else { break };
        let mut record = vec![0; len];
        file.read_at(start, &mut record)?;
        if parse_chain_record(&record).is_ok() {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests;
