//! Tests of slow elections and promotes, as the leader (node 1) decides about them.

use std::assert_matches;

use packmaster_proto::control::Reason;
use packmaster_proto::control::command::Kind;
use packmaster_proto::{control as pb, replication};

use super::super::controller::ControllerAction;
use super::super::fixture::{ControllerFixture, bytes20};
use super::*;

const PATIENCE_US: u64 = 2_000_000;
/// Transfers enough within a tenth of the patience.
const QUICK: u64 = 10_000;

fn position(seq: u64, offset: u64) -> Option<replication::Position> {
    let tip = replication::Tip { epoch: 1, seq, offset, chain: bytes20(3) };
    Some(replication::Position { generation: 1, base_hash: bytes20(1), tip: Some(tip) })
}

/// Node 2 was elected in epoch 2, has to fetch up to seq 9 from node 3, and is not open.
fn elected() -> ControllerFixture {
    let mut fixture = ControllerFixture::new();
    let reason = Reason::MasterDead.into();
    fixture.ok(Kind::Fence(pb::FenceCommand { epoch: 2, reason, ..Default::default() }));
    fixture.ok(Kind::Elect(pb::Elect {
        epoch: 2,
        master: 2,
        boot: 2,
        voters: vec![1, 2, 3],
        floor: position(9, 900),
        generation: Some(pb::GenerationRecord {
            number: 1,
            base_hash: bytes20(1),
            ..Default::default()
        }),
        floor_holder: 3,
        ..Default::default()
    }));
    for id in 1..=3 {
        let beat = fixture.heartbeat_mut(id);
        (beat.promised, beat.open, beat.position) = (2, false, position(5, 500));
    }
    assert_eq!(fixture.decide(), []);
    fixture
}

