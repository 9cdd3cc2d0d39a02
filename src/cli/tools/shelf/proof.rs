//! Verifies a whole file on all processors.
//!
//! A seal's hash covers every byte before it, so a single thread must hash the file from the beginning. A transaction's
//! hash covers its own bytes and the chain before it, which is in the file. So other threads verify runs of
//! transactions independently, and one damaged transaction does not make others look damaged. Meanwhile the calling
//! thread reads the structure of the file and trusts its hashes.

use std::num::NonZero;
use std::ops::Range;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread;

use anyhow::Result;
use indicatif::ProgressBar;
use packmaster_core::shelf::{
    Scan, ScanItem, ScanResult, ScanStepResult, check_chain, split_transactions,
};
use packmaster_core::storage::{DiskError, DiskFile};
use packmaster_core::types::{Chain, Tip};
use packmaster_server::system::lock;
use sha1::{Digest, Sha1};

/// Bytes read and hashed at a time, few enough for the processor's cache.
const HASH_BUFFER_BYTES: u64 = 256 << 10;
const TRANSACTION_RUN_BYTES: u64 = 4 << 20;
/// Bytes read between two messages to the other threads.
const SCAN_STEP_BYTES: u64 = 4 << 20;

pub struct FileVerificationResult {
    pub finished_scan: Scan,
    pub tail_findings: ScanResult,
    /// The parts that do not match their hashes, in the order of the file.
    pub hash_mismatches: Vec<HashMismatch>,
}

/// A part of a file that does not match its hash.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HashMismatch {
    /// Something before this seal is damaged.
    Base {
        seal_byte_range: Range<u64>,
    },
    Transaction {
        offset: u64,
    },
}

impl HashMismatch {
    fn offset(&self) -> u64 {
        match self {
            HashMismatch::Base { seal_byte_range } => seal_byte_range.start,
            HashMismatch::Transaction { offset } => *offset,
        }
    }
}

/// Messages to the thread that verifies the seals, by hashing the file from its beginning.
enum SealHasherMessage {
    /// The next seal comes after this offset.
    Offset(u64),
    Seal(u64, Tip),
}

/// Successive transactions, and the chain before the first one.
struct TransactionRun {
    range: Range<u64>,
    preceding_chain: Chain,
}

