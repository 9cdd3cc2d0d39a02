//! `ctl undo`, seen by stock clients.

use cluster_tests::cluster::{Builder, Cluster};

use crate::replicate::python;

/// Runs the lines in one transaction of a stock client. Returns what they print, and the newest seq.
fn transact(cluster: &Cluster, lines: &str) -> (String, String) {
    let printed = python(&format!(
        "from durus.client_storage import ClientStorage\n\
         from durus.connection import Connection\n\
         from durus.persistent_dict import PersistentDict as Dict\n\
         c = Connection(ClientStorage(address=('127.0.0.1', {})))\n\
         root = c.get_root()\n{lines}\nc.commit()",
        cluster.nodes[0].durus.port()
    ));
    cluster.wait_level();
    (printed, cluster.committed_seq().to_string())
}

fn commit(cluster: &Cluster, lines: &str) -> String {
    transact(cluster, lines).1
}

fn state(cluster: &Cluster) -> String {
    transact(cluster, "print({name: dict(value) for name, value in sorted(root.items())})").0
}

#[track_caller]
fn refused(cluster: &Cluster, seq: &str, says: &str) {
    let before = cluster.committed_seq();
    let answer = cluster.ctl(&["undo", seq]);
    assert!(answer.code == Some(1) && answer.stderr.contains(says), "{}", answer.stderr);
    assert_eq!(cluster.committed_seq(), before);
}

#[test]
fn one_transaction_is_taken_back_through_any_node_and_later_ones_stay() {
    let cluster = Builder::default().tls().start();
    commit(&cluster, "root['a'], root['b'] = Dict(n=1), Dict(n=1)");
    let mistake = commit(&cluster, "del root['a']; root['c'] = Dict(n=1)");
    commit(&cluster, "root['b']['n'] = 2");
    let slave = (cluster.master() + 1) % 3;

    let plan = cluster.ctl_on(slave, &["undo", &mistake, "--dry-run"]).done().json();
    let objects = plan["objects"].as_array().unwrap();
    assert_eq!(Vec::from_iter(objects.iter().map(|object| &object["was_new"])), [false, true]);
    assert_eq!(state(&cluster), "{'b': {'n': 2}, 'c': {'n': 1}}");

    cluster.ctl_on(slave, &["undo", &mistake]).done();
    assert_eq!(state(&cluster), "{'a': {'n': 1}, 'b': {'n': 2}}");
    let undo = cluster.committed_seq().to_string();
    refused(&cluster, &mistake, &format!("was changed by seq {undo}"));
    refused(&cluster, "999", "there is no seq 999 yet");
    cluster.ctl(&["undo", &undo]).done();
    assert_eq!(state(&cluster), "{'b': {'n': 2}, 'c': {'n': 1}}");
    cluster.wait_level();
    cluster.finish();
}

#[test]
fn after_a_pack_nothing_comes_back_that_refers_to_a_removed_object() {
    let cluster = Builder::default().nodes(1).start();
    commit(&cluster, "root['a'] = Dict(n=1); root['b'] = Dict(child=Dict())");
    let change = commit(&cluster, "root['a']['n'] = 2");
    let removal = commit(&cluster, "del root['b']['child']");
    cluster.ctl(&["pack", "--wait"]).done();
    refused(&cluster, &removal, "would refer, was removed by a pack");
    // One of these gets the oid of the child.
    commit(&cluster, "root['c'] = Dict(all=[Dict() for _ in range(100)])");
    refused(&cluster, &removal, "would refer, was removed by a pack");
    cluster.ctl(&["undo", &change]).done();
    assert_eq!(transact(&cluster, "print(root['a']['n'])").0, "1");
    cluster.finish();
}
