//! The line from the master to the Raft leader stalls for some seconds. Meanwhile an administrator cancels a pack. What
//! the line carries was decided for that pack, and arrives during the next pack of the same epoch.

use std::thread::scope;

use cluster_tests::client::{Client, Committed, Loaded, record};
use cluster_tests::cluster::{Builder, Cluster};

const ROOT: u64 = 0;
/// A part of the name of the user who asks. Only a request that the master passes on has that on its line.
const ASKER: &[u8] = b" (uid ";

/// Starts a cluster whose master does not lead Raft. Returns it with the master and the Raft leader.
fn apart() -> (Cluster, usize, usize) {
    // The Raft leader must stay as well, so the nodes wait 5 s for it too.
    let cluster = Builder::default().lines().set("timing.raft_election_ticks=200").start();
    let who = |cluster: &Cluster| {
        let status = cluster.wait_healthy();
        let of = |name: Option<String>| cluster.index(&name.expect("the status names the node"));
        (of(status.master), of(status.raft_leader))
    };
    let (master, leader) = who(&cluster);
    if master != leader {
        return (cluster, master, leader);
    }
    let other = format!("n{}", (master + 1) % 3 + 1);
    cluster.ctl(&["promote", &other]).done();
    let (master, leader) = who(&cluster);
    assert_ne!(master, leader, "a promote must not change the Raft leader");
    (cluster, master, leader)
}

fn wait_for_generation_2(cluster: &Cluster) {
    cluster.wait_for("generation 2 on every node", |cluster| {
        let status = cluster.try_status().ok()?;
        status.nodes.iter().all(|node| node.generation == 2).then_some(())
    });
}

/// A client links an object again after the pack that would have removed it was cancelled. Then the seal of that pack
/// arrives during the next one. (Regression: the next pack used that seal, and the acknowledged object was lost on
/// all nodes.)
#[test]
fn the_late_seal_of_a_cancelled_pack_is_refused() {
    let (cluster, master, leader) = apart();
    let mut client = Client::connect(cluster.nodes[master].durus).expect("connect");
    let oids = client.new_oids(2).expect("get new oids");
    assert_eq!(oids[0], ROOT);
    let precious = oids[1];
    let mut store = |records: &[(u64, Vec<u8>)]| {
        assert_eq!(client.commit(records).expect("commit"), Committed::Yes);
    };
    let root = |references: &[u64]| (ROOT, record(ROOT, b"root", references));
    store(&[root(&[precious]), (precious, record(precious, b"precious", &[]))]);
    store(&[root(&[])]);

    cluster.lines().stall(master, leader);
    cluster.ctl_on(leader, &["pack"]).done();
    cluster.wait_logged(master, "pack: marked", 1);
    cluster.ctl_on(leader, &["pack", "--cancel"]).done();
    cluster.wait_logged(master, "decision: pack cancel", 1);
    // The pack is cancelled, and the client still has the object that was garbage.
    store(&[root(&[precious])]);
    cluster.ctl_on(leader, &["pack"]).done();
    cluster.wait_logged(master, "decision: pack start", 2);
    cluster.lines().resume(master, leader);

    wait_for_generation_2(&cluster);
    for node in &cluster.nodes {
        let mut client = Client::connect(node.durus).expect("connect");
        let loaded = client.load(precious).expect("load");
        let wanted = record(precious, b"precious", &[]);
        assert_eq!(
            loaded,
            Loaded::Record(wanted),
            "the object that the root refers to, on {}",
            node.name
        );
    }
    cluster.finish();
}

/// A node accepts a cancel during one pack, and the cancel reaches the leader during the next.
#[test]
fn a_late_cancel_does_not_cancel_the_next_pack() {
    let (cluster, master, leader) = apart();
    // Without a root there is nothing to pack.
    let mut client = Client::connect(cluster.nodes[master].durus).expect("connect");
    assert_eq!(client.new_oids(1).expect("get the oid of the root"), [ROOT]);
    let stored = client.commit(&[(ROOT, record(ROOT, b"root", &[]))]);
    assert_eq!(stored.expect("commit"), Committed::Yes);
    cluster.lines().stall(master, leader);
    cluster.ctl_on(leader, &["pack"]).done();
    cluster.wait_logged(master, "decision: pack start", 1);
    let late = scope(|scope| {
        let node = cluster.nodes[master].peer;
        let line = format!("packmaster ctl pack --cancel --timeout=1m --node {node}");
        let cluster = &cluster;
        let late = scope.spawn(move || cluster.type_line(&line));
        cluster.wait_for("the cancel to be on the line", |cluster| {
            cluster.lines().holds(master, leader, ASKER).then_some(())
        });
        cluster.ctl_on(leader, &["pack", "--cancel"]).done();
        cluster.ctl_on(leader, &["pack"]).done();
        cluster.lines().resume(master, leader);
        late.join().expect("run ctl")
    });
    assert_eq!(late.code, Some(1), "{late:?}");
    let why = format!("{}{}", late.stdout, late.stderr);
    assert!(why.contains("the request was to cancel pack"), "{why}");
    assert!(why.contains("packmaster ctl history"), "the answer does not say what to do: {why}");
    wait_for_generation_2(&cluster);
    cluster.finish();
}
