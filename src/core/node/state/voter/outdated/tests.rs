use std::sync::Arc;

use packmaster_proto::control::command::Kind as CommandKind;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Beat, Member, MemberUp, RaftMessage};

use crate::node::state::voter;
use crate::node::testing::{carry_out, decide, first_of_three, says};
use crate::node::{Action, Core};
use crate::raft::HEARTBEAT_MESSAGE_TYPE;
use crate::storage::mem::MemDisk;
use crate::types::{NodeId, Now};

fn at(ms: u64) -> Now {
    Now { mono_us: 1 + ms * 1000, wall_us: 1 }
}

/// Node 1 of three, which knows another disk of node 2 than that which now speaks.
fn node() -> Core {
    node_that_knows([9; 16])
}

fn node_that_knows(disk_of_second: [u8; 16]) -> Core {
    let mut core = first_of_three(Arc::new(MemDisk::default()), at(0));
    let member = Member {
        id: 2,
        name: "n2".into(),
        disk_uuid: disk_of_second.to_vec().into(),
        role: "voter".into(),
        may_be_master: true,
        ..Member::default()
    };
    decide(&mut core, CommandKind::MemberUp(MemberUp { member: Some(member) }));
    core
}

/// Node 2 sends heartbeats for half a second. Returns whether node 1 starts again.
fn hears_second(core: &mut Core, rescues: &[[u8; 16]]) -> bool {
    let rescues: Vec<_> = rescues.iter().map(|id| id.to_vec().into()).collect();
    let before = core.cx.voter.quarantine().cloned();
    (0..5).any(|nth| {
        let beat = Beat { raft_leader: 2, rescues: rescues.clone(), ..Beat::default() };
        let out = says(core, at(nth * 100), 2, Kind::Beat(Box::new(beat)));
        assert!(
            nth > 0 || core.cx.voter.quarantine() == before.as_ref(),
            "a single message proves nothing"
        );
        let out = carry_out(core, at(nth * 100), out);
        out.iter().any(|action| matches!(action, Action::StartAgain { .. }))
    })
}

#[test]
fn a_node_whose_cluster_was_given_up_waits_to_be_let_in() {
    let mut core = node();
    assert!(!hears_second(&mut core, &[]) && core.cx.voter.quarantine().is_none(), "a new disk");
    assert!(hears_second(&mut core, &[[7; 16]]));
    let why = core.cx.voter.quarantine_reason();
    assert!(why.contains("n2 has created a new one") && why.contains("member replace n1"), "{why}");
}

#[test]
fn a_disk_that_is_marked_as_outdated_already_follows_a_successor_too() {
    let mut core = node();
    voter::quarantine_for_rollback("an earlier process has found that", &mut core.cx);
    assert!(hears_second(&mut core, &[[7; 16]]));
}

/// Like [`node`], with node 3 as its Raft leader.
fn follower() -> Core {
    let mut core = node();
    let heartbeat = RaftMessage {
        msg_type: HEARTBEAT_MESSAGE_TYPE,
        from: 3,
        to: 1,
        term: 1,
        ..Default::default()
    };
    let out = says(&mut core, at(0), 3, Kind::Raft(heartbeat));
    carry_out(&mut core, at(0), out);
    core
}

#[test]
fn a_leader_that_has_stepped_down_does_not_keep_its_cluster_alive() {
    let mut core = follower();
    core.cx.peers.health_mut().on_heartbeat(NodeId(3), Beat::default(), at(0));
    assert!(hears_second(&mut core, &[[7; 16]]));
}

/// Somebody has rescued one node although the others still work.
#[test]
fn a_cluster_that_works_is_not_given_up() {
    let mut core = follower();
    assert!(!hears_second(&mut core, &[[7; 16]]) && core.cx.voter.quarantine().is_none());
    let (node, _, told) = core.cx.peers.oddities().iter().next().expect("it is reported");
    assert!(node.0 == 2 && told.text.contains("ctl rescue"), "{}", told.text);
}

/// (Regression: its heartbeats counted. They name other disks than the old nodes have, so these quarantined
/// themselves.)
#[test]
fn a_member_that_has_joined_the_successor_with_its_old_disk_is_ignored() {
    let (mut core, second) = (node_that_knows([2; 16]), NodeId(2));
    let beat = Beat { rescues: vec![vec![7; 16].into()], ..Beat::default() };
    says(&mut core, at(0), 2, Kind::Beat(Box::new(beat)));
    let heartbeat = RaftMessage {
        msg_type: HEARTBEAT_MESSAGE_TYPE,
        from: 2,
        to: 1,
        term: 1,
        ..Default::default()
    };
    says(&mut core, at(1), 2, Kind::Raft(heartbeat));
    assert!(
        core.cx.peers.health().heartbeat(second).is_none()
            && core.cx.raft.driver().leader().is_none()
    );
    says(&mut core, at(2), 2, Kind::Beat(Box::default()));
    assert!(
        core.cx.peers.health().heartbeat(second).is_some(),
        "a single forged heartbeat does not last"
    );
}
