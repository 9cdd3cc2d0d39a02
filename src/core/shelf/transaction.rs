//! Builds, parses and verifies the bytes of one transaction.
//!
//! A transaction consists of a length, object records and a chain record (see `FORMAT.md`). Its chain is the SHA-1 of
//! the chain before it and of all bytes between its length and its chain. So `rechain` can put the same transaction
//! after another one by changing only the last 20 bytes.
//!
//! All functions work on bytes in memory and do not trust them: each length is compared with the bytes that are there.

pub(super) mod draft;

use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha1::{Digest, Sha1};

use crate::types::{Chain, CommitId, Epoch, Generation, Oid, Seq, Tip};
use crate::work;

/// The first bytes of every chain record's data: the pickles of the class durus.persistent.Persistent and of an empty
/// state. So stock Durus can load the record as an object.
pub const PREAMBLE: [u8; 40] = *b"\x80\x02cdurus.persistent\nPersistent\nq\x00.\x80\x02}q\x00.";

/// Layout version of the meta data. Others are refused.
const META_FORMAT_VERSION: u16 = 1;
const KIND_SEAL: u8 = 1;
const KIND_COMMIT: u8 = 2;
const KIND_EPOCH_START: u8 = 3;

const META_LEN: usize = 2 + 1 + 8 + 8 + 8 + 16;
const SEAL_META_LEN: usize = META_LEN + 8 + 8 + Chain::LEN;
/// Length of the fixed part of a record in the file: length, oid, oid again, data length.
pub const RECORD_HEAD: usize = 8 + 8 + 8 + 4;
/// Length of the chain record of a commit or epoch start, with its length field.
pub const CHAIN_RECORD_LEN: usize = RECORD_HEAD + PREAMBLE.len() + META_LEN + Chain::LEN;
/// Length of the chain record of a seal, with its length field.
pub const SEAL_RECORD_LEN: usize = RECORD_HEAD + PREAMBLE.len() + SEAL_META_LEN + Chain::LEN;

/// The additional fields of a seal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SealInfo {
    /// The generation that begins with this seal.
    pub generation: Generation,
    /// The seq at which the base was taken from the previous generation.
    pub cut: Seq,
    /// Chain of the previous generation at the cut; zeros in the first generation.
    pub previous_chain: Chain,
}

/// The kind of a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TransactionKind {
    /// Its chain covers everything before it in the file. It contains no objects.
    Seal(SealInfo),
    /// A client's commit.
    Commit,
    /// The first transaction of a new master. It contains no objects.
    EpochStart,
}

/// The fields of a chain record.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TxMeta {
    /// Whether it is a commit, an epoch start or a seal.
    pub kind: TransactionKind,
    /// The epoch of the master that wrote it.
    pub epoch: Epoch,
    /// The transaction's number, without gaps through all generations.
    pub seq: Seq,
    /// Microseconds since 1970-01-01 UTC, never decreasing along the chain. For people only, not for decisions.
    pub time_us: u64,
    /// Lets a master recognise a repeated commit. [`CommitId::NONE`] without a client.
    pub commit_id: CommitId,
}

const RESTORE_COMMIT_ID_PREFIX: &[u8; 8] = b"restored";

impl TxMeta {
    /// The commit id for the seal of a restore to the state after `seq`. `seq` is 0 for a state of another history.
    pub(crate) fn restore_mark(seq: Seq) -> CommitId {
        let mut id = [0; 16];
        id[..8].copy_from_slice(RESTORE_COMMIT_ID_PREFIX);
        id[8..].copy_from_slice(&seq.0.to_be_bytes());
        CommitId(id)
    }

    /// Whether this is the seal of a restore. Its base takes effect only with the first transaction of a later epoch.
    pub fn is_restore(&self) -> bool {
        matches!(self.kind, TransactionKind::Seal(_))
            && self.commit_id.0.starts_with(RESTORE_COMMIT_ID_PREFIX)
    }

    /// For the seal of a restore, the transaction whose state was restored; 0 if that belongs to another history.
    pub fn restored_seq(&self) -> Option<Seq> {
        let seq = Seq(read_be_u64_at(&self.commit_id.0, RESTORE_COMMIT_ID_PREFIX.len())?);
        self.is_restore().then_some(seq)
    }
}

