//! Removed objects, as clients see them after a pack: dead objects, free oids, invalidations, attempts to link a
//! removed object again, and reused oids.
//!
//! Stock clients play each case (python/pack_objects.py) against a stock `durus -s` and against a cluster, spread over
//! its nodes. What they see must be the same. Where a cluster is safer, the test says why.

use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::ports::Ports;
use cluster_tests::proxy::Proxy;
use cluster_tests::wait::LONG_LIMIT;
use cluster_tests::{python, stock};
use packmaster_core::durus::HELD_BACK_OIDS_MAX;
use serde_json::{Value, json};

use crate::faults::real_faults::small_disks;

fn play(case: &str, ports: &str) -> Value {
    python::run("pack_objects.py", &[case, "--ports", ports])
}

/// What the clients of a stock server saw, and what those of a cluster saw.
fn both(case: &str) -> (Value, Value) {
    let dir = tempfile::tempdir().expect("a directory for the stock server");
    let ports = Ports::reserve();
    let server = stock::Server::start(&dir.path().join("stock.durus"), ports.port(0));
    let theirs = play(case, &server.address.port().to_string());
    drop(server);
    let cluster = Cluster::start();
    let ours = play(case, &cluster.durus_ports(&[0, 1, 2]));
    cluster.wait_level();
    cluster.finish();
    println!("{case}\n  stock {theirs}\n  ours  {ours}");
    (theirs, ours)
}

#[track_caller]
fn same(case: &str) -> Value {
    let (theirs, ours) = both(case);
    assert_eq!(ours, theirs, "{case}: what clients of the cluster and of stock Durus saw");
    ours
}

#[test]
fn a_dead_object_loads_as_missing_and_its_ghost_as_a_conflict() {
    let saw = same("dead_object_loads");
    assert_eq!(saw["load() by a new client"], "DurusKeyError");
    assert_eq!(saw["ghost before the sync"], "ReadConflictError");
    assert_eq!(saw["loaded object is a ghost after the sync"], true);
}

/// Stock Durus also tells a client of removed objects that it has never loaded, which may be millions.
#[test]
fn clients_are_told_once_of_removed_objects_they_have_loaded() {
    let saw = same("invalidations");
    assert_eq!(saw["all removed oids are announced"], true);
    assert_eq!(saw["nothing is announced again"], true);
}

/// A cluster is safer. Stock Durus looks for removed objects among the free oids in the new file's index, which ends at
/// the highest oid that is left. It never announces those above, and a client goes on with an object that is not there
/// (stock defect D6).
#[test]
fn clients_are_told_of_removed_oids_above_the_highest_left() {
    let (theirs, ours) = both("invalidations_above_the_highest");
    assert_eq!(theirs, json!({"announced": [true, false]}));
    assert_eq!(ours, json!({"announced": [true, true]}));
}

#[test]
fn free_oids_are_reused_the_highest_first() {
    let saw = same("holes");
    assert_eq!(saw["reused"], json!([true, true, true, true, true, true]));
    assert_eq!(saw["descending"], true);
}

/// A cluster is safer. It gives the oid out again only when the client that may have kept the object has left.
#[test]
fn a_kept_object_does_not_become_another_one() {
    let (theirs, ours) = both("kept_object");
    assert_eq!(theirs, json!({"kept object": "new", "reused": true}));
    assert_eq!(ours, json!({"kept object": "ReadConflictError", "reused": true}));
}

/// The live data is one object, so the disk has the least size that the guide recommends. No commit may be refused.
#[test]
#[ignore = "the long run"]
fn long_run_held_back_oids_are_bounded_and_fill_no_disk() {
    if !small_disks("held-back oids") {
        return;
    }
    let cluster = Builder::default().nodes(1).small_disks_mib(33).start();
    let objects = (2 * HELD_BACK_OIDS_MAX).to_string();
    let arguments = ["--port", &cluster.durus_ports(&[0]), "--objects", &objects];
    let saw = python::run_within("churn.py", &arguments, LONG_LIMIT);
    let number = |value: &Value| value.as_u64().unwrap_or_else(|| panic!("{saw}"));
    assert!(number(&saw["first reuse"]["after objects"]) >= HELD_BACK_OIDS_MAX, "{saw}");
    assert!(number(&saw["first reuse"]["lowest oid"]) < 100, "{saw}");
    // The disk cannot hold a million objects that no pack has removed yet.
    assert!(number(&saw["greatest oid"]) < HELD_BACK_OIDS_MAX + 1_000_000, "{saw}");
    cluster.finish();
}

/// Regression: the greatest oid grew by a block of 16,384 with each pack.
#[test]
#[ignore = "the long run"]
fn long_run_oids_stay_small_beside_idle_clients_of_nodes_and_a_proxy() {
    let cluster = Cluster::start();
    let proxy = Proxy::start(&cluster, &[]);
    let ports = format!("{},{}", cluster.durus_ports(&[0, 1, 2]), proxy.address.port());
    let saw = play("idle_clients", &ports);
    let count = |key: &str| saw[key].as_u64().expect("the result has this count");
    assert!(count("greatest oid") < 16_384 && count("reused") == 0, "{saw}");
    assert_eq!(saw["reused while cached"], json!([]));
    assert_eq!([&saw["before the sync"], &saw["told"]], [true, true]);
    drop(proxy);
    cluster.finish();
}

#[test]
fn a_removed_object_that_was_read_cannot_be_linked_again() {
    let saw = same("resurrection_of_a_read_object");
    assert_eq!(saw["commit"], "WriteConflictError");
    assert_eq!(saw["linked"], false);
}

/// What clients see if the server accepts a new link to a removed object: a reference to nothing, which nobody can ever
/// read.
fn dangling() -> Value {
    json!({"commit": null, "linked": true, "read by another client": "ReadConflictError"})
}

/// What clients see if the server refuses that link.
fn refused() -> Value {
    let linked = "not linked";
    json!({"commit": "WriteConflictError", "linked": false, "read by another client": linked})
}

/// A cluster is safer. The answer to the client's commit request first tells it that the object is gone. The client
/// continues, since it has not read the object in this transaction. Stock Durus accepts the commit, and stores a
/// reference to nothing. A cluster's master knows what the pack has removed and refuses the commit as a conflict.
#[test]
fn a_removed_object_that_was_not_read_cannot_be_linked_again() {
    let (theirs, ours) = both("resurrection_of_an_unread_object");
    assert_eq!(theirs, dangling());
    assert_eq!(ours, refused());
}

/// A cluster is safer for the same reason. Here an earlier sync has told the client, which still has the ghost.
#[test]
fn a_client_that_was_told_cannot_link_a_removed_object_again() {
    let (theirs, ours) = both("resurrection_after_being_told");
    assert_eq!(theirs, dangling());
    assert_eq!(ours, refused());
}

#[test]
fn a_change_of_a_dead_object_is_a_conflict() {
    let saw = same("change_of_a_dead_object");
    assert_eq!(saw["commit"], "WriteConflictError");
    assert_eq!(saw["load by a new client"], "DurusKeyError");
}
