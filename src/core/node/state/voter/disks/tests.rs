use std::sync::Arc;

use packmaster_proto::control::command::Kind as CommandKind;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{
    Beat, ControlState, DiskReplaced, FormerDisk, Member, MemberUp, PeerView, Replacements,
};
use prost::Message;

use crate::control::State;
use crate::node::Core;
use crate::node::state::{RaftLogCondition, voter};
use crate::node::testing::{carry_out, decide, first_of_three, says};
use crate::replication::wire;
use crate::storage::Disk;
use crate::storage::mem::MemDisk;
use crate::storage::task::{AMNESIAC, CONFIRMED};
use crate::types::{NodeId, Now, Seq};

fn at(ms: u64) -> Now {
    Now { mono_us: 1 + ms * 1000, wall_us: 1 }
}

/// Takes one Raft index. In these tests, node N speaks from the disk `[N; 16]`.
fn bind(core: &mut Core, id: u64, disk: u8) {
    let (name, disk_uuid, role) = (format!("n{id}"), vec![disk; 16].into(), "voter".into());
    let member =
        Some(Member { id, name, disk_uuid, role, may_be_master: true, ..Member::default() });
    decide(core, CommandKind::MemberUp(MemberUp { member }));
}

fn replace(core: &mut Core, node: u64, was: u8, disk: u8) {
    let (was, disk_uuid) = (vec![was; 16].into(), vec![disk; 16].into());
    let replaced = DiskReplaced { node, was, disk_uuid, ..DiskReplaced::default() };
    decide(core, CommandKind::DiskReplaced(replaced));
}

/// Node 1, whose disk has replaced disk 9 at index 2.
fn replaced_on(disk: Arc<MemDisk>) -> Core {
    let mut core = first_of_three(disk, at(0));
    bind(&mut core, 1, 9);
    replace(&mut core, 1, 9, 1);
    core
}

fn replaced() -> Core {
    replaced_on(Arc::default())
}

/// A heartbeat whose sender knows this disk of node 1.
fn knows(disk: u8, raft_applied: u64) -> Beat {
    let view = PeerView { node: 1, disk_uuid: vec![disk; 16].into(), ..PeerView::default() };
    Beat { views: vec![view], raft_applied, ..Beat::default() }
}

/// These nodes send their heartbeats for a second.
fn hears(core: &mut Core, beats: &[(u64, Beat)]) {
    let begin_ms = core.cx.now.mono_us / 1000;
    for ms in (begin_ms..begin_ms + 1000).step_by(100) {
        for (from, beat) in beats {
            let out = says(core, at(ms), *from, Kind::Beat(Box::new(beat.clone())));
            carry_out(core, at(ms), out);
        }
    }
}

fn is_believed(mut core: Core, beat: Beat) -> bool {
    hears(&mut core, &[(2, beat)]);
    core.cx.voter.quarantine().is_some()
}

#[test]
fn a_claim_lapses_only_by_a_later_replacement_of_its_disk() {
    assert!(!is_believed(replaced(), knows(9, 1)));
    assert!(is_believed(replaced(), knows(9, 2)), "disk 9 was let in again");
    assert!(is_believed(replaced(), knows(8, 1)), "this state has never had disk 8");
    let successor = Beat { rescues: vec![vec![7; 16].into()], ..knows(9, 1) };
    assert!(is_believed(replaced(), successor), "the index of another cluster");
}

#[test]
fn a_node_without_its_raft_log_believes_only_the_leader_about_its_disk() {
    for (raft_leader, believed) in [(0, false), (2, true)] {
        let mut core = first_of_three(Arc::new(MemDisk::default()), at(0));
        core.cx.voter.raft_log_condition = RaftLogCondition::Lost;
        assert_eq!(is_believed(core, Beat { raft_leader, ..knows(9, 1) }), believed);
    }
}

#[test]
fn a_state_of_the_previous_version_has_its_replacements_in_the_history() {
    let upgraded = || {
        let mut core = replaced();
        let old = ControlState { replacements: None, ..core.cx.control.to_protobuf() };
        core.cx.control = State::decode(&old.encode_to_vec()).unwrap();
        core
    };
    assert!(!is_believed(upgraded(), knows(9, 1)));
    assert!(is_believed(upgraded(), knows(8, 2)));
}

#[test]
fn a_node_with_an_old_state_listens_to_a_disk_that_has_replaced_the_known_one() {
    let told = |disk: u8| {
        let disks = vec![FormerDisk { node: 2, disk_uuid: vec![disk; 16].into(), index: 50 }];
        Some(Replacements { disks, complete_after: 0 })
    };
    let cases = [(told(9), true), (told(8), false), (Some(Replacements::default()), false)];
    for (replacements, listens) in cases {
        let mut core = first_of_three(Arc::new(MemDisk::default()), at(0));
        bind(&mut core, 2, 7);
        replace(&mut core, 2, 7, 9);
        assert!(
            voter::views_of_peers(&core.cx)[0].disk_uuid.is_empty(),
            "no claim before it has heard the node"
        );
        let beat = Beat { raft_applied: 60, replacements, ..Beat::default() };
        hears(&mut core, &[(2, beat.clone())]);
        assert_eq!(core.cx.peers.health().heartbeat(NodeId(2)).is_some(), listens, "{beat:?}");
        assert_eq!(voter::views_of_peers(&core.cx)[0].disk_uuid.is_empty(), listens, "{beat:?}");
    }
}

fn marked(marks: &[&str]) -> Arc<MemDisk> {
    let disk = Arc::new(MemDisk::default());
    drop(first_of_three(disk.clone(), at(0)));
    marks.iter().for_each(|mark| _ = disk.create(mark).unwrap());
    disk
}

#[test]
fn a_mark_of_the_previous_version_ends_when_all_voters_disprove_it() {
    let disk = marked(&[AMNESIAC]);
    let mut core = replaced_on(disk.clone());
    hears(&mut core, &[(2, knows(9, 0))]);
    assert!(core.cx.voter.quarantine().is_some(), "node 3 may know more");
    hears(&mut core, &[(2, knows(9, 0)), (3, knows(1, 70))]);
    assert!(core.cx.voter.quarantine().is_some(), "the Raft log is behind");
    let mut more = core.cx.file.durable_position();
    more.tip.seq = Seq(5);
    let position = Some(wire::encode_position(&more));
    hears(&mut core, &[(2, knows(9, 0)), (3, Beat { position, written_seq: 5, ..knows(1, 0) })]);
    assert!(core.cx.voter.quarantine().is_none() && !disk.exists(AMNESIAC).unwrap());
    assert_eq!(
        voter::acknowledged_upper_bound(&core.cx).map(|bound| bound.tip),
        Some(more.tip),
        "it may have acknowledged that"
    );
}

#[test]
fn a_mark_stays_if_it_is_confirmed_or_the_disk_has_replaced_none() {
    let content = [(2, knows(1, 0)), (3, knows(1, 0))];
    let mut first_disk = first_of_three(marked(&[AMNESIAC]), at(0));
    bind(&mut first_disk, 1, 1);
    let accused = marked(&[AMNESIAC]);
    hears(&mut replaced_on(accused.clone()), &[(2, knows(8, 0)), (3, knows(1, 0))]);
    for mut core in [first_disk, replaced_on(marked(&[AMNESIAC, CONFIRMED])), replaced_on(accused)]
    {
        hears(&mut core, &content);
        assert!(core.cx.voter.quarantine().is_some());
    }
}
