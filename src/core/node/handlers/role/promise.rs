//! How this node takes part in an election: it ends its role, promises the epoch, and reports its position.

use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Barrier, FenceReport, FenceRequest};

use crate::node::handlers::role::Role;
use crate::node::state::{
    Act, Context, DiskTaskPurpose, Event, HandlerResult, PromiseRecoveryStage,
    VotingEligibilityChange, local_file, voter,
};
use crate::replication::wire;
use crate::storage::loss::LossBound;
use crate::storage::task::DiskTask;
use crate::types::{Epoch, NodeId};

impl Role {
    /// The promise is on the disk: this node may report its position and acknowledge in this epoch.
    pub fn on_promise_durable(&mut self, epoch: Epoch, cx: &mut Context) {
        assert!(epoch > cx.voter.durable_promise(), "promises are made durable in order");
        match voter::on_promise_durable(epoch, cx) {
            // The leader's request can arrive before this node has applied the fence.
            Some(leader) => self.send_fence_report(leader, cx),
            None => self.report_position_if_fenced(cx),
        }
        if let Some(slave) = self.as_slave_mut() {
            slave.acknowledge_durable_tip(cx);
        }
    }

    /// Reports this node's position if an election is in progress. This is also called after a rebase, which makes the
    /// position count.
    pub fn report_position_if_fenced(&mut self, cx: &mut Context) {
        let promised = cx.voter.promised();
        if cx.control.pending_election().is_some_and(|fencing| fencing.epoch == promised)
            && cx.voter.durable_promise() == promised
            && let Some(leader) = cx.raft.driver().leader()
        {
            self.send_fence_report(leader, cx);
        }
    }

    fn send_fence_report(&mut self, to: NodeId, cx: &mut Context) {
        // When an older promise becomes durable, a newer one may still be on its way to the disk. It must not be
        // reported before it is durable.
        let is_promise_durable =
            cx.voter.durable_promise() == cx.voter.promised() || mutant!(PositionBeforePromise);
        let is_file_durable = (!cx.file.is_cutting() && cx.file.durable().seq == cx.file.tip().seq)
            || mutant!(UnsettledReported);
        let is_settled = is_file_durable
            && !local_file::does_report_wait_for_next_file(cx)
            && !local_file::has_fresh_damage(cx);
        if !voter::may(Act::Report, cx) || !is_promise_durable || !is_settled {
            return; // the leader asks again soon
        }
        if let Some(why) = voter::replaced_data_file_error(cx) {
            return cx.fail(&why);
        }
        let next = cx.file.next_complete();
        let report = FenceReport {
            epoch: cx.voter.promised().0,
            boot: cx.setup.boot.0,
            position: Some(wire::encode_position(&cx.file.durable_position())),
            quarantined: cx.voter.quarantine_to_report(),
            next_generation: next.map_or(0, |(generation, _)| generation.0),
            next_base_hash: next.map_or_default(|(_, base)| wire::put_chain(base)),
            next_pack: next.and(cx.control.pack()).map(|pack| pack.id).map_or(0, |id| id.0),
            blank: cx.file.shelf().is_blank(),
            may_be_master: !cx.shutdown.is_stop_requested(),
            failing: self.failure_reason(cx).is_some(),
            bad_from: local_file::damage_offset_for_election(cx).map_or(0, |offset| offset + 1),
            recovering: cx.voter.unrecovered_loss().is_some() && cx.voter.quarantine().is_none(),
            torn: voter::has_only_torn_end(cx),
            bound: voter::acknowledged_upper_bound(cx).map(|bound| wire::encode_position(&bound)),
        };
        cx.send(to, Kind::FenceReport(report));
    }

