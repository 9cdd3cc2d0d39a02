//! Finds the first difference between a replica and a file of its source, for people who must decide what to do.

use std::fmt;
use std::sync::Arc;

use sha1::{Digest, Sha1};

use super::state::ReplicaState;
use super::{FileOffer, ReplicaError, SharedSource, locked};
use crate::shelf::{Scan, ScanItem, ScanResumePoint, announced_len};
use crate::storage::DiskFile;
use crate::storage::view::FilePrefix;
use crate::types::{Chain, Seq, Tip};

/// Sizes in bytes of the pieces that are compared by their hashes: first the whole file in large pieces, and then the
/// first piece that differs in smaller ones.
const COMPARE_PIECE_SIZES: [u64; 3] = [1 << 20, 1 << 12, 1 << 6];

/// What two files have in common.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct CommonPrefix {
    /// The end of the last common transaction, and its seq; None if even the base differs.
    last_common_end: Option<(u64, Option<Seq>)>,
    pub replica_only_tx_count: u64,
    pub replica_has_all_of_source: bool,
}

impl fmt::Display for CommonPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.last_common_end {
            Some((_, Some(seq))) => write!(f, "They are the same up to seq {seq}")?,
            Some((offset, None)) => write!(f, "They are the same up to offset {offset}")?,
            // After a pack, the source may have the same objects in other bytes.
            None => {
                return write!(
                    f,
                    "They have nothing in common at their beginning, so it is unknown whether the replica has \
                     transactions that the source lacks"
                );
            }
        }
        match self.replica_only_tx_count {
            0 => Ok(()),
            1 => write!(f, "; after that there is 1 transaction that only the replica has"),
            more => {
                write!(f, "; after that there are {more} transactions that only the replica has")
            }
        }
    }
}

/// The end of a transaction, with its tip if it has a chain.
struct TransactionEnd {
    offset: u64,
    tip: Option<Tip>,
}

fn transaction_ends(
    file: &Arc<dyn DiskFile>,
    reached: &ScanResumePoint,
) -> Result<Vec<TransactionEnd>, ReplicaError> {
    let mut ends = Vec::new();
    let part = FilePrefix::of(file.clone(), reached.end);
    let mut scan = Scan::up_to(part, reached.end).skipping_base();
    scan.finish(&mut |found| match found {
        ScanItem::Base { .. } => {}
        ScanItem::Plain { offset, bytes, .. } => {
            ends.push(TransactionEnd { offset: offset + bytes, tip: None })
        }
        ScanItem::Seal { tip, .. } | ScanItem::Chained { tip, .. } => {
            ends.push(TransactionEnd { offset: tip.offset, tip: Some(tip) });
        }
    })?;
    Ok(ends)
}

/// The tips after all chained transactions of a replica. Empty if stock Durus has appended to it.
pub(super) fn chained_tips(
    file: &Arc<dyn DiskFile>,
    reached: &ScanResumePoint,
) -> Result<Vec<Tip>, ReplicaError> {
    if reached.chain().is_none() {
        return Ok(Vec::new());
    }
    Ok(transaction_ends(file, reached)?.into_iter().filter_map(|end| end.tip).collect())
}

/// Finds what a replica has in common with a source file of which it is not a prefix.
pub(super) fn find_common_prefix(
    source: &SharedSource,
    offer: &FileOffer,
    ReplicaState { file, verified_end, .. }: &ReplicaState,
) -> Result<CommonPrefix, ReplicaError> {
    let ends = transaction_ends(file, verified_end)?;
    let common = match common_prefix_len(source, offer, file, verified_end.end)? {
        Some(bytes) => ends.partition_point(|end| end.offset <= bytes),
        None => count_common_transactions(source, offer, &ends)?,
    };
    let Some(last) = common.checked_sub(1).map(|last| &ends[last]) else {
        return Ok(CommonPrefix::default());
    };
    let replica_only_tx_count = (ends.len() - common) as u64;
    let replica_has_all_of_source = !source_has_tx_at(source, offer, last.offset)?;
    let last_common_end = Some((last.offset, last.tip.map(|tip| tip.seq)));
    Ok(CommonPrefix { last_common_end, replica_only_tx_count, replica_has_all_of_source })
}

/// The number of equal bytes at the beginning; None if the source cannot compute hashes. The first difference is found
/// with hashes of smaller and smaller pieces, so that very little is read from the source.
fn common_prefix_len(
    source: &SharedSource,
    offer: &FileOffer,
    file: &Arc<dyn DiskFile>,
    end: u64,
) -> Result<Option<u64>, ReplicaError> {
    let mut from = 0;
    let mut to = end.min(offer.len);
    for piece in COMPARE_PIECE_SIZES {
        let Some(theirs) = locked(source).hashes(offer.id, from..to, piece)? else {
            return Ok(None);
        };
        for hash in theirs {
            let mut ours = vec![0; (to - from).min(piece) as usize];
            file.read_at(from, &mut ours)?;
            if Chain(Sha1::digest(&ours).into()) != hash {
                break;
            }
            from += ours.len() as u64;
        }
        to = to.min(from + piece);
    }
    let mut ours = vec![0; (to - from) as usize];
    let mut theirs = vec![0; (to - from) as usize];
    file.read_at(from, &mut ours)?;
    locked(source).read(offer.id, from, &mut theirs, to)?;
    let same = ours.iter().zip(&theirs).take_while(|(ours, theirs)| ours == theirs).count();
    Ok(Some(from + same as u64))
}

fn count_common_transactions(
    source: &SharedSource,
    offer: &FileOffer,
    ends: &[TransactionEnd],
) -> Result<usize, ReplicaError> {
    let mut same = 0;
    let mut other = ends.len();
    while same < other {
        let middle = same + (other - same) / 2;
        let is_same = match ends[middle].tip {
            Some(tip) if tip.offset <= offer.len => {
                let mut chain = Chain::ZERO;
                let at = tip.offset - Chain::LEN as u64;
                locked(source).read(offer.id, at, &mut chain.0, tip.offset)?;
                chain == tip.chain
            }
            _ => false,
        };
        if is_same { same = middle + 1 } else { other = middle }
    }
    Ok(same)
}

/// Whether the source has a complete transaction at `from`.
fn source_has_tx_at(
    source: &SharedSource,
    offer: &FileOffer,
    from: u64,
) -> Result<bool, ReplicaError> {
    if offer.len < from + 8 {
        return Ok(false);
    }
    let mut len = [0; 8];
    locked(source).read(offer.id, from, &mut len, from + 8)?;
    let whole = announced_len(&len).unwrap_or(u64::MAX);
    // Stock Durus writes the length of a transaction last. Until then it looks like an empty one.
    Ok(whole > 8 && from.checked_add(whole).is_some_and(|end| end <= offer.len))
}
