//! When the sync of a session waits for the commits or the syncs of other sessions.

use crate::delays::COMMIT_TURN_WAIT_MS;
use crate::durus::testing::*;
use crate::types::{CommitId, ConnId};

/// A and B have the objects 1 and 2 in their caches.
fn with_shared_objects() -> Node {
    let mut node = Node::with_two();
    for conn in [A, B] {
        node.send(conn, &bulk(&[1, 2]));
        node.sent(conn);
    }
    node
}

/// Returns the ids of the commit's request.
fn send_commit(node: &mut Node, conn: ConnId, oid: u64) -> (u64, CommitId) {
    node.send(conn, b"C");
    node.give_turn();
    node.sent(conn);
    node.send(conn, &commit_data(&[(oid, record(oid, b"new"))]));
    node.commit_id()
}

#[test]
fn the_sync_after_a_conflict_waits_until_a_rival_commit_is_decided_or_overdue() {
    for is_stored in [true, false] {
        let mut node = with_shared_objects();
        let (_, commit_id) = send_commit(&mut node, A, 1);
        node.send(B, b"C\0\0\0\0S");
        assert_eq!((node.sent(B), node.asked()), (told(&[]), vec![]));
        if is_stored {
            node.apply(&[(1, record(1, b"new"))], commit_id);
        } else {
            node.later(COMMIT_TURN_WAIT_MS);
        }
        node.sync_all();
        assert_eq!(node.sent(B), told(if is_stored { &[1] } else { &[] }));
    }
}

#[test]
fn after_a_conflict_only_the_sync_that_follows_a_commit_waits_for_undecided_commits() {
    let mut node = with_shared_objects();
    let (id, _) = send_commit(&mut node, B, 2);
    node.conflict(id, &[]);
    node.sent(B);
    let (_, commit_id) = send_commit(&mut node, A, 1);
    node.send(B, b"S");
    assert_eq!(node.asked(), []);
    node.apply(&[(1, record(1, b"new"))], commit_id);
    node.sync_all();
    assert_eq!(node.sent(B), told(&[1]));

    send_commit(&mut node, A, 2);
    node.send(B, b"S");
    node.sync_id();
}

#[test]
fn a_second_round_of_syncs_need_not_wait_for_the_first_and_answers_it_too() {
    let mut node = Node::with_two();
    node.sessions.set_concurrent_syncs_max(2);
    node.send(A, b"S");
    let first = node.sync_id();
    node.send(B, b"S");
    assert_eq!(node.sessions.deadline(), Some(0));
    node.later(0);
    let second = node.sync_id();
    node.synced(second, 10);
    assert_eq!((node.sent(A), node.sent(B)), (told(&[]), told(&[])));
    assert!(!node.sessions.is_request_outstanding(first));
}
