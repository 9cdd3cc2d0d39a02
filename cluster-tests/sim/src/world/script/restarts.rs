//! Scripts in which a node starts in a situation that random faults hardly ever produce.
//!
//! * `BAD_BASE`: with a flipped bit among the objects of a base whose checksums are saved.
//! * `LOG_IS_LATE`: it hears the other nodes at once, and gets the Raft log only after seconds.
//! * `LAST_BUT_ONE_LEAVES`: the last voter loses its power just when the other one has left.

use packmaster_proto::admin::RemoveMember;
use packmaster_proto::admin::admin_request::Verb;

use super::forks::ScenarioSpecificStep;
use super::{FOR_NOW_US, MessageKind, Script, ScriptTargetNode, Step};
use crate::client::COUNTERS;
use crate::ledger::DiskCondition;
use crate::world::World;

/// With counters of this length in bytes, the base has several checked blocks of 4 KiB.
const COUNTER_BYTES: usize = 3000;
/// Offset of the flipped bit, in the second block.
const FLIPPED_AT: usize = 6000;
/// Longer than a silent node counts as alive, in microseconds.
const SILENT_US: u64 = 1_500_000;
/// Factor by which the last voter's disk is slowed down.
const SLOW: u64 = 40;
const WITHOUT_LOG: &str = "a node that hears the others waits for the Raft log";
const POWER_FAILS: &str = "the last voter lost its power when the other one left";

/// Expected outcome: the block is repaired before anything reads it.
pub const BAD_BASE: Script = {
    use Step::*;
    Script {
        name: "a node starts with a damaged base",
        steps: &[Commits(6), Fork(ScenarioSpecificStep::DamageBase), Back, Commits(20), Equal],
        reaches: &["file opened although its base is damaged"],
    }
};

/// Expected outcome: the node accepts nothing from the master before it has the Raft log.
pub const LOG_IS_LATE: Script = {
    use Step::*;
    Script {
        name: "the Raft log reaches a started node late",
        steps: &[
            Commits(6),
            Equal,
            Fork(ScenarioSpecificStep::StartWithoutLog),
            Release,
            Commits(2),
            Equal,
        ],
        reaches: &[WITHOUT_LOG],
    }
};

/// Expected outcome: the last voter has the removal on its disk by then, and needs no other vote.
pub const LAST_BUT_ONE_LEAVES: Script = {
    use Step::*;
    Script {
        name: "the last voter restarts just when the other one has left",
        steps: &[
            Fork(ScenarioSpecificStep::MembersChange),
            Commits(6),
            Equal,
            Fork(ScenarioSpecificStep::ShrinkToOne),
        ],
        reaches: &[POWER_FAILS],
    }
};

impl World {
    fn store_long_counters(&mut self) {
        let client = self.who(ScriptTargetNode::Master);
        self.clients[client].quiet = false;
        for counter in 0..COUNTERS {
            self.clients[client].large = COUNTER_BYTES;
            self.clients[client].change_counter(counter);
            self.turn(client, 1000);
            self.wait(|world| world.clients[client].plans_are_done());
        }
    }

    pub(super) fn damage_a_base(&mut self) {
        self.store_long_counters();
        [Step::Pack, Step::Switched].into_iter().for_each(|step| self.step(step));
        // Only checksums of full blocks are saved. So more is appended, until the base's last block is full.
        self.store_long_counters();
        self.step(Step::Equal);
        let node = self.goes_away(ScriptTargetNode::Slave);
        self.stop(node, FOR_NOW_US);
        self.wait(|world| world.hosts[node].process.is_none());
        self.ledger.disk_damaged(node, DiskCondition::Damaged);
        self.hosts[node].medium.lock().flip_current(FLIPPED_AT, 1 << (FLIPPED_AT % 8));
        self.hosts[node].damaged = true;
        self.look(node);
    }

    pub(super) fn start_without_log(&mut self) {
        let master = self.who(ScriptTargetNode::Master);
        let is_plain = |node: &usize| *node != master && !self.ledger.says(*node).leads;
        let node = (0..self.hosts.len()).find(is_plain).expect("there are three nodes");
        self.script().away = Some(node);
        self.dies(node, false, FOR_NOW_US);
        let last = self.commands.iter().map(|(_, index)| *index).max().unwrap_or(0);
        self.raft_index(last + 2);
        self.fork_step(ScenarioSpecificStep::OnMaster(2));
        self.hold_back(MessageKind::Raft);
        self.script().forks.only = Some(node);
        let had = self.ledger.last_seq(node);
        self.comes_back();
        self.wait_for(SILENT_US, |_| false);
        assert!(
            self.ledger.last_seq(node) == had,
            "violated ProvedFirst: node {} follows the master, although the Raft leader is about to tell it what it \
             has missed",
            node + 1
        );
        self.count(WITHOUT_LOG);
        self.script().forks.only = None;
    }

    pub(super) fn shrink_to_one(&mut self) {
        let leads = |node: &usize| self.ledger.says(*node).leads;
        let Some(last) = (0..self.options.nodes).find(leads) else { return };
        let others = Vec::from_iter((0..self.options.nodes).filter(|node| *node != last));
        self.remove_member(others[0], last);
        self.wait_for(SILENT_US, |_| false);
        self.hosts[last].slow = SLOW;
        self.remove_member(others[1], last);
        if self.hosts[others[1]].process.is_none() {
            self.count(POWER_FAILS);
        }
        self.dies(last, true, SILENT_US);
    }

    /// Removes a member, and waits until its process has exited.
    pub(super) fn remove_member(&mut self, node: usize, by: usize) {
        let name = format!("n{}", node + 1);
        let remove = RemoveMember { node: name, force: true, ..RemoveMember::default() };
        self.ask(by, Verb::RemoveMember(remove));
        self.wait(|world| world.hosts[node].process.is_none());
    }
}
