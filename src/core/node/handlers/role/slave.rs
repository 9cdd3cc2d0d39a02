//! The slave's part of replication: verifies, writes and acknowledges transactions.

use bytes::Bytes;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use crate::node::handlers::role::Role;
use crate::node::handlers::role::full_disks::take_space;
use crate::node::state::{
    BadMessage, Context, DiskTaskPurpose, Event, HandlerResult, TransactionPiece, bad, consensus,
    local_file, voter,
};
use crate::plausible::{SEQ_AHEAD_MAX, within};
use crate::replication::wire;
use crate::storage::loss::LossBound;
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

/// An append, after the check of its format.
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

impl Slave {
    /// Whether this node's file, which ends at `tip`, is verified to be a prefix of the master's file.
    pub fn is_prefix(&self, tip: Seq) -> bool {
        self.matched && (self.proved >= tip || mutant!(ForkMatches))
    }
}

/// Takes the acknowledged position from an append, if it is plausible. With durability `local` a master may have
/// acknowledged more than it has committed or sent, but never more than it has written.
fn learn_announced(from: NodeId, announced: Seq, cx: &mut Context) {
    let written = cx.peers.health().beat(from).map_or(0, |beat| beat.written_seq);
    let known = written.max(cx.file.tip().seq.0);
    let far = within("acknowledged seq", announced.0, known, SEQ_AHEAD_MAX);
    if let Err(number) = far
        && !mutant!(FarSeqBelieved)
    {
        return consensus::report_implausible(from, &number.to_string(), cx);
    }
    local_file::learn_acknowledged(announced, cx);
}

