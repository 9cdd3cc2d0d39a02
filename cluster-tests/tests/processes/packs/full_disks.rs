//! Another program fills the disks to the last byte. Commits are refused, and everything else continues.

use std::net::SocketAddr;

use cluster_tests::client::Client;
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::proxy::Proxy;
use cluster_tests::stock;
use cluster_tests::stock_client::StockClient;

use crate::faults::real_faults::small_disks;
use crate::support::common::python;

const DISK_MIB: u32 = 64;
const SMALL_COMMIT: &str = "c.abort(); root['n'] = 2; c.commit()";
const LARGE_COMMIT: &str = "c.abort(); root['n'] = os.urandom(5 << 20); c.commit()";

fn problem_codes(cluster: &Cluster) -> Vec<String> {
    let status: serde_json::Value =
        serde_json::from_str(&cluster.ctl(&["status"]).stdout).unwrap_or_default();
    let problems = status["problems"].as_array().into_iter().flatten();
    problems.filter_map(|problem| problem["code"].as_str().map(str::to_owned)).collect()
}

pub fn wait_until_refused(cluster: &Cluster) {
    cluster.wait_for("the status to say that commits are refused", |cluster| {
        problem_codes(cluster).iter().any(|code| code == "commits_refused").then_some(())
    });
}

pub fn fill_all(cluster: &Cluster) {
    cluster.nodes.iter().for_each(|node| node.small_disk().fill(0));
}

/// A new stock client reads the old value, and gets a conflict for its commit.
pub fn check_only_reads(address: SocketAddr) {
    let mut client = StockClient::connect(address);
    assert_eq!(client.run(SMALL_COMMIT), "WriteConflictError");
    assert_eq!(client.run("c.abort(); result = root['n']"), "1");
}

/// What `transact` of the Python module raises, and how often it has tried.
fn module_error(address: SocketAddr) -> String {
    let module = stock::workspace().join("deploy/python");
    python(&format!(
        "import sys; sys.dont_write_bytecode = True; sys.path.insert(0, {module:?})\n\
         import durus.connection, packmaster\n\
         connection, calls = durus.connection.Connection(packmaster.ClientStorage('{address}')), []\n\
         try: packmaster.transact(connection, lambda root: calls.append(root.update(n=3)))\n\
         except packmaster.DiskFull: print('DiskFull', len(calls), connection.get_root()['n'])"
    ))
}

#[test]
fn full_disks_stop_commits_but_not_reads_failovers_or_restarts() {
    if small_disks("full disks") {
        check_reads_failovers_and_restarts(Builder::default());
    }
}

pub fn check_reads_failovers_and_restarts(builder: Builder) {
    let mut cluster = builder.small_disks_mib(DISK_MIB).start();
    StockClient::connect(cluster.nodes[0].durus).commit("root['n'] = 1");
    let proxy = Proxy::start(&cluster, &[]);
    fill_all(&cluster);
    wait_until_refused(&cluster);
    let status = cluster.status();
    assert_eq!(status.verdict, "unavailable");
    assert!(status.summary.contains("the master refuses commits"), "{}", status.summary);
    for address in cluster.addresses().into_iter().chain([proxy.address]) {
        check_only_reads(address);
        assert_eq!(module_error(address), "DiskFull 1 1");
    }
    let backup = cluster.dir().join("backup.durus");
    cluster.ctl(&["backup", backup.to_str().unwrap()]).done();

    let master = cluster.master();
    cluster.kill(master);
    check_only_reads(cluster.nodes[(master + 1) % 3].durus);
    for node in cluster.running() {
        cluster.kill(node);
    }
    fill_all(&cluster);
    (0..3).for_each(|node| cluster.launch(node));
    wait_until_refused(&cluster);
    check_only_reads(cluster.nodes[cluster.master()].durus);

    cluster.nodes.iter().for_each(|node| node.small_disk().empty());
    cluster.wait_healthy();
    StockClient::connect(proxy.address).commit("root['n'] += 10");
    assert_eq!(StockClient::connect(cluster.nodes[0].durus).run("result = root['n']"), "11");
    drop(proxy);
    cluster.finish();
}

#[test]
fn a_single_node_refuses_only_the_commits_that_do_not_fit() {
    if !small_disks("a large commit on a small disk") {
        return;
    }
    let cluster = Builder::default().nodes(1).small_disks_mib(DISK_MIB).start();
    let mut client = StockClient::connect(cluster.nodes[0].durus);
    client.commit("import os; root['n'] = 1");
    cluster.nodes[0].small_disk().fill(3 << 20);
    assert_eq!(client.run(LARGE_COMMIT), "WriteConflictError");
    cluster.wait_for("the status to name the refusal", |cluster| {
        problem_codes(cluster).iter().any(|code| code == "large_commit_refused").then_some(())
    });
    let advice = cluster.ctl(&["status"]).json()["next"][0].to_string();
    assert!(advice.contains("n1 has no space for"), "{advice}");
    assert_eq!(client.run(SMALL_COMMIT), "done");

    cluster.nodes[0].small_disk().empty();
    cluster.wait_healthy();
    assert_eq!(client.run(LARGE_COMMIT), "done");
    cluster.finish();
}

#[test]
fn a_master_with_a_full_disk_hands_over_and_sends_its_clients_away_when_it_lacks_commits() {
    if small_disks("one full disk") {
        check_one_full_disk(Builder::default());
    }
}

pub fn check_one_full_disk(builder: Builder) {
    let mut cluster = builder.small_disks_mib(DISK_MIB).start();
    let full = cluster.master();
    let other = cluster.nodes[(full + 1) % 3].durus;
    let mut client = StockClient::connect(other);
    client.commit("import os; root['n'] = 1");
    cluster.nodes[full].small_disk().fill(0);
    // This is more than the reserve holds.
    assert_eq!(client.run(LARGE_COMMIT), "done");
    let name = cluster.nodes[full].name.clone();
    cluster.wait_for("the node to report that it lacks commits", |cluster| {
        let status = cluster.try_status_of(full).ok()?;
        (status.verdict == "degraded" && !status.node(&name).in_step).then_some(())
    });
    assert!(cluster.has_ended(full).is_none());
    assert!(problem_codes(&cluster).contains(&"disk_full".to_owned()));
    assert!(Client::connect(cluster.nodes[full].durus).is_err());
    cluster.ctl(&["pack", "--wait"]).done();
    cluster.wait_for("the space that the node needs", |cluster| {
        cluster.ctl(&["status"]).stdout.contains("for the packed file").then_some(())
    });

    cluster.nodes[full].small_disk().empty();
    cluster.wait_healthy();
    let mut client = StockClient::connect(cluster.nodes[full].durus);
    assert_eq!(client.run("result = len(root['n'])"), (5 << 20).to_string());
    cluster.finish();
}
