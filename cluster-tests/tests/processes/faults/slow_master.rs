//! A master whose disk is slower than its clients.

use cluster_tests::client::{Busy, Client, Committed, record};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::load::Load;
use cluster_tests::{clock, permit};

const COMMIT_BYTES: usize = 200_000;
const DISK_KIB_PER_S: u64 = 1024;
/// The stated bound, and the commit that crosses it.
const QUEUED_BYTES_MAX: u64 = (16 << 20) + 2 * COMMIT_BYTES as u64;

/// Four clients of the second node, which pause for nothing. Each of their commits must be stored.
fn start_import(cluster: &Cluster) -> Busy {
    permit::take();
    Busy::start([(); 4].map(|()| {
        let mut client = Client::connect(cluster.nodes[1].durus).expect("connect");
        let oid = client.new_oids(2).expect("get oids")[1];
        let records = [(oid, record(oid, &vec![b'x'; COMMIT_BYTES], &[]))];
        move || assert_eq!(client.commit(&records).expect("commit"), Committed::Yes)
    }))
}

/// Waits until the problem gives this reason. The first node must stay master, and keep the bound.
#[track_caller]
fn wait_for_obstacle(cluster: &Cluster, reason: &str) {
    cluster.wait_for("the problem master_disk_slow", |cluster| {
        let status = cluster.ctl_on(0, &["status"]).json();
        assert_eq!(status["master"], "n1");
        let [master, slave] =
            [0, 1].map(|i| status["nodes"][i]["offset"].as_u64().expect("an offset"));
        assert!(slave <= master + QUEUED_BYTES_MAX, "{} bytes wait for the disk", slave - master);
        let mut problems = status["problems"].as_array().expect("a list").iter();
        let problem = problems.find(|problem| problem["code"] == "master_disk_slow")?;
        assert_eq!(problem["subject"], "n1");
        problem["text"].as_str().expect("a text").contains(reason).then_some(())
    });
}

#[track_caller]
fn wait_for_handover(cluster: &Cluster) {
    cluster.wait_for("another master", |cluster| {
        cluster.try_status_of(1).ok()?.master.filter(|master| master != "n1")
    });
    let history = cluster.ctl_on(1, &["history"]).done().stdout;
    assert!(history.contains("commits keep waiting for the disk of n1"), "{history}");
    let problems = cluster.ctl_on(1, &["status"]).json()["problems"].to_string();
    assert!(problems.contains("slow_master_replaced"), "{problems}");
}

#[test]
fn a_slow_master_holds_commits_and_hands_over_after_a_pause() {
    let cluster = Builder::default().slow_disks().prefer(0).start();
    cluster.ctl(&["pause"]).done();
    cluster.nodes[0].slow_disk().set_kib_per_s(DISK_KIB_PER_S);
    let import = start_import(&cluster);
    wait_for_obstacle(&cluster, "failover is paused");
    cluster.wait_for("`ctl top` to name the disk", |cluster| {
        let top = cluster.ctl(&["top", "--for", "500ms"]).json();
        (top["waiting_clients"][0]["waits_for"] == "master_disk").then_some(())
    });
    cluster.ctl(&["resume"]).done();
    wait_for_handover(&cluster);
    import.finish();
    cluster.nodes[0].slow_disk().set_ms(0);
    cluster.wait_level();
    cluster.finish();
}

/// While a slave is down, every commit needs the slow disk, whichever node is master.
#[test]
#[ignore = "the long run"]
fn long_run_a_slow_master_hands_over_once_a_killed_slave_is_back() {
    let mut cluster = Builder::default().slow_disks().prefer(0).start();
    let mut load = Load::start(&cluster, false);
    cluster.ctl(&["pause"]).done();
    cluster.nodes[0].slow_disk().set_kib_per_s(DISK_KIB_PER_S);
    let import = start_import(&cluster);
    wait_for_obstacle(&cluster, "failover is paused");
    cluster.kill(2);
    cluster.wait_missed(2);
    cluster.ctl(&["resume"]).done();
    load.expect_commits(&cluster, clock::monotonic());
    assert_eq!(cluster.master(), 0);
    cluster.launch(2);
    wait_for_handover(&cluster);
    load.expect_commits(&cluster, clock::monotonic());
    import.finish();
    cluster.nodes[0].slow_disk().set_ms(0);
    load.finish(&cluster);
    cluster.finish();
}