/// Verifies all hashes of a file. Returns an error if the file cannot be read, or its structure is invalid.
pub fn verify_hashes_in_parallel(
    file: &Arc<dyn DiskFile>,
    bar: &ProgressBar,
    visit: &mut dyn FnMut(ScanItem<'_>),
) -> Result<FileVerificationResult> {
    let mut still = Scan::of_unchanging_file(file.clone())?;
    let ends_in_chain = still.whole_hash().is_some();
    let mut scan = still.believing();
    bar.set_length(scan.position().1);
    let (seals, of_seals) = channel();
    let (runs, of_runs) = channel();
    let of_runs = Mutex::new(of_runs);
    let cores = thread::available_parallelism().map_or(2, NonZero::get);
    let (end, mut bad) = thread::scope(|scope| {
        let mut threads = vec![scope.spawn(move || verify_seal_hashes(file, &of_seals, bar))];
        threads.extend(
            (1..cores.max(2)).map(|_| scope.spawn(|| verify_transaction_runs(file, &of_runs, bar))),
        );
        let end = scan_and_distribute_work(&mut scan, ends_in_chain, &seals, &runs, visit);
        drop((seals, runs));
        let mut bad = Vec::new();
        for thread in threads {
            bad.extend(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        Ok::<_, anyhow::Error>((end?, bad))
    })?;
    bar.finish_and_clear();
    bad.sort_by_key(HashMismatch::offset);
    Ok(FileVerificationResult { finished_scan: scan, tail_findings: end, hash_mismatches: bad })
}

fn scan_and_distribute_work(
    scan: &mut Scan,
    ends_in_chain: bool,
    seals: &Sender<SealHasherMessage>,
    runs: &Sender<TransactionRun>,
    visit: &mut dyn FnMut(ScanItem<'_>),
) -> Result<ScanResult> {
    let mut run = TransactionRun { range: 0..0, preceding_chain: Chain::ZERO };
    // Sending fails if a thread has ended with an error, which is reported when it is joined.
    let hand_out = |run: &mut TransactionRun, tip: &Tip| {
        let next = TransactionRun { range: tip.offset..tip.offset, preceding_chain: tip.chain };
        let whole = std::mem::replace(run, next);
        if !whole.range.is_empty() {
            let _ = runs.send(whole);
        }
    };
    let mut last = Tip::default();
    loop {
        let progress = scan.step(SCAN_STEP_BYTES, &mut |found| {
            match &found {
                ScanItem::Seal { offset, tip, .. } => {
                    hand_out(&mut run, tip);
                    let _ = seals.send(SealHasherMessage::Seal(*offset, *tip));
                    last = *tip;
                }
                ScanItem::Chained { tip, .. } => {
                    run.range.end = tip.offset;
                    last = *tip;
                    if tip.offset - run.range.start >= TRANSACTION_RUN_BYTES {
                        hand_out(&mut run, tip);
                    }
                }
                ScanItem::Base { .. } | ScanItem::Plain { .. } => {}
            }
            visit(found);
        });
        if scan.sealed().is_none() && ends_in_chain {
            let _ = seals.send(SealHasherMessage::Offset(scan.position().0));
        }
        match progress? {
            ScanStepResult::More => {}
            ScanStepResult::Stopped => unreachable!("it was not told to stop"),
            ScanStepResult::End(end) => {
                hand_out(&mut run, &last);
                return Ok(end);
            }
        }
    }
}

fn verify_seal_hashes(
    file: &Arc<dyn DiskFile>,
    seals: &Receiver<SealHasherMessage>,
    bar: &ProgressBar,
) -> Result<Vec<HashMismatch>, DiskError> {
    let mut sha = Sha1::new();
    let mut at = 0;
    let mut bad = Vec::new();
    let mut bytes = vec![0; HASH_BUFFER_BYTES as usize];
    for before in seals {
        let (SealHasherMessage::Offset(upto) | SealHasherMessage::Seal(upto, _)) = before;
        while at < upto {
            let piece = &mut bytes[..(upto - at).min(HASH_BUFFER_BYTES) as usize];
            file.read_at(at, piece)?;
            sha.update(&*piece);
            at += piece.len() as u64;
            bar.inc(piece.len() as u64);
        }
        if let SealHasherMessage::Seal(offset, tip) = before {
            let mut seal = vec![0; (tip.offset - offset) as usize];
            file.read_at(offset, &mut seal)?;
            let hash = Chain(sha.clone().finalize().into());
            if check_chain(&hash, &seal, &tip.chain).is_err() {
                bad.push(HashMismatch::Base { seal_byte_range: offset..tip.offset });
            }
        }
    }
    Ok(bad)
}

fn verify_transaction_runs(
    file: &Arc<dyn DiskFile>,
    runs: &Mutex<Receiver<TransactionRun>>,
    bar: &ProgressBar,
) -> Result<Vec<HashMismatch>, DiskError> {
    let mut bad = Vec::new();
    loop {
        let next = lock(runs).recv();
        let Ok(TransactionRun { range, mut preceding_chain }) = next else { return Ok(bad) };
        let mut bytes = vec![0; (range.end - range.start) as usize];
        file.read_at(range.start, &mut bytes)?;
        let mut offset = range.start;
        for transaction in split_transactions(&bytes) {
            let chain = transaction.ok().and_then(|tx| Some((tx, Chain(*tx.last_chunk()?))));
            let Some((tx, chain)) = chain else { break };
            if check_chain(&preceding_chain, tx, &chain).is_err() {
                bad.push(HashMismatch::Transaction { offset });
            }
            preceding_chain = chain;
            offset += tx.len() as u64;
        }
        bar.inc(bytes.len() as u64);
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use packmaster_core::shelf::testing::{commit, get, put};
    use packmaster_core::shelf::{Shelf, adopt};
    use packmaster_core::storage::Disk;
    use packmaster_core::storage::mem::MemDisk;

    use super::*;

    #[test]
    fn damaged_parts_are_found_separately() {
        let disk = MemDisk::new();
        let mut shelf = Shelf::create(&disk, "f").unwrap();
        let mut ends = vec![shelf.base_end()];
        for nth in 0..5 {
            commit(&mut shelf, &[(nth, &[nth as u8; 300], &[])]);
            ends.push(shelf.tip().offset);
        }
        drop(shelf);
        let prove = |bytes: &[u8]| {
            put(&disk, "f", bytes);
            let mut found = 0;
            let file = disk.open("f").unwrap();
            let proved =
                verify_hashes_in_parallel(&file, &ProgressBar::hidden(), &mut |_| found += 1)
                    .unwrap();
            assert_eq!(found, 6, "a seal and five commits");
            proved.hash_mismatches
        };
        let good = get(&disk, "f");
        assert_eq!(prove(&good), []);
        let mut bad = good.clone();
        for nth in [1, 3] {
            bad[ends[nth] as usize + 100] ^= 4;
        }
        let at = |nth: usize| HashMismatch::Transaction { offset: ends[nth] };
        assert_eq!(prove(&bad), [at(1), at(3)]);
        // A damaged chain affects its own transaction and the next one.
        let mut bad = good.clone();
        bad[ends[2] as usize - 1] ^= 1;
        assert_eq!(prove(&bad), [at(1), at(2)]);
        let mut bad = good.clone();
        bad[ends[0] as usize - 1] ^= 1;
        assert_matches!(
            prove(&bad)[..],
            [HashMismatch::Base { .. }, HashMismatch::Transaction { .. }]
        );
    }

    /// Stock Durus has appended to the file, and it was adopted again. The second seal covers everything before it.
    #[test]
    fn every_seal_is_verified() {
        use packmaster_core::shelf::testing::plain_transaction;
        let disk = MemDisk::new();
        drop(Shelf::create(&disk, "f").unwrap());
        put(&disk, "f", &[get(&disk, "f"), plain_transaction(&[(0, b"root", &[])])].concat());
        adopt(&disk, "f").unwrap();
        let file = disk.open("f").unwrap();
        assert_eq!(
            verify_hashes_in_parallel(&file, &ProgressBar::hidden(), &mut |_| {})
                .unwrap()
                .hash_mismatches,
            []
        );
        let at = file.len().unwrap() - 400;
        let mut byte = [0];
        file.read_at(at, &mut byte).unwrap();
        file.write_at(at, &[byte[0] ^ 1]).unwrap();
        let proved = verify_hashes_in_parallel(&file, &ProgressBar::hidden(), &mut |_| {});
        assert!(proved.is_err() || !proved.unwrap().hash_mismatches.is_empty());
    }
}
