//! Decides whether a file lacks commits that some evidence shows.
//!
//! Every start and every pack appends an epoch start, so a history can be longer without having more commits. Such a
//! history is no loss. Epoch starts are told from commits by counting: each has its own epoch, and the same length.
//!
//! A node that lacks commits appends epoch starts too, so its file may have grown past the lost end. The evidence is
//! therefore compared with the last transaction that the file had *at the time* of the evidence.

use packmaster_proto::control::loss_evidence::Kind;
use packmaster_proto::control::{LossEvidence, TransactionEnd};

use super::{CHAIN_RECORD_LEN, Shelf, ShelfError, TxMeta};
use crate::types::Seq;

const EPOCH_START_BYTES: u64 = 8 + CHAIN_RECORD_LEN as u64;

/// Whether the file lacks a commit that the evidence shows. A pack leaves only the seq and the time of its cut, so a
/// transaction before both counts as present.
pub fn lacks_commits(shelf: &Shelf, evidence: &LossEvidence) -> Result<bool, ShelfError> {
    let Some(end) = evidence.end else { return Ok(true) };
    let own = match evidence.kind() {
        Kind::Chain => {
            let own = shelf.tip_at(Seq(end.seq))?;
            return Ok(own.is_none_or(|own| own.chain.0[..] != evidence.chain[..]));
        }
        Kind::FileEnd => {
            last_transaction(shelf, shelf.tip().seq, |meta| meta.epoch.0 <= end.epoch)?
        }
        Kind::Commit | Kind::Transaction => last_transaction_by(shelf, &end)?,
    };
    let is_packed =
        evidence.kind() != Kind::FileEnd && own.seq >= end.seq && own.time_us >= end.time_us;
    Ok(!is_packed && !reaches(&own, evidence))
}

/// Whether a history that ends with `last` has all commits that the evidence shows, if it is the same history.
pub(crate) fn reaches(last: &TransactionEnd, evidence: &LossEvidence) -> bool {
    let Some(end) = evidence.end else { return false };
    let later_count = end.seq.saturating_sub(last.seq);
    match evidence.kind() {
        Kind::FileEnd if last.generation != end.generation => last.generation > end.generation,
        Kind::FileEnd => {
            let later_bytes = end.offset.saturating_sub(last.offset);
            later_bytes == 0 || Some(later_bytes) == later_count.checked_mul(EPOCH_START_BYTES)
        }
        Kind::Commit => later_count == 0 && last.time_us >= end.time_us,
        Kind::Transaction => {
            let surplus = |tx: &TransactionEnd| i128::from(tx.seq) - i128::from(tx.epoch);
            surplus(&end) <= surplus(last)
        }
        Kind::Chain => later_count == 0,
    }
}

/// Whether the file has commits of one epoch from before and after this time, so that its master was running then.
pub(crate) fn has_epoch_around(shelf: &Shelf, time_us: u64) -> Result<bool, ShelfError> {
    let before = last_transaction(shelf, shelf.tip().seq, |meta| meta.time_us <= time_us)?;
    let after = shelf.meta_at(Seq(before.seq + 1))?;
    Ok(before.time_us <= time_us && after.is_some_and(|after| after.epoch.0 == before.epoch))
}

fn last_transaction_by(shelf: &Shelf, end: &TransactionEnd) -> Result<TransactionEnd, ShelfError> {
    let newest = Seq(end.seq).clamp(shelf.cut(), shelf.tip().seq);
    last_transaction(shelf, newest, |meta| meta.time_us <= end.time_us)
}

/// The last transaction up to `newest` for which `is_early` holds, or else the seal. Usually that is `newest` itself.
pub(crate) fn last_transaction(
    shelf: &Shelf,
    newest: Seq,
    is_early: impl Fn(&TxMeta) -> bool,
) -> Result<TransactionEnd, ShelfError> {
    let meta_at = |seq| shelf.meta_at(Seq(seq)).map(|meta| meta.expect("between seal and tip"));
    let (mut low, mut high, mut tried) = (shelf.cut().0, newest.0, newest.0);
    while low < high {
        if is_early(&meta_at(tried)?) {
            low = tried;
        } else {
            high = tried - 1;
        }
        tried = low + (high - low).div_ceil(2);
    }
    let TxMeta { epoch, time_us, .. } = meta_at(low)?;
    let offset = shelf.end_of(Seq(low)).expect("between seal and tip");
    Ok(TransactionEnd {
        generation: shelf.generation().0,
        epoch: epoch.0,
        seq: low,
        time_us,
        offset,
    })
}

#[cfg(test)]
pub(crate) mod tests;