/// A complete transaction, to be appended in one write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BuiltTx {
    /// As in the file, with the length field and the chain record.
    pub bytes: Bytes,
    /// The hash that the next transaction continues.
    pub chain: Chain,
}

/// The location of an object record within its transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TxRecordLocation {
    /// The object whose state the record has.
    pub oid: Oid,
    /// Bytes from the beginning of the transaction to the record's length field.
    pub offset: u64,
    /// The value of the record's length field: 8 bytes for the outer oid, and the pack-record.
    pub len: u64,
}

impl TxRecordLocation {
    /// The pack-record, as a client sent it. `tx` is the transaction from which this was parsed.
    pub fn record<'a>(&self, tx: &'a [u8]) -> &'a [u8] {
        let start = self.offset as usize + 16;
        &tx[start..start + self.len as usize - 8]
    }
}

/// A transaction with a correct structure. Only `verify` checks the chain.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ParsedTx {
    /// The fields of its chain record.
    pub meta: TxMeta,
    /// The hash that its chain record claims.
    pub chain: Chain,
    /// Length of the whole transaction, with its length field.
    pub len: u64,
    /// The object records in the order sent, without the chain record.
    pub records: Vec<TxRecordLocation>,
}

impl ParsedTx {
    /// The tip of a file after this transaction was appended at `offset`.
    pub fn tip(&self, offset: u64) -> Tip {
        let TxMeta { epoch, seq, .. } = self.meta;
        Tip { epoch, seq, offset: offset + self.len, chain: self.chain }
    }
}

/// Why bytes are not a valid chained transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TxError {
    #[error("the transaction needs {wanted} bytes, but only {have} are present")]
    Short { wanted: u64, have: u64 },
    #[error("a record at {offset_in_tx} in the transaction runs past its end")]
    RecordLength { offset_in_tx: u64 },
    #[error("record {oid}: {why}")]
    Record { oid: Oid, why: RecordError },
    #[error("the transaction has no chain record")]
    NotChained,
    #[error("chain record: {0}")]
    ChainRecord(&'static str),
    #[error("its chain is {found}, but should be {expected}")]
    WrongChain { expected: Chain, found: Chain },
}

/// Why an object record is refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RecordError {
    #[error("shorter than its fixed part")]
    Short,
    #[error("its inner oid is {0}")]
    OtherOid(Oid),
    #[error("its data length runs past its end")]
    DataLength,
    #[error("its references are not a multiple of 8 bytes")]
    References,
    #[error("its oid is reserved for chains")]
    Reserved,
    #[error("refers to the oid that is reserved for chains")]
    RefersToReserved,
}

/// Builds a transaction that follows `prev`. Each record is as its client sent it, begins with its oid, and has passed
/// `check_record`.
pub fn build(prev: &Chain, meta: &TxMeta, records: &[(Oid, Bytes)]) -> BuiltTx {
    let tail = match meta.kind {
        TransactionKind::Seal(_) => SEAL_RECORD_LEN,
        TransactionKind::Commit | TransactionKind::EpochStart => CHAIN_RECORD_LEN,
    };
    assert!(
        matches!(meta.kind, TransactionKind::Commit) || records.is_empty(),
        "only a commit holds objects: {meta:?}"
    );
    let mut builder = TxBuilder::with_chain_record_len(prev, records, tail);
    builder.add_records(records, usize::MAX);
    builder.finish(meta)
}

/// A transaction that is built in steps. Its meta data, which are known only when it is appended, come last.
#[derive(Serialize, Deserialize)]
pub(crate) struct TxBuilder {
    previous_chain: Chain,
    #[serde(serialize_with = "crate::replay_log::serialize_as_byte_string")]
    bytes: Vec<u8>,
    chain_hasher: ChainSoFar,
    /// The number of the next record, and how many of its bytes are copied already.
    next_record_and_offset: (usize, usize),
    chain_record_len: usize,
}

