//! When a session takes turns for whole attempts, and for how long.

mod competing;

use std::assert_matches;

use roaring::RoaringTreemap;

use super::FAILURES_MAX;
use crate::delays::SYNC_AT_ONCE_MS;
use crate::durus::testing::*;
use crate::durus::*;

/// What a session has asked for.
#[derive(Debug, PartialEq)]
struct Wanted {
    hold_ms: u64,
    oids: Option<RoaringTreemap>,
}

/// A sends this command, and gets at once what its session asks the master for.
fn served(node: &mut Node, command: &[u8]) -> Option<Wanted> {
    node.send(A, command);
    node.sync_all();
    let wanted = node.asked().into_iter().find_map(|action| match action {
        SessionAction::Ask { id, ask: RequestToMaster::Turn(turn) } => {
            Some((id, Wanted { hold_ms: turn.hold_ms, oids: turn.scope.protected_oids }))
        }
        _ => None,
    });
    if let Some((id, _)) = wanted {
        node.turn(id, node.store.applied.0);
        node.sync_all();
    }
    node.sent(A);
    wanted.map(|(_, wanted)| wanted)
}

/// A tries to change object 1, and needs `takes_ms` for that. Others change it as soon as no turn prevents that.
/// Returns the length of the turn, and whether the commit is stored.
fn attempt(node: &mut Node, takes_ms: u64) -> (u64, bool) {
    let hold_ms = served(node, b"S").map_or(0, |wanted| wanted.hold_ms);
    served(node, &load(1));
    node.later(takes_ms);
    let is_stored = takes_ms < hold_ms;
    if !is_stored {
        node.others_change(&[1]);
    }
    served(node, b"C");
    if is_stored {
        let mine = [(1, record(1, b"mine"))];
        node.send(A, &commit_data(&mine));
        let (id, commit_id) = node.commit_id();
        node.apply(&mine, commit_id);
        node.committed(id, node.store.applied.0);
        assert_eq!(node.sent(A), b"O");
    } else {
        served(node, &[0; 4]);
    }
    (hold_ms, is_stored)
}

fn starving() -> Node {
    let mut node = Node::with_two();
    (0..FAILURES_MAX).for_each(|_| assert_eq!(attempt(&mut node, 1), (0, false)));
    node
}

#[test]
fn a_client_of_any_speed_gets_through_and_delays_others_in_proportion() {
    for takes_ms in [0, 1, 29, 30, 55, 300, 2500, 11_000, 29_999] {
        let mut node = Node::with_two();
        for _ in 0..3 {
            let is_stored = |_| {
                let (hold_ms, is_stored) = attempt(&mut node, takes_ms);
                assert!(
                    hold_ms <= (2 * takes_ms).clamp(30, 30_000),
                    "{hold_ms} ms for {takes_ms} ms"
                );
                is_stored
            };
            assert!((0..FAILURES_MAX + 4).any(is_stored), "{takes_ms} ms");
        }
    }
}

#[test]
fn a_client_that_no_turn_can_help_gets_no_long_one() {
    let mut node = Node::with_two();
    let longest_ms = (0..50).map(|_| attempt(&mut node, 30_001).0).max();
    assert_eq!(longest_ms, Some(30));
}

#[test]
fn a_starving_sync_waits_for_its_turn_and_for_the_changes_before_it() {
    let mut node = starving();
    node.send(A, b"S");
    let SessionAction::Ask { id, ask: RequestToMaster::Turn(turn) } = node.asked_one() else {
        panic!()
    };
    assert_eq!(
        turn.scope.protected_oids,
        Some([1].into()),
        "the client has dropped it, and will load it again"
    );
    node.later(5000);
    node.turn(id, node.store.applied.0 + 1);
    node.sync_all();
    assert_eq!(node.sent(A), b"");
    node.others_change(&[1]);
    assert_eq!(node.sent(A), told(&[1]));
    node.send(A, b"C");
    assert_eq!((node.sent(A), node.asked()), (told(&[]), vec![]), "it has a turn already");
}

#[test]
fn a_sync_whose_turn_does_not_come_is_answered_before_the_client_is_disconnected() {
    let mut node = starving();
    node.send(A, b"S");
    node.asked_one();
    node.later(Limits::default().wait_max_ms / 2);
    node.sync_all();
    assert_eq!(node.sent(A), told(&[]));
    assert_matches!(node.asked_one(), SessionAction::Release { .. });
}

