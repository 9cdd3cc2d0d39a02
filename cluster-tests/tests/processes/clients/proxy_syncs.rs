//! How a proxy answers syncs: directly from the voters, through its node, or from its feed with `max_staleness`.

use std::process::Command;

use cluster_tests::binary::packmaster;
use cluster_tests::child::Limited;
use cluster_tests::client::{Client, Loaded};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::proxy::Proxy;
use serde_json::Value;

use crate::security::strangers::page;

/// Asks the HTTP port, since `proxy status` waits two seconds for each proxy that another test has frozen.
fn count(proxy: &Proxy, kind: &str) -> u64 {
    let answer = page(proxy.http, "/status");
    let (_, body) = answer.split_once("\r\n\r\n").unwrap();
    serde_json::from_str::<Value>(body).unwrap()["syncs"][kind].as_u64().unwrap()
}

/// A client of the master, which has created the root.
fn writer(cluster: &Cluster) -> Client {
    let mut writer = Client::connect(cluster.nodes[cluster.master()].durus).unwrap();
    writer.new_oids(1).unwrap();
    writer.store(0, b"first");
    writer
}

#[test]
fn every_sync_sees_the_last_commit_whichever_slave_is_frozen() {
    let mut cluster = Builder::default().shipped_timing().start();
    let (proxy, mut writer) = (Proxy::start(&cluster, &[]), writer(&cluster));
    let mut reader = Client::connect(proxy.address).unwrap();
    reader.sync().unwrap();
    let master = cluster.master();
    for frozen in (0..3).filter(|node| *node != master) {
        cluster.stop(frozen);
        let before = count(&proxy, "direct");
        cluster.wait_for("ten syncs that the other two nodes confirm", |_| {
            writer.store(0, b"next");
            assert_eq!(reader.sync().unwrap(), [0]);
            (count(&proxy, "direct") >= before + 10).then_some(())
        });
        cluster.cont(frozen);
        cluster.wait_healthy();
    }
    assert_eq!(count(&proxy, "local"), 0);
    cluster.finish();
}

#[test]
fn a_proxy_moves_to_the_master_when_its_clients_write() {
    let cluster = Cluster::start();
    let proxy = Proxy::start(&cluster, &[]);
    writer(&cluster);
    cluster
        .wait_for("a slave", |cluster| (proxy.followed(cluster) != cluster.master()).then_some(()));
    Client::connect(proxy.address).unwrap().store(0, b"through the proxy");
    cluster.wait_for("the master", |cluster| {
        (proxy.followed(cluster) == cluster.master()).then_some(())
    });
    cluster.finish();
}

#[test]
fn with_max_staleness_only_the_first_sync_and_those_after_a_conflict_ask_the_cluster() {
    // With more nodes, the proxy would leave one that stalls, which makes one more sync strict.
    let cluster = Builder::default().nodes(1).start();
    let (proxy, mut writer) =
        (Proxy::start(&cluster, &["--set", "max_staleness=1h"]), writer(&cluster));
    let mut reader = Client::connect(proxy.address).unwrap();
    let local_after_sync =
        |reader: &mut Client| reader.sync().map(|_| count(&proxy, "local")).unwrap();
    assert_eq!([(); 3].map(|()| local_after_sync(&mut reader)), [0, 1, 2]);

    writer.store(0, b"next");
    cluster
        .wait_for("the conflict", |_| (reader.load(0).unwrap() == Loaded::Invalid).then_some(()));
    assert_eq!([(); 5].map(|()| local_after_sync(&mut reader)), [2, 2, 2, 2, 3]);

    let status = Command::new(packmaster())
        .args(["proxy", "status", &proxy.socket])
        .output_in_time()
        .unwrap();
    let status = String::from_utf8_lossy(&status.stdout);
    assert!(status.contains("may be up to 1h old (max_staleness)"), "{status}");
    cluster.finish();
}

#[test]
fn a_staleness_without_a_unit_or_of_days_is_refused() {
    for value in ["100", "2d", "soon"] {
        let setting = format!("max_staleness={value}");
        let args = ["proxy", "--nodes", "127.0.0.1:1", "--set", &setting];
        let output = Command::new(packmaster()).args(args).output_in_time().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains("max_staleness"), "{error}");
    }
}

#[test]
fn config_check_reads_the_file_of_a_proxy() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for (value, is_valid) in [("100ms", true), ("100", false)] {
        std::fs::write(
            &file,
            format!("max_staleness = \"{value}\"\nnodes = [\"127.0.0.1:3972\"]\n"),
        )
        .unwrap();
        let output = Command::new(packmaster())
            .args(["config", "check"])
            .arg(file.path())
            .output_in_time()
            .unwrap();
        let text = String::from_utf8_lossy(if is_valid { &output.stdout } else { &output.stderr });
        assert_eq!(output.status.success(), is_valid, "{text}");
        assert!(text.contains(if is_valid { "valid; a proxy" } else { "write 100ms" }), "{text}");
    }
}
