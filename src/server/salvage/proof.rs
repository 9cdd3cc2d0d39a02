//! Verifies a transaction, or everything before the first seal, although bytes around it or in it are damaged.
//!
//! A chain covers neither the length of its transaction nor itself, and the offset map follows from the records. So
//! such bytes are recomputed, and then verified by a hash.

use std::ops::Range;

use packmaster_core::shelf;
use packmaster_core::shelf::{
    CHAIN_RECORD_LEN, ChainSoFar, OffsetMapLayout, OidMap, PREFIX, ParsedTx, Reader,
    SEAL_RECORD_LEN, SealInfo, SlotValueGenerator, TransactionKind, TxMeta,
};
use packmaster_core::storage::DiskError;
use packmaster_core::types::{Chain, CommitId, Epoch, Generation, Oid, Seq};
use sha1::{Digest, Sha1};

use super::record::{HEAD_BYTES, RecordHeader, read_u64_at};
use super::source::DamagedFileReader;

type Result<T> = std::result::Result<T, DiskError>;

/// Length of the shortest chained transaction.
pub const TX_BYTES_MIN: u64 = 8 + CHAIN_RECORD_LEN as u64;
const SEAL_BYTES: u64 = 8 + SEAL_RECORD_LEN as u64;
/// All seals begin with the same bytes, up to their kind.
const SEAL_CONSTANT_BYTES: usize = 79;
/// Offset of the first record of the base.
pub const BASE_START: u64 = 16;
/// A damaged chain hash still verifies its transaction if this many of its bytes are right. The odds that this happens
/// by chance are 1 in 2^47.
const EQUAL_BYTES_MIN: usize = 8;
/// The search for a flipped bit can take a second, so it is limited to this many transactions, of at most this length.
const BIT_FLIP_SEARCHES_MAX: u32 = 16;
const BIT_FLIP_SEARCH_BYTES_MAX: u64 = 16 << 10;
const HASH_CHUNK_BYTES: u64 = 1 << 20;

pub struct VerifiedTransaction {
    pub offset: u64,
    pub tx: ParsedTx,
    /// Some of its bytes are wrong in the file, and were reconstructed.
    pub was_reconstructed: bool,
}

/// Reads a damaged file from front to back, and verifies its transactions by their chain.
pub struct TransactionVerifier<'a> {
    pub source: &'a DamagedFileReader,
    reader: Reader,
    bit_flip_search_count: u32,
}

