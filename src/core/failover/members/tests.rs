use std::assert_matches;

use packmaster_proto::control::command::Kind;
use packmaster_proto::control::member_wait::Cause;
use packmaster_proto::{control as pb, replication};

use crate::failover::controller::ControllerAction;
use crate::failover::fixture::{ControllerFixture, bytes20};
use crate::types::NodeId;

/// Applies what the leader proposes, and opens every epoch, until there is nothing left to do. Returns the steps.
fn settle(fixture: &mut ControllerFixture) -> Vec<String> {
    let mut steps = Vec::new();
    fixture.beats.values_mut().for_each(|beat| beat.raft_applied = fixture.index);
    loop {
        fixture.advance_us(1_000_000);
        let proposed = fixture.decide().into_iter().find_map(|decision| match decision {
            ControllerAction::Propose(kind) => Some(kind),
            ControllerAction::LeadRaft(to) => {
                steps.push(format!("{to} leads Raft"));
                None
            }
            _ => None,
        });
        let Some(kind) = proposed else { return steps };
        steps.push(match &kind {
            Kind::MemberStep(step) => format!("{} {:?}", step.node, step.role()),
            Kind::Fence(fence) => format!("{} leads {:?}", fence.target, fence.voters),
            other => panic!("unexpected: {other:?}"),
        });
        fixture.ok(kind.clone());
        if let Kind::Fence(fence) = kind {
            open(fixture, &fence);
        }
        for beat in fixture.beats.values_mut() {
            beat.raft_applied = fixture.index;
        }
        assert!(steps.len() < 20, "{steps:?}");
    }
}

fn open(fixture: &mut ControllerFixture, fence: &pb::FenceCommand) {
    let (epoch, master) = (fence.epoch, fence.target);
    let tip = replication::Tip { seq: epoch, chain: bytes20(3), ..Default::default() };
    let base_hash = bytes20(1);
    let generation =
        pb::GenerationRecord { number: 1, base_hash: base_hash.clone(), ..Default::default() };
    let elect = pb::Elect {
        epoch,
        master,
        boot: master,
        voters: fence.voters.clone(),
        floor: Some(replication::Position { generation: 1, base_hash, tip: Some(tip) }),
        generation: Some(generation),
        floor_holder: master,
        ..Default::default()
    };
    fixture.ok(Kind::Elect(elect));
    fixture.ok(Kind::Opened(pb::Opened { epoch, seq: epoch + 1, clients_waited_us: 0 }));
    for (id, beat) in &mut fixture.beats {
        (beat.promised, beat.open) = (epoch, id.0 == master);
    }
}

fn add(fixture: &mut ControllerFixture, id: u64, role: &str) {
    let member = pb::Member {
        id,
        name: format!("n{id}"),
        disk_uuid: vec![id as u8; 16].into(),
        role: role.into(),
        may_be_master: true,
        ..Default::default()
    };
    let after = fixture.state.members_changed();
    fixture.ok(Kind::MemberAdded(pb::MemberAdded {
        member: Some(member),
        after,
        ..Default::default()
    }));
    let beat = pb::Beat { boot: id, in_step: false, ..fixture.heartbeat_mut(2).clone() };
    fixture.beats.insert(NodeId(id), beat);
}

fn leaves(fixture: &mut ControllerFixture, node: u64) {
    let after = fixture.state.members_changed();
    fixture.ok(Kind::MemberLeaves(pb::MemberLeaves { node, after, ..Default::default() }));
}

fn fixture() -> ControllerFixture {
    let mut fixture = ControllerFixture::new();
    fixture.beats.values_mut().for_each(|beat| beat.takes_part = true);
    fixture
}

#[test]
fn a_new_member_counts_once_it_has_everything() {
    let mut fixture = fixture();
    add(&mut fixture, 4, "voter");
    assert_eq!(settle(&mut fixture), [""; 0], "it is not in step");
    fixture.heartbeat_mut(4).in_step = true;
    assert_eq!(settle(&mut fixture), ["4 RaftVoter", "1 leads [1, 2, 3, 4]"]);
    add(&mut fixture, 5, "learner");
    fixture.heartbeat_mut(5).in_step = true;
    assert_eq!(settle(&mut fixture), [""; 0]);
}

#[test]
fn a_member_does_not_count_while_it_lacks_what_the_master_cannot_read() {
    let mut fixture = fixture();
    add(&mut fixture, 4, "voter");
    fixture.heartbeat_mut(4).in_step = true;
    for (id, offset) in [(1, 20_000), (4, 9000)] {
        let tip = Some(replication::Tip { offset, ..Default::default() });
        fixture.heartbeat_mut(id).position =
            Some(replication::Position { generation: 1, tip, ..Default::default() });
    }
    let bad = vec![pb::BadBlocks { generation: 1, offset: 8192, ..Default::default() }];
    fixture.heartbeat_mut(1).rot = Some(Box::new(pb::Rot { bad, ..Default::default() }));
    assert_eq!(settle(&mut fixture), [""; 0]);
    fixture.heartbeat_mut(1).rot = None;
    assert_eq!(settle(&mut fixture), ["4 RaftVoter", "1 leads [1, 2, 3, 4]"]);
}

#[test]
fn a_member_leaves_step_by_step() {
    let mut fixture = fixture();
    leaves(&mut fixture, 3);
    assert_eq!(settle(&mut fixture), ["1 leads [1, 2]", "3 RaftLearner", "3 NoMember"]);
    assert!(fixture.state.member(NodeId(3)).is_none());
}

