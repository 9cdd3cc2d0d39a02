//! File systems whose reported space misleads, and files whose removal frees nothing.

use std::fs;

use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::stock_client::StockClient;

use crate::copies::own_archive::set;
use crate::faults::real_faults::small_disks;
use crate::packs::full_disks::{check_only_reads, wait_until_refused};
use crate::packs::low_space::store;

const FIRST_FILE: &str = "g00000001.durus";

/// A node in generation 3, which keeps two older files of 8 MiB.
fn node_with_older_files() -> Cluster {
    let cluster = Builder::default().nodes(1).small_disks_mib(256).start();
    set(&cluster, "keep.generations", "2");
    let mut client = StockClient::connect(cluster.nodes[0].durus);
    client.commit("root['n'] = 1");
    (0..8).for_each(|key| store(&mut client, key));
    (0..2).for_each(|_| _ = cluster.ctl(&["pack", "--wait"]).done());
    cluster
}

fn generations_on_disk(cluster: &Cluster) -> Vec<u64> {
    let entries = fs::read_dir(&cluster.nodes[0].data).unwrap().flatten();
    let generation = |entry: fs::DirEntry| {
        packmaster_core::storage::task::generation_of(entry.file_name().to_str()?)
    };
    let mut numbers = Vec::from_iter(entries.filter_map(generation).map(|generation| generation.0));
    numbers.sort();
    numbers
}

#[test]
fn a_file_system_without_a_size_takes_commits_and_packs() {
    if !small_disks("low space") {
        return;
    }
    let cluster = Builder::default().nodes(1).small_disks_mib(0).start();
    assert_eq!(cluster.nodes[0].small_disk().free_bytes(), 0);
    store(&mut StockClient::connect(cluster.nodes[0].durus), 0);
    cluster.ctl(&["pack", "--wait"]).done();
    cluster.ctl(&["status", "--check"]).done();
    cluster.finish();
}

#[test]
fn an_older_file_with_another_hard_link_is_not_removed_for_space() {
    if !small_disks("low space") {
        return;
    }
    let cluster = node_with_older_files();
    let node = &cluster.nodes[0];
    fs::hard_link(node.data.join(FIRST_FILE), node.small_disk().path().join("linked")).unwrap();
    node.small_disk().fill(2 << 20);
    cluster.wait_for("the other file to go", |cluster| {
        (!generations_on_disk(cluster).contains(&2)).then_some(())
    });
    // The space is free only when the node has also closed the file.
    cluster.wait_for("its space", |_| {
        let disk = rustix::fs::statvfs(node.small_disk().path()).unwrap();
        (disk.f_bavail * disk.f_frsize > 11 << 20).then_some(())
    });
    node.small_disk().fill(0);
    wait_until_refused(&cluster);
    check_only_reads(node.durus);
    assert_eq!(generations_on_disk(&cluster), [1, 3]);
    cluster.finish();
}

#[test]
fn a_start_without_space_removes_an_unfinished_base_and_then_older_files() {
    if !small_disks("low space") {
        return;
    }
    let mut cluster = node_with_older_files();
    cluster.kill(0);
    let data = cluster.nodes[0].data.clone();
    fs::write(data.join("fetching-g00000004-00000000.durus"), vec![0; 1 << 20]).unwrap();
    // The start must set this torn transaction aside, which takes more than the reserve and that base.
    let mut content = fs::read(cluster.nodes[0].file()).unwrap();
    content.extend((7u64 << 20).to_be_bytes());
    content.extend(vec![7; 5 << 20]);
    fs::write(cluster.nodes[0].file(), content).unwrap();
    cluster.nodes[0].small_disk().fill(0);
    cluster.launch(0);
    cluster.wait_logged(0, "removing a file that this node can do without", 2);
    let log = cluster.nodes[0].log_text();
    let removals = Vec::from_iter(log.lines().filter(|line| line.contains("can do without")));
    assert!(removals[0].contains("fetching") && removals[1].contains(FIRST_FILE), "{removals:?}");
    cluster.wait_for("a master", |cluster| cluster.try_status().ok()?.master);
    StockClient::connect(cluster.nodes[0].durus).commit("root['n'] += 1");
    cluster.finish();
}