/// Verifies and appends one transaction of an append. `made`: its chain after this node's tip, if already computed.
fn take_one(
    append: &ParsedAppend,
    bytes: Bytes,
    made: Option<Chain>,
    cx: &mut Context,
) -> HandlerResult<ReceivedTransactionKind> {
    let tip = cx.file.tip();
    let seq = shelf::parse(&bytes).map_err(|error| format!("append: {error}"))?.meta.seq;
    if seq <= tip.seq {
        // The transaction was sent twice, or belongs to another history. The chain shows which.
        let chain = Chain::from_slice(&bytes[bytes.len() - Chain::LEN..]).expect("parsed");
        let mine = cx.file.shelf().tip_at(seq)?;
        let blind = mutant!(ChainNotCompared);
        return Ok(if blind || mine.is_some_and(|tip| tip.chain == chain) {
            ReceivedTransactionKind::Known(seq)
        } else {
            ReceivedTransactionKind::Fork
        });
    }
    let tx = match made {
        Some(made) => shelf::verify_made(made, &bytes),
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

/// Whether this node may take any append at present.
fn takes_appends(cx: &Context) -> bool {
    (cx.voter.quarantined().is_none() || mutant!(SuspectTakes))
        && (!cx.file.cutting() || mutant!(AppendWhileCutting))
        && (!cx.voter.is_unproved() || mutant!(UnprovedTakes))
        && !voter::is_accused(cx)
}

fn is_in_file(tip: &Tip, cx: &Context) -> HandlerResult<bool> {
    Ok(cx.file.shelf().find(tip)?)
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

impl Role {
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
            let boot = append.boot;
            if matches!(&*self, Role::Slave(slave) if (slave.master, slave.boot) == (from, boot)) {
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
        Ok(self.slave().filter(|slave| slave.master == from && slave.boot == append.boot))
    }

    /// Makes this node a slave of the process `boot` of `master`.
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
}

impl Slave {
    /// Counts appends with wrong data. If the same transaction is wrong twice, this node reports it to the master,
    /// whose disk may return other bytes than were written.
    fn note_bad(&mut self, from: NodeId, is_bad: bool, append: &ParsedAppend, cx: &mut Context) {
        let tip = cx.file.tip();
        let boot = append.boot;
        if !is_bad {
            self.bad_after = None;
            return;
        }
        let times = self.bad_after.filter(|(at, _)| *at == tip).map_or(0, |(_, times)| times) + 1;
        self.bad_after = Some((tip, times));
        if times >= BAD_TIMES {
            let points = cx.file.coarse_points();
            let mut reply = append_reply(boot, false, points, cx);
            reply.number = append.number;
            reply.bad_after = Some(Box::new(wire::put_tip(&tip)));
            cx.send(from, Kind::AppendReply(reply));
        }
    }

    /// Takes the committed position from an append, which counts only once this node's file is verified to be a prefix
    /// of the master's. `proved`: this append has verified that the files are equal up to this transaction. `forks`:
    /// they differ after it. `before`: the end of this node's file before the append.
    fn matched(
        &mut self,
        from: NodeId,
        commit: Tip,
        proved: Seq,
        forks: bool,
        before: Seq,
        cx: &mut Context,
    ) {
        let tip = cx.file.tip().seq;
        let by_chain = commit.seq <= tip && cx.file.shelf().find(&commit).unwrap_or(false);
        let was_prefix = self.is_prefix(before);
        self.matched |= !forks || mutant!(ForkMatches);
        self.proved = self.proved.max(proved);
        if self.is_prefix(tip) != was_prefix {
            cx.heartbeat_soon();
        }
        // If the chain of the announced position is not in this file, only its seq is used: it says how much of the
        // verified part is committed. It must be plausible.
        let far = within("commit position", commit.seq.0, proved.0, SEQ_AHEAD_MAX);
        if let Err(number) = far
            && !by_chain
            && !mutant!(FarSeqBelieved)
        {
            return consensus::report_implausible(from, &number.to_string(), cx);
        }
        if commit.seq >= self.announced.seq {
            self.announced = commit;
        }
        let proved = if mutant!(CommitBeyondProved) { tip } else { proved };
        let known = if by_chain { commit.seq } else { proved.min(commit.seq) };
        cx.file.commit_to(known);
    }

    /// Reports this node's durable position to the master, after checking the promise again.
    pub fn acknowledge(&mut self, cx: &mut Context) {
        let durable =
            cx.voter.promise_durable() == cx.voter.promised() || mutant!(AckBeforePromise);
        let promised = (self.epoch == cx.voter.promised() && durable)
            || mutant!(PromiseNotRechecked)
            || mutant!(AppendBelowPromise);
        if !promised || !self.matched || voter::is_accused(cx) {
            return; // the master asks again soon
        }
        // Finds out whether this node has regained everything that it may have acknowledged before it lost data. The
        // committed position that an open master announces covers everything that was committed before its epoch. What
        // this file has received since the loss came from masters of the same or later epochs, and each of them had
        // everything that this node had acknowledged. So a file that is long enough has all of that, even if its end
        // must still be cut off (model: damaged tail).
        let all_back =
            self.announced.epoch == self.epoch && cx.file.durable().seq >= self.announced.seq;
        let epoch = self.epoch;
        let generation = cx.file.generation();
        let durable = cx.file.durable();
        let known = !voter::is_remembered_beyond(epoch, durable.seq, cx);
        let has = |tip: &Tip| tip.seq <= durable.seq && cx.file.shelf().find(tip).unwrap_or(false);
        let is_good =
            |loss: LossBound| loss.is_made_good(epoch, generation, durable, all_back, has);
        let recovered = known && cx.voter.recovering().is_some_and(is_good);
        let awaits_epoch = known && all_back && cx.voter.recovering().is_some() && !recovered;
        if cx.voter.note_awaits_epoch(awaits_epoch.then_some(epoch)) {
            cx.heartbeat_soon();
        }
        let reply = pb::AppendReply {
            epoch: epoch.0,
            number: self.number,
            ..append_reply(self.boot, true, Vec::new(), cx)
        };
        cx.send(self.master, Kind::AppendReply(reply));
        if recovered {
            let names = vec![RECOVERING.to_string()];
            cx.disk(DiskTaskPurpose::Recovered, DiskTask::Remove { names });
        }
    }

    /// Notifies the epoch's master, unasked, that this node can take appends now.
    pub fn hello_master(&mut self, cx: &mut Context) {
        let points = cx.file.coarse_points();
        let mut reply = append_reply(self.boot, false, points, cx);
        reply.hello = true;
        cx.send(self.master, Kind::AppendReply(reply));
    }
}

fn refuse_append(to: NodeId, append: &ParsedAppend, cx: &mut Context) {
    let points = cx.file.coarse_points();
    let mut reply = append_reply(append.boot, false, points, cx);
    reply.number = append.number;
    cx.send(to, Kind::AppendReply(reply));
}

/// An answer with the positions of this node's file. Its `number` is 0.
fn append_reply(boot: BootId, matched: bool, points: Vec<Tip>, cx: &Context) -> pb::AppendReply {
    pb::AppendReply {
        number: 0,
        incoming: cx.file.incoming_told().filter(|_| matched).map(Box::new),
        epoch: cx.voter.promised().0,
        boot: boot.0,
        generation: cx.file.generation().0,
        base_hash: wire::put_chain(cx.file.base_hash()),
        durable: Some(wire::put_tip(&cx.file.durable())),
        matched,
        hello: false,
        recovering: cx.voter.recovering().is_some(),
        written: matched.then(|| wire::put_tip(&cx.file.tip())),
        points: wire::put_tips(&points),
        bad_after: None,
    }
}

impl Role {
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

    /// A master sends transactions. If its epoch is newer than the promised one, this node promises it first.
    pub fn on_append(
        &mut self,
        from: NodeId,
        append: pb::Append,
        cx: &mut Context,
    ) -> HandlerResult {
        let append = checked(append).map_err(|error| format!("append: {error}"))?;
        if !voter::is_plausible_epoch(from, "epoch of an append", append.epoch, cx) {
            return Ok(());
        }
        if !takes_appends(cx) {
            return Ok(());
        }
        if append.epoch < cx.voter.promised() && !mutant!(AppendBelowPromise) {
            return self.on_stale_append(from, append, cx);
        }
        if append.epoch > cx.voter.promised() {
            self.promise(append.epoch, cx);
        }
        match self.slave_of_sender(from, &append, cx)? {
            Some(slave) => slave.on_append(from, append, cx),
            None => Ok(()),
        }
    }
}

impl Slave {
    fn on_append(&mut self, from: NodeId, append: ParsedAppend, cx: &mut Context) -> HandlerResult {
        if (append.generation, append.base_hash) != (cx.file.generation(), cx.file.base_hash()) {
            refuse_append(from, &append, cx);
            return Ok(());
        }
        if cx.file.awaits_space() {
            return self.take_position(from, &append, cx);
        }
        self.take(from, append, cx)
    }
}

impl Slave {
    /// Takes only the committed position from an append, while there is no space for transactions. The answer repeats
    /// the number of an earlier append, so the master does not resume its stream.
    fn take_position(
        &mut self,
        from: NodeId,
        append: &ParsedAppend,
        cx: &mut Context,
    ) -> HandlerResult {
        let tip = cx.file.tip().seq;
        if append.prev.seq <= tip && is_readable_in_file(&append.prev, cx)? {
            self.matched(from, append.commit, append.prev.seq, false, tip, cx);
            learn_announced(from, append.acknowledged, cx);
            cx.emit(Event::Committed);
        }
        if append.commit.seq > cx.file.committed() && !cx.file.is_left_behind() {
            let has_it = append.commit.seq <= tip && is_readable_in_file(&append.commit, cx)?;
            if !has_it {
                cx.file.note_left_behind();
                cx.heartbeat_soon();
            }
        }
        if append.want_reply {
            self.acknowledge(cx);
        }
        Ok(())
    }

    fn take(&mut self, from: NodeId, append: ParsedAppend, cx: &mut Context) -> HandlerResult {
        let tip = cx.file.tip();
        if mutant!(CommitBeforeMatch) {
            cx.file.commit_to(append.commit.seq.min(tip.seq));
        }
        let blind = mutant!(ChainNotCompared) && append.prev.seq <= tip.seq;
        let fits = blind
            || append.prev == tip
            || (append.prev.seq < tip.seq && is_readable_in_file(&append.prev, cx)?);
        if !fits {
            refuse_append(from, &append, cx);
            return Ok(());
        }
        self.number = append.number;
        if let Some(piece) = &append.piece {
            return self.take_piece(from, &append, piece, cx);
        }
        let offset = tip.offset;
        let mut taken = Vec::new();
        let mut proved = append.prev.seq;
        let mut forks = false;
        let mut outcome = Ok(());
        for tx in shelf::split_transactions(&append.transactions) {
            let took = tx
                .map_err(|error| BadMessage::from(format!("append: {error}")))
                .and_then(|tx| take_one(&append, append.transactions.slice_ref(tx), None, cx));
            match took {
                Ok(ReceivedTransactionKind::New(bytes, seq)) => {
                    taken.push(bytes);
                    proved = seq;
                }
                Ok(ReceivedTransactionKind::Known(seq)) => proved = seq,
                Ok(ReceivedTransactionKind::NoSpace) => break,
                Ok(ReceivedTransactionKind::Fork) => {
                    refuse_append(from, &append, cx);
                    forks = true;
                    break;
                }
                Err(why) => {
                    outcome = Err(why);
                    break;
                }
            }
        }
        self.note_bad(from, outcome.is_err(), &append, cx);
        // Transactions that were taken are in the file, even if something after them in the message was wrong.
        self.matched(from, append.commit, proved, forks, tip.seq, cx);
        learn_announced(from, append.acknowledged, cx);
        if !taken.is_empty() {
            local_file::write_appended(offset, join(taken), cx);
        } else if append.want_reply && outcome.is_ok() && !forks {
            self.acknowledge(cx);
        }
        cx.emit(Event::Committed);
        outcome
    }

    fn take_piece(
        &mut self,
        from: NodeId,
        append: &ParsedAppend,
        piece: &TransactionPiece,
        cx: &mut Context,
    ) -> HandlerResult {
        let tip = cx.file.tip();
        let key = piece.key(append.generation, append.base_hash, append.prev);
        let mut outcome = Ok(());
        // The probe of a new master also names its epoch start as a piece.
        let bytes = key.bytes().filter(|bytes| *bytes > SHORT_APPEND_BYTES as u64);
        if append.prev == tip && bytes.is_some_and(|bytes| !take_space(bytes, cx)) {
            return self.take_position(from, append, cx);
        }
        if append.prev == tip {
            outcome = cx
                .file
                .incoming_mut()
                .take(&key, piece.offset, &piece.data)
                .map_err(BadMessage::from);
        } else if !is_in_file(&key.end, cx)? {
            refuse_append(from, append, cx);
            self.matched(from, append.commit, append.prev.seq, true, tip.seq, cx);
            learn_announced(from, append.acknowledged, cx);
            cx.emit(Event::Committed);
            return Ok(());
        }
        let known = append.prev.seq < tip.seq;
        let whole = cx.file.incoming_mut().take_whole(&key).filter(|_| append.prev == tip);
        if let Some((bytes, chain)) = whole {
            let mut is_bad = true;
            // A valid chain is not enough: the assembled transaction must end with the chain that the master announced.
            let took = if bytes.ends_with(&key.end.chain.0) {
                take_one(append, bytes, Some(chain), cx)
            } else {
                Ok(ReceivedTransactionKind::Fork)
            };
            match took {
                Ok(ReceivedTransactionKind::New(bytes, _)) => {
                    is_bad = false;
                    local_file::write_appended(tip.offset, bytes, cx);
                }
                Ok(ReceivedTransactionKind::NoSpace) => is_bad = false,
                // The master sends the whole transaction again.
                Ok(_) => outcome = bad(format!("the received pieces are not {}", key.end)),
                Err(why) => outcome = Err(why),
            }
            self.note_bad(from, is_bad, append, cx);
        }
        let taken = known || cx.file.tip().seq > tip.seq || mutant!(PieceProvesWhole);
        let proved = if taken { key.end.seq } else { tip.seq };
        self.matched(from, append.commit, proved, false, tip.seq, cx);
        learn_announced(from, append.acknowledged, cx);
        // Acknowledge even if the transaction was wrong: the master must learn that this node has kept none of it.
        self.acknowledge(cx);
        cx.emit(Event::Committed);
        outcome
    }
}

/// How a received transaction relates to this node's file: it extends the file, is in it already, or differs from it.
enum ReceivedTransactionKind {
    New(Bytes, Seq),
    Known(Seq),
    Fork,
    /// It would extend the file, but does not fit on the disk.
    NoSpace,
}

fn join(mut parts: Vec<Bytes>) -> Bytes {
    match parts.len() {
        1 => parts.pop().expect("one"),
        _ => {
            work::copied(parts.iter().map(Bytes::len).sum());
            parts.concat().into()
        }
    }
}
