//! What heartbeats show of the tails that only a master's own file has seen (`control::unseen_tails`).

use packmaster_proto::control::command::Kind;
use packmaster_proto::control::{Beat, QuarantineCause, TailLost, UnseenTail};

use super::controller::{Controller, ControllerAction, ControllerView};
use crate::control::State;
use crate::control::settings::DURABILITY;
use crate::delays::LOSS_AGAIN_MS;
use crate::replication::quorum::Durability;
use crate::types::NodeId;

/// Whether this heartbeat of the tail's master shows that all it has acknowledged alone is committed, or was cut off.
pub(crate) fn is_shown_by(tail: &UnseenTail, beat: &Beat, state: &State) -> bool {
    if tail.gone_wall_us != 0 || !beat.in_step {
        false
    } else if tail.is_over {
        beat.promised > tail.epoch
    } else {
        state.setting(DURABILITY) != Some(Durability::Local.name())
            && beat.open
            && beat.promised == tail.epoch
            && beat.raft_applied >= state.setting_changed(DURABILITY)
            && beat.acknowledged_seq <= beat.committed_seq
    }
}

/// Such a node gets back what the others have, and so looks later as if it had never had more.
fn has_lost_its_file(beat: &Beat) -> bool {
    let cause = beat.quarantined.as_ref().map(|quarantine| quarantine.cause());
    matches!(cause, Some(QuarantineCause::Recovering | QuarantineCause::AwaitsEpoch))
        && !mutant!(NewDiskShowsTail)
}

impl Controller {
    /// Has Raft record what a heartbeat shows, since its sender may fail again.
    pub(super) fn propose_what_tails_show(
        &mut self,
        view: &ControllerView<'_>,
    ) -> Option<ControllerAction> {
        let state = view.state;
        let mut awaited = state.unseen_tails().iter().filter(|tail| tail.gone_wall_us == 0);
        let shown = awaited.find_map(|tail| {
            let beat = view.live_heartbeat(NodeId(tail.node))?;
            let is_file_gone = has_lost_its_file(beat);
            // Only the master that is serving is known to have a history that lasts.
            let is_present = state.is_open() && beat.promised == state.epoch().0;
            let is_shown =
                is_present && is_shown_by(tail, beat, state) && !mutant!(ShownTailInDoubt);
            let after = state.setting_changed(DURABILITY);
            (is_file_gone || is_shown).then(|| TailLost {
                node: tail.node,
                epoch: tail.epoch,
                is_file_gone,
                after,
                ..TailLost::default()
            })
        })?;
        let is_due = self.unseen_tails_timer.take_if_due(LOSS_AGAIN_MS, view.now);
        is_due.then_some(ControllerAction::Propose(Kind::TailLost(shown)))
    }
}
