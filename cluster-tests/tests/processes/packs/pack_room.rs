//! The room for a pack on unequal and shared disks, on ext4 and XFS, under a user that is not root.

use std::assert_matches;
use std::fs;

use cluster_tests::client::{Client, Committed, record};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::stock_client::StockClient;
use cluster_tests::wait::LONG_LIMIT;
use packmaster_core::admin::model::Status;

use crate::copies::own_archive::set;
use crate::packs::low_space::{
    packs_started, store, wait_generation, wait_no_problem, wait_problem,
};
use crate::packs::real_file_systems::on_ext4_and_xfs;

const MIB: u64 = 1 << 20;
/// The guide's size of a disk for 8 MiB of live data.
const DISK_MIB: u32 = 64;
const REPLACE_OBJECT: &str =
    "c.abort(); import os; root[0] = Dict(data=os.urandom(1 << 20)); c.commit()";

fn generation_of(cluster: &Cluster, node: usize) -> u64 {
    cluster.try_status_of(node).map_or(0, |status| status.nodes[node].generation)
}

/// Writes garbage through `node` until that has this generation. A commit may be refused while it waits for the pack.
fn write_until_generation(cluster: &Cluster, node: usize, generation: u64) {
    let mut client = StockClient::connect(cluster.nodes[node].durus);
    cluster.wait_for_within("the pack", LONG_LIMIT, |cluster| {
        for _ in 0..4 {
            let answer = client.run(REPLACE_OBJECT);
            assert!(["done", "WriteConflictError"].contains(&&*answer), "{answer}");
        }
        (generation_of(cluster, node) >= generation).then_some(())
    });
}

fn write_garbage(cluster: &Cluster, node: usize, mib: usize) {
    let mut client = StockClient::connect(cluster.nodes[node].durus);
    (0..mib).for_each(|_| store(&mut client, 0));
}

fn wait_in_sync(cluster: &Cluster, node: usize, generation: u64) {
    cluster.wait_for("the node to be in sync", |cluster| {
        let status = cluster.try_status().ok()?;
        (status.nodes[node].in_step && status.nodes[node].generation >= generation).then_some(())
    });
}

/// The nice values of the threads that run jobs.
fn job_priorities(cluster: &Cluster, node: usize) -> Vec<i64> {
    let threads = fs::read_dir(format!("/proc/{}/task", cluster.pids()[node])).unwrap();
    let stats = threads.filter_map(|it| fs::read_to_string(it.ok()?.path().join("stat")).ok());
    let nice = |stat: String| stat.rsplit_once(") ")?.1.split(' ').nth(16)?.parse().ok();
    stats.filter(|stat| stat.contains("(job-")).filter_map(nice).collect()
}

#[test]
#[ignore = "the long run"]
fn long_run_a_short_slave_stops_no_pack_and_gives_up_its_outdated_file() {
    on_ext4_and_xfs("a short slave", |builder| {
        let cluster = builder.small_disks_mib(DISK_MIB).start();
        let master = cluster.master();
        let short = (master + 1) % 3;
        set(&cluster, "pack.on_low_space", "off");
        // More than root's share of an ext4, so that the node gets some of it back.
        write_garbage(&cluster, master, 32);
        cluster.wait_level();
        cluster.nodes[short].small_disk().fill(0);
        set(&cluster, "pack.on_low_space", "on");
        write_until_generation(&cluster, master, 2);
        wait_in_sync(&cluster, short, 2);
        cluster.wait_logged(short, "the outdated file is in the way", 1);
        cluster.nodes[short].small_disk().empty();
        cluster.wait_level();
        cluster.finish();
    });
}

#[test]
#[ignore = "the long run"]
fn long_run_a_master_without_room_hands_over_for_the_advised_pack() {
    on_ext4_and_xfs("a master without room", |builder| {
        let cluster = builder.small_disks_mib(3 * DISK_MIB).start();
        let master = cluster.master();
        set(&cluster, "pack.on_low_space", "off");
        let mut client = StockClient::connect(cluster.nodes[master].durus);
        (0..40).for_each(|nth| store(&mut client, nth % 20));
        cluster.wait_level();
        // Enough for commits, so that nothing else makes the master hand over.
        for (node, process) in cluster.nodes.iter().enumerate() {
            process.small_disk().fill(if node == master { 20 } else { 40 } * MIB);
        }
        // Advice from the time while the disks were being filled is outdated.
        cluster.wait_for("all nodes to report their filled disks", |cluster| {
            let status: Status = serde_json::from_str(&cluster.ctl(&["status"]).stdout).ok()?;
            let is_short = status.problems.iter().any(|it| it.code == "no_space_for_pack");
            let are_filled = status.nodes.iter().all(|node| node.disk.free_bytes <= 41 * MIB);
            (are_filled && is_short).then_some(())
        });
        cluster.type_line(&wait_problem(&cluster, "pack_needed").advice).done();
        assert_ne!(cluster.master(), master);
        wait_in_sync(&cluster, master, 2);
        cluster.finish();
    });
}

#[test]
#[ignore = "the long run"]
fn long_run_a_returning_node_fetches_no_garbage_and_gets_the_advised_pack() {
    on_ext4_and_xfs("a returning node", |builder| {
        let mut cluster = builder.disks_mib(&[200, 200, 40]).start();
        set(&cluster, "pack.on_low_space", "off");
        assert!(cluster.terminate(2).success());
        cluster.wait_missed(2);
        write_garbage(&cluster, 0, 44);
        cluster.launch(2);
        let problem = wait_problem(&cluster, "pack_needed");
        assert!(problem.text.starts_with("n3 cannot catch up"), "{problem:?}");
        assert!(cluster.nodes[2].small_disk().free_bytes() > 24 * MIB);
        cluster.type_line(&problem.advice).done();
        wait_in_sync(&cluster, 2, 2);
        wait_no_problem(&cluster);
        cluster.finish();
    });
}

