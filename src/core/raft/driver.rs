//! Drives raft-rs's `RawNode`, and decides when its output may be used.
//!
//! raft-rs returns *readies*: entries and votes to store, messages to send, entries to apply. The driver uses its
//! asynchronous mode: it takes each ready at once, puts it into `MemLog`, and confirms it later, when it is durable. So
//! ticks, heartbeats and answers continue while a disk is slow. Only one record is written at a time; readies that come
//! in the meantime are merged into the next record, which is also the group commit.
//!
//! * A leader's messages are sent at once if its term is stored. Its own copy counts only after `persisted`. raft-rs
//!   assumes that the election has stored the term, but the only voter wins without sending a message. After a crash
//!   it would lead the same term again, with other entries. (Model: `sole_voter`.)
//! * Pre-votes and answers to heartbeats promise nothing, and are sent at once. If those waited for a slow disk, the
//!   leader would find no majority in time, and resign.
//! * All other messages wait until the record of their ready and all earlier ones are durable. A ready that changes
//!   only the commit index needs no record for its messages: they are sent at once if no earlier ready is waiting.
//! * Committed entries are returned when raft-rs considers them committed and they are durable here, and a leader's
//!   snapshot when it is durable here. The caller applies them before it does anything else.
//! * The commit index is written as well, but nothing waits for it. It is in the same record as the entries that it
//!   came with, so a restarted node knows which earlier entries were committed when an entry arrived. A record with
//!   nothing else in it would delay the next one by its syncs, so the caller can let it wait for that one
//!   (`let_commit_wait`).
//!
//! **Members.** Changes of the members are ordinary commands. When the caller has applied one, it tells the driver who
//! counts from then on (`set_members`). So nodes count by the members of what they have applied. This is safe because
//! sets of voters that follow each other differ by one, because a change is proposed only when the leader has applied
//! its whole log, and because a node does not campaign before it has applied all that it knows to be committed. (Model:
//! `raft_voters` in cluster-tests, which also shows why the commit index must be in the record of the entries that it
//! came with.)

use std::cmp::Reverse;
use std::mem;

use bytes::Bytes;
use packmaster_proto::control::{RaftMessage, RaftRecord};
use raft::eraftpb::{
    ConfChange, ConfChangeType, ConfState, Message, MessageType, Snapshot, SnapshotMetadata,
};
use raft::{
    Config, GetEntriesContext, RawNode, ReadOnlyOption, Ready, SnapshotStatus, StateRole, Storage,
};
use slog::{Logger, o};

use super::convert;
use super::log::OpenedLogContent;
use super::mem::MemLog;
use crate::plausible::{ImplausibleNumber, PeerClaimKind};
use crate::types::NodeId;

mod checks;
mod recorded;

/// Limit for the entries in one message, in bytes.
const MESSAGE_SIZE_MAX: u64 = 1 << 20;
/// Limit for append messages that one follower has not answered.
const MESSAGES_IN_FLIGHT_MAX: usize = 64;
/// Limit for uncommitted entries, in bytes. Further commands are refused.
const UNCOMMITTED_SIZE_MAX: u64 = 16 << 20;
/// Limit for one command, in bytes.
const COMMAND_SIZE_MAX: usize = 1 << 20;
/// The type of a leader's heartbeat in a `RaftMessage`.
pub const HEARTBEAT_MESSAGE_TYPE: u32 = MessageType::MsgHeartbeat as u32;
const HEARTBEAT_TICKS: usize = 1;

/// Why Raft did not take a command or a message, or could not start.
#[derive(Debug, thiserror::Error)]
pub enum DriverError {
    #[error("propose: this node is not the Raft leader; that is {}", leader_text(.leader))]
    NotLeader { leader: Option<NodeId> },
    #[error("another decision is under way")]
    Busy,
    #[error("propose: a command of {0} bytes is too large")]
    TooLarge(usize),
    #[error("propose: dropped, leadership is being transferred or too much is uncommitted")]
    Dropped,
    /// The message was not applied and changed nothing. The sender is faulty or not a member.
    #[error("refused a Raft message from node {from}: {why}")]
    Refused { from: u64, why: String },
    /// The message was ignored, since a number in it is implausible (see `plausible`).
    #[error("ignored an implausible Raft message from node {from}: {implausible_number}")]
    Disbelieved { from: u64, implausible_number: ImplausibleNumber },
    /// The message was ignored, since a single message does not prove its claim. If the claim is confirmed, the caller
    /// passes the message to `step_claimed`.
    #[error("ignored a Raft message from node {from} until its claim is confirmed: {number}")]
    Claimed { from: u64, number: ImplausibleNumber, claim: PeerClaimKind },
    /// The message was ignored. Committed entries never change, so the other nodes have lost theirs; this node has not.
    #[error(
        "Raft message from node {from}: {why}. Committed entries cannot change, so that node, or those that elected \
         it, have lost their Raft log"
    )]
    Contradicts { from: u64, why: String },
    #[error("start Raft: {0}")]
    Start(String),
}

