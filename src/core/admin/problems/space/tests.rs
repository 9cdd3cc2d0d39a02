use packmaster_proto::control::command::Kind;
use packmaster_proto::control::{GarbageMark, PackCancel, Pause, SpaceReport};
use packmaster_proto::replication::Position;

use super::*;
use crate::admin::status::status;
use crate::admin::view::LastBeat;
use crate::failover::fixture::ControllerFixture;
use crate::types::NodeId;

const MIB: u64 = 1 << 20;

/// Three voters with a file of 100 MiB, of which 20 MiB are live, and with this much room.
fn cluster(room_mib: [u64; 3]) -> ControllerFixture {
    let mut fixture = ControllerFixture::new();
    fixture.apply_setting(PACK_ON_LOW_SPACE, "on");
    for (beat, room_mib) in fixture.beats.values_mut().zip(room_mib) {
        beat.file_bytes = 100 * MIB;
        beat.position = Some(Position { generation: 1, ..Position::default() });
        beat.pack_space = Some(SpaceReport {
            is_pack_due: room_mib < 60,
            would_pack_help: true,
            capacity_bytes: (100 + room_mib) * MIB,
            live_bytes: 20 * MIB,
            mark: Some(GarbageMark { file_bytes: 100 * MIB, live_bytes: 20 * MIB }),
            growth_bytes_per_day: MIB,
            ..SpaceReport::default()
        });
    }
    fixture
}

fn report(fixture: &mut ControllerFixture, id: u64) -> &mut SpaceReport {
    fixture.heartbeat_mut(id).pack_space.as_mut().unwrap()
}

fn codes(fixture: &ControllerFixture) -> Vec<String> {
    let heard =
        fixture.beats.iter().map(|(id, beat)| (*id, LastBeat { beat: beat.clone(), age_ms: 0 }));
    let state = fixture.state.clone();
    let view =
        ClusterView { own: NodeId(1), state, heard: heard.collect(), ..ClusterView::default() };
    let codes = status(&view).problems.into_iter().map(|problem| problem.code);
    let of_space = ["no_space_for_pack", "disk_too_small", "pack_needed"];
    codes.filter(|code| of_space.contains(&code.as_str())).collect()
}

#[test]
fn a_pack_that_is_due_is_a_problem_only_if_it_does_not_begin() {
    assert!(codes(&cluster([50, 50, 50])).is_empty());
    let changes: [fn(&mut ControllerFixture); 3] = [
        |fixture| fixture.ok(Kind::Pause(Pause { paused: true, ..Pause::default() })),
        |fixture| fixture.apply_setting(PACK_ON_LOW_SPACE, "off"),
        |fixture| {
            for _ in 0..PACK_FAILURES_BEFORE_WARNING {
                fixture.start_pack();
                fixture.ok(Kind::PackCancel(PackCancel { generation: 2, ..PackCancel::default() }));
            }
        },
    ];
    for change in changes {
        let mut fixture = cluster([50, 50, 50]);
        change(&mut fixture);
        assert_eq!(codes(&fixture), ["pack_needed"]);
    }
}

#[test]
fn a_pack_is_advised_only_if_it_can_start() {
    let advised = |room_mib| {
        let mut fixture = cluster(room_mib);
        fixture.apply_setting(PACK_ON_LOW_SPACE, "off");
        let can_start =
            fixture.with_view(|_, view| view.pack_facts().check_start(Purpose::Pack).is_ok());
        assert_eq!(codes(&fixture).contains(&"pack_needed".to_owned()), can_start, "{room_mib:?}");
        can_start
    };
    assert!(advised([50, 50, 10]) && advised([10, 50, 50]));
    assert!(!advised([50, 10, 10]) && !advised([900, 900, 10]));
}

#[test]
fn a_node_that_waits_for_a_base_is_advised_a_pack_only_if_it_could_hold_that() {
    for (capacity_mib, is_advised) in [(30, true), (22, false)] {
        let mut fixture = cluster([900, 900, 900]);
        fixture.apply_setting(PACK_ON_LOW_SPACE, "off");
        fixture.heartbeat_mut(3).in_step = false;
        fixture.heartbeat_mut(3).file_bytes = MIB;
        report(&mut fixture, 3).capacity_bytes = capacity_mib * MIB;
        assert_eq!(codes(&fixture).contains(&"pack_needed".to_owned()), is_advised);
    }
}

#[test]
fn a_running_mark_hides_no_warning() {
    let mut fixture = cluster([90, 900, 900]);
    let unmarked = SpaceReport { mark: None, live_bytes: 100 * MIB, ..*report(&mut fixture, 1) };
    *report(&mut fixture, 1) = unmarked;
    assert_eq!(codes(&fixture), ["no_space_for_pack"]);
}

#[test]
fn an_outgrown_disk_is_reported_with_the_growth_and_the_time_left() {
    let mut fixture = cluster([59, 900, 900]);
    report(&mut fixture, 1).is_pack_due = false;
    report(&mut fixture, 1).is_outgrown = true;
    assert_eq!(codes(&fixture), ["disk_too_small"]);
    assert_eq!(
        disk_growth_text(&fixture.beats[&NodeId(1)]),
        " Disk use grows by 1.0 MiB per day. At that rate, a pack fits for about 8 days, and the time left until the \
         disk is full is about 59 days."
    );
}
