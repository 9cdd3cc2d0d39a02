//! Sessions as traces: what clients send, what the master answers, and what the clients are sent.

use std::assert_matches;

use roaring::RoaringTreemap;

use crate::durus::testing::*;
use crate::durus::*;
use crate::types::{ConnId, Epoch, Generation, Oid, Seq};

#[test]
fn a_client_greets_and_loads() {
    let mut node = Node::new();
    node.open(A);
    node.send(A, b"V\0\0\0\x01");
    assert_eq!(node.sent(A), 1u32.to_be_bytes());
    node.send(A, &load(3));
    assert_eq!(node.sent(A), b"", "the first load waits for a sync");
    let opening = node.sync_id();
    node.synced(opening, 9);
    assert_eq!(node.sent(A), b"");
    let first = node.sync_id();
    assert!(first > opening);
    node.synced(first, 10);
    assert_eq!(node.sent(A), found(&record(3, b"old")));
    node.send_and_confirm(A, &load(77));
    assert_eq!(node.sent(A), b"K");
    node.send_and_confirm(A, &bulk(&[1, 77, 2]));
    assert_eq!(node.sent(A), [found(&record(1, b"old")), b"K".to_vec()].concat());
    node.send(A, &bulk(&[]));
    assert_eq!(node.sent(A), b"");
    assert_eq!(node.asked(), []);
    node.send(A, b".");
    assert_eq!(node.closed_for(), CloseReason::Goodbye);
    assert!(node.sessions.is_empty());
}

/// Thousands of reads from a cold disk would take seconds, in which the node could not send heartbeats.
#[test]
fn long_bulk_loads_of_several_clients_alternate() {
    let mut node = Node::with_two();
    let oids: Vec<u64> = (0..600).map(|n| n % 5).collect();
    let (old, new) = (|oid| found(&record(oid, b"old")), |oid| found(&record(oid, b"new")));
    let answers = |oids: &[u64]| oids.iter().flat_map(|oid| old(*oid)).collect::<Vec<u8>>();
    // A does not greet, so it gets all answers.
    node.send(A, &bulk(&oids));
    node.send(B, &bulk(&oids[..300]));
    assert_eq!(node.sent(A), answers(&oids[..256]));
    assert_eq!(node.sent(B), answers(&oids[..256]));
    assert!(node.sessions.has_queued_work());
    node.run_queued_work();
    assert_eq!((node.sent(A), node.sent(B)), (answers(&oids[256..512]), Vec::new()));
    node.others_change(&[3]);
    node.send(A, b"S");
    node.run_queued_work();
    node.run_queued_work();
    // No commit changes the result of the load.
    assert_eq!(node.sent(B), answers(&oids[256..300]));
    assert_eq!(node.sent(A), answers(&oids[512..]));
    // The command that was sent ahead follows, and reports the change.
    node.sync_all();
    assert_eq!(node.sent(A), told(&[3]));
    node.send(B, &load(3));
    assert_eq!(node.sent(B), b"I");
    node.send(A, &load(3));
    assert_eq!(node.sent(A), new(3));
    // If the client leaves, the load does not continue.
    node.send(A, &bulk(&oids));
    node.sessions.on_connection_closed(A, &mut node.out);
    node.run_queued_work();
    assert!(!node.sessions.has_queued_work());
}

#[test]
fn a_long_bulk_load_is_answered_as_of_its_beginning_or_as_invalid() {
    let long: Vec<u64> = [vec![0; 256], vec![1, 2, 3, 4, 50]].concat();
    let begun = || {
        let mut node = Node::with_two();
        node.others_change(&[1]);
        node.send(A, &bulk(&long));
        assert_eq!(node.sent(A), found(&record(0, b"old")).repeat(256));
        assert!(node.sessions.oldest_bulk_load_seq().is_some());
        // Object 2 is changed twice, and object 50 is new.
        node.others_change(&[2, 50]);
        node.others_change(&[2]);
        node
    };
    let (invalid, old) = (b"I".to_vec(), |oid| found(&record(oid, b"old")));
    let mut node = begun();
    node.run_queued_work();
    assert_eq!(node.sent(A), [invalid.clone(), old(2), old(3), old(4), invalid.clone()].concat());
    assert!(node.sessions.oldest_bulk_load_seq().is_none());
    node.send(A, &[load(2), b"S".to_vec(), load(2)].concat());
    node.sync_all();
    let new = found(&record(2, b"new"));
    assert_eq!(node.sent(A), [invalid.clone(), told(&[1, 2, 50]), new].concat());
    // The old state is not available any more: changed objects are answered as invalid, the others are the same in both
    // states.
    let refused = [invalid.repeat(2), old(3), old(4), invalid.clone()].concat();
    let mut node = begun();
    node.store.before.clear();
    node.run_queued_work();
    assert_eq!(node.sent(A), refused);
    // After a switch to the next generation, removed objects are in no file.
    let mut node = begun();
    node.sessions.on_objects_packed_away(Generation(2), &[4].into_iter().collect(), &mut node.out);
    node.run_queued_work();
    assert_eq!(node.sent(A), [invalid.repeat(2), old(3), invalid.repeat(2)].concat());
    // A session that has ended reads nothing more.
    let mut node = begun();
    node.sessions.on_connection_closed(A, &mut node.out);
    assert!(node.sessions.oldest_bulk_load_seq().is_none());
}

