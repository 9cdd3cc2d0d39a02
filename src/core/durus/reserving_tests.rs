//! The session's side of reservations: when it asks for one, how it uses it, and how it ends.

use super::testing::*;
use super::*;
use crate::types::Oid;

/// The id of the only request, for a reservation.
fn reservation_id(node: &mut Node) -> u64 {
    match node.asked_one() {
        SessionAction::Ask {
            id,
            ask: RequestToMaster::Reserve { session: 1, touched: Some(touched), hold_ms: 0 },
        } => {
            assert!(touched.contains(1), "what A may have read");
            id
        }
        other => panic!("{other:?}"),
    }
}

fn ended(node: &mut Node, turn: u64) {
    match node.asked_one() {
        SessionAction::Release { session: 1, asked, .. } => assert_eq!(asked, turn),
        other => panic!("{other:?}"),
    }
}

/// A commit of A is refused. The client sends its data `after_ms` after the answer to `C`.
fn refuse(node: &mut Node, after_ms: u64) {
    node.send(A, b"C");
    node.sent(A);
    node.later(after_ms);
    node.send(A, &commit_data(&[(1, record(1, b"mine"))]));
    let (id, _) = node.commit_id();
    node.conflict(id, &[]);
    assert_eq!(node.sent(A), b"I");
}

/// A node on which A reserves its next commits.
fn contended() -> Node {
    let mut node = Node::with_two();
    node.send(A, &load(1));
    node.sent(A);
    refuse(&mut node, 0);
    node
}

#[test]
fn after_a_refusal_c_is_answered_when_the_session_has_a_reservation() {
    let mut node = contended();
    node.send(A, b"C");
    let id = reservation_id(&mut node);
    assert_eq!(node.sent(A), b"", "it waits");
    // The reservation names a transaction that is not in this node's file yet. A second answer is ignored.
    node.turn(id, 11);
    node.turn(id, 11);
    assert_eq!(node.sent(A), b"");
    node.store.ahead.push(vec![3]);
    node.sessions.wake_file(node.now, &node.store, &mut node.out);
    assert_eq!(node.sent(A), told(&[3]), "before it is visible");
    let mine = [(1, record(1, b"mine"))];
    node.send(A, &commit_data(&mine));
    let (id, commit_id) = node.commit_id();
    node.store.ahead.clear();
    node.others_change(&[3]);
    node.apply(&mine, commit_id);
    node.committed(id, 12);
    assert_eq!(
        (node.sent(A), node.asked()),
        (b"O".to_vec(), vec![]),
        "the commit ends the reservation"
    );
}

#[test]
fn a_reservation_ends_when_the_client_aborts_or_leaves() {
    let mut node = contended();
    node.send(A, b"C");
    let id = reservation_id(&mut node);
    node.turn(id, 10);
    assert_eq!(node.sent(A), told(&[]));
    node.send(A, &[0; 4]);
    ended(&mut node, id);
    for comes in [false, true] {
        let mut node = contended();
        node.send(A, b"C");
        let id = reservation_id(&mut node);
        if comes {
            node.turn(id, 11);
        }
        node.sessions.closed(A, &mut node.out);
        ended(&mut node, id);
        // Too late.
        node.turn(id, 10);
        node.others_change(&[2]);
        assert_eq!((node.sent(A), node.asked()), (vec![], vec![]));
    }
}

/// The master may have changed, or its answer is lost: the session continues without a reservation.
#[test]
fn a_session_that_waits_too_long_continues_without_a_reservation() {
    for comes in [false, true] {
        let mut node = contended();
        node.send(A, b"C");
        let id = reservation_id(&mut node);
        if comes {
            node.turn(id, 1000);
        }
        node.later(99);
        assert!(!node.sessions.needs_wake());
        node.later(1);
        ended(&mut node, id);
        assert!(node.sessions.needs_wake());
        node.sessions.wake(node.now, &node.store, &mut node.out);
        assert_eq!(node.sent(A), told(&[]));
        node.turn(id, 10);
        assert_eq!((node.sent(A), node.sessions.needs_wake()), (vec![], false));
        // The commit is then handled like any other.
        let mine = [(1, record(1, b"mine"))];
        node.send(A, &commit_data(&mine));
        let (id, commit_id) = node.commit_id();
        node.apply(&mine, commit_id);
        node.committed(id, 11);
        assert_eq!(node.sent(A), b"O");
    }
}

