//! Long transactions in pieces: the master reads them, and other nodes collect them.
//!
//! A slave receives pieces by appends, and an elected master by a tail fetch. Both keep them in `LocalFile::incoming`,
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
    end: Tip,
    pub offset: u64,
    pub data: Bytes,
}

impl TransactionPiece {
    pub fn checked(piece: pb::Piece) -> Result<TransactionPiece, WireError> {
        let end = wire::tip("end of a transaction in pieces", piece.end.as_ref())?;
        Ok(TransactionPiece { end, offset: piece.offset, data: piece.data })
    }

    pub fn key(&self, generation: Generation, base_hash: Chain, prev: Tip) -> TransactionKey {
        TransactionKey { generation, base_hash, prev, end: self.end }
    }
}

impl LocalFile {
    /// Reads a piece of the transaction after `prev` from this node's file, and returns it with the transaction's end.
    /// The piece is not verified here; the receiver verifies the whole transaction.
    pub fn read_piece(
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
        Ok((end, pb::Piece { end: Some(wire::put_tip(&end)), offset, data }))
    }

    /// Keeps a piece from a master whose epoch has ended, if it belongs to the transaction that this node is receiving.
    pub fn take_late_piece(
        &mut self,
        key: &TransactionKey,
        piece: &TransactionPiece,
    ) -> HandlerResult {
        let ours = (self.shelf.generation(), self.shelf.base_hash(), self.shelf.tip());
        if ours == (key.generation, key.base_hash, key.prev) && self.incoming.is_free_for(key) {
            self.incoming.take(key, piece.offset, &piece.data)?;
        }
        Ok(())
    }

    /// The transaction after this node's tip, if it is arriving in pieces: its end, and how many bytes have arrived.
    pub fn incoming_after_tip(&self) -> Option<(Tip, u64)> {
        let shelf = &self.shelf;
        self.incoming.after(shelf.generation(), shelf.base_hash(), &shelf.tip())
    }

    pub fn incoming_told(&self) -> Option<pb::Incoming> {
        let (end, bytes) = self.incoming_after_tip()?;
        Some(pb::Incoming { end: Some(wire::put_tip(&end)), bytes })
    }

    /// Drops pieces of a transaction that does not follow this file any more.
    pub fn forget_stale_incoming(&mut self) {
        let shelf = &self.shelf;
        self.incoming.keep_after(shelf.generation(), shelf.base_hash(), &shelf.tip());
    }
}

#[cfg(test)]
mod tests;
