//! A client is told of objects that it may use without a load, wherever a session leaves out what it has not loaded.

use crate::durus::testing::*;
use crate::durus::*;
use crate::types::{BootId, ConnId, Generation, Oid, Seq};

/// Client A has loaded object 1, which refers to object 2. Client B has loaded nothing.
fn node_with_reference() -> Node {
    let mut node = Node::with_two();
    node.store.records.insert(Oid(1), referring(1, &[2]));
    node.send(A, &load(1));
    node.sent(A);
    node
}

fn sync(node: &mut Node, conn: ConnId) -> Vec<u64> {
    node.asked();
    node.send(conn, b"S");
    node.sync_all();
    let oids = node.sent(conn).split_off(4);
    oids.as_chunks().0.iter().copied().map(u64::from_be_bytes).collect()
}

/// Changes so many scattered objects that idle sessions keep only what their clients have loaded.
fn change_many_others(node: &mut Node) {
    for round in 0..100 {
        node.others_change(&Vec::from_iter((0..1000).map(|nth| 100 + 32 * (1000 * round + nth))));
    }
}

#[test]
fn an_idle_client_is_told_of_a_referenced_object_each_time_that_it_changes() {
    let mut node = node_with_reference();
    for _ in 0..2 {
        node.others_change(&[2, 3]);
        change_many_others(&mut node);
        let told = sync(&mut node, A);
        assert!(told.contains(&2) && !told.contains(&3));
    }
}

#[test]
fn so_is_a_client_that_gets_the_reference_after_its_session_has_dropped_the_change() {
    let mut node = node_with_reference();
    node.others_change(&[2]);
    change_many_others(&mut node);
    node.send(B, &[load(1), load(2)].concat());
    assert_eq!(node.sent(B), [found(&referring(1, &[2])), b"I".to_vec()].concat());
    assert!(sync(&mut node, B).contains(&2));
}

#[test]
fn after_a_gap_a_client_is_told_of_its_references_and_of_its_stateless_objects() {
    let mut node = node_with_reference();
    node.store.records.insert(Oid(3), stateless(3));
    node.send(A, &bulk(&[3, 4]));
    node.sent(A);
    node.sessions.on_visible_seq_jumped(Seq(10));
    assert_eq!(sync(&mut node, A), [1, 2, 3, 4]);
    node.sessions.on_visible_seq_jumped(Seq(10));
    assert_eq!((sync(&mut node, A), sync(&mut node, B)), (vec![2, 3], vec![]));
}

#[test]
fn the_references_in_a_commit_count_too() {
    let mut node = Node::with_two();
    node.send(A, &[&b"C"[..], &commit_data(&[(1, referring(1, &[2]))])].concat());
    let (id, commit) = node.asked_commit();
    node.apply(&[(1, referring(1, &[2]))], commit.commit_id);
    node.committed(id, 11);
    node.sent(A);
    node.sessions.on_visible_seq_jumped(Seq(11));
    assert_eq!(sync(&mut node, A), [1, 2]);
}

#[test]
fn a_client_is_told_once_that_a_pack_has_removed_a_referenced_object() {
    let mut node = node_with_reference();
    node.sessions.on_objects_packed_away(Generation(2), &[2, 3].iter().collect(), &mut node.out);
    assert_eq!(sync(&mut node, A), [2]);
    node.sessions.on_visible_seq_jumped(Seq(10));
    assert_eq!(sync(&mut node, A), [1]);
}

#[test]
fn the_next_process_of_a_proxy_knows_the_references() {
    let mut node = node_with_reference();
    let (saved, references) = (node.sessions.save(), node.sessions.save_references());
    node.sessions = Sessions::new(Limits::default(), BootId(9), Seq(10), Generation(1));
    node.sessions.restore(saved, Default::default());
    node.sessions.restore_references(references);
    node.sessions.on_visible_seq_jumped(Seq(10));
    assert_eq!(sync(&mut node, A), [1, 2]);
}
