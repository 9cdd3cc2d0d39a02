//! Bulk loads that end with a limit marker.

use crate::durus::reads::read_ahead::LIMIT_MARKER_OID;
use crate::durus::testing::*;
use crate::durus::*;
use crate::types::{Oid, Seq};

/// The length of each record of the test node.
const RECORD_BYTES: u64 = 15;

fn limited(oids: &[u64], bytes: u64) -> Vec<u8> {
    bulk(&[oids, &[LIMIT_MARKER_OID.0 + bytes]].concat())
}

fn answer(oids: &[u64], end: &[u8]) -> Vec<u8> {
    let records = oids.iter().flat_map(|oid| found(&record(*oid, b"old")));
    records.chain(end.iter().copied()).collect()
}

#[test]
fn records_after_the_first_are_sent_as_long_as_they_fit() {
    let mut node = Node::with_two();
    for (bytes, expected) in [
        (0, answer(&[0], b"S")),
        (2 * RECORD_BYTES - 1, answer(&[0, 1], b"S")),
        (2 * RECORD_BYTES, answer(&[0, 1, 2], b"K")),
    ] {
        node.send(A, &limited(&[0, 1, 2], bytes));
        assert_eq!(node.sent(A), expected, "{bytes}");
    }
}

#[test]
fn neither_a_skipped_object_nor_the_marker_counts_as_read() {
    let mut node = Node::with_two();
    node.send(A, &[limited(&[0, 1, 2, 3], RECORD_BYTES), limited(&[0], 0)].concat());
    node.send(A, &[&b"C"[..], &commit_data(&[(0, record(0, b"new"))])].concat());
    assert_eq!(Vec::from_iter(node.asked_commit().1.read_set.unwrap()), [0, 1]);
}

#[test]
fn an_optional_object_that_cannot_be_read_is_skipped() {
    let mut node = Node::with_two();
    node.store.damaged.insert(Oid(2));
    for unreadable in [2, 666] {
        node.send(A, &limited(&[0, 1, unreadable, 3], 1000));
        assert_eq!((node.sent(A), node.asked()), (answer(&[0, 1], b"S"), vec![]));
    }
}

#[test]
fn the_limit_holds_across_a_read_from_the_disk() {
    let mut node = Node::with_two();
    node.store.evicted.insert(Oid(2));
    node.send(A, &limited(&[0, 1, 2, 3], 2 * RECORD_BYTES));
    node.run_queued_work();
    let oids = vec![Oid(2), Oid(3)];
    let wanted = SessionAction::Prefetch { conn: A, oids, as_of_seq: Seq(10), are_optional: true };
    assert_eq!(node.asked_one(), wanted);
    node.prefetched(A);
    assert_eq!(node.sent(A), answer(&[0, 1, 2], b"S"));
}
