//! The pack that disk space calls for (`policy::pack_start`).
//!
//! The leader adds no state of its own to what the heartbeats say, so a change of the leader neither repeats nor delays
//! the pack.

use packmaster_proto::control::{Beat, Reason};

use crate::control::{AUTOMATIC, Pack, Requester};
use crate::failover::controller::{Controller, ControllerAction, ControllerView, member_name};
use crate::policy::disk_space;
use crate::policy::pack_room::consecutive_failed_packs;
use crate::policy::pack_start::{Purpose, SpaceCause, Start};
use crate::types::{NodeId, bytes_text};

/// The wait after a failed pack is 4 times as long with each failure, and reaches `Timing::pack_failed_ms` after this
/// many more.
const FAILURES_UNTIL_FULL_BACKOFF: usize = 3;

impl Controller {
    /// Starts a pack if disk space calls for one. Returns true if it did.
    pub(super) fn start_pack_if_space_is_low(
        &mut self,
        view: &ControllerView<'_>,
        out: &mut Vec<ControllerAction>,
    ) -> bool {
        if !view.state.packs_on_low_space() || mutant!(NoPackOnLowSpace) {
            return false;
        }
        let facts = view.pack_facts();
        let Some(cause) = facts.space_cause() else { return false };
        let Ok(start) = facts.check_start(Purpose::Pack) else { return false };
        let is_at_once = view.state.pack_again().is_none() && start == Start::Now;
        // A pack that frees little for the sake of one node must not keep the others busy.
        let master = view.state.master().and_then(|(master, _)| view.heartbeat(master)?.pack_space);
        let frees_little = master.is_some_and(|space| !space.would_pack_help);
        if matches!(cause, SpaceCause::Behind(_))
            && frees_little
            && !self.is_pause_between_packs_over(view)
        {
            return false;
        }
        let may_begin = (is_at_once || self.is_master_open_long_enough(view))
            && self.ms_since_last_pack(view).is_some_and(|rested_ms| rested_ms >= wait_ms(view));
        if may_begin {
            let asked_by = Requester::Cluster(Some(&cause_text(view, cause))).to_string();
            self.start_pack(view, start, asked_by, out);
        }
        may_begin
    }

    /// Replaces the master of a pack if the others have room to build, and it has none. The election interrupts the
    /// pack, which then starts again. Returns true if it made a decision.
    pub(super) fn replace_master_without_room(
        &mut self,
        view: &ControllerView<'_>,
        pack: &Pack,
        out: &mut Vec<ControllerAction>,
    ) -> bool {
        let Some((master, _)) = view.state.master() else { return false };
        let has_to_build = view.heartbeat(master).and_then(disk_space::reported_sizes).is_some()
            && !pack.built_bases.contains_key(&master);
        if !has_to_build || view.state.restoring().is_some() || view.state.paused() {
            return false;
        }
        match view.pack_facts().check_room_on_majority() {
            Ok(Start::AfterHandover(successors)) => self.hand_over_for_pack(view, &successors, out),
            _ => false,
        }
    }

    /// Returns false if none of the successors can take over at present.
    pub(super) fn hand_over_for_pack(
        &mut self,
        view: &ControllerView<'_>,
        successors: &[NodeId],
        out: &mut Vec<ControllerAction>,
    ) -> bool {
        let Some((master, _)) = view.state.master() else { return false };
        let is_fit = |id, _: &Beat| successors.contains(&id);
        let Some(target) = view.best_successor_where(master, is_fit) else { return false };
        let why = format!("{} has no disk space for the pack", member_name(view, master));
        self.start_election(view, Reason::Promote, Some(target), AUTOMATIC, &why, out);
        true
    }
}

fn cause_text(view: &ControllerView<'_>, cause: SpaceCause) -> String {
    match cause {
        SpaceCause::Low(voter) => {
            let room = bytes_text(view.heartbeat(voter).map_or(0, disk_space::room_bytes));
            format!("disk space is low on {} ({room} left)", member_name(view, voter))
        }
        SpaceCause::Behind(member) => {
            format!("only the packed file fits on the disk of {}", member_name(view, member))
        }
    }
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
    fn a_master_without_room_hands_over_first_if_it_may() {
        let mut fixture = due_on_n2();
        fixture.heartbeat_mut(1).free_bytes = 0;
        let decided = fixture.decide();
        let [ControllerAction::Propose(Kind::Fence(fence))] = &decided[..] else {
            panic!("{decided:?}")
        };
        assert_eq!((fence.target, &*fence.why), (2, "n1 has no disk space for the pack"));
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
