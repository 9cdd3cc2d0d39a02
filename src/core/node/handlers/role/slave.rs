//! The slave's part of replication: verifies, writes and acknowledges transactions.

use bytes::Bytes;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use crate::node::handlers::role::Role;
use crate::node::handlers::role::full_disks::take_space;
use crate::node::state::{
    BadMessage, Context, DiskTaskPurpose, Event, HandlerResult, TransactionPiece, bad, consensus,
    local_file, peers, voter,
};
use crate::plausible::{SEQ_AHEAD_MAX, within};
use crate::replication::wire;
use crate::storage::task::{DiskTask, RECOVERING, SHORT_APPEND_BYTES};
use crate::types::{BootId, Chain, Epoch, Generation, NodeId, Seq, Tip};
use crate::{shelf, work};

mod cut_back;

/// This node's state as a slave: the master that it follows, and how far its file matches the master's.
#[derive(Serialize, Deserialize)]
pub struct Slave {
    pub(super) epoch: Epoch,
    pub(super) master: NodeId,
    boot: BootId,
    /// An append of this epoch has matched this node's file.
    pub(super) matched: bool,
    /// Appends of this epoch have verified that this node's file equals the master's up to this transaction.
    proved: Seq,
    /// The committed position that the master has announced last. The status shows how far this node is behind it.
    pub(super) announced: Tip,
    /// The number of the append that was processed last. The greatest number is not used, since a wrong number far
    /// ahead would then be echoed in every answer.
    number: u64,
    /// The transaction after which wrong data arrived, and how often that has happened in a row.
    bad_after: Option<(Tip, u32)>,
}

/// If wrong data arrives this often, the network is not the cause, and this node reports it to the master.
const BAD_TIMES: u32 = 2;

struct ParsedAppend {
    epoch: Epoch,
    boot: BootId,
    generation: Generation,
    base_hash: Chain,
    prev: Tip,
    commit: Tip,
    acknowledged: Seq,
    transactions: Bytes,
    want_reply: bool,
    number: u64,
    piece: Option<TransactionPiece>,
}

fn checked(append: pb::Append) -> Result<ParsedAppend, wire::WireError> {
    Ok(ParsedAppend {
        epoch: Epoch(append.epoch),
        boot: BootId(append.boot),
        generation: Generation(append.generation),
        base_hash: wire::chain("base hash", &append.base_hash)?,
        prev: wire::tip("prev", append.prev.as_ref())?,
        commit: wire::tip("commit", append.commit.as_ref())?,
        acknowledged: Seq(append.acknowledged_seq),
        transactions: append.transactions,
        want_reply: append.want_reply,
        number: append.number,
        piece: append.piece.map(|piece| TransactionPiece::checked(*piece)).transpose()?,
    })
}

/// How a received transaction relates to this node's file: it extends the file, is in it already, or differs from it.
enum ReceivedTransactionKind {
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
    equal_up_to: Seq,
    /// They differ after it.
    is_forked: bool,
}

impl Comparison {
    fn equal_up_to(seq: Seq) -> Comparison {
        Comparison { equal_up_to: seq, is_forked: false }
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
        let append = checked(append).map_err(|error| format!("append: {error}"))?;
        if !voter::is_plausible_epoch(from, "epoch of an append", append.epoch, cx)
            || !takes_appends(cx)
        {
            return Ok(());
        }
        if append.epoch < cx.voter.promised() && !mutant!(AppendBelowPromise) {
            return self.on_stale_append(from, append, cx);
        }
        if append.epoch > cx.voter.promised() {
            self.promise(append.epoch, cx);
        }
        self.slave_of_sender(from, &append, cx)?
            .map_or(Ok(()), |slave| slave.on_append(&append, cx))
    }

    /// Handles an append of an epoch that has ended. A piece of a long transaction is still useful.
    fn on_stale_append(
        &mut self,
        from: NodeId,
        append: ParsedAppend,
        cx: &mut Context,
    ) -> HandlerResult {
        if let Some(piece) = &append.piece {
            let key = piece.key(append.generation, append.base_hash, append.prev);
            cx.file.take_late_piece(&key, piece)?;
            // If the sender is master again in the present epoch, it asks what this node has anyway, and needs no
            // answer to this append.
            if matches!(self, Role::Slave(slave) if slave.follows(from, append.boot)) {
                return Ok(());
            }
        }
        // The answer tells the former master the present epoch. It acknowledges nothing.
        refuse_append(from, &append, cx);
        Ok(())
    }

