//! Invalid input on every port of every node. The node must close that connection and log a line with the sender's
//! address. Nothing else may be affected.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::thread::sleep;
use std::time::Duration;

use cluster_tests::client::{Client, PROTOCOL, record};
use cluster_tests::clock::monotonic;
use cluster_tests::cluster::{Builder, Cluster, Node};
use cluster_tests::load::Load;
use packmaster_proto::control::{Hello, Lane, PeerMessage};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng as _, SeedableRng};

use crate::support::common::frame;

/// Invalid input is answered by closing at once. A longer wait could also end by a timeout of the node.
const CLOSED: Duration = Duration::from_secs(8);
/// Time to wait for the end of a client that stops within a command. The node disconnects it after
/// `limits.command_max`.
const STALLED: Duration = Duration::from_secs(25);

/// A piece of invalid input, and what the sender does after it.
struct Nonsense {
    what: &'static str,
    bytes: Vec<u8>,
    /// Whether the sender then ends its side of the connection.
    hang_up: bool,
    patience: Duration,
}

fn nonsense(what: &'static str, bytes: impl Into<Vec<u8>>) -> Nonsense {
    Nonsense { what, bytes: bytes.into(), hang_up: false, patience: CLOSED }
}

fn cut_off(what: &'static str, bytes: impl Into<Vec<u8>>) -> Nonsense {
    Nonsense { hang_up: true, ..nonsense(what, bytes) }
}

fn stalled(what: &'static str, bytes: impl Into<Vec<u8>>) -> Nonsense {
    Nonsense { patience: STALLED, ..nonsense(what, bytes) }
}

fn random(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    ChaCha8Rng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}

/// The bytes of a commit of these pairs of oid and record, with the command C.
fn commit(records: &[(u64, Vec<u8>)]) -> Vec<u8> {
    let mut data = Vec::new();
    for (oid, record) in records {
        data.extend((8 + record.len() as u32).to_be_bytes());
        data.extend(oid.to_be_bytes());
        data.extend(record);
    }
    [&b"C"[..], &(data.len() as u32).to_be_bytes(), &data].concat()
}

fn for_durus(seed: u64) -> Vec<Nonsense> {
    let mut noise = random(seed, 100_000);
    // This is no command of the protocol.
    noise[0] = 0xff;
    let one = |oid: u64| (oid, record(oid, b"x", &[]));
    vec![
        nonsense("random bytes", noise),
        nonsense("an unknown command", *b"?"),
        nonsense("another protocol version", [&b"V"[..], &[0, 0, 0, 9]].concat()),
        nonsense("a load of 4 billion objects", [&b"B"[..], &[0xff; 4]].concat()),
        nonsense("a commit of 4 GB", [&b"C"[..], &[0xff; 4]].concat()),
        nonsense("a record longer than its commit", b"C\0\0\0\x0c\0\0\xff\xff\0\0\0\0\0\0\0\x01"),
        nonsense("a record too short for its oid", b"C\0\0\0\x06\0\0\0\x02\0\0"),
        nonsense("an oid that occurs twice", commit(&[one(0), one(0)])),
        nonsense("another inner oid", commit(&[(0, record(1, b"x", &[]))])),
        nonsense("an oid that was never given out", commit(&[one(1 << 40)])),
        nonsense("the oid of chains", commit(&[one(u64::MAX)])),
        nonsense("a reference to the oid of chains", commit(&[(0, record(0, b"x", &[u64::MAX]))])),
        nonsense("half a reference", commit(&[(0, [&one(0).1[..], b"half"].concat())])),
        cut_off("half a load", *b"L\0\0\0"),
        cut_off("half a commit", *b"C\0\0\x10\0\0\0\0\x20"),
        stalled("half a load, then silence", *b"L\0\0\0"),
    ]
}

fn hello() -> Hello {
    Hello {
        cluster: "test".to_string(),
        node: 0,
        boot: 1,
        disk_uuid: vec![7; 16].into(),
        lane: Lane::Control as i32,
        ..packmaster_core::versions::hello()
    }
}

fn for_peer(seed: u64) -> Vec<Nonsense> {
    let mut noise = random(seed, 100_000);
    // This makes the length of the first frame far too large.
    noise[0] = 0xff;
    let garbled = [&64u32.to_be_bytes()[..], &random(seed + 1, 64)].concat();
    let good = frame(&hello());
    let then = |bytes: &[u8]| [&good[..], bytes].concat();
    vec![
        nonsense("random bytes", noise),
        nonsense("a frame of 4 GB", [0xff; 4]),
        nonsense("a frame that is no message", garbled.clone()),
        nonsense("another protocol version", frame(&Hello { protocol_version: 99, ..hello() })),
        nonsense("another cluster", frame(&Hello { cluster: "other".into(), ..hello() })),
        nonsense("a node that is no member", frame(&Hello { node: 77, ..hello() })),
        nonsense("a message before Hello", frame(&PeerMessage { kind: None })),
        nonsense("a frame of 4 GB after Hello", then(&[0xff; 4])),
        nonsense("a frame that is no message after Hello", then(&garbled)),
        cut_off("half a Hello", &good[..good.len() / 2]),
        cut_off("half a frame", then(&[0, 0, 1, 0, 1, 2, 3])),
    ]
}

