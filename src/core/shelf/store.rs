//! One open data file with its index.
//!
//! A shelf has two positions. `tip` is the newest transaction that was appended, whether or not it is on the disk or
//! committed. `indexed` is the newest one that loads see. The caller appends at the tip and writes the bytes itself. It
//! calls `written_to` when the file has them, and `index_to` when clients may see them.
//!
//! Objects of the base are found through the offset map on disk, as in stock Durus; later ones through the `index`.
//! For each chained transaction, only the offset of its end is kept (8 bytes). The rest is read from the file
//! when it is needed. Bytes that are not written yet are read from memory.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use self::record_cache::RecordCache;
use self::step_reads::StepReadCache;
use super::damage::suspect_blocks::SuspectBlocks;
use super::index::ObjectIndex;
use super::index::before::EarlierVersions;
use super::index::index_file::SavedIndexExtent;
use super::offset_map::OffsetMap;
use super::scan::TornTail;
use super::transaction::{
    self, CHAIN_RECORD_LEN, ParsedTx, SealInfo, TxMeta, parse_chain_record, read_be_u64_at,
};
use super::{ShelfError, TxRecordLocation};
use crate::replay_log::record_or_replay;
use crate::storage::DiskFile;
use crate::types::{Chain, Epoch, Generation, Oid, Seq, Tip};

mod load;
pub(super) mod locate;
pub(super) mod prefetch;
pub(super) mod record_cache;
mod saved;
pub(super) mod step_reads;

const REINDEX_CHUNK_BYTES: u64 = 1 << 20;
pub(super) const RECENT_CHAIN_RECORDS_MAX: usize = 1024;

/// The chain records of the newest transactions, oldest first.
pub(super) type RecentChains = VecDeque<(TxMeta, Chain)>;

pub(super) fn push_recent_chain_record(recent: &mut RecentChains, meta: TxMeta, chain: Chain) {
    recent.push_back((meta, chain));
    if recent.len() > RECENT_CHAIN_RECORDS_MAX {
        recent.pop_front();
    }
}

/// Why a transaction may not follow the tip, although its chain is correct.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TxOrderViolation {
    #[error("a seal, seq {seq}, after {previous_tip}")]
    Seal { seq: Seq, previous_tip: Tip },
    #[error("seq {seq} of epoch {epoch} after {previous_tip}")]
    Seq { seq: Seq, epoch: Epoch, previous_tip: Tip },
    #[error("time {time_us} of seq {seq} after {previous_time_us}")]
    Time { time_us: u64, seq: Seq, previous_time_us: u64 },
}

/// An open data file with its index. `tx_ends`, `index` and `record_cache` are large, so they are read through
/// `replay_log`.
#[derive(Serialize, Deserialize)]
pub struct Shelf {
    name: String,
    file: Arc<dyn DiskFile>,
    base_offset_map: OffsetMap,
    seal: SealInfo,
    seal_meta: TxMeta,
    base_hash: Chain,
    base_record_count: u64,
    /// Oids below the end of the offset map that the base does not use; None if the map could not be read.
    unused_base_oids: Option<RoaringTreemap>,
    /// The end of each chained transaction, beginning with the seal. The transaction of seq `cut + i` ends at
    /// `tx_ends[i]`.
    #[serde(skip)]
    tx_ends: Vec<u64>,
    tip: Tip,
    tip_time_us: u64,
    last_visible_seq: Seq,
    #[serde(skip)]
    index: ObjectIndex,
    /// Earlier versions of objects, while a client reads a state before `indexed`.
    earlier_versions: Option<EarlierVersions>,
    /// Transactions after `indexed`, oldest first.
    unindexed_transactions: VecDeque<UnindexedTx>,
    /// Appended bytes that may not be in the file yet.
    unwritten_appends: VecDeque<UnwrittenBytes>,
    /// The chain records of the newest transactions, which other nodes and clients ask about most. In memory, they
    /// stay available even if their block is damaged.
    recent_chain_records: RecentChains,
    suspect_blocks: SuspectBlocks,
    step_read_cache: StepReadCache,
    #[serde(skip)]
    record_cache: RefCell<RecordCache>,
    /// An identity token, replaced whenever the file is truncated or a saved index is adopted. Prefetched data is valid
    /// only while the token is unchanged.
    file_version_token: Arc<()>,
    has_unreadable_index_page: Cell<bool>,
    saved_index_at_open: Option<SavedIndexExtent>,
}

