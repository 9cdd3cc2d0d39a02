//! The master's part of replication: opens the epoch, streams transactions to the slaves, counts their
//! acknowledgements, and commits.

pub mod missed;
mod stream;
#[cfg(test)]
mod testing;
mod voters;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use crate::control::State;
use crate::delays::RetryTimer;
use crate::durus::{
    FileOidBounds, ForwardedCommit, MasterAnswer, OidPool, RootCreationArbiter, SessionHost,
    TurnQueue, TurnWaitMeter,
};
use crate::node::handlers::role::open::full_disks::CommitsWithoutSpace;
use crate::node::handlers::role::open::handover::HandoverCommitHold;
use crate::node::handlers::role::open::large_commits::LargeCommit;
use crate::node::handlers::role::open::register::OidHolderRegistration;
use crate::node::handlers::role::open::{OidRequest, RequestKey};
use crate::node::state::{Context, Event, HandlerResult, consensus, local_file, members, refuse};
use crate::replication::confirm::ReadConfirmRounds;
use crate::replication::follower::{AppendAck, FollowerProgress};
use crate::replication::points::find_newest_common_point;
use crate::replication::quorum::QuorumAckTracker;
use crate::replication::transfer::TransferredBytesCounter;
use crate::replication::wire::{self, Position};
use crate::shelf::{self, TransactionKind, TxBuilder, TxMeta};
use crate::types::{CommitId, Epoch, NodeId, Now, Oid, Seq, Tip};

/// The positions in a slave's answer, after the check of their format.
struct ParsedAck {
    durable_tip: Tip,
    written_tip: Tip,
    last_append_number: u64,
    /// The end of the transaction after `written_tip`, and how many bytes of it have arrived.
    partial_transaction: Option<(Tip, u64)>,
    is_recovering: bool,
}

/// A mastership of this node, from its election to the next fence.
#[derive(Serialize, Deserialize)]
pub struct Master {
    pub(super) epoch: Epoch,
    pub(super) data_voters: Vec<NodeId>,
    /// This mastership's voters are not the settled ones, so it commits nothing before Raft has recorded its `Opened`.
    pub(super) has_unsettled_voters: bool,
    /// Slaves that are behind this node's durable data: how many bytes were transferred to each, and since when.
    pub(super) lagging_slaves: BTreeMap<NodeId, (u64, Now)>,
    /// The position that this node must have before it opens, and a node that has it.
    floor: Position,
    floor_holder: NodeId,
    /// The seq of the epoch start, once it is written.
    pub(super) start_seq: Option<Seq>,
    pub(super) is_open: bool,
    /// How much data this node's own file has received since the election.
    pub(super) bytes_fetched_to_open: TransferredBytesCounter,
    pub(super) ack_tracker: QuorumAckTracker,
    pub(super) followers: BTreeMap<NodeId, FollowerProgress>,
    pub(super) catch_up_prefetcher: missed::CatchUpPrefetcher,
    /// Reads that wait until a majority has confirmed this mastership.
    pub(super) confirm_rounds: ReadConfirmRounds<RequestKey>,
    pub(super) confirm_resend_timer: RetryTimer,
    pub(super) unacknowledged_commits: BTreeMap<Seq, RequestKey>,
    pub(super) registered: BTreeMap<SessionHost, OidHolderRegistration>,
    /// Commits that were refused or in conflict, with the answers. A repeated commit gets the same answer. It must not
    /// be checked again: if it was in conflict with a pack, that pack may have been cancelled since.
    pub(super) refused_commit_answers: BTreeMap<RequestKey, MasterAnswer>,
    pub(super) oid_pool: OidPool,
    pub(super) waiting_oid_requests: VecDeque<OidRequest>,
    pub(super) oid_block_request_timer: RetryTimer,
    pub(super) oid_blocks: Vec<(Oid, Oid)>,
    /// When a pack was last proposed for a client. Reset when the replicated state changes.
    pub(super) pack_proposal_timer: RetryTimer,
    pub(super) opened_at: Option<Now>,
    pub(super) handover_hold: HandoverCommitHold,
    pub(super) turn_queue: TurnQueue<RequestKey>,
    pub(super) turn_wait_meter: TurnWaitMeter,
    pub(super) root_creation_arbiter: RootCreationArbiter<RequestKey>,
    pub(super) held_commits: Vec<(RequestKey, Arc<ForwardedCommit>)>,
    /// Some held commits were delayed for a reason other than a turn, and need not wait for its end.
    pub(super) has_non_turn_holds: bool,
    /// The large commit that is being built. Other commits wait for it.
    pub(super) large_commit_in_progress: Option<LargeCommit>,
    pub(super) commits_without_space: CommitsWithoutSpace,
}

