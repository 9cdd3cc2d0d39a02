//! Scripts about a master that had written more than its successor, and loses these transactions.
//!
//! * `LONGER_FORK`: the old master takes part in an election before it has cut its file back.
//! * `TOLD_AHEAD`: the old master's client learns of these transactions before a commit. The next master has other
//!   transactions at their seqs.

use super::forks::ScenarioSpecificStep;
use super::{FOR_NOW_US, MessageKind, Script, ScriptTargetNode, Step};
use crate::client::Client;
use crate::world::World;

/// Counted when the old master has the longest file, and the new one has died.
const LONGEST_IS_OLDER: &str = "the longest file in an election is of an older epoch";
/// Counted when a commit waits behind several others that only the master has.
const BEHIND_OTHERS: &str = "a client commits behind transactions that will be lost";

/// Expected outcome: the election prefers the shorter file of the newer epoch.
pub const LONGER_FORK: Script = {
    use Step::*;
    Script {
        name: "the longest file in an election is of an older epoch",
        steps: &[
            Commits(6),
            Local,
            Commits(2),
            Equal,
            Hold(MessageKind::Appends),
            Fork(ScenarioSpecificStep::OnMaster(6)),
            Down(ScriptTargetNode::Master),
            Drop,
            Fork(ScenarioSpecificStep::NewMaster),
            Fork(ScenarioSpecificStep::OnMaster(1)),
            Fork(ScenarioSpecificStep::Exchange),
            Fork(ScenarioSpecificStep::NewMaster),
            Back,
            Commits(2),
            Equal,
        ],
        reaches: &[LONGEST_IS_OLDER, "orphan made"],
    }
};

/// Expected outcome: the commit conflicts with those of the new master's client.
pub const TOLD_AHEAD: Script = {
    use Step::*;
    Script {
        name: "a commit counts on transactions that its client was told of, and that are lost",
        steps: &[
            Commits(6),
            Equal,
            Hold(MessageKind::Appends),
            Fork(ScenarioSpecificStep::CommitBehindOthers),
            CutOff(ScriptTargetNode::Master),
            Drop,
            Fork(ScenarioSpecificStep::NewMaster),
            Fork(ScenarioSpecificStep::OnMaster(2)),
            Back,
            Fork(ScenarioSpecificStep::Pass(2000)),
            Commits(2),
            Equal,
        ],
        reaches: &[BEHIND_OTHERS, "orphan made"],
    }
};

impl World {
    pub(super) fn exchange_masters(&mut self) {
        let (Some(old), new) = (self.script().away, self.who(ScriptTargetNode::Master)) else {
            return;
        };
        if self.ledger.last_seq(old) > self.ledger.last_seq(new) {
            self.count(LONGEST_IS_OLDER);
        }
        self.dies(new, false, FOR_NOW_US);
        self.comes_back();
        self.script().away = Some(new);
    }

    /// Three more clients of the master change a counter each. Then the master's usual client changes another counter.
    pub(super) fn commit_behind_others(&mut self) {
        let master = self.who(ScriptTargetNode::Master);
        let before = self.ledger.last_seq(master);
        for counter in 1..=3 {
            let mut client = Client::new(2000 + counter as u64);
            client.probing = Some(master);
            client.change_counter(counter);
            self.clients.push(client);
            self.turn(self.clients.len() - 1, 1000);
        }
        self.wait(|world| world.ledger.last_seq(master) == before + 3);
        self.commit_alone(master);
        if self.ledger.last_seq(master) == before + 4 {
            self.count(BEHIND_OTHERS);
        }
    }
}
