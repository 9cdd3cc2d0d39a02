//! A rolling pack, and the rebase of a node that has missed it.

use cluster_tests::clock::monotonic;
use cluster_tests::cluster::Cluster;
use cluster_tests::load::Load;

#[test]
fn an_empty_database_has_nothing_to_pack() {
    let cluster = Cluster::start();
    for node in cluster.running() {
        cluster.wait_healthy_at(node);
        let answer = cluster.ctl_on(node, &["pack", "--wait"]).done().json();
        assert_eq!(answer["message"], "there is nothing to pack: the database is empty");
    }
    assert!(!cluster.ctl(&["history"]).done().stdout.contains("pack cancel"));
    cluster.finish();
}

#[test]
fn a_pack_removes_garbage_and_clients_stay_connected() {
    let cluster = Cluster::start();
    let mut load = Load::start(&cluster, true);
    cluster.wait_for_commits(100);

    assert_eq!(cluster.ctl(&["pack", "--wait"]).done().json()["generation"], 2);
    load.expect_commits(&cluster, monotonic());

    let clients = load.finish(&cluster);
    assert_eq!(clients["reconnects"], 0);
    let file = cluster.check_files();
    assert_eq!(file.generation(), 2);
    let acknowledged = clients["acknowledged"].as_u64().expect("a number");
    assert!(file.commits() as u64 + 100 <= acknowledged, "the old versions are still there");
    cluster.finish();
}

#[test]
fn a_slave_that_has_missed_a_pack_rebases() {
    let mut cluster = Cluster::start();
    let mut load = Load::start(&cluster, false);
    let absent = (cluster.master() + 1) % 3;
    cluster.kill(absent);
    cluster.wait_missed(absent);
    load.expect_commits(&cluster, monotonic());
    cluster.ctl(&["pack", "--wait"]).done();

    cluster.launch(absent);
    cluster.wait_healthy_at(absent);

    load.finish(&cluster);
    let status = cluster.status_of(absent);
    let rebase = status.node(&cluster.nodes[absent].name).rebases.last.as_ref();
    assert_eq!(rebase.map(|rebase| rebase.generation), Some(2));
    cluster.finish();
}
