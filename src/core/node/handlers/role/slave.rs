//! The slave's part of replication: verifies, writes and acknowledges transactions.

use bytes::Bytes;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use self::full_disk::check_space_or_pause_appends;
use self::messages::{Append, parse_append, refuse_append, unmatched_append_reply};
use crate::node::handlers::role::Role;
use crate::node::state::{
    BadMessage, Context, DiskTaskPurpose, Event, HandlerResult, consensus, local_file, peers,
    refuse, voter,
};
use crate::plausible::{SEQ_AHEAD_MAX, not_far_ahead};
use crate::replication::wire;
use crate::storage::task::{DiskTask, RECOVERING};
use crate::types::{BootId, Chain, Epoch, NodeId, Seq, Tip};
use crate::{shelf, work};

mod cut_back;
mod full_disk;
mod messages;
mod pieces;
mod recovery;

/// This node's state as a slave: the master that it follows, and how far its file matches the master's.
#[derive(Serialize, Deserialize)]
pub struct Slave {
    pub(super) epoch: Epoch,
    pub(super) master: NodeId,
    master_boot: BootId,
    /// An append of this epoch has matched this node's file.
    has_matched_append: bool,
    /// Appends of this epoch have verified that this node's file equals the master's up to this transaction.
    verified_seq: Seq,
    /// The committed position that the master has announced last. The status shows how far this node is behind it.
    pub(super) announced: Tip,
    /// The number of the append that was processed last. The greatest number is not used, since a wrong number far
    /// ahead would then be echoed in every answer.
    last_append_number: u64,
    /// The transaction after which wrong data arrived, and how often that has happened in a row.
    corrupt_append_streak: Option<(Tip, u32)>,
}

/// If wrong data arrives this often, the network is not the cause, and this node reports it to the master.
const CORRUPT_APPENDS_TO_REPORT: u32 = 2;

/// How a received transaction relates to this node's file: it extends the file, is in it already, or differs from it.
enum Received {
    New(Bytes, Seq),
    Known(Seq),
    Fork,
    /// It would extend the file, but does not fit on the disk.
    NoSpace,
}

/// What one append has shown about this node's file and the master's.
#[derive(Clone, Copy)]
struct Comparison {
    /// The files are equal up to this transaction.
    last_equal_seq: Seq,
    /// They differ after it.
    is_forked: bool,
}

impl Comparison {
    fn equal_up_to(seq: Seq) -> Comparison {
        Comparison { last_equal_seq: seq, is_forked: false }
    }
}

impl Role {
    /// A master sends transactions. If its epoch is newer than the promised one, this node promises it first.
    pub fn on_append(
        &mut self,
        from: NodeId,
        append: pb::Append,
        cx: &mut Context,
    ) -> HandlerResult {
        let append = parse_append(append).map_err(|error| format!("append: {error}"))?;
        let is_plausible =
            voter::check_epoch_plausible(from, "epoch of an append", append.epoch, cx);
        if !is_plausible || !may_accept_appends(cx) {
            return Ok(());
        }
        if append.epoch < cx.voter.promised() && !mutant!(AppendBelowPromise) {
            return self.on_stale_append(from, append, cx);
        }
        if append.epoch > cx.voter.promised() {
            self.promise_epoch(append.epoch, cx);
        }
        self.follow_sender_of_append(from, &append, cx)?
            .map_or(Ok(()), |slave| slave.on_append(&append, cx))
    }

    /// Handles an append of an epoch that has ended. A piece of a long transaction is still useful.
    fn on_stale_append(&mut self, from: NodeId, append: Append, cx: &mut Context) -> HandlerResult {
        if let Some(piece) = &append.piece {
            let key = piece.key(append.generation, append.base_hash, append.prev);
            cx.file.keep_piece_of_ended_epoch(&key, piece)?;
            // If the sender is master again in the present epoch, it asks what this node has anyway, and needs no
            // answer to this append.
            if matches!(self, Role::Slave(slave) if slave.is_slave_of(from, append.master_boot)) {
                return Ok(());
            }
        }
        // The answer tells the former master the present epoch. It acknowledges nothing.
        refuse_append(from, &append, cx);
        Ok(())
    }

