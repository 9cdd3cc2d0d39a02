//! Loads of objects that this node does not have.

use crate::durus::testing::*;
use crate::durus::*;
use crate::types::{BootId, CommitId, Generation, Now, Seq};

/// Answers the only request, a sync, with this seq.
fn confirm(node: &mut Node, seq: u64) {
    let SessionAction::Ask { id, ask: RequestToMaster::Sync } = node.asked_one() else { panic!() };
    node.synced(id, seq);
}

#[test]
fn each_missing_object_waits_for_the_master_and_no_other_does() {
    let mut node = Node::with_two();
    for _ in 0..2 {
        node.send(A, &[load(1), load(50)].concat());
        assert_eq!(node.sent(A), found(&record(1, b"old")));
        confirm(&mut node, 10);
        assert_eq!(node.sent(A), b"K");
    }
}

#[test]
fn an_object_that_the_master_has_committed_is_a_conflict() {
    for (command, before) in [(load(50), vec![]), (bulk(&[1, 50]), found(&record(1, b"old")))] {
        let mut node = Node::with_two();
        node.send(A, &command);
        node.run_queued_work();
        confirm(&mut node, 11);
        assert_eq!(node.sent(A), before);
        node.apply(&[(50, record(50, b"job"))], CommitId::NONE);
        assert_eq!(node.sent(A), b"I");
    }
}

#[test]
fn an_object_that_is_newer_than_the_snapshot_is_a_conflict() {
    let mut node = Node::with_two();
    node.sessions.allow_snapshot_reads(60_000);
    node.apply(&[(50, record(50, b"job"))], CommitId::NONE);
    node.send(A, &load(50));
    node.prefetched(A);
    assert_eq!(node.sent(A), b"I");
    assert_eq!(node.sessions.lost_snapshots(), LostSnapshots::default());
}

#[test]
fn the_next_process_of_a_proxy_asks_again_and_repeats_no_answer() {
    let mut node = Node::with_two();
    node.send(A, &bulk(&[1, 50]));
    assert_eq!(node.sent(A), found(&record(1, b"old")));
    node.run_queued_work();
    node.asked_one();
    let Node { sessions, store, out, .. } = &mut node;
    let (saved, waits) = (sessions.save(), sessions.save_waiting_commands());
    let positions = sessions.save_positions();
    *sessions = Sessions::new(Limits::default(), BootId(9), Seq(10), Generation(1));
    sessions.restore(saved, positions);
    sessions.restore_waits(waits, out);
    sessions.resume_restored_session(A, Default::default(), b"", Now::default(), store, out);
    node.run_queued_work();
    confirm(&mut node, 10);
    assert_eq!(node.sent(A), b"K");
}