fn leader_text(leader: &Option<NodeId>) -> String {
    leader.map_or("unknown".into(), |leader| format!("node {leader}"))
}

/// What the caller must do, in this order: apply `snapshot_to_restore`, apply `committed_commands`, persist, send.
#[derive(Debug, Default, PartialEq)]
pub struct RaftOutput {
    /// May be sent at once, in this order.
    pub messages: Vec<RaftMessage>,
    /// The caller makes this record durable and then calls `Driver::persisted` with the number. Never an empty record,
    /// and never two at a time.
    pub record_to_persist: Option<(u64, RaftRecord)>,
    /// A snapshot that replaces everything applied so far. It is durable here.
    pub snapshot_to_restore: Option<Bytes>,
    /// Index and data of committed commands, in order. They are durable here. Indexes may have gaps, for raft-rs's own
    /// entries.
    pub committed_commands: Vec<(u64, Bytes)>,
}

impl RaftOutput {
    pub fn is_empty(&self) -> bool {
        *self == RaftOutput::default()
    }
}

/// A record into which readies were merged, and what waits for it.
#[derive(Default)]
struct PersistBatch {
    record: RaftRecord,
    /// The record contains more than a new commit index, so messages must wait for it.
    must_sync_before_sending: bool,
    /// Number of the last ready in the record; 0: none.
    last_ready_number: u64,
    /// Index of the leader's snapshot in the record; 0: none.
    leader_snapshot_index: u64,
    /// Messages that are sent when the record is durable.
    held_messages: Vec<Message>,
}

impl PersistBatch {
    fn is_empty(&self) -> bool {
        let RaftRecord { hard_state, entries, snapshot } = &self.record;
        hard_state.is_none() && entries.is_empty() && snapshot.is_none()
    }

    /// Whether it has nothing to store but a new commit index.
    fn has_only_commit_index(&self) -> bool {
        !self.must_sync_before_sending && self.record.snapshot.is_none()
    }
}

/// This node's part in Raft: raft-rs with its log in memory, and the records that are not durable yet.
pub struct Driver {
    id: u64,
    /// The voters and the learners, as of the last applied entry.
    members: ConfState,
    /// The greatest id that was ever given to a member, as far as this node knows.
    greatest_member_id: NodeId,
    raw_node: RawNode<MemLog>,
    /// The next record, which is not being written yet.
    next_batch: PersistBatch,
    /// The record that is being written, with its number.
    batch_being_written: Option<(u64, PersistBatch)>,
    /// Number of the last record that `poll` returned.
    last_record_number: u64,
    applied_index: u64,
    /// The term on the disk.
    stored_term: u64,
    /// Output that was produced outside `poll`.
    out: RaftOutput,
    /// A new commit index gets no record of its own.
    defers_commit_index_write: bool,
}

