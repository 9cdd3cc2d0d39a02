//! A proxy whose links to the nodes are slow.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use cluster_tests::binary::packmaster;
use cluster_tests::client::{Committed, Loaded, record};
use cluster_tests::cluster::Builder;
use cluster_tests::lines::{Lines, Way};
use cluster_tests::ports::Ports;
use cluster_tests::proxy::Proxy;

use crate::support::common::connect;

const PROXY: usize = 3;
const COMMIT_BYTES: u64 = 3 << 20;

#[test]
fn a_large_commit_crosses_a_slow_uplink_once() {
    let cluster = Builder::default().start();
    let ports = [(); 3].map(|()| Ports::reserve());
    let ways = [0, 1, 2].map(|to| {
        let exit = cluster.nodes[to].peer;
        Way { from: PROXY, to, entrance: SocketAddr::new(exit.ip(), ports[to].port(0)), exit }
    });
    let lines = Lines::open(&ways, Duration::ZERO);
    let entrances = ways.each_ref().map(|way| way.entrance);
    let proxy = Proxy::launch_with_nodes(&cluster, Command::new(packmaster()), &entrances, &[]);
    proxy.followed(&cluster);
    let mut client = connect(proxy.address);
    assert_eq!(client.new_oids(1).unwrap(), [0]);
    assert_eq!(client.commit(&[(0, record(0, b"small", &[]))]).unwrap(), Committed::Yes);

    (0..3).for_each(|to| lines.rate(PROXY, to, Some(COMMIT_BYTES / 3)));
    let large = record(0, &vec![b'x'; COMMIT_BYTES as usize], &[]);
    assert_eq!(client.commit(&[(0, large.clone())]).unwrap(), Committed::Yes);
    assert!(client.load(0).unwrap() == Loaded::Record(large));

    let carried: u64 = (0..3).map(|to| lines.carried(PROXY, to)).sum();
    let log = proxy.log_text();
    assert!(carried >= COMMIT_BYTES, "the commit has bypassed the relays:\n{log}");
    // On a busy machine a node may really be silent.
    assert!(carried < 3 * COMMIT_BYTES / 2 || log.contains(": silent"), "{carried} bytes:\n{log}");
    drop(proxy);
    cluster.finish();
}
