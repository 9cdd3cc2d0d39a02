//! Tests of elections when files are damaged or gone.

use std::assert_matches;
use std::collections::BTreeMap;

use packmaster_proto::control as pb;
use packmaster_proto::control::command::Kind;
use packmaster_proto::control::{Elect, Reason};

use super::super::{ElectionOutcome, VoterPositionReport, decide_election};
use crate::control::{ApplyOutcome, State, command};
use crate::failover::controller::ControllerAction;
use crate::failover::fixture::{ControllerFixture, NIGHT_US, bytes20};
use crate::replication::wire::Position;
use crate::types::{BootId, Chain, Epoch, Generation, NodeId, Seq, Tip};

fn chain(fill: u8) -> Chain {
    Chain(bytes20(fill)[..].try_into().unwrap())
}

fn at(epoch: u64, seq: u64) -> Position {
    let tip = Tip { epoch: Epoch(epoch), seq: Seq(seq), offset: 100 * seq, chain: chain(3) };
    Position { generation: Generation(1), base_hash: chain(1), tip }
}

/// A report of a process that was never elected.
fn clean(seq: u64) -> VoterPositionReport {
    VoterPositionReport {
        epoch: Epoch(2),
        boot: BootId(50),
        position: at(1, seq),
        quarantined: None,
        is_recovering: false,
        is_torn: false,
        ack_bound: None,
        next_generation: None,
        is_file_blank: false,
        is_not_stopping: true,
        is_failing: false,
        first_damaged_offset: None,
    }
}

fn damaged(bound: Option<u64>) -> VoterPositionReport {
    let bound = bound.map(|seq| Position { generation: Generation(0), ..at(1, seq) });
    let quarantined = Some("recovering: its file was damaged".into());
    VoterPositionReport { is_recovering: true, quarantined, ack_bound: bound, ..clean(2) }
}

/// Epoch 2 is fenced. Process 1 of node 1 was elected in epoch 1.
fn fenced(nodes: u64) -> State {
    let mut fixture = ControllerFixture::with_node_count(nodes);
    let reason = Reason::MasterSilent.into();
    fixture.ok(Kind::Fence(pb::FenceCommand { epoch: 2, reason, ..Default::default() }));
    fixture.state
}

fn verdict(reports: &[(u64, VoterPositionReport)]) -> ElectionOutcome {
    let state = fenced(3);
    let reports: BTreeMap<NodeId, VoterPositionReport> =
        reports.iter().map(|(id, report)| (NodeId(*id), report.clone())).collect();
    decide_election(&state, state.pending_election().unwrap(), &reports, true)
}

fn elected(reports: &[(u64, VoterPositionReport)]) -> Elect {
    match verdict(reports) {
        ElectionOutcome::Elect(elect) => elect,
        other => panic!("{other:?}"),
    }
}

fn blocked(reports: &[(u64, VoterPositionReport)]) -> String {
    match verdict(reports) {
        ElectionOutcome::Blocked(why) => why,
        other => panic!("{other:?}"),
    }
}

/// Regression: after one flipped bit in two of three files and a restart of all nodes, no master was ever elected.
#[test]
fn a_bound_that_a_whole_file_holds_counts() {
    let elect = elected(&[(1, clean(9)), (2, damaged(Some(9)))]);
    assert_eq!((elect.master, elect.floor_holder, elect.lives), (1, 1, 0));
    assert_eq!(elect.reported, [1, 2]);
    assert!(elect.why.contains("n2, whose damaged file went up to epoch 1 seq 9"), "{}", elect.why);
    // Any majority is enough: what only the third node may have had was not committed.
    let elect = elected(&[(1, clean(9)), (2, damaged(Some(12))), (3, damaged(Some(9)))]);
    assert_eq!(elect.reported, [1, 3]);
    let elect = elected(&[(1, clean(9)), (2, damaged(Some(50))), (3, clean(8))]);
    assert_eq!(elect.reported, [1, 3]);
}