/// A transaction that was appended, but is not in the index yet.
#[derive(Serialize, Deserialize)]
struct UnindexedTx {
    offset: u64,
    meta: TxMeta,
    records: Vec<TxRecordLocation>,
}

/// Appended bytes that may not be in the file yet.
#[derive(Serialize, Deserialize)]
struct UnwrittenBytes {
    offset: u64,
    bytes: Bytes,
}

impl UnwrittenBytes {
    fn end(&self) -> u64 {
        self.offset + self.bytes.len() as u64
    }
}

/// What `ShelfLoader` has found out about a file.
pub(super) struct LoadedShelfParts {
    pub file_name: String,
    pub file: Arc<dyn DiskFile>,
    pub offset_map: OffsetMap,
    pub seal: SealInfo,
    pub seal_meta: TxMeta,
    pub base_hash: Chain,
    pub base_record_count: u64,
    pub unused_base_oids: Option<RoaringTreemap>,
    pub tx_end_offsets: Vec<u64>,
    pub recent_chain_records: RecentChains,
    pub tip: Tip,
    pub tip_time_us: u64,
    pub index: ObjectIndex,
    pub saved_index_at_open: Option<SavedIndexExtent>,
}

/// The result of `Shelf::open`.
#[derive(Serialize, Deserialize)]
pub struct OpenedShelf {
    /// The file with its index, up to its last complete transaction.
    pub shelf: Shelf,
    /// The file ends inside its last transaction. Call `Shelf::cut_torn` before anything is appended.
    pub torn: Option<TornTail>,
}

/// A transaction that has become visible.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VisibleTx {
    pub seq: Seq,
    pub meta: TxMeta,
    /// The objects that it stored, in order.
    pub stored_oids: Vec<Oid>,
}

impl Shelf {
    pub(super) fn from_parts(parts: LoadedShelfParts) -> Shelf {
        Shelf {
            name: parts.file_name,
            file: parts.file,
            base_offset_map: parts.offset_map,
            seal: parts.seal,
            seal_meta: parts.seal_meta,
            base_hash: parts.base_hash,
            base_record_count: parts.base_record_count,
            unused_base_oids: parts.unused_base_oids,
            tx_ends: parts.tx_end_offsets,
            tip: parts.tip,
            tip_time_us: parts.tip_time_us,
            last_visible_seq: parts.tip.seq,
            index: parts.index,
            earlier_versions: None,
            unindexed_transactions: VecDeque::new(),
            unwritten_appends: VecDeque::new(),
            recent_chain_records: parts.recent_chain_records,
            suspect_blocks: SuspectBlocks::default(),
            step_read_cache: StepReadCache::default(),
            record_cache: RefCell::default(),
            file_version_token: Arc::default(),
            has_unreadable_index_page: Cell::new(false),
            saved_index_at_open: parts.saved_index_at_open,
        }
    }

    /// The saved index that was read in place of a prefix of the file. None if the whole file was read.
    pub fn opened_by(&self) -> Option<SavedIndexExtent> {
        self.saved_index_at_open
    }

    pub(super) fn records_in_base(&self) -> u64 {
        self.base_record_count
    }

    /// Records the new name after the file was renamed.
    pub(crate) fn set_name(&mut self, name: &str) {
        self.name = name.to_owned();
    }

    /// The file's name on its disk.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// A shared handle of the file, for disk tasks and jobs.
    pub fn file(&self) -> Arc<dyn DiskFile> {
        self.file.clone()
    }

    /// The generation that the seal names.
    pub fn generation(&self) -> Generation {
        self.seal.generation
    }

    /// Chain of the seal, which covers everything up to its own end.
    pub fn base_hash(&self) -> Chain {
        self.base_hash
    }

    /// The seq of the last transaction whose objects are in the base.
    pub fn cut(&self) -> Seq {
        self.seal.cut
    }

    /// What the seal says about the base.
    pub fn seal(&self) -> SealInfo {
        self.seal
    }

    /// Whether a restore created this file.
    pub fn is_restored(&self) -> bool {
        self.seal_meta.is_restore()
    }

    /// Offset of the end of the seal, where the first transaction after it begins.
    pub fn base_end(&self) -> u64 {
        record_or_replay(|| self.tx_ends[0])
    }

    /// The end of the newest transaction that was appended.
    pub fn tip(&self) -> Tip {
        self.tip
    }

    /// Approximate number of visible bytes that a pack would drop, as far as the records show (see `index`).
    pub fn garbage_bytes(&self) -> u64 {
        record_or_replay(|| self.index.garbage)
    }

