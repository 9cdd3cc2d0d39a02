//! The session's side of commit turns: when it asks for one, how it uses it, and how it ends.

use crate::delays::{COMMIT_TURN_MS_MAX, CONTENTION_MS, RESERVATION_MS};
use crate::durus::testing::*;
use crate::durus::*;
use crate::types::{ConnId, Epoch, Oid, Seq};

/// The only request, which is for a commit turn, and its id.
fn asked_turn(node: &mut Node) -> (u64, TurnRequest) {
    match node.asked_one() {
        SessionAction::Ask { id, ask: RequestToMaster::Turn(turn) }
            if turn.kind == TurnKind::Commit =>
        {
            (id, *turn)
        }
        other => panic!("{other:?}"),
    }
}

fn expect_release(node: &mut Node, turn: u64) {
    match node.asked_one() {
        SessionAction::Release { session: 1, asked, .. } => assert_eq!(asked, turn),
        other => panic!("{other:?}"),
    }
}

/// Begins a commit, and grants its turn. Returns whether it has asked for one.
fn begin(node: &mut Node, conn: ConnId) -> bool {
    node.send(conn, b"C");
    let waits = node.sent(conn).is_empty();
    node.give_turn();
    node.sent(conn);
    waits
}

/// Returns whether the commit has taken a turn.
fn store(node: &mut Node, conn: ConnId) -> bool {
    let has_turn = begin(node, conn);
    node.send(conn, &commit_data(&[(4, record(4, b"mine"))]));
    serve(node);
    assert_eq!(node.sent(conn), b"O");
    has_turn
}

/// A commit of A is refused. The client sends its data `after_ms` after the answer to `C`.
fn refuse(node: &mut Node, after_ms: u64, dead: &[Oid]) {
    begin(node, A);
    node.later(after_ms);
    node.send(A, &commit_data(&[(1, record(1, b"mine"))]));
    let (id, _) = node.commit_id();
    node.conflict(id, dead);
    assert_eq!(node.sent(A), b"I");
}

/// A node on which A, which has object 1, takes turns.
fn contended() -> Node {
    let mut node = Node::with_two();
    refuse(&mut node, 0, &[]);
    node
}

fn turns_in_a_row(node: &mut Node, conn: ConnId) -> usize {
    std::iter::repeat_with(|| store(node, conn)).take_while(|has_turn| *has_turn).count()
}

/// The client of `conn` has object 2 in its cache when others change it.
fn change_cache(node: &mut Node, conn: ConnId) {
    node.send(conn, &load(2));
    node.others_change(&[2]);
    node.send(conn, b"S");
    node.sync_all();
    node.sent(conn);
}

#[test]
fn a_turn_tells_the_client_of_changes_that_are_not_here_yet() {
    let mut node = contended();
    node.send(A, &[load(2), b"C".to_vec()].concat());
    node.sent(A);
    let (id, turn) = asked_turn(&mut node);
    assert_eq!(
        (turn.scope.protected_oids, turn.report_changes_after),
        (Some([1, 2].into()), Some(Seq(10)))
    );
    let tail = UncommittedTail { epoch: Epoch(7), seq: Seq(11), oids: [2].into() };
    let grant =
        TurnGrant { seq: Seq(11), tail: Some(tail), is_declined: false, is_for_transfer: false };
    for _ in 0..2 {
        node.sessions.on_turn_granted(id, &grant, node.now, &node.store, &mut node.out);
    }
    assert_eq!(node.sent(A), told(&[2]));
    let mine = [(1, record(1, b"mine"))];
    node.send(A, &commit_data(&mine));
    let (id, commit) = node.asked_commit();
    assert_eq!(
        (commit.uncommitted_tip_seen, commit.read_set),
        (Some((Epoch(7), Seq(11))), Some([1].into()))
    );
    node.others_change(&[2]);
    node.apply(&mine, commit.commit_id);
    node.committed(id, 12);
    assert_eq!((node.sent(A), node.asked()), (b"O".to_vec(), vec![]), "the commit ends the turn");
    node.send(A, &load(2));
    assert_eq!(node.sent(A), found(&record(2, b"new")));
}

#[test]
fn a_turn_that_names_no_changes_waits_until_they_are_visible_or_lost() {
    for is_lost in [false, true] {
        let mut node = contended();
        node.send(A, b"C");
        let (id, _) = asked_turn(&mut node);
        node.turn(id, 11);
        assert_eq!(node.sent(A), b"");
        if is_lost {
            node.sessions.on_new_master();
            node.sessions.wake_waiters(node.now, &node.store, &mut node.out);
        } else {
            node.others_change(&[3]);
        }
        assert_eq!(node.sent(A), told(if is_lost { &[] } else { &[3] }));
    }
}

#[test]
fn a_turn_ends_when_the_client_aborts_or_leaves() {
    let mut node = contended();
    node.send(A, b"C");
    let (id, _) = asked_turn(&mut node);
    node.turn(id, 10);
    assert_eq!(node.sent(A), told(&[]));
    node.send(A, &[0; 4]);
    expect_release(&mut node, id);
    for is_granted in [false, true] {
        let mut node = contended();
        node.send(A, b"C");
        let (id, _) = asked_turn(&mut node);
        if is_granted {
            node.turn(id, 11);
        }
        node.sessions.on_connection_closed(A, &mut node.out);
        expect_release(&mut node, id);
        // Too late.
        node.turn(id, 10);
        node.others_change(&[2]);
        assert_eq!((node.sent(A), node.asked()), (vec![], vec![]));
    }
}

