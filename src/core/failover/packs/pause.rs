//! The leader's pause after failed packs (`policy::failed_packs`), and what ends it early.

use std::collections::BTreeMap;

use packmaster_proto::control as pb;
use serde::{Deserialize, Serialize};

use crate::failover::controller::ControllerView;
use crate::policy::disk_space;
use crate::policy::failed_packs::FailedPacks;
use crate::policy::pack_room::worthwhile_gain_bytes;
use crate::types::{NodeId, Now};

#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::failover) struct PackPause {
    /// The number of the last failure in the history, and when this leader first saw it.
    last_failure: Option<(u64, Now)>,
    /// The greatest capacity with which each voter has failed. So space that comes and goes ends only one pause.
    tried_capacities: BTreeMap<NodeId, u64>,
    /// What the pause has held back in the last decision.
    last_delay: Option<pb::PackPause>,
}

impl PackPause {
    /// Whether a pack or a handover for disk space must wait.
    pub(in crate::failover) fn delays_work_for_space(&mut self, view: &ControllerView<'_>) -> bool {
        let failed = FailedPacks::of(view.state);
        let master = view.state.master().and_then(|(master, _)| view.heartbeat(master)?.pack_space);
        let do_commits_wait =
            master.is_some_and(|space| space.holds_commits) && failed.is_next_pack_awaited();
        let pause_ms = failed.pause_for_space_ms(view.timing.pack_failed_ms);
        let left_ms = if do_commits_wait { None } else { self.left_ms(failed, pause_ms, view) };
        self.note_delay(left_ms, true)
    }

    /// Whether any other automatic pack must wait.
    pub(super) fn delays_other_packs(&mut self, view: &ControllerView<'_>) -> bool {
        let failed = FailedPacks::of(view.state);
        let left_ms =
            self.left_ms(failed, failed.pause_for_garbage_ms(view.timing.pack_failed_ms), view);
        self.note_delay(left_ms, false)
    }

    pub(super) fn last_delay(&self) -> Option<pb::PackPause> {
        self.last_delay
    }

    pub(super) fn forget_delay(&mut self) {
        self.last_delay = None;
    }

    /// Returns whether there is a delay. Work for space is asked about first, and its pause is the shorter one.
    fn note_delay(&mut self, left_ms: Option<u64>, is_for_space: bool) -> bool {
        self.last_delay =
            self.last_delay.or(left_ms.map(|left_ms| pb::PackPause { left_ms, is_for_space }));
        left_ms.is_some()
    }

    /// A pack or a handover begins.
    pub(in crate::failover) fn record_try(&mut self, view: &ControllerView<'_>) {
        if FailedPacks::of(view.state).count == 0 {
            self.tried_capacities.clear();
        }
        self.record_capacities(view);
    }

    /// When this leader first saw the last failure. From then on, it measures the pause with its monotonic clock.
    pub(super) fn first_seen(&mut self, failed: FailedPacks, now: Now) -> Now {
        self.last_failure.take_if(|(number, _)| *number != failed.last_number);
        self.last_failure.get_or_insert((failed.last_number, now)).1
    }

    /// None if the pause is over.
    fn left_ms(
        &mut self,
        failed: FailedPacks,
        pause_ms: u64,
        view: &ControllerView<'_>,
    ) -> Option<u64> {
        if failed.count == 0 {
            return None;
        }
        if self.tried_capacities.is_empty() {
            self.record_capacities(view);
        }
        let seen = self.first_seen(failed, view.now);
        let before_ms = seen.wall_us.saturating_sub(failed.last_wall_us) / 1000;
        let left_ms = pause_ms.saturating_sub(before_ms.saturating_add(view.now.since_ms(seen)));
        let is_running =
            left_ms > 0 && (!self.has_voter_gained_room(view) || mutant!(PauseOutlastsNewRoom));
        is_running.then_some(left_ms)
    }

    fn record_capacities(&mut self, view: &ControllerView<'_>) {
        for voter in view.state.voters() {
            if let Some(sizes) = view.heartbeat(voter).and_then(disk_space::reported_sizes) {
                let tried_bytes = self.tried_capacities.entry(voter).or_default();
                *tried_bytes = sizes.capacity_bytes.max(*tried_bytes);
            }
        }
    }

    /// A gain is worthwhile if it is large beside the live data and beside the room that the voter had. On a large
    /// disk, other programs free a few megabytes all the time.
    fn has_voter_gained_room(&self, view: &ControllerView<'_>) -> bool {
        let gain_bytes_min = view.timing.pack_gain_bytes_min.unwrap_or(u64::MAX);
        view.state.voters().iter().any(|voter| {
            let beat =
                view.heartbeat(*voter).filter(|beat| disk_space::reported_sizes(beat).is_some());
            beat.zip(self.tried_capacities.get(voter)).is_some_and(|(beat, tried_bytes)| {
                let compared_bytes =
                    disk_space::live_bytes(beat).max(tried_bytes.saturating_sub(beat.file_bytes));
                disk_space::capacity_bytes(beat).saturating_sub(*tried_bytes)
                    >= worthwhile_gain_bytes(compared_bytes, gain_bytes_min)
            })
        })
    }
}