impl Master {
    pub fn new(
        me: NodeId,
        epoch: Epoch,
        voters: Vec<NodeId>,
        floor: Position,
        floor_holder: NodeId,
        now: Now,
    ) -> Master {
        Master {
            epoch,
            floor,
            floor_holder,
            has_unsettled_voters: false,
            lagging_slaves: BTreeMap::new(),
            start_seq: None,
            is_open: false,
            bytes_fetched_to_open: TransferredBytesCounter::default(),
            ack_tracker: QuorumAckTracker::new(voters.iter().copied(), Seq(u64::MAX)),
            followers: BTreeMap::new(),
            catch_up_prefetcher: missed::CatchUpPrefetcher::default(),
            confirm_rounds: ReadConfirmRounds::new(me, voters.iter().copied()),
            data_voters: voters,
            confirm_resend_timer: RetryTimer::since(now),
            unacknowledged_commits: BTreeMap::new(),
            registered: BTreeMap::new(),
            refused_commit_answers: BTreeMap::new(),
            oid_pool: OidPool::default(),
            waiting_oid_requests: VecDeque::new(),
            oid_block_request_timer: RetryTimer::default(),
            oid_blocks: Vec::new(),
            pack_proposal_timer: RetryTimer::default(),
            opened_at: None,
            handover_hold: HandoverCommitHold::default(),
            turn_queue: TurnQueue::default(),
            turn_wait_meter: TurnWaitMeter::default(),
            root_creation_arbiter: RootCreationArbiter::default(),
            held_commits: Vec::new(),
            has_non_turn_holds: false,
            large_commit_in_progress: None,
            commits_without_space: CommitsWithoutSpace::default(),
        }
    }

    /// Makes every other data member a slave. `tip`: the end of this node's file, where a new slave's stream begins.
    pub fn match_followers_to_members(&mut self, tip: Tip, cx: &Context) {
        let slaves = members::other_data_members(cx);
        self.followers.retain(|id, _| slaves.contains(id));
        for id in slaves {
            let new = || FollowerProgress::new(tip, cx.setup.pacing, cx.now);
            self.followers.entry(id).or_insert_with(new);
        }
    }

    /// Number of oids that can be given out before the next block is needed, including blocks that arrived before this
    /// master opened.
    pub fn available_oid_count(&self) -> u64 {
        let early: u64 = self.oid_blocks.iter().map(|(from, below)| below.0 - from.0).sum();
        self.oid_pool.oids_left_in_blocks() + early
    }

    fn start_epoch(&mut self, cx: &mut Context) {
        let before = cx.file.tip();
        let floor = self.floor.tip;
        assert!(
            before.order() >= floor.order(),
            "LeaderCompleteness: elected at {before} below the floor {floor}"
        );
        let start = before.seq.next();
        self.start_seq = Some(start);
        self.ack_tracker = QuorumAckTracker::new(self.data_voters.iter().copied(), start);
        // Members that are not voters follow, too, but their acknowledgements do not count.
        self.followers = BTreeMap::new();
        self.match_followers_to_members(before, cx);
        slog::info!(cx.log, "elected: opening the epoch"; "epoch" => self.epoch.0, "seq" => start.0);
        self.append_own(TransactionKind::EpochStart, CommitId::NONE, &[], None, cx);
        if mutant!(ServeBeforeEpochStart) {
            self.open_epoch(cx);
        }
    }

