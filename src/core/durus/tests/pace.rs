//! The limits of work and of memory for each client.

use roaring::RoaringTreemap;

use crate::durus::testing::*;
use crate::durus::*;
use crate::types::{ConnId, Generation, Oid};
use crate::work;

fn loads(oids: impl Iterator<Item = u64>) -> Vec<u8> {
    oids.flat_map(load).collect()
}

fn answers(oids: impl Iterator<Item = u64>) -> Vec<u8> {
    oids.flat_map(|oid| found(&record(oid, b"old"))).collect()
}

/// Compares without printing megabytes.
#[track_caller]
fn is_sent(sent: &[u8], expected: &[u8]) {
    assert!(sent == expected, "{} bytes were sent, {} expected", sent.len(), expected.len());
}

/// The new setting for reading from A, if there is one.
fn reads(node: &mut Node) -> Option<bool> {
    match node.asked()[..] {
        [SessionAction::Read { conn: A, is_enabled }] => Some(is_enabled),
        [] => None,
        ref other => panic!("{other:?}"),
    }
}

/// One read of a socket may contain 14,000 loads. They must not all be done in one step.
#[test]
fn commands_sent_ahead_alternate_with_those_of_other_clients() {
    let mut node = Node::with_two();
    node.send(A, &loads((0..600).map(|n| n % 5)));
    is_sent(&node.sent(A), &answers((0..256).map(|n| n % 5)));
    assert!(node.sessions.has_queued_work());
    node.send(B, &loads((0..300).map(|n| n % 5)));
    is_sent(&node.sent(B), &answers((0..256).map(|n| n % 5)));
    // Sending more does not give the session another share.
    node.send(A, &load(4));
    assert_eq!(node.sent(A), b"");
    node.run_queued_work();
    is_sent(&node.sent(A), &answers((256..512).map(|n| n % 5)));
    is_sent(&node.sent(B), b"");
    node.run_queued_work();
    is_sent(&node.sent(A), b"");
    is_sent(&node.sent(B), &answers((256..300).map(|n| n % 5)));
    node.others_change(&[3]);
    node.run_queued_work();
    // These are separate loads: each is answered as of its own time.
    let changed = |oid| if oid == 3 { b"I".to_vec() } else { found(&record(oid, b"old")) };
    let rest: Vec<u8> = (512..600).map(|n| n % 5).chain([4]).flat_map(changed).collect();
    is_sent(&node.sent(A), &rest);
    assert!(!node.sessions.has_queued_work());
    assert_eq!((reads(&mut node), node.sessions.deadline()), (None, None));
}

#[test]
fn a_share_of_work_is_bounded_for_all_commands() {
    let long = record(3, &[b'x'; 1 << 20]);
    let version = b"V\0\0\0\x01";
    let cases = [
        (bulk(&[1; 100]).repeat(5), 256 * found(&record(1, b"old")).len()),
        (version.repeat(300), 256 * 4),
        ([&b"M\0".repeat(255)[..], &version.repeat(2)].concat(), 4),
        (b"C\0\0\0\0".repeat(300), 256 * 4),
        (b"P".repeat(300), 256),
        (load(3).repeat(6), 4 * found(&long).len()),
        (
            [bulk(&[1; 200]), bulk(&[3; 9])].concat(),
            200 * found(&record(1, b"old")).len() + 4 * found(&long).len(),
        ),
    ];
    for (bytes, first) in cases {
        let mut node = Node::with_two();
        node.store.records.insert(Oid(3), long.clone());
        node.send(A, &bytes);
        assert_eq!(node.sent(A).len(), first, "{:?}", bytes[0] as char);
        node.drain(A);
        assert!(node.sessions.has_queued_work());
        while node.sessions.has_queued_work() {
            node.run_queued_work();
            assert!(!node.sent(A).is_empty());
            node.drain(A);
        }
    }
}