impl Driver {
    /// Starts from a recovered log. `founders` are the first members, which are the same on every node; they count
    /// until the log says otherwise. A node starts an election after `election_ticks` ticks without a leader: at least
    /// 2, and different on each node, so that elections do not collide without randomness. The first `poll` returns the
    /// recovered snapshot as `snapshot_to_restore`, and the entries after it that are known to be committed.
    pub fn new(
        id: NodeId,
        founders: &[NodeId],
        recovered: OpenedLogContent,
        election_ticks: usize,
        logger: &Logger,
    ) -> Result<Driver, DriverError> {
        let OpenedLogContent { hard_state, entries, snapshot, .. } = recovered;
        let members = match &snapshot {
            None => convert::conf_state(founders, &[]),
            Some(snapshot) => {
                let members = snapshot.conf_state.as_ref().and_then(convert::non_joint_conf_state);
                members
                    .ok_or_else(|| DriverError::Start("the log's snapshot has no members".into()))?
            }
        };
        let applied_index = snapshot.as_ref().map_or(0, |snapshot| snapshot.index);
        let snapshot_to_restore = snapshot.as_ref().map(|snapshot| snapshot.data.clone());
        let log = MemLog::new(
            convert::hard_state_to_raft(&hard_state),
            members.clone(),
            snapshot.as_ref().map_or_default(convert::snapshot_to_raft),
            entries.iter().map(convert::entry_to_raft).collect(),
        );
        let config = raft_config(id.0, applied_index, election_ticks);
        let node = RawNode::new(&config, log, &logger.new(o!("module" => "raft")));
        let node = node.map_err(|error| DriverError::Start(error.to_string()))?;
        Ok(Driver {
            id: id.0,
            greatest_member_id: greatest_member_id(&members),
            members,
            raw_node: node,
            next_batch: PersistBatch::default(),
            batch_being_written: None,
            last_record_number: 0,
            applied_index,
            stored_term: hard_state.term,
            out: RaftOutput { snapshot_to_restore, ..Default::default() },
            defers_commit_index_write: false,
        })
    }

    /// Sets the members that Raft uses from now on. To be called when the command that has changed them is applied, and
    /// not before. A leader that is no longer a voter becomes a follower.
    pub(crate) fn set_members(
        &mut self,
        voters: &[NodeId],
        learners: &[NodeId],
        last_member: NodeId,
    ) {
        self.greatest_member_id = last_member;
        let members = convert::conf_state(voters, learners);
        let before = std::mem::replace(&mut self.members, members);
        let now = &self.members;
        let stays = |id: &u64| now.voters.contains(id) || now.learners.contains(id);
        let add = now.voters.iter().filter(|id| !before.voters.contains(id));
        let learn = now.learners.iter().filter(|id| !before.learners.contains(id));
        let remove = before.voters.iter().chain(&before.learners).filter(|id| !stays(id));
        let changes = add
            .map(|id| (*id, ConfChangeType::AddNode))
            .chain(learn.map(|id| (*id, ConfChangeType::AddLearnerNode)))
            .chain(remove.map(|id| (*id, ConfChangeType::RemoveNode)));
        for (node_id, change_type) in changes.collect::<Vec<_>>() {
            let change = ConfChange { node_id, change_type, ..Default::default() };
            let applied = self.raw_node.apply_conf_change(&change);
            applied.expect("one member, and at least one voter stays");
        }
        if self.is_leader() && !self.members.voters.contains(&self.id) {
            self.raw_node.raft.become_follower(self.raw_node.raft.term, 0);
        }
        if self.members.voters.len() == 1 {
            // Any answer to its pre-vote would now make it leader, without the check in `may_campaign`.
            self.withdraw_candidacy();
        }
    }

    /// Whether this node is a voter in Raft.
    pub fn is_voter(&self) -> bool {
        self.members.voters.contains(&self.id)
    }

    /// Tells Raft that one tick has passed.
    pub fn tick(&mut self) {
        if self.is_leader() || self.may_campaign() {
            self.raw_node.tick();
        }
    }

    /// Like `tick`, but a leader sends heartbeats only once in `every_ticks`.
    pub(crate) fn tick_with_fewer_heartbeats(&mut self, every_ticks: usize) {
        let earlier = self.raw_node.raft.msgs.len();
        self.tick();
        let raft = &mut self.raw_node.raft;
        if !raft.election_elapsed.is_multiple_of(every_ticks) {
            let mut new = raft.msgs.split_off(earlier);
            new.retain(|message| message.get_msg_type() != MessageType::MsgHeartbeat);
            raft.msgs.append(&mut new);
        }
    }

    /// A node must apply everything that it knows to be committed before it campaigns: it may be a change of the
    /// voters. See also `installing`.
    ///
    /// raft-rs also asserts that a new leader has stored all its entries. A request for votes leaves only after that,
    /// but the only voter wins at once.
    fn may_campaign(&self) -> bool {
        let log = &self.raw_node.raft.raft_log;
        let could_lead = self.members.voters.len() > 1 || log.persisted == log.last_index();
        !self.installing() && log.committed <= self.applied_index && could_lead
    }