#[test]
fn only_changes_after_connecting_are_invalid() {
    let mut node = Node::new();
    node.open(A);
    let opening = node.sync_id();
    // Committed elsewhere before A connected, but visible here only later.
    node.synced(opening, 11);
    node.others_change(&[1]);
    node.others_change(&[2]);
    node.send(A, &[load(1), load(2), load(2), b"S".to_vec(), load(2)].concat());
    node.sync_all();
    let new = |oid| found(&record(oid, b"new"));
    let expected = [new(1), b"I".to_vec(), b"I".to_vec(), told(&[2]), new(2)].concat();
    assert_eq!(node.sent(A), expected);
}

#[test]
fn answers_do_not_depend_on_how_the_input_is_split() {
    let mut stream = b"V\0\0\0\x01".to_vec();
    stream.extend(load(1));
    stream.extend(b"M\x02SC");
    stream.extend(commit_data(&[(1, record(1, b"mine")), (40, record(40, b""))]));
    stream.extend(bulk(&[1, 40, 2]));
    stream.extend(b"M\0PC\0\0\0\0NS");
    stream.extend(load(9));
    let mut answers = Vec::new();
    for piece in [1, 2, 3, 7, 1000] {
        let mut node = Node::new();
        node.open(A);
        for bytes in stream.chunks(piece) {
            node.send(A, bytes);
            serve(&mut node);
        }
        let mut committed = 1u32.to_be_bytes().to_vec();
        committed.extend(found(&record(1, b"old")));
        committed.extend([40u64.to_be_bytes(), 41u64.to_be_bytes()].concat());
        committed.extend([told(&[]), told(&[]), b"O".to_vec()].concat());
        committed.extend([found(&record(1, b"mine")), found(&record(40, b""))].concat());
        committed.extend(found(&record(2, b"old")));
        committed.extend([b"O".to_vec(), told(&[])].concat());
        committed.extend([42u64.to_be_bytes().to_vec(), told(&[]), b"K".to_vec()].concat());
        assert_eq!(node.sent(A), committed);
        answers.push(committed);
    }
    assert!(answers.windows(2).all(|pair| pair[0] == pair[1]));
}

#[test]
fn a_commit_is_reported_to_all_other_clients() {
    let mut node = Node::with_two();
    node.send(A, b"C");
    assert_eq!(node.sent(A), told(&[]));
    let mine = [(1, record(1, b"mine")), (3, record(3, b"mine"))];
    node.send(A, &commit_data(&mine));
    let (id, commit_id) = node.commit_id();
    assert_eq!(node.sent(A), b"", "not visible yet");
    node.committed(id, 11);
    assert_eq!(node.sent(A), b"", "committed, and not visible here yet");
    node.apply(&mine, commit_id);
    assert_eq!(node.sent(A), b"O");
    node.send(A, &[load(1), b"S".to_vec()].concat());
    node.sync_all();
    assert_eq!(node.sent(A), [found(&record(1, b"mine")), told(&[])].concat());
    node.send(B, &[load(1), load(2), b"C\0\0\0\0".to_vec(), load(1)].concat());
    let two = [b"I".to_vec(), found(&record(2, b"old")), told(&[1, 3])].concat();
    assert_eq!(node.sent(B), [two, found(&record(1, b"mine"))].concat());
}

#[test]
fn a_commit_that_is_visible_before_the_masters_answer_is_answered_once() {
    let mut node = Node::with_two();
    node.send(A, b"C");
    let mine = [(1, record(1, b"mine"))];
    node.send(A, &commit_data(&mine));
    let (id, commit_id) = node.commit_id();
    assert!(node.sessions.is_request_outstanding(id));
    node.others_change(&[2]);
    node.apply(&mine, commit_id);
    assert!(!node.sessions.is_request_outstanding(id));
    for _ in 0..2 {
        node.committed(id, 12);
        // A master that was replaced may answer a late copy of the request like this.
        node.conflict(id, &[]);
        node.sessions.on_request_refused(id, "late", &mut node.out);
        node.sessions.resend_commit_with_read_set(id, &mut node.out);
    }
    assert_eq!(node.sent(A), [told(&[]), b"O".to_vec()].concat());
    assert_eq!(node.asked(), []);
    node.send(A, &[load(1), load(2)].concat());
    assert_eq!(node.sent(A), [found(&record(1, b"mine")), b"I".to_vec()].concat());
}

#[test]
fn later_answers_do_not_change_the_outcome_of_a_commit() {
    let mut node = Node::with_two();
    node.send(A, b"C");
    let mine = [(1, record(1, b"mine"))];
    node.send(A, &commit_data(&mine));
    let (id, commit_id) = node.commit_id();
    node.committed(id, 11);
    node.conflict(id, &[]);
    node.sessions.on_request_refused(id, "no", &mut node.out);
    node.apply(&mine, commit_id);
    assert_eq!(node.sent(A), [told(&[]), b"O".to_vec()].concat());
}

#[test]
fn a_conflict_leaves_the_client_connected() {
    let mut node = Node::with_two();
    node.send(A, b"C");
    node.send(A, &commit_data(&[(1, record(1, b"mine"))]));
    let (id, _) = node.commit_id();
    node.conflict(id, &[Oid(4)]);
    assert_eq!(node.sent(A), [told(&[]), b"I".to_vec()].concat());
    node.others_change(&[1]);
    node.send(A, &[load(4), b"S".to_vec()].concat());
    node.sync_all();
    assert_eq!(node.sent(A), [b"I".to_vec(), told(&[1, 4])].concat());
    node.conflict(id, &[Oid(3)]);
    assert_eq!(node.sent(A), b"");
}