    /// This node as a slave, if the append comes from its master. The first append of an epoch determines that master.
    fn slave_of_sender(
        &mut self,
        from: NodeId,
        append: &ParsedAppend,
        cx: &mut Context,
    ) -> HandlerResult<Option<&mut Slave>> {
        match &*self {
            // Raft has elected this node in this epoch. So no other node can be its master.
            Role::Master(master) if master.epoch == append.epoch => {
                return bad(format!("EpochUnique: two masters in {}", append.epoch));
            }
            Role::Master(_) => {}
            Role::Slave(slave) if slave.epoch == append.epoch => {}
            _ => self.follow(append.epoch, from, append.boot, cx),
        }
        Ok(self.slave().filter(|slave| slave.follows(from, append.boot)))
    }

    pub fn follow(&mut self, epoch: Epoch, master: NodeId, boot: BootId, cx: &mut Context) {
        *self = Role::Slave(Slave {
            epoch,
            master,
            boot,
            matched: false,
            proved: Seq(0),
            announced: Tip::default(),
            number: 0,
            bad_after: None,
        });
        cx.heartbeat_soon();
    }

    /// Ends the recovery: all that this node may have acknowledged is back and durable, so the node counts again.
    pub fn on_recovered(&mut self, cx: &mut Context) {
        if cx.voter.recovering().is_some() {
            slog::info!(cx.log, "recovered: this node votes and acknowledges again"; "seq" => cx.file.durable().seq.0);
        }
        cx.voter.end_recovery();
        // The marker is written at once, since only it shows at the next start whether data is missing from the file.
        local_file::note_synced_at_once(cx);
        cx.heartbeat_soon();
        if let Some(slave) = self.slave() {
            slave.acknowledge(cx);
        }
        self.report_to_leader(cx);
    }
}

impl Slave {
    /// Whether this node's file, which ends at `tip`, is verified to be a prefix of the master's file.
    pub fn is_prefix(&self, tip: Seq) -> bool {
        self.matched && (self.proved >= tip || mutant!(ForkMatches))
    }

    fn follows(&self, master: NodeId, boot: BootId) -> bool {
        self.master == master && self.boot == boot
    }

    fn on_append(&mut self, append: &ParsedAppend, cx: &mut Context) -> HandlerResult {
        if (append.generation, append.base_hash) != (cx.file.generation(), cx.file.base_hash()) {
            refuse_append(self.master, append, cx);
            return Ok(());
        }
        if cx.file.awaits_space() {
            return self.take_position(append, cx);
        }
        let tip = cx.file.tip();
        if mutant!(CommitBeforeMatch) {
            cx.file.commit_to(append.commit.seq.min(tip.seq));
        }
        let has_prev = append.prev == tip
            || (append.prev.seq < tip.seq && is_readable_in_file(&append.prev, cx)?)
            || (append.prev.seq <= tip.seq && mutant!(ChainNotCompared));
        if !has_prev {
            refuse_append(self.master, append, cx);
            return Ok(());
        }
        self.number = append.number;
        match &append.piece {
            Some(piece) => self.take_piece(append, piece, cx),
            None => self.append_transactions(append, cx),
        }
    }