    /// Promises `epoch`: from now on this node accepts nothing from earlier epochs. The disk first writes everything
    /// that was appended before, and then the promise.
    pub fn promise_epoch(&mut self, epoch: Epoch, cx: &mut Context) {
        assert!(epoch > cx.voter.promised(), "promise {epoch} after {}", cx.voter.promised());
        cx.voter.set_promised_epoch(epoch);
        // The next master may not have the transaction for which there was no space.
        cx.file.end_wait_for_space();
        let keeps_role = match self {
            Role::Master(master) => {
                slog::info!(cx.log, "no longer master"; "epoch" => master.epoch().0, "fenced_by" => epoch.0);
                mutant!(FencedMasterGoesOn)
            }
            Role::Slave(_) | Role::None => mutant!(PromiseNotRechecked),
        };
        if !keeps_role {
            *self = Role::None;
            cx.emit(Event::Fenced);
        }
        if mutant!(TransferForgotten) {
            cx.file.discard_incoming_pieces();
        }
        // If the next generation's file follows the current one, both must have the last transactions when this node
        // reports.
        local_file::rechain_if_due(cx);
        cx.queue_task(DiskTaskPurpose::Promise { epoch }, DiskTask::Promise { epoch });
        cx.request_heartbeat();
    }

    /// The Raft leader asks for this node's promise and position.
    pub fn on_fence_request(
        &mut self,
        from: NodeId,
        request: FenceRequest,
        cx: &mut Context,
    ) -> HandlerResult {
        if !voter::may(Act::Report, cx) {
            return Ok(()); // the leader asks again soon
        }
        let epoch = Epoch(request.epoch);
        if !voter::check_epoch_plausible(from, "epoch of a fence", epoch, cx) {
            return Ok(());
        }
        if epoch > cx.voter.durable_promise() && epoch >= cx.voter.promised() {
            cx.voter.report_when_promise_durable(epoch, from);
        }
        if epoch > cx.voter.promised() {
            self.promise_epoch(epoch, cx);
            if mutant!(PositionBeforePromise) {
                self.send_fence_report(from, cx);
            }
        } else if epoch == cx.voter.durable_promise() && epoch == cx.voter.promised() {
            self.send_fence_report(from, cx);
        }
        Ok(())
    }

    /// A barrier was applied (`voter::barrier`).
    pub fn on_barrier(&mut self, barrier: &Barrier, cx: &mut Context) {
        let ours = (barrier.node, barrier.boot) == (cx.setup.id.0, cx.setup.boot.0);
        let stage = cx.voter.promise_recovery();
        if !ours || !matches!(stage, Some(PromiseRecoveryStage::Unknown { .. })) {
            return;
        }
        let epoch = cx.control.epoch();
        if epoch == Epoch(0) {
            // There was no election yet, so nothing was ever promised or acknowledged.
            cx.voter.change_eligibility(VotingEligibilityChange::PromiseReplaced);
            cx.queue_task(DiskTaskPurpose::Housekeeping, DiskTask::Promise { epoch });
            cx.emit(Event::TakesPart);
            return;
        }
        let me = cx.setup.id;
        cx.voter.change_eligibility(VotingEligibilityChange::BarrierApplied);
        let elected =
            cx.control.mastership().is_some_and(|mastership| mastership.voters.contains(&me));
        let counts = elected || cx.control.voters().contains(&me);
        if !counts && cx.control.promise_of(me) == Epoch(0) {
            slog::info!(cx.log, "this node has never counted for commits, and takes part now"; "epoch" => epoch.0);
            return self.promise_epoch(epoch, cx);
        }
        slog::warn!(cx.log, "this disk is new, or has lost its promise. The node neither votes nor acknowledges \
            until the next election, which follows by itself"; "epoch" => epoch.0);
        // Only an epoch after this one shows that the file has everything that this node has acknowledged.
        let loss = cx.voter.unrecovered_loss().unwrap_or(LossBound::unknown(epoch));
        voter::record_loss(LossBound { epoch, is_torn: false, ..loss }, cx);
        self.promise_epoch(epoch, cx);
    }
}
