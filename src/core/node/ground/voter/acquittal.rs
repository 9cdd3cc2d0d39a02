//! Ends a quarantine that 0.2.0 has stored because of an accuser with an old state.
//!
//! That version believed a member that knew a former disk (`disks`), and its mark `AMNESIAC` does not say why it was made. If the other
//! nodes have a Raft leader, the node comes back like any outdated one (`outdated`). If they need its vote for that, the mark is removed
//! when all of this holds:
//!
//! * The disk has replaced another one, and the replicated state has it. No other disk was accused wrongly.
//! * All other voters answer, and no member that answers accuses it. An accusation that stands confirms the mark, and so does this version
//!   whenever it makes one (`CONFIRMED`). A confirmed mark ends only by a rejoin.
//! * Its Raft log has everything that any of them has applied.
//!
//! An accuser forgets acknowledgements when it restarts, so the mark may be right all the same. Therefore the node counts as recovering
//! until its file has as much as that of any voter that counts. No election can choose less meanwhile (`failover::election`).

use packmaster_proto::control::Beat;

use crate::node::ground::context::Context;
use crate::node::ground::events::Event;
use crate::node::ground::local_file::tasks::Purpose;
use crate::replication::wire::{self, Position};
use crate::storage::loss::LossBound;
use crate::storage::task::{AMNESIAC, DiskTask};
use crate::types::NodeId;

impl Context {
    /// Ends the quarantine if its mark is not confirmed, and is disproved.
    pub(super) fn acquit_if_disproved(&mut self) {
        if self.voter.amnesia_confirmed || self.is_unproved() || self.is_accused() {
            return;
        }
        let me = self.setup.id;
        let bound = self.control.member(me).and_then(|member| member.disk_uuid);
        if bound != Some(self.setup.disk_uuid) || !self.control.replacements().may_concern(me) {
            return;
        }
        let Some(beats) = self.beats_of_voters() else { return };
        if beats.iter().any(|beat| beat.raft_applied > self.raft.driver.last_index()) {
            return;
        }
        let counting = beats.iter().filter(|beat| beat.quarantined.is_none() && !beat.rejoins);
        let positions =
            counting.filter_map(|beat| wire::position("position", beat.position.as_ref()).ok());
        if let Some(greatest) = positions.max_by_key(|position| position.tip.order()) {
            self.recover_up_to(greatest);
        }
        slog::warn!(
            self.log,
            "the quarantine of this node ends: its disk has replaced another one, and no voter knows of anything that it lacks"
        );
        (self.voter.quarantined, self.voter.amnesiac) = (None, false);
        self.disk(Purpose::Housekeeping, DiskTask::Remove { names: vec![AMNESIAC.into()] });
        self.raft.tick_due_us = self.now.mono_us;
        self.tell(Event::TakesPart);
        self.beat_soon();
    }

    /// The heartbeats of all other voters; None unless all answer. The only voter asks all other members.
    fn beats_of_voters(&self) -> Option<Vec<&Beat>> {
        let mut asked: Vec<NodeId> = self.control.raft_voters();
        if asked == [self.setup.id] {
            asked = self.control.members().map(|member| member.id).collect();
        }
        asked.retain(|id| *id != self.setup.id);
        let beat = |id: &NodeId| self.peers.health.beat(*id).filter(|_| self.is_heard(*id));
        asked.iter().map(beat).collect::<Option<Vec<_>>>().filter(|beats| !beats.is_empty())
    }

    fn recover_up_to(&mut self, Position { generation, tip, .. }: Position) {
        let own = self.voter.recovering.map_or(Some(self.file.durable), |loss| loss.bound);
        // A loss without a bound covers everything already.
        if self.is_witness() || own.is_none_or(|own| own.order() >= tip.order()) {
            return;
        }
        let epoch = self.voter.promised.max(tip.epoch);
        let loss = LossBound { epoch, generation, end: tip.offset, bound: Some(tip) };
        self.voter.recovering = Some(loss);
        self.disk(Purpose::Housekeeping, DiskTask::NoteLoss(loss));
    }
}