    /// Whether a leader's snapshot is in memory but not durable yet. raft-rs would panic if an election started now,
    /// because it would look for entries that the snapshot has replaced.
    pub(crate) fn installing(&self) -> bool {
        self.unstored_batches().any(|batch| batch.leader_snapshot_index != 0)
    }

    /// The record that is being written, if there is one, and the next one.
    fn unstored_batches(&self) -> impl Iterator<Item = &PersistBatch> {
        self.batch_being_written.iter().map(|(_, batch)| batch).chain([&self.next_batch])
    }

    /// Takes a message from a peer. The caller has verified the sender.
    pub fn step(&mut self, message: &RaftMessage) -> Result<(), DriverError> {
        self.check_and_step_message(message, false)
    }

    /// Takes a message that was refused as `Claimed`, after its claim was confirmed.
    pub(crate) fn step_claimed(&mut self, message: &RaftMessage) -> Result<(), DriverError> {
        self.check_and_step_message(message, true)
    }

    fn check_and_step_message(
        &mut self,
        message: &RaftMessage,
        claimed: bool,
    ) -> Result<(), DriverError> {
        let from = message.from;
        let refused = |why| DriverError::Refused { from, why };
        if message.to != self.id {
            let why =
                format!("it is addressed to node {}, but this is node {}", message.to, self.id);
            return Err(refused(why));
        }
        // This node may be behind, and a newer member may be the leader. A node that waits for its first state knows
        // only the members in its configuration, which may lack the leader whatever its id is.
        let is_member = self.members.voters.contains(&from)
            || self.members.learners.contains(&from)
            || from > self.greatest_member_id.0
            || (claimed && self.last_index() == 0);
        if from == self.id || !is_member {
            return Err(refused("it is not one of the other members".to_owned()));
        }
        self.check_numbers_plausible(message, claimed)?;
        let message = convert::message_to_raft(message);
        let message = message.map_err(|why| refused(why.to_string()))?;
        self.check_wont_panic_raft(&message)?;
        if message.msg_type == MessageType::MsgTimeoutNow && !self.may_campaign() {
            return Ok(());
        }
        self.raw_node.step(message).map_err(|error| refused(error.to_string()))
    }

    /// Whether the message asks for a vote, or tells this node to start an election.
    pub(crate) fn is_about_votes(message: &RaftMessage) -> bool {
        asks_for_vote(message) || message.msg_type == MessageType::MsgTimeoutNow as u32
    }

    /// Appends a command to the log. It is committed only when `poll` returns it.
    pub fn propose(&mut self, command: Vec<u8>) -> Result<(), DriverError> {
        if !self.is_leader() {
            return Err(DriverError::NotLeader { leader: self.leader() });
        }
        if command.len() > COMMAND_SIZE_MAX {
            return Err(DriverError::TooLarge(command.len()));
        }
        if self.has_just_won() {
            // raft-rs sends a follower nothing more until it has answered the term's first append. That append has not
            // been sent yet, so it is dropped here, and raft-rs builds it again with this command in it.
            let raft = &mut self.raw_node.raft;
            raft.msgs.retain(|message| message.msg_type != MessageType::MsgAppend);
            raft.mut_prs().iter_mut().for_each(|(_, follower)| follower.resume());
        }
        self.raw_node.propose(Vec::new(), command).map_err(|_| DriverError::Dropped)
    }

    /// Whether this node has become leader since the last `poll`, and has proposed nothing. A command that is proposed
    /// now shares the message and the record of the empty entry that begins the term.
    pub(crate) fn has_just_won(&self) -> bool {
        let unwritten = self.raw_node.raft.raft_log.unstable_entries();
        self.is_leader() && unwritten.last().is_some_and(|entry| entry.data.is_empty())
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.raw_node.raft.state == StateRole::Leader
    }

    /// The leader that this node follows, which can be itself.
    pub fn leader(&self) -> Option<NodeId> {
        Some(NodeId(self.raw_node.raft.leader_id)).filter(|leader| leader.0 != 0)
    }

    pub(crate) fn term(&self) -> u64 {
        self.raw_node.raft.term
    }

    /// Whether a restart would remember the present term. Until then, a leader must tell nobody of it.
    pub(crate) fn is_term_stored(&self) -> bool {
        self.stored_term == self.term()
    }

