//! Scripts in which the running nodes are missing something that the cluster has relied on.
//!
//! * `ELECTED_BEHIND`: the only node that may be master lacks commits.
//! * `FILE_IS_LOST`: of the two nodes with the last commits, one is down and the other one has lost its file.
//! * `LOG_IS_LOST`: a node has lost its Raft log, and the leader that would notice is down.
//! * `POWER_FAILS_IN_RAFT`: a node loses its power while it writes an entry of the Raft log.

use packmaster_proto::admin::SetPause;
use packmaster_proto::admin::admin_request::Verb;

use super::forks::ScenarioSpecificStep;
use super::{FOR_NOW_US, Script, ScriptTargetNode, Step};
use crate::disk::LostFile;
use crate::faults::Fault;
use crate::world::World;

const DOWN_US: u64 = 100_000;
/// Factor by which a disk is slowed down, so that writing a Raft log record takes longer than `ANSWERED_US`.
const SLOW: u64 = 400;
/// Time in which the leader gets an answer that does not wait for a disk, in microseconds.
const ANSWERED_US: u64 = 15_000;

/// Expected outcome: the elected node fetches the missing commits from the node that may not be master.
pub const ELECTED_BEHIND: Script = {
    use Step::*;
    Script {
        name: "the elected node lacks commits",
        steps: &[
            Fork(ScenarioSpecificStep::OneNever),
            Commits(6),
            Down(ScriptTargetNode::Slave),
            Commits(4),
            Fork(ScenarioSpecificStep::Exchange),
            Fork(ScenarioSpecificStep::NewMaster),
            Back,
            Commits(2),
            Equal,
        ],
        reaches: &["floor fetched by the elected"],
    }
};

/// Expected outcome: no node is elected until the master is back.
pub const FILE_IS_LOST: Script = {
    use Step::*;
    Script {
        name: "the second copy of the last commits is lost while the master is down",
        steps: &[
            Commits(6),
            Down(ScriptTargetNode::Slave),
            Commits(4),
            Fork(ScenarioSpecificStep::LoseSecondCopy),
            Fork(ScenarioSpecificStep::Exchange),
            Fork(ScenarioSpecificStep::Pass(4000)),
            Back,
            Commits(2),
            Equal,
        ],
        reaches: &["lost data file noticed at a start"],
    }
};

/// Expected outcome: the node that has lost its log does not vote.
pub const LOG_IS_LOST: Script = {
    use Step::*;
    Script {
        name: "a Raft log is lost while the leader is down",
        steps: &[
            Commits(6),
            Fork(ScenarioSpecificStep::LoseRaftLog),
            Fork(ScenarioSpecificStep::Pass(4000)),
            Back,
            Commits(2),
            Equal,
        ],
        reaches: &["node starts without its Raft log"],
    }
};

/// Expected outcome: the node has not acknowledged the entry, so the leader does not accuse it.
pub const POWER_FAILS_IN_RAFT: Script = {
    use Step::*;
    Script {
        name: "the power fails during a record of the Raft log",
        steps: &[
            Commits(6),
            Fork(ScenarioSpecificStep::FailDuringRecord),
            Fork(ScenarioSpecificStep::Pass(2000)),
            Commits(2),
            Equal,
        ],
        reaches: &[],
    }
};

impl World {
    pub(super) fn lose_second_copy(&mut self) {
        let (master, away) = (self.ledger.master(), self.script().away);
        let third = (0..self.hosts.len()).find(|node| ![master, away].contains(&Some(*node)));
        let node = third.expect("there are three nodes");
        self.inject(&Fault::Lose { node, what: LostFile::Data, down_us: DOWN_US });
    }

    pub(super) fn lose_log_without_leader(&mut self) {
        let (leader, node) = self.leader_and_follower();
        self.script().away = Some(leader);
        self.dies(leader, false, FOR_NOW_US);
        self.inject(&Fault::Lose { node, what: LostFile::RaftLog, down_us: DOWN_US });
    }

    pub(super) fn fail_during_record(&mut self) {
        let (leader, node) = self.leader_and_follower();
        self.hosts[node].slow = SLOW;
        self.ask(leader, Verb::SetPause(SetPause { paused: true, ..SetPause::default() }));
        self.wait_for(ANSWERED_US, |_| false);
        self.dies(node, true, DOWN_US);
    }

    pub(super) fn leader_and_follower(&self) -> (usize, usize) {
        let leader = (0..self.hosts.len()).find(|node| self.ledger.says(*node).leads).unwrap_or(0);
        (leader, (leader + 1) % self.hosts.len())
    }
}
