//! The decisions of this node while it is the Raft leader: elections, promotes and packs (`failover::controller`).

use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Beat, FenceRequest, NodeReport, PackTurn};
use serde::{Deserialize, Serialize};

use crate::delays::CONTROLLER_EVERY_US;
use crate::failover::controller::{Controller, ControllerAction, PromoteRequest, preflight};
use crate::failover::election::VoterPositionReport;
use crate::node::state::{Context, consensus, members};
use crate::types::{Epoch, NodeId};

/// Runs the failover controller while this node is the Raft leader.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::node) struct ControllerRunner {
    controller: Controller,
    /// When the controller runs next, in microseconds of the monotonic clock.
    due_us: u64,
}

impl ControllerRunner {
    /// Whether the controller must run now. A node that is no longer the leader forgets what it knew as leader.
    pub(in crate::node) fn is_due(&mut self, cx: &mut Context) -> bool {
        if !cx.raft.driver().is_leader() || cx.voter.quarantined().is_some() {
            self.controller.forget();
            cx.raft.take_packs_asked();
            return false;
        }
        let is_requested = cx.take_decide_soon();
        let due = cx.now.mono_us >= self.due_us || is_requested || cx.is_heartbeat_soon();
        if due {
            self.due_us = cx.now.mono_us + CONTROLLER_EVERY_US;
        }
        due || !cx.raft.packs_asked().is_empty()
    }

    pub(in crate::node) fn decide(&mut self, own: &Beat, cx: &mut Context) {
        for decision in self.controller.decide(&consensus::view(own, cx)) {
            carry_out(decision, cx);
        }
        if let Some(fence) = consensus::unapplied_fence(cx) {
            for request in self.controller.ask_early(&fence, &consensus::view(own, cx)) {
                carry_out(request, cx);
            }
        }
        members::let_moved_in(cx);
        members::let_new_disk_in(own, cx);
        for command in cx.raft.take_packs_asked() {
            match preflight(&consensus::view(own, cx)) {
                Ok(()) => consensus::try_propose(&command, cx),
                Err(why) => slog::info!(cx.log, "no pack now"; "why" => %why),
            }
        }
    }

    pub(in crate::node) fn on_state_changed(&mut self) {
        self.controller.on_state_changed();
    }

    pub(in crate::node) fn on_report(&mut self, from: NodeId, report: VoterPositionReport) {
        self.controller.on_report(from, report);
    }

    pub(in crate::node) fn ask_promote(
        &mut self,
        request: PromoteRequest,
        epoch: Epoch,
        cx: &Context,
    ) {
        self.controller.ask_promote(request, epoch, cx.now);
    }

    pub(in crate::node) fn put_report(&self, report: &mut NodeReport) {
        report.promote = self.controller.promote_progress();
    }

    pub(in crate::node) fn fill_heartbeat(&self, beat: &mut Beat) {
        beat.no_election = self.controller.blocked_reason().unwrap_or_default().into();
    }
}

fn carry_out(decision: ControllerAction, cx: &mut Context) {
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
        ControllerAction::PackWaits { cause, why } => {
            slog::warn!(cx.log, "a pack is due and can't begin"; "cause" => cause, "why" => why);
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
