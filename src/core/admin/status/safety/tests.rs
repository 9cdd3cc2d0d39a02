//! The status predicts what an election does.

use std::collections::BTreeMap;

use packmaster_proto::control::{
    BadBlocks, ControlState, Elect, FenceCommand, GenerationRecord, Rot,
};
use packmaster_proto::replication::{Position, Tip};
use prost::Message;

use super::*;
use crate::admin::view::LastBeat;
use crate::control::State;
use crate::failover::election::{ElectionOutcome, VoterPositionReport, decide_election};
use crate::replication::wire;
use crate::types::BootId;

/// Small numbers from a seed, so that equal values are frequent.
struct Dice(u64);

impl Dice {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963);
        (self.0 >> 33) % limit
    }

    fn one_in(&mut self, many: u64) -> bool {
        self.below(many) == 0
    }
}

const BASE: [u8; 20] = [9; 20];
const REASONS: [Reason; 4] =
    [Reason::MasterDead, Reason::Promote, Reason::MasterFailing, Reason::HandOver];

fn position(generation: u64, epoch: u64, seq: u64) -> Position {
    let chain = vec![epoch as u8; 20].into();
    let tip = Tip { epoch, seq, offset: 100 * seq, chain };
    Position { generation, base_hash: BASE.to_vec().into(), tip: Some(tip) }
}

fn beat(dice: &mut Dice) -> Beat {
    let bad = BadBlocks { generation: 2, blocks: 1, ..Default::default() };
    Beat {
        boot: 77,
        takes_part: true,
        position: Some(position(
            2 - u64::from(dice.one_in(12)),
            6 + dice.below(2),
            90 + dice.below(3),
        )),
        quarantined: dice.one_in(12).then(|| "its log is gone".into()),
        failing: if dice.one_in(5) { "disk full".into() } else { String::new() },
        leaving: dice.one_in(12),
        rot: dice.one_in(8).then(|| Box::new(Rot { bad: vec![bad], ..Default::default() })),
        ..Default::default()
    }
}

/// Node 1 was elected in epoch 7. In every second situation the next epoch is fenced already.
fn situation(dice: &mut Dice) -> ClusterView {
    let nodes = [3, 4, 5][dice.below(3) as usize];
    let member = |id: u64| packmaster_proto::control::Member {
        id,
        name: format!("n{id}"),
        role: "voter".into(),
        may_be_master: !dice.one_in(8),
        priority: dice.below(3) as i64,
        ..Default::default()
    };
    let members = (1..=nodes).map(member).collect();
    let base_hash = BASE.to_vec().into();
    let generation = GenerationRecord { number: 2, base_hash, ..Default::default() };
    let elect = Elect {
        epoch: 7,
        master: 1,
        boot: 1,
        voters: (1..=nodes).collect(),
        generation: Some(generation.clone()),
        floor: Some(position(2, 6, 80)),
        floor_holder: 1,
        ..Default::default()
    };
    let fence = FenceCommand {
        epoch: 8,
        reason: REASONS[dice.below(4) as usize].into(),
        target: dice.below(nodes + 1),
        ..Default::default()
    };
    let fencing = dice.one_in(2).then_some(fence);
    let maintenance = packmaster_proto::control::Maintenance {
        drained: (1..=nodes).filter(|_| dice.one_in(6)).map(|id| (id, "ann".into())).collect(),
        paused: (2..=nodes).filter(|_| dice.one_in(6)).map(|id| (id, 0)).collect(),
        ..Default::default()
    };
    let state = ControlState {
        maintenance: Some(maintenance),
        format: 1,
        members,
        epoch: if fencing.is_some() { 8 } else { 7 },
        fencing,
        mastership: Some(elect),
        generations: vec![generation],
        ..Default::default()
    };
    let heard = |id: u64| {
        let age_ms = if dice.one_in(8) { 1000 } else { 10 };
        (NodeId(id), LastBeat { beat: beat(dice), age_ms })
    };
    let heard = (1..=nodes).map(heard).collect();
    ClusterView {
        state: crate::admin::testing::sketched(state),
        heard,
        silence_ms: 500,
        ..Default::default()
    }
}

/// What the node of this heartbeat would report.
fn report(member: &Member, beat: &Beat) -> VoterPositionReport {
    VoterPositionReport {
        epoch: Epoch(8),
        boot: BootId(beat.boot),
        position: wire::decode_position("position", beat.position.as_ref()).expect("valid"),
        quarantined: beat.quarantined.clone(),
        is_recovering: false,
        is_torn: false,
        ack_bound: None,
        next_generation: None,
        is_file_blank: false,
        is_not_stopping: member.may_be_master && !beat.leaving,
        is_failing: !beat.failing.is_empty(),
        first_damaged_offset: beat.rot.as_ref().map(|rot| rot.bad[0].offset),
    }
}

/// The name of the node that the voters elect. If no epoch is fenced, the master dies first.
fn elected(view: &ClusterView) -> Option<String> {
    let mut state = view.state.to_protobuf();
    let dead = view.state.pending_election().is_none().then_some(1);
    if dead.is_some() {
        let reason = Reason::MasterDead.into();
        state.fencing = Some(FenceCommand { epoch: 8, reason, ..Default::default() });
        state.epoch = 8;
    }
    let state = State::decode(&state.encode_to_vec()).expect("a possible state");
    let answering = view.state.members().filter(|member| Some(member.id.0) != dead);
    let reports = answering.filter_map(|member| {
        let heard = &view.heard[&member.id];
        (heard.age_ms < view.silence_ms).then(|| (member.id, report(member, &heard.beat)))
    });
    let reports: BTreeMap<NodeId, VoterPositionReport> = reports.collect();
    match decide_election(&state, state.pending_election().expect("fenced"), &reports, true) {
        ElectionOutcome::Elect(elect) => Some(view.name(NodeId(elect.master))),
        ElectionOutcome::Wait | ElectionOutcome::Blocked(_) | ElectionOutcome::Alarm(_) => None,
        ElectionOutcome::BelowItsFile(why) => panic!("{why}"),
    }
}

#[test]
fn the_status_names_the_node_that_an_election_chooses() {
    let mut winners: BTreeMap<Option<String>, u64> = BTreeMap::new();
    for seed in 0..20_000 {
        let view = situation(&mut Dice(seed));
        let predicted = predict_failover(&view).winner;
        assert_eq!(predicted, elected(&view), "seed {seed}: {view:#?}");
        *winners.entry(predicted).or_default() += 1;
    }
    assert!(winners.len() == 6 && winners.values().all(|times| *times > 300), "{winners:?}");
}