    /// This node as a slave, if the append comes from its master. The first append of an epoch determines that master.
    fn follow_sender_of_append(
        &mut self,
        from: NodeId,
        append: &Append,
        cx: &mut Context,
    ) -> HandlerResult<Option<&mut Slave>> {
        match &*self {
            // Raft has elected this node in this epoch. So no other node can be its master.
            Role::Master(master) if master.epoch == append.epoch => {
                return refuse(format!("EpochUnique: two masters in {}", append.epoch));
            }
            Role::Master(_) => {}
            Role::Slave(slave) if slave.epoch == append.epoch => {}
            _ => self.become_slave_of(append.epoch, from, append.master_boot, cx),
        }
        Ok(self.as_slave_mut().filter(|slave| slave.is_slave_of(from, append.master_boot)))
    }

    pub fn become_slave_of(&mut self, epoch: Epoch, node: NodeId, boot: BootId, cx: &mut Context) {
        *self = Role::Slave(Slave {
            epoch,
            master: node,
            master_boot: boot,
            has_matched_append: false,
            verified_seq: Seq(0),
            announced: Tip::default(),
            last_append_number: 0,
            corrupt_append_streak: None,
        });
        cx.request_heartbeat();
    }
}

impl Slave {
    /// Whether this node's file, which ends at `tip`, is verified to be a prefix of the master's file.
    pub fn is_verified_prefix(&self, tip: Seq) -> bool {
        self.has_matched_append && (self.verified_seq >= tip || mutant!(ForkMatches))
    }

    fn is_slave_of(&self, master: NodeId, boot: BootId) -> bool {
        self.master == master && self.master_boot == boot
    }

    fn on_append(&mut self, append: &Append, cx: &mut Context) -> HandlerResult {
        if (append.generation, append.base_hash) != (cx.file.generation(), cx.file.base_hash()) {
            refuse_append(self.master, append, cx);
            return Ok(());
        }
        cx.file.set_committed_file_bytes(append.commit.offset);
        if cx.file.is_waiting_for_space() {
            return self.learn_commit_while_full(append, cx);
        }
        let tip = cx.file.tip();
        if mutant!(CommitBeforeMatch) {
            cx.file.raise_committed_seq(append.commit.seq.min(tip.seq));
        }
        let has_prev = append.prev == tip
            || (append.prev.seq < tip.seq && file_has_readable_tip(&append.prev, cx)?)
            || (append.prev.seq <= tip.seq && mutant!(ChainNotCompared));
        if !has_prev {
            refuse_append(self.master, append, cx);
            return Ok(());
        }
        self.last_append_number = append.append_number;
        match &append.piece {
            Some(piece) => self.receive_transaction_piece(append, piece, cx),
            None => self.append_transactions(append, cx),
        }
    }

    fn append_transactions(&mut self, append: &Append, cx: &mut Context) -> HandlerResult {
        let old_tip = cx.file.tip();
        let mut appended = Vec::new();
        let mut comparison = Comparison::equal_up_to(append.prev.seq);
        let mut outcome = Ok(());
        for tx in shelf::split_transactions(&append.transactions) {
            let tx = tx.map_err(|error| BadMessage::from(format!("append: {error}")));
            let bytes = tx.map(|tx| append.transactions.slice_ref(tx));
            match bytes.and_then(|bytes| verify_and_append(append, bytes, None, cx)) {
                Ok(Received::New(bytes, seq)) => {
                    appended.push(bytes);
                    comparison.last_equal_seq = seq;
                }
                Ok(Received::Known(seq)) => comparison.last_equal_seq = seq,
                Ok(Received::NoSpace) => break,
                Ok(Received::Fork) => {
                    refuse_append(self.master, append, cx);
                    comparison.is_forked = true;
                    break;
                }
                Err(why) => {
                    outcome = Err(why);
                    break;
                }
            }
        }
        self.track_corrupt_streak(outcome.is_ok(), append, cx);
        // Appended transactions are in the file, even if something after them in the message was wrong.
        self.learn_positions(append, comparison, old_tip.seq, cx);
        if !appended.is_empty() {
            local_file::write_appended(old_tip.offset, concatenate_bytes(appended), cx);
        } else if append.want_reply && outcome.is_ok() && !comparison.is_forked {
            self.acknowledge_durable_tip(cx);
        }
        cx.emit(Event::Committed);
        outcome
    }