    /// Appends a transaction of this epoch in memory and gives it to the disk. `stream` sends it to the slaves at the
    /// same time. `builder`: the transaction, if it was already built from the same records.
    pub fn append_own(
        &mut self,
        kind: TransactionKind,
        commit_id: CommitId,
        records: &[(Oid, Bytes)],
        builder: Option<TxBuilder>,
        cx: &mut Context,
    ) {
        let tip = cx.file.tip();
        // The time of a transaction is never before that of the previous one.
        let time_us = if !mutant!(TimeGoesBack) {
            cx.clock.next_transaction_us(cx.file.shelf().last_time_us())
        } else {
            cx.now.wall_us
        };
        let meta = &TxMeta { kind, epoch: self.epoch, seq: tip.seq.next(), time_us, commit_id };
        let built = match builder.filter(|builder| builder.follows(&tip.chain)) {
            Some(builder) => builder.finish(meta),
            None => shelf::build(&tip.chain, meta, records),
        };
        let tx = shelf::parse(&built.bytes).expect("a transaction that was just built");
        assert!(meta.epoch >= tip.epoch, "ChainEpochMonotone: {} after {tip}", meta.epoch);
        cx.file.append_in_memory(&tx, built.bytes.clone());
        local_file::write_appended(tip.offset, built.bytes, cx);
        if mutant!(OwnUnsyncedCounts) {
            self.ack_tracker.record_ack(cx.setup.id, meta.seq);
        }
    }

    /// Opens the epoch once a majority has the epoch start: from now on this master accepts commits and allocates oids.
    pub fn open_epoch(&mut self, cx: &mut Context) {
        if self.is_open {
            return;
        }
        let base = FileOidBounds {
            base_holes: cx.file.shelf().base_unused().cloned(),
            base_oids_end: cx.file.shelf().map_end(),
            file_oids_end: cx.file.shelf().next_free(),
            packed_oids_end: cx.control.packed_below(),
        };
        let oid_limit = cx.control.oid_limit();
        self.is_open = true;
        self.opened_at = Some(cx.now);
        self.oid_pool = OidPool::new(base, oid_limit);
        for (from, below) in std::mem::take(&mut self.oid_blocks) {
            self.oid_pool.add_block(from, below);
        }
        slog::info!(cx.log, "open: serving as master"; "epoch" => self.epoch.0, "oid_limit" => oid_limit.0);
        self.process_early_registrations(cx);
        cx.request_heartbeat();
    }

    /// Begins the epoch once this node has all the required data. Then does all periodic work of a master.
    pub fn poll(&mut self, is_fetching: bool, cx: &mut Context) {
        if self.start_seq.is_none() {
            if !self.check_ready_to_start_epoch(is_fetching, cx) {
                return;
            }
            self.start_epoch(cx);
        }
        self.update_lagging_slaves(cx);
        self.request_oid_block_if_low(cx);
        self.poll_confirm_round(cx);
        self.poll_commits_without_space(cx);
        self.poll_held_commits_and_turns(cx);
        self.answer_first_root_waiters(cx);
        self.send_appends_to_slaves(cx);
    }

    /// Whether the elected node can begin its epoch: it must have the agreed file, with everything up to the greatest
    /// reported position.
    fn check_ready_to_start_epoch(&self, is_fetching: bool, cx: &mut Context) -> bool {
        let is_file_ready = local_file::has_elected_file(cx) && !cx.file.is_cutting();
        if !is_file_ready || cx.voter.quarantine().is_some() {
            return false;
        }
        if cx.file.tip().order() < self.floor.tip.order() && !mutant!(FloorNotFetched) {
            cx.emit(Event::LacksFloor(self.floor, self.floor_holder));
            return false;
        }
        !is_fetching
    }

