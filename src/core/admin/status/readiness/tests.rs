//! What the simulator's cuts (`sim/src/world/cuts.rs`) do not reach.

use packmaster_proto::control::{Elect, GenerationRecord, Member};

use super::*;
use crate::admin::status::status;
use crate::admin::view::LastBeat;

/// Nodes 1 to `count`, which hear each other. Node 1 is the open master, and answers.
fn cluster(count: u64) -> ClusterView {
    let mut view =
        ClusterView { own: NodeId(1), silence_ms: 500, beat_ms: 50, ..Default::default() };
    for id in 1..=count {
        let role = "voter".to_owned();
        view.sketch().members.push(Member {
            id,
            name: format!("n{id}"),
            role,
            ..Default::default()
        });
        let beat = Beat { open: id == 1, in_step: true, takes_part: true, ..Default::default() };
        view.heard.insert(NodeId(id), LastBeat { beat, age_ms: 0 });
    }
    view.sketch().mastership = Some(Elect { master: 1, ..Default::default() });
    view.sketch().opened = true;
    view
}

fn heard(view: &mut ClusterView, id: u64) -> &mut LastBeat {
    view.heard.get_mut(&NodeId(id)).unwrap()
}

#[test]
fn a_single_node_needs_nobody() {
    let status = status(&cluster(1));
    assert_eq!((is_master(&status), is_ready(&status)), (Ok("serving master"), Ok("ready")));
}

#[test]
fn late_heartbeats_are_tolerated_up_to_the_limit() {
    let mut view = cluster(2);
    heard(&mut view, 2).age_ms = CUT_OFF_MS - 1;
    assert_eq!(is_ready(&status(&view)), Ok("ready"));
    heard(&mut view, 2).age_ms = CUT_OFF_MS;
    view.silence_ms = 60_000;
    let cut_off = status(&view);
    assert_eq!(is_master(&cut_off), Err(ReadinessFailure::Isolated(IsolationReason::NoMajority)));
    assert_eq!(check_is_slave(&cut_off, None), Err(ReadinessFailure::IsMaster));
    assert_eq!(check_own_health(&cut_off), Ok("sound"));
    view.beat_ms = CUT_OFF_MS;
    assert_eq!(is_ready(&status(&view)), Ok("ready"), "only one heartbeat is missing");
}

#[test]
fn voters_that_take_no_part_or_have_gone_on_do_not_count() {
    let mut view = cluster(3);
    heard(&mut view, 2).beat.takes_part = false;
    assert_eq!(isolation_reason(&view), None);
    heard(&mut view, 3).beat.promised = 1;
    assert_eq!(isolation_reason(&view), Some(IsolationReason::Superseded));
    heard(&mut view, 3).beat.takes_part = false;
    assert_eq!(isolation_reason(&view), Some(IsolationReason::NoMajority));
}

#[test]
fn a_slave_need_not_hear_the_other_slaves() {
    let mut view = ClusterView { own: NodeId(2), ..cluster(5) };
    view.heard.retain(|id, _| id.0 <= 3);
    heard(&mut view, 3).age_ms = 60_000;
    assert_eq!(is_ready(&status(&view)), Ok("ready"));
}

#[test]
fn only_the_election_of_a_pack_is_waited_for() {
    let is_passing = |view: &ClusterView| {
        let status = status(view);
        is_ready(&status).unwrap_err().is_passing(&status)
    };
    let mut view = cluster(2);
    view.sketch().generations.push(GenerationRecord { cut_seq: 9, ..Default::default() });
    heard(&mut view, 2).age_ms = CUT_OFF_MS;
    assert!(!is_passing(&view), "it is cut off");
    view.sketch().opened = false;
    assert!(is_passing(&view));
    view.now_wall_us = SWITCH_MS * 1000;
    assert!(!is_passing(&view), "the pack is long over");
}

#[test]
fn a_switch_is_dated_by_the_leaders_clock_whatever_ours_has_shown() {
    const HOUR_US: u64 = 3_600_000_000;
    let mut view = cluster(2);
    let generation = GenerationRecord { cut_seq: 9, since_wall_us: HOUR_US, ..Default::default() };
    view.sketch().generations.push(generation);
    (view.raft_leader, view.now_wall_us) = (Some(NodeId(2)), 2 * HOUR_US);
    heard(&mut view, 2).age_ms = 0;
    let report = heard(&mut view, 2).beat.report_mut();
    (report.wall_us, report.received_wall_us) = (HOUR_US, 1);
    assert!(status(&view).readiness.switching);
    heard(&mut view, 2).age_ms = SWITCH_MS;
    assert!(!status(&view).readiness.switching);
}
