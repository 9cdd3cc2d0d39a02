//! A node that was asked to stop hands over first.

use crate::delays::STOP_PATIENCE_MS;
use crate::node::ground::context::Context;
use crate::policy::quorums::reports_needed;

impl Context {
    /// This process was asked to stop. `poll_stop` ends it when the others have taken over.
    pub fn on_stop(&mut self) {
        if !self.is_leaving() {
            self.leave();
            self.beat_soon();
        }
    }

    /// Stops when another node is master and Raft leader, or when there is no use in waiting longer.
    pub fn poll_stop(&mut self) {
        let Some(since) = self.leaving_since() else { return };
        let may_wait = self.others_go_on() && self.now.since_ms(since) < STOP_PATIENCE_MS;
        let is_master = self.control.master().is_some_and(|(master, _)| master == self.setup.id);
        if may_wait && (is_master || !self.control.is_open()) {
            return;
        }
        if may_wait && self.raft.driver.is_leader() {
            // While leadership is being transferred, nothing can be proposed. So the target must be alive.
            let heir = self.control.master().map(|(master, _)| master);
            if let Some(heir) = heir.filter(|heir| self.is_heard(*heir)) {
                self.raft.driver.transfer_leader(heir);
            }
            return;
        }
        self.exit("stopped on request", false);
    }

    /// Whether other nodes can take over. They cannot if this node takes no part, or if they are too few for an
    /// election: without this node they would serve no clients.
    fn others_go_on(&self) -> bool {
        let is_leaving = |id| self.peers.health.beat(id).is_some_and(|beat| beat.leaving);
        let voters = self.control.voters();
        let others = voters.iter().filter(|id| **id != self.setup.id);
        let stay = others.filter(|id| self.is_heard(**id) && !is_leaving(**id)).count();
        self.voter.quarantined.is_none()
            && stay >= reports_needed(voters.len(), self.control.may_shrink())
    }
}