/// Node 1 is the master and the Raft leader: it hands both over, and the next leader removes it.
#[test]
fn a_master_and_leader_hands_over_before_it_leaves() {
    let mut fixture = fixture();
    leaves(&mut fixture, 1);
    assert_eq!(settle(&mut fixture), ["2 leads [2, 3]", "2 leads Raft"]);
}

fn role(fixture: &mut ControllerFixture, node: u64, role: &str) {
    let change = pb::MemberChange { role: Some(role.into()), ..Default::default() };
    let after = fixture.state.members_changed();
    let set = pb::MemberSet { node, after, change: Some(change), ..Default::default() };
    fixture.ok(Kind::MemberSet(set));
}

#[test]
fn a_voter_becomes_a_learner_and_a_voter_again() {
    let mut fixture = fixture();
    role(&mut fixture, 3, "learner");
    assert_eq!(settle(&mut fixture), ["1 leads [1, 2]", "3 RaftLearner"]);
    role(&mut fixture, 3, "voter");
    assert_eq!(settle(&mut fixture), ["3 RaftVoter", "1 leads [1, 2, 3]"]);
    role(&mut fixture, 1, "learner");
    assert_eq!(settle(&mut fixture), ["2 leads [2, 3]", "2 leads Raft"]);
}

fn two_and_a_witness() -> ControllerFixture {
    let mut fixture = ControllerFixture::with_node_count(2);
    fixture.beats.values_mut().for_each(|beat| beat.takes_part = true);
    add(&mut fixture, 3, "witness");
    assert_eq!(settle(&mut fixture), ["3 RaftVoter"]);
    fixture
}

#[test]
fn an_absent_voter_is_dropped_and_returns_but_not_again_and_again() {
    let mut fixture = two_and_a_witness();
    for back in [&["1 leads [1, 2]"][..], &[]] {
        fixture.heartbeat_mut(1).absent = vec![2];
        assert_eq!(settle(&mut fixture), ["1 leads [1]"]);
        fixture.heartbeat_mut(1).absent.clear();
        assert_eq!(settle(&mut fixture), back);
    }
    fixture.advance_us(30_000_000);
    assert_eq!(settle(&mut fixture), ["1 leads [1, 2]"]);
}

#[test]
fn no_voter_is_dropped_without_a_witness_or_with_durability_all() {
    let mut all = two_and_a_witness();
    all.apply_setting("durability", "all");
    for mut fixture in [ControllerFixture::with_node_count(2), all] {
        fixture.heartbeat_mut(1).absent = vec![2];
        assert_eq!(settle(&mut fixture), [""; 0]);
    }
}

fn waits(fixture: &mut ControllerFixture) -> Vec<(u64, Cause, u64)> {
    let waits = fixture.leaders_report().member_waits;
    waits.iter().map(|wait| (wait.node, wait.cause(), wait.other)).collect()
}

#[test]
fn the_leader_reports_what_a_removal_waits_for() {
    let mut fixture = fixture();
    assert_eq!(waits(&mut fixture), []);
    leaves(&mut fixture, 2);
    assert_eq!(waits(&mut fixture), []);
    fixture.heartbeat_mut(3).in_step = false;
    assert_eq!(waits(&mut fixture), [(2, Cause::VoterBehind, 3)]);
    fixture.beats.remove(&NodeId(3));
    assert_eq!(waits(&mut fixture), [(2, Cause::VoterAbsent, 3)]);
}

#[test]
fn a_change_waits_for_one_pack_and_not_for_the_next() {
    let mut fixture = fixture();
    fixture.start_pack();
    leaves(&mut fixture, 2);
    assert_eq!(waits(&mut fixture), [(2, Cause::Pack, 0)]);
    fixture.ok(Kind::PackCancel(pb::PackCancel { generation: 2, ..Default::default() }));
    fixture.start_pack();
    let holding = pb::SpaceReport { holds_commits: true, ..Default::default() };
    fixture.heartbeat_mut(1).pack_space = Some(holding);
    assert_eq!(waits(&mut fixture), [(2, Cause::Pack, 0)], "commits wait for this one");
    fixture.heartbeat_mut(1).pack_space = None;
    let decisions = fixture.decide();
    assert_matches!(
        &decisions[..],
        [ControllerAction::Propose(Kind::Fence(fence))] if fence.voters == [1, 3],
        "{decisions:?}"
    );
}

#[test]
fn automatic_packs_that_follow_each_other_leave_a_joiner_time_to_catch_up() {
    let mut fixture = fixture();
    fixture.apply_setting("pack.bytes", "1000");
    fixture.apply_setting("pack.min_distance", "0s");
    fixture.start_pack();
    fixture.ok(Kind::PackCancel(pb::PackCancel { generation: 2, ..Default::default() }));
    fixture.decide();
    add(&mut fixture, 4, "voter");
    fixture.heartbeat_mut(1).tail_bytes = 1000;
    fixture.advance_us(600_000_000);
    assert!(fixture.leaders_report().pack_waits.starts_with("n4 is catching up"));
    fixture.heartbeat_mut(4).outrun = Some(pb::Outrun::default());
    assert_eq!(fixture.leaders_report().pack_waits, "", "it cannot catch up");
    fixture.heartbeat_mut(4).outrun = None;
    fixture.advance_us(3_000_000_000);
    assert_eq!(fixture.leaders_report().pack_waits, "", "it has had an hour");
}