#[test]
fn a_commit_carries_what_its_client_may_have_read() {
    let mut node = Node::with_two();
    node.others_change(&[3]);
    node.send_and_confirm(A, &[load(2), load(3), load(88), b"C".to_vec()].concat());
    node.send(A, &commit_data(&[(1, record(1, b"mine"))]));
    let (_, commit) = node.asked_commit();
    assert_eq!((commit.client_synced_seq, commit.session), (Seq(11), 1));
    let touched: Vec<u64> = commit.read_set.expect("small sets are sent along").iter().collect();
    assert_eq!(touched, [1, 2, 88], "3 was answered with I: it was not read");
}

/// Otherwise a client with everything in its cache would conflict with every commit, and not only with those that it
/// was not told of.
#[test]
fn invalidated_objects_do_not_count_as_read() {
    let mut node = Node::with_two();
    node.send(A, &[load(2), load(3), load(4)].concat());
    node.others_change(&[2, 3]);
    node.send(A, b"S");
    node.sync_all();
    node.others_change(&[4]);
    node.send(A, &[load(3), b"C".to_vec()].concat());
    node.send(A, &commit_data(&[(1, record(1, b"mine"))]));
    let (_, commit) = node.asked_commit();
    let touched: Vec<u64> = commit.read_set.expect("small sets are sent along").iter().collect();
    assert_eq!(touched, [1, 3], "3 was loaded again; 2 and 4 were not");
}

/// Otherwise it would conflict with every commit that was in progress when it began its own.
#[test]
fn the_answer_to_c_includes_uncommitted_changes() {
    let mut node = Node::with_two();
    node.send(A, &[load(1), load(2), load(3)].concat());
    node.sent(A);
    node.store.ahead = vec![vec![2], vec![9]];
    node.send(A, b"C");
    assert_eq!(node.sent(A), told(&[2, 9]));
    node.send(A, &commit_data(&[(1, record(1, b"mine"))]));
    let (id, commit) = node.asked_commit();
    assert_eq!(
        (commit.client_synced_seq, commit.uncommitted_tip_seen),
        (Seq(10), Some((Epoch(7), Seq(12))))
    );
    let touched: Vec<u64> = commit.read_set.unwrap().iter().collect();
    assert_eq!(touched, [1, 3]);
    node.store.ahead.clear();
    node.others_change(&[2]);
    node.others_change(&[9]);
    node.others_change(&[4]);
    node.apply(&[(1, record(1, b"mine"))], commit.commit_id);
    node.committed(id, 14);
    assert_eq!(node.sent(A), b"O");
    // 2 and 9 are not reported again. 4 is: it changed after the client was told.
    node.send(A, &[load(2), load(4), b"S".to_vec()].concat());
    node.sync_all();
    let two = found(&record(2, b"new"));
    assert_eq!(node.sent(A), [two, b"I".to_vec(), told(&[4])].concat());
}

#[test]
fn uncommitted_changes_are_reported_again_if_the_commit_fails() {
    for outcome in ["given up", "conflict"] {
        let mut node = Node::with_two();
        node.store.ahead = vec![vec![2], vec![3]];
        node.send(A, b"C");
        assert_eq!(node.sent(A), told(&[2, 3]));
        match outcome {
            "given up" => node.send(A, &[0; 4]),
            _ => {
                node.send(A, &commit_data(&[(1, record(1, b"mine"))]));
                let (id, _) = node.commit_id();
                node.conflict(id, &[]);
                assert_eq!(node.sent(A), b"I");
            }
        }
        node.store.ahead.clear();
        // The change is not committed yet, so this answer is correct; but it will soon be out of date.
        node.send(A, &load(2));
        assert_eq!(node.sent(A), found(&record(2, b"old")));
        node.others_change(&[2]);
        node.others_change(&[3]);
        node.send(A, &[load(2), b"S".to_vec()].concat());
        node.sync_all();
        assert_eq!(node.sent(A), [b"I".to_vec(), told(&[2, 3])].concat(), "{outcome}");
    }
}

#[test]
fn a_large_read_set_is_sent_when_the_master_asks() {
    let mut node = Node::with_two();
    for oid in 0..600u64 {
        node.send_and_confirm(A, &load(oid << 20 | 1 << 10));
    }
    node.send(A, b"C");
    node.sent(A);
    node.send(A, &commit_data(&[(1, record(1, b"mine"))]));
    let (id, commit) = node.asked_commit();
    assert_eq!(commit.read_set, None);
    node.sessions.resend_commit_with_read_set(id, &mut node.out);
    let (again, commit) = node.asked_commit();
    assert_eq!((again, commit.read_set.expect("with the set now").len()), (id, 601));
}

#[test]
fn a_sync_answers_only_commands_that_arrived_before_it_was_sent() {
    let mut node = Node::with_two();
    node.send(A, b"S");
    let first = node.sync_id();
    node.send(B, b"S");
    assert_eq!(node.asked(), [], "one at a time");
    node.others_change(&[1]);
    node.synced(first, 10);
    assert_eq!((node.sent(A), node.sent(B)), (told(&[1]), vec![]));
    let second = node.sync_id();
    node.synced(first, 11);
    assert_eq!(node.sent(B), b"", "a second answer to the first");
    node.synced(second, 12);
    assert_eq!(node.sent(B), b"", "not visible here yet");
    node.others_change(&[2]);
    assert_eq!(node.sent(B), told(&[1, 2]));
    assert_eq!(node.asked(), []);
}

