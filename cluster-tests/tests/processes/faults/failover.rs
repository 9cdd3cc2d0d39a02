//! Clients write through every node of a real cluster while its processes are killed, frozen and restarted. Afterwards
//! every acknowledged commit must exist exactly once, and all nodes must have the same bytes.

use cluster_tests::client::{Client, Committed, record};
use cluster_tests::clock::monotonic;
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::load::Load;
use cluster_tests::status::Status;

#[test]
#[ignore = "the long run"]
fn long_run_twenty_kills_lose_no_acknowledged_commit() {
    let mut cluster = Builder::default().shipped_timing().tls().start();
    let mut load = Load::start(&cluster, false);
    for round in 1..=20 {
        let master = cluster.master();
        // The master and a slave take turns, and so do the two slaves.
        let slaves: Vec<usize> = (0..3).filter(|&i| i != master).collect();
        let victim = if round % 2 == 1 { master } else { slaves[round / 2 % 2] };
        let kind = if victim == master { "master" } else { "slave" };
        println!("round {round}: kill {kind} n{}", victim + 1);
        let since = monotonic();
        cluster.kill(victim);
        load.expect_commits(&cluster, since);
        cluster.launch(victim);
        cluster.wait_healthy();
        load.wait_for_commits(&cluster, monotonic());
    }
    load.finish(&cluster);
    cluster.finish();
}

#[test]
fn a_frozen_master_acknowledges_nothing() {
    let mut cluster = Builder::default().shipped_timing().start();
    let mut load = Load::start(&cluster, true);
    for round in 0..6 {
        let Status { epoch, master, .. } = cluster.wait_healthy();
        let master = cluster.index(&master.expect("a healthy cluster has a master"));
        let stale = format!("w{master}");
        println!("round {round}: freeze n{}", master + 1);
        cluster.stop(master);
        let since = monotonic();
        load.expect_commits(&cluster, since);
        let elected = cluster.wait_for("a new master", |cluster| {
            let status = cluster.try_status().ok()?;
            (status.epoch > epoch && status.master.is_some()).then_some(status)
        });
        assert_ne!(elected.master, Some(cluster.nodes[master].name.clone()));
        // The client of the frozen master stays connected to it. It may get one answer that was already on its way, but
        // no second one.
        assert!(load.acknowledged(&stale, since) <= 1, "a frozen process has answered");
        cluster.cont(master);
        let woken =
            cluster.wait_for("its first answer", |cluster| cluster.try_status_of(master).ok());
        let knows = woken.epoch >= elected.epoch || woken.verdict == "unavailable";
        assert!(knows, "the old master says that it serves: {woken:?}");
        let status = cluster.wait_healthy();
        // `verify.py` and the check of the chain show at the end that nothing of the old epoch was added. Here the node
        // must follow the new epoch.
        assert!(status.epoch >= elected.epoch, "the epoch went back: {status:?}");
        let name = &cluster.nodes[master].name;
        assert_eq!(status.node(name).epoch, status.epoch, "{name} has not promised the epoch");
        load.wait_for_commits(&cluster, monotonic());
    }
    load.finish(&cluster);
    cluster.finish();
}

/// Regression: each campaign was replaced by the next one before its votes had been synced. And a new leader resigned,
/// because the answers to its heartbeats waited for the disks.
#[test]
fn nodes_with_slow_disks_replace_their_raft_leader() {
    let mut cluster = Builder::default().shipped_timing().slow_disks().start();
    let leader =
        cluster.wait_for("a Raft leader", |cluster| cluster.try_status().ok()?.raft_leader);
    let (lost, survivor) = (cluster.index(&leader), (cluster.index(&leader) + 1) % 3);
    cluster.nodes.iter().for_each(|node| node.slow_disk().set_ms(600));
    cluster.kill(lost);
    cluster.wait_for("another Raft leader and a master", |cluster| {
        let status = cluster.try_status_of(survivor).ok()?;
        (status.raft_leader? != leader && status.master? != leader).then_some(())
    });
    Client::connect(cluster.nodes[survivor].durus)
        .expect("connect")
        .store(0, b"after the failover");
    cluster.nodes.iter().for_each(|node| node.slow_disk().set_ms(0));
    cluster.launch(lost);
    cluster.wait_healthy();
    cluster.wait_level();
    cluster.finish();
}

