//! One data file on one disk, as a power failure would leave it. It is read with the simulator's own parser while it
//! grows.

use std::collections::{BTreeMap, BTreeSet};

use crate::disk::{DiskState, Entry};
use crate::parse;
use crate::parse::{Hash, Kind, Object, Tx};

/// The parsed part of a data file.
#[derive(Default)]
pub(super) struct File {
    pub(super) parsed_to: usize,
    /// Length of the file in bytes.
    pub(super) len: usize,
    pub(super) seal: Option<Hash>,
    /// The last seal that was readable, and its end.
    former_seal: Option<(Tx, usize)>,
    pub(super) generation: u64,
    pub(super) cut: u64,
    /// After a restore: the epoch of the transactions that the restore has discarded.
    pub(super) gives_up: Option<u64>,
    /// The transactions after the seal: seq, end, chain.
    pub(super) txs: Vec<(u64, usize, Hash)>,
    /// Epoch and time of the last transaction.
    last: (u64, u64),
    commit_ids: BTreeSet<[u8; 16]>,
}

impl File {
    pub(super) fn tip(&self) -> Option<Hash> {
        self.txs.last().map(|tx| tx.2).or(self.seal)
    }

    pub(super) fn at(&self, seq: u64) -> Option<Hash> {
        if seq == self.cut {
            return self.seal;
        }
        let index = seq.checked_sub(self.cut + 1)? as usize;
        self.txs.get(index).map(|tx| tx.2)
    }
}

/// Whether this transaction was removed from the file: the file is shorter now, or has another transaction in its
/// place. (A transaction that damage made unreadable was not removed.)
pub(super) fn is_cut(file: &File, (seq, end, chain): &(u64, usize, Hash)) -> bool {
    match file.at(*seq) {
        Some(found) => found != *chain,
        None => file.len < *end,
    }
}

/// Whether an orphan has the transaction that ends with this chain.
pub(super) fn is_kept(disk_state: &DiskState, chain: &Hash) -> bool {
    disk_state.durable_names().iter().any(|(name, entry)| match entry {
        Entry::File(number) if name.starts_with("orphans/") => disk_state
            .inode(*number)
            .is_some_and(|inode| inode.durable().windows(chain.len()).any(|bytes| bytes == chain)),
        _ => false,
    })
}

/// The objects of a base, by oid.
pub(super) type Objects = BTreeMap<u64, Object>;

pub(super) type Found = Vec<(Tx, Option<Objects>)>;

/// Parses what has changed from byte `from` on. What follows the last valid transaction is ignored.
pub(super) fn read_on(
    file: &mut File,
    bytes: &[u8],
    from: usize,
    is_known: impl Fn(&Tx) -> bool,
) -> Found {
    let mut found = Vec::new();
    if from < file.parsed_to {
        while file.txs.last().is_some_and(|(_, end, _)| *end > from) {
            file.txs.pop();
        }
        file.commit_ids.clear();
        file.last = (0, 0);
        match file.txs.last() {
            Some((_, end, _)) => file.parsed_to = *end,
            None => *file = File { former_seal: file.former_seal.take(), ..File::default() },
        }
    }
    if file.seal.is_none() {
        // A node that starts by its saved index does not read the seal. The next transaction proves which one it was.
        let is_continued =
            |(seal, end): &(Tx, usize)| parse::transaction(bytes, *end, Some(seal.chain)).is_ok();
        let former =
            || file.former_seal.clone().filter(is_continued).map(|(tx, end)| (tx, end, None));
        let Some((tx, end, objects)) = sealed(bytes, is_known).or_else(former) else {
            return found;
        };
        file.former_seal = Some((tx.clone(), end));
        let Kind::Seal { generation, cut, .. } = tx.kind else { return found };
        (file.seal, file.generation, file.cut, file.parsed_to) =
            (Some(tx.chain), generation, cut, end);
        file.gives_up = tx.restores().map(|_| tx.epoch);
        file.last = (tx.epoch, tx.time_us);
        found.push((tx, objects));
    }
    while let Ok((tx, end)) = parse::transaction(bytes, file.parsed_to, file.tip()) {
        let expected = file.txs.last().map_or(file.cut, |tx| tx.0) + 1;
        assert_eq!(tx.seq, expected, "a gap in the seqs of a durable file");
        let (epoch, time) = file.last;
        assert!(
            tx.epoch >= epoch,
            "violated ChainEpochMonotone: seq {} of epoch {} follows epoch {epoch}",
            tx.seq,
            tx.epoch
        );
        assert!(tx.time_us >= time, "violated ChainTime: the time goes back at seq {}", tx.seq);
        file.last = (tx.epoch, tx.time_us);
        if tx.commit_id != [0; 16] {
            assert!(
                file.commit_ids.insert(tx.commit_id),
                "violated ExactlyOnce: a file has the same commit id twice, the second time at seq {}",
                tx.seq
            );
        }
        file.txs.push((tx.seq, end, tx.chain));
        file.parsed_to = end;
        found.push((tx, None));
    }
    found
}

/// The seal, its end, and the objects of the base if that is valid. If the base is damaged, the seal still counts if a
/// valid copy of it was seen on any disk, since the transactions after it are not affected.
fn sealed(bytes: &[u8], is_known: impl Fn(&Tx) -> bool) -> Option<(Tx, usize, Option<Objects>)> {
    let whole = parse::base(bytes).and_then(|(objects, at)| {
        let (tx, end) = parse::transaction(bytes, at, None)?;
        Ok((tx, end, Some(objects)))
    });
    let damaged = || {
        let (tx, end) = parse::seal(bytes).ok()?;
        is_known(&tx).then_some((tx, end, None))
    };
    whole.ok().or_else(damaged)
}
