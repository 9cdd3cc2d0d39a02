use super::*;
use crate::durus::testing::*;
use crate::types::{Oid, Seq};

fn pack(node: &mut Node, generation: u64, removed: &[u64]) {
    node.sessions.on_objects_packed_away(
        Generation(generation),
        &removed.iter().collect(),
        &mut node.out,
    );
}

fn reported(node: &mut Node) -> (u64, Vec<u64>) {
    let SessionAction::Ask { ask: RequestToMaster::StillCached(cached), .. } = node.asked_one()
    else {
        panic!()
    };
    assert_eq!(node.sessions.removed_oids_still_cached(), Some(&cached));
    (cached.generation.0, cached.oids.iter().collect())
}

#[test]
fn the_master_learns_which_removed_objects_idle_clients_have() {
    let mut node = Node::with_two();
    node.send(A, &bulk(&[0, 1]));
    node.send(B, &bulk(&[0, 2, 3]));
    pack(&mut node, 2, &[1, 2, 4]);
    assert_eq!(reported(&mut node), (2, vec![1, 2]));
    // A stays idle through the next pack. It cannot add a removed object to its cache.
    node.sent(A);
    node.send(A, &load(4));
    assert_eq!(node.sent(A), b"I");
    node.send(B, b"S");
    node.sync_all();
    pack(&mut node, 3, &[3]);
    assert_eq!(reported(&mut node), (3, vec![1, 3]));
    for conn in [A, B] {
        node.send(conn, b"S");
        node.sync_all();
    }
    assert_eq!(node.sessions.removed_oids_still_cached(), None);
}

#[test]
fn after_a_jump_any_cached_object_may_be_removed() {
    let mut node = Node::with_two();
    node.send(A, &bulk(&[0, 1]));
    node.sessions.on_visible_seq_jumped(Seq(50));
    pack(&mut node, 2, &[]);
    assert_eq!(reported(&mut node), (2, vec![0, 1]));
}

#[test]
fn many_sessions_take_several_steps() {
    let mut node = Node::with_two();
    let last = ConnId(2 * SESSIONS_SCANNED_PER_STEP as u64 + 1);
    (3..=last.0).for_each(|conn| node.open(ConnId(conn)));
    node.send(last, &load(4));
    node.sync_all();
    pack(&mut node, 2, &[3, 4]);
    for _ in 0..2 {
        assert_eq!((node.asked(), node.sessions.deadline()), (vec![], Some(0)));
        node.later(0);
    }
    assert_eq!((reported(&mut node), node.sessions.deadline()), ((2, vec![4]), None));
}

/// The client would take that for a change of the new object to which it has given the oid.
#[test]
fn a_client_is_not_told_of_earlier_changes_of_an_oid_that_it_was_given() {
    let mut node = Node::with_two();
    node.others_change(&[2, 3]);
    pack(&mut node, 2, &[3]);
    reported(&mut node);
    node.send(A, b"M\x01");
    let id = node.oids_id();
    node.sessions.on_oids_granted(id, &[Oid(3)], node.now, &node.store, &mut node.out);
    node.sent(A);
    node.send(A, b"C");
    assert_eq!(node.sent(A), told(&[2]));
}
