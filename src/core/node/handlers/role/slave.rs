//! The rule for appends: which ones a slave takes, what it concludes from them, and when it acknowledges.
//!
//! 1. An append must come from the master of the promised epoch, and continue a position in this node's file
//!    (`admit_append`). Otherwise it is a `Refusal`.
//! 2. Each transaction is verified before it is appended (`verify_and_append`).
//! 3. The master's committed position counts only as far as both files are known to be equal (`learn_committed`).
//! 4. Only durable data is acknowledged, and only while the epoch is still the promised one
//!    (`acknowledge_durable_tip`).
//!
//! An append never shortens the file. If the histories differ, the master finds the common point (`cut_back`).

use bytes::Bytes;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use self::full_disk::check_space_or_pause_appends;
use self::messages::{
    Append, AppendError, CorruptAppends, parse_append, refuse_append, unmatched_append_reply,
};
use crate::milestones::{self, Milestone};
use crate::node::handlers::role::Role;
use crate::node::state::{
    Act, Context, Event, HandlerResult, consensus, local_file, peers, refuse, voter,
};
use crate::plausible::{SEQ_AHEAD_MAX, not_far_ahead};
use crate::replication::wire;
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
    epoch: Epoch,
    master: NodeId,
    master_boot: BootId,
    /// An append of this epoch has matched this node's file.
    has_matched_append: bool,
    /// Appends of this epoch have verified that this node's file equals the master's up to this transaction.
    verified_seq: Seq,
    /// The committed position that the master has announced last. The status shows how far this node is behind it.
    announced: Tip,
    /// The number of the append that was processed last. The greatest number is not used, since a wrong number far
    /// ahead would then be echoed in every answer.
    last_append_number: u64,
    corrupt_appends: CorruptAppends,
}

/// Why this node takes no transactions from an append.
enum Refusal {
    /// The epoch is far ahead of all that this node knows.
    ImplausibleEpoch,
    /// This node cannot trust its promise, or is cutting its file back.
    NotReady,
    /// This node has promised a later epoch.
    EndedEpoch,
    /// The sender is not the process that this node follows.
    OtherMaster,
    /// The master has another generation or base.
    OtherFile,
    DiskFull,
    /// The position that the append continues is not in this node's file.
    PrevMissing,
    Failed(AppendError),
}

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
    /// A master sends transactions, or a piece of one.
    pub fn on_append(
        &mut self,
        from: NodeId,
        append: pb::Append,
        cx: &mut Context,
    ) -> HandlerResult {
        let append = parse_append(append)?;
        let slave = match self.admit_append(from, &append, cx) {
            Ok(slave) => slave,
            Err(refusal) => return self.on_refusal(refusal, from, &append, cx),
        };
        slave.last_append_number = append.append_number;
        let old_tip = cx.file.tip().seq;
        match &append.piece {
            Some(piece) => slave.receive_transaction_piece(&append, piece, cx)?,
            None => slave.append_transactions(&append, cx)?,
        }
        Slave::report_authors(append, old_tip, cx);
        Ok(())
    }

    /// Returns this node as the sender's slave, if it may take the append. A newer epoch is promised first, and the
    /// first append of an epoch determines its master.
    fn admit_append(
        &mut self,
        from: NodeId,
        append: &Append,
        cx: &mut Context,
    ) -> Result<&mut Slave, Refusal> {
        if !voter::check_epoch_plausible(from, "epoch of an append", append.epoch, cx) {
            return Err(Refusal::ImplausibleEpoch);
        }
        if !may_accept_appends(cx) {
            return Err(Refusal::NotReady);
        }
        // The election of the promised epoch relies on the position that this node has reported.
        if append.epoch < cx.voter.promised() && !mutant!(AppendBelowPromise) {
            return Err(Refusal::EndedEpoch);
        }
        if append.epoch > cx.voter.promised() {
            self.promise_epoch(append.epoch, cx);
        }
        match &*self {
            // Raft has elected this node in this epoch. So no other node can be its master.
            Role::Master(master) if master.epoch() == append.epoch => {
                return Err(Refusal::Failed(AppendError::TwoMasters(append.epoch)));
            }
            Role::Master(_) => {}
            Role::Slave(slave) if slave.epoch == append.epoch => {}
            _ => self.become_slave_of(append.epoch, from, append.master_boot, cx),
        }
        let slave = self.as_slave_of(from, append.master_boot).ok_or(Refusal::OtherMaster)?;
        check_continues_file(append, cx)?;
        Ok(slave)
    }

    fn on_refusal(
        &mut self,
        refusal: Refusal,
        from: NodeId,
        append: &Append,
        cx: &mut Context,
    ) -> HandlerResult {
        match refusal {
            Refusal::ImplausibleEpoch | Refusal::NotReady | Refusal::OtherMaster => {}
            Refusal::EndedEpoch => match &append.piece {
                Some(piece) => self.on_piece_of_ended_epoch(from, append, piece, cx)?,
                None => refuse_append(from, append, cx),
            },
            Refusal::OtherFile | Refusal::PrevMissing => refuse_append(from, append, cx),
            Refusal::DiskFull => {
                if let Role::Slave(slave) = self {
                    slave.learn_commit_while_full(append, cx)?;
                }
            }
            Refusal::Failed(error) => return refuse(error),
        }
        Ok(())
    }

    fn as_slave_of(&mut self, master: NodeId, boot: BootId) -> Option<&mut Slave> {
        self.as_slave_mut().filter(|slave| slave.master == master && slave.master_boot == boot)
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
            corrupt_appends: CorruptAppends::default(),
        });
        cx.request_heartbeat();
    }
}

