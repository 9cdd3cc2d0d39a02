//! Receives a long transaction in pieces (`replication::transfer`). A piece proves nothing: the assembled transaction
//! is verified like any other, and only then counts as part of the file.

use bytes::Bytes;

use super::full_disk::check_space_or_pause_appends;
use super::messages::{Append, AppendError, refuse_append};
use super::{Comparison, Received, Slave, verify_and_append};
use crate::node::handlers::role::Role;
use crate::node::state::{Context, Event, HandlerResult, TransactionPiece, local_file};
use crate::storage::task::SHORT_APPEND_BYTES;
use crate::types::{Chain, NodeId, Tip};

impl Slave {
    pub(super) fn receive_transaction_piece(
        &mut self,
        append: &Append,
        piece: &TransactionPiece,
        cx: &mut Context,
    ) -> Result<(), AppendError> {
        let tip = cx.file.tip();
        let key = piece.key(append.generation, append.base_hash, append.prev);
        let mut outcome = Ok(());
        if append.prev == tip {
            // The probe of a new master also names its epoch start as a piece.
            let long_bytes = key.total_bytes().filter(|bytes| *bytes > SHORT_APPEND_BYTES as u64);
            if let Some(bytes) = long_bytes
                && !check_space_or_pause_appends(bytes, cx)
            {
                return self.learn_commit_while_full(append, cx);
            }
            let incoming = cx.file.incoming_pieces_mut();
            outcome =
                incoming.add_piece(&key, piece.offset, &piece.data).map_err(AppendError::from);
        } else if !cx.file.shelf().has_tip(&key.end)? {
            refuse_append(self.master, append, cx);
            let fork = Comparison { last_equal_seq: append.prev.seq, is_forked: true };
            self.learn_positions(append, fork, tip.seq, cx);
            cx.emit(Event::Committed);
            return Ok(());
        }
        let assembled = cx.file.incoming_pieces_mut().take_if_complete(&key);
        if let Some((bytes, chain)) = assembled
            && append.prev == tip
        {
            let appended = append_assembled(append, &key.end, bytes, chain, cx);
            self.corrupt_appends.count_and_report(&appended, self.master, append, cx);
            outcome = appended.and(outcome);
        }
        let has_whole = append.prev.seq < tip.seq || cx.file.tip().seq > tip.seq;
        let equal_seq = if has_whole || mutant!(PieceProvesWhole) { key.end.seq } else { tip.seq };
        self.learn_positions(append, Comparison::equal_up_to(equal_seq), tip.seq, cx);
        // Acknowledge even if the transaction was wrong: the master must learn that this node has kept none of it.
        self.acknowledge_durable_tip(cx);
        cx.emit(Event::Committed);
        outcome
    }
}

impl Role {
    /// Keeps the piece, since the next master may send the same transaction.
    pub(super) fn on_piece_of_ended_epoch(
        &mut self,
        from: NodeId,
        append: &Append,
        piece: &TransactionPiece,
        cx: &mut Context,
    ) -> HandlerResult {
        let key = piece.key(append.generation, append.base_hash, append.prev);
        cx.file.keep_piece_of_ended_epoch(&key, piece)?;
        // If the sender is master again in the present epoch, it asks what this node has anyway, and needs no answer.
        if self.as_slave_of(from, append.master_boot).is_none() {
            refuse_append(from, append, cx);
        }
        Ok(())
    }
}

/// Verifies and writes a transaction that has arrived in pieces. After an error the master sends all of it again.
fn append_assembled(
    append: &Append,
    end: &Tip,
    bytes: Bytes,
    chain: Chain,
    cx: &mut Context,
) -> Result<(), AppendError> {
    let offset = cx.file.tip().offset;
    // A valid chain is not enough: the assembled transaction must end with the chain that the master announced.
    let received = if bytes.ends_with(&end.chain.0) {
        verify_and_append(append, bytes, Some(chain), cx)?
    } else {
        Received::Fork
    };
    match received {
        Received::New(bytes, _) => local_file::write_appended(offset, bytes, cx),
        Received::NoSpace => {}
        Received::Known(_) | Received::Fork => return Err(AppendError::WrongPieces(*end)),
    }
    Ok(())
}
