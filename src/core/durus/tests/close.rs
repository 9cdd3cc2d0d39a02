//! How connections end: the reasons, and that other sessions are not affected.

use crate::durus::testing::*;
use crate::durus::*;
use crate::types::{ConnId, Oid};

#[test]
fn malformed_commits_close_the_connection_and_do_not_reach_the_master() {
    let to_chain = [&record(1, b"x")[..], &u64::MAX.to_be_bytes()].concat();
    let cases: [(Vec<u8>, &str); 5] = [
        (commit_data(&[(1, record(2, b"x"))]), "its inner oid is 2"),
        (commit_data(&[(1, record(1, b"x")), (1, record(1, b"y"))]), "twice"),
        (commit_data(&[(u64::MAX, record(u64::MAX, b"x"))]), "its oid is reserved"),
        // The session once accepted this, and the builder of the file refused it with a panic of the master: there were
        // two different checks.
        (commit_data(&[(1, to_chain.into())]), "refers to the oid that is reserved"),
        (b"\0\0\0\x05\0\0\0\xff\0".to_vec(), "ends inside a record's header"),
    ];
    for (data, why) in cases {
        let mut node = Node::with_two();
        node.send(A, &[b"C", &data[..]].concat());
        let reason = node.closed_for().to_string();
        assert!(reason.contains(why), "{reason}");
        assert_eq!(node.sessions.len(), 1);
    }
}

#[test]
fn unknown_and_forbidden_commands_close_the_connection() {
    for (bytes, why) in [
        (&b"x"[..], "unknown command byte 0x78"),
        (b"V\0\0\0\x02", "version 2"),
        (b"Q", "allow_quit"),
        (b"L\0\0\0\0\0\0\x02\x9a", "bad sector"),
    ] {
        let mut node = Node::with_two();
        node.send(A, bytes);
        let reason = node.closed_for().to_string();
        assert!(reason.contains(why), "{reason}");
    }
    let mut node = Node::limited(Limits { allow_quit: true, ..Limits::default() });
    node.open(A);
    node.sync_all();
    node.send(A, b"Q");
    assert_eq!(node.asked()[0], SessionAction::Quit { conn: A });
}

#[test]
fn the_reason_names_the_exceeded_limit() {
    let tight = Limits {
        clients_max: 2,
        transaction_bytes_max: 1000,
        objects_per_transaction_max: 2,
        record_bytes_max: 100,
        bulk_oids_max: 3,
        input_buffered_bytes_max: 50,
        unused_oids_max: 5,
        commits_waiting_bytes_max: 200,
        ..Limits::default()
    };
    let three = commit_data(&[1, 2, 3].map(|oid| (oid, record(oid, b""))));
    let wide = commit_data(&[(1, record(1, &[0; 100]))]);
    let two = commit_data(&[1, 2].map(|oid| (oid, record(oid, &[0; 80]))));
    for (bytes, name) in [
        (bulk(&[1, 2, 3, 4]), "bulk_oids_max"),
        (b"M\x06".to_vec(), "unused_oids_max"),
        (b"C\0\0\x10\0".to_vec(), "transaction_bytes_max"),
        ([b"C", &three[..]].concat(), "objects_per_transaction_max"),
        ([b"C", &wide[..]].concat(), "record_bytes_max"),
        ([b"C", &two[..]].concat(), "commits_waiting_bytes_max"),
    ] {
        let mut node = Node::limited(tight.clone());
        node.open(A);
        node.send(A, b"S");
        node.sync_all();
        node.send(A, &bytes);
        match node.closed_for() {
            CloseReason::Limit { name: bit, .. } => assert_eq!(bit, name),
            other => panic!("{name}: {other}"),
        }
    }
    let mut node = Node::limited(tight);
    for conn in 1..=3 {
        node.open(ConnId(conn));
    }
    node.sync_all();
    let reason = node.closed_for().to_string();
    assert!(reason.contains("clients_max = 2"), "{reason}");
    node.send(A, b"S");
    node.sync_id();
    node.send(A, &[b'S'; 50]);
    assert_eq!(node.asked(), []);
    node.send(A, b"S");
    assert!(node.closed_for().to_string().contains("input_buffered_bytes_max"));
}

#[test]
fn memory_for_one_client_is_bounded() {
    let tight = Limits { session_bytes_max: 60, record_bytes_max: 30, ..Limits::default() };
    // Input that is too long, and a record that is longer than the limits now permit.
    for bytes in [[b"C\0\0\0\xff", &[0; 60][..]].concat(), load(4)] {
        let mut node = Node::limited(tight.clone());
        node.open(A);
        node.send(A, b"S");
        node.sync_all();
        node.store.records.insert(Oid(4), record(4, &[b'x'; 60]));
        node.send(A, &bytes);
        let reason = node.closed_for();
        assert_eq!(reason.limit(), Some("session_bytes_max"), "{reason}");
    }
}

