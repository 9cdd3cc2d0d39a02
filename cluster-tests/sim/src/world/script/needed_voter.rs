//! A script in which one of three voters is down, and an administrator forces the removal of another one.

use super::forks::ScenarioSpecificStep;
use super::{Script, ScriptTargetNode, Step};
use crate::world::World;

const BOTH_REMOVED: &str = "a needed voter left after the absent one";

/// Expected outcome: no election begins until the absent voter is removed as well. Then both leave.
pub const NEEDED_VOTER_LEAVES: Script = {
    use Step::*;
    Script {
        name: "a voter is removed while another one is down",
        steps: &[
            Fork(ScenarioSpecificStep::MembersChange),
            Commits(6),
            Equal,
            Down(ScriptTargetNode::Slave),
            Fork(ScenarioSpecificStep::Pass(2000)),
            Fork(ScenarioSpecificStep::RemoveNeededVoter),
        ],
        reaches: &[BOTH_REMOVED],
    }
};

impl World {
    pub(super) fn remove_needed_voter(&mut self) {
        let (master, absent) =
            (self.who(ScriptTargetNode::Master), self.script().away.expect("a slave is down"));
        let needed = (0..self.options.nodes)
            .find(|node| ![master, absent].contains(node))
            .expect("three nodes");
        let earlier_elections = self.fences.len();
        self.remove_member(needed, master);
        let elections = self.fences.len() - earlier_elections;
        assert!(
            elections == 0,
            "violated RemovalKeepsMajority: {elections} elections for a voter that cannot leave"
        );
        self.remove_member(absent, master);
        self.wait(|world| world.hosts[needed].process.is_none());
        if self.hosts[needed].process.is_none() {
            self.count(BOTH_REMOVED);
        }
    }
}
