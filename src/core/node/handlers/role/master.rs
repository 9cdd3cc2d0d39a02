//! A mastership, from the election to the next fence: its phases, and the rule for commits.
//!
//! ```text
//! Elected --start_epoch--> Starting --open_epoch--> Open
//! ```
//!
//! There is no way back. A promise of a later epoch drops the `Master` in any phase (`promise`), and so does a
//! quarantine.

pub mod replicator;
#[cfg(test)]
mod testing;
pub mod voters;

use std::mem;

use packmaster_proto::control::Beat;
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use self::replicator::Replicator;
use self::voters::DataVoters;
use crate::control::State;
use crate::durus::{FileOidBounds, OidPool};
use crate::node::handlers::role::Role;
use crate::node::handlers::role::open::OpenMaster;
use crate::node::state::{Act, Context, Event, HandlerResult, consensus, local_file, voter};
use crate::replication::transfer::TransferredBytesCounter;
use crate::replication::wire::Position;
use crate::types::{Epoch, NodeId, Oid};

#[derive(Serialize, Deserialize)]
pub struct Master {
    epoch: Epoch,
    voters: DataVoters,
    phase: Phase,
    /// How much data this node's own file has received between the election and the opening.
    bytes_fetched_to_open: TransferredBytesCounter,
}

#[derive(Serialize, Deserialize)]
enum Phase {
    Elected(Elected),
    Starting(Starting),
    Open(Box<OpenMaster>),
}

/// The node may still lack committed transactions. It appends nothing of its own, and has no slaves.
#[derive(Serialize, Deserialize)]
struct Elected {
    /// The greatest position that was reported in the election, and a node that has it.
    floor: Position,
    floor_holder: NodeId,
    oid_blocks: EarlyOidBlocks,
}

/// The epoch start is appended, but not committed. Earlier transactions may still be lost, so no client is served.
#[derive(Serialize, Deserialize)]
struct Starting {
    replicator: Replicator,
    oid_blocks: EarlyOidBlocks,
}

/// The oids that Raft has given this epoch before it is open: the first of each block, and the one after the last.
type EarlyOidBlocks = Vec<(Oid, Oid)>;

impl Elected {
    /// Whether the elected node can begin its epoch: it must have the agreed file, with everything up to the greatest
    /// reported position.
    fn check_ready_to_start_epoch(&self, is_fetching: bool, cx: &mut Context) -> bool {
        let is_file_ready = local_file::has_elected_file(cx) && !cx.file.is_cutting();
        if !is_file_ready || !voter::may(Act::Serve, cx) {
            return false;
        }
        // A node that was elected with a torn end has recovered when it has the floor, which has all that is committed.
        // Its own disk counts for commits, so the record of the loss must be gone before the epoch starts.
        let is_recovering = cx.voter.unrecovered_loss().is_some();
        let has_durable_floor = cx.file.durable().order() >= self.floor.tip.order();
        if is_recovering && (has_durable_floor || mutant!(ElectionEndsRecovery)) {
            voter::remove_record_of_loss(cx);
        }
        if cx.file.tip().order() < self.floor.tip.order() && !mutant!(FloorNotFetched) {
            cx.emit(Event::LacksFloor(self.floor, self.floor_holder));
            return false;
        }
        !is_fetching && !is_recovering
    }

    /// Appends the epoch start.
    fn start_epoch(&mut self, epoch: Epoch, voters: &[NodeId], cx: &mut Context) -> Starting {
        let before = cx.file.tip();
        let floor = self.floor.tip;
        assert!(
            before.order() >= floor.order(),
            "LeaderCompleteness: elected at {before} below the floor {floor}"
        );
        let start = before.seq.next();
        let mut replicator = Replicator::new(epoch, voters, start);
        replicator.match_followers_to_members(cx);
        slog::info!(cx.log, "elected: opening the epoch"; "epoch" => epoch.0, "seq" => start.0);
        replicator.append_own(None, None, cx);
        Starting { replicator, oid_blocks: mem::take(&mut self.oid_blocks) }
    }
}

impl Starting {
    fn open(self, voters: &[NodeId], cx: &mut Context) -> OpenMaster {
        let bounds = FileOidBounds {
            base_holes: cx.file.shelf().base_unused().cloned(),
            base_oids_end: cx.file.shelf().map_end(),
            file_oids_end: cx.file.shelf().next_free(),
            removals: cx.pack_history.removals(cx.file.shelf(), cx.control.packed_below()),
        };
        let oid_limit = cx.control.oid_limit();
        let mut oid_pool = OidPool::new(bounds, oid_limit);
        for (from, below) in self.oid_blocks {
            oid_pool.add_block(from, below);
        }
        let epoch = self.replicator.epoch();
        slog::info!(cx.log, "open: serving as master"; "epoch" => epoch.0, "oid_limit" => oid_limit.0);
        let mut open = OpenMaster::new(self.replicator, voters, oid_pool, cx);
        open.process_early_registrations(cx);
        cx.request_heartbeat();
        open
    }
}

