//! The decisions of this node while it is the Raft leader: elections, promotes and packs (`failover::controller`).

use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Beat, FenceRequest, NodeReport, PackTurn};
use serde::{Deserialize, Serialize};

use crate::delays::CONTROLLER_EVERY_US;
use crate::failover::controller::{Controller, ControllerAction, PromoteRequest};
use crate::failover::election::VoterPositionReport;
use crate::node::state::{Context, consensus, members};
use crate::policy::pack_start::Purpose;
use crate::types::{Epoch, NodeId};

/// Runs the failover controller while this node is the Raft leader.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::node) struct ControllerRunner {
    controller: Controller,
    /// The controller may have changed since its last reset. Otherwise a follower would reset it in every step.
    is_controller_used: bool,
    /// When the controller runs next, in microseconds of the monotonic clock.
    next_run_us: u64,
}

impl ControllerRunner {
    /// Whether the controller must run now. A node that is no longer the leader forgets what it knew as leader.
    pub(in crate::node) fn take_due_run(&mut self, cx: &mut Context) -> bool {
        if !cx.raft.driver().is_leader() || cx.voter.quarantine().is_some() {
            if std::mem::take(&mut self.is_controller_used) {
                self.controller.reset();
            }
            cx.raft.take_pack_requests();
            return false;
        }
        let is_requested = cx.take_controller_run_request();
        let due = cx.now.mono_us >= self.next_run_us || is_requested || cx.is_heartbeat_requested();
        if due {
            self.next_run_us = cx.now.mono_us + CONTROLLER_EVERY_US;
        }
        due || !cx.raft.unchecked_pack_requests().is_empty()
    }

    fn controller_mut(&mut self) -> &mut Controller {
        self.is_controller_used = true;
        &mut self.controller
    }

    pub(in crate::node) fn run_controller(&mut self, own: &Beat, cx: &mut Context) {
        for decision in
            self.controller_mut().decide_next_actions(&consensus::controller_view(own, cx))
        {
            perform_controller_action(decision, cx);
        }
        if let Some(fence) = consensus::unapplied_fence(cx) {
            let view = consensus::controller_view(own, cx);
            for request in self.controller.ask_voters_before_fence(&fence, &view) {
                perform_controller_action(request, cx);
            }
        }
        members::propose_certified_new_address(cx);
        members::propose_disk_replacement_if_safe(own, cx);
        for command in cx.raft.take_pack_requests() {
            let start = consensus::controller_view(own, cx).pack_facts().check_start(Purpose::Pack);
            match start {
                Ok(_) => consensus::propose_unless_in_log(&command, cx),
                Err(why) => slog::info!(cx.log, "no pack now"; "why" => %why),
            }
        }
    }

    pub(in crate::node) fn check_invariants(&self, cx: &Context) {
        self.controller.check_invariants(&cx.control, cx.now);
    }

    pub(in crate::node) fn on_state_changed(&mut self) {
        self.controller_mut().on_state_changed();
    }

    pub(in crate::node) fn on_report(&mut self, from: NodeId, report: VoterPositionReport) {
        self.controller_mut().on_position_report(from, report);
    }

    pub(in crate::node) fn request_promotion(
        &mut self,
        request: PromoteRequest,
        epoch: Epoch,
        cx: &Context,
    ) {
        self.controller_mut().request_promotion(request, epoch, cx.now);
    }

    pub(in crate::node) fn fill_node_report(&self, report: &mut NodeReport) {
        report.promote = self.controller.promote_progress();
        self.controller.report_waits(report);
        let obstacle = self.controller.why_slow_master_stays();
        report.slow_master_stays = obstacle.map_or_default(|why| why.to_string());
    }

    pub(in crate::node) fn fill_heartbeat(&self, beat: &mut Beat) {
        beat.no_election = self.controller.why_election_is_blocked().unwrap_or_default().into();
    }
}

fn perform_controller_action(decision: ControllerAction, cx: &mut Context) {
    match decision {
        ControllerAction::Propose(kind) => consensus::propose(kind, cx),
        ControllerAction::AskFence { voter, epoch } => {
            cx.send(voter, Kind::FenceRequest(FenceRequest { epoch: epoch.0 }));
        }
        ControllerAction::PackTurn { node, pack, generation, transfer_target } => {
            let hold_for = transfer_target.map_or(0, |id| id.0);
            let turn = PackTurn { generation: generation.0, hold_for, pack: pack.0 };
            cx.send(node, Kind::PackTurn(turn));
        }
        ControllerAction::PackWaits { why_due, why_blocked: why } => {
            slog::warn!(cx.log, "a pack is due and can't begin"; "cause" => why_due, "why" => why);
        }
        ControllerAction::PromoteWaits { target, lacks_bytes } => {
            slog::info!(cx.log, "promote: the target catches up first"; "target" => target.0,
                "lacks_bytes" => lacks_bytes);
        }
        ControllerAction::PromoteCancelled { target, asked_by, why } => {
            slog::warn!(cx.log, "promote: cancelled; the present master continues"; "target" => target.0,
                "asked_by" => asked_by, "why" => why);
        }
        ControllerAction::LeadRaft(transfer_target) => {
            cx.raft.driver_mut().transfer_leader(transfer_target)
        }
        ControllerAction::Alarm(why) => {
            slog::crit!(cx.log, "election stopped: a person must look"; "why" => &why);
        }
    }
}
