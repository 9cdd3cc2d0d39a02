//! Receives a long transaction in pieces (`replication::transfer`). A piece proves nothing: the assembled transaction
//! is verified like any other, and only then counts as part of the file.

use bytes::Bytes;

use super::full_disk::check_space_or_pause_appends;
use super::messages::{Append, refuse_append};
use super::{Comparison, Received, Slave, verify_and_append};
use crate::node::state::{
    BadMessage, Context, Event, HandlerResult, TransactionPiece, local_file, refuse,
};
use crate::storage::task::SHORT_APPEND_BYTES;
use crate::types::{Chain, Tip};

impl Slave {
    pub(super) fn receive_transaction_piece(
        &mut self,
        append: &Append,
        piece: &TransactionPiece,
        cx: &mut Context,
    ) -> HandlerResult {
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
            outcome = incoming.add_piece(&key, piece.offset, &piece.data).map_err(BadMessage::from);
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
            self.track_corrupt_streak(appended.is_ok(), append, cx);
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

/// Verifies and writes a transaction that has arrived in pieces. After an error the master sends all of it again.
fn append_assembled(
    append: &Append,
    end: &Tip,
    bytes: Bytes,
    chain: Chain,
    cx: &mut Context,
) -> HandlerResult {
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
        _ => return refuse(format!("the received pieces are not {end}")),
    }
    Ok(())
}
