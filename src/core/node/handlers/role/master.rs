//! The master's part of replication: opens the epoch, streams transactions to the slaves, counts their
//! acknowledgements, and commits.

pub mod missed;
mod stream;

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
    TurnQueue,
};
use crate::node::handlers::role::full_disks::CommitsWithoutSpace;
use crate::node::handlers::role::handover::HandoverCommitHold;
use crate::node::handlers::role::large_commits::LargeCommit;
use crate::node::handlers::role::register::OidHolderRegistration;
use crate::node::handlers::role::serve::{OidRequest, RequestKey};
use crate::node::state::{Context, Event, HandlerResult, bad, consensus, local_file, members};
use crate::replication::confirm::ReadConfirmRounds;
use crate::replication::follower::{AppendAck, FollowerProgress};
use crate::replication::points::newest_match;
use crate::replication::quorum::QuorumAckTracker;
use crate::replication::transfer::TransferredBytesCounter;
use crate::replication::wire::{self, Position};
use crate::shelf::{self, TransactionKind, TxBuilder, TxMeta};
use crate::types::{CommitId, Epoch, NodeId, Now, Oid, Seq, Tip};

/// The positions in a slave's answer, after the check of their format.
struct ParsedAck {
    durable: Tip,
    written: Tip,
    number: u64,
    /// The end of the transaction after `written`, and how many bytes of it have arrived.
    incoming: Option<(Tip, u64)>,
    is_recovering: bool,
}

