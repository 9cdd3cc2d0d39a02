//! Compares the file of another generation with an open file, by a few short reads.
//!
//! A seal has the chain of the previous generation at its cut, which proves the history up to there. The transactions
//! after the seal are re-chained, so they are compared by their chain records: epoch, seq, time and commit id. Two
//! files that agree in these have the transaction from the same process of the same master, and so share all earlier
//! ones. Equal seqs alone prove nothing, since a node that runs on older files uses its seqs and epochs again.
//!
//! In an imported file, any number of transactions of stock Durus lie between the offset map and the seal. That seal is
//! found if it ends the file, or if the open file has it at the same place.

use super::{
    CHAIN_RECORD_LEN, MAP_HEAD, OffsetMapLayout, PREFIX, SEAL_RECORD_LEN, SealInfo, Shelf,
    TransactionKind, TxMeta, announced_len, parse, parse_chain_record,
};
use crate::storage::DiskFile;
use crate::types::{Chain, Epoch, Seq};

const SEAL_BYTES: usize = 8 + SEAL_RECORD_LEN;
/// The length of a transaction without objects.
pub(crate) const EMPTY_TRANSACTION_BYTES: u64 = 8 + CHAIN_RECORD_LEN as u64;

/// The seal of a file. The base itself is not verified.
pub struct FileSeal {
    /// The generation, and where it was cut from the previous one.
    pub info: SealInfo,
    /// The fields of its chain record.
    pub meta: TxMeta,
    /// Its chain.
    pub base_hash: Chain,
    /// The offset at which the first transaction after it begins.
    pub end: u64,
}

/// Finds the seal of a packed file with three calls of `read`, which gets an offset and a length. None if it is not
/// intact.
pub fn find_seal(mut read: impl FnMut(u64, usize) -> Option<Vec<u8>>) -> Option<FileSeal> {
    let head = read(0, PREFIX.len() + 8)?;
    let map_start = announced_len(head.strip_prefix(PREFIX)?)?.checked_add(PREFIX.len() as u64)?;
    let start = OffsetMapLayout::parse(map_start, &read(map_start, MAP_HEAD)?)?.end();
    parse_seal(start, &read(start, SEAL_BYTES)?)
}

fn parse_seal(start: u64, bytes: &[u8]) -> Option<FileSeal> {
    let seal = parse(bytes).ok()?;
    let TransactionKind::Seal(info) = seal.meta.kind else { return None };
    Some(FileSeal { info, meta: seal.meta, base_hash: seal.chain, end: start + seal.len })
}

fn seal_ending_at(file: &dyn DiskFile, end: u64) -> Option<FileSeal> {
    let start = end.checked_sub(SEAL_BYTES as u64)?;
    parse_seal(start, &read(file, start, SEAL_BYTES)?)
}

/// The seal of a packed file, or of any file that has nothing after its base.
pub(crate) fn seal_in(file: &dyn DiskFile) -> Option<FileSeal> {
    let last = seal_ending_at(file, file.len().ok()?).filter(|_| !mutant!(ImportedSealMissed));
    last.or_else(|| find_seal(|offset, len| read(file, offset, len)))
}

/// The epoch of the transaction or seal with which the file ends. None if it ends with anything else.
pub(crate) fn last_epoch(file: &dyn DiskFile) -> Option<Epoch> {
    let len = file.len().ok()?;
    let of_seal = || meta_of_record(file, len, SEAL_RECORD_LEN);
    meta_ending_at(file, len).or_else(of_seal).map(|meta| meta.epoch)
}

/// Whether it is proved that `own` has all transactions of `file`, which is of the next generation or has the same
/// base. What a crash has left of an unfinished write does not count.
pub(crate) fn has_all_transactions(own: &Shelf, file: &dyn DiskFile) -> bool {
    Comparison::begin(own, file).and_then(|comparison| comparison.is_contained()) == Some(true)
}

/// Two files with the same history up to the cut of `file`.
struct Comparison<'a> {
    own: &'a Shelf,
    file: &'a dyn DiskFile,
    len: u64,
    seal: FileSeal,
}

