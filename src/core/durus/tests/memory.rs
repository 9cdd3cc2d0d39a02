//! Sessions of a process with a memory limit.

use packmaster_proto::control::MemoryLimit;

use crate::durus::testing::*;
use crate::durus::*;

/// Both clients have got the answer to `C`.
fn with_memory_for_one_long_commit() -> Node {
    let mut node = Node::with_two();
    let limit =
        MemoryLimit { bytes: 4096, commit_bytes: 1000, commit_objects: 2, holder: "n1".into() };
    node.sessions.set_own_memory_limit(Some(limit));
    for conn in [A, B] {
        node.send(conn, b"C");
        assert_eq!(node.sent(conn), told(&[]));
    }
    node
}

#[test]
fn a_commit_that_does_not_fit_is_refused() {
    let three_objects = commit_data(&[1, 2, 3].map(|oid| (oid, record(oid, b"x"))));
    for (data, key) in [
        (&1001u32.to_be_bytes()[..], "transaction_bytes_max"),
        (&three_objects, "objects_per_transaction_max"),
    ] {
        let mut node = with_memory_for_one_long_commit();
        node.send(A, data);
        let reason = node.closed_for();
        assert_eq!(reason.limit(), Some(key));
        assert!(reason.to_string().contains("n1 has a memory limit of 4.0 KiB"), "{reason}");
    }
}

#[test]
fn a_long_commit_is_read_when_the_one_before_it_has_ended_or_its_client_has_left() {
    for is_first_complete in [true, false] {
        let mut node = with_memory_for_one_long_commit();
        let [first, second] = [1, 2].map(|oid| commit_data(&[(oid, record(oid, &[7; 600]))]));
        node.send(A, &first[..4]);
        node.send(B, &second[..4]);
        assert_eq!(node.asked(), [SessionAction::Read { conn: B, is_enabled: false }]);
        assert_eq!(node.sessions.memory_waits().len(), 1);
        if is_first_complete {
            node.send(A, &first[4..]);
            let (id, _) = node.commit_id();
            node.conflict(id, &[]);
            assert_eq!(node.sent(A), b"I");
        } else {
            node.sessions.on_connection_closed(A, &mut node.out);
        }
        node.run_queued_work();
        assert_eq!(node.asked(), [SessionAction::Read { conn: B, is_enabled: true }]);
        node.send(B, &second[4..]);
        let commit = node.asked_commit().1;
        assert_eq!((commit.session, commit.holds_room), (B.0, true));
        assert_eq!(node.sessions.memory_waits(), []);
    }
}