#[test]
fn the_master_is_informed_when_the_connections_from_before_a_pack_have_ended() {
    let mut node = Node::with_two();
    node.send(A, &[load(3), load(4)].concat());
    node.send(B, &load(4));
    node.out.clear();
    let removed: RoaringTreemap = [3, 4].into_iter().collect();
    node.store.records.remove(&Oid(3));
    node.store.records.remove(&Oid(4));
    node.sessions.on_objects_packed_away(Generation(2), &removed, &mut node.out);
    node.send(A, &[load(3), b"S".to_vec(), load(3)].concat());
    node.sync_all();
    assert_eq!(node.sent(A), [b"I".to_vec(), told(&[3, 4]), b"K".to_vec()].concat());
    let late = ConnId(3);
    node.open(late);
    node.send(late, b"S");
    node.sync_all();
    assert_eq!(node.sent(late), told(&[]));
    // B has not been told of the removal yet, so objects that it never had are answered as invalid, too.
    node.send(B, &[load(3), b"C\0\0\0\0".to_vec(), load(3)].concat());
    node.sync_all();
    assert_eq!(node.sent(B), [b"I".to_vec(), told(&[4]), b"K".to_vec()].concat());
    node.sessions.on_objects_packed_away(Generation(3), &removed, &mut node.out);
    node.sessions.on_connection_closed(A, &mut node.out);
    assert_eq!(node.asked(), []);
    assert_eq!(node.sessions.oldest_connection_generation(), Generation(1));
    for (conn, oldest) in [(B, Generation(2)), (late, Generation(3))] {
        node.sessions.on_connection_closed(conn, &mut node.out);
        let SessionAction::Ask { ask, .. } = node.asked_one() else { panic!() };
        assert_eq!(ask, RequestToMaster::OldestConnection(oldest));
    }
}

#[test]
fn after_a_jump_all_loads_are_invalid_until_the_next_sync() {
    let mut node = Node::with_two();
    node.send(A, &load(2));
    node.store.applied = Seq(50);
    node.sessions.on_visible_seq_jumped(Seq(50));
    node.sessions.wake_waiters(node.now, &node.store, &mut node.out);
    node.send(A, &[load(1), b"S".to_vec(), load(1)].concat());
    node.sync_all();
    let old = |oid| found(&record(oid, b"old"));
    assert_eq!(node.sent(A), [old(2), b"I".to_vec(), told(&[2]), old(1)].concat());
}

/// Regression: the client may be using such an oid for a new object, and would have to drop
/// it.
#[test]
fn after_a_jump_a_client_is_not_told_of_its_own_unused_oids() {
    let mut node = Node::with_two();
    node.send(A, &[load(2), b"M\x02".to_vec()].concat());
    let id = node.oids_id();
    node.sessions.on_oids_granted(id, &[Oid(7), Oid(8)], node.now, &node.store, &mut node.out);
    node.send(A, b"C");
    node.send(A, &commit_data(&[(2, record(2, b"two")), (8, record(8, b"new"))]));
    let (id, _) = node.commit_id();
    node.conflict(id, &[]);
    node.sent(A);
    node.store.applied = Seq(50);
    node.sessions.on_visible_seq_jumped(Seq(50));
    node.send(A, b"S");
    node.sync_all();
    assert_eq!(node.sent(A), told(&[2]));
}

#[test]
fn unused_oids_are_freed_when_the_session_ends() {
    let mut node = Node::with_two();
    node.send(A, b"M\x03");
    let id = node.oids_id();
    let oids = [Oid(7), Oid(9), Oid(8)];
    node.sessions.on_oids_granted(id, &oids, node.now, &node.store, &mut node.out);
    node.sessions.on_oids_granted(id, &oids, node.now, &node.store, &mut node.out);
    let expected: Vec<u8> = oids.iter().flat_map(|oid| oid.0.to_be_bytes()).collect();
    assert_eq!(node.sent(A), expected);
    assert_eq!(node.sessions.unused_oids_by_session(), [(1, vec![Oid(7), Oid(8), Oid(9)])]);
    node.send(A, b"C");
    let mine = [(8, record(8, b"mine"))];
    node.send(A, &commit_data(&mine));
    let (_, commit_id) = node.commit_id();
    assert_eq!(node.sessions.unused_oids_by_session().len(), 1);
    // The client leaves. Its oids are not free before the outcome of its commit is known.
    node.sessions.on_connection_closed(A, &mut node.out);
    assert_eq!((node.asked(), node.sessions.len()), (vec![], 1));
    assert_eq!(node.sessions.unused_oids_by_session(), [(1, vec![Oid(7), Oid(8), Oid(9)])]);
    node.apply(&mine, commit_id);
    let freed = RequestToMaster::FreeSession { session: 1 };
    assert_matches!(node.asked_one(), SessionAction::Ask { ask, .. } if ask == freed);
    assert_eq!(node.sessions.unused_oids_by_session(), []);
    node.sessions.on_connection_closed(B, &mut node.out);
    assert_eq!(node.asked(), [], "B never held an oid");
}

/// A asks for `count` oids. If the master is asked, it gives those from `next` on.
fn take_oids(node: &mut Node, next: &mut u64, count: u8) -> Vec<u64> {
    node.send(A, &[b'M', count]);
    match node.asked()[..] {
        [SessionAction::Ask { id, ask: RequestToMaster::NewOids { .. } }] => {
            let oids: Vec<_> = (*next..*next + u64::from(count)).map(Oid).collect();
            *next += u64::from(count);
            node.sessions.on_oids_granted(id, &oids, node.now, &node.store, &mut node.out);
        }
        [] => {}
        [SessionAction::Close { reason: CloseReason::Limit { name, .. }, .. }, ..] => {
            assert_eq!(name, "unused_oids_max");
        }
        ref other => panic!("{other:?}"),
    }
    node.sent(A).as_chunks::<8>().0.iter().map(|oid| u64::from_be_bytes(*oid)).collect()
}

