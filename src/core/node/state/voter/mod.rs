//! This node's promises, and whether it may vote and acknowledge.

mod barrier;
mod confirm;
mod disks;
mod fence;
mod legacy_quarantine;
mod new_disk;
mod outdated;
mod rejoin;
mod rollback_check;
mod standing;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::{
    barrier::*, confirm::*, disks::*, fence::*, legacy_quarantine::*, new_disk::*, outdated::*,
    rejoin::*, rollback_check::*, standing::*,
};
use crate::delays::RetryTimer;
use crate::node::state::{Context, DiskTaskPurpose, Event};
use crate::storage::loss::LossBound;
use crate::storage::task::DiskTask;
use crate::types::{BootId, Epoch, NodeId};

/// What an administrator can do about a node whose disk has forgotten its promises or its votes. Messages add this
/// after a full stop.
pub const REMEDY: &str = "Leave this node running: it usually comes back by itself as soon as the other nodes have a \
    Raft leader. If they have a leader and this node does not recover, move its data directory away, start the node \
    with an empty one, and admit it with `packmaster ctl member replace`. If they have no leader, see `packmaster ctl \
    status`";

/// What this node has promised, and the reasons why it may not vote or acknowledge at present.
#[derive(Serialize, Deserialize)]
pub struct Voter {
    /// The newest epoch that this node has promised: it accepts nothing from older epochs. A crash can undo everything
    /// after `promise_durable`.
    promised: Epoch,
    promise_durable: Epoch,
    /// The Raft leader that waits for this node's position in this epoch. It gets the report when the promise is
    /// durable.
    fence_asked_by: Option<(Epoch, NodeId)>,
    trust: OwnDiskTrust,
    raft_log: RaftLogCondition,
    /// The disk has lost the promise. Until there is a new one, this node takes no part in replicating data. It does
    /// vote in Raft.
    lost_promise: Option<PromiseRecoveryStage>,
    /// The rollback check that runs after a start. Until it has ended, this node takes no part, since the others may
    /// know of promises that are missing on this disk.
    amnesia_check: Option<RollbackCheck>,
    /// This disk has lost data that this node may have acknowledged. Until all of it is recovered, nothing that this
    /// node acknowledges counts.
    recovering: Option<LossBound>,
    /// While recovering: this node has everything that the master of this epoch has announced. Only a later epoch
    /// proves that nothing is missing.
    awaits_epoch: Option<Epoch>,
    /// While recovering without a master: no node that answers has intact bytes for the damaged file at this offset.
    unrestored_at: Option<u64>,
    /// For each member that has lost its Raft log: the process whose `Rejoin` was applied here.
    rejoined: BTreeMap<NodeId, BootId>,
    rejoin_helped: BTreeMap<NodeId, RetryTimer>,
    newer_disks: BTreeMap<NodeId, DiskReplacement>,
    /// When this node last gave up leading Raft, since a member did not know its disk.
    led_for_stale: RetryTimer,
}

impl Voter {
    /// Creates the voter from the state found on the disk at startup.
    pub fn new(
        promised: Epoch,
        trust: OwnDiskTrust,
        raft_log: RaftLogCondition,
        is_promise_lost: bool,
        amnesia_check: Option<RollbackCheck>,
        recovering: Option<LossBound>,
    ) -> Voter {
        let lost = PromiseRecoveryStage::Unknown { barrier_proposed: RetryTimer::default() };
        Voter {
            promised,
            promise_durable: promised,
            fence_asked_by: None,
            trust,
            raft_log,
            lost_promise: is_promise_lost.then_some(lost),
            amnesia_check,
            recovering,
            awaits_epoch: None,
            unrestored_at: None,
            rejoined: BTreeMap::new(),
            rejoin_helped: BTreeMap::new(),
            newer_disks: BTreeMap::new(),
            led_for_stale: RetryTimer::default(),
        }
    }

    getters!(copy promised: Epoch, promise_durable: Epoch, lost_promise: Option<PromiseRecoveryStage>);
    getters!(copy recovering: Option<LossBound>, awaits_epoch: Option<Epoch>);
    getters!(copy unrestored_at: Option<u64>);

    pub fn promise(&mut self, epoch: Epoch) {
        self.promised = epoch;
    }

    pub fn report_later(&mut self, epoch: Epoch, leader: NodeId) {
        self.fence_asked_by = Some((epoch, leader));
    }

    /// Begins recovery: until all the lost data is back, nothing that this node acknowledges counts.
    pub fn begin_recovery(&mut self, loss: LossBound) {
        self.recovering = Some(loss);
    }

    pub fn end_recovery(&mut self) {
        self.recovering = None;
        self.awaits_epoch = None;
    }

    /// Sets the epoch that recovery awaits. Returns whether the value changed.
    pub fn note_awaits_epoch(&mut self, epoch: Option<Epoch>) -> bool {
        std::mem::replace(&mut self.awaits_epoch, epoch) != epoch
    }

    /// Sets the offset for which no node has intact bytes. Returns whether the value changed.
    pub fn note_unrestored_at(&mut self, offset: Option<u64>) -> bool {
        std::mem::replace(&mut self.unrestored_at, offset) != offset
    }
}

/// Begins recovery, and has the disk record the loss for later processes.
pub fn record_loss(loss: LossBound, cx: &mut Context) {
    cx.voter.begin_recovery(loss);
    cx.disk(DiskTaskPurpose::Housekeeping, DiskTask::NoteLoss(loss));
}

/// The disk has the promise of `epoch`. Returns the Raft leader that waits for this node's position in that epoch.
pub fn on_promise_durable(epoch: Epoch, cx: &mut Context) -> Option<NodeId> {
    cx.voter.promise_durable = epoch;
    if matches!(cx.voter.lost_promise, Some(PromiseRecoveryStage::Written)) {
        cx.voter.change(VotingEligibilityChange::PromiseReplaced);
        cx.emit(Event::TakesPart);
    }
    cx.voter.fence_asked_by.take_if(|(requested, _)| *requested == epoch).map(|(_, leader)| leader)
}

/// Applies a change that removes one of the reasons why this node may not vote or acknowledge.
fn take_part(change: VotingEligibilityChange, cx: &mut Context) {
    cx.voter.change(change);
    cx.raft.tick_now(cx.now);
    cx.emit(Event::TakesPart);
}
