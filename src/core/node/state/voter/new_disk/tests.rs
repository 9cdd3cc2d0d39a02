use std::sync::Arc;

use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Beat, Member, RaftMessage};

use crate::node::handlers::heartbeats;
use crate::node::state::voter;
use crate::node::testing::{carry_out, says, setup_of};
use crate::node::{Action, Core, Input, Setup, start};
use crate::storage::mem::MemDisk;
use crate::storage::promise;
use crate::storage::task::DiskTask;
use crate::types::{Epoch, NodeId, Now};

const NOW: Now = Now { mono_us: 1, wall_us: 1 };
const REQUEST_PRE_VOTE: u32 = 17;

fn node(disk: &Arc<MemDisk>, born: bool) -> Core {
    start(setup_of(3, disk.clone(), born), NOW).expect("a good disk").0
}

fn beat(from: u64, raft_blank: bool) -> (u64, Kind) {
    let founders = vec![1, 2, 3];
    (from, Kind::Beat(Box::new(Beat { raft_blank, founders, ..Beat::default() })))
}

fn hears(core: &mut Core, (from, kind): (u64, Kind)) -> Vec<Action> {
    let out = says(core, NOW, from, kind);
    carry_out(core, NOW, out)
}

fn votes(core: &mut Core) -> bool {
    let ask =
        RaftMessage { msg_type: REQUEST_PRE_VOTE, to: 1, from: 3, term: 1, ..Default::default() };
    let out = hears(core, (3, Kind::Raft(ask)));
    out.iter().any(|action| match action {
        Action::Send { to: NodeId(3), message } => matches!(message.kind, Some(Kind::Raft(_))),
        _ => false,
    })
}

/// One configuration lists two members, and the others three: each part could take itself for the majority.
#[test]
fn new_nodes_with_different_members_form_no_cluster() {
    let disk = Arc::new(MemDisk::default());
    let mut core = node(&disk, false);
    hears(&mut core, beat(2, true));
    let founders = vec![1, 3];
    let other = Beat { raft_blank: true, founders, ..Beat::default() };
    hears(&mut core, (3, Kind::Beat(Box::new(other))));
    assert!(core.cx.voter.has_new_disk() && !votes(&mut core));
    let told = heartbeats::node_problem_text(&core.cx).unwrap();
    assert!(told.contains("n3 lists the members [1, 3], and this node [1, 2, 3]"), "{told}");
}

#[test]
fn new_nodes_form_a_cluster_when_all_of_them_are_new() {
    let disk = Arc::new(MemDisk::default());
    let mut core = node(&disk, false);
    hears(&mut core, beat(2, true));
    assert!(!votes(&mut core), "node 3 may have a Raft log");
    hears(&mut core, beat(3, true));
    assert!(votes(&mut core));
    assert_eq!(promise::read(&*disk).unwrap(), Some(Epoch(0)));
    assert!(!node(&disk, true).cx.voter.has_new_disk(), "the next process remembers it");
}

/// Members cannot connect while the node imports or opens its file.
#[test]
fn the_time_of_a_slow_start_does_not_count_as_listening() {
    let setup = Setup { found_after_ms: 400, ..setup_of(1, Arc::new(MemDisk::default()), false) };
    let mut core = start(setup, NOW).expect("a good disk").0;
    let is_new = [1000, 1399, 1400].map(|ms| {
        let (now, mut out) = (Now { mono_us: 1 + ms * 1000, wall_us: 1 }, Vec::new());
        core.step(now, Input::Tick, &mut out);
        carry_out(&mut core, now, out);
        core.cx.voter.has_new_disk()
    });
    assert_eq!(is_new, [true, true, false]);
}

#[test]
fn a_member_that_connects_while_the_first_promise_is_written_prevents_a_second_cluster() {
    let disk = Arc::new(MemDisk::default());
    let setup = || Setup { found_after_ms: 400, ..setup_of(1, disk.clone(), false) };
    let (mut core, mut out) = (start(setup(), NOW).expect("a good disk").0, Vec::new());
    let later = Now { mono_us: 500_000, ..NOW };
    core.step(NOW, Input::Tick, &mut out);
    core.step(later, Input::Tick, &mut out);
    assert!(
        out.iter()
            .any(|action| matches!(action, Action::Disk { work: DiskTask::Promise { .. }, .. }))
    );
    let member = Member { id: 2, name: "n2".into(), ..Member::default() };
    core.step(later, Input::Newcomer { member, last_node: 3 }, &mut out);
    carry_out(&mut core, later, out);
    assert!(core.cx.voter.has_new_disk() && heartbeats::base_heartbeat(&core.cx).rejoins);
    assert!(
        start(setup(), NOW).expect("a good disk").0.cx.voter.has_new_disk(),
        "the next process is new as well"
    );
}

/// Two nodes of three had lost their disks. They elected each other, and clients found an empty database.
#[test]
fn a_new_node_beside_a_used_one_waits_however_many_are_new() {
    let disk = Arc::new(MemDisk::default());
    let mut core = node(&disk, false);
    hears(&mut core, beat(3, true));
    hears(&mut core, beat(2, false));
    for ms in [0, 600, 60_000] {
        let now = Now { mono_us: 1 + ms * 1000, wall_us: 1 };
        let mut out = Vec::new();
        core.step(now, Input::Tick, &mut out);
        carry_out(&mut core, now, out);
        assert!(
            core.cx.voter.has_new_disk() && !voter::may(voter::Act::Vote, &core.cx),
            "after {ms} ms"
        );
    }
    assert!(!votes(&mut core));
    assert!(node(&disk, true).cx.voter.has_new_disk());
}
