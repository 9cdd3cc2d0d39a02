//! Loads of changed objects with snapshot reads.

use crate::durus::testing::*;
use crate::durus::*;
use crate::types::{CommitId, Generation, Seq};

const REACH_MS: u64 = 60_000;

/// A has synced, and then others have changed the objects 1 and 2.
fn changed_since_sync() -> Node {
    let mut node = Node::with_two();
    node.sessions.allow_snapshot_reads(REACH_MS);
    node.others_change(&[1, 2]);
    node
}

/// Loads an object as a proxy does, which must first fetch an earlier version.
fn fetched(node: &mut Node, oid: u64) -> Vec<u8> {
    node.send(A, &load(oid));
    if let [SessionAction::Prefetch { .. }] = node.asked()[..] {
        node.prefetched(A);
    }
    node.sent(A)
}

#[test]
fn a_changed_object_is_loaded_as_it_was_and_reported_at_the_next_sync_or_commit() {
    for command in [b"S", b"C"] {
        let mut node = changed_since_sync();
        assert_eq!(fetched(&mut node, 1), found(&record(1, b"old")));
        node.send(A, command);
        node.sync_all();
        assert_eq!(node.sent(A), told(&[1, 2]));
    }
}

#[test]
fn the_own_commit_becomes_the_snapshot() {
    let mut node = Node::with_two();
    node.sessions.allow_snapshot_reads(REACH_MS);
    let mine = [(3, record(3, b"mine"))];
    node.send(A, b"C");
    node.send(A, &commit_data(&mine));
    let (id, commit_id) = node.commit_id();
    node.others_change(&[1]);
    node.apply(&mine, commit_id);
    node.committed(id, 12);
    node.apply(&[(1, record(1, b"later")), (3, record(3, b"later"))], CommitId::NONE);
    node.sent(A);
    assert_eq!(fetched(&mut node, 1), found(&record(1, b"new")));
    assert_eq!(fetched(&mut node, 3), found(&record(3, b"mine")));
}

#[test]
fn beyond_the_reach_of_a_snapshot_the_load_is_a_conflict() {
    let losses: [fn(&mut Node); 4] = [
        |node| node.later(REACH_MS),
        |node| node.store.before.clear(),
        |node| node.sessions.on_objects_packed_away(Generation(2), &[4].into(), &mut Vec::new()),
        |node| node.sessions.on_visible_seq_jumped(Seq(11)),
    ];
    for lose in losses {
        let mut node = changed_since_sync();
        lose(&mut node);
        assert_eq!(fetched(&mut node, 1), b"I");
    }
}

#[test]
fn only_snapshots_within_reach_keep_earlier_versions() {
    let mut node = changed_since_sync();
    assert_eq!(node.sessions.oldest_readable_seq(node.now), Seq(10));
    node.later(REACH_MS);
    assert_eq!(node.sessions.oldest_readable_seq(node.now), Seq(11));
}

/// The session of an idle client forgets which of the objects that its client does not have are changed.
#[test]
fn after_a_long_idle_time_an_earlier_version_and_its_references_are_still_reported() {
    let mut node = Node::with_two();
    node.apply(&[(1, referring(1, &[2])), (2, stateless(2))], CommitId::NONE);
    node.sessions.allow_snapshot_reads(REACH_MS);
    node.send(A, b"S");
    node.sync_all();
    node.sent(A);
    node.apply(&[(1, record(1, b"new")), (2, stateless(2))], CommitId::NONE);
    for round in 0..8 {
        let scattered =
            Vec::from_iter((1..20_000).map(|nth| crate::types::Oid(nth * 1000 + round)));
        node.store.applied = node.store.applied.next();
        node.sessions.on_transaction_visible(node.store.applied, &scattered, CommitId::NONE);
    }
    assert_eq!(fetched(&mut node, 1), found(&referring(1, &[2])));
    node.send(A, b"S");
    node.sync_all();
    assert_eq!(node.sent(A), told(&[1, 2]));
}

#[test]
fn a_lost_snapshot_is_counted_once_by_its_cause() {
    type Loss = fn(&mut Node);
    let losses: [(&str, Loss); 5] = [
        ("too_old", |node| node.later(REACH_MS)),
        ("too_many_versions", |node| node.store.before.clear()),
        ("pack", |node| {
            node.sessions.on_objects_packed_away(Generation(2), &[4].into(), &mut node.out)
        }),
        ("node_change", |node| {
            node.sessions.on_node_lacks_snapshots(node.now);
            node.store.before.clear();
        }),
        ("reload", |node| node.sessions.sessions.get_mut(&A).unwrap().snapshot = None),
    ];
    for (cause, lose) in losses {
        let mut node = Node::with_two();
        node.sessions.allow_snapshot_reads(REACH_MS);
        node.later(1);
        node.send(A, b"S");
        node.sync_all();
        node.others_change(&[1]);
        lose(&mut node);
        for _ in 0..2 {
            node.sent(A);
            node.send(A, &load(1));
            if node.asked().iter().any(|action| matches!(action, SessionAction::Prefetch { .. })) {
                node.prefetched(A);
            }
            assert_eq!(node.sent(A), b"I", "{cause}");
        }
        let counted = node.sessions.lost_snapshots().by_cause();
        assert_eq!(Vec::from_iter(counted.into_iter().filter(|it| it.1 > 0)), [(cause, 1)]);
    }
}
