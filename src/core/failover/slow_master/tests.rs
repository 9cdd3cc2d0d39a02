use packmaster_proto::control::NodeDrain;
use packmaster_proto::control::command::Kind;

use super::super::fixture::ControllerFixture;
use super::*;

/// Commits wait for the disk of node 1. All nodes are current, and their disks have these rates.
fn with_rates(rates: &[u64]) -> ControllerFixture {
    let mut fixture = ControllerFixture::with_node_count(rates.len() as u64);
    fixture.heartbeat_mut(1).commits_wait_for_disk = true;
    for (id, rate) in (1..).zip(rates) {
        fixture.heartbeat_mut(id).disk_bytes_per_s = *rate;
        fixture.set_needs_ms(id, 0);
    }
    fixture
}

/// Applies the fence, and returns its target.
fn hand_over(fixture: &mut ControllerFixture) -> Result<u64, HandoverObstacle> {
    match fixture.decide().pop() {
        Some(ControllerAction::Propose(Kind::Fence(fence))) => {
            fixture.ok(Kind::Fence(fence.clone()));
            Ok(fence.target)
        }
        _ => Err(fixture.controller.why_slow_master_stays().expect("there is an obstacle")),
    }
}

#[test]
fn a_majority_must_be_known_to_be_twice_as_fast() {
    assert_eq!(hand_over(&mut with_rates(&[100, 200, 900])), Ok(2));
    assert_eq!(hand_over(&mut with_rates(&[100, 100, 900, 900, 900])), Ok(3));
    // A node that has written little reports no rate.
    for rates in [[100, 199, 900], [100, 0, 900], [0, 900, 900]] {
        assert_eq!(hand_over(&mut with_rates(&rates)), Err(HandoverObstacle::NoFasterMajority));
    }
    assert_eq!(hand_over(&mut with_rates(&[100, 900])), Err(HandoverObstacle::Needed));
}

#[test]
fn the_successor_is_in_service_and_lacks_little() {
    let mut fixture = with_rates(&[100, 900, 900]);
    let after = fixture.state.pause_changed();
    fixture.ok(Kind::NodeDrain(NodeDrain { node: 2, drained: true, after, ..Default::default() }));
    fixture.set_needs_ms(3, 3000);
    assert_eq!(hand_over(&mut fixture), Err(HandoverObstacle::NoSuccessor));
    fixture.set_needs_ms(3, 0);
    assert_eq!(hand_over(&mut fixture), Ok(3));
}

#[test]
fn a_handover_that_would_not_help_is_left_out() {
    let mut fixture = with_rates(&[100, 900, 900]);
    fixture.apply_setting("durability", "all");
    assert_eq!(hand_over(&mut fixture), Err(HandoverObstacle::DurabilityAll));
}

#[test]
fn a_master_that_is_elected_again_stays_for_an_hour_under_any_leader() {
    let mut fixture = with_rates(&[100, 900, 900]);
    assert_eq!(hand_over(&mut fixture), Ok(2));
    fixture.elect_node_1_in_epoch(3);
    fixture.controller.reset();
    assert_eq!(hand_over(&mut fixture), Err(HandoverObstacle::Relieved));
    fixture.advance_us(RELIEVED_US);
    assert_eq!(hand_over(&mut fixture), Ok(2));
}