    /// Whether this node has never voted nor stored an entry, as far as its log knows.
    pub fn is_blank(&self) -> bool {
        self.term() == 0 && self.last_index() == 0
    }

    /// Index of the last entry that `poll` has returned.
    pub fn applied(&self) -> u64 {
        self.applied_index
    }

    pub(crate) fn last_index(&self) -> u64 {
        self.raw_node.raft.raft_log.last_index()
    }

    /// Whether this node is leader and has applied its whole log. If it is the only voter, no decision is missing then.
    pub fn is_up_to_date(&self) -> bool {
        self.is_leader() && self.applied_index == self.last_index()
    }

    /// The term of the last applied entry. A command that was proposed in an earlier term and has not been applied by
    /// now never will be.
    pub(crate) fn applied_term(&self) -> u64 {
        self.raw_node.raft.raft_log.term(self.applied_index).unwrap_or(0)
    }

    /// Called when the leader is known to be dead, so that this node stops refusing votes on the ground that it has a
    /// leader. Does nothing on the leader.
    pub(crate) fn forget_leader(&mut self) {
        if !self.is_leader() && self.leader().is_some() {
            self.raw_node.raft.become_follower(self.raw_node.raft.term, 0);
        }
    }

    /// Starts an election now, with pre-votes first. Does nothing on the leader, on a node that is not a voter, or
    /// while committed entries are not applied.
    pub fn campaign(&mut self) {
        if self.may_campaign() && self.raw_node.raft.promotable() {
            // `campaign` fails only if raft-rs rejects a message, which cannot happen for this local request.
            let _ = self.raw_node.campaign();
        }
    }

    /// Whether the message is the pre-vote of a candidate that should win over this node: it has a newer log, or an
    /// equal one and a lower id.
    pub(crate) fn is_from_better_candidate(&self, message: &RaftMessage) -> bool {
        let log = &self.raw_node.raft.raft_log;
        let theirs = (message.log_term, message.index, Reverse(message.from));
        message.msg_type == MessageType::MsgRequestPreVote as u32
            && message.term > self.term()
            && theirs > (log.last_term(), log.last_index(), Reverse(self.id))
    }

    /// Stops asking for pre-votes.
    pub(crate) fn withdraw_candidacy(&mut self) {
        if self.raw_node.raft.state == StateRole::PreCandidate {
            self.raw_node.raft.become_follower(self.raw_node.raft.term, 0);
        }
    }

    /// The commands in the log that `poll` has not returned yet.
    pub(crate) fn unapplied_commands(&self) -> Vec<Bytes> {
        let log = &self.raw_node.raft.raft_log;
        let entries = log.entries(self.applied_index + 1, None, GetEntriesContext::empty(false));
        entries.unwrap_or_default().into_iter().map(|entry| entry.data).collect()
    }

    /// Hands the leadership over. Does nothing if this node is not the leader. Proposals are dropped until the transfer
    /// has succeeded or failed.
    pub(crate) fn transfer_leader(&mut self, to: NodeId) {
        if self.is_leader() {
            self.raw_node.transfer_leader(to.0);
        }
    }

    /// Tells Raft that the last messages to `node` have probably not arrived.
    pub(crate) fn report_unreachable(&mut self, node: NodeId) {
        self.raw_node.report_unreachable(node.0);
    }

    /// While `waits` is true, a new commit index is written only together with a vote, an entry or a snapshot.
    pub(crate) fn let_commit_wait(&mut self, waits: bool) {
        self.defers_commit_index_write = waits;
    }

    /// Whether there is something to store that `poll` has not returned yet.
    pub(crate) fn has_unwritten(&self) -> bool {
        !self.next_batch.is_empty()
    }

    /// Whether the commit index on the disk may be lower than what was applied.
    pub(crate) fn is_commit_unstored(&self) -> bool {
        self.unstored_batches().any(|batch| batch.record.hard_state.is_some())
    }

