//! The way out of the guide, when live data has filled disks that cannot grow.

use std::process::Command;

use cluster_tests::disks::SmallDisk;
use cluster_tests::stock;
use cluster_tests::wait;

use super::hosts::{APP, Hosts, SERVE, Terminal};
use crate::faults::real_faults::small_disks;
use crate::operation::guides::block;

const TROUBLE: &str = "deploy/guides/trouble.md";
const DISK_MIB: u32 = 64;
/// Adds documents until even a small one is refused, and prints how many were acknowledged.
const FILL: &str = "
docs = c.root['docs'] = BTree(); c.commit(); count = 0
for size in [1 << 20] * 70 + [32 << 10] * 50:
    try: docs[count] = PersistentDict(body=os.urandom(size)); c.commit(); count += 1
    except ConflictError: c.abort()
print(count)";

fn stock_client(code: &str) -> String {
    format!(
        "python -c \"import os
from durus.btree import BTree
from durus.client_storage import ClientStorage
from durus.connection import Connection
from durus.error import ConflictError
from durus.persistent_dict import PersistentDict
c = Connection(ClientStorage(port=2972))
{code}\""
    )
}

/// Runs the lines of a step on each host. The nodes run in terminals, which stand for `systemctl`.
fn move_nodes(hosts: &mut Hosts, nodes: &mut Vec<Terminal>, step: &str) {
    for host in 0..nodes.len() {
        let name = format!("n{}", host + 1);
        let data = hosts.type_in(host, "echo *.packmaster");
        let lines = block(TROUBLE, step)
            .replace("/srv/shop-n2.packmaster", &data)
            .replace("/mnt/spare/n2", &format!("../spare-{name}"));
        nodes.remove(host).stop();
        // A mount in a shell of `hosts` would end with that shell.
        let mut shell = Command::new("bash");
        shell.args(["-c", &format!("systemctl() {{ :; }}\n{lines}")]);
        stock::run(shell.current_dir(hosts.path(host, ""))).unwrap();
        nodes.insert(host, hosts.start(host, if host == 0 { SERVE } else { "packmaster join" }));
        hosts.wait_until(host, "the node to be in sync", |status| {
            status.node(&name).is_some_and(|node| node.in_step)
        });
    }
}

fn follow_the_guide(count: usize) {
    let Some(mut hosts) = Hosts::new().filter(|_| small_disks("outgrown disks")) else { return };
    let mount = |host| SmallDisk::mount(&hosts.path(host, ""), DISK_MIB).unwrap();
    let _disks = Vec::from_iter((0..count).map(mount));
    let mut nodes = vec![hosts.serve()];
    nodes.extend((1..count).map(|host| hosts.join(0, host)));
    hosts.wait_healthy(0, count);
    let _proxy = hosts.proxy(0);
    let writers = hosts.writers(APP, "proxied");
    let acknowledged = hosts.type_in(APP, &stock_client(FILL));
    hosts.wait_until(0, "refused commits", |status| {
        status.problems.iter().any(|problem| problem.code == "commits_refused")
    });
    hosts.refuses(0, "packmaster ctl pack --wait", "for a pack");

    move_nodes(&mut hosts, &mut nodes, "**Step 1: move each node to");
    hosts.wait_healthy(0, count);
    let delete = "docs = c.root['docs']; print(len([doc['body'] for doc in docs.values()]))
for key in list(docs)[3:]: del docs[key]
c.commit()";
    assert_eq!(hosts.type_in(APP, &stock_client(delete)), acknowledged);
    hosts.type_in(0, &block(TROUBLE, "**Step 2: delete objects"));
    wait::until_ok("the large file to go", || hosts.attempt(0, "! ls ../spare-*/g00000001*.durus"));
    move_nodes(&mut hosts, &mut nodes, "**Step 3: move each node back");

    hosts.wait_healthy(0, count);
    hosts.type_in(0, "! ls -d ../spare-*");
    assert_eq!(hosts.type_in(APP, &stock_client("print(len(c.root['docs']))")), "3");
    hosts.type_in(0, "packmaster ctl pack --wait");
    writers.wait_for_commits();
    hosts.check(writers, APP, "--port=2972");
}

#[test]
#[ignore = "the long run"]
fn long_run_three_nodes_that_are_full_of_live_data_return_to_their_disks() {
    follow_the_guide(3);
}

#[test]
#[ignore = "the long run"]
fn long_run_a_single_node_that_is_full_of_live_data_returns_to_its_disk() {
    follow_the_guide(1);
}