#[test]
fn a_declined_turn_begins_the_attempt_and_costs_the_client_nothing_that_it_has_earned() {
    let mut node = starving();
    // This turn is too short, and misses an object that the client has never loaded.
    served(&mut node, b"S");
    served(&mut node, &load(1));
    node.later(100);
    node.others_change(&[2]);
    served(&mut node, &load(2));
    for _ in 0..20 {
        node.send(A, b"S");
        let Some(SessionAction::Ask { id, ask: RequestToMaster::Turn(turn) }) = node.asked().pop()
        else {
            panic!()
        };
        assert_eq!((turn.hold_ms, turn.scope.protected_oids), (200, None));
        let grant = TurnGrant {
            seq: node.store.applied,
            tail: None,
            is_declined: true,
            is_for_transfer: false,
        };
        node.sessions.on_turn_granted(id, &grant, node.now, &node.store, &mut node.out);
        node.sync_all();
        assert!(
            !node.sent(A).is_empty() && matches!(node.asked_one(), SessionAction::Release { .. })
        );
        served(&mut node, &load(1));
        node.later(300);
        node.others_change(&[2]);
        served(&mut node, &load(2));
    }
}

#[test]
fn before_a_handover_no_session_has_a_turn_or_waits_for_one() {
    for has_turn in [true, false] {
        let mut node = starving();
        if has_turn {
            assert!(served(&mut node, b"S").is_some());
        } else {
            node.send(A, b"S");
            node.asked_one();
        }
        node.sessions.give_up_all_turns(node.now, &mut node.out);
        node.sync_all();
        assert_eq!(node.sent(A).is_empty(), has_turn);
        assert!(
            matches!(node.asked_one(), SessionAction::Release { .. })
                && node.sessions.are_all_idle()
        );
    }
}

#[test]
fn a_sync_at_once_continues_the_turn_and_a_later_one_ends_it() {
    let mut node = starving();
    assert!(served(&mut node, b"S").is_some());
    for _ in 0..10 {
        node.send(A, b"S");
        node.sync_all();
        assert_eq!((node.sent(A), node.asked()), (told(&[]), vec![]));
    }
    node.later(SYNC_AT_ONCE_MS);
    node.send(A, b"S");
    node.sync_all();
    assert_matches!(node.asked_one(), SessionAction::Release { .. });
    (0..5).for_each(|_| assert_eq!(served(&mut node, b"S"), None));
}

#[test]
fn an_attempt_that_only_reads_ends_the_streak() {
    let mut node = starving();
    assert!(served(&mut node, b"S").is_some());
    served(&mut node, &load(1));
    assert_eq!(served(&mut node, b"S"), None);
    assert_eq!([(); 2].map(|()| attempt(&mut node, 1).0), [0, 0]);
}

/// Durus syncs after an invalid load, and continues the transaction if it has not used a changed object.
#[test]
fn a_stock_client_gets_its_turn_when_its_attempt_begins_however_it_fails_and_retries() {
    let pause = |node: &mut Node| node.later(2 * SYNC_AT_ONCE_MS);
    for (aborts_before_pause, pauses) in [(0, false), (1, false), (0, true), (1, true)] {
        let mut node = Node::with_two();
        served(&mut node, b"C\0\0\0\0");
        let invalid_load = |node: &mut Node, oid| {
            node.others_change(&[oid]);
            served(node, &load(oid));
            served(node, b"S").is_some()
        };
        let mut has_turn = false;
        for round in 0..FAILURES_MAX + 4 {
            has_turn |= served(&mut node, b"S").is_some();
            assert!(has_turn || round < FAILURES_MAX, "{aborts_before_pause}, {pauses}: {round}");
            served(&mut node, &load(1));
            invalid_load(&mut node, 2);
            served(&mut node, &load(2));
            node.others_change(&[1]);
            has_turn = if round % 2 == 0 {
                invalid_load(&mut node, 3)
            } else {
                served(&mut node, b"C\0\0\0\0").is_some()
            };
            (0..aborts_before_pause).for_each(|_| has_turn |= served(&mut node, b"S").is_some());
            if pauses {
                assert!(!has_turn || round < FAILURES_MAX, "a turn in the pause of round {round}");
                pause(&mut node);
                has_turn = false;
            }
        }
    }
}