/// A mastership of this node, from its election to the next fence.
#[derive(Serialize, Deserialize)]
pub struct Master {
    pub(super) epoch: Epoch,
    pub(super) voters: Vec<NodeId>,
    /// This mastership's voters are not the settled ones, so it commits nothing before Raft has recorded its `Opened`.
    pub(super) has_new_voters: bool,
    /// Slaves that are behind this node's durable data: how many bytes were transferred to each, and since when.
    pub(super) lagging: BTreeMap<NodeId, (u64, Now)>,
    /// The position that this node must have before it opens, and a node that has it.
    floor: Position,
    floor_holder: NodeId,
    /// The seq of the epoch start, once it is written.
    pub(super) start: Option<Seq>,
    pub(super) open: bool,
    /// How much data this node's own file has received since the election.
    pub(super) moved: TransferredBytesCounter,
    pub(super) quorum: QuorumAckTracker,
    pub(super) followers: BTreeMap<NodeId, FollowerProgress>,
    pub(super) missed: missed::CatchUpPrefetcher,
    /// Reads that wait until a majority has confirmed this mastership.
    pub(super) confirm: ReadConfirmRounds<RequestKey>,
    pub(super) confirm_sent: RetryTimer,
    pub(super) in_flight: BTreeMap<Seq, RequestKey>,
    pub(super) registered: BTreeMap<SessionHost, OidHolderRegistration>,
    /// Commits that were refused or in conflict, with the answers. A repeated commit gets the same answer. It must not
    /// be checked again: if it was in conflict with a pack, that pack may have been cancelled since.
    pub(super) refused: BTreeMap<RequestKey, MasterAnswer>,
    pub(super) oids: OidPool,
    pub(super) oids_wanted: VecDeque<OidRequest>,
    pub(super) block_asked: RetryTimer,
    pub(super) oid_blocks: Vec<(Oid, Oid)>,
    /// When a pack was last proposed for a client. Reset when the replicated state changes.
    pub(super) pack_asked: RetryTimer,
    pub(super) opened_at: Option<Now>,
    pub(super) handover: HandoverCommitHold,
    pub(super) turns: TurnQueue<RequestKey>,
    pub(super) first_root: RootCreationArbiter<RequestKey>,
    pub(super) held: Vec<(RequestKey, Arc<ForwardedCommit>)>,
    /// Some held commits were delayed for a reason other than a turn, and need not wait for its end.
    pub(super) held_for_other_reason: bool,
    /// The large commit that is being built. Other commits wait for it.
    pub(super) preparing: Option<LargeCommit>,
    pub(super) without_space: CommitsWithoutSpace,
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
            has_new_voters: false,
            lagging: BTreeMap::new(),
            start: None,
            open: false,
            moved: TransferredBytesCounter::default(),
            quorum: QuorumAckTracker::new(voters.iter().copied(), Seq(u64::MAX)),
            followers: BTreeMap::new(),
            missed: missed::CatchUpPrefetcher::default(),
            confirm: ReadConfirmRounds::new(me, voters.iter().copied()),
            voters,
            confirm_sent: RetryTimer::since(now),
            in_flight: BTreeMap::new(),
            registered: BTreeMap::new(),
            refused: BTreeMap::new(),
            oids: OidPool::default(),
            oids_wanted: VecDeque::new(),
            block_asked: RetryTimer::default(),
            oid_blocks: Vec::new(),
            pack_asked: RetryTimer::default(),
            opened_at: None,
            handover: HandoverCommitHold::default(),
            turns: TurnQueue::default(),
            first_root: RootCreationArbiter::default(),
            held: Vec::new(),
            held_for_other_reason: false,
            preparing: None,
            without_space: CommitsWithoutSpace::default(),
        }
    }

    /// Makes every other data member a slave. `tip`: the end of this node's file, where a new slave's stream begins.
    pub fn lead_all(&mut self, tip: Tip, cx: &Context) {
        let slaves = members::other_data_members(cx);
        self.followers.retain(|id, _| slaves.contains(id));
        for id in slaves {
            let new = || FollowerProgress::new(tip, cx.setup.pacing, cx.now);
            self.followers.entry(id).or_insert_with(new);
        }
    }

    /// Number of oids that can be given out before the next block is needed, including blocks that arrived before this
    /// master opened.
    pub fn oid_left(&self) -> u64 {
        let early: u64 = self.oid_blocks.iter().map(|(from, below)| below.0 - from.0).sum();
        self.oids.blocks_left() + early
    }

    fn start_epoch(&mut self, cx: &mut Context) {
        let before = cx.file.tip();
        let floor = self.floor.tip;
        assert!(
            before.order() >= floor.order(),
            "LeaderCompleteness: elected at {before} below the floor {floor}"
        );
        let start = before.seq.next();
        self.start = Some(start);
        self.quorum = QuorumAckTracker::new(self.voters.iter().copied(), start);
        // Members that are not voters follow, too, but their acknowledgements do not count.
        self.followers = BTreeMap::new();
        self.lead_all(before, cx);
        slog::info!(cx.log, "elected: opening the epoch"; "epoch" => self.epoch.0, "seq" => start.0);
        self.append_own(TransactionKind::EpochStart, CommitId::NONE, &[], None, cx);
        if mutant!(ServeBeforeEpochStart) {
            self.open(cx);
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
        cx.file.extend(&tx, built.bytes.clone());
        local_file::write_appended(tip.offset, built.bytes, cx);
        if mutant!(OwnUnsyncedCounts) {
            self.quorum.acked(cx.setup.id, meta.seq);
        }
    }

    /// Opens the epoch once a majority has the epoch start: from now on this master accepts commits and allocates oids.
    pub fn open(&mut self, cx: &mut Context) {
        if self.open {
            return;
        }
        let base = FileOidBounds {
            unused: cx.file.shelf().base_unused().cloned(),
            map_end: cx.file.shelf().map_end(),
            objects_end: cx.file.shelf().next_free(),
            packed_below: cx.control.packed_below(),
        };
        let oid_limit = cx.control.oid_limit();
        self.open = true;
        self.opened_at = Some(cx.now);
        self.oids = OidPool::new(base, oid_limit);
        for (from, below) in std::mem::take(&mut self.oid_blocks) {
            self.oids.add_block(from, below);
        }
        slog::info!(cx.log, "open: serving as master"; "epoch" => self.epoch.0, "oid_limit" => oid_limit.0);
        self.register_kept(cx);
        cx.heartbeat_soon();
    }

    /// Begins the epoch once this node has all the required data. Then does all periodic work of a master.
    pub fn poll(&mut self, is_fetching: bool, cx: &mut Context) {
        if self.start.is_none() {
            if !self.may_start(is_fetching, cx) {
                return;
            }
            self.start_epoch(cx);
        }
        self.note_lagging(cx);
        self.poll_oid_block(cx);
        self.poll_confirm(cx);
        self.poll_commits_without_space(cx);
        self.poll_held(cx);
        self.poll_first_root(cx);
        self.stream(cx);
    }

    /// Whether the elected node can begin its epoch: it must have the agreed file, with everything up to the greatest
    /// reported position.
    fn may_start(&self, is_fetching: bool, cx: &mut Context) -> bool {
        if !local_file::is_current_file(cx) || cx.file.cutting() || cx.voter.quarantined().is_some()
        {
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
        self.pack_asked.reset();
        if before.members_changed() != cx.control.members_changed() && self.start.is_some() {
            self.lead_all(cx.file.tip(), cx);
        }
        if cx.control.oid_limit() > before.oid_limit() {
            self.on_oid_block(before.oid_limit(), cx);
        }
        let all = before.proxies().chain(cx.control.proxies()).map(|(id, _)| id);
        let changed =
            Vec::from_iter(all.filter(|id| before.enrolled(*id) != cx.control.enrolled(*id)));
        for proxy in changed {
            self.on_enrollment(proxy, cx);
        }
        let old_durability = cx.settings.durability;
        consensus::adopt_settings(cx);
        if cx.settings.durability != old_durability {
            self.advance_acknowledged(cx);
        }
        self.open_if_settled(cx);
    }

    pub fn on_peer_up(&mut self, peer: NodeId, cx: &Context) {
        if let Some(follower) = self.followers.get_mut(&peer) {
            follower.on_connection(cx.now);
        }
    }

    /// When the master must next send something to a slave, in microseconds of the monotonic clock.
    pub fn followers_due_us(&self, cx: &Context) -> Option<u64> {
        let due = self.followers.values().filter_map(|follower| follower.deadline_us()).min()?;
        // Data that must be repaired or fetched before it can be sent is tried again after 20 ms, not at once.
        let waits = local_file::bad_from(cx).is_some() || self.missed.is_reading();
        let soonest = if waits { cx.now.mono_us + 20_000 } else { 0 };
        Some(due.max(soonest))
    }

    /// Counts what an elected master's own file receives before it opens.
    pub fn note_opening_progress(&mut self, cx: &mut Context) {
        if !self.open {
            let incoming = cx.file.incoming_after_tip().map_or(0, |(_, bytes)| bytes);
            self.moved.is_at(cx.file.tip().offset + cx.file.durable().offset + incoming);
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
            let bad_after = wire::tip("bad after", Some(&**bad_after)).map_err(text)?;
            slog::warn!(cx.log, "a slave has twice received bytes with a wrong chain: this node checks its own file \
                there"; "node" => from.0, "after" => %bad_after);
            local_file::suspect_after(&bad_after, cx);
        }
        let durable = wire::tip("durable", reply.durable.as_ref()).map_err(text)?;
        if !reply.matched {
            let points = wire::tips("points", &reply.points).map_err(text)?;
            return self.on_mismatch(from, &points, (!reply.hello).then_some(reply.number), cx);
        }
        let written = reply.written.as_ref().map(|tip| wire::tip("written", Some(tip)));
        let ack = ParsedAck {
            durable,
            written: written.transpose().map_err(text)?.unwrap_or(durable),
            number: reply.number,
            incoming: reply.incoming.as_deref().map(wire::incoming).transpose().map_err(text)?,
            is_recovering: reply.recovering,
        };
        self.on_acknowledged(from, &ack, cx)
    }

    fn on_mismatch(
        &mut self,
        from: NodeId,
        points: &[Tip],
        // The number of the refused append; None if the slave has sent a hello.
        number: Option<u64>,
        cx: &mut Context,
    ) -> HandlerResult {
        let found = newest_match(points, |tip| cx.file.shelf().find(tip))?;
        let Some(found) = found else {
            return bad(format!(
                "node {from} has no common point with this node, not even the seal"
            ));
        };
        let Some(newer_mismatch) = found.newer_mismatch else {
            if let Some(follower) = self.followers.get_mut(&from) {
                follower.mismatched(found.point, number.unwrap_or(0));
                if number.is_none() {
                    follower.restart_from(found.point);
                }
            }
            return Ok(());
        };
        let common = pb::CommonPoint {
            epoch: self.epoch.0,
            boot: cx.setup.boot.0,
            generation: cx.file.generation().0,
            base_hash: wire::put_chain(cx.file.base_hash()),
            point: Some(wire::put_tip(&found.point)),
            newer_mismatch: Some(wire::put_tip(&newer_mismatch)),
        };
        cx.send(from, Kind::CommonPoint(common));
        Ok(())
    }

    fn on_acknowledged(
        &mut self,
        from: NodeId,
        ack: &ParsedAck,
        cx: &mut Context,
    ) -> HandlerResult {
        let durable = ack.durable;
        let find = |tip| cx.file.shelf().find(tip).map_err(|error| error.to_string());
        if !find(&durable)? && !mutant!(AckBySeqOnly) {
            // The slave has transactions of an earlier epoch that this node lacks. The next append will show it the
            // difference.
            return Ok(());
        }
        // In a continuous stream of complete transactions, this node knows what the slave has written. Otherwise it
        // takes that position from the slave's answer.
        let follower = self.followers.get(&from);
        let needs_position =
            follower.is_some_and(|follower| !follower.is_streaming() || follower.is_sent_pieces());
        let written = if needs_position && find(&ack.written)? { ack.written } else { durable };
        let incoming = match ack.incoming {
            Some((end, bytes)) if end.seq == written.seq.next() && find(&end)? => {
                bytes.min(end.offset - written.offset)
            }
            _ => 0,
        };
        if let Some(follower) = self.followers.get_mut(&from) {
            follower.matched(AppendAck { durable, written, number: ack.number, incoming }, cx.now);
        }
        let counts = !ack.is_recovering || mutant!(RecoveringCounts);
        if counts && self.quorum.acked(from, durable.seq) {
            cx.peers.health_mut().on_acked(from, self.epoch.0, durable.seq.0);
            self.advance_commit(cx);
        }
        Ok(())
    }

    // ---- commit ----

    /// More of the master's own file is durable, which counts like a slave's acknowledgement.
    pub fn on_own_durable(&mut self, cx: &mut Context) {
        let seq = cx.file.durable().seq;
        assert_eq!(self.epoch, cx.voter.promised(), "a fenced master has no role");
        if self.start.is_some_and(|start| seq >= start) && self.quorum.acked(cx.setup.id, seq) {
            self.advance_commit(cx);
        }
    }

    pub(super) fn advance_commit(&mut self, cx: &mut Context) {
        let known = cx.file.committed();
        if self.has_new_voters {
            return cx.heartbeat_soon();
        }
        let Some(committed) = self.quorum.committed().filter(|seq| *seq > known) else {
            // Only the acknowledged position may have changed.
            return self.advance_acknowledged(cx);
        };
        let start = self.start.expect("nothing is acknowledged before the start");
        let is_of_own_epoch = committed >= start || mutant!(CommitByCounting);
        assert!(is_of_own_epoch, "CommitNeedsOwnEpoch: {committed} before the start {start}");
        cx.file.commit_to(committed);
        self.advance_acknowledged(cx);
        if !self.open {
            cx.emit(Event::Open);
        }
    }
}