    /// Follows the changes of members, oid blocks, proxies and settings since the replicated state `before`.
    pub(super) fn on_control_changed(&mut self, before: &State, cx: &mut Context) {
        self.pack_proposal_timer.reset();
        if before.members_changed() != cx.control.members_changed() && self.start_seq.is_some() {
            self.match_followers_to_members(cx.file.tip(), cx);
        }
        if cx.control.oid_limit() > before.oid_limit() {
            self.on_oid_block(before.oid_limit(), cx);
        }
        let all = before.proxies().chain(cx.control.proxies()).map(|(id, _)| id);
        let changed =
            Vec::from_iter(all.filter(|id| before.enrolled(*id) != cx.control.enrolled(*id)));
        for proxy in changed {
            self.on_proxy_enrollment_changed(proxy, cx);
        }
        let old_durability = cx.settings.durability;
        consensus::reload_cluster_settings(cx);
        if cx.settings.durability != old_durability {
            self.advance_acknowledged(cx);
        }
        self.commit_if_voters_settled(cx);
    }

    pub fn on_peer_up(&mut self, peer: NodeId, cx: &Context) {
        if let Some(follower) = self.followers.get_mut(&peer) {
            follower.on_reconnected(cx.now);
        }
    }

    /// When the master must next send something to a slave, in microseconds of the monotonic clock.
    pub fn next_send_to_slaves_us(&self, cx: &Context) -> Option<u64> {
        let due =
            self.followers.values().filter_map(|follower| follower.next_send_due_us()).min()?;
        // Data that must be repaired or fetched before it can be sent is tried again after 20 ms, not at once.
        let waits = local_file::first_suspect_offset(cx).is_some()
            || self.catch_up_prefetcher.has_pending_prefetch();
        let soonest = if waits { cx.now.mono_us + 20_000 } else { 0 };
        Some(due.max(soonest))
    }

    /// Counts what an elected master's own file receives before it opens.
    pub fn note_opening_progress(&mut self, cx: &mut Context) {
        if !self.is_open {
            let incoming = cx.file.incoming_progress().map_or(0, |(_, bytes)| bytes);
            self.bytes_fetched_to_open
                .record_position(cx.file.tip().offset + cx.file.durable().offset + incoming);
        }
    }

    // ---- from the slaves ----

    /// A slave reports its position, or that an append did not match its file.
    pub fn on_append_reply(
        &mut self,
        from: NodeId,
        reply: pb::AppendReply,
        cx: &mut Context,
    ) -> HandlerResult {
        // An acknowledgement names the epoch, the boot, the generation and the base hash. If one of them differs, it is
        // not for this mastership.
        let of_this_epoch = reply.epoch == self.epoch.0 || mutant!(OldEpochReply);
        if !of_this_epoch
            || reply.boot != cx.setup.boot.0
            || reply.generation != cx.file.generation().0
            || reply.base_hash[..] != cx.file.base_hash().0
            || !self.followers.contains_key(&from)
        {
            return Ok(());
        }
        let text = |error: wire::WireError| format!("append reply: {error}");
        if let Some(bad_after) = &reply.bad_after {
            let bad_after = wire::decode_tip("bad after", Some(&**bad_after)).map_err(text)?;
            slog::warn!(cx.log, "a slave has twice received bytes with a wrong chain: this node checks its own file \
                there"; "node" => from.0, "after" => %bad_after);
            local_file::mark_block_after_tip_suspect(&bad_after, cx);
        }
        let durable_tip = wire::decode_tip("durable", reply.durable.as_ref()).map_err(text)?;
        if !reply.matched {
            let points = wire::decode_tips("points", &reply.points).map_err(text)?;
            return self.on_mismatch(from, &points, (!reply.hello).then_some(reply.number), cx);
        }
        let written = reply.written.as_ref().map(|tip| wire::decode_tip("written", Some(tip)));
        let incoming = reply.incoming.as_deref().map(wire::decode_piece_progress);
        let ack = ParsedAck {
            durable_tip,
            written_tip: written.transpose().map_err(text)?.unwrap_or(durable_tip),
            last_append_number: reply.number,
            partial_transaction: incoming.transpose().map_err(text)?,
            is_recovering: reply.recovering,
        };
        self.on_slave_ack(from, &ack, cx)
    }