impl Slave {
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    pub fn master(&self) -> NodeId {
        self.master
    }

    pub fn announced(&self) -> Tip {
        self.announced
    }

    /// Whether this node's file, which ends at `tip`, is verified to be a prefix of the master's file.
    pub fn is_verified_prefix(&self, tip: Seq) -> bool {
        self.has_matched_append && (self.verified_seq >= tip || mutant!(ForkMatches))
    }

    fn append_transactions(
        &mut self,
        append: &Append,
        cx: &mut Context,
    ) -> Result<(), AppendError> {
        let old_tip = cx.file.tip();
        let mut appended = Vec::new();
        let mut comparison = Comparison::equal_up_to(append.prev.seq);
        let mut outcome = Ok(());
        for tx in shelf::split_transactions(&append.transactions) {
            let bytes = tx.map(|tx| append.transactions.slice_ref(tx)).map_err(AppendError::from);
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
        self.corrupt_appends.count_and_report(&outcome, self.master, append, cx);
        let announced_epoch = self.announced.epoch;
        // Appended transactions are in the file, even if something after them in the message was wrong.
        self.learn_positions(append, comparison, old_tip.seq, cx);
        // A recovery waits for the epoch's first announcement. In an idle cluster, no later append would follow it.
        let may_end_recovery =
            self.announced.epoch != announced_epoch && cx.voter.unrecovered_loss().is_some();
        let should_reply =
            append.want_reply || (may_end_recovery && !mutant!(RecoveryAwaitsAppend));
        if !appended.is_empty() {
            local_file::write_appended(old_tip.offset, concatenate_bytes(appended), cx);
        } else if should_reply && outcome.is_ok() && !comparison.is_forked {
            self.acknowledge_durable_tip(cx);
        }
        cx.emit(Event::Committed);
        outcome
    }

    /// Tells the shell who has made the transactions that this append has added after `old_tip`.
    fn report_authors(append: Append, old_tip: Seq, cx: &Context) {
        let seqs = (append.prev.seq.0 + 1..=cx.file.tip().seq.0).map(Seq);
        for (seq, author) in seqs.zip(append.authors).filter(|(seq, _)| *seq > old_tip) {
            if let Ok(Some(meta)) = cx.file.shelf().meta_at(seq) {
                milestones::record_milestone(Milestone::Authored(meta.commit_id, author));
            }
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
        if !is_promised || !self.has_matched_append || !voter::may(Act::Acknowledge, cx) {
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
            voter::remove_record_of_loss(cx);
        }
    }

    /// Notifies the epoch's master, unasked, that this node can take appends now.
    pub fn send_hello_to_master(&mut self, cx: &mut Context) {
        let reply = unmatched_append_reply(self.master_boot, &cx.file.coarse_sample_tips(), cx);
        cx.send(self.master, Kind::AppendReply(pb::AppendReply { hello: true, ..reply }));
    }
}

fn may_accept_appends(cx: &Context) -> bool {
    voter::may(Act::TakeAppend, cx) && (!cx.file.is_cutting() || mutant!(AppendWhileCutting))
}

/// Checks that this node's file can be continued where the append begins. An equal chain at that position shows that
/// both files are equal up to it.
fn check_continues_file(append: &Append, cx: &mut Context) -> Result<(), Refusal> {
    if (append.generation, append.base_hash) != (cx.file.generation(), cx.file.base_hash()) {
        return Err(Refusal::OtherFile);
    }
    cx.file.set_committed_file_bytes(append.commit.offset);
    if cx.file.is_waiting_for_space() {
        return Err(Refusal::DiskFull);
    }
    let tip = cx.file.tip();
    if mutant!(CommitBeforeMatch) {
        cx.file.raise_committed_seq(append.commit.seq.min(tip.seq));
    }
    let prev = &append.prev;
    let has_prev = *prev == tip
        || (prev.seq < tip.seq && file_has_readable_tip(prev, cx).map_err(Refusal::Failed)?)
        || (prev.seq <= tip.seq && mutant!(ChainNotCompared));
    if has_prev { Ok(()) } else { Err(Refusal::PrevMissing) }
}

/// Whether this node's file has `tip`. Also false if the file is damaged at that position: then this node sends the
/// master other positions.
fn file_has_readable_tip(tip: &Tip, cx: &mut Context) -> Result<bool, AppendError> {
    match cx.file.shelf().has_tip(tip) {
        Ok(found) => Ok(found),
        Err(error) if local_file::record_damage_from_error(&error, cx) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Verifies and appends one transaction. `known_chain`: its chain after this node's tip, if already computed.
fn verify_and_append(
    append: &Append,
    bytes: Bytes,
    known_chain: Option<Chain>,
    cx: &mut Context,
) -> Result<Received, AppendError> {
    let tip = cx.file.tip();
    let seq = shelf::parse(&bytes)?.meta.seq;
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
    let tx = tx.map_err(|error| AppendError::Unverified { seq, error })?;
    cx.file.shelf().check_next(&tx)?;
    let epoch = tx.meta.epoch;
    if epoch > append.epoch {
        return Err(AppendError::LaterEpoch { seq, epoch });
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