#[test]
fn only_clients_that_stall_in_a_command_or_wait_too_long_are_closed() {
    let mut node = Node::with_two();
    node.later(1_000_000);
    assert_eq!(node.asked(), [], "idle clients stay");
    node.send(A, b"L\0\0");
    assert_eq!(node.sessions.deadline(), Some(node.now.mono_us + 10_000_000));
    node.later(10_000);
    assert_eq!(node.closed_for(), CloseReason::Stalled(10_000));
    node.send(B, b"C");
    node.later(10_000);
    assert_eq!(node.closed_for(), CloseReason::Stalled(10_000));
    assert_eq!(node.sessions.deadline(), None);

    let mut node = Node::with_two();
    node.send(B, b"C");
    node.send(B, &commit_data(&[(1, record(1, b"mine"))]));
    node.send(A, b"S");
    assert_eq!(node.sessions.deadline(), Some(node.now.mono_us + 60_000_000));
    node.later(59_999);
    assert_eq!(node.asked().len(), 2);
    node.later(1);
    let reasons: Vec<String> = node
        .asked()
        .into_iter()
        .map(|action| match action {
            SessionAction::Close { reason, .. } => reason.to_string(),
            other => panic!("{other:?}"),
        })
        .collect();
    assert!(reasons[0].contains("sync") && reasons[1].contains("outcome of a commit unknown"));
}

/// With one byte every few seconds, a client could keep a command and its data in memory for ever.
#[test]
fn a_client_that_sends_a_command_too_slowly_is_closed() {
    for (bytes_per_s, is_closed) in [(1, true), (1000, true), (1200, false)] {
        let mut node = Node::with_two();
        // The client may take nearly `command_max_ms` before it sends its data.
        node.send(A, b"C");
        node.later(9_900);
        let data = commit_data(&[(1, record(1, &vec![b'x'; 200_000]))]);
        node.sent(A);
        node.send(A, &data[..1]);
        let mut closed = None;
        for piece in data[1..].chunks(bytes_per_s) {
            node.later(1_000);
            if let [SessionAction::Close { reason, .. }] = &node.asked()[..] {
                closed = Some(reason.clone());
                break;
            }
            node.send(A, piece);
        }
        let expected = is_closed.then_some("command_bytes_per_s_min");
        assert_eq!(closed.as_ref().and_then(CloseReason::limit), expected, "{closed:?}");
        if closed.is_none() {
            node.later(1_000);
            node.commit_id();
        }
    }
}

/// Each client was within its own limit: with four incomplete commits a node held 400 MiB, and there may be 4,096
/// clients.
#[test]
fn memory_for_all_clients_is_bounded() {
    let limits = Limits { clients_bytes_max: 10_000, ..Limits::default() };
    let mut node = Node::limited(limits);
    let open = |node: &mut Node, conn: u64| {
        node.open(ConnId(conn));
        node.send(ConnId(conn), b"S");
        node.sync_all();
        node.send(ConnId(conn), b"C\0\x01\0\0");
        node.out.clear();
    };
    (1..=4).for_each(|conn| open(&mut node, conn));
    for (conn, bytes) in [(1, 2000), (2, 5000), (3, 2000)] {
        node.send(ConnId(conn), &vec![0; bytes]);
        assert_eq!(node.asked(), []);
    }
    node.send(ConnId(4), &[0; 1500]);
    let closed = |node: &mut Node| match &node.asked()[..] {
        [SessionAction::Close { conn, reason }] => {
            assert_eq!(reason.limit(), Some("clients_bytes_max"), "{reason}");
            conn.0
        }
        other => panic!("{other:?}"),
    };
    assert_eq!(closed(&mut node), 2, "the one that uses most memory");
    // There is space again. Neither processed input nor sessions that have ended count any more.
    node.send(ConnId(4), &[0; 3000]);
    node.sessions.on_connection_closed(ConnId(4), &mut node.out);
    open(&mut node, 5);
    node.send(ConnId(5), &[0; 5900]);
    assert_eq!(node.asked(), []);
    node.send(ConnId(5), &[0; 200]);
    assert_eq!(closed(&mut node), 5);
}

#[test]
fn a_drain_lets_a_commit_finish() {
    let mut node = Node::with_two();
    let open = |node: &mut Node| {
        node.sessions.close_idle_sessions(&CloseReason::Drained, &mut Vec::new());
        [A, B].map(|conn| node.sessions.is_open(conn))
    };
    node.send(A, b"C");
    assert_eq!((node.sent(A), open(&mut node)), (told(&[]), [true, false]));
    let records = [(1, record(1, b"x"))];
    node.send(A, &commit_data(&records));
    let (id, commit_id) = node.commit_id();
    assert_eq!(open(&mut node), [true, false]);
    node.apply(&records, commit_id);
    node.committed(id, node.store.applied.0);
    assert_eq!((node.sent(A), open(&mut node)), (b"O".to_vec(), [false, false]));
}