    /// The newest transaction that loads see.
    pub fn indexed(&self) -> Seq {
        self.last_visible_seq
    }

    /// Time of the tip, in microseconds since 1970-01-01 UTC. The next transaction must not have an earlier time.
    pub(crate) fn last_time_us(&self) -> u64 {
        self.tip_time_us
    }

    /// Whether the file contains no object at all, visible or not.
    pub fn is_blank(&self) -> bool {
        self.base_record_count == 0
            && record_or_replay(|| self.index.max_oid_after_base().is_none())
            && self.unindexed_transactions.iter().all(|tx| tx.records.is_empty())
    }

    /// The tip as it was after transaction `seq`; None if `seq` is not between the seal and the present tip.
    pub fn tip_at(&self, seq: Seq) -> Result<Option<Tip>, ShelfError> {
        if seq == self.tip.seq {
            return Ok(Some(self.tip));
        }
        let Some((offset, meta, chain)) = self.read_chain_record(seq)? else { return Ok(None) };
        Ok(Some(Tip { epoch: meta.epoch, seq, offset, chain }))
    }

    /// The tip after the transaction that ends at `offset`; None if none does. The seal counts, too.
    #[cfg(test)]
    pub(crate) fn tip_ending_at(&self, offset: u64) -> Result<Option<Tip>, ShelfError> {
        match record_or_replay(|| self.tx_ends.binary_search(&offset)) {
            Ok(nth) => self.tip_at(Seq(self.seal.cut.0 + nth as u64)),
            Err(_) => Ok(None),
        }
    }

    /// The metadata of transaction `seq`; None if `seq` is not between the seal and the tip.
    pub fn meta_at(&self, seq: Seq) -> Result<Option<TxMeta>, ShelfError> {
        Ok(self.read_chain_record(seq)?.map(|(_, meta, _)| meta))
    }

    /// Whether this file contains exactly this transaction, at the same place and with the same history.
    pub fn has_tip(&self, tip: &Tip) -> Result<bool, ShelfError> {
        Ok(self.end_of(tip.seq) == Some(tip.offset) && self.tip_at(tip.seq)? == Some(*tip))
    }

    /// The offset at which the transaction of this seq ends; None if it is not between the seal and the tip.
    pub fn end_of(&self, seq: Seq) -> Option<u64> {
        let nth = seq.0.checked_sub(self.seal.cut.0)?;
        record_or_replay(|| self.tx_ends.get(usize::try_from(nth).ok()?).copied())
    }

    fn read_chain_record(&self, seq: Seq) -> Result<Option<(u64, TxMeta, Chain)>, ShelfError> {
        let Some(end) = self.end_of(seq) else { return Ok(None) };
        if seq == self.seal.cut {
            return Ok(Some((end, self.seal_meta, self.base_hash)));
        }
        let back = self.tip.seq.0.checked_sub(seq.0).and_then(|back| usize::try_from(back).ok());
        let known = back.and_then(|back| self.recent_chain_records.iter().nth_back(back));
        if let Some((meta, chain)) = known {
            return Ok(Some((end, *meta, *chain)));
        }
        let at = end - CHAIN_RECORD_LEN as u64;
        let (meta, chain) = parse_chain_record(&self.read_bytes(at, CHAIN_RECORD_LEN as u64)?)
            .map_err(|why| self.record_corruption(at, seq, &why.to_string()))?;
        if meta.seq != seq {
            return Err(self.record_corruption(at, seq, &format!("it says seq {}", meta.seq)));
        }
        Ok(Some((end, meta, chain)))
    }

    #[cfg(test)]
    pub(crate) fn clear_recent_chain_records(&mut self) {
        self.recent_chain_records.clear();
    }

    #[cfg(test)]
    pub(crate) fn clear_undo_log(&mut self) {
        self.index.forget_undo();
    }

    pub(super) fn is_chain_record_in_memory(&self, seq: Seq) -> bool {
        seq == self.seal.cut
            || seq == self.tip.seq
            || self.tip.seq.0 - seq.0 < self.recent_chain_records.len() as u64
    }

    pub(super) fn transaction_ends(&self) -> &[u64] {
        &self.tx_ends
    }

    /// The index of the objects. It must be read through `replay_log`.
    pub(super) fn index(&self) -> &ObjectIndex {
        &self.index
    }

    pub(super) fn offset_map(&self) -> &OffsetMap {
        &self.base_offset_map
    }