#[test]
fn clients_do_not_notice_promotes() {
    let cluster = Builder::default().tls().start();
    let mut load = Load::start(&cluster, true);
    for round in 0..6 {
        let master = cluster.master();
        let target = (master + 1) % 3;
        let name = cluster.nodes[target].name.clone();
        println!("round {round}: n{} to {name}", master + 1);
        let dry = cluster.ctl(&["promote", &name, "--dry-run"]).done();
        assert_eq!(cluster.master(), master, "a dry run has moved the master: {dry:?}");
        let since = monotonic();
        cluster.ctl(&["promote", &name, "--reason", "requested by the test"]).done();
        load.expect_commits(&cluster, since);
        let status = cluster.wait_for("the promote to complete", |cluster| {
            let moved = |status: &Status| status.master.as_ref() == Some(&name);
            cluster.try_status().ok().filter(|status| moved(status) && status.is_healthy())
        });
        assert_eq!(status.node(&cluster.nodes[master].name).role, "slave");
        load.wait_for_commits(&cluster, monotonic());
    }
    let said = load.finish(&cluster);
    for error in ["unknown", "conflicts", "read_conflicts", "refused", "reconnects"] {
        assert_eq!(said[error], 0, "a client noticed a promote ({error}): {said}");
    }
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_killing_all_nodes_at_once_loses_no_acknowledged_commit() {
    let mut cluster = Builder::default().shipped_timing().start();
    let load = Load::start(&cluster, false);
    let mut before = cluster.wait_healthy();
    for round in 0..3 {
        for i in 0..3 {
            cluster.kill(i);
        }
        for i in 0..3 {
            cluster.launch(i);
        }
        let since = monotonic();
        let status = cluster.wait_healthy();
        assert!(status.epoch > before.epoch, "round {round}: no new epoch after a restart");
        before = status;
        load.wait_for_commits(&cluster, since);
    }
    load.finish(&cluster);
    cluster.finish();
}

#[test]
fn a_node_without_a_majority_acknowledges_nothing() {
    let mut cluster = Builder::default().shipped_timing().start();
    let load = Load::start(&cluster, true);
    let master = cluster.master();
    for i in (0..3).filter(|&i| i != master) {
        cluster.kill(i);
    }
    // Commits that were acknowledged before had a majority. From now on there is none.
    let alone = monotonic();
    cluster.wait_for("the node to report that it has no majority", |cluster| {
        cluster
            .try_status()
            .ok()
            .filter(|status| status.verdict == "unavailable" && status.raft_leader.is_none())
    });
    // One commit may have reached a slave before, with its answer still on its way. A second one is impossible.
    let late = load.acknowledged(&format!("w{master}"), alone);
    assert!(late <= 1, "{late} commits were acknowledged without a majority");
    for i in (0..3).filter(|&i| i != master) {
        cluster.launch(i);
    }
    cluster.wait_healthy();
    let since = monotonic();
    load.wait_for_commits(&cluster, since);
    load.finish(&cluster);
    cluster.finish();
}

/// A bit flips in the middle of a slave's file while the slave is down. The node uses what it can verify, keeps the
/// rest aside, and does not count until it has recovered everything. In the end all nodes have the same bytes.
#[test]
fn a_damaged_file_is_recovered_from_the_other_nodes() {
    let mut cluster = Cluster::start();
    let load = Load::start(&cluster, true);
    cluster.wait_for_commits(200);
    let master = cluster.master();
    let victim = (master + 1) % 3;
    cluster.kill(victim);
    let file = cluster.nodes[victim].file();
    cluster_tests::damage::cut_torn_end(&file);
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 4;
    std::fs::write(&file, &bytes).unwrap();
    cluster.launch(victim);
    cluster.wait_for("the damaged node to count again", |cluster| {
        cluster.nodes[victim].log_text().contains("recovered: this node votes").then_some(())
    });
    cluster.wait_healthy();
    let log = cluster.nodes[victim].log_text();
    assert!(log.contains("the file is damaged"), "the node did not notice the damage: {log}");
    let data = file.parent().unwrap();
    // Its table of checksums lies beside it, if the node has had the time to save one.
    let orphans =
        std::fs::read_dir(data.join("orphans")).unwrap().map(|entry| entry.unwrap().path());
    let orphans = orphans.filter(|path| path.extension().is_none_or(|it| it != "crc")).count();
    assert_eq!(orphans, 1, "the damaged part must be kept");
    assert!(!data.join("recovering").exists());
    load.finish(&cluster);
    cluster.finish();
}

/// Oids that earlier masters had reserved and not given out must be given out later. (Regression: a database with
/// 48 objects had reached oid 835,584.)
#[test]
#[ignore = "the long run"]
fn long_run_elections_do_not_waste_oids() {
    let cluster = Cluster::start();
    let mut idle = Client::connect(cluster.nodes[0].durus).expect("connect");
    let root = idle.new_oids(10).expect("oids")[0];
    idle.store(root, b"root");
    let mut highest = 0;
    for round in 0..24 {
        // The idle client knows the objects that this pack removes, so their oids cannot be used again yet.
        if round == 12 {
            cluster.ctl(&["pack", "--wait"]).done();
            cluster.wait_healthy();
        }
        let target = (cluster.master() + 1) % 3;
        cluster.ctl(&["promote", &cluster.nodes[target].name]).done();
        let mut client = Client::connect(cluster.nodes[round % 3].durus).expect("connect");
        let oid = client.new_oids(1).expect("get a new oid")[0];
        let stored = client.commit(&[(oid, record(oid, b"new", &[]))]).expect("commit");
        assert_eq!(stored, Committed::Yes);
        highest = highest.max(oid);
    }
    println!("the highest of 24 oids is {highest}");
    // One block of oids is used before the pack and one after it. Each may need another block for clients that ask
    // before all nodes have reported which oids their sessions hold.
    assert!(highest < 5 * 16_384, "{highest}");
    cluster.finish();
}
