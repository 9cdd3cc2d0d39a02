use packmaster_proto::control as pb;
use packmaster_proto::control::command::Kind;

use super::*;
use crate::failover::fixture::ControllerFixture;

/// Epoch 2 is fenced. Node 1 was the master of epoch 1.
fn fenced() -> (State, PendingElection) {
    let mut fixture = ControllerFixture::new();
    let reason = Reason::MasterDead.into();
    fixture.ok(Kind::Fence(pb::FenceCommand { epoch: 2, reason, ..Default::default() }));
    let fence = fixture.state.pending_election().expect("fenced").clone();
    (fixture.state, fence)
}

fn report(state: &State, seq: u64, first_damaged_offset: Option<u64>) -> VoterPositionReport {
    let current = state.generation().expect("agreed");
    let chain = Chain([seq as u8; 20]);
    let tip = Tip { epoch: Epoch(1), seq: Seq(seq), offset: 100 * seq, chain };
    VoterPositionReport {
        epoch: Epoch(2),
        boot: BootId(1),
        position: Position { generation: current.number, base_hash: current.base_hash, tip },
        quarantined: None,
        is_recovering: false,
        is_torn: false,
        ack_bound: None,
        next_generation: None,
        is_file_blank: false,
        is_not_stopping: true,
        is_failing: false,
        first_damaged_offset,
    }
}

/// Takes the seq of each node and the byte from which its file is damaged. Returns the elected node, the floor, and the
/// node that has it.
fn elected(reports: &[(u64, u64, Option<u64>)]) -> Option<(u64, u64, u64)> {
    let (state, fence) = fenced();
    let reports = reports
        .iter()
        .map(|(node, seq, bad)| (NodeId(*node), report(&state, *seq, *bad)))
        .collect();
    match decide_election(&state, &fence, &reports, true) {
        ElectionOutcome::Elect(elect) => {
            let floor = elect.floor.and_then(|floor| floor.tip).map_or(0, |tip| tip.seq);
            Some((elect.master, floor, elect.floor_holder))
        }
        ElectionOutcome::Wait | ElectionOutcome::Blocked(_) => None,
        ElectionOutcome::BelowItsFile(why) | ElectionOutcome::Alarm(why) => panic!("{why}"),
    }
}

#[test]
fn damaged_nodes_are_left_out_if_the_others_are_a_majority() {
    assert_eq!(elected(&[(1, 9, Some(50)), (2, 7, None), (3, 8, None)]), Some((3, 8, 3)));
    assert_eq!(elected(&[(1, 9, None), (2, 7, None), (3, 8, Some(50))]), Some((1, 9, 1)));
}

/// The damaged node may have acknowledged everything up to its position.
#[test]
fn otherwise_an_undamaged_node_must_reach_the_position_of_the_damaged_one() {
    assert_eq!(elected(&[(1, 9, Some(50)), (2, 9, None)]), Some((2, 9, 2)));
    assert_eq!(elected(&[(1, 8, Some(50)), (2, 9, None)]), Some((2, 9, 2)));
    assert_eq!(elected(&[(1, 9, Some(50)), (2, 8, None)]), None, "only the damaged one has seq 9");
    assert_eq!(elected(&[(1, 9, Some(50)), (2, 9, Some(7))]), None, "nobody can give it");
    // The third node reports. Either it has the transactions, or the majority no longer needs the damaged node.
    assert_eq!(elected(&[(1, 9, Some(50)), (2, 8, None), (3, 9, None)]), Some((3, 9, 3)));
    assert_eq!(elected(&[(1, 9, Some(50)), (2, 9, Some(7)), (3, 9, None)]), Some((3, 9, 3)));
}

/// A copy of one cluster's file can start another cluster.
#[test]
fn the_first_epoch_is_above_all_epochs_of_the_file() {
    let members = ControllerFixture::new().state.members().cloned().collect::<Vec<_>>();
    let mut state = State::new(members);
    let fence = |state: &mut State, index: u64, epoch: u64| {
        let reason = Reason::Bootstrap.into();
        let kind = Kind::Fence(pb::FenceCommand { epoch, reason, ..Default::default() });
        let command = crate::control::command(state.epoch(), 0, NodeId(1), kind);
        assert_eq!(state.apply(index, &command), crate::control::ApplyOutcome::Changed);
        state.pending_election().expect("fenced").clone()
    };
    let low = fence(&mut state, 1, 1);
    let (known, _) = fenced();
    let told = |epoch: u64, file: u64| {
        let mut report = VoterPositionReport { epoch: Epoch(epoch), ..report(&known, 5, None) };
        report.position.tip.epoch = Epoch(file);
        report
    };
    let blank = |epoch: u64| VoterPositionReport { is_file_blank: true, ..told(epoch, 0) };
    let reports = |epoch: u64, file: u64| {
        BTreeMap::from([
            (NodeId(1), blank(epoch)),
            (NodeId(2), told(epoch, file)),
            (NodeId(3), blank(epoch)),
        ])
    };
    let judged = decide_election(&state, &low, &reports(1, 7), true);
    assert_eq!(judged, ElectionOutcome::BelowItsFile("n2's file goes up to epoch 7".into()));
    let far = EPOCH_AHEAD_MAX + 2;
    let ElectionOutcome::Alarm(why) = decide_election(&state, &low, &reports(1, far), true) else {
        panic!("far")
    };
    assert!(why.contains("let every node import a copy"), "{why}");
    let high = fence(&mut state, 2, 8);
    let ElectionOutcome::Elect(elect) = decide_election(&state, &high, &reports(8, 7), true) else {
        panic!("high")
    };
    assert_eq!((elect.epoch, elect.master), (8, 2));
}
