//! A message with an impossible number reaches a node in the name of another node. The test reads the connections
//! between the nodes, as an attacker would have to, and sends the message on a connection of its own. The cluster must
//! continue, the number must not become durable, and `ctl status` must name the apparent sender. Other tests check what
//! happens to a node that has lost its Raft log.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

use cluster_tests::client::{Client, Committed, connect_tcp, record};
use cluster_tests::cluster::{Builder, Cluster};
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Beat, FenceRequest, Hello, PeerMessage, PeerView, RaftMessage};
use prost::Message;

use crate::support::common::frame;

const LOGS: [&str; 2] = ["raft-a.log", "raft-b.log"];

fn connect(cluster: &Cluster, to: usize) -> TcpStream {
    connect_tcp(cluster.nodes[to].peer).expect("connect to a node")
}

/// The hello with which a node introduces itself.
fn identity(cluster: &Cluster, of: usize) -> Hello {
    let mut stream = connect(cluster, of);
    stream.write_all(&frame(&packmaster_core::versions::hello())).expect("send a hello");
    let mut len = [0; 4];
    stream.read_exact(&mut len).expect("read the length of the answer");
    let mut bytes = vec![0; u32::from_be_bytes(len) as usize];
    stream.read_exact(&mut bytes).expect("read the answer");
    Hello::decode(&bytes[..]).expect("decode a hello")
}

/// Sends a message to node `to` in the name of node `from`. Hello and message are in one write, because the real node
/// reconnects at once.
fn forge(cluster: &Cluster, from: usize, to: usize, kind: Kind) {
    // The greeting contains the token that `to` has sent to the address of `from`.
    let greeting = cluster.lines().greeting(to, from);
    let heard = Hello::decode(&greeting[4..]).expect("decode a hello");
    let hello = Hello { lane: 0, shown: vec![heard.token], ..identity(cluster, from) };
    let message = PeerMessage { kind: Some(kind) };
    let mut stream = connect(cluster, to);
    stream.write_all(&[frame(&hello), frame(&message)].concat()).expect("send");
    // The node closes the connection when it has read all of it, or when the real node has replaced it.
    let _ = stream.shutdown(Shutdown::Write);
    if let Err(error) = stream.read_to_end(&mut Vec::new()) {
        assert_eq!(error.kind(), ErrorKind::ConnectionReset, "the connection stays open");
    }
}

/// Commits a new object through this node.
fn commit(cluster: &Cluster, through: usize) {
    let mut client = Client::connect(cluster.nodes[through].durus).expect("connect");
    cluster.wait_for("a commit without a conflict", |_| {
        client.sync().expect("sync");
        let oid = client.new_oids(1).expect("get a new oid")[0];
        let done = client.commit(&[(oid, record(oid, b"data", &[]))]).expect("commit");
        (done == Committed::Yes).then_some(())
    });
}

fn restart_all(cluster: &mut Cluster) {
    for i in 0..3 {
        cluster.kill(i);
    }
    for i in 0..3 {
        cluster.launch(i);
    }
}

#[test]
fn forged_numbers_do_no_harm_and_their_sender_is_named() {
    let mut cluster = Builder::default().shipped_timing().lines().start();
    commit(&cluster, 0);
    let far = [(1u64 << 62) - 1, 1 << 63, u64::MAX, 1 << 40];
    for (round, number) in far.into_iter().enumerate() {
        let before = cluster.wait_healthy();
        for to in 0..3 {
            let from = (to + 1) % 3;
            let raft = |term, commit| {
                let (from, to) = (from as u64 + 1, to as u64 + 1);
                Kind::Raft(RaftMessage {
                    msg_type: 8,
                    from,
                    to,
                    term,
                    commit,
                    ..Default::default()
                })
            };
            // These once harmed a cluster: terms, a commit index and an epoch that are far too large, and a view that
            // accuses a sound disk.
            forge(&cluster, from, to, raft(number, 0));
            forge(&cluster, from, to, raft(1_000_000, 1_000_000_000));
            forge(&cluster, from, to, Kind::FenceRequest(FenceRequest { epoch: number }));
            let view = PeerView { node: to as u64 + 1, promised: number, ..PeerView::default() };
            let beat = Beat { promised: 1, views: vec![view], ..Beat::default() };
            forge(&cluster, from, to, Kind::Beat(Box::new(beat)));
            commit(&cluster, round % 3);
        }
        let after = cluster.wait_healthy();
        assert!(after.epoch < before.epoch + 10, "epoch {} after {}", after.epoch, before.epoch);
        assert!(
            after.summary.contains("An implausible message in the name of"),
            "{}",
            after.summary
        );
    }
    let json = cluster.ctl(&["status"]).done().json();
    for node in json["nodes"].as_array().expect("the status has nodes") {
        let told = node["disbelieved"].as_array().expect("a node has this list");
        assert!(!told.is_empty(), "{node}");
    }
    assert!(
        cluster
            .metric(0, "packmaster_disbelieved_total{node=\"n2\"}")
            .is_some_and(|times| times > 0)
    );
    restart_all(&mut cluster);
    let after = cluster.wait_healthy();
    assert!(after.epoch < 100, "epoch {}", after.epoch);
    commit(&cluster, 1);
    cluster.finish();
}