impl<'a> TransactionVerifier<'a> {
    pub fn new(source: &'a std::sync::Arc<DamagedFileReader>) -> TransactionVerifier<'a> {
        let reader = Reader::new(source.as_file(), source.len());
        TransactionVerifier { source, reader, bit_flip_search_count: 0 }
    }

    /// Up to `len` bytes; fewer at the end of the file.
    pub fn bytes(&mut self, at: u64, len: u64) -> Result<&[u8]> {
        let at = at.min(self.source.len());
        self.reader.bytes(at, len.min(self.bytes_remaining(at)) as usize)
    }

    pub fn bytes_remaining(&self, at: u64) -> u64 {
        self.source.len().saturating_sub(at)
    }

    pub fn read_record_header(&mut self, at: u64) -> Result<Option<RecordHeader>> {
        let room = self.bytes_remaining(at);
        Ok(RecordHeader::parse(self.bytes(at, HEAD_BYTES)?, room))
    }

    /// The length of the transaction at `at` according to its length field, if the file has room for it.
    pub fn declared_len(&mut self, at: u64) -> Result<Option<u64>> {
        let room = self.bytes_remaining(at);
        Ok(shelf::announced_len(self.bytes(at, 8)?).filter(|len| *len <= room))
    }

    /// Like `declared_len`, but only if the transaction ends with a chain record.
    pub fn declared_len_if_chained(&mut self, at: u64) -> Result<Option<u64>> {
        let Some(len) = self.declared_len(at)?.filter(|len| *len >= TX_BYTES_MIN) else {
            return Ok(None);
        };
        let end = at + len;
        let record = self.source.read(end - CHAIN_RECORD_LEN as u64..end)?;
        let head = RecordHeader::parse(&record, CHAIN_RECORD_LEN as u64);
        Ok(head.filter(|head| head.oid == Oid::CHAIN).map(|_| len))
    }

    /// The length of the transaction at `at` according to its records.
    fn len_from_records(&mut self, at: u64) -> Result<Option<u64>> {
        let mut end = at + 8;
        while let Some(head) = self.read_record_header(end)? {
            end += head.len;
            if head.oid == Oid::CHAIN {
                return Ok(Some(end - at));
            }
        }
        Ok(None)
    }

    /// Verifies the transaction at `at`. `before`, if given, replaces the preceding chain that is stored in the file.
    pub fn verify_transaction_at(
        &mut self,
        at: u64,
        before: Option<Chain>,
    ) -> Result<Option<VerifiedTransaction>> {
        let Some(chain_at) = at.checked_sub(Chain::LEN as u64) else { return Ok(None) };
        let stored = Chain::from_slice(self.bytes(chain_at, Chain::LEN as u64)?);
        let Some(before) = before.or(stored) else { return Ok(None) };
        let announced = self.declared_len(at)?.filter(|len| *len >= TX_BYTES_MIN);
        let searchable = announced.filter(|len| *len <= BIT_FLIP_SEARCH_BYTES_MAX);
        for len in [self.len_from_records(at)?, searchable].into_iter().flatten() {
            let stored = self.bytes(at, len)?.to_vec();
            let mut bytes = stored.clone();
            bytes[..8].copy_from_slice(&(len - 8).to_be_bytes());
            let is_proved = self.verify_and_repair_chain(&before, &mut bytes, at + len)?
                || (Some(len) == announced && self.repair_flipped_bit(at, &before, &mut bytes));
            if is_proved && let Ok(tx) = shelf::parse(&bytes) {
                let was_reconstructed = bytes != stored;
                return Ok(Some(VerifiedTransaction { offset: at, tx, was_reconstructed }));
            }
        }
        Ok(None)
    }

    /// Whether the stored chain, or the transaction that begins at `end`, verifies `tx`. If so, corrects its chain.
    fn verify_and_repair_chain(&mut self, before: &Chain, tx: &mut [u8], end: u64) -> Result<bool> {
        let made = compute_chain(before, tx);
        let mut is_proved = ends_with_similar_chain(&made, tx);
        if !is_proved && let Some(len) = self.declared_len_if_chained(end)? {
            let next = self.bytes(end, len)?;
            is_proved = ends_with_similar_chain(&compute_chain(&made, next), next);
        }
        if is_proved {
            let chain_at = tx.len() - Chain::LEN;
            tx[chain_at..].copy_from_slice(&made.0);
        }
        Ok(is_proved)
    }

    /// Whether the chain verifies `tx` with one bit flipped. If so, corrects that bit in `tx` and in later reads.
    fn repair_flipped_bit(&mut self, at: u64, before: &Chain, tx: &mut [u8]) -> bool {
        if self.bit_flip_search_count == BIT_FLIP_SEARCHES_MAX
            || tx.len() as u64 > BIT_FLIP_SEARCH_BYTES_MAX
        {
            return false;
        }
        self.bit_flip_search_count += 1;
        let Some((place, bit)) = shelf::find_flipped_bit(before, tx) else { return false };
        tx[place] ^= bit;
        self.source.overlay_repaired_bytes(at + place as u64, vec![tx[place]]);
        true
    }

    /// Tries to reconstruct the beginning of the file, the offset map and the first seal. Returns the end of the seal
    /// if the seal verifies all records before it. Later reads of the source then return the reconstructed bytes.
    pub fn reconstruct_base(&mut self) -> Result<Option<u64>> {
        let (map_start, base) = self.scan_base_records()?;
        let Some(shape) = OffsetMapLayout::new(map_start, base.last()) else { return Ok(None) };
        let mut seal_at = shape.end();
        let is_object = |head: RecordHeader| head.oid != Oid::CHAIN && head.has_data();
        while let Some(len) = self.declared_len(seal_at)?
            && self.read_record_header(seal_at + 8)?.is_some_and(is_object)
        {
            seal_at += len;
        }
        if self.bytes_remaining(seal_at) < SEAL_BYTES {
            return Ok(None);
        }
        let start = [&PREFIX[..], &(map_start - BASE_START).to_be_bytes()].concat();
        let mut map = shape.head().to_vec();
        let mut stitch = SlotValueGenerator::new(shape);
        (0..shape.slots).for_each(|slot| stitch.push(slot, base.get(Oid(slot)), &mut map));
        let mut hash = Sha1::new_with_prefix(&start);
        self.hash_range(BASE_START..map_start, &mut hash)?;
        hash.update(&map);
        self.hash_range(shape.end()..seal_at, &mut hash)?;
        let Some(seal) = self.reconstruct_seal(seal_at, &Chain(hash.finalize().into()))? else {
            return Ok(None);
        };
        for (offset, bytes) in [(0, start), (map_start, map), (seal_at, seal)] {
            self.source.overlay_repaired_bytes(offset, bytes);
        }
        Ok(Some(seal_at + SEAL_BYTES))
    }

    /// The records that follow each other from the beginning of the base, and their end.
    pub fn scan_base_records(&mut self) -> Result<(u64, OidMap)> {
        let announced =
            read_u64_at(self.bytes(8, 8)?, 0).and_then(|len| len.checked_add(BASE_START));
        let mut at = BASE_START;
        let mut base = OidMap::new();
        // The offset map has a slot for each oid.
        let oid_limit = self.source.len();
        while let Some(head) = self.read_record_header(at)?.filter(|head| head.oid.0 < oid_limit) {
            if Some(at) == announced
                && OffsetMapLayout::parse(at, self.bytes(at, HEAD_BYTES)?).is_some()
            {
                break;
            }
            base.insert(head.oid, at);
            at += head.len;
        }
        Ok((at, base))
    }

    /// Reconstructs the seal at `at`. None unless it proves that the bytes before it have the hash `before`.
    fn reconstruct_seal(&mut self, at: u64, before: &Chain) -> Result<Option<Vec<u8>>> {
        let first = shelf::build(before, &initial_seal_meta(), &[]).bytes.to_vec();
        let mut stored = self.bytes(at, SEAL_BYTES)?.to_vec();
        stored[..SEAL_CONSTANT_BYTES].copy_from_slice(&first[..SEAL_CONSTANT_BYTES]);
        let chain_at = stored.len() - Chain::LEN;
        let as_first = [&first[..chain_at], &stored[chain_at..]].concat();
        for mut seal in [stored.clone(), as_first] {
            if self.verify_and_repair_chain(before, &mut seal, at + SEAL_BYTES)? {
                return Ok(Some(seal));
            }
        }
        Ok(self.repair_flipped_bit(at, before, &mut stored).then_some(stored))
    }

    fn hash_range(&mut self, range: Range<u64>, hash: &mut Sha1) -> Result<()> {
        for at in range.clone().step_by(HASH_CHUNK_BYTES as usize) {
            hash.update(self.bytes(at, HASH_CHUNK_BYTES.min(range.end - at))?);
        }
        Ok(())
    }
}

/// The seal of a file without history.
fn initial_seal_meta() -> TxMeta {
    let info = SealInfo { generation: Generation(1), cut: Seq(0), previous_chain: Chain::ZERO };
    let kind = TransactionKind::Seal(info);
    TxMeta { kind, epoch: Epoch(0), seq: Seq(0), time_us: 0, commit_id: CommitId::NONE }
}

fn compute_chain(before: &Chain, tx: &[u8]) -> Chain {
    let mut chain = ChainSoFar::new(before, tx.len() as u64);
    chain.hash_new_bytes(tx);
    chain.finish()
}

/// Whether `tx` ends in this chain, or in a damaged copy of it with enough matching bytes.
fn ends_with_similar_chain(chain: &Chain, tx: &[u8]) -> bool {
    let stored = &tx[tx.len() - Chain::LEN..];
    chain.0.iter().zip(stored).filter(|(made, stored)| made == stored).count() >= EQUAL_BYTES_MIN
}
