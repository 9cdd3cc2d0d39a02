//! Heartbeats pass, but data does not. The simulator checks how soon the cluster reacts (`simulation/progress.rs`).

use std::net::TcpStream;
use std::process::Command;
use std::thread;
use std::time::Duration;

use cluster_tests::binary::packmaster;
use cluster_tests::child::Limited;
use cluster_tests::cluster::{Builder, Cluster, command_on};
use cluster_tests::fixture::print;
use cluster_tests::net::Net;
use cluster_tests::proxy::Proxy;
use cluster_tests::stock_client::StockClient;

/// A change that does not fit into one packet, however it is compressed.
const STORE_LARGE: &str = "import os; root['large'] = Dict(n=os.urandom(3000))";

/// Three nodes, a proxy on a fourth host, and a client of that proxy.
fn in_a_network() -> Option<(Cluster, Proxy, StockClient)> {
    let skip = |why| print(&format!("SKIPPED: stalls: no network namespaces: {why}"));
    let cluster =
        Builder::default().shipped_timing().network(Net::make(4, 1).map_err(skip).ok()?).start();
    let proxy = Proxy::start(&cluster, &[]);
    let mut client = StockClient::connect_on(&cluster.host(usize::MAX), proxy.address);
    client.commit(STORE_LARGE);
    Some((cluster, proxy, client))
}

#[test]
#[ignore = "the long run"]
fn long_run_a_master_whose_link_drops_large_packets_is_replaced() {
    let Some((mut cluster, proxy, mut client)) = in_a_network() else { return };
    let old = cluster.master();
    let (name, other) = (cluster.nodes[old].name.clone(), (old + 1) % 3);
    cluster.net().drop_large_frames(old);
    client.commit(STORE_LARGE);

    // The new master takes commits before Raft has recorded that it does. Until then the status names no master.
    let status = cluster.wait_for("the status to name the stall", |cluster| {
        cluster
            .try_status_of(other)
            .ok()
            .filter(|status| status.master.is_some())
            .filter(|status| status.node(&name).state.contains("data does not flow"))
    });
    assert!(status.verdict == "degraded" && !status.node(&name).in_step, "{status:#?}");
    assert!(status.master.is_some_and(|master| master != name));
    let advice = cluster.advice(other, &format!("data does not flow between {name} and"));
    let own = &cluster.nodes[other].name;
    assert!(advice.starts_with(&format!("packmaster ctl log {own}")), "{advice}");
    assert!(cluster.ctl_on(other, &["log", own]).done().stdout.contains("Check the MTU"));
    cluster.wait_for("the old master not to be ready", |cluster| {
        // The answer is too long for the broken link, so the question must come from the node's own host.
        let mut probe = command_on(&cluster.host(old), &packmaster());
        probe.args(["ctl", "--node", &cluster.nodes[old].peer.to_string(), "probe", "ready"]);
        let output = probe.output_in_time().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        text.contains("cut off from the master").then_some(())
    });
    let promote = cluster.ctl_on(other, &["promote", &name]);
    assert!(promote.stderr.contains("data does not flow"), "{promote:?}");

    cluster.net().heal();
    cluster.wait_healthy();
    cluster.ctl(&["promote", &name]).done();
    client.commit(STORE_LARGE);
    drop(proxy);
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_a_proxy_whose_link_drops_large_packets_is_not_ready() {
    let Some((mut cluster, proxy, mut client)) = in_a_network() else { return };
    let outside = cluster.net().outside();
    cluster.net().drop_large_frames(outside);
    let commit = thread::spawn(move || client.commit(STORE_LARGE));
    // Each new connection works until the commit is sent on it.
    cluster.wait_for("a proxy that reaches a node, and is not ready", |_| {
        let status = proxy.status();
        let nodes = status["nodes"].as_array()?;
        let reaches = nodes.iter().any(|node| node["followed"] == true && node["state"] == "ready");
        (reaches && status["ready"] == false).then_some(())
    });
    // A status does not pass the link either, so it is read on a node's host.
    let mut ask = command_on(&cluster.host(0), &packmaster());
    ask.args(["ctl", "--node", &cluster.nodes[0].peer.to_string(), "status", "--output", "json"]);
    cluster.wait_for("the status to name the proxy", |_| {
        let status = ask.output_in_time().expect("run ctl").stdout;
        String::from_utf8_lossy(&status).contains("cannot serve: it gets no data").then_some(())
    });
    cluster.net().heal();
    commit.join().unwrap();
    proxy.followed(&cluster);
    drop(proxy);
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_an_interrupted_pack_is_patient_and_says_when_that_does_not_help() {
    let mut cluster = Builder::default().shipped_timing().start();
    let mut client = StockClient::connect(cluster.nodes[0].durus);
    client.commit("import os; root['large'] = [Dict(n=os.urandom(100_000)) for _ in range(20)]");
    cluster.ctl(&["config", "set", "pack.rate", "10KB"]).done();
    cluster.ctl(&["pack"]).done();
    let wait_for_pack = |cluster: &Cluster| {
        cluster.wait_for("the pack", |cluster| {
            cluster.try_status().ok().filter(|status| status.is_healthy() && status.pack.is_some())
        })
    };
    // A master whose process has ended is replaced, however patient the pack is.
    for _ in 0..4 {
        let master = cluster.index(&wait_for_pack(&cluster).master.unwrap());
        cluster.kill(master);
        cluster.wait_for("another master", |cluster| {
            cluster.try_status().ok()?.master.filter(|name| cluster.index(name) != master)
        });
        cluster.launch(master);
    }
    let before = wait_for_pack(&cluster);
    assert!(before.summary.contains("replaced only after 4 s"), "{}", before.summary);
    cluster.type_line(&cluster.advice(0, "the pack cannot finish")).done();

    let master = cluster.master();
    cluster.stop(master);
    thread::sleep(Duration::from_millis(700));
    cluster.cont(master);
    assert_eq!(wait_for_pack(&cluster).epoch, before.epoch);
    cluster.ctl(&["config", "set", "pack.rate", "default"]).done();
    cluster.ctl(&["pack", "--wait"]).done();
    assert!(!cluster.wait_healthy().summary.contains("interrupted"));
    cluster.finish();
}

#[test]
fn idle_connections_do_not_take_the_files_that_a_pack_needs() {
    let mut cluster = Builder::default().nodes(1).prepare();
    let mut few_files = Command::new("prlimit");
    few_files.args(["--nofile=200:200", "--"]).arg(packmaster());
    cluster.launch_by(0, few_files);
    cluster.wait_healthy();
    let node = &cluster.nodes[0];
    let mut client = StockClient::connect(node.durus);
    client.commit(STORE_LARGE);
    let ports = [node.durus, node.peer, node.http].repeat(150);
    let idle = Vec::from_iter(ports.into_iter().map(|port| TcpStream::connect(port).unwrap()));
    cluster.ctl(&["pack", "--wait"]).done();
    client.commit(STORE_LARGE);
    assert!(!node.log_text().contains("Too many open files"));
    drop(idle);
    cluster.finish();
}
