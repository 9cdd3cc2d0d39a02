//! The append as a slave receives it, and the answers that acknowledge nothing.

use bytes::Bytes;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication as pb;

use crate::node::state::{Context, TransactionPiece};
use crate::replication::wire;
use crate::types::{BootId, Chain, Epoch, Generation, NodeId, Seq, Tip};

pub(super) struct Append {
    pub(super) epoch: Epoch,
    pub(super) master_boot: BootId,
    pub(super) generation: Generation,
    pub(super) base_hash: Chain,
    pub(super) prev: Tip,
    pub(super) commit: Tip,
    pub(super) acknowledged_seq: Seq,
    pub(super) transactions: Bytes,
    pub(super) want_reply: bool,
    pub(super) append_number: u64,
    pub(super) piece: Option<TransactionPiece>,
}

pub(super) fn parse_append(append: pb::Append) -> Result<Append, wire::WireError> {
    Ok(Append {
        epoch: Epoch(append.epoch),
        master_boot: BootId(append.boot),
        generation: Generation(append.generation),
        base_hash: wire::decode_chain("base hash", &append.base_hash)?,
        prev: wire::decode_tip("prev", append.prev.as_ref())?,
        commit: wire::decode_tip("commit", append.commit.as_ref())?,
        acknowledged_seq: Seq(append.acknowledged_seq),
        transactions: append.transactions,
        want_reply: append.want_reply,
        append_number: append.number,
        piece: append.piece.map(|piece| TransactionPiece::decode(*piece)).transpose()?,
    })
}

pub(super) fn refuse_append(to: NodeId, append: &Append, cx: &mut Context) {
    let reply = unmatched_append_reply(append.master_boot, &cx.file.coarse_sample_tips(), cx);
    cx.send(to, Kind::AppendReply(pb::AppendReply { number: append.append_number, ..reply }));
}

/// An answer that acknowledges nothing. The master looks for the common point among `points`.
pub(super) fn unmatched_append_reply(
    boot: BootId,
    points: &[Tip],
    cx: &Context,
) -> pb::AppendReply {
    pb::AppendReply {
        epoch: cx.voter.promised().0,
        boot: boot.0,
        generation: cx.file.generation().0,
        base_hash: wire::put_chain(cx.file.base_hash()),
        durable: Some(wire::encode_tip(&cx.file.durable())),
        recovering: cx.voter.unrecovered_loss().is_some(),
        points: wire::encode_tips(points),
        ..Default::default()
    }
}
