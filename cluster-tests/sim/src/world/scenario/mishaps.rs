//! Faults that last, what the nodes say about them, and an operator who follows their advice.

use std::time::Duration;

use packmaster_core::node::Input;
use packmaster_core::storage::task::RECOVERING;

use super::{INDEFINITELY, Scenario, as_us};
use crate::faults::Fault;
use crate::world::operator::OperatorResult;

impl Scenario {
    // ---- faults ----

    /// The node's host is gone for good.
    pub fn lose_host(&mut self, node: usize) {
        self.absent.insert(node);
        self.world.dies(node, true, as_us(INDEFINITELY));
        self.world.hosts[node].refused = true;
    }

    /// The node's power fails, and it starts again on an empty disk.
    pub fn lose_disk(&mut self, node: usize, downtime: Duration) {
        self.power_off_for(node, downtime);
        self.wipe_disk(node);
    }

    /// Empties the disk of a node that is down.
    pub fn wipe_disk(&mut self, node: usize) {
        self.world.wipe(node);
        self.world.hosts[node].damaged = true;
        self.world.look(node);
    }

    /// Every write of the node fails for this time, since its disk is full.
    pub fn refuse_writes_for(&mut self, node: usize, time: Duration) {
        self.world.inject(&Fault::DiskFull { node, nearly_us: 0, us: as_us(time) });
    }

    /// A bit of the data file flips under the running node.
    pub fn rot_bit(&mut self, node: usize, offset: usize) {
        self.world.hosts[node].medium.lock().flip_alive(offset);
    }

    /// Every message between nodes takes half of this time longer.
    pub fn set_round_trip(&mut self, time: Duration) {
        self.world.round_trip_us = as_us(time);
    }

    /// The master of three voters fails, and FailoverInSteps limits the time until the next one serves.
    pub fn fail_master_and_time_failover(&mut self) {
        self.absent.insert(self.master());
        self.world.fail_master_at_present_speed();
    }

    // ---- what the nodes say and do ----

    /// Whether the node's disk records a loss from which the node has not recovered yet.
    pub fn is_recovering(&self, node: usize) -> bool {
        self.world.hosts[node].medium.lock().durable_names().contains_key(RECOVERING)
    }

    /// Whether the status of the node `asked` says that the node `subject` has stopped itself.
    pub fn is_shown_as_stopped(&self, asked: usize, subject: usize) -> bool {
        let report = self.world.read_status(asked);
        report.is_some_and(|report| report.nodes[subject].stopped.is_some())
    }

    /// The first command in the node's advice that contains these words.
    pub fn advised_command(&self, asked: usize, words: &str) -> Option<String> {
        let mut commands =
            self.world.read_status(asked)?.steps.into_iter().map(|step| step.command);
        commands.find(|command| command.contains(words))
    }

    /// How often the nodes have logged a message that begins with these words.
    pub fn times_logged(&self, words: &str) -> u64 {
        self.world.trace.said(words)
    }

    /// Lets time pass, and counts the events of the simulation. Each wake-up of a process is one.
    pub fn events_within(&mut self, time: Duration) -> u64 {
        let before = self.world.events;
        self.pass(time);
        self.world.events - before
    }

    // ---- the operator ----

    /// The operator changes nothing, and the cluster must do only its periodic work.
    pub fn require_rest(&mut self) {
        self.world.check_comes_to_rest(false);
    }

    /// Like `require_rest`, for long enough to show work that comes back after a pause.
    pub fn require_long_rest(&mut self) {
        self.world.check_comes_to_rest(true);
    }

    /// Asks the proxy to hand its sessions over to a new program, and does not wait. The handover may be given up.
    pub fn reload_proxy(&mut self) {
        self.world.put_proxy(0, Input::Hold(true));
    }

    /// An operator follows the status of this node until the cluster is healthy, as AdviceHeals demands.
    pub fn follow_advice_of(&mut self, asked: usize) {
        let is_healthy = self.world.follow_advice(&[asked]) == OperatorResult::Healthy;
        self.require(is_healthy, "violated AdviceHeals: a needless decision");
    }

    /// A random node restarts. AdviceHeals demands that the first advice of `asked` returns, or is needless by then.
    pub fn restart_before_advice_is_followed(&mut self, asked: usize) {
        let has_advice = self.world.check_first_advice_returns(asked);
        self.expect("there is advice to follow", has_advice);
    }
}
