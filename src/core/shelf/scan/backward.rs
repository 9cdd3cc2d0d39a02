//! Reads the transactions of a chained file from its end, so that a question about recent ones costs little.
//!
//! A transaction has its length only at its beginning. So that beginning is searched for: a length that leads to the
//! known end, after the chain record of the seq before. A client's data can imitate both, but not the chain as well.

use std::sync::Arc;

use super::{Scan, ScanResumePoint};
use crate::shelf::transaction::{
    CHAIN_RECORD_LEN, ParsedTx, SEAL_RECORD_LEN, SealInfo, TransactionKind, TxMeta,
    parse_chain_record, read_be_u64_at, verify,
};
use crate::storage::DiskFile;
use crate::types::{Chain, Generation, Tip};

const READ_BYTES_MIN: u64 = 16 << 10;
const READ_BYTES_MAX: u64 = 1 << 20;
/// A longer transaction ends the scan, since a damaged length would make it read the whole file into memory.
const TRANSACTION_BYTES_MAX: u64 = 64 << 20;
/// So much is always worth reading backward, however small the file is.
pub const NEAR_END_BYTES: u64 = 16 << 20;

/// A position between two transactions, which moves toward the seal.
pub struct BackwardScan {
    file: Arc<dyn DiskFile>,
    start: u64,
    /// The bytes from `window_offset` to the position.
    window: Vec<u8>,
    window_offset: u64,
    /// The transaction that ends at the position.
    meta: TxMeta,
    chain: Chain,
}

fn chain_record_at_end(bytes: &[u8]) -> Option<(TxMeta, Chain)> {
    let parse = |len| parse_chain_record(&bytes[bytes.len().checked_sub(len)?..]).ok();
    parse(CHAIN_RECORD_LEN).or_else(|| parse(SEAL_RECORD_LEN))
}

impl BackwardScan {
    /// None unless a chained transaction ends at `end`.
    pub fn from_end(file: &Arc<dyn DiskFile>, end: u64) -> Option<BackwardScan> {
        let window_offset = end.checked_sub(SEAL_RECORD_LEN as u64)?;
        let mut window = vec![0; SEAL_RECORD_LEN];
        file.read_at(window_offset, &mut window).ok()?;
        let (meta, chain) = chain_record_at_end(&window)?;
        Some(BackwardScan { file: file.clone(), start: end, window, window_offset, meta, chain })
    }

    /// The offset of the position.
    pub fn offset(&self) -> u64 {
        self.window_offset + self.window.len() as u64
    }

    fn is_at_seal(&self) -> bool {
        matches!(self.meta.kind, TransactionKind::Seal(_))
    }

    /// Moves before the next transaction, and returns it. None at the seal, and where only a [`Scan`] can go on or say
    /// what is wrong.
    pub fn step(&mut self) -> Option<ParsedTx> {
        let end = self.offset();
        let lengths = CHAIN_RECORD_LEN as u64..TRANSACTION_BYTES_MAX;
        for len in lengths.take(if self.is_at_seal() { 0 } else { usize::MAX }) {
            let begin = end.checked_sub(8 + len)?;
            while begin < self.window_offset + SEAL_RECORD_LEN as u64 {
                self.read_more()?;
            }
            let (before, tx) = self.window.split_at((begin - self.window_offset) as usize);
            if read_be_u64_at(tx, 0) == Some(len)
                && let Some((meta, chain)) = chain_record_at_end(before)
                && meta.seq.0.checked_add(1) == Some(self.meta.seq.0)
            {
                let tx = verify(&chain, tx).ok()?;
                self.window.truncate(before.len());
                (self.meta, self.chain) = (meta, chain);
                return Some(tx);
            }
        }
        None
    }

    fn read_more(&mut self) -> Option<()> {
        let usual = (self.start - self.window_offset).clamp(READ_BYTES_MIN, READ_BYTES_MAX);
        let len = usual.max(self.window.len() as u64).min(self.window_offset);
        let mut bytes = vec![0; len as usize];
        (len > 0).then(|| self.file.read_at(self.window_offset - len, &mut bytes).ok())??;
        bytes.extend_from_slice(&self.window);
        (self.window, self.window_offset) = (bytes, self.window_offset - len);
        Some(())
    }
}

impl Scan {
    /// Scans the transactions up to `end`, without the base. It begins after the newest one that `is_early`, or else
    /// after the seal. If that is far from the end, it begins earlier. The caller must not use the scan's `SealInfo`.
    pub fn of_recent(
        file: &Arc<dyn DiskFile>,
        end: u64,
        mut is_early: impl FnMut(&TxMeta) -> bool,
    ) -> Scan {
        let mut find = || {
            let mut back = BackwardScan::from_end(file, end)?;
            while !is_early(&back.meta) && !back.is_at_seal() {
                back.step().filter(|_| end - back.offset() <= NEAR_END_BYTES.max(end / 4))?;
            }
            let TxMeta { epoch, seq, time_us, .. } = back.meta;
            let seal =
                SealInfo { generation: Generation(0), cut: seq, previous_chain: Chain::default() };
            let tip = Tip { epoch, seq, offset: back.offset(), chain: back.chain };
            Some(ScanResumePoint::after(seal, tip, time_us))
        };
        match find() {
            Some(point) => Scan::resume_from(file.clone(), end, &point),
            None => Scan::up_to(file.clone(), end).skipping_base(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shelf::testing::{commit, get};
    use crate::shelf::{ScanItem, Shelf};
    use crate::storage::mem::MemDisk;

    fn seqs(mut scan: Scan) -> Vec<u64> {
        let mut seqs = Vec::new();
        let mut visit = |found: ScanItem<'_>| {
            if let ScanItem::Chained { meta, .. } = found {
                seqs.push(meta.seq.0);
            }
        };
        scan.finish(&mut visit).unwrap();
        seqs
    }

    #[test]
    fn a_scan_begins_after_any_transaction_also_among_copies_of_the_file() {
        let disk = MemDisk::new();
        let mut shelf = Shelf::create(&disk, "f").unwrap();
        for len in [0, 1, 40_000, 7, 3 << 20, 100] {
            commit(&mut shelf, &[(0, &vec![0; len], &[])]);
        }
        commit(&mut shelf, &[(1, &get(&disk, "f"), &[])]);
        for early in 0..=7 {
            let scan =
                Scan::of_recent(&shelf.file(), shelf.tip().offset, |meta| meta.seq.0 <= early);
            assert_eq!(seqs(scan), Vec::from_iter(early + 1..=7));
        }
        assert!(BackwardScan::from_end(&shelf.file(), shelf.tip().offset - 1).is_none());
    }

    #[test]
    fn data_that_imitates_the_beginning_of_its_transaction_is_not_believed() {
        let disk = MemDisk::new();
        let mut shelf = Shelf::create(&disk, "f").unwrap();
        commit(&mut shelf, &[(0, b"root", &[])]);
        let file = get(&disk, "f");
        let length = (CHAIN_RECORD_LEN as u64).to_be_bytes();
        commit(
            &mut shelf,
            &[(1, &[&file[file.len() - CHAIN_RECORD_LEN..], &length].concat(), &[])],
        );
        let scan = Scan::of_recent(&shelf.file(), shelf.tip().offset, |meta| meta.seq.0 <= 1);
        assert_eq!(seqs(scan), [1, 2]);
    }
}
