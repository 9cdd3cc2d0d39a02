//! Planned work: drain, pause and scheduled promote.

use std::io::{Read, Write};

use cluster_tests::client::{Client, connect_tcp};
use cluster_tests::clock::monotonic;
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::load::Load;

fn ready_page(cluster: &Cluster, i: usize) -> String {
    let mut page = connect_tcp(cluster.nodes[i].http).unwrap();
    page.write_all(b"GET /ready HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    let mut text = String::new();
    page.read_to_string(&mut text).unwrap();
    text
}

fn wait_for_master(cluster: &Cluster, i: usize) {
    cluster.wait_for("that master", |cluster| (cluster.master() == i).then_some(()));
}

#[test]
fn a_master_is_drained_while_stock_clients_commit() {
    let mut cluster = Cluster::start();
    let load = Load::start(&cluster, false);
    let old = cluster.master();
    let name = cluster.nodes[old].name.clone();
    let drained = cluster.ctl(&["drain", &name]).done().json();
    assert_ne!(drained["master"], name);
    load.wait_for_commits(&cluster, monotonic());
    let refused = cluster.ctl(&["promote", &name, "--force"]);
    assert!(refused.stderr.contains("it is drained"), "{refused:?}");

    cluster.terminate(old);
    cluster.launch(old);
    cluster.wait_healthy();
    let undo = cluster.advice(old, "--undo");
    assert!(Client::connect(cluster.nodes[old].durus).is_err());
    let page = ready_page(&cluster, old);
    assert!(page.contains(" 503 ") && page.contains("drained"), "{page}");
    cluster.type_line(&undo).done();
    cluster.wait_for("the node to serve", |cluster| {
        ready_page(cluster, old).contains(" 200 ").then_some(())
    });
    load.finish(&cluster);
    cluster.finish();
}

#[test]
fn a_drained_node_serves_if_no_other_can() {
    let mut cluster = Builder::default().witness().start();
    cluster.ctl(&["drain", "n1"]).done();
    assert_eq!(cluster.ctl(&["drain", "n2"]).code, Some(1));
    cluster.wait_healthy();
    cluster.kill(1);
    wait_for_master(&cluster, 0);
    Client::connect(cluster.nodes[0].durus).unwrap().sync().unwrap();
    cluster.launch(1);
    wait_for_master(&cluster, 1);
    cluster.finish();
}

#[test]
fn a_paused_master_is_replaced_when_its_pause_ends() {
    let mut cluster = Cluster::start();
    let old = cluster.master();
    let (name, other) = (cluster.nodes[old].name.clone(), (old + 1) % 3);
    cluster.ctl_on(other, &["pause", "--node", &name]).done();
    cluster.kill(old);
    let resume = cluster.wait_for("the first line to say what to type", |cluster| {
        let status = cluster.type_line("packmaster ctl status").stdout;
        let (_, command) = status.lines().next()?.split_once("UNAVAILABLE, data is safe. Run: ")?;
        command.contains("resume").then(|| command.to_owned())
    });
    cluster.type_line(&resume).done();
    assert_ne!(cluster.master(), old);

    cluster.ctl(&["pause", "--for", "300ms"]).done();
    cluster.wait_for("the pause to expire", |cluster| {
        (!cluster.try_status().ok()?.paused).then_some(())
    });
    assert!(cluster.ctl(&["history"]).stdout.contains("the pause has expired"));
    cluster.finish();
}

#[test]
fn a_scheduled_promote_is_kept_by_the_cluster() {
    let mut cluster = Cluster::start();
    let refused = cluster.ctl(&["promote", "n2", "--at", "2020-01-01 03:00"]);
    assert!(refused.stderr.contains("has passed"), "{refused:?}");
    cluster.ctl(&["promote", "n2", "--at", "1h"]).done();
    (0..3).for_each(|i| cluster.kill(i));
    (0..3).for_each(|i| cluster.launch(i));
    cluster.wait_healthy();
    assert_eq!(cluster.ctl(&["status"]).json()["maintenance"]["promote"]["node"], "n2");
    cluster.ctl(&["promote", "n2", "--cancel"]).done();
    for when in ["--at=300ms", "--when-idle"] {
        let next = (cluster.master() + 1) % 3;
        cluster.ctl(&["promote", &cluster.nodes[next].name, when]).done();
        wait_for_master(&cluster, next);
    }
    cluster.finish();
}