#[test]
fn missing_transactions_block_the_election_and_are_named() {
    let why = blocked(&[(1, clean(9)), (2, damaged(Some(12))), (3, damaged(Some(14)))]);
    assert!(why.contains("seq 10 to 14 may be committed, but no undamaged file has them"), "{why}");
    assert!(why.contains("n1 has everything up to seq 9 of epoch 1"), "{why}");
    assert!(why.contains("n2's damaged file went up to seq 12 of epoch 1"), "{why}");
    let why = blocked(&[(1, clean(9)), (2, damaged(None))]);
    assert!(why.contains("it is unknown whether anything after seq 9 is committed"), "{why}");
    assert!(
        why.contains("it is unknown how far n2's lost file went; n3 has not reported"),
        "{why}"
    );
    // At equal positions in files of one generation, the chains must be equal.
    let mut fork = damaged(Some(9));
    let bound = at(1, 9);
    fork.ack_bound = Some(Position { tip: Tip { chain: chain(8), ..bound.tip }, ..bound });
    blocked(&[(1, clean(9)), (2, fork)]);
}

#[test]
fn the_report_of_the_last_elected_process_is_enough_while_it_runs() {
    let lives = VoterPositionReport { boot: BootId(1), ..clean(9) };
    let both = |first: VoterPositionReport| [(1, first), (2, damaged(None))];
    let elect = elected(&both(lives.clone()));
    assert_eq!((elect.master, elect.lives, &elect.reported[..]), (1, 1, &[1][..]));
    blocked(&both(clean(9)));
    // It has not begun its epoch, so it may lack what the election found.
    let position = at(0, 9);
    blocked(&both(VoterPositionReport { position, ..lives.clone() }));
    // No node would ever acknowledge anything.
    assert_eq!(verdict(&[(1, lives.clone())]), ElectionOutcome::Wait);
    let forgotten =
        VoterPositionReport { quarantined: Some("its Raft log is gone".into()), ..clean(9) };
    blocked(&[(1, lives), (2, forgotten)]);
}

#[test]
fn half_of_the_voters_are_enough_while_another_one_recovers() {
    let voters_elected = |nodes, reports: &[VoterPositionReport]| {
        let (state, reports) =
            (fenced(nodes), (1..).map(NodeId).zip(reports.iter().cloned()).collect());
        match decide_election(&state, state.pending_election().unwrap(), &reports, true) {
            ElectionOutcome::Elect(elect) => Some((elect.master, elect.voters.len())),
            _ => None,
        }
    };
    assert_eq!(voters_elected(2, &[damaged(None), clean(9)]), Some((2, 2)));
    assert_eq!(voters_elected(2, &[clean(9)]), None, "nobody would acknowledge");
    assert_eq!(voters_elected(4, &[damaged(None), clean(8), clean(9)]), Some((3, 4)));
    assert_eq!(voters_elected(4, &[damaged(None), damaged(None), clean(9)]), None);
}

fn torn(seq: u64) -> VoterPositionReport {
    VoterPositionReport { is_torn: true, position: at(1, seq), ..damaged(None) }
}

#[test]
fn torn_voters_count_when_no_voter_may_have_more() {
    let older = |seq| {
        let position = Position { generation: Generation(0), ..at(1, seq) };
        VoterPositionReport { position, ..clean(seq) }
    };
    let with_third = |third| [(1, torn(8)), (2, torn(9)), (3, third)];
    for third in [torn(7), clean(7), older(9), damaged(Some(9))] {
        let elect = elected(&with_third(third));
        assert_eq!((elect.master, elect.floor_holder), (2, 2));
    }
    assert_eq!(elected(&with_third(clean(10))).master, 3);
    assert_eq!(verdict(&with_third(older(10))), ElectionOutcome::Wait, "it rebases");
    for third in [damaged(Some(10)), damaged(None)] {
        assert!(blocked(&with_third(third)).contains("salvage"));
    }
    let why = blocked(&[(1, torn(8)), (2, torn(9))]);
    assert!(why.contains("incomplete on n1 and n2") && why.contains("Start n3"), "{why}");
}