    pub(super) fn suspect_block_set(&self) -> &SuspectBlocks {
        &self.suspect_blocks
    }

    fn record_corruption(&self, offset: u64, seq: Seq, why: &str) -> ShelfError {
        let error = Err::<(), _>(corruption_error(&self.name, offset, seq, why));
        self.suspect_blocks.record_damage_from_result(error).expect_err("just made")
    }

    /// Checks whether this transaction, whose chain is correct, may follow the tip. The rules are those of a scan, and
    /// are applied to everything that other nodes send.
    pub(crate) fn check_next(&self, tx: &ParsedTx) -> Result<(), TxOrderViolation> {
        let TxMeta { kind, epoch, seq, time_us, .. } = tx.meta;
        if let transaction::TransactionKind::Seal(_) = kind {
            return Err(TxOrderViolation::Seal { seq, previous_tip: self.tip });
        }
        if self.tip.seq.0.checked_add(1) != Some(seq.0) || epoch < self.tip.epoch {
            return Err(TxOrderViolation::Seq { seq, epoch, previous_tip: self.tip });
        }
        if time_us < self.tip_time_us {
            return Err(TxOrderViolation::Time {
                time_us,
                seq,
                previous_time_us: self.tip_time_us,
            });
        }
        Ok(())
    }

    /// Appends the transaction `tx` with the bytes `bytes`, whose chain follows the tip. The caller writes them at the
    /// offset of the old tip. They are kept in memory until `written_to`.
    pub fn append(&mut self, tx: &ParsedTx, bytes: Bytes) {
        assert_eq!(tx.len, bytes.len() as u64, "bytes of another transaction: {:?}", tx.meta);
        self.unwritten_appends.push_back(UnwrittenBytes { offset: self.tip.offset, bytes });
        self.append_written(tx.clone());
    }

    /// Like `append`, for a caller that writes the bytes before anything reads them.
    pub(crate) fn append_written(&mut self, tx: ParsedTx) {
        if let Err(why) = self.check_next(&tx) {
            panic!("appended to an open file: {why}");
        }
        let offset = self.tip.offset;
        self.tip = tx.tip(offset);
        self.tip_time_us = tx.meta.time_us;
        self.tx_ends.push(self.tip.offset);
        push_recent_chain_record(&mut self.recent_chain_records, tx.meta, tx.chain);
        let ParsedTx { meta, records, .. } = tx;
        self.unindexed_transactions.push_back(UnindexedTx { offset, meta, records });
    }

    /// Records that the file contains all bytes before `offset`, and drops them from memory. The caller must ignore
    /// writes from before the last `cut_to`.
    pub fn written_to(&mut self, offset: u64) {
        while self.unwritten_appends.front().is_some_and(|first| first.end() <= offset) {
            self.unwritten_appends.pop_front();
        }
    }

    /// Whole transactions from `offset` on, where one must begin: at least one, and as many as fit into `max_len`
    /// bytes. Empty at the tip.
    pub fn read_range(&self, offset: u64, max_len: u64) -> Result<Bytes, ShelfError> {
        let Ok(first) = record_or_replay(|| self.tx_ends.binary_search(&offset)) else {
            return Err(ShelfError::NotBoundary { name: self.name.clone(), offset });
        };
        let fits = |end: &u64| *end - offset <= max_len;
        let fitting = record_or_replay(|| self.tx_ends[first..].partition_point(fits));
        let last = (first + fitting.max(2) - 1).min(record_or_replay(|| self.tx_ends.len()) - 1);
        let end = record_or_replay(|| self.tx_ends[last]);
        self.read_bytes_with_read_ahead(offset, end - offset)
    }

    /// Bytes from any offset after the base, without checking for whole transactions, up to the tip.
    pub(crate) fn read_part(&self, offset: u64, len_max: u64) -> Result<Bytes, ShelfError> {
        if offset < self.base_end() || offset > self.tip.offset {
            return Err(ShelfError::NotBoundary { name: self.name.clone(), offset });
        }
        self.read_bytes_with_read_ahead(offset, len_max.min(self.tip.offset - offset))
    }

    /// Like `read_bytes`, but also asks the disk to read the same amount ahead, because the caller will probably
    /// continue at the end of this range.
    fn read_bytes_with_read_ahead(&self, offset: u64, len: u64) -> Result<Bytes, ShelfError> {
        let bytes = self.read_bytes(offset, len)?;
        let end = offset + len;
        let written = self.written_end_offset();
        if end < written {
            self.file.will_read(end, len.min(written - end));
        }
        Ok(bytes)
    }

