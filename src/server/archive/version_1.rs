//! Folders that version 0.2.0 has written. Their pieces are bare bytes, and do not name each other.

use std::collections::BTreeSet;

use packmaster_core::replica::{ReplicaError, SourceError, seal_of};

use super::fetch::Fetcher;
use super::names::{FolderName, Piece};
use super::object::{LastCompleteTransaction, PieceSummary, SealAndChainTip, TransactionRef};
use crate::disk::last::LastTransaction;

/// A piece of this length may end anywhere. All others end with a transaction.
const FULL_PIECE_BYTES: u64 = 64 << 20;

/// The pieces that cover the file from its first byte on, as far as that goes. Those of two writers may overlap.
pub fn covering_pieces(pieces: &BTreeSet<Piece>) -> Vec<Piece> {
    let mut row = Vec::new();
    let mut end = 0;
    let mut pieces = pieces.iter().peekable();
    loop {
        let touching = std::iter::from_fn(|| pieces.next_if(|piece| piece.from <= end));
        match touching.max_by_key(|piece| piece.to) {
            Some(piece) if piece.to > end => {
                end = piece.to;
                row.push(*piece);
            }
            _ => return row,
        }
    }
}

/// Builds from the file's content the summary that a piece of version 2 has in its header.
pub fn summary_from_content(
    name: &FolderName,
    row: &[Piece],
    file: &Fetcher,
) -> Result<PieceSummary, SourceError> {
    let seal = match seal_of(&file.as_file()) {
        Ok(seal) => seal,
        Err(ReplicaError::Source(error)) if file.has_failed() => return Err(error),
        // The row ends inside the base.
        Err(_) => return Ok(PieceSummary::default()),
    };
    let last = row.iter().rev().find(|piece| piece.len() < FULL_PIECE_BYTES).or(row.last());
    let end = last.map_or(0, |piece| piece.to);
    let seal_and_tip = LastTransaction::read(end, |offset, buf| file.read_exact_at(offset, buf))?
        .map(|last| SealAndChainTip {
            generation: name.base.generation.unwrap_or(1),
            epoch: last.epoch.0,
            seq: last.seq.0,
            time_us: last.time_us,
            offset: end,
            chain: last.chain.to_string(),
            ..SealAndChainTip::default()
        });
    let state = LastCompleteTransaction { end, foreign: None, seal_and_tip };
    let first = seal.map(|(_, meta, _)| TransactionRef { seq: meta.seq.0, time_us: meta.time_us });
    let first = first.or(state.seal_and_tip.as_ref().map(|_| TransactionRef::default()));
    Ok(PieceSummary { first_tx: first, state: Some(state), ..PieceSummary::default() })
}