impl TxBuilder {
    /// Begins a commit that follows `prev`.
    pub fn new(prev: &Chain, records: &[(Oid, Bytes)]) -> TxBuilder {
        TxBuilder::with_chain_record_len(prev, records, CHAIN_RECORD_LEN)
    }

    fn with_chain_record_len(prev: &Chain, records: &[(Oid, Bytes)], tail: usize) -> TxBuilder {
        let body: usize = records.iter().map(|(_, record)| 16 + record.len()).sum();
        let mut bytes = Vec::with_capacity(8 + body + tail);
        bytes.extend_from_slice(&((body + tail) as u64).to_be_bytes());
        TxBuilder {
            previous_chain: *prev,
            bytes,
            chain_hasher: ChainSoFar::new(prev, (8 + body + tail) as u64),
            next_record_and_offset: (0, 0),
            chain_record_len: tail,
        }
    }

    /// Adds at most about `bytes_max` bytes of `records`, which must be the same in each call. Returns true when all
    /// records are complete.
    pub fn add_records(&mut self, records: &[(Oid, Bytes)], bytes_max: usize) -> bool {
        let begin = self.bytes.len();
        let upto = begin.saturating_add(bytes_max);
        let (mut nth, mut done) = self.next_record_and_offset;
        while self.bytes.len() < upto
            && let Some((oid, record)) = records.get(nth)
        {
            if done == 0 {
                if let Err(why) = check_record(*oid, record) {
                    panic!("a record was not checked before: {oid:?}: {why}");
                }
                self.bytes.extend_from_slice(&(8 + record.len() as u64).to_be_bytes());
                self.bytes.extend_from_slice(&oid.0.to_be_bytes());
            }
            let room = upto.saturating_sub(self.bytes.len()).max(1);
            let end = record.len().min(done.saturating_add(room));
            self.bytes.extend_from_slice(&record[done..end]);
            (nth, done) = if end == record.len() { (nth + 1, 0) } else { (nth, end) };
        }
        work::count_records(nth - self.next_record_and_offset.0);
        work::count_copied_bytes(self.bytes.len() - begin);
        self.next_record_and_offset = (nth, done);
        self.chain_hasher.hash_new_bytes(&self.bytes);
        nth == records.len()
    }

    /// Whether the chain was computed for a transaction that comes after `prev`.
    pub fn follows(&self, prev: &Chain) -> bool {
        self.previous_chain == *prev
    }

    /// Ends the transaction after all records were added.
    pub fn finish(mut self, meta: &TxMeta) -> BuiltTx {
        push_chain_record(&mut self.bytes, meta, self.chain_record_len);
        self.chain_hasher.hash_new_bytes(&self.bytes);
        let chain = self.chain_hasher.finish();
        self.bytes.extend_from_slice(&chain.0);
        assert_eq!(self.bytes.len() as u64 - 8, read_be_u64_at(&self.bytes, 0).unwrap_or_default());
        BuiltTx { bytes: self.bytes.into(), chain }
    }
}

/// Appends a chain record without its last 20 bytes, the chain.
fn push_chain_record(bytes: &mut Vec<u8>, meta: &TxMeta, record_len: usize) {
    let kind = match meta.kind {
        TransactionKind::Seal(_) => KIND_SEAL,
        TransactionKind::Commit => KIND_COMMIT,
        TransactionKind::EpochStart => KIND_EPOCH_START,
    };
    bytes.extend_from_slice(&(record_len as u64 - 8).to_be_bytes());
    bytes.extend_from_slice(&Oid::CHAIN.0.to_be_bytes());
    bytes.extend_from_slice(&Oid::CHAIN.0.to_be_bytes());
    bytes.extend_from_slice(&((record_len - RECORD_HEAD) as u32).to_be_bytes());
    bytes.extend_from_slice(&PREAMBLE);
    bytes.extend_from_slice(&META_FORMAT_VERSION.to_be_bytes());
    bytes.push(kind);
    bytes.extend_from_slice(&meta.epoch.0.to_be_bytes());
    bytes.extend_from_slice(&meta.seq.0.to_be_bytes());
    bytes.extend_from_slice(&meta.time_us.to_be_bytes());
    bytes.extend_from_slice(&meta.commit_id.0);
    if let TransactionKind::Seal(seal) = meta.kind {
        bytes.extend_from_slice(&seal.generation.0.to_be_bytes());
        bytes.extend_from_slice(&seal.cut.0.to_be_bytes());
        bytes.extend_from_slice(&seal.previous_chain.0);
    }
}