#[test]
fn invalid_loads_count_only_for_a_client_that_writes() {
    for writes in [false, true] {
        let mut node = Node::with_two();
        if writes {
            served(&mut node, b"C\0\0\0\0");
        }
        for _ in 0..FAILURES_MAX {
            assert_eq!(served(&mut node, b"S"), None);
            node.others_change(&[2]);
            served(&mut node, &[load(2), load(2)].concat());
        }
        let expected = Wanted { hold_ms: 30, oids: Some([2].into()) };
        assert_eq!(served(&mut node, b"S"), writes.then_some(expected));
    }
}

#[test]
fn all_commits_wait_after_a_turn_has_missed_an_object() {
    let mut node = starving();
    assert!(served(&mut node, b"S").is_some_and(|wanted| wanted.oids.is_some()));
    node.others_change(&[3]);
    served(&mut node, &load(3));
    assert_eq!(served(&mut node, b"S"), Some(Wanted { hold_ms: 30, oids: None }));
    // If that turn does not help either, another one like it would not.
    node.others_change(&[3]);
    served(&mut node, &load(3));
    assert!(served(&mut node, b"S").is_some_and(|wanted| wanted.oids.is_some()));
}

/// The master may have lost the turn, or ended it a little earlier than the session thinks.
#[test]
fn a_failure_over_a_protected_object_does_not_make_all_commits_wait() {
    let mut node = starving();
    served(&mut node, b"S");
    served(&mut node, &load(1));
    node.others_change(&[1]);
    served(&mut node, b"C\0\0\0\0");
    assert_eq!(served(&mut node, b"S"), Some(Wanted { hold_ms: 30, oids: Some([1].into()) }));
}

/// A client of the storage interface may send the same commit again without a sync.
#[test]
fn the_size_of_a_commit_has_no_say_in_an_attempt_turn() {
    for bytes in [10, 2 << 20] {
        let mut node = Node::with_two();
        let data = commit_data(&[(1, record(1, &vec![7; bytes]))]);
        let attempt_turn_ms = |_| {
            node.send(A, b"C");
            node.sync_all();
            let mut attempt_ms = None;
            while let Some(SessionAction::Ask { id, ask: RequestToMaster::Turn(turn) }) =
                node.asked().pop()
            {
                attempt_ms =
                    attempt_ms.or((turn.kind == TurnKind::Attempt).then_some(turn.hold_ms));
                node.turn(id, node.store.applied.0);
            }
            node.send(A, &data);
            let (id, _) = node.commit_id();
            node.later(1000);
            node.conflict(id, &[]);
            attempt_ms
        };
        assert_eq!([(); 5].map(attempt_turn_ms), [None, None, Some(30), Some(960), Some(2000)]);
    }
}

#[test]
fn a_turn_protects_the_cache_only_after_an_object_of_it_has_failed_the_attempt() {
    let mut node = starving();
    let cache = RoaringTreemap::from_iter((0..100_000).map(|nth| 10 + 100 * nth));
    node.sessions.sessions.get_mut(&A).unwrap().read_set |= &cache;
    for changed in [&[1, 10][..], &[1, 110], &[210]] {
        assert_eq!(served(&mut node, b"S").unwrap().oids, Some([1].into()));
        served(&mut node, &load(1));
        node.others_change(changed);
        assert!(served(&mut node, b"C").is_some(), "a commit turn covers the cache");
        served(&mut node, &[0; 4]);
    }
    let protected = served(&mut node, b"S").unwrap().oids.unwrap();
    assert!(protected == cache | RoaringTreemap::from([1]));
}

#[test]
fn a_turn_does_not_grow_if_the_own_thread_makes_the_attempt_fail() {
    for (thread_of_b, grows) in [(5, false), (6, true)] {
        let mut node = starving();
        node.name_thread(A, 5);
        node.name_thread(B, thread_of_b);
        served(&mut node, b"S");
        served(&mut node, &load(1));
        node.later(100);
        node.send(B, b"C");
        node.send(B, &commit_data(&[(1, record(1, b"of B"))]));
        serve(&mut node);
        served(&mut node, b"C\0\0\0\0");
        assert_eq!(served(&mut node, b"S").unwrap().hold_ms > 30, grows);
    }
}
