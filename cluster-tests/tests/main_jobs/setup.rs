//! The set-up of the README: `serve` in place of a stock server, two nodes that `join`, and a proxy.

use cluster_tests::binary::packmaster;
use cluster_tests::invited::InvitedCluster;
use cluster_tests::ports::Ports;
use cluster_tests::status::Status;
use cluster_tests::stock_client::StockClient;
use cluster_tests::{stock, wait};

/// Waits until three voters are in sync, and returns the index of the master.
fn wait_for_three_voters(cluster: &InvitedCluster) -> u16 {
    wait::until("three voters in sync", || {
        let status: Status = serde_json::from_str(&cluster.ctl("status --output json")).unwrap();
        let master = status.nodes.iter().position(|node| node.role == "master")?;
        (status.is_healthy() && status.survives_failures == 1).then_some(master as u16)
    })
}

#[test]
fn a_stock_file_becomes_a_cluster_whose_proxy_hides_a_failover() {
    let program = packmaster();
    let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
    let (file, ports) = (dir.path().join("site.durus"), Ports::reserve());
    let server = stock::Server::start(&file, ports.port(0));
    StockClient::connect(server.address).commit("root['steps'] = 'stock'");
    drop(server);

    let mut cluster = InvitedCluster::single(&program, Some(&file));
    let mut client = StockClient::connect(cluster.proxy);
    client.commit("root['steps'] += ' serve'");
    cluster.join(1);
    cluster.join(2);
    client.commit("root['steps'] += ' join'");

    let master = wait_for_three_voters(&cluster);
    cluster.kill(master);
    client.commit("root['steps'] += ' failover'");

    let mut reader = StockClient::connect(cluster.durus_address((master + 1) % 3));
    assert_eq!(reader.run("result = root['steps']"), "stock serve join failover");
}