    /// If the same transaction is wrong twice, this node reports it to the master, whose disk may return other bytes
    /// than were written.
    fn track_corrupt_streak(&mut self, is_intact: bool, append: &Append, cx: &mut Context) {
        if is_intact {
            self.corrupt_append_streak = None;
            return;
        }
        let tip = cx.file.tip();
        let streak = self.corrupt_append_streak.filter(|(at, _)| *at == tip);
        let times = streak.map_or(0, |(_, times)| times) + 1;
        self.corrupt_append_streak = Some((tip, times));
        if times >= CORRUPT_APPENDS_TO_REPORT {
            let mut reply =
                unmatched_append_reply(self.master_boot, &cx.file.coarse_sample_tips(), cx);
            reply.number = append.append_number;
            reply.bad_after = Some(Box::new(wire::encode_tip(&tip)));
            cx.send(self.master, Kind::AppendReply(reply));
        }
    }

    /// Takes the verified, the committed and the acknowledged position from an append. `old_tip`: the end of this
    /// node's file before the append.
    fn learn_positions(
        &mut self,
        append: &Append,
        comparison: Comparison,
        old_tip: Seq,
        cx: &mut Context,
    ) {
        let was_prefix = self.is_verified_prefix(old_tip);
        self.has_matched_append |= !comparison.is_forked || mutant!(ForkMatches);
        self.verified_seq = self.verified_seq.max(comparison.last_equal_seq);
        if self.is_verified_prefix(cx.file.tip().seq) != was_prefix {
            cx.request_heartbeat();
        }
        self.learn_committed(append.commit, comparison.last_equal_seq, cx);
        // With durability `local` a master may have acknowledged more than it has committed or sent, but never more
        // than it has written.
        let written = peers::newest_known_seq(self.master, cx);
        match not_far_ahead("acknowledged seq", append.acknowledged_seq.0, written, SEQ_AHEAD_MAX) {
            Err(number) if !mutant!(FarSeqBelieved) => {
                consensus::report_implausible(self.master, &number.to_string(), cx)
            }
            _ => local_file::learn_acknowledged(append.acknowledged_seq, cx),
        }
    }

    /// The announced position counts only as far as this node's file is verified to equal the master's.
    fn learn_committed(&mut self, commit: Tip, equal_up_to: Seq, cx: &mut Context) {
        let tip = cx.file.tip().seq;
        let has_chain = commit.seq <= tip && cx.file.shelf().has_tip(&commit).unwrap_or(false);
        // If the chain of the announced position is not in this file, only its seq is used: it says how much of the
        // verified part is committed. It must be plausible.
        let near = not_far_ahead("commit position", commit.seq.0, equal_up_to.0, SEQ_AHEAD_MAX);
        if !has_chain
            && let Err(number) = near
            && !mutant!(FarSeqBelieved)
        {
            return consensus::report_implausible(self.master, &number.to_string(), cx);
        }
        if commit.seq >= self.announced.seq {
            self.announced = commit;
        }
        let verified = if !mutant!(CommitBeyondProved) { equal_up_to } else { tip };
        cx.file.raise_committed_seq(if has_chain { commit.seq } else { verified.min(commit.seq) });
    }