    /// The file contains all bytes before this offset. The later ones are in memory.
    fn written_end_offset(&self) -> u64 {
        self.unwritten_appends.front().map_or(self.tip.offset, |first| first.offset)
    }

    /// Whether a transaction begins at `offset` and is at most `len_max` bytes long.
    pub(crate) fn has_short(&self, offset: u64, len_max: u64) -> bool {
        let first = record_or_replay(|| self.tx_ends.binary_search(&offset));
        let end =
            first.ok().and_then(|first| record_or_replay(|| self.tx_ends.get(first + 1).copied()));
        end.is_some_and(|end| end - offset <= len_max)
    }

    /// Keeps what `load_before` needs to read every state from `oldest` on, or from the present state on if earlier
    /// ones were not kept. With None, only the newest state is kept.
    pub(crate) fn keep_before(&mut self, oldest: Option<Seq>) {
        let Some(oldest) = oldest else {
            self.earlier_versions = None;
            return;
        };
        let new = || EarlierVersions::new(self.last_visible_seq);
        self.earlier_versions.get_or_insert_with(new).forget_states_before(oldest);
    }

    /// Makes all transactions up to `seq` visible to loads, and returns them.
    pub fn index_to(&mut self, seq: Seq) -> Vec<VisibleTx> {
        assert!(seq <= self.tip.seq, "index to seq {seq} with the tip at {}", self.tip);
        let mut applied = Vec::new();
        while let Some(tx) = self.unindexed_transactions.pop_front_if(|tx| tx.meta.seq <= seq) {
            for record in &tx.records {
                if let Some(before) = &mut self.earlier_versions {
                    let offset = record_or_replay(|| self.index.offset_in_memory(record.oid));
                    before.record_replaced_offset(record.oid, tx.meta.seq, offset);
                }
                if !mutant!(ReplacedRecordKept) {
                    self.record_cache.get_mut().remove(record.oid);
                }
            }
            record_or_replay(|| self.index.add_transaction(tx.offset, &tx.records));
            let stored_oids = tx.records.iter().map(|record| record.oid).collect();
            self.last_visible_seq = tx.meta.seq;
            applied.push(VisibleTx { seq: tx.meta.seq, meta: tx.meta, stored_oids });
        }
        applied
    }

    /// Removes all transactions after `seq`. The caller truncates the file. If more of them were visible than the undo
    /// log covers, the index is rebuilt from the file, which takes time. After an error nothing has changed.
    pub fn cut_to(&mut self, seq: Seq) -> Result<(), ShelfError> {
        let Some(tip) = self.tip_at(seq)? else {
            panic!("cut to seq {seq}, not between the seal at {} and {}", self.seal.cut, self.tip);
        };
        let time_us = self.meta_at(seq)?.map_or(0, |meta| meta.time_us);
        // All reads come first, so that nothing has changed after an error.
        let cuts_visible = self.last_visible_seq > seq;
        let must_rebuild = cuts_visible && !record_or_replay(|| self.index.can_undo_to(tip.offset));
        let index = if must_rebuild { Some(self.rebuild_index_up_to(tip.offset)?) } else { None };
        self.file_version_token = Arc::default();
        self.tx_ends.truncate((seq.0 - self.seal.cut.0) as usize + 1);
        self.tip = tip;
        self.tip_time_us = time_us;
        while self.unwritten_appends.back().is_some_and(|last| last.offset >= tip.offset) {
            self.unwritten_appends.pop_back();
        }
        while self.unindexed_transactions.back().is_some_and(|last| last.meta.seq > seq) {
            self.unindexed_transactions.pop_back();
        }
        while self.recent_chain_records.back().is_some_and(|(meta, _)| meta.seq > seq) {
            self.recent_chain_records.pop_back();
        }
        if cuts_visible {
            if let Some(index) = index {
                self.index = index;
                self.has_unreadable_index_page.set(false);
            } else {
                record_or_replay(|| self.index.undo_transactions_from(tip.offset));
            }
            self.last_visible_seq = seq;
            self.earlier_versions = None;
            if !mutant!(CutRecordKept) {
                self.record_cache.get_mut().clear();
            }
        }
        Ok(())
    }

