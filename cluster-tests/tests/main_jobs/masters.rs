//! Replication, failover and promote. `Load::finish` checks that every node has exactly the acknowledged commits.

use cluster_tests::clock::monotonic;
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::load::Load;

#[test]
fn a_killed_master_is_replaced_and_the_status_says_so() {
    let mut cluster = Builder::default().shipped_timing().start();
    let mut load = Load::start(&cluster, false);
    let killed = cluster.master();

    cluster.kill(killed);
    load.expect_commits(&cluster, monotonic());
    cluster.wait_missed(killed);
    assert_ne!(cluster.master(), killed);
    let check = cluster.ctl(&["status", "--check"]);
    assert_ne!(check.code, Some(0), "{check:?}");
    assert_eq!(check.json()["survives_failures"], 0);

    cluster.launch(killed);
    cluster.wait_healthy_at(killed);
    load.finish(&cluster);
    cluster.finish();
}

#[test]
fn a_promote_changes_the_master_and_clients_stay_connected() {
    let cluster = Cluster::start();
    let mut load = Load::start(&cluster, true);
    let slave = &cluster.nodes[(cluster.master() + 1) % 3].name;

    cluster.ctl(&["promote", slave]).done();
    load.expect_commits(&cluster, monotonic());

    assert_eq!(load.finish(&cluster)["reconnects"], 0);
    let status = cluster.ctl(&["status"]).done().json();
    assert_eq!(status["master"], **slave);
    assert_eq!(status["verdict"], "healthy");
    assert_eq!(status["survives_failures"], 1);
    cluster.finish();
}
