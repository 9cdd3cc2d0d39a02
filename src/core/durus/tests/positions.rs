//! Notices of positions, and questions about them.

use crate::durus::caches::positions::POSITION_MARKER_OID;
use crate::durus::testing::*;
use crate::durus::*;
use crate::types::{Epoch, Generation, Seq};

fn notice(generation: u64, seq: u64) -> Vec<u8> {
    [&b"P"[..], [generation, 7, seq, 99].map(u64::to_be_bytes).as_flattened()].concat()
}

fn set_newest(node: &mut Node, seq: u64) {
    node.sessions.set_newest_transaction(TxStamp { epoch: Epoch(7), seq: Seq(seq), time_us: 99 });
}

fn sync(node: &mut Node, conn: crate::types::ConnId) -> Vec<u8> {
    node.send(conn, b"S");
    node.sync_all();
    node.sent(conn)
}

#[test]
fn only_a_client_that_has_asked_is_told_of_each_new_position() {
    let mut node = Node::with_two();
    set_newest(&mut node, 10);
    node.send(A, &load(POSITION_MARKER_OID.0));
    assert_eq!(node.sent(A), b"T");
    assert_eq!(sync(&mut node, A), [notice(1, 10), told(&[])].concat());
    assert_eq!(sync(&mut node, A), told(&[]));

    let mine = [(3, record(3, b"mine"))];
    node.send(A, &[b"C".to_vec(), commit_data(&mine)].concat());
    let (id, commit_id) = node.commit_id();
    set_newest(&mut node, 11);
    node.apply(&mine, commit_id);
    node.committed(id, 11);
    assert_eq!(node.sent(A), [told(&[]), notice(1, 11), b"O".to_vec()].concat());

    node.sessions.on_objects_packed_away(Generation(2), &[3].into(), &mut node.out);
    assert_eq!(sync(&mut node, A), [notice(2, 11), told(&[3])].concat());
    assert_eq!(sync(&mut node, B), told(&[3]));
}

#[test]
fn a_question_gets_one_answer_although_its_numbers_are_oids_of_changed_objects() {
    let mut node = Node::with_two();
    node.others_change(&[1, 2]);
    node.send(A, &bulk(&[REMOVAL_MARKER_OID.0, 2, 1, 3, 4]));
    assert_eq!(node.sent(A), found(&removal_record(Some([2].into()))));
}
