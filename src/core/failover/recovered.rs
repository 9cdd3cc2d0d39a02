//! Ends an epoch so that a recovered node counts again.
//!
//! A node that lost its file and does not know how far it went has everything again once it has all that was committed
//! before an epoch later than the loss (`storage::loss`). While the master is healthy, nothing else would start such an
//! epoch, and the node would recover forever. So the leader starts one when the node has everything that the master has
//! announced. It prefers the same master, clients wait as in any election, and one process causes that at most once a
//! minute.

use packmaster_proto::control::Reason;

use super::controller::{Controller, ControllerAction, ControllerView, member_name};
use crate::control::{AUTOMATIC, RECOVER_FENCE_COMMAND_LEVEL};
use crate::delays::RECOVER_ELECTION_EVERY_MS;
use crate::types::NodeId;

impl Controller {
    /// Fences if a recovered node waits for a new epoch. Returns true if it made a decision.
    pub(super) fn fence_for_recovered_node(
        &mut self,
        view: &ControllerView<'_>,
        master: NodeId,
        out: &mut Vec<ControllerAction>,
    ) -> bool {
        let epoch = view.state.epoch().0;
        let limiter = &mut self.recovery_election_limiter;
        let mut due = None;
        for id in view.state.data_members().map(|member| member.id) {
            if let Some(beat) = view.live_heartbeat(id)
                && beat.awaits_epoch == epoch
                && limiter.try_permit_election(id, beat.boot, RECOVER_ELECTION_EVERY_MS, view)
            {
                due = Some(id);
                break;
            }
        }
        let Some(node) = due else { return false };
        // `NotOpened` has the same effect as `Recover`, and every version knows it.
        let known = |id| view.heartbeat(id).map(|beat| beat.command_level);
        let reason = match view.state.member_lacking_level(RECOVER_FENCE_COMMAND_LEVEL, known) {
            None => Reason::Recover,
            Some(_) => Reason::NotOpened,
        };
        let why = format!(
            "{} has recovered everything that its disk lost, as far as {} knows, and counts again from the next epoch \
             on",
            member_name(view, node),
            member_name(view, master)
        );
        self.start_election(view, reason, Some(master), AUTOMATIC, &why, out);
        true
    }
}
