//! All ports of a node as Python and OpenSSL see them, which share no code with packmaster.

use std::fs;

use cluster_tests::binary::packmaster;
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::ports::Ports;
use cluster_tests::wait::LONG_LIMIT;
use cluster_tests::{python, stock};
use serde_json::{Value, json};

use super::typed;

/// A cluster whose first node has listeners with rules, and its description for `python/target.py`.
fn target(builder: Builder, ports: &Ports) -> (Cluster, Value) {
    let mut cluster = builder.prefer(0).prepare();
    let has_tls = cluster.certificate.is_some();
    if !has_tls {
        typed(&cluster, "packmaster cert init test");
    }
    typed(&cluster, "packmaster cert node n1 --host 127.0.0.1 --host localhost");
    (1..cluster.nodes.len()).for_each(|i| cluster.launch(i));
    let files = cluster.dir().join("certs/node-n1").display().to_string();
    let own = format!("cert='{files}/cert.pem', key='{files}/key.pem'");
    let mutual = format!("tls={{{own}, ca='{files}/ca.pem'}}");
    let tls = if has_tls { format!(", {mutual}") } else { String::new() };
    let [durus, read_only, limited, anonymous] = [0, 1, 2, 3].map(|nth| ports.port(nth));
    let limits = "clients_max=2, transaction_bytes_max='1 KiB', bulk_oids_max=10";
    cluster.set(&format!(
        "listener=[{{address='127.0.0.1:{durus}', allow='127.0.0.1'{tls}}}, \
         {{address='127.0.0.1:{read_only}', read_only=true{tls}}}, \
         {{address='127.0.0.1:{limited}', limits={{{limits}}}{tls}}}, \
         {{address='127.0.0.1:{anonymous}', tls={{{own}}}}}]"
    ));
    cluster.set("listen.allow={peer='127.0.0.0/30', http='127.0.0.0/30'}");
    cluster.set(&format!("http={{open=['/metrics', '/ready', '/slave']{tls}}}"));
    cluster.launch(0);
    cluster.wait_healthy();
    let nodes = &cluster.nodes;
    let described = json!({
        "binary": packmaster(), "dir": cluster.dir(), "tls": has_tls,
        "peers": nodes.iter().map(|it| it.peer.port()).collect::<Vec<_>>(),
        "pids": nodes.iter().map(|it| it.pid().map(|pid| pid.as_raw_nonzero())).collect::<Vec<_>>(),
        "ports": {
            "peer": nodes[0].peer.port(), "http": nodes[0].http.port(), "durus": durus,
            "read-only": read_only, "limited": limited, "anonymous": anonymous,
        },
    });
    (cluster, described)
}

/// Runs all attacks, and compares their results with this column of the table in the threat model.
fn attack(builder: Builder, column: usize) {
    let ports = Ports::reserve();
    let small =
        ["clients", "transaction", "record"].map(|it| format!("limits.{it}_bytes_max=1MiB"));
    let builder = small.iter().fold(builder, |builder, limit| builder.set(limit));
    let (mut cluster, described) = target(builder, &ports);
    // One attacker takes the address of a member that is down.
    assert!(cluster.terminate(2).success());
    let found = python::run_within("attacks.py", &[&described.to_string()], LONG_LIMIT);
    let found: Vec<[String; 3]> = serde_json::from_value(found).expect("attack, port and result");
    found.iter().for_each(|row| println!("{column}| {}", row.join(" | ")));

    let page =
        fs::read_to_string(stock::workspace().join("cluster-tests/ATTACKS.md")).expect("read it");
    let table = page.lines().skip_while(|line| !line.starts_with("| attack |")).skip(2);
    let rows = table.map_while(|line| line.strip_prefix('|')).map(|line| {
        let cells: Vec<&str> = line.split('|').map(|cell| cell.trim_matches([' ', '*'])).collect();
        [cells[0], cells[1], cells[column]]
    });
    let rows: Vec<_> = rows.collect();
    for (found, documented) in found.iter().zip(&rows) {
        assert_eq!(found, documented, "found on the left, documented on the right");
    }
    assert_eq!(found.len(), rows.len());
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_attacks_on_a_cluster_with_tls_end_as_documented() {
    attack(Builder::default().tls(), 2);
}

#[test]
#[ignore = "the long run"]
fn long_run_attacks_on_a_cluster_without_tls_end_as_documented() {
    attack(Builder::default(), 3);
}

#[test]
fn stock_clients_and_openssl_use_ports_with_tls() {
    let ports = Ports::reserve();
    let (cluster, described) = target(Builder::default().nodes(1).tls(), &ports);
    println!("{}", python::run_within("tls_clients.py", &[&described.to_string()], LONG_LIMIT));
    cluster.finish();
}