fn for_http(seed: u64) -> Vec<Nonsense> {
    let mut noise = random(seed, 100_000);
    noise[0] = 0;
    let endless = [&b"GET /status HTTP/1.1\r\nX: "[..], &vec![b'x'; 4 << 20]].concat();
    vec![
        nonsense("random bytes", noise),
        nonsense("another version", *b"GET / HTTP/9.9\r\n\r\n"),
        nonsense("an endless header", endless),
        cut_off("half a request", *b"GET /status HT"),
    ]
}

/// Sends the input, waits until the node closes the connection, and returns the address of the sender.
fn send(to: SocketAddr, nonsense: &Nonsense) -> SocketAddr {
    let mut stream = TcpStream::connect(to).expect("connect");
    let from = stream.local_addr().expect("read the local address");
    // The node may close the connection before it has read everything.
    let _ = stream.write_all(&nonsense.bytes);
    if nonsense.hang_up {
        let _ = stream.shutdown(Shutdown::Write);
    }
    stream.set_read_timeout(Some(nonsense.patience)).expect("set a timeout");
    let mut buffer = [0; 4096];
    loop {
        match stream.read(&mut buffer) {
            Ok(0) => return from,
            Ok(_) => {}
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            Err(error) => {
                let waited = matches!(
                    error.kind(),
                    std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut
                );
                assert!(!waited, "{to} did not close a connection after {}", nonsense.what);
                return from;
            }
        }
    }
}

/// Sends all pieces to one port of a node. If the node closes the connection, it must log that. If the client closes it
/// within a command, no line is needed.
fn send_all(cluster: &Cluster, node: &Node, to: SocketAddr, all: &[Nonsense], logged: bool) {
    for piece in all {
        let from = send(to, piece);
        if logged && !piece.hang_up {
            let what =
                format!("a line about {} from {from} in the log of {}", piece.what, node.name);
            cluster.wait_for(&what, |_| node.log_text().contains(&from.to_string()).then_some(()));
        }
    }
}

#[test]
#[ignore = "the long run"]
fn long_run_invalid_input_on_any_port_affects_no_other_client() {
    let cluster = Builder::default().set("limits.command_max=3s").start();
    let load = Load::start(&cluster, true);
    let before = cluster.wait_healthy();
    for (i, node) in cluster.nodes.iter().enumerate() {
        let seed = 100 * i as u64;
        send_all(&cluster, node, node.durus, &for_durus(seed), true);
        // The peer port logs at most one line per second of each kind. So only the first node's lines are checked, with
        // a pause after each.
        for piece in for_peer(seed + 10) {
            send_all(&cluster, node, node.peer, &[piece], i == 0);
            if i == 0 {
                sleep(Duration::from_millis(1100));
            }
        }
        send_all(&cluster, node, node.http, &for_http(seed + 20), false);
    }
    load.wait_for_commits(&cluster, monotonic());
    let after = cluster.wait_healthy();
    assert_eq!((before.epoch, &before.master), (after.epoch, &after.master));
    // A node's report of its clients is up to a quarter of a second old.
    cluster.wait_for("no other clients than the 3 writers", |cluster| {
        let nodes = cluster.try_status().ok()?.nodes;
        (nodes.iter().map(|node| node.clients).sum::<u64>() == 3).then_some(())
    });
    let said = load.finish(&cluster);
    for error in ["unknown", "conflicts", "refused", "reconnects"] {
        assert_eq!(said[error], 0, "a writer was affected ({error}): {said}");
    }
    cluster.finish();
}

/// Connections that send nothing, or are closed at once, are valid.
#[test]
fn silent_and_short_connections_are_accepted() {
    let cluster = Cluster::start();
    let node = &cluster.nodes[cluster.master()];
    let mut idle = Client::connect(node.durus).expect("connect");
    for _ in 0..200 {
        drop(Client::connect_silent(node.durus).expect("connect"));
        drop(TcpStream::connect(node.peer).expect("connect"));
    }
    assert!(!idle.is_closed_within(Duration::from_secs(12)), "an idle client was dropped");
    // The client sends its version byte by byte, and then several commands without waiting for the answers.
    for byte in [&b"V"[..], &PROTOCOL].concat() {
        idle.send(&[byte]).expect("send");
    }
    assert_eq!(idle.receive::<4>().expect("read the version"), PROTOCOL);
    idle.send(b"SSS").expect("send");
    assert_eq!(idle.receive::<12>().expect("read three answers"), [0; 12]);
    idle.send(b".").expect("send");
    assert!(
        idle.is_closed_within(CLOSED),
        "the node did not close the connection after the goodbye"
    );
    cluster.finish();
}
