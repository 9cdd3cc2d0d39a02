//! What an operator does in a story, apart from single commands.

use super::{Scenario, as_us, millis};
use crate::world::operator::OperatorResult;

impl Scenario {
    /// The node starts again on an empty disk, which nobody has admitted.
    pub fn put_in_new_disk(&mut self, node: usize) {
        self.world.dies(node, true, as_us(millis(200)));
        self.world.wipe(node);
        self.world.hosts[node].damaged = true;
        self.world.look(node);
    }

    /// The operator runs what the status of this node advises, until the cluster is healthy.
    pub fn follow_advice_of(&mut self, node: usize) {
        let result = self.world.follow_advice(&[node]);
        self.expect("no decision is needed", matches!(result, OperatorResult::Healthy));
    }

    /// The operator changes nothing, and the cluster must do only its periodic work.
    pub fn require_rest(&mut self) {
        self.world.check_comes_to_rest(false);
    }

    /// Whether the status of the node `asked` says that the node `subject` has stopped itself.
    pub fn is_shown_as_stopped(&self, asked: usize, subject: usize) -> bool {
        let report = self.world.read_status(asked);
        report.is_some_and(|report| report.status.nodes[subject].stopped.is_some())
    }
}
