//! The power of all nodes fails while they write a commit, and one page of it never reaches their disks. The cluster
//! continues without a command.

use std::fs;

use cluster_tests::client::{Client, Committed, Loaded, record};
use cluster_tests::cluster::Cluster;
use cluster_tests::damage::{BLOCK, Damage};
use packmaster_core::storage::synced::SYNCED;

use crate::support::common::file_len;

const KEPT: &[u8] = b"acknowledged";

fn connect(cluster: &Cluster, i: usize) -> Client {
    let mut client = Client::connect(cluster.nodes[i].durus).expect("connect");
    client.sync().expect("sync");
    client
}

fn commit(client: &mut Client, data: &[u8]) {
    assert_eq!(client.commit(&[(0, record(0, data, &[]))]).expect("commit"), Committed::Yes);
}

/// Leaves the directories as they are if no node has synced the last commit. The nodes `torn` lack one page of it, and
/// the others have nothing of it. All nodes are down.
fn fail_power_in_a_commit(cluster: &mut Cluster, torn: &[usize]) {
    let mut client = connect(cluster, cluster.master());
    assert_eq!(client.load(0).expect("load the root"), Loaded::NoSuchObject);
    assert_eq!(client.new_oids(1).expect("the root's oid"), [0]);
    commit(&mut client, KEPT);
    cluster.wait_level();
    let files = Vec::from_iter(cluster.nodes.iter().map(|node| node.file()));
    let synced_len = file_len(&files[0]);
    let read_record =
        |i: usize| fs::read(files[i].with_file_name(SYNCED)).expect("read the record");
    let records = [0, 1, 2].map(read_record);
    commit(&mut client, &[7; 60_000]);
    cluster.wait_level();
    // No node may notice that another one has died.
    (0..3).for_each(|i| cluster.stop(i));
    (0..3).for_each(|i| cluster.kill(i));
    for (i, (file, record)) in files.iter().zip(records).enumerate() {
        fs::write(file.with_file_name(SYNCED), record).expect("put the record back");
        if torn.contains(&i) {
            Damage::Zero.perform(file, synced_len + 4 * BLOCK);
        } else {
            Damage::Cut.perform(file, synced_len);
        }
    }
}

fn continues(cluster: Cluster, torn_count: usize) {
    cluster.wait_level();
    for i in 0..3 {
        let root = connect(&cluster, i).load(0).expect("load the root");
        assert!(matches!(root, Loaded::Record(root) if root[12..].starts_with(KEPT)), "n{}", i + 1);
    }
    let mut client = connect(&cluster, 0);
    client.load(0).expect("load the root");
    commit(&mut client, b"afterwards");
    cluster.check_files();
    let orphans = cluster.ctl(&["orphans", "list"]).done().stdout;
    assert_eq!(orphans.matches("an incomplete transaction").count(), torn_count, "{orphans}");
    cluster.finish();
}

#[test]
fn three_nodes_cut_off_a_commit_that_none_has_whole() {
    let mut cluster = Cluster::start();
    fail_power_in_a_commit(&mut cluster, &[0, 1, 2]);
    (0..3).for_each(|i| cluster.launch(i));
    continues(cluster, 3);
}

#[test]
fn two_torn_nodes_wait_for_the_third_and_advise_no_salvage() {
    let mut cluster = Cluster::start();
    fail_power_in_a_commit(&mut cluster, &[0, 1]);
    (0..2).for_each(|i| cluster.launch(i));
    let status = cluster.wait_for("the election to ask for n3", |cluster| {
        cluster.try_status().ok().filter(|status| status.summary.contains("Start n3"))
    });
    let said = format!("{} {}", status.summary, status.next.concat());
    assert!(status.master.is_none() && !said.contains("salvage"), "{said}");
    cluster.launch(2);
    continues(cluster, 2);
}