/// A stock client forgets the oids of a refused commit and takes others. It was disconnected after a million of them.
#[test]
fn a_client_with_many_conflicts_stays_connected_and_one_that_only_takes_oids_does_not() {
    let mut node = Node::limited(Limits { unused_oids_max: 8, ..Limits::default() });
    node.open(A);
    node.send(A, b"S");
    node.sync_all();
    node.sent(A);
    let try_with = |node: &mut Node, oids: &[u64]| {
        let mut records = vec![(1, record(1, b"mine"))];
        records.extend(oids.iter().map(|oid| (*oid, record(*oid, b"new"))));
        node.send(A, b"C");
        // One turn for the attempt, and one for its commit.
        node.give_turn();
        node.give_turn();
        node.send(A, &commit_data(&records));
        let (id, commit_id) = node.commit_id();
        (id, commit_id, records)
    };
    let (mut next, mut before) = (100, vec![]);
    for _ in 0..50 {
        let oids = take_oids(&mut node, &mut next, 2);
        assert!(oids.len() == 2 && !before.contains(&oids[0]) && !before.contains(&oids[1]));
        let (id, ..) = try_with(&mut node, &oids);
        node.conflict(id, &[]);
        node.sent(A);
        before = oids;
    }
    assert_eq!(next, 108, "the session got its own oids again");
    assert_eq!(node.sessions.unused_oids_by_session(), [(1, (100..108).map(Oid).collect())]);
    // The client may also use the oids of the last refused commit again. When they are stored, they are not given out
    // any more.
    let (id, ..) = try_with(&mut node, &before);
    node.conflict(id, &[]);
    let (id, commit_id, records) = try_with(&mut node, &before);
    node.apply(&records, commit_id);
    node.committed(id, 11);
    node.sent(A);
    let mut given = take_oids(&mut node, &mut next, 2);
    assert_eq!(given, [108, 109], "two more are allowed");
    while !node.sessions.is_empty() {
        given.extend(take_oids(&mut node, &mut next, 2));
        assert!(given.len() <= 8, "no oid twice: {given:?}");
    }
    assert!(before.iter().all(|oid| !given.contains(oid)), "{before:?} are objects now");
}

#[test]
fn nothing_remains_of_a_session_that_ends_while_it_waits() {
    let mut node = Node::with_two();
    node.send(A, b"S");
    let sync = node.sync_id();
    node.send(B, b"N");
    let id = node.oids_id();
    node.sessions.on_connection_closed(A, &mut node.out);
    node.sessions.on_connection_closed(A, &mut node.out);
    node.sessions.on_connection_closed(B, &mut node.out);
    let freed = RequestToMaster::FreeSession { session: 2 };
    assert_matches!(node.asked_one(), SessionAction::Ask { ask, .. } if ask == freed);
    node.synced(sync, 10);
    node.sessions.on_oids_granted(id, &[Oid(50)], node.now, &node.store, &mut node.out);
    node.send(A, b"S");
    assert_eq!((node.out.len(), node.sessions.deadline()), (0, None));
    // The same for a commit whose outcome, a conflict, is known later.
    node.open(ConnId(3));
    node.send(ConnId(3), b"C");
    node.sync_all();
    node.send(ConnId(3), &commit_data(&[(1, record(1, b"mine"))]));
    node.sent(ConnId(3));
    let (id, _) = node.commit_id();
    node.sessions.on_connection_closed(ConnId(3), &mut node.out);
    node.sessions.resend_commit_with_read_set(id, &mut node.out);
    assert_eq!(node.commit_id().0, id, "its outcome is still wanted");
    node.conflict(id, &[]);
    assert_eq!((node.out.len(), node.sessions.is_request_outstanding(id)), (0, false));
}

/// The client has closed its sending side, but still reads: all its complete commands are answered.
#[test]
fn complete_commands_are_answered_after_the_client_stops_sending() {
    let finishes = |node: &mut Node| node.sessions.on_client_input_ended(A, &mut node.out);
    // Nothing waits, or only an incomplete command.
    for said in [&b""[..], b"L\0\0", b"C"] {
        let mut node = Node::with_two();
        node.send(A, said);
        node.give_turn();
        node.sent(A);
        finishes(&mut node);
        assert_eq!(node.closed_for(), CloseReason::Finished, "{said:?}");
    }
    let mut node = Node::with_two();
    node.send(A, &[b"S".to_vec(), load(3)].concat());
    finishes(&mut node);
    assert_eq!(node.sessions.len(), 2);
    node.sync_all();
    assert_eq!(node.sent(A), [told(&[]), found(&record(3, b"old"))].concat());
    assert_eq!(node.closed_for(), CloseReason::Finished);
    // A long bulk load is finished in its shares.
    let mut node = Node::with_two();
    node.send(A, &bulk(&[1; 600]));
    finishes(&mut node);
    while node.sessions.has_queued_work() {
        node.run_queued_work();
    }
    assert_eq!(node.sent(A), found(&record(1, b"old")).repeat(600));
    assert_eq!(node.closed_for(), CloseReason::Finished);
    // A complete commit is made, and its outcome is sent.
    let mut node = Node::with_two();
    let stored = [(1, record(1, b"new"))];
    node.send(A, &[b"C".to_vec(), commit_data(&stored)].concat());
    finishes(&mut node);
    let (id, commit_id) = node.commit_id();
    node.apply(&stored, commit_id);
    node.committed(id, 11);
    assert_eq!(node.sent(A), [told(&[]), b"O".to_vec()].concat());
    assert_eq!(node.closed_for(), CloseReason::Finished);
    assert_eq!(node.sessions.len(), 1);
}

