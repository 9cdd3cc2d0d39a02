//! Re-chains transactions of the current file for the next generation's file, whose chain begins with another base.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::shelf::{self, ChainSoFar, ParsedTx, Shelf};
use crate::types::{Chain, Tip};

const READ_CHUNK_BYTES_MAX: u64 = 1 << 20;

/// The new tip of the next file, the offset where the new bytes begin, and the bytes, which the caller must write.
pub type Rechained = (Tip, u64, Bytes);

/// The state of re-chaining one long transaction. It is read and hashed in pieces, so that no step takes too long.
#[derive(Serialize, Deserialize)]
pub struct LongTransactionRechain {
    /// The end of the transaction before it in the current file, and its own length in bytes.
    preceding_tip: Tip,
    total_bytes: usize,
    #[serde(serialize_with = "crate::replay_log::serialize_as_byte_string")]
    read_buffer: Vec<u8>,
    /// The old chain proves that the right bytes were read. The new chain is for the next file.
    old_chain: ChainSoFar,
    new_chain: ChainSoFar,
}

impl LongTransactionRechain {
    fn new(preceding_tip: Tip, len: u64, onto: &Chain) -> LongTransactionRechain {
        LongTransactionRechain {
            preceding_tip,
            total_bytes: len as usize,
            read_buffer: Vec::with_capacity(len as usize),
            old_chain: ChainSoFar::new(&preceding_tip.chain, len),
            new_chain: ChainSoFar::new(onto, len),
        }
    }

    pub fn read_byte_count(&self) -> usize {
        self.read_buffer.len()
    }

    /// Reads and hashes the next piece. None if it cannot be read now.
    fn hash_next_piece(&mut self, shelf: &Shelf, bytes_max: u64) -> Option<()> {
        let at = self.preceding_tip.offset + self.read_buffer.len() as u64;
        let lacking = (self.total_bytes - self.read_buffer.len()) as u64;
        let more = shelf.read_part(at, bytes_max.min(lacking)).ok()?;
        self.read_buffer.extend_from_slice(&more);
        self.old_chain.hash_new_bytes(&self.read_buffer);
        self.new_chain.hash_new_bytes(&self.read_buffer);
        Some(())
    }

    /// Returns the re-chained transaction, once all of it was read. None if the disk has returned wrong bytes.
    fn finish(mut self) -> Option<(ParsedTx, Bytes)> {
        let proved =
            shelf::verify_with_computed_chain(self.old_chain.finish(), &self.read_buffer).ok()?;
        let chain = self.new_chain.finish();
        let end = self.total_bytes - Chain::LEN;
        self.read_buffer[end..].copy_from_slice(&chain.0);
        Some((ParsedTx { chain, ..proved }, self.read_buffer.into()))
    }
}

/// Re-chains transactions that are missing from `next` and appends them to it, up to `bytes_max` bytes but at least one
/// transaction. Each one is verified by its old chain first. A transaction longer than `long_min` bytes takes
/// several calls; `long` keeps its state.
pub fn rechain_onto(
    shelf: &Shelf,
    next: &mut Shelf,
    long: &mut Option<LongTransactionRechain>,
    bytes_max: u64,
    long_min: u64,
) -> Option<Rechained> {
    if next.is_restored() && !mutant!(RestoreRechainsCommits) {
        return rechain_without_objects(shelf, next, bytes_max);
    }
    let begin = next.tip().offset;
    let mut blob = Vec::new();
    // What was already appended to `next` must be written to the disk. So a failed read only ends the loop.
    'more: while next.tip().seq < shelf.tip().seq && (blob.len() as u64) < bytes_max {
        let Some(from) = shelf.tip_at(next.tip().seq).ok().flatten() else { break };
        let Some(end) = shelf.end_of(next.tip().seq.next()) else { break };
        let len = end - from.offset;
        if len > long_min {
            return if blob.is_empty() {
                rechain_long_transaction(shelf, next, long, (from, len), bytes_max.min(long_min))
            } else {
                Some((next.tip(), begin, blob.into()))
            };
        }
        let lacking = (bytes_max - blob.len() as u64).min(READ_CHUNK_BYTES_MAX).min(long_min);
        let Ok(data) = shelf.read_range(from.offset, lacking) else { break };
        let mut chain = from.chain;
        for tx in shelf::split_transactions(&data) {
            // The disk may return other bytes than were written. The chain shows that.
            let proved = tx.ok().and_then(|tx| Some((tx, shelf::verify(&chain, tx).ok()?)));
            let Some((tx, before)) = proved else { break 'more };
            chain = before.tip(0).chain;
            let built = shelf::rechain(&next.tip().chain, tx);
            let parsed = shelf::parse(&built.bytes).expect("our own transaction");
            blob.extend_from_slice(&built.bytes);
            next.append(&parsed, built.bytes);
        }
    }
    (!blob.is_empty()).then(|| (next.tip(), begin, blob.into()))
}

/// Like `rechain_onto`, for the file of a restore, which discards these transactions: `next` gets them without objects.
fn rechain_without_objects(shelf: &Shelf, next: &mut Shelf, bytes_max: u64) -> Option<Rechained> {
    let begin = next.tip().offset;
    let mut blob = Vec::new();
    while (blob.len() as u64) < bytes_max
        && let Ok(Some(meta)) = shelf.meta_at(next.tip().seq.next())
    {
        let built = shelf::build(&next.tip().chain, &meta, &[]);
        let parsed = shelf::parse(&built.bytes).expect("our own transaction");
        blob.extend_from_slice(&built.bytes);
        next.append(&parsed, built.bytes);
    }
    (!blob.is_empty()).then(|| (next.tip(), begin, blob.into()))
}