/// Input that arrives while the session waits for its share does not mean that the client does not wait for answers.
#[test]
fn a_client_that_waits_for_its_share_still_counts_as_a_stock_client() {
    let mut node = Node::with_two();
    node.send(A, b"V\0\0\0\x01");
    node.send(A, &bulk(&[1; 600]));
    (0..2).for_each(|_| node.run_queued_work());
    node.sent(A);
    node.send_and_confirm(A, &bulk(&[1, 77, 3]));
    assert_eq!(node.sent(A), [found(&record(1, b"old")), b"K".to_vec()].concat());
    // Only a client that sends a command before it has the whole answer does not wait.
    node.send(A, &bulk(&[1; 300]));
    node.send_and_confirm(A, &bulk(&[1, 77, 3]));
    node.sent(A);
    node.send_and_confirm(A, &bulk(&[77, 77]));
    assert_eq!(node.sent(A), b"KK");
}

/// Otherwise it would be closed because it stalls, or because it sends too much while it waits for the master.
#[test]
fn a_client_that_waits_for_its_share_is_not_closed_and_not_read() {
    let limits = Limits { input_buffered_bytes_max: 100, ..Limits::default() };
    let mut node = Node::limited(limits);
    node.open(A);
    node.send(A, b"S");
    node.sync_all();
    node.sent(A);
    node.send(A, &loads((0..600).map(|n| n % 5)));
    assert_eq!(reads(&mut node), None);
    node.later(3_600_000);
    node.send(A, &loads((0..10_000).map(|n| n % 5)));
    assert_eq!(reads(&mut node), Some(false));
    node.later(3_600_000);
    // An incomplete command at the end.
    node.send(A, b"L\0\0");
    let mut sent = node.sent(A);
    while node.sessions.has_queued_work() {
        node.run_queued_work();
        sent.extend(node.sent(A));
    }
    is_sent(&sent, &answers((0..600).chain(0..10_000).map(|n| n % 5)));
    assert_eq!(reads(&mut node), Some(true));
    // The client has the full time for the rest of the command.
    node.later(9_000);
    node.send(A, &[0, 0, 0, 0, 0, 3]);
    assert_eq!(node.sent(A), found(&record(3, b"old")));
    // A session that has ended gets no share, whoever closed it.
    node.send(A, &loads((0..600).map(|n| n % 5)));
    node.sessions.on_connection_closed(A, &mut node.out);
    node.sent(A);
    node.run_queued_work();
    assert_eq!((node.sent(A), node.sessions.has_queued_work()), (vec![], false));
}

/// One bulk load may be longer than the limit for one session. It must not end the session if the client takes
/// its answers, although no next command shows that it has.
#[test]
fn a_client_that_takes_its_answers_may_load_more_than_session_bytes_max() {
    let limits = Limits { session_bytes_max: 2000, record_bytes_max: 600, ..Limits::default() };
    let long = record(3, &[b'x'; 400]);
    for (bytes, wanted) in [(bulk(&[3; 200]), 200), (load(3).repeat(120), 120)] {
        let mut node = Node::limited(limits.clone());
        node.store.records.insert(Oid(3), long.clone());
        node.open(A);
        node.send(A, b"S");
        node.sync_all();
        node.sent(A);
        node.send(A, &bytes);
        let mut count = 0;
        while node.drain(A) || node.sessions.has_queued_work() {
            node.run_queued_work();
            let sent = node.sent(A).len();
            assert!(sent <= 2000, "{sent} bytes at once");
            count += sent / found(&long).len();
        }
        assert_eq!((count, node.asked()), (wanted, vec![]));
    }
}

