//! The pack that begins because a voter is about to lack the disk space for it.
//!
//! Each node says in its heartbeats whether such a pack is due on its disk (`policy::low_space`). The leader adds no
//! state of its own, so a change of the leader neither repeats nor delays the pack.

use super::{check_cluster_allows_pack, check_majority_in_sync};
use crate::control::AUTOMATIC;
use crate::failover::controller::{Controller, ControllerAction, ControllerView, member_name};
use crate::policy::disk_space;
use crate::policy::low_space::consecutive_failed_packs;
use crate::replication::quorum::majority;
use crate::types::{NodeId, bytes_text};

/// The wait after a failed pack is 4 times as long with each failure, and reaches `Timing::pack_failed_ms` after this
/// many more.
const FAILURES_UNTIL_FULL_BACKOFF: usize = 3;

impl Controller {
    /// Starts a pack if a voter is low on space and the pack would help. Returns true if it did.
    pub(super) fn start_pack_if_space_is_low(
        &mut self,
        view: &ControllerView<'_>,
        out: &mut Vec<ControllerAction>,
    ) -> bool {
        let Some((voter, room_bytes)) = voter_due_for_space_pack(view) else { return false };
        if !view.state.packs_on_low_space() || mutant!(NoPackOnLowSpace) {
            return false;
        }
        let was_interrupted = view.state.pack_again().is_some();
        let may_begin = (self.is_master_open_long_enough(view) || !was_interrupted)
            && self.ms_since_last_pack(view).is_some_and(|rested_ms| rested_ms >= wait_ms(view))
            && check_cluster_allows_pack(view).is_ok()
            && check_majority_in_sync(view).is_ok()
            && has_majority_room_to_pack(view);
        if may_begin {
            let room = bytes_text(room_bytes);
            let cause = format!("disk space is low on {} ({room} left)", member_name(view, voter));
            self.propose_pack_start(view, format!("{AUTOMATIC}, {cause}"), out);
        }
        may_begin
    }
}

fn has_room_for_pack(view: &ControllerView<'_>, id: NodeId) -> bool {
    view.live_heartbeat(id).is_some_and(|beat| disk_space::check(beat).is_ok())
}

/// A voter on which a pack is due and still fits, and its room in bytes. A report about an older file does not count.
fn voter_due_for_space_pack(view: &ControllerView<'_>) -> Option<(NodeId, u64)> {
    let current = view.state.generation()?.number;
    view.state.voters().into_iter().find_map(|id| {
        let beat = view.heartbeat(id)?;
        let is_due =
            beat.pack_space?.is_pack_due && beat.position.as_ref()?.generation == current.0;
        (is_due && has_room_for_pack(view, id)).then(|| (id, disk_space::room_bytes(beat)))
    })
}

/// Whether the master and a majority can build. One full disk must not keep the others from packing.
fn has_majority_room_to_pack(view: &ControllerView<'_>) -> bool {
    let voters = view.state.voters();
    let builders = voters.iter().filter(|id| has_room_for_pack(view, **id)).count();
    builders >= majority(voters.len())
        && view.state.master().is_some_and(|(master, _)| has_room_for_pack(view, master))
}

/// How long no pack begins after the end of the last one.
fn wait_ms(view: &ControllerView<'_>) -> u64 {
    if !view.state.rested().failed {
        return 0;
    }
    let failures = consecutive_failed_packs(view.state.history().map(|entry| entry.kind()));
    let repeated = failures.saturating_sub(1);
    view.timing.pack_failed_ms >> (2 * FAILURES_UNTIL_FULL_BACKOFF.saturating_sub(repeated))
}

#[cfg(test)]
mod tests {
    use packmaster_proto::control::command::Kind;
    use packmaster_proto::control::{PackCancel, Pause, SpaceReport};
    use packmaster_proto::replication::Position;

    use super::*;
    use crate::control::PACK_ON_LOW_SPACE;
    use crate::failover::fixture::ControllerFixture;

    /// Three voters, outside the hours of packs. A pack is due on n2.
    fn due_on_n2() -> ControllerFixture {
        let mut fixture = ControllerFixture::new();
        fixture.apply_setting(PACK_ON_LOW_SPACE, "on");
        fixture.apply_setting("pack.hours", "12-13");
        let beat = fixture.heartbeat_mut(2);
        beat.position = Some(Position { generation: 1, ..Position::default() });
        beat.pack_space = Some(SpaceReport { is_pack_due: true, ..SpaceReport::default() });
        fixture
    }

    fn proposed_pack(fixture: &mut ControllerFixture) -> Option<Kind> {
        fixture.decide().into_iter().find_map(|action| match action {
            ControllerAction::Propose(kind @ Kind::PackStart(_)) => Some(kind),
            _ => None,
        })
    }

    #[test]
    fn the_pack_needs_the_setting_and_room_on_the_master_and_a_majority() {
        type Change = fn(&mut ControllerFixture);
        let cases: [(Change, bool); 7] = [
            (|_| {}, true),
            (|fixture| fixture.heartbeat_mut(3).free_bytes = 0, true),
            (|fixture| fixture.heartbeat_mut(2).free_bytes = 0, false),
            (|fixture| fixture.heartbeat_mut(1).free_bytes = 0, false),
            (|fixture| fixture.heartbeat_mut(2).position = Some(Position::default()), false),
            (|fixture| fixture.apply_setting(PACK_ON_LOW_SPACE, "off"), false),
            (|fixture| fixture.ok(Kind::Pause(Pause { paused: true, ..Pause::default() })), false),
        ];
        for (nth, (change, begins)) in cases.into_iter().enumerate() {
            let mut fixture = due_on_n2();
            change(&mut fixture);
            assert_eq!(proposed_pack(&mut fixture).is_some(), begins, "case {nth}");
        }
    }

    #[test]
    fn each_failure_delays_the_next_pack_longer_also_under_a_new_leader() {
        let mut fixture = due_on_n2();
        for wait_s in [9, 37, 149, 599, 599] {
            let start = proposed_pack(&mut fixture).unwrap();
            fixture.ok(start);
            fixture.ok(Kind::PackCancel(PackCancel { generation: 2, ..PackCancel::default() }));
            fixture.advance_us(wait_s * 1_000_000);
            fixture.controller.reset();
            assert_eq!(proposed_pack(&mut fixture), None, "after {wait_s} s");
            fixture.advance_us(1_000_000);
        }
    }
}