#[test]
fn revoked_sessions_are_closed() {
    let mut node = Node::with_two();
    node.send(B, b"N");
    let id = node.oids_id();
    node.sessions.on_oids_granted(id, &[Oid(50)], node.now, &node.store, &mut node.out);
    node.sent(B);
    let revoked = [(2, vec![Oid(50)]), (99, vec![Oid(51)])];
    node.sessions.revoke(&revoked, &mut node.out);
    let closes = SessionAction::Close { conn: B, reason: CloseReason::Revoked };
    assert_eq!(node.asked()[0], closes);
}

/// Regression: the master of a first root commit died before it answered. The next master found a root,
/// created by that very commit, and took the session for one that holds the oid of an object of another client. The
/// client was disconnected.
#[test]
fn a_session_that_is_committing_a_revoked_oid_waits_for_the_outcome() {
    let root = [(0, record(0, b"root"))];
    let closed = |node: &mut Node| {
        matches!(
            node.asked()[..],
            [SessionAction::Close { conn: A, reason: CloseReason::Revoked }, ..]
        )
    };
    // A holds 0 and 50, and stores 0.
    let begin = || {
        let mut node = Node::with_two();
        node.send(A, b"M\x02");
        let id = node.oids_id();
        node.sessions.on_oids_granted(id, &[Oid(0), Oid(50)], node.now, &node.store, &mut node.out);
        node.send(A, b"C");
        node.send(A, &commit_data(&root));
        let (id, commit_id) = node.commit_id();
        node.sent(A);
        (node, id, commit_id)
    };
    let says = |node: &mut Node, oids: &[u64]| {
        let oids = oids.iter().copied().map(Oid).collect();
        node.sessions.revoke(&[(1, oids)], &mut node.out);
    };
    let (mut node, _, commit_id) = begin();
    says(&mut node, &[0]);
    assert_eq!(node.asked(), []);
    node.apply(&root, commit_id);
    assert_eq!((node.sent(A), node.asked()), (b"O".to_vec(), vec![]));
    // A late list, from before the commit became visible.
    says(&mut node, &[0]);
    assert_eq!(node.asked(), []);
    says(&mut node, &[50]);
    assert!(closed(&mut node));

    let (mut node, id, _) = begin();
    says(&mut node, &[0]);
    node.conflict(id, &[]);
    assert_eq!(node.sent(A), b"I");
    assert!(closed(&mut node));

    // The commit does not store 50.
    let (mut node, ..) = begin();
    says(&mut node, &[50]);
    assert!(closed(&mut node));
    let (mut node, _, commit_id) = begin();
    says(&mut node, &[0, 50]);
    node.apply(&root, commit_id);
    assert_eq!(node.sent(A), b"O");
    assert!(closed(&mut node));

    // The list of a later master replaces the first.
    let (mut node, id, _) = begin();
    says(&mut node, &[0]);
    says(&mut node, &[]);
    node.conflict(id, &[]);
    assert_eq!((node.sent(A), node.asked()), (b"I".to_vec(), vec![]));
}

/// Recorded from the server of stock Durus 4.3 with an empty file. Only the oids differ.
#[test]
fn answers_are_the_same_as_those_of_stock_durus() {
    let mut node = Node::new();
    node.store.records.clear();
    let mut says = |conn, bytes: &[u8], answer: &[u8]| {
        if node.sessions.len() < 2 {
            [A, B].into_iter().for_each(|conn| node.open(conn));
            serve(&mut node);
        }
        node.send_and_confirm(conn, bytes);
        serve(&mut node);
        assert_eq!(node.sent(conn), answer);
    };
    let zero = &[0; 8][..];
    says(A, &[b"V\0\0\0\x01L", zero, b"M\0B\0\0\0\0"].concat(), b"\0\0\0\x01K");
    let one = [[0u8, 0, 0, 0, 0, 0, 0, 1], [0u8, 0, 0, 0, 0, 0, 0, 9]];
    let root = [zero, b"\0\0\0\x04root", &one[0]].concat();
    let leaf = [&one[0][..], b"\0\0\0\x03one"].concat();
    let data = [b"\0\0\0\x20", zero, &root, b"\0\0\0\x17", &one[0], &leaf].concat();
    says(A, &[b"C\0\0\0\x3f", &data[..]].concat(), b"\0\0\0\0O");
    let three = [b"B\0\0\0\x03", zero, &one[1], &one[0], b"S"].concat();
    let found = [b"O\0\0\0\x18", &root[..], b"KO\0\0\0\x0f", &leaf, b"\0\0\0\0"].concat();
    says(A, &three, &found);
    let reads = [b"L", zero, b"L", &one[1], b"C\0\0\0\0L", &one[0]].concat();
    let told = [b"IK\0\0\0\x02", zero, &one[0], b"O\0\0\0\x0f", &leaf].concat();
    says(B, &reads, &told);
    let empty = [b"C\0\0\0\x18\0\0\0\x14", zero, zero, b"\0\0\0\0L", zero].concat();
    says(A, &empty, &[b"\0\0\0\0OO\0\0\0\x0c", zero, b"\0\0\0\0"].concat());
}

