//! Node 1, a slave, receives a long transaction in pieces.

use std::sync::Arc;

use packmaster_proto::control::FenceRequest;
use packmaster_proto::control::peer_message::Kind;

use super::*;
use crate::node::testing::{carry_out, first_of_three, says};
use crate::node::{Action, Core};
use crate::shelf;
use crate::storage::mem::MemDisk;
use crate::storage::task::DiskTask;
use crate::types::{CommitId, Epoch, Now, Oid};

const NOW: Now = Now { mono_us: 1, wall_us: 1 };

/// Builds the transaction after `tip`, which stores an object of this many bytes. Returns it with its end.
fn transaction(tip: &Tip, bytes: u8) -> (Bytes, Tip) {
    let meta = shelf::TxMeta {
        kind: shelf::TransactionKind::Commit,
        epoch: Epoch(1),
        seq: tip.seq.next(),
        time_us: 1,
        commit_id: CommitId::NONE,
    };
    let record = [&7u64.to_be_bytes()[..], &[0, 0, 0, bytes], &vec![b'x'; bytes.into()]].concat();
    let built = shelf::build(&tip.chain, &meta, &[(Oid(7), record.into())]);
    let offset = tip.offset + built.bytes.len() as u64;
    (built.bytes, Tip { epoch: Epoch(1), seq: meta.seq, offset, chain: built.chain })
}

/// Node number `node` as the master of this epoch.
struct Master {
    epoch: u64,
    node: u64,
    number: u64,
}

impl Master {
    fn new(epoch: u64, node: u64) -> Master {
        Master { epoch, node, number: 0 }
    }

    fn append(
        &mut self,
        core: &Core,
        prev: &Tip,
        end: &Tip,
        offset: u64,
        data: &[u8],
    ) -> pb::Append {
        self.number += 1;
        let data = Bytes::copy_from_slice(data);
        pb::Append {
            epoch: self.epoch,
            boot: 11 * self.node,
            generation: core.cx.file.shelf.generation().0,
            base_hash: wire::put_chain(core.cx.file.shelf.base_hash()),
            prev: Some(wire::encode_tip(prev)),
            want_reply: true,
            commit: Some(wire::encode_tip(&Tip::default())),
            number: self.number,
            piece: Some(Box::new(pb::Piece { end: Some(wire::encode_tip(end)), offset, data })),
            ..pb::Append::default()
        }
    }

    /// Sends a piece to the slave. Returns its answers, and what it appends to its file.
    fn sends(
        &mut self,
        core: &mut Core,
        prev: &Tip,
        end: &Tip,
        offset: u64,
        data: &[u8],
    ) -> (Vec<pb::AppendReply>, Vec<Bytes>) {
        let append = self.append(core, prev, end, offset, data);
        let actions = says(core, NOW, self.node, Kind::Append(append));
        let appended = actions.iter().filter_map(|action| match action {
            Action::Disk { work: DiskTask::Append { bytes, .. }, .. } => Some(bytes.clone()),
            _ => None,
        });
        let appended = appended.collect();
        let rest = carry_out(core, NOW, actions);
        let replies = rest.into_iter().filter_map(|action| match action {
            Action::Send { message, .. } => match message.kind {
                Some(Kind::AppendReply(reply)) => Some(reply),
                _ => None,
            },
            _ => None,
        });
        (replies.collect(), appended)
    }
}

fn has(reply: &pb::AppendReply) -> u64 {
    reply.incoming.as_ref().map_or(0, |incoming| incoming.bytes)
}

#[test]
fn pieces_of_one_epoch_are_continued_in_the_next_by_another_master() {
    let mut core = first_of_three(Arc::new(MemDisk::default()), NOW);
    let prev = core.cx.file.shelf.tip();
    let (whole, end) = transaction(&prev, 200);
    let mut first = Master::new(1, 2);
    let (replies, _) = first.sends(&mut core, &prev, &end, 0, &whole[..50]);
    let last = replies.last().expect("an answer");
    assert_eq!((last.matched, last.number, has(last)), (true, 1, 50));
    let (replies, _) = first.sends(&mut core, &prev, &end, 80, &whole[80..90]);
    assert_eq!((replies[0].number, has(&replies[0])), (2, 50), "a piece was lost in between");

    let fenced = says(&mut core, NOW, 3, Kind::FenceRequest(FenceRequest { epoch: 2 }));
    carry_out(&mut core, NOW, fenced);
    let (replies, appended) = first.sends(&mut core, &prev, &end, 50, &whole[50..100]);
    assert!(
        replies.iter().all(|reply| !reply.matched) && appended.is_empty(),
        "its epoch has ended"
    );

    let mut second = Master::new(2, 3);
    let (replies, _) = second.sends(&mut core, &prev, &end, 0, &[]);
    let last = replies.last().expect("an answer");
    assert_eq!((last.epoch, last.matched, has(last)), (2, true, 100), "the late piece was kept");
    let (replies, appended) = second.sends(&mut core, &prev, &end, 100, &whole[100..]);
    assert_eq!(appended, [whole]);
    let durable = replies.last().and_then(|reply| reply.durable.clone());
    assert_eq!(durable, Some(wire::encode_tip(&end)));
}

