//! Re-chains a few transactions of the current file on the core's thread. `pack::rechain` does the same as a job.

use bytes::Bytes;

use crate::shelf::compare::EMPTY_TRANSACTION_BYTES;
use crate::shelf::{self, Shelf};
use crate::types::Seq;

/// What `rechain_onto` has appended, and the caller must write.
pub(super) struct Rechained {
    pub bytes: Bytes,
    /// It has stopped early, because the current file could not be read.
    pub is_stuck: bool,
}

/// The file of a restore, which discards these transactions, gets them without their objects.
fn drops_objects(next: &Shelf) -> bool {
    next.is_restored() && !mutant!(RestoreRechainsCommits)
}

/// By how many bytes `next` grows until it has the transaction `seq`.
pub(super) fn missing_bytes(current: &Shelf, next: &Shelf, seq: Seq) -> u64 {
    if drops_objects(next) {
        return seq.0.saturating_sub(next.tip().seq.0) * EMPTY_TRANSACTION_BYTES;
    }
    let end_of = |seq| current.end_of(seq).unwrap_or(0);
    end_of(seq).saturating_sub(end_of(next.tip().seq))
}

/// Appends to `next` as many of the transactions that it lacks as fit into `bytes_max`. That may be none.
pub(super) fn rechain_onto(current: &Shelf, next: &mut Shelf, bytes_max: u64) -> Rechained {
    let mut bytes = Vec::new();
    let fits = next.tip().seq < current.tip().seq
        && missing_bytes(current, next, next.tip().seq.next()) <= bytes_max;
    let done = if !fits {
        Some(())
    } else if drops_objects(next) {
        append_without_objects(current, next, bytes_max, &mut bytes)
    } else {
        append_with_objects(current, next, bytes_max, &mut bytes)
    };
    Rechained { bytes: bytes.into(), is_stuck: done.is_none() }
}

fn append_with_objects(
    current: &Shelf,
    next: &mut Shelf,
    bytes_max: u64,
    out: &mut Vec<u8>,
) -> Option<()> {
    let from = current.tip_at(next.tip().seq).ok()??;
    let data = current.read_range(from.offset, bytes_max).ok()?;
    let mut old_chain = from.chain;
    for tx in shelf::split_transactions(&data) {
        // The disk may return other bytes than were written. The chain shows that.
        let tx = tx.ok()?;
        let mut parsed = shelf::verify(&old_chain, tx).ok()?;
        let built = shelf::rechain(&next.tip().chain, tx);
        old_chain = std::mem::replace(&mut parsed.chain, built.chain);
        out.extend_from_slice(&built.bytes);
        next.append(&parsed, built.bytes);
    }
    Some(())
}

fn append_without_objects(
    current: &Shelf,
    next: &mut Shelf,
    bytes_max: u64,
    out: &mut Vec<u8>,
) -> Option<()> {
    while next.tip().seq < current.tip().seq
        && out.len() as u64 + EMPTY_TRANSACTION_BYTES <= bytes_max
    {
        let meta = current.meta_at(next.tip().seq.next()).ok()??;
        let built = shelf::build(&next.tip().chain, &meta, &[]);
        let parsed = shelf::parse(&built.bytes).expect("our own transaction");
        out.extend_from_slice(&built.bytes);
        next.append(&parsed, built.bytes);
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shelf::testing::commit;
    use crate::storage::mem::MemDisk;
    use crate::storage::task::FIRST;
    use crate::types::Oid;

    fn empty() -> Shelf {
        Shelf::create(&MemDisk::new(), FIRST).unwrap()
    }

    #[test]
    fn only_whole_transactions_that_fit_are_re_chained() {
        let (mut current, mut next) = (empty(), empty());
        for _ in 0..10 {
            commit(&mut current, &[(0, b"some data", &[])]);
        }
        let each = missing_bytes(&current, &next, Seq(1));
        for (bytes_max, count) in
            [(each - 1, 0), (each, 1), (4 * each - 1, 3), (u64::MAX, 6), (u64::MAX, 0)]
        {
            let before = next.tip().seq;
            let done = rechain_onto(&current, &mut next, bytes_max);
            assert_eq!(next.tip().seq.0 - before.0, count, "{bytes_max} bytes");
            assert_eq!((done.bytes.len() as u64, done.is_stuck), (count * each, false));
        }
        assert_eq!(next.tip(), current.tip(), "on the same base, the same chain");
        next.index_to(current.tip().seq);
        assert_eq!(next.load(Oid(0)).unwrap(), current.load(Oid(0)).unwrap());
    }

    #[test]
    fn bytes_with_a_wrong_chain_are_not_used_and_are_read_again() {
        let (mut current, mut next) = (empty(), empty());
        commit(&mut current, &[(0, b"short", &[])]);
        commit(&mut current, &[(1, &[1; 500], &[0])]);
        let place = current.end_of(Seq(1)).unwrap() + 300;
        current.file().write_at(place, b"x").unwrap();
        let done = rechain_onto(&current, &mut next, u64::MAX);
        assert!(done.is_stuck && !done.bytes.is_empty() && next.tip().seq == Seq(1));
        current.file().write_at(place, &[1]).unwrap();
        assert!(!rechain_onto(&current, &mut next, u64::MAX).is_stuck);
        assert_eq!(next.tip(), current.tip());
    }
}