/// For a client that took nothing, share after share was read and queued, up to the limit for one session: a gigabyte.
#[test]
fn a_client_that_does_not_take_its_answers_is_sent_4_mib() {
    let long = found(&record(3, &[b'x'; 1 << 20]));
    for bytes in [bulk(&[3; 10]), load(3).repeat(10)] {
        let mut node = Node::with_two();
        node.store.records.insert(Oid(3), record(3, &[b'x'; 1 << 20]));
        node.send(A, &bytes);
        is_sent(&node.sent(A), &long.repeat(4));
        // There is no timeout, and only a bounded amount of further input is read.
        for read in [None, Some(false)] {
            node.send(A, &b"V\0\0\0\x01".repeat(10_000));
            node.later(3_600_000);
            let drain = SessionAction::Drain { conn: A };
            let said = node.out.iter().filter(|action| **action != drain).cloned();
            let expected = read.map(|is_enabled| SessionAction::Read { conn: A, is_enabled });
            assert_eq!(said.collect::<Vec<_>>(), Vec::from_iter(expected));
            assert!(!node.sessions.has_queued_work());
        }
        // Other sessions do not wait.
        node.send(B, &load(1));
        is_sent(&node.sent(B), &found(&record(1, b"old")));
        for count in [4, 2] {
            assert!(node.drain(A) && !node.drain(A));
            node.run_queued_work();
            let sent = node.sent(A);
            is_sent(&sent[..count * long.len()], &long.repeat(count));
            assert!(sent.len() < (count + 1) * long.len());
        }
        // If the client leaves, nothing remains.
        node.sessions.on_connection_closed(A, &mut node.out);
        node.sessions.on_output_drained(A, node.now, &mut node.out);
        (0..2).for_each(|_| node.run_queued_work());
        assert!(!node.sessions.has_queued_work() && node.sent(A).is_empty());
    }
}

/// All that a client is sent until its session waits for the shell.
fn told_on(node: &mut Node, conn: ConnId) -> Vec<u8> {
    while node.sessions.has_queued_work() {
        node.run_queued_work();
    }
    node.sent(conn)
}

/// The shell's report may come after the client's next command.
#[test]
fn a_client_that_must_first_take_its_answer_still_counts_as_a_stock_client() {
    let mut node = Node::with_two();
    node.store.records.insert(Oid(3), record(3, &[b'x'; 5 << 20]));
    node.send(A, b"V\0\0\0\x01");
    node.send(A, &load(3));
    assert!(node.sent(A).len() > 5 << 20);
    let next = bulk(&[1, 77, 3]);
    node.send(A, &next[..7]);
    node.send(A, &next[7..]);
    assert_eq!(node.sent(A), b"");
    assert!(node.drain(A));
    (0..2).for_each(|_| node.run_queued_work());
    node.sync_all();
    assert_eq!(node.sent(A), [found(&record(1, b"old")), b"K".to_vec()].concat());
    // The client has time to take the answer to `C`, and then the full time for its data.
    let mut node = Node::with_two();
    node.store.ahead = vec![Vec::from_iter(0..600_000)];
    node.send(A, b"C");
    let first = told_on(&mut node, A);
    node.later(3_600_000);
    assert!(node.drain(A));
    let rest = told_on(&mut node, A);
    assert_eq!((first.len() + rest.len(), rest.is_empty()), (4 + 8 * 600_000, false));
    node.later(9_999);
    assert_eq!(node.asked(), []);
    node.later(1);
    assert_eq!(node.closed_for(), CloseReason::Stalled(10_000));
}

/// An idle session must not keep every changed oid: that is 125 KB after a million objects.
#[test]
fn changes_while_a_client_is_idle_use_little_memory() {
    let mut node = Node::with_two();
    for conn in [A, B] {
        node.send(conn, &[load(1), load(2)].concat());
        node.sent(conn);
    }
    let changed = |n: u64| -> Vec<u64> { (0..1000).map(|k| 100 + 10 * (1000 * n + k)).collect() };
    let mut news = vec![1];
    node.others_change(&[1]);
    for n in 0..200 {
        node.others_change(&changed(n));
        news.extend(changed(n));
        // B is not idle.
        node.send(B, &load(2));
        assert_eq!(node.sent(B), found(&record(2, b"old")));
    }
    let bytes = |node: &Node, conn| node.sessions.sessions[&conn].invalid.memory_bytes();
    let bound = crate::durus::caches::invalidations::IDLE_INVALID_SET_BYTES_MAX;
    assert!(bytes(&node, A) <= bound && bytes(&node, B) > 3 * bound);
    // Objects that the client has, and that it does not have, changed and unchanged.
    node.send(A, &[load(2), load(1), load(3), load(100)].concat());
    let two = [found(&record(2, b"old")), b"I".to_vec()];
    assert_eq!(node.sent(A), [&two.concat()[..], &found(&record(3, b"old")), b"I"].concat());
    node.send(B, &load(3));
    assert_eq!(node.sent(B), found(&record(3, b"old")));
    [A, B].iter().for_each(|conn| node.send(*conn, b"S"));
    node.sync_all();
    is_sent(&told_on(&mut node, B), &told(&news));
    let of_a: Vec<u64> =
        node.sent(A)[4..].as_chunks().0.iter().map(|it| u64::from_be_bytes(*it)).collect();
    assert!(of_a.contains(&1) && !of_a.contains(&2));
    assert!(of_a.iter().all(|oid| news.binary_search(oid).is_ok()));
    node.send(A, &[load(1), load(100)].concat());
    assert_eq!(node.sent(A), [found(&record(1, b"new")), found(&record(100, b"new"))].concat());
    // Between `C` and its data nothing is dropped: the client may store objects that it has never touched.
    node.send(A, b"C");
    node.sent(A);
    (200..400).for_each(|n| node.others_change(&changed(n)));
    assert!(bytes(&node, A) > 3 * bound);
}

