//! The pack that disk space calls for (`policy::pack_start`).
//!
//! The heartbeats and the history decide, so a change of the leader neither repeats nor delays the pack.

use packmaster_proto::control::Reason;

use super::next::DuePack;
use super::switch::is_ready;
use super::wait::PackWait;
use crate::control::{AUTOMATIC, Pack, Requester};
use crate::failover::controller::{Controller, ControllerAction, ControllerView, member_name};
use crate::policy::disk_space;
use crate::policy::failed_packs::room_handover_reason;
use crate::policy::pack_start::{self, Purpose, SpaceCause, Start};
use crate::types::{NodeId, bytes_text};

impl Controller {
    /// None unless disk space calls for a pack, and the setting allows that.
    pub(super) fn pack_for_space(&mut self, view: &ControllerView<'_>) -> Option<DuePack> {
        let facts = view.pack_facts();
        let cause = facts.check_pack_for_space_is_due().ok()?;
        let mut check = || {
            let start = facts.check_start(Purpose::Pack)?;
            // A pack that frees little for the sake of one node must not keep the others busy.
            let master =
                view.state.master().and_then(|(master, _)| view.heartbeat(master)?.pack_space);
            if matches!(cause, SpaceCause::Behind(_))
                && master.is_some_and(|it| !it.would_pack_help)
            {
                self.check_distance_from_last_pack(view)?;
            }
            if view.state.pack_again().is_some() || start != Start::Now {
                self.check_master_is_settled(view)?;
            }
            if self.pack_scheduler.pause.delays_work_for_space(view) {
                return Err(PackWait::AfterFailures);
            }
            Ok(start)
        };
        let start = check();
        Some(DuePack {
            asked_by: Requester::Cluster(Some(&cause_text(view, cause))).to_string(),
            start,
        })
    }

    pub(super) fn hand_over_for_pack(
        &mut self,
        view: &ControllerView<'_>,
        target: NodeId,
        out: &mut Vec<ControllerAction>,
    ) {
        let Some((master, _)) = view.state.master() else { return };
        let why = format!("{} has no disk space for the pack", member_name(view, master));
        let why = room_handover_reason(&why);
        self.start_election(view, Reason::Promote, Some(target), AUTOMATIC, &why, out);
    }
}

/// None if none of the successors can take over at present.
pub(super) fn successor_for_pack(
    view: &ControllerView<'_>,
    successors: &[NodeId],
) -> Option<NodeId> {
    view.best_successor_where(view.state.master()?.0, |id, _| successors.contains(&id))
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

/// The node that takes over at the switch, if the master has no room to build. An earlier handover would cancel the
/// pack, and on a shared disk the next master would fare no better.
pub(super) fn successor_of_master_without_room(
    view: &ControllerView<'_>,
    pack: &Pack,
) -> Option<NodeId> {
    let (master, _) = view.state.master()?;
    let beat = view.heartbeat(master)?;
    // A master that has begun to build has found the room for that.
    let has_begun = pack.built_bases.contains_key(&master)
        || super::reported_progress(view, pack, master)
            .is_some_and(|progress| progress.phase == "build");
    let lacks_room = disk_space::reported_sizes(beat).is_some()
        && pack_start::check_room(beat, beat).is_err()
        && !has_begun;
    if !lacks_room || view.state.restoring().is_some() || mutant!(MasterWithoutRoomBuilds) {
        return None;
    }
    view.best_successor_where(master, |id, beat| {
        is_ready(view, pack, id) && pack_start::may_take_over(view.state, id, beat)
    })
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
        assert_eq!(
            (fence.target, &*fence.why),
            (2, "n1 has no disk space for the pack (handover for room)")
        );
    }

    #[test]
    fn commits_wait_for_no_pause_until_three_packs_have_failed() {
        let mut fixture = due_on_n2();
        fixture.heartbeat_mut(1).pack_space =
            Some(SpaceReport { holds_commits: true, ..SpaceReport::default() });
        for _ in 0..3 {
            let start = proposed_pack(&mut fixture).unwrap();
            fixture.ok(start);
            fixture.ok(Kind::PackCancel(PackCancel { generation: 2, ..PackCancel::default() }));
            fixture.controller.reset();
        }
        assert_eq!(proposed_pack(&mut fixture), None);
    }

    #[test]
    fn each_failure_delays_the_next_pack_longer_also_under_a_new_leader() {
        let mut fixture = due_on_n2();
        for wait_s in [9, 18, 37, 74, 149, 299, 599, 599] {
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