/// The master may have changed, or its answer is lost.
#[test]
fn a_session_that_waits_too_long_continues_without_a_turn() {
    let mut node = contended();
    store(&mut node, A);
    node.send(A, b"C");
    let (id, _) = asked_turn(&mut node);
    node.later(4 * RESERVATION_MS - 1);
    assert!(!node.sessions.needs_wake());
    node.later(1);
    expect_release(&mut node, id);
    node.sessions.wake_waiters(node.now, &node.store, &mut node.out);
    assert_eq!(node.sent(A), told(&[]));
    node.turn(id, 10);
    assert_eq!((node.sent(A), node.sessions.needs_wake()), (vec![], false));
}

#[test]
fn each_refusal_makes_a_session_take_more_turns() {
    let mut node = Node::with_two();
    assert_eq!(turns_in_a_row(&mut node, A), 0);
    for expected in [8, 32, 128, 512, 512] {
        refuse(&mut node, 0, &[]);
        assert_eq!(turns_in_a_row(&mut node, A), expected);
    }
}

#[test]
fn a_changed_cache_makes_a_session_take_turns_only_near_a_refusal() {
    let mut node = contended();
    assert!(!store(&mut node, B), "nobody changes its cache");
    change_cache(&mut node, B);
    node.later(CONTENTION_MS);
    for _ in 0..20 {
        assert!(store(&mut node, B));
        change_cache(&mut node, B);
    }
    assert_eq!(turns_in_a_row(&mut node, B), 8);
    change_cache(&mut node, B);
    assert!(!store(&mut node, B));
}

#[test]
fn no_turn_is_taken_where_it_would_not_help() {
    let mut node = Node::with_two();
    refuse(&mut node, 0, &[]);
    begin(&mut node, A);
    node.later(RESERVATION_MS);
    node.send(A, &commit_data(&[(4, record(4, b"mine"))]));
    serve(&mut node);
    node.sent(A);
    assert!(!store(&mut node, A), "the client is slow");
    assert!(store(&mut node, A), "it was prompt again");
    let mut node = Node::with_two();
    refuse(&mut node, 0, &[Oid(3)]);
    assert!(!store(&mut node, A), "a pack was the cause");
}

#[test]
fn the_commit_after_a_refusal_waits_for_its_turn_and_reports_its_data() {
    for is_master_new in [true, false] {
        let mut node = Node::with_two();
        refuse(&mut node, 5000, &[]);
        node.send(A, b"C");
        let (id, turn) = asked_turn(&mut node);
        assert_eq!((turn.hold_ms, turn.is_for_transfer), (COMMIT_TURN_MS_MAX, true));
        node.later(20_000);
        let grant =
            TurnGrant { seq: Seq(10), is_for_transfer: is_master_new, ..TurnGrant::default() };
        node.sessions.on_turn_granted(id, &grant, node.now, &node.store, &mut node.out);
        assert_eq!(node.sent(A), told(&[]));
        let data = commit_data(&[(1, record(1, &[7; 60]))]);
        for part in data.chunks(20) {
            node.send(A, part);
            node.later(60);
        }
        let reported = Vec::from_iter(node.asked().into_iter().filter_map(|action| match action {
            SessionAction::Ask { ask: RequestToMaster::Arriving { arrival, .. }, .. } => {
                Some(arrival.arrived_bytes)
            }
            _ => None,
        }));
        let all = [16, 56, data.len() as u64 - 4];
        assert_eq!(reported, if is_master_new { &all[..] } else { &[] });
    }
}

#[test]
fn on_the_only_node_every_commit_waits_for_its_turn_and_keeps_it_through_an_election() {
    let mut node = Node::with_two();
    node.store.is_only_node = true;
    node.send(A, b"C");
    let (id, turn) = asked_turn(&mut node);
    assert_eq!(turn.hold_ms, COMMIT_TURN_MS_MAX);
    node.later(20_000);
    node.turn(id, 10);
    assert_eq!((node.sent(A), node.asked()), (told(&[]), vec![]));
    node.sessions.on_new_master();
    node.later(100);
    let (again, turn) = asked_turn(&mut node);
    assert_eq!((again, turn.hold_ms), (id, COMMIT_TURN_MS_MAX - 100));
    node.turn(id, 10);
    assert_eq!(node.sent(A), b"");
}

#[test]
fn only_a_client_that_has_named_its_thread_hears_that_it_waits() {
    for (is_named, notice) in [(true, &b"W"[..]), (false, b"")] {
        let mut node = contended();
        if is_named {
            node.name_thread(A, 5);
        }
        node.send(A, b"C");
        let (id, turn) = asked_turn(&mut node);
        assert_eq!(turn.thread.is_some(), is_named);
        node.sessions.on_still_waiting(id, &mut node.out);
        node.turn(id, 10);
        assert_eq!(node.sent(A), [notice, &told(&[])].concat());
        node.send(A, &commit_data(&[(1, record(1, b"mine"))]));
        let (id, _) = node.commit_id();
        node.sessions.on_still_waiting(id, &mut node.out);
        node.conflict(id, &[]);
        node.sessions.on_still_waiting(id, &mut node.out);
        assert_eq!(node.sent(A), [notice, b"I"].concat());
    }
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
        node.sessions.wake_waiters(node.now, &node.store, &mut node.out);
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

#[test]
fn the_latency_of_a_commit_has_the_wait_for_its_turn() {
    let mut node = Node::with_two();
    node.store.is_only_node = true;
    node.send(A, b"C");
    node.later(500);
    node.give_turn();
    node.later(40);
    node.send(A, &commit_data(&[(4, record(4, b"mine"))]));
    node.later(2);
    serve(&mut node);
    assert_eq!(node.sessions.commit_latency(node.now).unwrap().mean_us, 502_000);
}