fn compute_chain(prev: &Chain, data: &[u8]) -> Chain {
    work::count_hashed_bytes(data.len());
    Chain(Sha1::new_with_prefix(prev.0).chain_update(data).finalize().into())
}

/// The chain of a transaction that arrives in pieces.
#[derive(Serialize, Deserialize)]
pub struct ChainSoFar {
    #[serde(with = "crate::replay_log::hasher")]
    hasher: Sha1,
    unhashed: Range<usize>,
}

impl ChainSoFar {
    /// Starts the hash for a transaction of `len` bytes that follows `prev`.
    pub fn new(prev: &Chain, len: u64) -> ChainSoFar {
        let hasher = Sha1::new_with_prefix(prev.0);
        ChainSoFar { hasher, unhashed: 8..(len as usize).saturating_sub(Chain::LEN) }
    }

    /// Hashes the new part of `tx`, which holds all bytes of the transaction that have arrived so far.
    pub fn hash_new_bytes(&mut self, tx: &[u8]) {
        let upto = self.unhashed.end.min(tx.len());
        if let Some(more) = tx.get(self.unhashed.start..upto) {
            work::count_hashed_bytes(more.len());
            self.hasher.update(more);
            self.unhashed.start = upto;
        }
    }

    /// Returns the chain after all bytes were added.
    pub fn finish(self) -> Chain {
        Chain(self.hasher.finalize().into())
    }
}

/// Parses the transaction at the beginning of `bytes`; more may follow it. Checks only the structure.
pub fn parse(bytes: &[u8]) -> Result<ParsedTx, TxError> {
    let mut records = Vec::new();
    let (meta, chain, len) = parse_into(bytes, &mut records)?;
    Ok(ParsedTx { meta, chain, len, records })
}

/// Like `parse`, but also verifies that the transaction follows `prev`.
pub fn verify(prev: &Chain, bytes: &[u8]) -> Result<ParsedTx, TxError> {
    let tx = parse(bytes)?;
    check_chain(prev, &bytes[..tx.len as usize], &tx.chain)?;
    Ok(tx)
}

/// Like `verify`, with a chain that was computed while the pieces arrived (`ChainSoFar`).
pub fn verify_with_computed_chain(made: Chain, bytes: &[u8]) -> Result<ParsedTx, TxError> {
    let tx = parse(bytes)?;
    if tx.chain != made {
        return Err(TxError::WrongChain { expected: made, found: tx.chain });
    }
    Ok(tx)
}

/// Copies the complete transaction `tx` and recomputes its chain so that it follows `prev`.
pub fn rechain(prev: &Chain, tx: &[u8]) -> BuiltTx {
    assert!(tx.len() >= 8 + CHAIN_RECORD_LEN, "{} bytes are no chained transaction", tx.len());
    let end = tx.len() - Chain::LEN;
    let chain = compute_chain(prev, &tx[8..end]);
    work::count_copied_bytes(tx.len());
    let mut bytes = tx.to_vec();
    bytes[end..].copy_from_slice(&chain.0);
    BuiltTx { bytes: bytes.into(), chain }
}

/// Splits `bytes` into transactions, by their length fields only. Ends after the first error.
pub fn split_transactions(bytes: &[u8]) -> impl Iterator<Item = Result<&[u8], TxError>> {
    let mut rest = bytes;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let tx = complete_transaction_len(rest).map(|len| &rest[..len]);
        rest = tx.map_or(&[], |tx| &rest[tx.len()..]);
        Some(tx)
    })
}

