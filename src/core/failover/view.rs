//! What the controller knows when it decides: the replicated state, the heartbeats and the time.

use packmaster_proto::control::Beat;

use super::health::{PeerHealthTable, PeerLiveness};
use super::slow_master;
use super::speed::{ClusterSpeed, Steps};
use super::timing::Timing;
use crate::control::State;
use crate::policy::catch_up::CatchUp;
use crate::policy::commit_space;
use crate::policy::eligible::{CandidateRank, is_allowed_as_master, is_fit_to_take_over};
use crate::policy::links::MemberConnectivity;
use crate::policy::pack_start::PackFacts;
use crate::types::{NodeId, Now};

/// Everything that a decision depends on.
pub struct ControllerView<'a> {
    pub me: NodeId,
    pub now: Now,
    pub state: &'a State,
    pub health: &'a PeerHealthTable,
    pub own_heartbeat: &'a Beat,
    pub timing: &'a Timing,
}

impl ControllerView<'_> {
    /// The newest heartbeat, however old. This node's own is always there.
    pub fn heartbeat(&self, id: NodeId) -> Option<&Beat> {
        if id == self.me { Some(self.own_heartbeat) } else { self.health.heartbeat(id) }
    }

    pub(super) fn peer_status(&self, id: NodeId) -> PeerLiveness {
        if id == self.me {
            PeerLiveness::Alive
        } else {
            self.health.peer_status(id, self.timing.silence_ms, self.now)
        }
    }

    /// Whether the node answers at present, and has sent a heartbeat.
    pub fn is_alive(&self, id: NodeId) -> bool {
        self.peer_status(id) == PeerLiveness::Alive && self.heartbeat(id).is_some()
    }

    /// The newest heartbeat of a node that answers at present.
    pub fn live_heartbeat(&self, id: NodeId) -> Option<&Beat> {
        if self.is_alive(id) { self.heartbeat(id) } else { None }
    }

    /// How near the node is to what is committed. A node that does not answer does not follow.
    pub(crate) fn catch_up(&self, id: NodeId) -> CatchUp {
        self.live_heartbeat(id).map_or(CatchUp::NotFollowing, CatchUp::of)
    }

    /// A time limit for one phase of an election or a pack: `fixed_ms`, and the time of its syncs and round trips.
    pub(super) fn phase_limit_ms(&self, fixed_ms: u64) -> u64 {
        let own = (self.me, self.own_heartbeat.speed.unwrap_or_default());
        let silence_ms = self.timing.silence_ms;
        let speed =
            ClusterSpeed::of_current_voters(own, self.state, self.health, silence_ms, self.now);
        fixed_ms + speed.duration_ms_of(Steps::ELECTION_OR_PACK_PHASE)
    }

    pub(super) fn straggler_ms(&self) -> u64 {
        self.phase_limit_ms(self.timing.straggler_ms)
    }

    pub(crate) fn pack_facts(&self) -> PackFacts<'_> {
        PackFacts::new(self.state, |id| self.live_heartbeat(id))
    }

    pub(super) fn connectivity<'a>(
        &'a self,
    ) -> MemberConnectivity<impl Fn(NodeId) -> Option<&'a Beat>> {
        let silence_limit_ms = self.timing.silence_ms;
        let heartbeat_of = move |id| {
            if id == self.me {
                Some(self.own_heartbeat)
            } else {
                self.health.recent_heartbeat(id, silence_limit_ms, self.now)
            }
        };
        MemberConnectivity { heartbeat_of, silence_limit_ms }
    }

    /// The voters of which a master needs a majority in the long run. With a witness it can do without a slave.
    pub(super) fn voters_master_depends_on(&self) -> Vec<NodeId> {
        if self.state.may_shrink() { self.state.raft_voters() } else { self.state.voters() }
    }

    /// Whether stalled links would keep this node from working as master.
    pub(super) fn is_cut_off(&self, id: NodeId) -> bool {
        self.connectivity().is_cut_off_by_stalls(id, &self.voters_master_depends_on())
    }

    /// Whether the node is neither drained nor paused.
    pub(super) fn is_free_of_maintenance(&self, id: NodeId) -> bool {
        let maintenance = self.state.maintenance();
        !maintenance.is_drained(id) && !maintenance.is_paused(id)
    }

    /// The transfer target, which takes over from a master that continues until then: the best of the voters that are
    /// in sync and may be master, and a current one if there is any.
    pub(super) fn best_in_sync(
        &self,
        master: NodeId,
        fit: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        self.best_successor_where(master, |id, beat| is_fit_to_take_over(beat) && fit(id))
    }

    /// Like `best_in_sync`, among the voters whose files can grow to `end_offset`. If there is no better one,
    /// a voter with a nearly full disk is accepted.
    pub(super) fn best_successor_with_space(
        &self,
        master: NodeId,
        end_offset: u64,
    ) -> Option<NodeId> {
        let has_space = |beat: &Beat| commit_space::can_file_grow_to(beat, end_offset);
        let works = |beat: &Beat| commit_space::is_healthy_except_for_space(beat) && !beat.leaving;
        self.best_successor_where(master, |_, beat| is_fit_to_take_over(beat) && has_space(beat))
            .or_else(|| self.best_successor_where(master, |_, beat| works(beat) && has_space(beat)))
    }

    pub(super) fn best_successor_where(
        &self,
        master: NodeId,
        fit: impl Fn(NodeId, &Beat) -> bool,
    ) -> Option<NodeId> {
        let can_take_over = |id: &NodeId| {
            let is_fit = self.live_heartbeat(*id).is_some_and(|beat| {
                let is_undamaged = beat.rot.as_ref().is_none_or(|rot| rot.bad.is_empty());
                beat.in_step && is_undamaged && fit(*id, beat)
            });
            *id != master
                && is_allowed_as_master(self.state, *id)
                && is_fit
                && !self.is_cut_off(*id)
        };
        // Positions do not count, since the node has everything before it takes over.
        let candidate = |node: NodeId| {
            let priority = self.state.member(node).map_or(0, |member| member.priority);
            CandidateRank { node, priority, ..CandidateRank::default() }
                .with_maintenance(self.state.maintenance())
        };
        let ready = self.state.voters().into_iter().filter(can_take_over);
        // Clients would wait until a node that is not current has caught up. And a priority must not bring back a node
        // that has handed over for its slow disk.
        ready.max_by_key(|id| {
            let rank = candidate(*id);
            let is_preferred = !rank.is_last_resort && !slow_master::is_relieved(self, *id);
            (self.catch_up(*id).is_current(), is_preferred, rank)
        })
    }
}
