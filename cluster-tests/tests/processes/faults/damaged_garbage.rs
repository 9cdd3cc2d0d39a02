//! Damage that no node can repair: on all nodes, or on the only voter.

use std::fs;

use cluster_tests::client::{Client, Loaded, record};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::damage;

/// The version of object 1 that is damaged.
static LARGE: [u8; 50_000] = [0xa7; 50_000];

fn store(cluster: &Cluster, oid: u64, data: &[u8]) {
    let mut client = Client::connect(cluster.nodes[cluster.master()].durus).unwrap();
    client.store(oid, data);
}

/// Stores the root, and an object with a small version and then the large one. Returns its oid.
fn store_large(cluster: &Cluster) -> u64 {
    let mut client = Client::connect(cluster.nodes[cluster.master()].durus).unwrap();
    let oid = client.new_oids(2).unwrap().into_iter().max().unwrap();
    client.commit(&[(0, record(0, b"root", &[oid])), (oid, record(oid, b"older", &[]))]).unwrap();
    store(cluster, oid, &LARGE);
    oid
}

fn damage_large(cluster: &Cluster, node: usize) {
    let file = cluster.nodes[node].file();
    let at = fs::read(&file).unwrap().windows(64).position(|bytes| bytes == &LARGE[..64]).unwrap();
    damage::flip(&file, at as u64 + 20_000);
}

#[track_caller]
fn assert_newest(cluster: &Cluster, node: usize, oid: u64) {
    let mut client = Client::connect(cluster.nodes[node].durus).unwrap();
    client.sync().unwrap();
    assert_eq!(client.load(oid).unwrap(), Loaded::Record(record(oid, b"newest", &[])));
}

/// Makes a backup, which must have the newest version.
#[track_caller]
fn back_up(cluster: &Cluster) {
    let backup = cluster.dir().join("backup.durus");
    cluster.ctl(&["backup", backup.to_str().unwrap()]).done();
    assert!(fs::read(&backup).unwrap().windows(6).any(|bytes| bytes == b"newest"));
}

fn restart_all(cluster: &mut Cluster) {
    let all = cluster.running();
    all.iter().for_each(|node| cluster.kill(*node));
    all.iter().for_each(|node| cluster.launch(*node));
    cluster.wait_healthy();
}

#[test]
fn a_backup_waits_for_the_pack_that_removes_garbage_damaged_on_all_nodes() {
    let mut cluster = Cluster::start();
    let oid = store_large(&cluster);
    store(&cluster, oid, b"newest");
    cluster.wait_level();
    (0..3).for_each(|node| damage_large(&cluster, node));
    back_up(&cluster);
    cluster.wait_level();
    restart_all(&mut cluster);
    (0..3).for_each(|node| assert_newest(&cluster, node, oid));
    cluster.finish();
}

#[test]
fn a_sole_voter_packs_past_damaged_garbage_and_the_other_node_catches_up() {
    let mut cluster = Builder::default().witness().prefer(0).start();
    cluster.wait_level();
    cluster.kill(1);
    let oid = store_large(&cluster);
    store(&cluster, oid, b"newest");
    damage_large(&cluster, 0);
    cluster.launch(1);
    cluster.wait_healthy();
    assert_newest(&cluster, 1, oid);
    back_up(&cluster);
    cluster.finish();
}

#[test]
fn damaged_live_data_stops_packs_until_it_is_replaced() {
    let mut cluster = Builder::default().nodes(1).start();
    let oid = store_large(&cluster);
    cluster.wait_level();
    damage_large(&cluster, 0);
    let backup = cluster.ctl(&["backup", cluster.dir().join("failed").to_str().unwrap()]);
    let pack = cluster.ctl(&["pack", "--wait"]);
    for refused in [backup, pack] {
        let said = format!("{}{}", refused.stdout, refused.stderr);
        assert!(refused.code != Some(0) && said.contains("packmaster ctl salvage"), "{refused:?}");
    }
    cluster.advice(0, "packmaster ctl salvage");

    // The pack has failed, so the next one does not begin by itself for a while.
    store(&cluster, oid, b"newest");
    cluster.type_line(&cluster.advice(0, "holds only garbage, and a pack")).done();
    cluster.wait_healthy();
    back_up(&cluster);
    restart_all(&mut cluster);
    assert_newest(&cluster, 0, oid);
    cluster.finish();
}