    fn on_mismatch(
        &mut self,
        from: NodeId,
        points: &[Tip],
        // The number of the refused append; None if the slave has sent a hello.
        number: Option<u64>,
        cx: &mut Context,
    ) -> HandlerResult {
        let found = find_newest_common_point(points, |tip| cx.file.shelf().has_tip(tip))?;
        let Some(found) = found else {
            let why = format!("node {from} has no common point with this node, not even the seal");
            return refuse(why);
        };
        let Some(newer_mismatch) = found.oldest_mismatch else {
            if let Some(follower) = self.followers.get_mut(&from) {
                follower.on_append_refused(found.point, number.unwrap_or(0));
                if number.is_none() {
                    follower.probe_at_once_from(found.point);
                }
            }
            return Ok(());
        };
        let common = pb::CommonPoint {
            epoch: self.epoch.0,
            boot: cx.setup.boot.0,
            generation: cx.file.generation().0,
            base_hash: wire::put_chain(cx.file.base_hash()),
            point: Some(wire::encode_tip(&found.point)),
            newer_mismatch: Some(wire::encode_tip(&newer_mismatch)),
        };
        cx.send(from, Kind::CommonPoint(common));
        Ok(())
    }

    fn on_slave_ack(&mut self, from: NodeId, ack: &ParsedAck, cx: &mut Context) -> HandlerResult {
        let ParsedAck { durable_tip, last_append_number, .. } = *ack;
        let find = |tip| cx.file.shelf().has_tip(tip).map_err(|error| error.to_string());
        if !find(&durable_tip)? && !mutant!(AckBySeqOnly) {
            // The slave has transactions of an earlier epoch that this node lacks. The next append will show it the
            // difference.
            return Ok(());
        }
        // In a continuous stream of complete transactions, this node knows what the slave has written. Otherwise it
        // takes that position from the slave's answer.
        let follower = self.followers.get(&from);
        let needs_position = follower
            .is_some_and(|follower| !follower.is_streaming() || follower.is_sending_pieces());
        let written_tip =
            if needs_position && find(&ack.written_tip)? { ack.written_tip } else { durable_tip };
        let partial_bytes = match ack.partial_transaction {
            Some((end, bytes)) if end.seq == written_tip.seq.next() && find(&end)? => {
                bytes.min(end.offset - written_tip.offset)
            }
            _ => 0,
        };
        if let Some(follower) = self.followers.get_mut(&from) {
            let ack = AppendAck { durable_tip, written_tip, last_append_number, partial_bytes };
            follower.on_ack(ack, cx.now);
        }
        let counts = !ack.is_recovering || mutant!(RecoveringCounts);
        if counts && self.ack_tracker.record_ack(from, durable_tip.seq) {
            cx.peers.health_mut().on_acked(from, self.epoch.0, durable_tip.seq.0);
            self.advance_committed_seq(cx);
        }
        Ok(())
    }

    // ---- commit ----

    /// More of the master's own file is durable, which counts like a slave's acknowledgement.
    pub fn on_own_file_durable(&mut self, cx: &mut Context) {
        let seq = cx.file.durable().seq;
        assert_eq!(self.epoch, cx.voter.promised(), "a fenced master has no role");
        let has_epoch_start = self.start_seq.is_some_and(|start| seq >= start);
        if has_epoch_start && self.ack_tracker.record_ack(cx.setup.id, seq) {
            self.advance_committed_seq(cx);
        }
    }

    pub(super) fn advance_committed_seq(&mut self, cx: &mut Context) {
        let known = cx.file.committed();
        if self.has_unsettled_voters {
            return cx.request_heartbeat();
        }
        let Some(committed) = self.ack_tracker.committed_seq().filter(|seq| *seq > known) else {
            // Only the acknowledged position may have changed.
            return self.advance_acknowledged(cx);
        };
        let start = self.start_seq.expect("nothing is acknowledged before the start");
        let is_of_own_epoch = committed >= start || mutant!(CommitByCounting);
        assert!(is_of_own_epoch, "CommitNeedsOwnEpoch: {committed} before the start {start}");
        cx.file.raise_committed_seq(committed);
        self.advance_acknowledged(cx);
        if !self.is_open {
            cx.emit(Event::Open);
        }
    }
}
