//! A script about a node that reports for an election while it is being stopped, and is then the only possible master.
//!
//! The Raft leader may not be master, and the third node is away. So the next master can only be the process that
//! replaces the stopped one. The stopped process had reported that it cannot be master. The leader must ask the new
//! process again.

use super::forks::ScenarioSpecificStep;
use super::{MessageKind, Script, Step};
use crate::world::{Event, World};

/// This node may never be master.
pub(super) const NEVER: usize = 2;
/// Raft leaders are killed up to this many times, until node `NEVER` leads Raft.
const TRIES: usize = 30;
const DOWN_US: u64 = 400_000;
/// Longer than Raft waits before it elects a leader, in microseconds.
const STILL_US: u64 = 1_000_000;
/// Time in which all nodes hear of each other, in microseconds.
const HEARD_US: u64 = 150_000;
/// Time in which the stopped node restarts, is elected and opens, in microseconds.
const AGAIN_US: u64 = 10_000_000;
/// Counted when the election that the stop causes reaches the process which is being stopped.
pub const REPORTED_AT_STOP: &str = "a master was asked for its position while it was being stopped";

/// Expected outcome: the stopped node becomes master when it is back.
pub const STOPPED: Script = {
    use Step::*;
    Script {
        name: "a node that reported while it was being stopped is asked again",
        steps: &[
            Fork(ScenarioSpecificStep::OneNever),
            Commits(6),
            Equal,
            Fork(ScenarioSpecificStep::StopMaster),
            Back,
            Commits(2),
            Equal,
        ],
        reaches: &[REPORTED_AT_STOP],
    }
};

impl World {
    pub(super) fn stop_the_only_master(&mut self) {
        for _ in 0..TRIES {
            let leader = (0..self.hosts.len()).find(|node| self.ledger.says(*node).leads);
            match leader {
                Some(NEVER) => break,
                // The other candidate is paused, so that node `NEVER` is elected. The old leader returns to vote.
                Some(leader) => {
                    let other = 1 - leader;
                    self.hosts[other].stalled = true;
                    self.at(2 * STILL_US, Event::Resume { node: other });
                    self.dies(leader, false, DOWN_US);
                }
                None => {}
            }
            self.wait_for(3 * STILL_US, |world| world.ledger.says(NEVER).leads);
        }
        let opens = |world: &World| (0..NEVER).find(|node| world.ledger.says(*node).is_master);
        self.wait(|world| opens(world).is_some() && world.is_equal());
        let Some(master) = opens(self) else { return };
        // A master that has just woken up knows of no node that could replace it, and would stop at once.
        self.wait_for(HEARD_US, |_| false);
        // The other candidate is cut off just as the master stops, after the Raft leader has begun to count on it.
        let other = 1 - master;
        self.script().away = Some(other);
        for node in (0..self.hosts.len()).filter(|node| *node != other) {
            self.cut_between(node, other);
        }
        let (life, fences) = (self.hosts[master].life, self.fences.len());
        self.stop(master, DOWN_US);
        self.wait(|world| world.hosts[master].life != life || world.fences.len() > fences);
        if self.hosts[master].life == life && self.ledger.says(NEVER).leads {
            self.count(REPORTED_AT_STOP);
        }
        self.wait(|world| world.hosts[master].life != life);
        // The first report of the new process, which it sends without being asked, is lost.
        self.hold_back(MessageKind::Reports);
        self.wait_for_held();
        self.drop_held();
        self.wait_for(AGAIN_US, |world| world.ledger.says(master).is_master);
        assert!(
            self.ledger.says(master).is_master,
            "violated Liveness: node {} is back and a majority is healthy, but there is no master",
            master + 1
        );
    }
}