#[test]
fn only_refused_and_prompt_clients_get_reservations() {
    // Counts how many commits in a row are reserved.
    let turns = |node: &mut Node| {
        let mut turns = 0;
        loop {
            node.send(A, b"C");
            match node.asked()[..] {
                [SessionAction::Ask { id, ask: RequestToMaster::Reserve { .. } }] => {
                    node.turn(id, 10)
                }
                ref other => break assert_eq!(other, []),
            }
            turns += 1;
            node.send(A, &[0; 4]);
            node.asked();
        }
        node.send(A, &[0; 4]);
        node.sent(A);
        turns
    };
    let mut node = contended();
    for expected in [2, 4, 8, 16, 32, 64, 64] {
        assert_eq!(turns(&mut node), expected);
        refuse(&mut node, 0);
    }
    let store = |node: &mut Node| {
        let mine = [(1, record(1, b"mine"))];
        node.send(A, b"C");
        node.send(A, &commit_data(&mine));
        let (id, commit_id) = node.commit_id();
        node.apply(&mine, commit_id);
        node.committed(id, node.store.applied.0);
        node.sent(A);
    };
    for (stored, expected) in [(8, 20), (40, 2)] {
        turns(&mut node);
        (0..stored).for_each(|_| store(&mut node));
        refuse(&mut node, 0);
        assert_eq!(turns(&mut node), expected);
        refuse(&mut node, 0);
    }
    // A client whose data comes late delays others only once.
    let mut node = contended();
    node.send(A, b"C");
    let id = reservation_id(&mut node);
    node.turn(id, 10);
    node.later(11);
    node.send(A, &[0; 4]);
    ended(&mut node, id);
    node.send(A, b"C");
    assert_eq!((node.sent(A).len(), node.asked()), (8, vec![]));
    // If it was late before it was refused, it does not delay them at all.
    let mut node = Node::with_two();
    refuse(&mut node, 11);
    node.send(A, b"C");
    assert_eq!((node.sent(A), node.asked()), (told(&[]), vec![]));
    node.send(A, &[0; 4]);
    // Commits that were refused because of removed objects are not reserved: a reservation would not help.
    node.send(A, b"C");
    node.send(A, &commit_data(&[(1, record(1, b"mine"))]));
    let (id, _) = node.commit_id();
    node.conflict(id, &[Oid(3)]);
    node.sent(A);
    node.send(A, b"C");
    assert_eq!((node.sent(A), node.asked()), (told(&[3]), vec![]));
    // Only this session reserves its commits.
    let mut node = contended();
    node.send(B, b"C");
    assert_eq!((node.sent(B), node.asked()), (told(&[]), vec![]));
}

/// The loop of a stock client: after a conflict it aborts, which syncs, and tries again. Regression: up to
/// 147 conflicts in a row while a large commit was in progress.
#[test]
fn after_a_conflict_the_next_sync_waits_for_the_conflicting_transaction() {
    let in_conflict = |told_early: bool| {
        let mut node = Node::with_two();
        node.send(A, &load(1));
        node.sent(A);
        if told_early {
            // The client has read the changed object, and aborts.
            node.store.ahead.push(vec![1]);
            node.send(A, b"C");
            assert_eq!(node.sent(A), told(&[1]));
            node.send(A, &[0; 4]);
        } else {
            node.send(A, b"C");
            node.sent(A);
            node.send(A, &commit_data(&[(1, record(1, b"mine"))]));
            let (id, _) = node.commit_id();
            node.conflict_with(id, &[], 11);
            assert_eq!(node.sent(A), b"I");
        }
        node.send(A, b"S");
        node.sync_all();
        assert_eq!(node.sent(A), b"", "it waits");
        node
    };
    for told_early in [true, false] {
        let mut node = in_conflict(told_early);
        node.store.ahead.clear();
        node.others_change(&[1]);
        assert_eq!(node.sent(A), told(&[1]));
        // The next sync does not wait.
        node.send(A, b"S");
        node.sync_all();
        assert_eq!(node.sent(A), told(&[]));
    }
    // The transaction may never become visible: the session stops waiting after some time, or when there is a new
    // master.
    for new_master in [true, false] {
        let mut node = in_conflict(false);
        if new_master {
            node.sessions.on_new_master()
        } else {
            node.later(10_000)
        }
        assert!(node.sessions.needs_wake());
        node.sessions.wake(node.now, &node.store, &mut node.out);
        assert_eq!(node.sent(A), told(&[]));
    }
}

#[test]
fn an_abort_for_another_reason_does_not_delay_the_next_sync() {
    let mut node = Node::with_two();
    node.send(A, &load(1));
    node.sent(A);
    node.store.ahead.push(vec![2]);
    node.send(A, b"C");
    assert_eq!(node.sent(A), told(&[2]));
    node.send(A, &[0; 4]);
    node.send(A, b"S");
    node.sync_all();
    assert_eq!(node.sent(A), told(&[]));
}