/// A stock client stops reading a bulk load at the first answer that is not a record, and takes the rest for the answer
/// to its next command: a count of billions of changed oids, or the record of another object.
#[test]
fn a_stock_client_gets_no_answers_after_the_first_miss_of_a_bulk_load() {
    let mut node = Node::with_two();
    let one = found(&record(1, b"old"));
    node.send(A, b"V\0\0\0\x01");
    node.sent(A);
    node.send_and_confirm(A, &bulk(&[1, 77, 3]));
    assert_eq!(node.sent(A), [&one[..], b"K"].concat());
    assert_eq!(node.sessions.deadline(), None, "nothing is left to send");
    // This does not depend on how long its next command takes.
    node.later(3_600_000);
    assert_eq!(node.sent(A), b"");
    node.send(A, &load(1));
    assert_eq!(node.sent(A), one);
    node.others_change(&[2]);
    node.send(A, &bulk(&[1, 2, 1]));
    assert_eq!(node.sent(A), [&one[..], b"I"].concat());
    // The client has not read 3, because it was not sent.
    node.send(A, b"C");
    node.send(A, &commit_data(&[(1, record(1, b"mine"))]));
    let (_, commit) = node.asked_commit();
    let touched: Vec<u64> = commit.read_set.expect("small sets are sent along").iter().collect();
    assert_eq!(touched, [1, 77]);
}

/// Clients that do not greet, or do not wait for each answer, are not stock clients.
#[test]
fn other_clients_get_every_answer_of_a_bulk_load() {
    let one = found(&record(1, b"old"));
    let all = [b"K", &one[..], b"K"].concat();
    let mut node = Node::with_two();
    node.send_and_confirm(A, &bulk(&[77, 1, 77]));
    assert_eq!(node.sent(A), all);
    for early in [b"V\0\0\0\x01S".to_vec(), [b"V\0\0\0\x01", &load(1)[..], &load(1)].concat()] {
        let mut node = Node::with_two();
        node.send(B, &early);
        node.sync_all();
        node.sent(B);
        node.send_and_confirm(B, &bulk(&[77, 1, 77]));
        assert_eq!(node.sent(B), all);
    }
    // Its first command waits for a sync, and the client does not wait.
    let late = ConnId(3);
    node.open(late);
    node.send(late, b"V\0\0\0\x01");
    node.send(late, &bulk(&[77, 1, 77]));
    node.send(late, &bulk(&[1]));
    node.sync_all();
    assert_eq!(node.sent(late), [&[0, 0, 0, 1], &all[..], &one].concat());
}

/// With durability `all`, a commit becomes visible before its client may be told.
#[test]
fn a_visible_commit_is_answered_when_durability_permits() {
    let begun = || {
        let mut node = Node::with_two();
        node.store.acknowledged = Some(Seq(10));
        node.send(A, b"C");
        node.sent(A);
        node.send(A, &commit_data(&[(1, record(1, b"mine"))]));
        let (id, commit_id) = node.commit_id();
        node.apply(&[(1, record(1, b"mine"))], commit_id);
        assert_eq!(node.sent(A), b"", "not every voter has it");
        node.send(B, &[b"S".to_vec(), load(1)].concat());
        node.sync_all();
        assert_eq!(
            node.sent(B),
            [told(&[1]), found(&record(1, b"mine"))].concat(),
            "others see it"
        );
        (node, id)
    };
    // The master's answer permits it; a second answer is ignored.
    let (mut node, id) = begun();
    node.committed(id, 11);
    node.committed(id, 11);
    assert_eq!(node.sent(A), b"O");
    // The acknowledged position that the master announces permits it.
    let (mut node, id) = begun();
    node.store.acknowledged = Some(Seq(11));
    node.sessions.wake_waiters(node.now, &node.store, &mut node.out);
    assert_eq!(node.sent(A), b"O");
    assert!(!node.sessions.is_request_outstanding(id));
    // If the client leaves, nothing remains, because the commit is stored.
    let (mut node, id) = begun();
    node.sessions.on_connection_closed(A, &mut node.out);
    assert!(!node.sessions.is_request_outstanding(id));
    // If the permission takes too long, the client is disconnected with the outcome unknown.
    let (mut node, id) = begun();
    node.later(Limits::default().wait_max_ms);
    assert_matches!(node.closed_for(), CloseReason::Unanswered { what: "a commit", .. });
    assert!(!node.sessions.is_request_outstanding(id));
}

/// With durability `local`, transactions that were visible can be lost.
#[test]
fn when_visible_transactions_are_lost_all_sessions_and_their_requests_end() {
    let mut node = Node::with_two();
    node.send(A, b"C");
    node.send(A, &commit_data(&[(1, record(1, b"mine"))]));
    let (id, _) = node.commit_id();
    node.send(B, b"S");
    let sync = node.sync_id();
    node.sessions.end_all(&CloseReason::Lost { after: Seq(9) }, &mut node.out);
    let closes = |action: &SessionAction| matches!(action, SessionAction::Close { .. });
    assert_eq!(node.asked().iter().filter(|action| closes(action)).count(), 2);
    assert!(
        !node.sessions.is_request_outstanding(id) && !node.sessions.is_request_outstanding(sync)
    );
    node.store.applied = Seq(9);
    node.sessions.reset_to_position(Seq(9), Generation(1));
    node.committed(id, 10);
    node.open(ConnId(77));
    node.send(ConnId(77), b"S");
    node.sync_all();
    assert_eq!(node.sent(ConnId(77)), told(&[]));
}

#[test]
fn only_sessions_that_load_damaged_objects_wait_for_the_repair() {
    let mut node = Node::with_two();
    node.store.damaged.insert(Oid(3));
    node.send(A, &load(3));
    // Commands that were sent ahead stay in order.
    node.send(A, &load(1));
    assert_eq!(node.sent(A), b"");
    node.send(B, &load(1));
    assert_eq!(node.sent(B), found(&record(1, b"old")));
    assert_eq!(node.asked(), []);
    // Something else was repaired.
    node.mended();
    assert_eq!(node.sent(A), b"");
    node.store.damaged.clear();
    node.mended();
    assert_eq!(node.sent(A), [found(&record(3, b"old")), found(&record(1, b"old"))].concat());
}