impl Role {
    /// A master counts its own disk for every commit, so it must stop when that disk no longer counts.
    fn resign_if_quarantined(&mut self, cx: &mut Context) {
        let Role::Master(master) = self else { return };
        if voter::may(Act::Serve, cx) || mutant!(QuarantinedMasterGoesOn) {
            return;
        }
        slog::info!(cx.log, "no longer master: this node is quarantined"; "epoch" => master.epoch().0);
        *self = Role::None;
        cx.emit(Event::Fenced);
        cx.request_heartbeat();
    }
}

// The only two functions that change the phase.
impl Role {
    /// Starts the epoch once an elected node has all the required data. Then does all periodic work of a master.
    pub fn poll_master(&mut self, is_fetching: bool, cx: &mut Context) {
        self.resign_if_quarantined(cx);
        if let Role::Master(Master { epoch, voters, phase, .. }) = self
            && let Phase::Elected(elected) = phase
            && elected.check_ready_to_start_epoch(is_fetching, cx)
        {
            *phase = Phase::Starting(elected.start_epoch(*epoch, voters.ids(), cx));
            if mutant!(ServeBeforeEpochStart) {
                self.open_epoch(cx);
            }
        }
        if let Role::Master(master) = self {
            master.poll(cx);
        }
    }

    /// The epoch start is committed (`Event::Open`): from now on the master accepts commits and allocates oids.
    pub fn open_epoch(&mut self, cx: &mut Context) {
        *self = match mem::replace(self, Role::None) {
            Role::Master(mut master) => {
                if let Phase::Starting(starting) = master.phase {
                    master.phase = Phase::Open(Box::new(starting.open(master.voters.ids(), cx)));
                }
                Role::Master(master)
            }
            other => other,
        };
    }
}

impl Master {
    pub fn new(epoch: Epoch, voters: DataVoters, floor: Position, floor_holder: NodeId) -> Master {
        let phase = Phase::Elected(Elected { floor, floor_holder, oid_blocks: Vec::new() });
        Master { epoch, voters, phase, bytes_fetched_to_open: TransferredBytesCounter::default() }
    }

    // ---- commit ----

    pub fn on_append_reply(
        &mut self,
        from: NodeId,
        reply: pb::AppendReply,
        cx: &mut Context,
    ) -> HandlerResult {
        if let Some(replicator) = self.replicator_mut()
            && replicator.record_reply(from, reply, cx)?
        {
            self.advance_committed_seq(cx);
        }
        Ok(())
    }

    /// More of the master's own file is durable, which counts like a slave's acknowledgement.
    pub(super) fn on_own_file_durable(&mut self, cx: &mut Context) {
        assert_eq!(self.epoch, cx.voter.promised(), "a fenced master has no role");
        if self.replicator_mut().is_some_and(|replicator| replicator.record_own_ack(cx)) {
            self.advance_committed_seq(cx);
        }
    }

    /// Commits what a majority of the voters has durably, if that includes the epoch start (`replication::quorum`).
    fn advance_committed_seq(&mut self, cx: &mut Context) {
        // An election would still ask the former voters, of whom a majority may lack these transactions.
        if !self.voters.are_settled() {
            return cx.request_heartbeat();
        }
        if let Some(replicator) = self.replicator()
            && let Some(committed) = replicator.acks().committed_seq()
            && committed > cx.file.committed()
        {
            let start = replicator.start_seq();
            let is_of_own_epoch = committed >= start || mutant!(CommitByCounting);
            assert!(is_of_own_epoch, "CommitNeedsOwnEpoch: {committed} before the start {start}");
            cx.file.raise_committed_seq(committed);
            self.advance_acknowledged(cx);
            if !self.is_open() {
                cx.emit(Event::Open);
            }
        } else {
            // With durability `all` or `local`, the acknowledged position may have changed nevertheless.
            self.advance_acknowledged(cx);
        }
    }

    /// Advances the acknowledged position, and answers the commits that waited for it.
    fn advance_acknowledged(&mut self, cx: &mut Context) {
        if !self.voters.are_settled() {
            return;
        }
        if let Some(replicator) = self.replicator()
            && let Some(seq) = replicator.acks().client_ack_seq(cx.settings.durability, cx.setup.id)
        {
            cx.acknowledged_position.advance_to(seq, cx.now);
        }
        local_file::update_uncommitted_ack_times(cx);
        cx.emit(Event::Committed);
        if let Some(open) = self.as_open_mut() {
            open.on_acknowledged(cx);
        }
    }

