//! The append as a slave receives it, what can be wrong with it, and the answers that acknowledge nothing.

use bytes::Bytes;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use crate::node::state::{Context, TransactionPiece};
use crate::replication::transfer::PieceError;
use crate::replication::wire::{self, WireError};
use crate::shelf::{ShelfError, TxError, TxOrderViolation};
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
    pub(super) authors: Vec<Bytes>,
}

/// What never happens between correct nodes with sound disks, and is therefore logged.
#[derive(Debug, thiserror::Error)]
pub(super) enum AppendError {
    #[error("append: {0}")]
    MalformedMessage(#[from] WireError),
    #[error("EpochUnique: two masters in {0}")]
    TwoMasters(Epoch),
    #[error("append: {0}")]
    MalformedTransaction(#[from] TxError),
    #[error("append at seq {seq}: {error}")]
    Unverified { seq: Seq, error: TxError },
    #[error("append: {0}")]
    OutOfOrder(#[from] TxOrderViolation),
    #[error("append: seq {seq} is of epoch {epoch}, which is later than the append's")]
    LaterEpoch { seq: Seq, epoch: Epoch },
    #[error(transparent)]
    BadPiece(#[from] PieceError),
    #[error("the received pieces are not {0}")]
    WrongPieces(Tip),
    #[error(transparent)]
    OwnFileUnreadable(#[from] ShelfError),
}

pub(super) fn parse_append(append: pb::Append) -> Result<Append, AppendError> {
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
        authors: append.authors,
        piece: append.piece.map(|piece| TransactionPiece::decode(*piece)).transpose()?,
    })
}

/// Tells the sender the promised epoch, and positions of this node's file.
pub(super) fn refuse_append(to: NodeId, append: &Append, cx: &mut Context) {
    let reply = unmatched_append_reply(append.master_boot, &cx.file.coarse_sample_tips(), cx);
    cx.send(to, Kind::AppendReply(pb::AppendReply { number: append.append_number, ..reply }));
}

/// The fields that all answers to the master share. The answer acknowledges nothing unless the caller sets `matched`.
/// Without a match, the master looks for the common point among `points`.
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

/// If wrong data arrives this often, the network is not the cause, and this node reports it to the master.
const CORRUPT_APPENDS_TO_REPORT: u32 = 2;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct CorruptAppends {
    /// The transaction after which wrong data arrived, and how often that has happened in a row.
    streak: Option<(Tip, u32)>,
}

impl CorruptAppends {
    /// If the same transaction is wrong twice, this node reports it to the master, whose disk may return other bytes
    /// than were written.
    pub(super) fn count_and_report(
        &mut self,
        outcome: &Result<(), AppendError>,
        master: NodeId,
        append: &Append,
        cx: &mut Context,
    ) {
        if outcome.is_ok() {
            self.streak = None;
            return;
        }
        let tip = cx.file.tip();
        let streak = self.streak.filter(|(at, _)| *at == tip);
        let times = streak.map_or(0, |(_, times)| times) + 1;
        self.streak = Some((tip, times));
        if times >= CORRUPT_APPENDS_TO_REPORT {
            let mut reply =
                unmatched_append_reply(append.master_boot, &cx.file.coarse_sample_tips(), cx);
            reply.number = append.append_number;
            reply.bad_after = Some(Box::new(wire::encode_tip(&tip)));
            cx.send(master, Kind::AppendReply(reply));
        }
    }
}