#[test]
#[ignore = "the long run"]
fn long_run_a_file_whose_orphans_do_not_fit_stays_until_the_advice_moves_it() {
    on_ext4_and_xfs("large orphans", |builder| {
        let mut cluster = builder.small_disks_mib(2 * DISK_MIB).start();
        let master = cluster.master();
        let others = [(master + 1) % 3, (master + 2) % 3];
        set(&cluster, "durability", "local");
        write_garbage(&cluster, master, 8);
        cluster.wait_level();
        let mut client = Client::connect(cluster.nodes[master].durus).unwrap();
        client.sync().unwrap();
        others.iter().for_each(|node| cluster.kill(*node));
        let orphan = client.commit(&[(0, record(0, &vec![7; 8 << 20], &[]))]);
        assert_matches!(orphan, Ok(Committed::Yes));
        cluster.kill(master);
        others.iter().for_each(|node| cluster.launch(*node));
        cluster
            .wait_for("the pack", |it| (it.ctl(&["pack", "--wait"]).code == Some(0)).then_some(()));
        cluster.nodes[master].small_disk().fill(2 * MIB);
        cluster.launch(master);
        let advice = cluster.advice(others[0], "then fetches the packed file");
        let kept = cluster.dir().join("kept");
        fs::create_dir(&kept).unwrap();
        let (move_away, start) = advice.rsplit_once("; ").unwrap();
        assert!(start.starts_with("packmaster node --config"), "{advice}");
        cluster.type_line(&move_away.replace("/var/tmp", kept.to_str().unwrap())).done();
        cluster.wait_ended(master);
        // The harness starts the node as its user.
        cluster.launch(master);
        wait_in_sync(&cluster, master, 2);
        let moved = fs::read_dir(kept).unwrap().next().unwrap().unwrap();
        assert!(moved.metadata().unwrap().len() > 16 * MIB);
        cluster.finish();
    });
}

#[test]
#[ignore = "the long run"]
fn long_run_a_pack_that_holds_commits_has_normal_priority_until_the_disk_is_enlarged() {
    on_ext4_and_xfs("an enlarged disk", check_commits_wait_for_slow_pack);
}

fn check_commits_wait_for_slow_pack(builder: Builder) {
    let cluster = builder.nodes(1).small_disks_mib(DISK_MIB).start();
    write_garbage(&cluster, 0, 2);
    set(&cluster, "pack.rate", "1KiB");
    cluster.ctl(&["pack"]).done();
    let wait_for_priority = |is_low: bool| {
        cluster.wait_for("the priority of the mark", |cluster| {
            let priorities = job_priorities(cluster, 0);
            let own = rustix::process::getpriority_process(None).unwrap();
            let has_low = priorities.iter().any(|nice| *nice > i64::from(own));
            (!priorities.is_empty() && has_low == is_low).then_some(())
        })
    };
    wait_for_priority(true);
    let mut client = StockClient::connect(cluster.nodes[0].durus);
    let stored = (0..DISK_MIB).take_while(|_| client.run(REPLACE_OBJECT) == "done").count();
    assert!((16..32).contains(&stored), "{stored} commits, each in two files");
    wait_for_priority(false);
    let problem = wait_problem(&cluster, "large_commit_refused");
    assert!(problem.text.contains("that a pack needs"), "{problem:?}");

    cluster.nodes[0].small_disk().resize(3 * DISK_MIB);
    store(&mut client, 0);
    wait_for_priority(true);
    set(&cluster, "pack.rate", "default");
    wait_generation(&cluster, 2);
    assert_eq!(packs_started(&cluster), 1);
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_history_stays_while_it_fits_and_the_status_says_when_it_has_gone() {
    on_ext4_and_xfs("history", |builder| {
        let cluster = builder.nodes(1).small_disks_mib(2 * DISK_MIB).start();
        set(&cluster, "pack.on_low_space", "off");
        set(&cluster, "keep.age", "7days");
        let mut client = StockClient::connect(cluster.nodes[0].durus);
        (0..40).for_each(|nth| store(&mut client, nth % 20));
        let before_pack = (cluster.committed_seq() - 1).to_string();
        cluster.ctl(&["pack", "--wait"]).done();
        // Less than the next pack needs.
        cluster.nodes[0].small_disk().fill(28 * MIB);
        cluster.wait_for("the node to notice", |cluster| {
            cluster.metric(0, "packmaster_disk_free_bytes").filter(|bytes| *bytes < 30 * MIB)
        });
        store(&mut client, 0);
        cluster.ctl(&["restore", "--at-seq", &before_pack, "--dry-run"]).done();

        cluster.nodes[0].small_disk().fill(18 * MIB);
        let problem = wait_problem(&cluster, "history_shortened");
        let oldest = problem.text.split("seq ").nth(1).unwrap().split(',').next().unwrap();
        cluster.ctl(&["restore", "--at-seq", oldest, "--dry-run"]).done();
        assert_ne!(cluster.ctl(&["restore", "--at-seq", &before_pack, "--dry-run"]).code, Some(0));
        cluster.finish();
    });
}