    /// Returns everything that may be done now. Empty if there is nothing new.
    pub fn poll(&mut self) -> RaftOutput {
        while self.raw_node.has_ready() {
            self.process_next_ready();
        }
        // Whether the commit index waits may depend on the commands that the caller is about to apply.
        let waits = self.defers_commit_index_write || !self.out.committed_commands.is_empty();
        let is_due = self.has_unwritten() && !(waits && self.next_batch.has_only_commit_index());
        if self.batch_being_written.is_none() && is_due {
            let batch = mem::take(&mut self.next_batch);
            self.last_record_number += 1;
            self.out.record_to_persist = Some((self.last_record_number, batch.record.clone()));
            self.batch_being_written = Some((self.last_record_number, batch));
        }
        mem::take(&mut self.out)
    }

    /// Notes that the record with this number is durable.
    pub fn persisted(&mut self, number: u64) {
        let Some((expected, batch)) = self.batch_being_written.take() else {
            panic!("record {number} is durable, but none is at the disk");
        };
        assert_eq!(number, expected, "one record at a time");
        if let Some(hard_state) = &batch.record.hard_state {
            self.stored_term = hard_state.term;
        }
        let PersistBatch { last_ready_number, leader_snapshot_index, held_messages, .. } = batch;
        self.on_readies_durable(last_ready_number, leader_snapshot_index, held_messages);
        if !self.next_batch.must_sync_before_sending && self.next_batch.last_ready_number != 0 {
            // Readies that came in the meantime and need no record of their own.
            let ready = mem::take(&mut self.next_batch.last_ready_number);
            let held = mem::take(&mut self.next_batch.held_messages);
            self.on_readies_durable(ready, 0, held);
        }
    }

    /// Stores a snapshot of everything applied up to an index, and drops the entries up to there. Does nothing if there
    /// is a newer one. The snapshot becomes durable with the next record.
    pub(crate) fn compact(&mut self, index: u64, snapshot: Vec<u8>) {
        assert!(index <= self.applied_index, "compact to {index}, applied {}", self.applied_index);
        let log = self.raw_node.store();
        if index <= log.snapshot_index() {
            return;
        }
        let term = log.term(index).expect("applied, and after the last snapshot");
        let snapshot = self.build_snapshot(index, term, snapshot);
        self.next_batch.record.snapshot = Some(convert::snapshot_from_raft(&snapshot));
        self.next_batch.record.entries.retain(|entry| entry.index > index);
        self.raw_node.mut_store().compact(snapshot);
    }

    fn build_snapshot(&self, index: u64, term: u64, data: Vec<u8>) -> Snapshot {
        let conf_state = Some(self.members.clone()).into();
        let metadata = SnapshotMetadata { conf_state, index, term, ..Default::default() };
        Snapshot { data: data.into(), metadata: Some(metadata).into(), ..Default::default() }
    }

    /// A message with everything applied so far, for a member that has lost its log. `data`: the state at `applied`.
    pub(crate) fn snapshot_for(&self, to: NodeId, data: Vec<u8>) -> RaftMessage {
        let snapshot = self.build_snapshot(self.applied_index, self.applied_term(), data);
        let message = Message {
            msg_type: MessageType::MsgSnapshot,
            from: self.id,
            to: to.0,
            term: self.term(),
            snapshot: Some(snapshot).into(),
            ..Default::default()
        };
        convert::message_from_raft(&message)
    }

    fn process_next_ready(&mut self) {
        let mut ready = self.raw_node.ready();
        let number = ready.number();
        let mut messages = ready.take_messages();
        let mut held = ready.take_persisted_messages();
        if !self.is_term_stored() && !mutant!(LeadsBeforeTermStored) {
            held.append(&mut messages);
        }
        messages.extend(held.extract_if(.., |message| may_send_before_durable(message)));
        let committed = ready.take_committed_entries();
        self.add_ready_to_log_and_batch(&ready);
        self.raw_node.advance_append_async(ready);

        self.queue_messages_for_sending(messages);
        self.next_batch.held_messages.extend(held);
        self.next_batch.last_ready_number = number;
        for entry in committed {
            self.applied_index = entry.index;
            if !entry.data.is_empty() {
                self.out.committed_commands.push((entry.index, entry.data));
            }
        }
        self.raw_node.advance_apply_to(self.applied_index);

        let free = self.unstored_batches().all(|batch| !batch.must_sync_before_sending);
        if free || mutant!(RaftSendsEarly) {
            let held = mem::take(&mut self.next_batch.held_messages);
            self.next_batch.last_ready_number = 0;
            self.on_readies_durable(number, 0, held);
        }
    }