/// Re-chains the next piece of a long transaction. Returns the whole transaction after the last piece.
fn rechain_long_transaction(
    shelf: &Shelf,
    next: &mut Shelf,
    long: &mut Option<LongTransactionRechain>,
    (from, len): (Tip, u64),
    bytes_max: u64,
) -> Option<Rechained> {
    // After it was cut back, the file may have another transaction at this place.
    long.take_if(|tx| tx.preceding_tip != from || tx.total_bytes as u64 != len);
    let pending =
        long.get_or_insert_with(|| LongTransactionRechain::new(from, len, &next.tip().chain));
    // If this fails, `long` keeps what was read. A caller that sees no progress knows that the file cannot be read.
    pending.hash_next_piece(shelf, bytes_max)?;
    let (parsed, bytes) = long.take_if(|tx| tx.read_byte_count() == tx.total_bytes)?.finish()?;
    let begin = next.tip().offset;
    next.append(&parsed, bytes.clone());
    Some((next.tip(), begin, bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shelf::testing::commit;
    use crate::storage::Disk;
    use crate::storage::mem::MemDisk;
    use crate::storage::task::FIRST;
    use crate::types::{Oid, Seq};
    use crate::work;

    /// Each step read 1 MiB, whatever its bound was, and blocked the core's thread for that time.
    #[test]
    fn a_step_is_bounded_but_makes_at_least_one_transaction() {
        let empty = || Shelf::create(&MemDisk::new(), FIRST).unwrap();
        let (mut shelf, mut next) = (empty(), empty());
        for _ in 0..10 {
            commit(&mut shelf, &[(0, b"some data", &[])]);
        }
        let begin = next.tip();
        let all = shelf.tip().offset - begin.offset;
        for (bytes_max, transactions) in [(1, 1), (all * 3 / 10, 3), (u64::MAX, 6)] {
            let before = next.tip();
            let (tip, from, bytes) =
                rechain_onto(&shelf, &mut next, &mut None, bytes_max, u64::MAX).unwrap();
            assert_eq!((tip, from), (next.tip(), before.offset));
            assert_eq!(tip.seq.0 - before.seq.0, transactions, "{bytes_max} bytes");
            assert_eq!(bytes.len() as u64, tip.offset - before.offset);
        }
        assert_eq!(next.tip(), shelf.tip(), "on the same base, the same chain");
        assert!(rechain_onto(&shelf, &mut next, &mut None, u64::MAX, u64::MAX).is_none());
        next.index_to(shelf.tip().seq);
        assert_eq!(next.load(Oid(0)).unwrap(), shelf.load(Oid(0)).unwrap());
    }

    /// A commit of 51 MB was read, hashed twice and copied in one step of 0.5 s, so the other nodes considered this
    /// node dead.
    #[test]
    fn a_long_transaction_is_re_chained_in_steps() {
        let disk = MemDisk::new();
        let (mut shelf, mut next) =
            (Shelf::create(&disk, FIRST).unwrap(), Shelf::create(&MemDisk::new(), FIRST).unwrap());
        commit(&mut shelf, &[(0, b"short", &[])]);
        commit(&mut shelf, &[(1, &[1; 50_000], &[0]), (2, &[2; 50_000], &[])]);
        commit(&mut shelf, &[(0, b"short again", &[])]);
        let (mut long, mut ends, mut most) = (None, Vec::new(), 0);
        while next.tip().seq < shelf.tip().seq {
            work::take_step_cost();
            let done = rechain_onto(&shelf, &mut next, &mut long, u64::MAX, 5000);
            most = most.max(work::take_step_cost().hashed_bytes);
            ends.extend(done.map(|(tip, ..)| tip.seq.0));
        }
        assert_eq!(ends, [1, 2, 3]);
        assert!(most <= 11_000, "{most} bytes in one step");
        assert_eq!(next.tip(), shelf.tip());
        // Bytes with a wrong chain are not used, and are read again.
        let mut next = Shelf::create(&MemDisk::new(), FIRST).unwrap();
        rechain_onto(&shelf, &mut next, &mut long, u64::MAX, 5000);
        let place = shelf.end_of(Seq(1)).unwrap() + 30_000;
        disk.open(FIRST).unwrap().write_at(place, b"x").unwrap();
        let go_on = |next: &mut Shelf, long: &mut Option<LongTransactionRechain>| {
            (0..25).for_each(|_| _ = rechain_onto(&shelf, next, long, u64::MAX, 5000));
            next.tip().seq
        };
        assert_eq!(go_on(&mut next, &mut long), Seq(1));
        disk.open(FIRST).unwrap().write_at(place, &[1]).unwrap();
        assert_eq!(go_on(&mut next, &mut long), Seq(3));
        // After a failed read, the bytes read before are kept.
        let file = disk.open(FIRST).unwrap();
        let mut all = vec![0; file.len().unwrap() as usize];
        file.read_at(0, &mut all).unwrap();
        file.truncate(place).unwrap();
        let mut next = Shelf::create(&MemDisk::new(), FIRST).unwrap();
        assert_eq!(go_on(&mut next, &mut long), Seq(1));
        let done = long.as_ref().unwrap().read_byte_count();
        assert!(done > 20_000 && done <= 30_000, "{done} bytes");
        go_on(&mut next, &mut long);
        assert_eq!(long.as_ref().unwrap().read_byte_count(), done);
        file.write_at(0, &all).unwrap();
        assert_eq!(go_on(&mut next, &mut long), Seq(3));
    }
}