/// After a pack of 10 million objects, each client's next sync was an answer of 40 MB, made in one step of 208 ms.
#[test]
fn long_lists_of_invalid_oids_are_sent_in_shares() {
    const SHARE: u64 = 64 << 10;
    let mut node = Node::with_two();
    let removed: RoaringTreemap = (100..100 + 3 * SHARE).collect();
    let has = |node: &mut Node, oids: RoaringTreemap| {
        node.sessions.sessions.get_mut(&A).unwrap().read_set = oids;
    };
    // A client that cannot have any of the removed objects need not be told.
    node.sessions.on_objects_packed_away(Generation(2), &removed, &mut node.out);
    node.send(A, b"S");
    node.sync_all();
    is_sent(&node.sent(A), &told(&[]));
    for command in [b"S", b"C"] {
        has(&mut node, &removed | &RoaringTreemap::from_iter([2]));
        let generation = node.sessions.change_log.generation().next();
        node.sessions.on_objects_packed_away(generation, &removed, &mut node.out);
        work::take_step_cost();
        node.send(A, command);
        node.sync_all();
        let mut sent = node.sent(A);
        // The session executes no other command in the meantime; other sessions do.
        if command == b"S" {
            node.send(A, &load(1));
        }
        node.others_change(&[2]);
        for share in 1..3 {
            assert_eq!(work::take_step_cost().told_oids, SHARE, "share {share}");
            assert_eq!(sent.len() as u64, 4 + 8 * share * SHARE);
            node.send(B, &load(1));
            is_sent(&node.sent(B), &answers([1].into_iter()));
            node.run_queued_work();
            sent.extend(node.sent(A));
        }
        let all: Vec<u64> = removed.iter().collect();
        let then = if command == b"S" { found(&record(1, b"old")) } else { vec![] };
        is_sent(&sent, &[told(&all), then].concat());
        assert!(!node.sessions.has_queued_work());
        if command == b"C" {
            node.send(A, &[0; 4]);
        }
        // Changes that were made in the meantime are reported at the next sync.
        node.send(A, b"S");
        node.sync_all();
        is_sent(&node.sent(A), &told(&[2]));
        node.out.clear();
    }
}

/// A client that takes nothing is sent 4 MiB. If it leaves, the list ends.
#[test]
fn a_long_list_waits_until_the_client_takes_it() {
    let mut node = Node::with_two();
    let removed: RoaringTreemap = (100..3_000_100).collect();
    node.sessions.sessions.get_mut(&A).unwrap().read_set = removed.clone();
    node.sessions.on_objects_packed_away(Generation(2), &removed, &mut node.out);
    node.send(A, b"S");
    node.sync_all();
    for _ in 0..2 {
        while node.sessions.has_queued_work() {
            node.run_queued_work();
        }
        let held = node.sent(A).len();
        assert!((4 << 20..5 << 20).contains(&held), "{held} bytes are held for it");
        assert!(node.drain(A));
    }
    node.sessions.on_connection_closed(A, &mut node.out);
    node.run_queued_work();
    assert!(!node.sessions.has_queued_work());
}