#[test]
fn a_bulk_load_with_damage_is_answered_as_of_its_beginning() {
    let mut node = Node::with_two();
    let (old, new) = (|oid| found(&record(oid, b"old")), |oid| found(&record(oid, b"new")));
    node.store.damaged.insert(Oid(3));
    node.send(A, &bulk(&[1, 2, 3, 4]));
    assert_eq!(node.sent(A), [old(1), old(2)].concat(), "the objects before it");
    node.run_queued_work();
    assert!(
        node.sessions.has_session_awaiting_repair()
            && node.sessions.oldest_bulk_load_seq() == Some(Seq(10))
    );
    node.others_change(&[4]);
    node.store.damaged.clear();
    node.mended();
    assert_eq!(node.sent(A), [old(3), old(4)].concat(), "unaffected by the commit");
    assert_eq!(node.asked(), []);
    // If nothing of a load was answered before the repair, it begins after the repair.
    node.store.damaged.insert(Oid(4));
    node.send(B, b"S");
    node.sync_all();
    node.sent(B);
    node.send(B, &bulk(&[4, 2]));
    node.store.damaged.clear();
    node.mended();
    assert_eq!(node.sent(B), [new(4), old(2)].concat());
}

#[test]
fn damage_that_is_not_repaired_closes_the_session_with_its_own_reason() {
    let mut node = Node::with_two();
    node.store.damaged.insert(Oid(3));
    for conn in [A, B] {
        node.send(conn, &load(3));
    }
    node.send(B, b"");
    node.sessions.on_connection_closed(B, &mut node.out);
    node.asked();
    let wait_max_ms = Limits::default().wait_max_ms;
    node.later(wait_max_ms - 1);
    // Another attempt does not restart the time limit.
    node.mended();
    node.later(2);
    let reason = node.closed_for();
    assert!(matches!(reason, CloseReason::Damaged { .. }) && reason.limit() == Some(WAIT_MAX));
    assert!(!node.sessions.has_session_awaiting_repair());
}

fn wants(conn: ConnId, oids: &[u64], as_of: u64) -> SessionAction {
    let oids = oids.iter().copied().map(Oid).collect();
    SessionAction::Prefetch { conn, oids, as_of_seq: Seq(as_of), are_optional: false }
}

#[test]
fn only_sessions_that_load_from_the_disk_wait_for_it() {
    let mut node = Node::with_two();
    let (old, new) = (|oid| found(&record(oid, b"old")), |oid| found(&record(oid, b"new")));
    node.store.evicted.insert(Oid(3));
    node.send(A, &load(3));
    assert_eq!(node.asked(), [wants(A, &[3], 10)]);
    // Commands that were sent ahead stay in order.
    node.send(A, &load(1));
    node.send(B, &load(1));
    assert_eq!((node.sent(A), node.sent(B)), (vec![], old(1)));
    node.others_change(&[3]);
    node.prefetched(A);
    assert_eq!(node.sent(A), [old(3), old(1)].concat(), "the state when the load arrived");
    assert_eq!((node.asked(), node.sessions.oldest_bulk_load_seq()), (vec![], None));
    // The client is told of the change at its next sync.
    node.send(A, b"S");
    node.sync_all();
    assert_eq!(node.sent(A), told(&[3]));
    node.send(A, &load(3));
    assert_eq!(node.asked(), [wants(A, &[3], 11)]);
    node.prefetched(A);
    assert_eq!(node.sent(A), new(3));
}

#[test]
fn a_bulk_load_prefetches_a_whole_share_and_is_answered_as_of_its_beginning() {
    let mut node = Node::with_two();
    let old = |oid| found(&record(oid, b"old"));
    node.store.evicted.extend([Oid(2), Oid(4)]);
    node.send(A, &bulk(&[1, 2, 3, 4]));
    assert_eq!(node.sent(A), old(1), "the objects before it");
    node.others_change(&[4]);
    node.run_queued_work();
    assert_eq!(node.asked(), [wants(A, &[2, 3, 4], 10)]);
    // When the objects are in memory, no session may continue; later they are not in memory any more.
    node.sessions.requeue_after_prefetch(A, &mut node.out);
    assert!(node.sent(A).is_empty() && node.sessions.has_queued_work());
    node.run_queued_work();
    assert_eq!(node.asked(), [wants(A, &[2, 3, 4], 10)]);
    node.prefetched(A);
    assert_eq!(node.sent(A), [old(2), old(3), old(4)].concat(), "unaffected by the commit");
    assert_eq!((node.asked(), node.sessions.oldest_bulk_load_seq()), (vec![], None));
}

#[test]
fn a_session_does_not_wait_for_the_disk_for_ever() {
    let mut node = Node::with_two();
    node.store.evicted.insert(Oid(3));
    for conn in [A, B] {
        node.send(conn, &load(3));
    }
    node.sessions.on_connection_closed(B, &mut node.out);
    node.asked();
    assert_eq!(node.sessions.oldest_bulk_load_seq(), Some(Seq(10)));
    node.later(Limits::default().wait_max_ms);
    assert_eq!(node.closed_for().limit(), Some(WAIT_MAX));
    assert_eq!(node.sessions.oldest_bulk_load_seq(), None);
    // The disk answers after all.
    [A, B].into_iter().for_each(|conn| node.prefetched(conn));
    assert_eq!(node.asked(), []);
}