    fn append_transactions(&mut self, append: &ParsedAppend, cx: &mut Context) -> HandlerResult {
        let old_tip = cx.file.tip();
        let mut appended = Vec::new();
        let mut comparison = Comparison::equal_up_to(append.prev.seq);
        let mut outcome = Ok(());
        for tx in shelf::split_transactions(&append.transactions) {
            let received = tx
                .map_err(|error| BadMessage::from(format!("append: {error}")))
                .and_then(|tx| take_one(append, append.transactions.slice_ref(tx), None, cx));
            match received {
                Ok(ReceivedTransactionKind::New(bytes, seq)) => {
                    appended.push(bytes);
                    comparison.equal_up_to = seq;
                }
                Ok(ReceivedTransactionKind::Known(seq)) => comparison.equal_up_to = seq,
                Ok(ReceivedTransactionKind::NoSpace) => break,
                Ok(ReceivedTransactionKind::Fork) => {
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
        self.count_corrupt_appends(&outcome, append, cx);
        // Appended transactions are in the file, even if something after them in the message was wrong.
        self.learn_positions(append, comparison, old_tip.seq, cx);
        if !appended.is_empty() {
            local_file::write_appended(old_tip.offset, join(appended), cx);
        } else if append.want_reply && outcome.is_ok() && !comparison.is_forked {
            self.acknowledge(cx);
        }
        cx.emit(Event::Committed);
        outcome
    }

    fn take_piece(
        &mut self,
        append: &ParsedAppend,
        piece: &TransactionPiece,
        cx: &mut Context,
    ) -> HandlerResult {
        let tip = cx.file.tip();
        let key = piece.key(append.generation, append.base_hash, append.prev);
        let mut outcome = Ok(());
        if append.prev == tip {
            // The probe of a new master also names its epoch start as a piece.
            let long_bytes = key.bytes().filter(|bytes| *bytes > SHORT_APPEND_BYTES as u64);
            if let Some(bytes) = long_bytes
                && !take_space(bytes, cx)
            {
                return self.take_position(append, cx);
            }
            let incoming = cx.file.incoming_mut();
            outcome = incoming.take(&key, piece.offset, &piece.data).map_err(BadMessage::from);
        } else if !cx.file.shelf().find(&key.end)? {
            refuse_append(self.master, append, cx);
            let fork = Comparison { equal_up_to: append.prev.seq, is_forked: true };
            self.learn_positions(append, fork, tip.seq, cx);
            cx.emit(Event::Committed);
            return Ok(());
        }
        let assembled = cx.file.incoming_mut().take_whole(&key);
        if let Some((bytes, chain)) = assembled
            && append.prev == tip
        {
            let appended = append_assembled(append, &key.end, bytes, chain, cx);
            self.count_corrupt_appends(&appended, append, cx);
            outcome = appended.and(outcome);
        }
        let has_whole = append.prev.seq < tip.seq || cx.file.tip().seq > tip.seq;
        let equal_seq = if has_whole || mutant!(PieceProvesWhole) { key.end.seq } else { tip.seq };
        self.learn_positions(append, Comparison::equal_up_to(equal_seq), tip.seq, cx);
        // Acknowledge even if the transaction was wrong: the master must learn that this node has kept none of it.
        self.acknowledge(cx);
        cx.emit(Event::Committed);
        outcome
    }

    /// Takes only the committed position from an append, while there is no space for transactions. The answer repeats
    /// the number of an earlier append, so the master does not resume its stream.
    fn take_position(&mut self, append: &ParsedAppend, cx: &mut Context) -> HandlerResult {
        let tip = cx.file.tip().seq;
        if append.prev.seq <= tip && is_readable_in_file(&append.prev, cx)? {
            self.learn_positions(append, Comparison::equal_up_to(append.prev.seq), tip, cx);
            cx.emit(Event::Committed);
        }
        if append.commit.seq > cx.file.committed() && !cx.file.is_left_behind() {
            let has_commit = append.commit.seq <= tip && is_readable_in_file(&append.commit, cx)?;
            if !has_commit {
                cx.file.note_left_behind();
                cx.heartbeat_soon();
            }
        }
        if append.want_reply {
            self.acknowledge(cx);
        }
        Ok(())
    }

    /// If the same transaction is wrong twice, this node reports it to the master, whose disk may return other bytes
    /// than were written.
    fn count_corrupt_appends(
        &mut self,
        outcome: &HandlerResult,
        append: &ParsedAppend,
        cx: &mut Context,
    ) {
        if outcome.is_ok() {
            self.bad_after = None;
            return;
        }
        let tip = cx.file.tip();
        let times = self.bad_after.filter(|(at, _)| *at == tip).map_or(0, |(_, times)| times) + 1;
        self.bad_after = Some((tip, times));
        if times >= BAD_TIMES {
            let mut reply = append_reply(self.boot, &cx.file.coarse_points(), cx);
            reply.number = append.number;
            reply.bad_after = Some(Box::new(wire::put_tip(&tip)));
            cx.send(self.master, Kind::AppendReply(reply));
        }
    }

    /// Takes the verified, the committed and the acknowledged position from an append. `old_tip`: the end of this
    /// node's file before the append.
    fn learn_positions(
        &mut self,
        append: &ParsedAppend,
        comparison: Comparison,
        old_tip: Seq,
        cx: &mut Context,
    ) {
        let was_prefix = self.is_prefix(old_tip);
        self.matched |= !comparison.is_forked || mutant!(ForkMatches);
        self.proved = self.proved.max(comparison.equal_up_to);
        if self.is_prefix(cx.file.tip().seq) != was_prefix {
            cx.heartbeat_soon();
        }
        self.learn_committed(append.commit, comparison.equal_up_to, cx);
        // With durability `local` a master may have acknowledged more than it has committed or sent, but never more
        // than it has written.
        let written = peers::newest_known_seq(self.master, cx);
        match within("acknowledged seq", append.acknowledged.0, written, SEQ_AHEAD_MAX) {
            Err(number) if !mutant!(FarSeqBelieved) => {
                consensus::report_implausible(self.master, &number.to_string(), cx)
            }
            _ => local_file::learn_acknowledged(append.acknowledged, cx),
        }
    }

    /// The announced position counts only as far as this node's file is verified to equal the master's.
    fn learn_committed(&mut self, commit: Tip, equal_up_to: Seq, cx: &mut Context) {
        let tip = cx.file.tip().seq;
        let has_chain = commit.seq <= tip && cx.file.shelf().find(&commit).unwrap_or(false);
        // If the chain of the announced position is not in this file, only its seq is used: it says how much of the
        // verified part is committed. It must be plausible.
        if !has_chain
            && let Err(number) =
                within("commit position", commit.seq.0, equal_up_to.0, SEQ_AHEAD_MAX)
            && !mutant!(FarSeqBelieved)
        {
            return consensus::report_implausible(self.master, &number.to_string(), cx);
        }
        if commit.seq >= self.announced.seq {
            self.announced = commit;
        }
        let verified = if !mutant!(CommitBeyondProved) { equal_up_to } else { tip };
        cx.file.commit_to(if has_chain { commit.seq } else { verified.min(commit.seq) });
    }

    /// Reports this node's durable position to the master, after checking the promise again.
    pub fn acknowledge(&mut self, cx: &mut Context) {
        let is_durable =
            cx.voter.promise_durable() == cx.voter.promised() || mutant!(AckBeforePromise);
        let is_promised = (self.epoch == cx.voter.promised() && is_durable)
            || mutant!(PromiseNotRechecked)
            || mutant!(AppendBelowPromise);
        if !is_promised || !self.matched || voter::is_accused(cx) {
            return; // the master asks again soon
        }
        let is_recovered = self.check_recovery(cx);
        let reply = pb::AppendReply {
            epoch: self.epoch.0,
            number: self.number,
            matched: true,
            written: Some(wire::put_tip(&cx.file.tip())),
            incoming: cx.file.incoming_told().map(Box::new),
            ..append_reply(self.boot, &[], cx)
        };
        cx.send(self.master, Kind::AppendReply(reply));
        if is_recovered {
            let names = vec![RECOVERING.to_string()];
            cx.disk(DiskTaskPurpose::Recovered, DiskTask::Remove { names });
        }
    }

    /// Returns whether this node has regained everything that it may have acknowledged before it lost data, and notes
    /// if only a later epoch can prove that.
    ///
    /// The committed position that an open master announces covers everything that was committed before its epoch.
    /// What this file has received since the loss came from masters of the same or later epochs, and each of them had
    /// everything that this node had acknowledged. So a file that is long enough has all of that, even if its end must
    /// still be cut off (model: damaged tail).
    fn check_recovery(&self, cx: &mut Context) -> bool {
        let durable = cx.file.durable();
        let has_announced = self.announced.epoch == self.epoch && durable.seq >= self.announced.seq;
        let mut is_recovered = false;
        let mut awaits_epoch = false;
        if let Some(loss) = cx.voter.recovering()
            && !voter::is_remembered_beyond(self.epoch, durable.seq, cx)
        {
            let has =
                |tip: &Tip| tip.seq <= durable.seq && cx.file.shelf().find(tip).unwrap_or(false);
            is_recovered =
                loss.is_made_good(self.epoch, cx.file.generation(), durable, has_announced, has);
            awaits_epoch = has_announced && !is_recovered;
        }
        if cx.voter.note_awaits_epoch(awaits_epoch.then_some(self.epoch)) {
            cx.heartbeat_soon();
        }
        is_recovered
    }

    /// Notifies the epoch's master, unasked, that this node can take appends now.
    pub fn hello_master(&mut self, cx: &mut Context) {
        let reply = append_reply(self.boot, &cx.file.coarse_points(), cx);
        cx.send(self.master, Kind::AppendReply(pb::AppendReply { hello: true, ..reply }));
    }
}

fn takes_appends(cx: &Context) -> bool {
    (cx.voter.quarantined().is_none() || mutant!(SuspectTakes))
        && (!cx.file.cutting() || mutant!(AppendWhileCutting))
        && (!cx.voter.is_unproved() || mutant!(UnprovedTakes))
        && !voter::is_accused(cx)
}

/// Whether this node's file has `tip`. Also false if the file is damaged at that position: then this node sends the
/// master other positions.
fn is_readable_in_file(tip: &Tip, cx: &mut Context) -> HandlerResult<bool> {
    match cx.file.shelf().find(tip) {
        Ok(found) => Ok(found),
        Err(error) if local_file::doubted(&error, cx) => Ok(false),
        Err(error) => bad(error),
    }
}

/// Verifies and appends one transaction. `known_chain`: its chain after this node's tip, if already computed.
fn take_one(
    append: &ParsedAppend,
    bytes: Bytes,
    known_chain: Option<Chain>,
    cx: &mut Context,
) -> HandlerResult<ReceivedTransactionKind> {
    let tip = cx.file.tip();
    let seq = shelf::parse(&bytes).map_err(|error| format!("append: {error}"))?.meta.seq;
    if seq <= tip.seq {
        // The transaction was sent twice, or belongs to another history. The chain shows which.
        let chain = Chain::from_slice(&bytes[bytes.len() - Chain::LEN..]).expect("parsed");
        let mine = cx.file.shelf().tip_at(seq)?;
        let is_same = mine.is_some_and(|tip| tip.chain == chain) || mutant!(ChainNotCompared);
        return Ok(if is_same {
            ReceivedTransactionKind::Known(seq)
        } else {
            ReceivedTransactionKind::Fork
        });
    }
    let tx = match known_chain {
        Some(chain) => shelf::verify_made(chain, &bytes),
        None => shelf::verify(&tip.chain, &bytes),
    };
    let tx = tx.map_err(|error| format!("append at seq {seq}: {error}"))?;
    cx.file.shelf().check_next(&tx).map_err(|why| format!("append: {why}"))?;
    if tx.meta.epoch > append.epoch {
        return bad(format!(
            "append: seq {seq} is of epoch {}, which is later than the append's",
            tx.meta.epoch
        ));
    }
    // An epoch start is tiny, and without it no master could serve reads.
    let is_epoch_start = matches!(tx.meta.kind, shelf::TransactionKind::EpochStart);
    if !is_epoch_start && !take_space(bytes.len() as u64, cx) {
        return Ok(ReceivedTransactionKind::NoSpace);
    }
    cx.file.extend(&tx, bytes.clone());
    Ok(ReceivedTransactionKind::New(bytes, seq))
}

/// Verifies and writes a transaction that has arrived in pieces. After an error the master sends all of it again.
fn append_assembled(
    append: &ParsedAppend,
    end: &Tip,
    bytes: Bytes,
    chain: Chain,
    cx: &mut Context,
) -> HandlerResult {
    let offset = cx.file.tip().offset;
    // A valid chain is not enough: the assembled transaction must end with the chain that the master announced.
    let received = if bytes.ends_with(&end.chain.0) {
        take_one(append, bytes, Some(chain), cx)?
    } else {
        ReceivedTransactionKind::Fork
    };
    match received {
        ReceivedTransactionKind::New(bytes, _) => local_file::write_appended(offset, bytes, cx),
        ReceivedTransactionKind::NoSpace => {}
        _ => return bad(format!("the received pieces are not {end}")),
    }
    Ok(())
}

fn refuse_append(to: NodeId, append: &ParsedAppend, cx: &mut Context) {
    let reply = append_reply(append.boot, &cx.file.coarse_points(), cx);
    cx.send(to, Kind::AppendReply(pb::AppendReply { number: append.number, ..reply }));
}

/// An answer that acknowledges nothing. The master looks for the common point among `points`.
fn append_reply(boot: BootId, points: &[Tip], cx: &Context) -> pb::AppendReply {
    pb::AppendReply {
        epoch: cx.voter.promised().0,
        boot: boot.0,
        generation: cx.file.generation().0,
        base_hash: wire::put_chain(cx.file.base_hash()),
        durable: Some(wire::put_tip(&cx.file.durable())),
        recovering: cx.voter.recovering().is_some(),
        points: wire::put_tips(points),
        ..Default::default()
    }
}

fn join(mut parts: Vec<Bytes>) -> Bytes {
    if parts.len() == 1 {
        return parts.remove(0);
    }
    work::copied(parts.iter().map(Bytes::len).sum());
    parts.concat().into()
}