/// The last piece arrived after the epoch had ended. The next master only has to name the transaction.
#[test]
fn a_transaction_completed_after_its_epoch_is_taken_when_the_next_master_names_it() {
    let mut core = first_of_three(Arc::new(MemDisk::default()), NOW);
    let prev = core.cx.file.shelf.tip();
    let (whole, end) = transaction(&prev, 200);
    let (mut first, mut second) = (Master::new(1, 2), Master::new(2, 3));
    first.sends(&mut core, &prev, &end, 0, &whole[..50]);
    let fenced = says(&mut core, NOW, 3, Kind::FenceRequest(FenceRequest { epoch: 2 }));
    carry_out(&mut core, NOW, fenced);
    let (_, appended) = first.sends(&mut core, &prev, &end, 50, &whole[50..]);
    assert!(appended.is_empty());
    let (_, appended) = second.sends(&mut core, &prev, &end, 0, &[]);
    assert_eq!(appended, [whole]);
}

#[test]
fn a_transaction_with_a_wrong_chain_is_dropped_and_the_answer_says_so() {
    let mut core = first_of_three(Arc::new(MemDisk::default()), NOW);
    let prev = core.cx.file.shelf.tip();
    let (whole, end) = transaction(&prev, 200);
    let mut damaged = whole.to_vec();
    damaged[60] ^= 1;
    let mut master = Master::new(1, 2);
    master.sends(&mut core, &prev, &end, 0, &damaged[..100]);
    let (replies, appended) = master.sends(&mut core, &prev, &end, 100, &damaged[100..]);
    assert!(appended.is_empty());
    let last = replies.last().expect("an answer");
    assert_eq!(
        (last.number, has(last), last.written.clone()),
        (2, 0, Some(wire::encode_tip(&prev)))
    );
    // A good transaction under a wrong chain, as only a faulty peer sends it.
    let forged = Tip { chain: Chain([7; 20]), ..end };
    let (_, appended) = master.sends(&mut core, &prev, &forged, 0, &whole);
    assert!(appended.is_empty());
    let (_, appended) = master.sends(&mut core, &prev, &end, 0, &whole);
    assert_eq!(appended, [whole]);
}

/// An append without data names the next transaction. So a slave with another history notices the difference.
#[test]
fn a_slave_notices_another_history_without_receiving_data() {
    let mut core = first_of_three(Arc::new(MemDisk::default()), NOW);
    let prev = core.cx.file.shelf.tip();
    let ((own, own_end), (_, end)) = (transaction(&prev, 100), transaction(&prev, 200));
    let (mut first, mut second) = (Master::new(1, 2), Master::new(2, 3));
    first.sends(&mut core, &prev, &own_end, 0, &own);
    let (replies, _) = second.sends(&mut core, &prev, &end, 0, &[]);
    let last = replies.last().expect("an answer");
    assert!(!last.matched && last.number == 1 && last.points.len() == 2, "{last:?}");
    let (replies, _) = second.sends(&mut core, &prev, &own_end, 0, &[]);
    assert!(replies.last().expect("an answer").matched);
}

/// The transaction was hashed only when it was complete: 51 MB at once.
#[test]
fn a_transaction_is_hashed_while_its_pieces_arrive() {
    let mut core = first_of_three(Arc::new(MemDisk::default()), NOW);
    let prev = core.cx.file.shelf.tip();
    let meta = shelf::TxMeta {
        kind: shelf::TransactionKind::Commit,
        epoch: Epoch(1),
        seq: prev.seq.next(),
        time_us: 1,
        commit_id: CommitId::NONE,
    };
    let data = vec![b'x'; 1 << 20];
    let record = [&7u64.to_be_bytes()[..], &(1u32 << 20).to_be_bytes(), &data].concat();
    let built = shelf::build(&prev.chain, &meta, &[(Oid(7), record.into())]);
    let offset = prev.offset + built.bytes.len() as u64;
    let end = Tip { epoch: Epoch(1), seq: meta.seq, offset, chain: built.chain };
    let mut master = Master::new(1, 2);
    for (nth, piece) in built.bytes.chunks(64 << 10).enumerate() {
        let append = master.append(&core, &prev, &end, (nth as u64) << 16, piece);
        let actions = says(&mut core, NOW, 2, Kind::Append(append));
        let work = core.work();
        assert!(work.hashed_bytes <= 64 << 10 && work.copied_bytes <= 64 << 10, "{work:?}");
        carry_out(&mut core, NOW, actions);
    }
    assert_eq!(core.cx.file.shelf.tip(), end);
}
