//! How sessions of one node learn of each other's commits before the master has decided about them.

use super::testing::*;
use crate::delays::{CONTENTION_MS, PROMPT_MS, RESERVATION_WAIT_MS};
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
    node.sent(conn);
    node.send(conn, &commit_data(&[(oid, record(oid, b"new"))]));
    node.commit_id()
}

fn wake(node: &mut Node) {
    node.sessions.wake(node.now, &node.store, &mut node.out);
}

#[test]
fn an_object_that_another_session_is_changing_no_longer_counts_as_read() {
    let mut node = with_shared_objects();
    let (_, first) = send_commit(&mut node, A, 1);
    node.send(B, b"C");
    assert_eq!(node.sent(B), told(&[1]));
    node.send(B, &commit_data(&[(2, record(2, b"new"))]));
    let (_, second) = node.asked_commit();
    assert_eq!(second.touched, Some([2].into()));

    node.apply(&[(1, record(1, b"new"))], first);
    node.apply(&[(2, record(2, b"new"))], second.commit_id);
    node.send(B, &load(1));
    assert_eq!(node.sent(B), [&b"O"[..], &found(&record(1, b"new"))].concat());
    node.others_change(&[1]);
    node.send(B, &load(1));
    assert_eq!(node.sent(B), b"I");
}

#[test]
fn a_client_that_aborts_for_such_a_change_syncs_when_it_is_decided_or_overdue() {
    for is_stored in [true, false] {
        let mut node = with_shared_objects();
        let (_, commit_id) = send_commit(&mut node, A, 1);
        node.send(B, b"C\0\0\0\0S");
        assert_eq!((node.sent(B), node.asked()), (told(&[1]), vec![]));
        if is_stored {
            node.apply(&[(1, record(1, b"new"))], commit_id);
        } else {
            node.later(RESERVATION_WAIT_MS);
        }
        node.sync_all();
        assert_eq!(node.sent(B), told(if is_stored { &[1] } else { &[] }));
    }
}

/// A and B have been prompt, and a commit of a third session was refused.
fn contended() -> Node {
    let (mut node, third) = (with_shared_objects(), ConnId(3));
    node.sessions = node.sessions.with_commit_queue();
    node.open(third);
    node.send(third, b"S");
    node.sync_all();
    for conn in [A, B] {
        node.send(conn, b"C\0\0\0\0");
        node.sent(conn);
    }
    let (id, _) = send_commit(&mut node, third, 3);
    node.conflict(id, &[]);
    node
}

#[test]
fn after_a_refusal_the_second_commit_waits_for_the_data_of_the_first() {
    let mut node = contended();
    node.send(A, b"C");
    node.send(B, b"C");
    assert_eq!((node.sent(A), node.sent(B)), (told(&[]), vec![]));
    node.send(A, &commit_data(&[(1, record(1, b"new"))]));
    assert!(node.sessions.needs_wake());
    wake(&mut node);
    assert_eq!(node.sent(B), told(&[1]));
}

#[test]
fn nobody_waits_for_a_slow_or_closed_client_or_long_after_the_refusal() {
    let ends: [fn(&mut Node); 2] =
        [|node| node.later(PROMPT_MS), |node| node.sessions.closed(A, &mut node.out)];
    for end in ends {
        let mut node = contended();
        node.send(A, b"C");
        node.send(B, b"C");
        end(&mut node);
        assert_eq!(node.sessions.deadline(), Some(0));
        wake(&mut node);
        assert_eq!(node.sent(B), told(&[]));
    }
    let mut node = contended();
    node.later(CONTENTION_MS);
    node.send(A, b"C");
    node.send(B, b"C");
    assert_eq!(node.sent(B), told(&[]));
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
    node.sessions.set_rounds_max(2);
    node.send(A, b"S");
    let first = node.sync_id();
    node.send(B, b"S");
    assert_eq!(node.sessions.deadline(), Some(0));
    node.later(0);
    let second = node.sync_id();
    node.synced(second, 10);
    assert_eq!((node.sent(A), node.sent(B)), (told(&[]), told(&[])));
    assert!(!node.sessions.outstanding(first));
}