    fn rebuild_index_up_to(&self, end: u64) -> Result<ObjectIndex, ShelfError> {
        let mut index = self.index.with_base_only();
        let mut records = Vec::new();
        let mut at = self.base_offset_map.map_layout().end();
        while at < end {
            let have = REINDEX_CHUNK_BYTES.min(end - at);
            let mut bytes = self.read_bytes(at, have)?;
            let whole = read_be_u64_at(&bytes, 0).unwrap_or_default().saturating_add(8);
            if whole > end - at {
                let why = "the length of a transaction has changed";
                return Err(self.record_corruption(at, self.tip.seq, why));
            }
            if whole > have {
                bytes = self.read_bytes(at, whole)?;
            }
            let mut done = 0;
            for tx in transaction::split_transactions(&bytes).map_while(Result::ok) {
                transaction::list_object_records(tx, &mut records)
                    .map_err(|why| self.record_corruption(at, self.tip.seq, &why.to_string()))?;
                index.add_transaction(at + done, &records);
                done += tx.len() as u64;
            }
            if done == 0 {
                let why = "no transaction where one should be";
                return Err(self.record_corruption(at, self.tip.seq, why));
            }
            at += done;
        }
        Ok(index)
    }

    fn unindexed_oids(&self) -> impl Iterator<Item = Oid> {
        self.unindexed_transactions.iter().flat_map(|tx| &tx.records).map(|record| record.oid)
    }

    /// The oids of all objects, visible or not.
    pub fn oids(&self) -> RoaringTreemap {
        let mut oids = record_or_replay(|| self.index.all_oids());
        oids.extend(self.unindexed_oids().map(|oid| oid.0));
        oids
    }

    /// The first oid above all that the file uses or has a slot for.
    pub fn next_free(&self) -> Oid {
        let greatest_indexed = record_or_replay(|| self.index.max_oid_after_base());
        let used = self.unindexed_oids().chain(greatest_indexed).max();
        let above = used.map_or(0, |oid| oid.0.saturating_add(1));
        Oid(above.max(self.base_offset_map.len()))
    }

    /// Greater than every oid in the base.
    pub(crate) fn map_end(&self) -> Oid {
        Oid(self.base_offset_map.len())
    }

    /// Oids below the end of the offset map that the base does not use. Later transactions may use them. None if the
    /// map could not be read.
    pub(crate) fn base_unused(&self) -> Option<&RoaringTreemap> {
        self.unused_base_oids.as_ref()
    }

    /// Unused oids below the end of the offset map, in the order in which stock Durus gives them out. Those that later
    /// transactions use are left out.
    pub fn holes(&self) -> Result<Vec<Oid>, ShelfError> {
        let mut holes =
            self.suspect_blocks.record_damage_from_result(self.base_offset_map.holes())?;
        let used: RoaringTreemap = self.unindexed_oids().map(|oid| oid.0).collect();
        let is_indexed = |oid| record_or_replay(|| self.index.is_stored_after_base(oid));
        holes.retain(|oid| !is_indexed(*oid) && !used.contains(oid.0));
        Ok(holes)
    }

    /// Bytes before the tip, from the file and from memory.
    fn read_bytes(&self, offset: u64, len: u64) -> Result<Bytes, ShelfError> {
        let end = offset + len;
        let pending_start = self.unwritten_appends.front().map_or(u64::MAX, |first| first.offset);
        let first = self.unwritten_appends.partition_point(|tx| tx.end() <= offset);
        if let Some(tx) = self.unwritten_appends.get(first)
            && tx.offset <= offset
            && end <= tx.end()
        {
            return Ok(tx.bytes.slice((offset - tx.offset) as usize..(end - tx.offset) as usize));
        }
        let in_file = end.min(pending_start).saturating_sub(offset) as usize;
        let mut bytes = Vec::with_capacity(len as usize);
        if in_file > 0 {
            bytes.resize(in_file, 0);
            self.suspect_blocks.record_damage_from_result(self.file.read_at(offset, &mut bytes))?;
        }
        for tx in self.unwritten_appends.range(first..).take_while(|tx| tx.offset < end) {
            let from = offset.saturating_sub(tx.offset) as usize;
            let to = (end.min(tx.end()) - tx.offset) as usize;
            bytes.extend_from_slice(&tx.bytes[from..to]);
        }
        Ok(bytes.into())
    }
}

pub(super) fn corruption_error(name: &str, offset: u64, seq: Seq, why: &str) -> ShelfError {
    ShelfError::Corrupt { name: name.to_owned(), offset, seq, why: why.to_owned() }
}

#[cfg(test)]
mod tests;