impl<'a> Comparison<'a> {
    fn begin(own: &'a Shelf, file: &'a dyn DiskFile) -> Option<Comparison<'a>> {
        let is_own =
            |seal: &FileSeal| seal.base_hash == own.base_hash() && !mutant!(ImportedSealMissed);
        let seal = seal_ending_at(file, own.base_end()).filter(is_own).or_else(|| seal_in(file))?;
        let is_related = seal.base_hash == own.base_hash()
            || own.tip_at(seal.info.cut).ok()??.chain == seal.info.previous_chain;
        is_related.then_some(Comparison { own, file, len: file.len().ok()?, seal })
    }

    /// Where `file` has the end of this transaction of `own`, if it has it. None if `own` lacks it.
    fn end_of(&self, seq: Seq) -> Option<u64> {
        let cut = self.seal.info.cut;
        let own_bytes = self.own.end_of(seq)? - self.own.end_of(cut)?;
        let lacks_objects =
            self.seal.meta.is_restore() && self.seal.base_hash != self.own.base_hash();
        let bytes =
            if lacks_objects { (seq.0 - cut.0) * EMPTY_TRANSACTION_BYTES } else { own_bytes };
        Some(self.seal.end + bytes)
    }

    fn is_own(&self, meta: TxMeta) -> bool {
        self.own.meta_at(meta.seq).is_ok_and(|own| own == Some(meta))
    }

    /// A transaction that both files have, while they do not share the next one.
    fn last_shared_seq(&self) -> Seq {
        let (mut shared, mut unshared) = (self.seal.info.cut.0, self.own.tip().seq.0 + 1);
        while shared + 1 < unshared {
            let seq = Seq(shared.midpoint(unshared));
            let found = self.end_of(seq).and_then(|end| meta_ending_at(self.file, end));
            if found.is_some_and(|meta| meta.seq == seq && self.is_own(meta)) {
                shared = seq.0;
            } else {
                unshared = seq.0;
            }
        }
        Seq(shared)
    }

    /// None if that cannot be told.
    fn is_contained(&self) -> Option<bool> {
        let shared = self.last_shared_seq();
        let start = self.end_of(shared)?;
        if start == self.len {
            return Some(true);
        }
        let ends_with_other =
            meta_ending_at(self.file, self.len).is_some_and(|meta| !self.is_own(meta));
        let is_longer = self.len > self.end_of(self.own.tip().seq)?;
        if ends_with_other || is_longer {
            return Some(false);
        }
        self.is_unfinished_copy(start, self.end_of(shared.next())?)
    }

    /// Whether an unfinished write of a transaction of `own` to this range explains the bytes that are there. It leaves
    /// a file that ends early, or zeros.
    fn is_unfinished_copy(&self, start: u64, end: u64) -> Option<bool> {
        let length_field = read(self.file, start, (self.len - start).min(8) as usize)?;
        let expected = (end - start - 8).to_be_bytes();
        if length_field.iter().zip(expected).any(|(byte, expected)| ![0, expected].contains(byte)) {
            return Some(false);
        }
        if end > self.len {
            return Some(true);
        }
        let record = read(self.file, end - CHAIN_RECORD_LEN as u64, CHAIN_RECORD_LEN)?;
        Some(record.starts_with(&[0; 8]) || record.ends_with(&Chain::ZERO.0))
    }
}

fn meta_ending_at(file: &dyn DiskFile, end: u64) -> Option<TxMeta> {
    meta_of_record(file, end, CHAIN_RECORD_LEN)
}

fn meta_of_record(file: &dyn DiskFile, end: u64, len: usize) -> Option<TxMeta> {
    let bytes = read(file, end.checked_sub(len as u64)?, len)?;
    let (meta, chain) = parse_chain_record(&bytes).ok()?;
    // The zeros of an unfinished write may begin before the chain.
    (chain != Chain::ZERO).then_some(meta)
}

fn read(file: &dyn DiskFile, offset: u64, len: usize) -> Option<Vec<u8>> {
    if offset.checked_add(len as u64)? > file.len().ok()? {
        return None;
    }
    let mut bytes = vec![0; len];
    file.read_at(offset, &mut bytes).ok()?;
    Some(bytes)
}

#[cfg(test)]
mod tests;