fn lose_raft_log(cluster: &Cluster, of: usize) {
    for name in LOGS {
        fs::remove_file(cluster.nodes[of].data.join(name)).expect("remove a copy of the Raft log");
    }
}

/// Two of three nodes acknowledge a setting. Then one of them loses its Raft log, and only that one and the third node
/// are running. They must not elect a leader without the setting. (Regression: they did.)
#[test]
fn losing_one_raft_log_loses_no_acknowledged_setting() {
    let mut cluster = Builder::default().shipped_timing().start();
    let keep = cluster.master();
    let (lag, lose) = ((keep + 1) % 3, (keep + 2) % 3);
    cluster.stop(lag);
    cluster.ctl(&["config", "set", "pack.bytes", "7777B"]).done();
    for i in [keep, lose, lag] {
        cluster.kill(i);
    }
    lose_raft_log(&cluster, lose);
    cluster.launch(lag);
    cluster.launch(lose);
    let (kept, lost) = (cluster.nodes[keep].name.clone(), cluster.nodes[lose].name.clone());
    // The two get the time for several elections.
    let until = Instant::now() + Duration::from_secs(6);
    cluster.wait_for("the status to say why there is no master and what to do", |cluster| {
        let status = cluster.try_status().ok()?;
        assert_eq!(
            status.master, None,
            "there is a master although a setting may be lost: {status:?}"
        );
        let named = status.node(&lost).state.contains("its disk has lost its Raft log");
        let next = status.next.iter().any(|next| next.contains(&format!("{kept} does not answer")));
        (named && next && Instant::now() >= until).then_some(())
    });
    cluster.launch(keep);
    cluster.wait_for("a master", |cluster| cluster.try_status().ok()?.master);
    let settings = cluster.ctl(&["config", "show"]).done().stdout;
    assert!(settings.contains("7777"), "the acknowledged setting is lost: {settings}");
    commit(&cluster, lag);
    cluster.finish();
}

/// Directories of earlier versions have a simpler identity, and no promise before the first election. They must not be
/// taken for damaged.
#[test]
fn a_directory_of_an_earlier_version_starts() {
    let mut cluster = Cluster::start();
    commit(&cluster, 0);
    for i in 0..3 {
        cluster.kill(i);
        let path = cluster.nodes[i].data.join("identity.toml");
        let text = fs::read_to_string(&path).expect("read the identity");
        assert!(text.contains("born = true"), "{text}");
        let older: String = text
            .lines()
            .filter(|line| !line.starts_with("born") && !line.starts_with('#'))
            .map(|line| format!("{line}\n"))
            .collect();
        fs::write(&path, older).expect("write an identity of an earlier version");
        fs::remove_file(path.with_file_name("identity-copy.toml")).expect("remove the second file");
    }
    for i in 0..3 {
        cluster.launch(i);
    }
    cluster.wait_healthy();
    commit(&cluster, 2);
    let text =
        fs::read_to_string(cluster.nodes[0].data.join("identity.toml")).expect("read the identity");
    assert!(text.contains("born = true"), "{text}");
    cluster.finish();
}