#[test]
fn nodes_that_can_still_report_are_waited_for() {
    let state = fenced(3);
    let reports = BTreeMap::from([(NodeId(1), clean(9)), (NodeId(2), damaged(Some(9)))]);
    assert_eq!(
        decide_election(&state, state.pending_election().unwrap(), &reports, false),
        ElectionOutcome::Wait
    );
}

#[test]
fn the_state_refuses_an_election_by_too_few() {
    let whole =
        elected(&[(1, VoterPositionReport { boot: BootId(1), ..clean(9) }), (2, damaged(None))]);
    let apply = |change: &dyn Fn(&mut Elect)| {
        let mut state = fenced(3);
        let mut elect = whole.clone();
        change(&mut elect);
        state.apply(5, &command(state.epoch(), NIGHT_US, NodeId(1), Kind::Elect(elect)))
    };
    assert_eq!(apply(&|_| ()), ApplyOutcome::Changed);
    assert_eq!(apply(&|elect| elect.reported = vec![1, 3]), ApplyOutcome::Changed);
    for lives in [0, 7] {
        let refused = apply(&|elect| elect.lives = lives);
        assert_matches!(
            &refused,
            ApplyOutcome::Refused(why) if why.reason.0.contains("less than half")
        );
    }
    assert_matches!(
        apply(&|elect| elect.reported = vec![2]),
        ApplyOutcome::Refused(_),
        "not the elected"
    );
    let stranger = apply(&|elect| (elect.reported, elect.lives) = (vec![1, 9], 0));
    assert_matches!(stranger, ApplyOutcome::Refused(_), "a stranger's report counts for nothing");
}

/// While the master is healthy, nothing else would start a new epoch, and the node would recover forever.
#[test]
fn an_epoch_ends_for_a_node_that_counts_from_the_next_on() {
    let fence = |decisions: Vec<ControllerAction>| match &decisions[..] {
        [ControllerAction::Propose(Kind::Fence(fence))] => Some((fence.reason(), fence.target)),
        [] => None,
        other => panic!("{other:?}"),
    };
    for (known, reason) in [(1, Reason::Recover), (0, Reason::NotOpened)] {
        let mut fixture = ControllerFixture::new();
        fixture.beats.values_mut().for_each(|beat| beat.command_level = 1);
        fixture.heartbeat_mut(3).command_level = known;
        assert_eq!(fence(fixture.decide()), None);
        fixture.heartbeat_mut(2).awaits_epoch = 1;
        assert_eq!(fence(fixture.decide()), Some((reason, 1)));
        fixture.elect_node_1_in_epoch(2);
        fixture.heartbeat_mut(2).awaits_epoch = 2;
        fixture.advance_us(59_000_000);
        assert_eq!(fence(fixture.decide()), None, "once a minute");
        fixture.advance_us(2_000_000);
        assert_eq!(fence(fixture.decide()), Some((reason, 1)));
        fixture.elect_node_1_in_epoch(3);
        (fixture.heartbeat_mut(2).awaits_epoch, fixture.heartbeat_mut(2).boot) = (3, 22);
        assert_eq!(fence(fixture.decide()), Some((reason, 1)), "a new process need not wait");
        fixture.heartbeat_mut(2).awaits_epoch = 0;
        fixture.advance_us(100_000_000);
        assert_eq!(fence(fixture.decide()), None);
    }
}

#[test]
fn an_election_only_waits_for_a_node_that_can_rebase() {
    let position = Position { generation: Generation(0), ..at(1, 5) };
    let older = || VoterPositionReport { position, ..clean(5) };
    assert_eq!(verdict(&[(1, clean(9)), (2, older())]), ElectionOutcome::Wait);
    assert_eq!(verdict(&[(1, clean(9)), (2, older()), (3, damaged(None))]), ElectionOutcome::Wait);
    let why = blocked(&[(2, older()), (3, damaged(None))]);
    assert!(why.contains("n2 does not have the current generation yet"), "{why}");
}