fn fence(decisions: Vec<ControllerAction>) -> Option<(i32, u64, String)> {
    match decisions.into_iter().next()? {
        ControllerAction::Propose(Kind::Fence(fence)) => {
            Some((fence.reason, fence.epoch, fence.why))
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_elected_master_that_transfers_data_is_not_replaced() {
    let mut fixture = elected();
    for _ in 0..100 {
        fixture.advance_us(PATIENCE_US / 10);
        fixture.heartbeat_mut(2).opening_moved_bytes += QUICK;
        assert_eq!(fixture.decide(), []);
    }
    fixture.advance_us(PATIENCE_US);
    let (reason, epoch, why) = fence(fixture.decide()).unwrap();
    assert_eq!((reason, epoch), (Reason::NotOpened.into(), 3));
    assert_eq!(why, "n2 is not serving, and has transferred fewer than 16384 bytes in 2000 ms");
}

#[test]
fn an_elected_master_that_transfers_almost_nothing_is_replaced() {
    let mut fixture = elected();
    for _ in 0..9 {
        fixture.advance_us(PATIENCE_US / 10);
        fixture.heartbeat_mut(2).opening_moved_bytes += 1000;
        assert_eq!(fixture.decide(), []);
    }
    fixture.advance_us(PATIENCE_US / 10);
    assert!(fence(fixture.decide()).is_some());
}

#[test]
fn data_transferred_in_another_epoch_does_not_count() {
    let mut fixture = elected();
    fixture.advance_us(PATIENCE_US);
    (fixture.heartbeat_mut(2).promised, fixture.heartbeat_mut(2).opening_moved_bytes) =
        (1, 1 << 30);
    assert!(fence(fixture.decide()).is_some());
}

#[test]
fn a_node_that_has_the_floor_is_preferred_after_the_timeout() {
    let moving = |fixture: &mut ControllerFixture| {
        fixture.advance_us(PATIENCE_US / 4);
        fixture.heartbeat_mut(2).opening_moved_bytes += 1 << 20;
        fence(fixture.decide()).map(|(_, _, why)| why)
    };
    let mut fixture = elected();
    fixture.heartbeat_mut(3).position = position(9, 900);
    assert_eq!([0; 3].map(|_| moving(&mut fixture)), [const { None }; 3]);
    let why = moving(&mut fixture).unwrap();
    assert_eq!(
        why,
        "n2 is not serving after 2000 ms, and n3 already has the data that it is still fetching"
    );

    // A node that cannot open either is not preferred. A master that has the data and waits for its slaves is not
    // replaced.
    let unfit: [fn(&mut Beat); 4] = [
        |beat| beat.quarantined = Some("damaged".into()),
        |beat| beat.failing = "its disk is full".into(),
        |beat| beat.leaving = true,
        |beat| beat.position.as_mut().unwrap().base_hash = bytes20(2),
    ];
    for spoil in unfit {
        let mut fixture = elected();
        fixture.heartbeat_mut(3).position = position(9, 900);
        spoil(fixture.heartbeat_mut(3));
        assert_eq!([0; 9].map(|_| moving(&mut fixture)), [const { None }; 9]);
    }
    let mut fixture = elected();
    (fixture.heartbeat_mut(2).position, fixture.heartbeat_mut(3).position) =
        (position(9, 900), position(9, 900));
    assert_eq!([0; 9].map(|_| moving(&mut fixture)), [const { None }; 9]);
}

/// Node 1 is open in epoch 1.
fn open() -> ControllerFixture {
    let mut fixture = ControllerFixture::new();
    for id in 1..=3 {
        let beat = fixture.heartbeat_mut(id);
        (beat.promised, beat.position) = (1, position(9, 50 << 20));
        (beat.written_seq, beat.file_bytes) = (9, 50 << 20);
    }
    fixture
}

/// A forged promise made a master close with an epoch that Raft had never decided; the same happens if it stops in
/// between. It was alive and answered, so it was not replaced.
#[test]
fn a_master_that_reports_it_is_not_open_is_replaced() {
    let shut: [fn(&mut Beat); 2] = [|beat| beat.open = false, |beat| beat.promised = 1000];
    for shut in shut {
        let mut fixture = open();
        shut(fixture.heartbeat_mut(1));
        assert_eq!(fixture.decide(), []);
        fixture.advance_us(PATIENCE_US - 1000);
        assert_eq!(fixture.decide(), [], "it may be an old word");
        fixture.advance_us(1000);
        let highest = fixture.beats.values().map(|beat| beat.promised).max().unwrap();
        let (reason, epoch, why) = fence(fixture.decide()).unwrap();
        assert_eq!((reason, epoch), (Reason::NotOpened.into(), highest + 1), "{why}");
        assert!(why.starts_with("n1 is the master of epoch 1 but reports that it is not"), "{why}");
    }
}

/// The same for a slave: it had left the master's epoch and accepted nothing from it.
#[test]
fn a_slave_that_has_left_the_epoch_gets_a_new_one() {
    let mut fixture = open();
    fixture.heartbeat_mut(3).promised = 1000;
    assert_eq!(fixture.decide(), []);
    fixture.advance_us(PATIENCE_US);
    let (_, epoch, why) = fence(fixture.decide()).unwrap();
    assert_eq!(epoch, 1001);
    assert!(why.starts_with("n3 has promised epoch 1000, which was never decided"), "{why}");
    let beyond_help: [fn(&mut Beat); 2] =
        [|beat| beat.promised = 1 << 40, |beat| beat.quarantined = Some("it is".into())];
    for spoil in beyond_help {
        let mut fixture = open();
        fixture.heartbeat_mut(3).promised = 1000;
        spoil(fixture.heartbeat_mut(3));
        fixture.decide();
        fixture.advance_us(PATIENCE_US);
        assert_eq!(fixture.decide(), [], "no election helps that");
    }
}

#[test]
fn a_short_time_of_not_being_open_is_ignored() {
    let mut fixture = open();
    for _ in 0..10 {
        fixture.heartbeat_mut(1).open = false;
        assert_eq!(fixture.decide(), []);
        fixture.advance_us(PATIENCE_US / 2);
        assert_eq!(fixture.decide(), []);
        fixture.heartbeat_mut(1).open = true;
        fixture.advance_us(PATIENCE_US / 2);
        assert_eq!(fixture.decide(), []);
    }
}

#[test]
fn an_implausible_promise_is_ignored() {
    let mut fixture = open();
    fixture.heartbeat_mut(1).promised = 4_611_686_018_427_387_903;
    fixture.decide();
    fixture.advance_us(PATIENCE_US);
    assert_eq!(fence(fixture.decide()).unwrap().1, 2);
}

fn ask(fixture: &mut ControllerFixture, target: u64) {
    let asked = PromoteRequest {
        target: NodeId(target),
        asked_by: "ann".into(),
        why: "n2 was asked for".into(),
    };
    let (epoch, now) = (fixture.state.epoch(), fixture.now);
    fixture.controller.request_promotion(asked, epoch, now);
}

#[test]
fn a_target_in_step_is_promoted_at_once() {
    let mut fixture = open();
    fixture.heartbeat_mut(2).position = position(8, (50 << 20) - 1000);
    ask(&mut fixture, 2);
    assert_eq!(fence(fixture.decide()).unwrap().0, i32::from(Reason::Promote));
}

#[test]
fn a_target_that_lacks_much_catches_up_first() {
    let mut fixture = open();
    fixture.heartbeat_mut(2).position = position(8, 10 << 20);
    fixture.set_needs_ms(2, 3000);
    ask(&mut fixture, 2);
    let lacks_bytes = 40 << 20;
    assert_eq!(
        fixture.decide(),
        [ControllerAction::PromoteWaits { target: NodeId(2), lacks_bytes }]
    );
    // All but the last bytes arrive in pieces, which are not on the target's disk yet.
    for _ in 0..38 {
        fixture.advance_us(4_000_000);
        fixture.heartbeat_mut(2).incoming_bytes += 1 << 20;
        assert_eq!(fixture.decide(), []);
    }
    let told = fixture.controller.promote_progress().unwrap();
    assert_eq!((told.target, told.lacks_bytes, &told.called_off[..]), (2, 40 << 20, ""));
    (fixture.heartbeat_mut(2).position, fixture.heartbeat_mut(2).incoming_bytes) =
        (position(9, 50 << 20), 0);
    fixture.set_needs_ms(2, 0);
    assert_eq!(fence(fixture.decide()).unwrap().0, i32::from(Reason::Promote));
}

#[test]
fn a_promote_waits_while_its_target_writes_a_long_transaction() {
    let mut fixture = open();
    fixture.heartbeat_mut(2).position = position(8, 10 << 20);
    fixture.set_needs_ms(2, 3000);
    ask(&mut fixture, 2);
    fixture.decide();
    for _ in 0..10 {
        fixture.advance_us(2_000_000);
        fixture.heartbeat_mut(2).partly_stored_bytes += 3 << 20;
        assert_eq!(fixture.decide(), []);
    }
}

#[test]
fn a_promote_without_progress_is_cancelled_and_the_master_continues() {
    let mut fixture = open();
    fixture.heartbeat_mut(2).position = position(8, 10 << 20);
    fixture.set_needs_ms(2, 3000);
    ask(&mut fixture, 2);
    fixture.decide();
    fixture.advance_us(5_000_000);
    let decided = fixture.decide();
    let [ControllerAction::PromoteCancelled { target: NodeId(2), asked_by, why }] = &decided[..]
    else {
        panic!("{decided:?}")
    };
    assert_eq!(asked_by, "ann");
    assert!(why.starts_with("n2 lacks 41943040 bytes of the master's file"), "{why}");
    assert_eq!(&fixture.controller.promote_progress().unwrap().called_off, why);
    // It stays cancelled, even when the target has everything at last.
    fixture.heartbeat_mut(2).position = position(9, 50 << 20);
    fixture.set_needs_ms(2, 0);
    fixture.advance_us(5_000_000);
    assert_eq!(fixture.decide(), []);
}

#[test]
fn a_promote_whose_target_is_slower_than_the_clients_is_cancelled_with_both_rates() {
    let mut fixture = open();
    fixture.heartbeat_mut(2).position = position(8, 10 << 20);
    fixture.set_needs_ms(2, 3000);
    ask(&mut fixture, 2);
    fixture.decide();
    let mut decide_after = |s: u64| {
        fixture.advance_us(1_000_000);
        fixture.heartbeat_mut(1).file_bytes += 3 << 20;
        fixture.heartbeat_mut(2).position = position(8, (10 + s) << 20);
        fixture.decide()
    };
    assert!((1..60).all(|s| decide_after(s).is_empty()));
    let decided = decide_after(60);
    let [ControllerAction::PromoteCancelled { why, .. }] = &decided[..] else {
        panic!("{decided:?}")
    };
    let expected = "n2 lacks 160.0 MiB of the master's file and cannot catch up: it advances by 1.0 MiB/s, and \
        clients write 3.0 MiB/s";
    assert_eq!(why, expected);
}

#[test]
fn a_target_that_keeps_pace_may_lack_the_commits_on_their_way() {
    let mut fixture = open();
    fixture.heartbeat_mut(2).position = position(7, 42 << 20);
    fixture.set_needs_ms(2, 1000);
    ask(&mut fixture, 2);
    assert_matches!(fixture.decide()[..], [ControllerAction::PromoteWaits { .. }]);
    fixture.set_needs_ms(2, 200);
    assert_eq!(fence(fixture.decide()).unwrap().0, i32::from(Reason::Promote));
}

#[test]
fn a_promote_ends_with_its_epoch() {
    let mut fixture = open();
    fixture.heartbeat_mut(2).position = position(8, 10 << 20);
    fixture.set_needs_ms(2, 3000);
    ask(&mut fixture, 2);
    fixture.decide();
    fixture.elect_node_1_in_epoch(2);
    for id in 1..=3 {
        fixture.heartbeat_mut(id).promised = 2;
    }
    fixture.heartbeat_mut(2).position = position(9, 50 << 20);
    fixture.set_needs_ms(2, 0);
    let decided = fixture.decide();
    let why = "there was another election (epoch 2)".to_string();
    let (target, asked_by) = (NodeId(2), "ann".to_string());
    assert_eq!(decided, [ControllerAction::PromoteCancelled { target, asked_by, why }]);
}
