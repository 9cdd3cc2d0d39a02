//! A script about a node that stays quarantined while its master reaches it.
//!
//! With random faults, a quarantined node restarts within milliseconds, or another node keeps accusing it. Then other
//! rules keep it silent. Here only its Raft log is outdated, so only the Raft leader accuses it. Afterwards it hears
//! only the master, and so does not know whether the others could readmit it.

use packmaster_proto::admin::SetPause;
use packmaster_proto::admin::admin_request::Verb;

use super::forks::ScenarioSpecificStep;
use super::{Script, Step};
use crate::world::World;

const DOWN_US: u64 = 100_000;
/// Time in which a command reaches every Raft log, in microseconds.
const AGREED_US: u64 = 300_000;
/// Time after which an accusation has expired and a silent node no longer counts as alive, in microseconds.
const FORGOTTEN_US: u64 = 2_000_000;
/// Counted if the node is still quarantined when its link to the master works again.
const STAYS: &str = "a quarantined node hears only the master";

/// Expected outcome: the node answers nothing, and comes back when it hears both other nodes.
pub const OUTDATED: Script = {
    use Step::*;
    Script {
        name: "a quarantined node hears only the master",
        steps: &[
            Commits(6),
            Apart,
            Commits(2),
            Equal,
            Fork(ScenarioSpecificStep::ResetRaftLog),
            Fork(ScenarioSpecificStep::OnMaster(3)),
            Fork(ScenarioSpecificStep::Pass(1000)),
            Rest,
            Back,
            Commits(2),
            Equal,
        ],
        reaches: &[STAYS],
    }
};

/// Expected outcome: the node's next process is quarantined too, although no node accuses it.
pub const OUTDATED_RESTARTS: Script = {
    use Step::*;
    Script {
        name: "a quarantined node restarts, and hears only the master",
        steps: &[
            Commits(6),
            Apart,
            Commits(2),
            Equal,
            Fork(ScenarioSpecificStep::ResetRaftLog),
            Fork(ScenarioSpecificStep::RestartAway),
            Fork(ScenarioSpecificStep::OnMaster(3)),
            Fork(ScenarioSpecificStep::Pass(1000)),
            Rest,
            Back,
            Commits(2),
            Equal,
        ],
        reaches: &[STAYS],
    }
};

impl World {
    pub(super) fn restart_away(&mut self) {
        let Some(node) = self.script().away else { return };
        self.dies(node, false, DOWN_US);
        self.wait_for(FORGOTTEN_US, |_| false);
    }

    pub(super) fn reset_raft_log(&mut self) {
        let leader = (0..self.hosts.len()).find(|node| self.ledger.says(*node).leads);
        let (Some(master), Some(leader)) = (self.ledger.master(), leader) else { return };
        let third = (0..self.hosts.len()).find(|node| ![master, leader].contains(node));
        let Some(node) = third.filter(|_| master != leader) else { return };
        self.wait_for(AGREED_US, |_| false);
        let image = self.hosts[node].medium.lock().image();
        for paused in [true, false] {
            self.ask(leader, Verb::SetPause(SetPause { paused, ..Default::default() }));
            self.wait_for(AGREED_US, |_| false);
        }
        self.dies(node, true, DOWN_US);
        self.roll_back(node, &image);
        self.script().away = Some(node);

        self.cut_between(node, master);
        let is_quarantined =
            |world: &World| world.ledger.says(node).boot != 0 && !world.ledger.says(node).counts;
        self.wait(|world| is_quarantined(world));
        let life = self.hosts[node].life;
        self.cut_between(node, leader);
        self.wait_for(FORGOTTEN_US, |_| false);
        self.uncut((node, master));
        self.uncut((master, node));
        self.wait_for(FORGOTTEN_US, |_| false);
        if self.hosts[node].life == life && is_quarantined(self) {
            self.count(STAYS);
        }
    }
}