    /// Puts what a ready wants to store into memory and into the next record.
    fn add_ready_to_log_and_batch(&mut self, ready: &Ready) {
        let PersistBatch { record, must_sync_before_sending, leader_snapshot_index, .. } =
            &mut self.next_batch;
        *must_sync_before_sending |= ready.must_sync();
        if !ready.snapshot().is_empty() {
            let snapshot = ready.snapshot();
            record.entries.clear();
            record.snapshot = Some(convert::snapshot_from_raft(snapshot));
            *leader_snapshot_index = snapshot.get_metadata().index;
            self.raw_node.mut_store().install_snapshot(snapshot.clone());
        }
        if let Some(first) = ready.entries().first() {
            record.entries.retain(|entry| entry.index < first.index);
            record.entries.extend(ready.entries().iter().map(convert::entry_from_raft));
            self.raw_node.mut_store().append(ready.entries());
        }
        if let Some(hard_state) = ready.hs() {
            record.hard_state = Some(convert::hard_state_from_raft(hard_state));
        }
    }

    /// Notes that all readies up to this number are durable, and releases what has waited for them.
    fn on_readies_durable(&mut self, ready: u64, installed: u64, held: Vec<Message>) {
        if ready != 0 {
            self.raw_node.on_persist_ready(ready);
        }
        if installed != 0 {
            let log = self.raw_node.store();
            // If a newer snapshot arrived in the meantime, that one will be returned instead.
            if log.snapshot_index() == installed {
                let snapshot = log.snapshot(0, 0).expect("just looked at");
                let data = snapshot.data;
                let members = snapshot.metadata.unwrap().conf_state;
                // The snapshot includes these commands.
                self.out.committed_commands.clear();
                self.out.snapshot_to_restore = Some(data);
                self.members = members.unwrap();
                self.applied_index = installed;
                self.raw_node.advance_apply_to(installed);
            }
        }
        self.queue_messages_for_sending(held);
    }

    fn queue_messages_for_sending(&mut self, messages: Vec<Message>) {
        for message in messages {
            if message.msg_type == MessageType::MsgSnapshot {
                // Without this call raft-rs sends nothing further to that node. If the snapshot is lost, the answer to
                // the next message shows it.
                self.raw_node.report_snapshot(message.to, SnapshotStatus::Finish);
            }
            self.out.messages.push(convert::message_from_raft(&message));
        }
    }
}

fn may_send_before_durable(message: &Message) -> bool {
    use MessageType::{MsgHeartbeatResponse, MsgRequestPreVote, MsgRequestPreVoteResponse};
    matches!(message.msg_type, MsgHeartbeatResponse | MsgRequestPreVote | MsgRequestPreVoteResponse)
        && !mutant!(HeartbeatAwaitsDisk)
}

/// Whether the sender wants to become leader.
pub fn asks_for_vote(message: &RaftMessage) -> bool {
    let kinds = [MessageType::MsgRequestVote, MessageType::MsgRequestPreVote];
    kinds.iter().any(|kind| *kind as u32 == message.msg_type)
}

pub(crate) fn is_heartbeat_or_its_answer(message: &RaftMessage) -> bool {
    let kinds = [MessageType::MsgHeartbeat, MessageType::MsgHeartbeatResponse];
    kinds.iter().any(|kind| *kind as u32 == message.msg_type)
}

fn greatest_member_id(members: &ConfState) -> NodeId {
    NodeId(members.voters.iter().chain(&members.learners).copied().max().unwrap_or(0))
}

fn raft_config(id: u64, applied: u64, election_ticks: usize) -> Config {
    Config {
        id,
        applied,
        election_tick: election_ticks,
        heartbeat_tick: HEARTBEAT_TICKS,
        // Leaves only one possible value. raft-rs would otherwise draw one from the thread's random generator.
        min_election_tick: election_ticks,
        max_election_tick: election_ticks + 1,
        max_size_per_msg: MESSAGE_SIZE_MAX,
        max_inflight_msgs: MESSAGES_IN_FLIGHT_MAX,
        max_uncommitted_size: UNCOMMITTED_SIZE_MAX,
        check_quorum: true,
        pre_vote: true,
        read_only_option: ReadOnlyOption::Safe,
        ..Default::default()
    }
}

#[cfg(test)]
mod tests;