/// Checks whether this record, which begins with its own oid, may be stored under `oid`. All sources use this one rule:
/// commits of clients, commits that other nodes pass on, and files.
pub fn check_record(oid: Oid, record: &[u8]) -> Result<(), RecordError> {
    let mut refs = refs(record)?;
    let own = Oid(read_be_u64_at(record, 0).unwrap_or_default());
    if own != oid {
        return Err(RecordError::OtherOid(own));
    }
    if oid == Oid::CHAIN {
        return Err(RecordError::Reserved);
    }
    // Stock Durus would pack the chain record, into an offset map of 2^64 slots.
    if refs.any(|oid| oid == Oid::CHAIN) {
        return Err(RecordError::RefersToReserved);
    }
    Ok(())
}

/// The data of a pack-record: the pickles of its class and state. None if the record is too short.
pub fn record_pickles(record: &[u8]) -> Option<&[u8]> {
    let (len, rest) = record.get(8..)?.split_first_chunk()?;
    rest.get(..u32::from_be_bytes(*len) as usize)
}

/// The references of a pack-record, in order.
pub fn refs(record: &[u8]) -> Result<impl Iterator<Item = Oid> + use<'_>, RecordError> {
    let data_len = record.get(8..12).ok_or(RecordError::Short)?;
    let data_len = data_len.iter().fold(0, |n, byte| n << 8 | usize::from(*byte));
    let refs = record[12..].get(data_len..).ok_or(RecordError::DataLength)?;
    let (refs, odd) = refs.as_chunks::<8>();
    if !odd.is_empty() {
        return Err(RecordError::References);
    }
    Ok(refs.iter().map(|oid| Oid(u64::from_be_bytes(*oid))))
}

/// Like `parse`, with a list that the caller reuses.
pub fn parse_into(
    bytes: &[u8],
    records: &mut Vec<TxRecordLocation>,
) -> Result<(TxMeta, Chain, u64), TxError> {
    let tx = &bytes[..complete_transaction_len(bytes)?];
    list_all_records(tx, records)?;
    let Some(last) = records.last().copied().filter(|record| record.oid == Oid::CHAIN) else {
        return Err(TxError::NotChained);
    };
    records.pop();
    let (meta, chain) = parse_chain_record(&tx[last.offset as usize..])?;
    for at in records.iter() {
        let checked = check_record(at.oid, at.record(tx));
        checked.map_err(|why| TxError::Record { oid: at.oid, why })?;
    }
    if !matches!(meta.kind, TransactionKind::Commit) && !records.is_empty() {
        return Err(TxError::ChainRecord("a transaction of this kind holds no objects"));
    }
    Ok((meta, chain, tx.len() as u64))
}

/// Lists the records of a transaction of stock Durus. Fails if the transaction resembles a chained transaction, because
/// then it is a chained transaction that has been damaged.
pub fn parse_plain_into(bytes: &[u8], records: &mut Vec<TxRecordLocation>) -> Result<u64, TxError> {
    let tx = &bytes[..complete_transaction_len(bytes)?];
    list_all_records(tx, records)?;
    for at in records.iter() {
        let record = at.record(tx);
        check_record(at.oid, record).map_err(|why| TxError::Record { oid: at.oid, why })?;
        if record[12..].starts_with(&PREAMBLE) {
            let why = "the preamble of a chain record under an ordinary oid";
            return Err(TxError::ChainRecord(why));
        }
    }
    Ok(tx.len() as u64)
}

/// Lists the object records of a transaction that was checked before, chained or not.
pub fn list_object_records(tx: &[u8], records: &mut Vec<TxRecordLocation>) -> Result<(), TxError> {
    list_all_records(tx, records)?;
    records.retain(|record| record.oid != Oid::CHAIN);
    Ok(())
}

/// Checks that `found` is the chain of `tx` after `prev`. Hashes the whole transaction.
pub fn check_chain(prev: &Chain, tx: &[u8], found: &Chain) -> Result<(), TxError> {
    let expected = compute_chain(prev, &tx[8..tx.len() - Chain::LEN]);
    if expected != *found {
        return Err(TxError::WrongChain { expected, found: *found });
    }
    Ok(())
}

/// The length of a transaction according to its length field, including that field; None if the field is incomplete.
pub fn announced_len(bytes: &[u8]) -> Option<u64> {
    read_be_u64_at(bytes, 0).map(|len| len.saturating_add(8))
}

