//! A cluster of `serve` and `join` with slow disks.

use cluster_tests::disks::SlowDisk;
use serde_json::Value;

use super::hosts::{APP, Hosts, SERVE, Terminal};

const SYNC_MS: u64 = 2000;

fn start_on(disk: &SlowDisk, hosts: &mut Hosts, host: usize, line: &str) -> Terminal {
    let variables = disk.environment().map(|(name, path)| format!("{name}='{}'", path.display()));
    let process = hosts.start(host, &format!("env {} {line}", variables.join(" ")));
    process.wait_for_text("Ready: ");
    process
}

/// Starts `nodes` nodes that use `disk`.
fn start_nodes(disk: &SlowDisk, hosts: &mut Hosts, nodes: usize) -> Vec<Terminal> {
    let mut processes = vec![start_on(disk, hosts, 0, SERVE)];
    for host in 1..nodes {
        let join = hosts.type_in(0, "packmaster invite");
        processes.push(start_on(disk, hosts, host, &join));
    }
    hosts.wait_healthy(0, nodes);
    processes
}

#[test]
#[ignore = "the long run"]
fn long_run_slow_disks_are_named_and_the_loss_of_the_master_is_survived() {
    let Some(mut hosts) = Hosts::new() else { return };
    let disk = SlowDisk::make(hosts.path(APP, "delay")).unwrap();
    let mut nodes = start_nodes(&disk, &mut hosts, APP);
    let _proxy = hosts.proxy(0);
    let writers = hosts.writers(APP, "w");
    disk.set_ms(SYNC_MS);
    let status = hosts.wait_until(1, "three slow disks", |status| {
        status.problems.iter().filter(|problem| problem.code == "disk_slow").count() == APP
    });
    let master =
        status.nodes.iter().position(|node| Some(&node.name) == status.master.as_ref()).unwrap();
    let survivor = (master + 1) % APP;
    drop(nodes.remove(master));
    hosts.wait_until(survivor, "another master", |now| {
        now.master.is_some() && now.master != status.master
    });
    writers.wait_for_commits();
    disk.set_ms(0);
    hosts.check_undisturbed(writers, survivor);
}

#[test]
#[ignore = "the long run"]
fn long_run_a_cluster_with_slow_disks_admits_a_host_and_obeys_its_operator() {
    let Some(mut hosts) = Hosts::new() else { return };
    let disk = SlowDisk::make(hosts.path(APP, "delay")).unwrap();
    let _nodes = start_nodes(&disk, &mut hosts, 2);
    let writers = hosts.writers(0, "w");
    disk.set_ms(SYNC_MS);
    writers.wait_for_commits();
    let join = hosts.type_in(1, "packmaster invite");
    let third = hosts.start(2, &join);
    third.wait_for_text("has joined");
    assert!(!third.text().contains("data does not flow"), "{}", third.text());
    hosts.type_in(0, "packmaster ctl authority --copy-to n2");
    hosts.type_in(0, "packmaster ctl promote n2");
    hosts.type_in(0, "packmaster ctl pack --wait");
    disk.set_ms(0);
    hosts.check_undisturbed(writers, 0);
}

#[test]
#[ignore = "the long run"]
fn long_run_a_backup_on_a_host_that_lags_reads_from_another_node() {
    let Some(mut hosts) = Hosts::new() else { return };
    let disk = SlowDisk::make(hosts.path(APP, "delay")).unwrap();
    let _nodes = [hosts.serve(), hosts.join(0, 1)];
    let join = hosts.type_in(0, "packmaster invite");
    let _slow = start_on(&disk, &mut hosts, 2, &join);
    hosts.wait_healthy(0, 3);
    let writers = hosts.writers(0, "w");
    disk.set_kib_per_s(1);
    hosts.wait_until(2, "the lag of n3", |status| {
        status.problems.iter().any(|problem| problem.code == "node_unready")
    });
    let seq = hosts.wait_until(0, "a status", |_| true).nodes[0].committed_seq;
    let printed = hosts.type_in(2, "packmaster ctl --json backup new.durus");
    let backup: Value = serde_json::from_str(&printed).unwrap();
    assert!(backup["seq"].as_u64() >= Some(seq), "{backup}");
    assert!(backup["node"] != "n3" && backup["stale"] == false, "{backup}");
    disk.set_ms(0);
    hosts.check(writers, 0, "--port=2972");
}
