//! Conflicts that a stock server would spare its clients, and snapshot reads.

use cluster_tests::client::{Client, Committed, Loaded, commit_data, record};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::proxy::Proxy;
use cluster_tests::{permit, python};
use serde_json::json;

#[test]
fn the_only_node_refuses_no_commit_for_an_object_that_it_has_not_used() {
    let cluster = Builder::default().nodes(1).start();
    let address = cluster.nodes[0].durus.to_string();
    let outcome = python::run("turns.py", &["writers", &address, "--computed"], 120);
    assert_eq!(outcome["refused"], 0, "{outcome}");
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_proxies_refuse_fewer_than_one_commit_in_a_hundred() {
    permit::take();
    let cluster = Cluster::steady();
    let proxies = [(); 2].map(|()| Proxy::start(&cluster, &[]));
    let [first, second] = proxies.each_ref().map(|proxy| proxy.address.to_string());
    let outcome = python::run("turns.py", &["writers", &first, &second, "--commits", "500"], 300);
    assert!(outcome["refused"].as_u64().unwrap() < 30, "{outcome}");
    drop(proxies);
    cluster.finish();
}

#[test]
fn a_client_that_stalls_in_its_turn_is_passed_over_and_then_checked() {
    let cluster = Builder::default().nodes(1).start();
    let [mut stalled, mut other] =
        [(); 2].map(|()| Client::connect(cluster.nodes[0].durus).unwrap());
    other.new_oids(1).unwrap();
    other.store(0, b"first");
    stalled.sync().unwrap();
    assert!(matches!(stalled.load(0).unwrap(), Loaded::Record(_)));
    stalled.send(b"C").unwrap();
    assert_eq!(stalled.receive::<4>().unwrap(), [0; 4]);
    let outcome = other.commit(&[(0, record(0, b"in between", &[]))]).unwrap();
    assert_eq!(outcome, Committed::Yes);
    stalled.send(&commit_data(&[(0, record(0, b"late", &[]))])).unwrap();
    assert_eq!(&stalled.receive::<1>().unwrap(), b"I");
    cluster.finish();
}

#[test]
fn with_snapshot_reads_a_long_report_sees_one_state_and_cannot_overwrite_a_newer_one() {
    // With more nodes, the proxy would leave one that stalls, and lose the snapshot.
    let cluster = Builder::default().nodes(1).start();
    let report = |setting| {
        let proxy = Proxy::start(&cluster, &["--set", setting]);
        let address = proxy.address.to_string();
        python::run("turns.py", &["report", &address, &address], 120)
    };
    assert_eq!(report("snapshot_reads=0s"), json!({"read": "conflict"}));
    assert_eq!(
        report("snapshot_reads=10min"),
        json!({"read": [100], "written": "conflict", "is_current_after_abort": true})
    );
    cluster.finish();
}