/// The length of the transaction at the beginning of `bytes`, which must contain all of it.
fn complete_transaction_len(bytes: &[u8]) -> Result<usize, TxError> {
    let have = bytes.len() as u64;
    let wanted = announced_len(bytes).unwrap_or(8);
    if wanted > have {
        return Err(TxError::Short { wanted, have });
    }
    Ok(wanted as usize)
}

/// Lists all records of `tx`, including the chain record. They must fill `tx` exactly.
fn list_all_records(tx: &[u8], records: &mut Vec<TxRecordLocation>) -> Result<(), TxError> {
    records.clear();
    let mut at = 8;
    while at < tx.len() {
        let bad = TxError::RecordLength { offset_in_tx: at as u64 };
        let len = read_be_u64_at(tx, at).ok_or(bad)?;
        let oid = Oid(read_be_u64_at(tx, at + 8).ok_or(bad)?);
        if len < 8 || len > (tx.len() - at - 8) as u64 {
            return Err(bad);
        }
        records.push(TxRecordLocation { oid, offset: at as u64, len });
        at += 8 + len as usize;
    }
    work::count_records(records.len());
    Ok(())
}

/// Parses a complete chain record, from its length field to the end of `bytes`.
pub fn parse_chain_record(bytes: &[u8]) -> Result<(TxMeta, Chain), TxError> {
    let bad = |why| TxError::ChainRecord(why);
    let mut rest = FixedFieldReader(bytes);
    let len = rest.take_u64().ok_or(bad("too short"))?;
    if len != bytes.len() as u64 - 8 {
        return Err(bad("its length does not match its place"));
    }
    if rest.take_u64() != Some(u64::MAX) || rest.take_u64() != Some(u64::MAX) {
        return Err(bad("not the reserved oid"));
    }
    let data_len = rest.take_array::<4>().map(u32::from_be_bytes).ok_or(bad("too short"))?;
    if data_len as usize != bytes.len() - RECORD_HEAD {
        return Err(bad("has references, or its data length is wrong"));
    }
    if rest.take_array::<40>() != Some(PREAMBLE) {
        return Err(bad("another preamble: the file uses the reserved oid for an object"));
    }
    if rest.take_array::<2>() != Some(META_FORMAT_VERSION.to_be_bytes()) {
        let why = "another format version; if a newer packmaster wrote the file, use that version";
        return Err(bad(why));
    }
    let meta = parse_meta(&mut rest).ok_or(bad("unknown kind, or too short for its kind"))?;
    let chain = Chain::from_slice(rest.0).ok_or(bad("too long or too short"))?;
    Ok((meta, chain))
}

fn parse_meta(rest: &mut FixedFieldReader<'_>) -> Option<TxMeta> {
    let [kind] = rest.take_array::<1>()?;
    let epoch = Epoch(rest.take_u64()?);
    let seq = Seq(rest.take_u64()?);
    let time_us = rest.take_u64()?;
    let commit_id = CommitId(rest.take_array()?);
    let kind = match kind {
        KIND_SEAL => TransactionKind::Seal(SealInfo {
            generation: Generation(rest.take_u64()?),
            cut: Seq(rest.take_u64()?),
            previous_chain: Chain(rest.take_array()?),
        }),
        KIND_COMMIT => TransactionKind::Commit,
        KIND_EPOCH_START => TransactionKind::EpochStart,
        _ => return None,
    };
    Some(TxMeta { kind, epoch, seq, time_us, commit_id })
}

/// Reads fields of fixed width from the front.
struct FixedFieldReader<'a>(&'a [u8]);

impl FixedFieldReader<'_> {
    fn take_array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (taken, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*taken)
    }

    fn take_u64(&mut self) -> Option<u64> {
        self.take_array().map(u64::from_be_bytes)
    }
}

/// The big-endian number at offset `at`; None if `bytes` is too short.
pub fn read_be_u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    bytes.get(at..)?.first_chunk().map(|bytes| u64::from_be_bytes(*bytes))
}

impl fmt::Display for TransactionKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            TransactionKind::Seal(_) => "seal",
            TransactionKind::Commit => "commit",
            TransactionKind::EpochStart => "epoch start",
        })
    }
}

#[cfg(test)]
mod tests;
