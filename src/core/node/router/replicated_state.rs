//! Applies what Raft has committed, and has the handlers act on the changes of the replicated state.

use packmaster_proto::control::command::Kind as CommandKind;

use super::Core;
use crate::control::{ApplyOutcome, ElectionPhase, Mastership, State};
use crate::node::state::{Act, consensus, members, voter};
use crate::types::Epoch;

impl Core {
    pub(super) fn poll_raft(&mut self) {
        // A request outlives its client. Without a majority, the links would be probed for it without end.
        if self.clients.session_count() == 0
            && !self.proxies.have_clients()
            && !mutant!(LeftClientsWait)
        {
            self.cx.peers.stall_detector_mut().end_wait_of_clients();
        }
        consensus::poll_raft_clock(&mut self.cx);
        if self.cx.raft.driver().has_just_won() {
            // A fence that is proposed now shares the Raft log syncs of the new leader's first entry.
            self.cx.request_controller_run();
            self.poll_controller();
        }
        loop {
            let polled = consensus::poll_raft_driver(&mut self.cx);
            if polled.is_empty() {
                break;
            }
            if let Some(snapshot) = polled.snapshot_to_restore
                && let Some(before) = consensus::install_state_snapshot(&snapshot, &mut self.cx)
            {
                self.admin.on_raft_snapshot_installed(&mut self.cx);
                self.on_control_changed(&before);
            }
            for (index, command) in polled.committed_commands {
                self.apply_command(index, &command);
                if self.cx.has_exited() {
                    return;
                }
            }
            let record = polled.record_to_persist;
            consensus::persist_record_and_send(record, polled.messages, &mut self.cx);
        }
        consensus::compact_raft_log_if_due(&mut self.cx);
        consensus::announce_own_member_data(&mut self.cx);
    }

    pub(in crate::node) fn apply_command(&mut self, index: u64, bytes: &[u8]) {
        let Some(command) = consensus::known_command(index, bytes, &mut self.cx) else { return };
        let before = self.cx.control.clone();
        let outdated = command.on_epoch != before.epoch().0;
        let applied = self.cx.control.apply(index, &command);
        self.admin.on_requested_command_applied(&command, outdated, &applied, &mut self.cx);
        match applied {
            ApplyOutcome::Changed => {
                self.on_control_changed(&before);
                let cx = &mut self.cx;
                match &command.kind {
                    Some(CommandKind::Barrier(barrier)) => self.role.on_barrier(barrier, cx),
                    Some(CommandKind::Rejoin(rejoin)) => cx.voter.on_rejoin(rejoin),
                    Some(CommandKind::LossAccepted(loss)) => members::on_loss_accepted(loss, cx),
                    _ => {}
                }
            }
            ApplyOutcome::Refused(refusal) => {
                let why = refusal.reason;
                slog::debug!(self.cx.log, "command refused"; "index" => index, "why" => %why);
                self.controller_runner.on_state_changed();
            }
        }
    }

    /// Carries out what the cluster has decided.
    fn on_control_changed(&mut self, before: &State) {
        let is_formed = before.mastership().is_none() && self.cx.control.mastership().is_some();
        if is_formed || before.members_changed() != self.cx.control.members_changed() {
            members::on_members_changed(&mut self.cx);
        }
        self.controller_runner.on_state_changed();
        self.cx.request_controller_run();
        self.cx.request_heartbeat();
        self.role.on_control_changed(before, &mut self.cx);
        consensus::log_new_decisions(before, &self.cx);
        consensus::note_reason_of_election(&mut self.cx);
        voter::check_promise_against_elections(&mut self.cx);
        self.act_on_election_phase(before.mastership().map(|old| old.epoch));
        self.generations.on_pack_changed(&mut self.cx);
    }

    /// Acts on the election phase in the replicated state: promises its epoch, or takes this node's role. `known`: the
    /// epoch of the election that this node has already acted upon.
    pub(in crate::node) fn act_on_election_phase(&mut self, known: Option<Epoch>) {
        if !voter::may(Act::FollowEpoch, &self.cx) {
            return;
        }
        match self.cx.control.phase() {
            ElectionPhase::None => {}
            ElectionPhase::Fencing { epoch } => {
                if epoch > self.cx.voter.promised() {
                    self.role.promise_epoch(epoch, &mut self.cx);
                    self.deliver_events();
                }
                self.role.report_position_if_fenced(&mut self.cx);
            }
            ElectionPhase::Elected { .. } => {
                let elected = self.cx.control.mastership().expect("a master was elected").clone();
                if known != Some(elected.epoch) {
                    self.on_elected(&elected);
                }
            }
        }
    }

    fn on_elected(&mut self, elected: &Mastership) {
        if elected.epoch < self.cx.voter.promised() {
            return; // this node has promised a newer epoch
        }
        if elected.epoch > self.cx.voter.promised() {
            self.role.promise_epoch(elected.epoch, &mut self.cx);
            self.deliver_events();
        }
        self.rechain_and_flip_if_elected();
        self.role.take_role_after_election(elected, &mut self.cx);
        self.deliver_events();
    }
}
