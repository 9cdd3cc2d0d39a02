//! Long transactions in pieces: the master reads them, and other nodes collect them.
//!
//! A slave receives pieces by appends, and an elected master by a tail fetch. Both keep them in the `LocalFile`,
//! through fences, elections and changes of their role, until their file ends at another place.

use bytes::Bytes;
use packmaster_proto::replication as pb;

use super::LocalFile;
use crate::node::state::HandlerResult;
use crate::replication::transfer::TransactionKey;
use crate::replication::wire::{self, WireError};
use crate::shelf::ShelfError;
use crate::types::{Chain, Generation, Tip};

/// A piece of a transaction, after the check of its format.
pub struct TransactionPiece {
    transaction_end: Tip,
    pub offset: u64,
    pub data: Bytes,
}

impl TransactionPiece {
    pub fn decode(piece: pb::Piece) -> Result<TransactionPiece, WireError> {
        let transaction_end =
            wire::decode_tip("end of a transaction in pieces", piece.end.as_ref())?;
        Ok(TransactionPiece { transaction_end, offset: piece.offset, data: piece.data })
    }

    pub fn key(&self, generation: Generation, base_hash: Chain, prev: Tip) -> TransactionKey {
        TransactionKey { generation, base_hash, prev, end: self.transaction_end }
    }
}

impl LocalFile {
    /// Reads a piece of the transaction after `prev` from this node's file, and returns it with the transaction's end.
    /// The piece is not verified here; the receiver verifies the whole transaction.
    pub fn read_transaction_piece(
        &self,
        prev: &Tip,
        offset: u64,
        bytes: u64,
    ) -> Result<(Tip, pb::Piece), ShelfError> {
        let nothing =
            || ShelfError::NotBoundary { name: self.shelf.name().to_string(), offset: prev.offset };
        let end = self.shelf.tip_at(prev.seq.next())?.ok_or_else(nothing)?;
        let data = match bytes {
            0 => Bytes::new(),
            _ => self.shelf.read_part(prev.offset + offset, bytes)?,
        };
        Ok((end, pb::Piece { end: Some(wire::encode_tip(&end)), offset, data }))
    }

    /// Keeps a piece from a master whose epoch has ended, if it belongs to the transaction that this node is receiving.
    pub fn keep_piece_of_ended_epoch(
        &mut self,
        key: &TransactionKey,
        piece: &TransactionPiece,
    ) -> HandlerResult {
        let ours = (self.shelf.generation(), self.shelf.base_hash(), self.shelf.tip());
        let follows_tip = ours == (key.generation, key.base_hash, key.prev);
        if follows_tip && self.incoming_pieces.holds_no_other_than(key) {
            self.incoming_pieces.add_piece(key, piece.offset, &piece.data)?;
        }
        Ok(())
    }

    /// The transaction after this node's tip, if it is arriving in pieces: its end, and how many bytes have arrived.
    pub fn incoming_progress(&self) -> Option<(Tip, u64)> {
        let shelf = &self.shelf;
        self.incoming_pieces.progress_after_tip(shelf.generation(), shelf.base_hash(), &shelf.tip())
    }

    pub fn encode_incoming_progress(&self) -> Option<pb::Incoming> {
        let (end, bytes) = self.incoming_progress()?;
        Some(pb::Incoming { end: Some(wire::encode_tip(&end)), bytes })
    }

    /// Drops pieces of a transaction that does not follow this file any more.
    pub fn discard_stale_pieces(&mut self) {
        let shelf = &self.shelf;
        let tip = shelf.tip();
        self.incoming_pieces.discard_unless_after(shelf.generation(), shelf.base_hash(), &tip);
    }
}

#[cfg(test)]
mod tests;