    // ---- other work ----

    fn poll(&mut self, cx: &mut Context) {
        match &mut self.phase {
            Phase::Elected(_) => {}
            Phase::Starting(Starting { replicator, .. }) => {
                replicator.note_stored_parts(cx);
                self.voters.update_lagging_slaves(replicator, cx);
                replicator.send_appends_to_slaves(cx);
            }
            Phase::Open(open) => {
                open.replicator_mut().note_stored_parts(cx);
                self.voters.update_lagging_slaves(open.replicator(), cx);
                open.poll(cx);
            }
        }
    }

    /// Follows the changes of members, oid blocks, proxies and settings since the replicated state `before`.
    pub(super) fn on_control_changed(&mut self, before: &State, cx: &mut Context) {
        if before.members_changed() != cx.control.members_changed()
            && let Some(replicator) = self.replicator_mut()
        {
            replicator.match_followers_to_members(cx);
        }
        if cx.control.oid_limit() > before.oid_limit() {
            self.on_oid_block(before.oid_limit(), cx);
        }
        if let Some(open) = self.as_open_mut() {
            open.on_control_changed(before, cx);
        }
        let old_durability = cx.settings.durability;
        consensus::reload_cluster_settings(cx);
        if cx.settings.durability != old_durability {
            self.advance_acknowledged(cx);
        }
        if self.voters.settle_if_opened(self.epoch, &cx.control) {
            self.advance_committed_seq(cx);
        }
    }

    /// Raft has given this epoch the oids from `before` up to the limit in the state.
    fn on_oid_block(&mut self, before: Oid, cx: &mut Context) {
        let from = before.max(cx.file.shelf().next_free());
        let below = cx.control.oid_limit();
        if self.epoch == cx.control.epoch() && from < below {
            match &mut self.phase {
                Phase::Elected(elected) => elected.oid_blocks.push((from, below)),
                Phase::Starting(starting) => starting.oid_blocks.push((from, below)),
                Phase::Open(open) => open.add_oid_block(from, below, cx),
            }
        }
    }

    /// Counts what an elected master's own file receives before it opens.
    pub fn note_opening_progress(&mut self, cx: &mut Context) {
        if !self.is_open() {
            let incoming = cx.file.incoming_progress().map_or(0, |(_, bytes)| bytes);
            self.bytes_fetched_to_open
                .record_position(cx.file.tip().offset + local_file::stored_bytes(cx) + incoming);
        }
    }

    pub(super) fn on_file_cut_back(&mut self) {
        self.bytes_fetched_to_open.reset_position();
    }

    pub(super) fn fill_heartbeat(&self, beat: &mut Beat, cx: &Context) {
        beat.open = self.is_open();
        beat.acknowledged_seq = if self.is_open() { cx.acknowledged_position.seq().0 } else { 0 };
        if let Some(open) = self.as_open() {
            open.fill_heartbeat(beat, cx);
        }
        let on_majority =
            self.replicator().and_then(|replicator| replicator.acks().committed_seq());
        beat.ready_seq = on_majority.filter(|_| !self.voters.are_settled()).map_or(0, |seq| seq.0);
        let waiting = self.as_open().and_then(|open| open.commit_space().longest_waiting_bytes());
        beat.absent = self.voters.absent_slaves(waiting.unwrap_or(0), cx);
        let to_slaves = self.replicator().map_or(0, Replicator::transferred_bytes);
        beat.opening_moved_bytes = self.bytes_fetched_to_open.total_bytes() + to_slaves;
    }

    // ---- access to the phases ----

    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    pub fn is_open(&self) -> bool {
        self.as_open().is_some()
    }

    pub fn as_open(&self) -> Option<&OpenMaster> {
        if let Phase::Open(open) = &self.phase { Some(open) } else { None }
    }

    pub fn as_open_mut(&mut self) -> Option<&mut OpenMaster> {
        if let Phase::Open(open) = &mut self.phase { Some(open) } else { None }
    }

    pub fn replicator(&self) -> Option<&Replicator> {
        match &self.phase {
            Phase::Elected(_) => None,
            Phase::Starting(starting) => Some(&starting.replicator),
            Phase::Open(open) => Some(open.replicator()),
        }
    }

    pub fn replicator_mut(&mut self) -> Option<&mut Replicator> {
        match &mut self.phase {
            Phase::Elected(_) => None,
            Phase::Starting(starting) => Some(&mut starting.replicator),
            Phase::Open(open) => Some(open.replicator_mut()),
        }
    }
}
