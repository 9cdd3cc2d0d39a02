//! At the end of a run without faults, every node restarts, and the last heartbeats of the old processes arrive again.
//! They must cause no election. A master that really restarts must still be noticed at its first heartbeat.

use packmaster_proto::admin::Promote;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::control::PeerMessage;
use packmaster_proto::control::peer_message::Kind;

use super::World;
use super::events::MessageInFlight;

/// Time for the cluster to settle, in microseconds.
const CALM_US: u64 = 1_500_000;
/// Time to notice a restart, in microseconds. It is less than the time for which a heartbeat can be suspect.
const NOTICED_US: u64 = 200_000;

impl World {
    pub(super) fn keep_beat(&mut self, from: usize, message: &PeerMessage) {
        if let Some(Kind::Beat(beat)) = message.kind.as_ref().filter(|_| self.options.late_beats) {
            self.last_heartbeats.insert((from, beat.boot), message.clone());
        }
    }

    pub(super) fn last_late_beats(&mut self) {
        if !self.options.late_beats {
            return;
        }
        for node in 0..self.hosts.len() {
            if self.rng.chance(500) {
                self.stop(node, 50_000);
            } else {
                self.dies(node, false, 50_000);
            }
            self.calm_down();
        }
        self.promote_follower();
        let before = self.fences.len();
        for ((from, boot), message) in self.last_heartbeats.clone() {
            if boot == self.ledger.says(from).boot {
                continue;
            }
            for to in (0..self.hosts.len()).filter(|to| *to != from) {
                let (to_life, era) = (self.hosts[to].life, self.link(from, to).era);
                self.deliver(MessageInFlight {
                    from,
                    to,
                    to_life,
                    era,
                    fragile: false,
                    message: message.clone(),
                });
            }
        }
        self.calm_down();
        assert!(
            self.fences.len() == before,
            "violated LateBeatsHarmless: a heartbeat of an ended process has caused an election"
        );
        self.restart_master();
    }

    /// Promotes a Raft follower. The Raft leader knows when it has restarted itself, so the master under test must be
    /// another node.
    fn promote_follower(&mut self) {
        let follower = (0..self.hosts.len()).find(|node| !self.ledger.says(*node).leads);
        let follower = follower.expect("there are several nodes");
        let promote = Promote { node: format!("n{}", follower + 1), ..Promote::default() };
        self.ask(follower, Verb::Promote(promote));
        self.calm_down();
    }

    /// Restarts the master at once, so no node finds its port closed, and expects an election. The Raft leader stays.
    fn restart_master(&mut self) {
        let master = self.ledger.master().expect("a healthy cluster has a master");
        if self.ledger.says(master).leads {
            return;
        }
        let before = self.fences.len();
        self.dies(master, false, 0);
        self.start(master);
        assert!(
            self.until(self.now + NOTICED_US, |world| world.fences.len() > before),
            "violated LateBeatsHarmless: a master that has restarted is not replaced after {NOTICED_US} us"
        );
        self.count("late heartbeats of a master that does not lead Raft");
        self.calm_down();
    }

    fn calm_down(&mut self) {
        self.until(self.now + CALM_US, |_| false);
        self.rest_equal();
    }
}