    /// Reports this node's durable position to the master, after checking the promise again.
    pub fn acknowledge_durable_tip(&mut self, cx: &mut Context) {
        let is_durable =
            cx.voter.durable_promise() == cx.voter.promised() || mutant!(AckBeforePromise);
        let is_promised = (self.epoch == cx.voter.promised() && is_durable)
            || mutant!(PromiseNotRechecked)
            || mutant!(AppendBelowPromise);
        if !is_promised || !self.has_matched_append || voter::is_accused(cx) {
            return; // the master asks again soon
        }
        let is_recovered = self.check_recovery(cx);
        let reply = pb::AppendReply {
            epoch: self.epoch.0,
            number: self.last_append_number,
            matched: true,
            written: Some(wire::encode_tip(&cx.file.tip())),
            incoming: cx.file.encode_incoming_progress().map(Box::new),
            ..unmatched_append_reply(self.master_boot, &[], cx)
        };
        cx.send(self.master, Kind::AppendReply(reply));
        if is_recovered {
            let names = vec![RECOVERING.to_string()];
            cx.queue_task(DiskTaskPurpose::Recovered, DiskTask::Remove { names });
        }
    }

    /// Notifies the epoch's master, unasked, that this node can take appends now.
    pub fn send_hello_to_master(&mut self, cx: &mut Context) {
        let reply = unmatched_append_reply(self.master_boot, &cx.file.coarse_sample_tips(), cx);
        cx.send(self.master, Kind::AppendReply(pb::AppendReply { hello: true, ..reply }));
    }
}

fn may_accept_appends(cx: &Context) -> bool {
    (cx.voter.quarantine().is_none() || mutant!(SuspectTakes))
        && (!cx.file.is_cutting() || mutant!(AppendWhileCutting))
        && (!cx.voter.is_unproved() || mutant!(UnprovedTakes))
        && !voter::is_accused(cx)
}

/// Whether this node's file has `tip`. Also false if the file is damaged at that position: then this node sends the
/// master other positions.
fn file_has_readable_tip(tip: &Tip, cx: &mut Context) -> HandlerResult<bool> {
    match cx.file.shelf().has_tip(tip) {
        Ok(found) => Ok(found),
        Err(error) if local_file::record_damage_from_error(&error, cx) => Ok(false),
        Err(error) => refuse(error),
    }
}

/// Verifies and appends one transaction. `known_chain`: its chain after this node's tip, if already computed.
fn verify_and_append(
    append: &Append,
    bytes: Bytes,
    known_chain: Option<Chain>,
    cx: &mut Context,
) -> HandlerResult<Received> {
    let tip = cx.file.tip();
    let seq = shelf::parse(&bytes).map_err(|error| format!("append: {error}"))?.meta.seq;
    if seq <= tip.seq {
        // The transaction was sent twice, or belongs to another history. The chain shows which.
        let chain = Chain::from_slice(&bytes[bytes.len() - Chain::LEN..]).expect("parsed");
        let mine = cx.file.shelf().tip_at(seq)?;
        let is_same = mine.is_some_and(|tip| tip.chain == chain) || mutant!(ChainNotCompared);
        return Ok(if is_same { Received::Known(seq) } else { Received::Fork });
    }
    let tx = match known_chain {
        Some(chain) => shelf::verify_with_computed_chain(chain, &bytes),
        None => shelf::verify(&tip.chain, &bytes),
    };
    let tx = tx.map_err(|error| format!("append at seq {seq}: {error}"))?;
    cx.file.shelf().check_next(&tx).map_err(|why| format!("append: {why}"))?;
    let epoch = tx.meta.epoch;
    if epoch > append.epoch {
        let why =
            format!("append: seq {seq} is of epoch {epoch}, which is later than the append's");
        return refuse(why);
    }
    // An epoch start is tiny, and without it no master could serve reads.
    let is_epoch_start = matches!(tx.meta.kind, shelf::TransactionKind::EpochStart);
    if !is_epoch_start && !check_space_or_pause_appends(bytes.len() as u64, cx) {
        return Ok(Received::NoSpace);
    }
    cx.file.append_in_memory(&tx, bytes.clone());
    Ok(Received::New(bytes, seq))
}

fn concatenate_bytes(mut parts: Vec<Bytes>) -> Bytes {
    if parts.len() == 1 {
        return parts.remove(0);
    }
    work::count_copied_bytes(parts.iter().map(Bytes::len).sum());
    parts.concat().into()
}
