//! This node's promises, and whether it may vote and acknowledge.

mod barrier;
mod confirm;
mod disks;
mod electorate;
mod fence;
mod legacy_quarantine;
mod new_disk;
mod outdated;
mod participation;
mod rejoin;
mod rollback_check;
mod sole_voter_copy;
mod standing;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::{
    barrier::*, confirm::*, disks::*, electorate::*, fence::*, legacy_quarantine::*, new_disk::*,
    outdated::*, participation::*, rejoin::*, rollback_check::*, sole_voter_copy::*, standing::*,
};
use crate::delays::RetryTimer;
use crate::node::state::{Context, DiskTaskPurpose, Event};
use crate::storage::loss::LossBound;
use crate::storage::task::{DiskTask, RECOVERING};
use crate::types::{BootId, Epoch, NodeId};

/// What an administrator can do about a node whose disk has forgotten its promises or its votes. Messages add this
/// after a full stop.
pub const AMNESIA_REMEDY: &str = "Leave this node running: it usually comes back by itself as soon as the other \
    nodes have a Raft leader. If they have a leader and this node does not recover, move its data directory away, \
    start the node with an empty one, and admit it with `packmaster ctl member replace`. If they have no leader, see \
    `packmaster status`";

/// What this node has promised, and the reasons why it may not vote or acknowledge at present.
#[derive(Serialize, Deserialize)]
pub struct Voter {
    /// The newest epoch that this node has promised: it accepts nothing from older epochs. A crash can undo everything
    /// after `durable_promise`.
    promised: Epoch,
    durable_promise: Epoch,
    /// The Raft leader that waits for this node's position in this epoch. It gets the report when the promise is
    /// durable.
    leader_awaiting_report: Option<(Epoch, NodeId)>,
    disk_trust: OwnDiskTrust,
    raft_log_condition: RaftLogCondition,
    /// The disk has lost the promise. Until there is a new one, this node takes no part in replicating data. It does
    /// vote in Raft.
    promise_recovery: Option<PromiseRecoveryStage>,
    /// The rollback check that runs after a start. Until it has ended, this node takes no part, since the others may
    /// know of promises that are missing on this disk.
    rollback_check: Option<RollbackCheck>,
    /// This disk has lost data that this node may have acknowledged. Until all of it is recovered, nothing that this
    /// node acknowledges counts.
    unrecovered_loss: Option<LossBound>,
    /// While recovering: this node has everything that the master of this epoch has announced. Only a later epoch
    /// proves that nothing is missing.
    caught_up_in_epoch: Option<Epoch>,
    /// While recovering without a master: no node that answers has intact bytes for the damaged file at this offset.
    unrepairable_offset: Option<u64>,
    /// For each member that has lost its Raft log: the process whose `Rejoin` was applied here.
    rejoined_boot_by_member: BTreeMap<NodeId, BootId>,
    rejoin_help_timers: BTreeMap<NodeId, RetryTimer>,
    /// Disks of members that were replaced by a command which this node has not applied yet (`disks`).
    newer_disks: BTreeMap<NodeId, DiskReplacement>,
}

impl Voter {
    pub fn new(
        promised: Epoch,
        disk_trust: OwnDiskTrust,
        raft_log_condition: RaftLogCondition,
        is_promise_lost: bool,
        rollback_check: Option<RollbackCheck>,
        unrecovered_loss: Option<LossBound>,
    ) -> Voter {
        let lost = PromiseRecoveryStage::Unknown { barrier_proposed: RetryTimer::default() };
        Voter {
            promised,
            durable_promise: promised,
            leader_awaiting_report: None,
            disk_trust,
            raft_log_condition,
            promise_recovery: is_promise_lost.then_some(lost),
            rollback_check,
            unrecovered_loss,
            caught_up_in_epoch: None,
            unrepairable_offset: None,
            rejoined_boot_by_member: BTreeMap::new(),
            rejoin_help_timers: BTreeMap::new(),
            newer_disks: BTreeMap::new(),
        }
    }

    getters!(copy promised: Epoch, durable_promise: Epoch, promise_recovery: Option<PromiseRecoveryStage>);
    getters!(copy unrecovered_loss: Option<LossBound>, caught_up_in_epoch: Option<Epoch>);
    getters!(copy unrepairable_offset: Option<u64>);

    pub fn set_promised_epoch(&mut self, epoch: Epoch) {
        self.promised = epoch;
    }

    pub fn report_when_promise_durable(&mut self, epoch: Epoch, leader: NodeId) {
        self.leader_awaiting_report = Some((epoch, leader));
    }

    /// Begins recovery: until all the lost data is back, nothing that this node acknowledges counts.
    pub fn begin_recovery(&mut self, loss: LossBound) {
        self.unrecovered_loss = Some(loss);
    }

    pub fn end_recovery(&mut self) {
        self.unrecovered_loss = None;
        self.caught_up_in_epoch = None;
    }

    /// Sets the epoch that recovery awaits. Returns whether the value changed.
    pub fn set_caught_up_in_epoch(&mut self, epoch: Option<Epoch>) -> bool {
        std::mem::replace(&mut self.caught_up_in_epoch, epoch) != epoch
    }

    /// Sets the offset for which no node has intact bytes. Returns whether the value changed.
    pub fn set_unrepairable_offset(&mut self, offset: Option<u64>) -> bool {
        std::mem::replace(&mut self.unrepairable_offset, offset) != offset
    }
}

/// Begins recovery, and has the disk record the loss for later processes.
pub fn record_loss(loss: LossBound, cx: &mut Context) {
    cx.voter.begin_recovery(loss);
    cx.queue_task(DiskTaskPurpose::Housekeeping, DiskTask::NoteLoss(loss));
}

/// All lost data is back. The recovery ends when the disk no longer records the loss (`Role::on_recovered`).
pub fn remove_record_of_loss(cx: &mut Context) {
    if !cx.tasks.has_purpose(|purpose| matches!(purpose, DiskTaskPurpose::Recovered)) {
        let names = vec![RECOVERING.to_string()];
        cx.queue_task(DiskTaskPurpose::Recovered, DiskTask::Remove { names });
    }
}

/// The disk has the promise of `epoch`. Returns the Raft leader that waits for this node's position in that epoch.
pub fn on_promise_durable(epoch: Epoch, cx: &mut Context) -> Option<NodeId> {
    cx.voter.durable_promise = epoch;
    if matches!(cx.voter.promise_recovery, Some(PromiseRecoveryStage::Written)) {
        cx.voter.change_eligibility(VotingEligibilityChange::PromiseReplaced);
        cx.emit(Event::TakesPart);
    }
    let (_, leader) = cx.voter.leader_awaiting_report.take_if(|(awaited, _)| *awaited == epoch)?;
    Some(leader)
}

/// Applies a change that removes one of the reasons why this node may not vote or acknowledge.
fn resume_taking_part(change: VotingEligibilityChange, cx: &mut Context) {
    cx.voter.change_eligibility(change);
    cx.raft.make_tick_due(cx.now);
    cx.emit(Event::TakesPart);
}
