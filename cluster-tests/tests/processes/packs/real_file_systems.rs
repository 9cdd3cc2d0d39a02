//! Nodes that are not root, on ext4, XFS and Btrfs. Root fills the disks, so on ext4 a node gets no block back that it
//! frees.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Stdio;

use cluster_tests::child::{Limited, Running};
use cluster_tests::client::Client;
use cluster_tests::cluster::{Builder, Cluster, command_on};
use cluster_tests::disks::{AS_SERVICE_USER, FileSystem, SERVICE_USER};
use cluster_tests::stock_client::StockClient;
use packmaster_core::storage::Disk;
use packmaster_server::disk::posix::PosixDisk;

use crate::packs::full_disks::{
    check_one_full_disk, check_only_reads, check_reads_failovers_and_restarts, fill_all,
    wait_until_refused,
};

const DISK_MIB: u32 = 64;

pub fn on_ext4_and_xfs(test: &str, check: impl Fn(Builder)) {
    on_each(&[FileSystem::Ext4, FileSystem::Xfs], test, check);
}

fn on_all_three(test: &str, check: impl Fn(Builder)) {
    on_each(&[FileSystem::Ext4, FileSystem::Xfs, FileSystem::Btrfs], test, check);
}

fn on_each(file_systems: &[FileSystem], test: &str, check: impl Fn(Builder)) {
    for &file_system in file_systems {
        if file_system.is_available(test) {
            println!("on {file_system:?}");
            check(Builder::default().file_system(file_system).service_user());
        }
    }
}

#[test]
#[ignore = "the long run"]
fn long_run_disks_have_the_size_and_nodes_the_user_that_a_test_asks_for() {
    on_ext4_and_xfs("sizes of disks", |builder| {
        let mut cluster = builder.nodes(2).disks_mib(&[40, 100]).prepare();
        let free_mib = |i: usize| (cluster.nodes[i].small_disk().free_bytes() + (1 << 19)) >> 20;
        assert_eq!([free_mib(0), free_mib(1)], [40, 100]);
        cluster.nodes[1].small_disk().resize(300);
        cluster.nodes[0].small_disk().fill(30 << 20);
        assert_eq!([free_mib(0), free_mib(1)], [30, 300]);
        (0..2).for_each(|node| cluster.launch(node));
        cluster.wait_healthy();
        assert_eq!(fs::metadata(cluster.nodes[0].file()).unwrap().uid(), SERVICE_USER);
        cluster.finish();
    });
}

#[test]
#[ignore = "the long run"]
fn long_run_disks_that_root_has_filled_allow_reads_failovers_and_restarts() {
    on_all_three("disks that root has filled", check_reads_failovers_and_restarts);
}

#[test]
#[ignore = "the long run"]
fn long_run_a_master_whose_disk_root_has_filled_hands_over() {
    on_all_three("one disk that root has filled", check_one_full_disk);
}

#[test]
#[ignore = "the long run"]
fn long_run_written_bytes_count_as_used_at_once() {
    on_all_three("the estimate of free space", |builder| {
        let cluster = builder.nodes(1).small_disks_mib(100).prepare();
        let disk = PosixDisk::new(cluster.nodes[0].small_disk().path()).private();
        let file = disk.create("written").unwrap();
        for mib in 0..60 {
            file.write_at(mib << 20, &vec![7; 1 << 20]).unwrap();
            file.sync().unwrap();
            let free_mib = disk.free_bytes().unwrap() >> 20;
            assert!(free_mib.abs_diff(99 - mib) <= 2, "{free_mib} MiB are free after {mib} MiB");
        }
    });
}

/// Btrfs counts tens of megabytes only after the node has written them.
#[test]
#[ignore = "the long run"]
fn long_run_a_node_stays_up_while_a_job_writes_several_times_its_disk() {
    on_all_three("packs under a fast job", |builder| {
        let cluster = builder.nodes(1).small_disks_mib(160).start();
        let mut client = StockClient::connect(cluster.nodes[0].durus);
        client
            .run("import durus.serialize; durus.serialize.WRITE_COMPRESSED_STATE_PICKLES = False");
        for nth in 0..500 {
            let line =
                format!("c.abort(); root[{}] = Dict(data='x' * (1 << 20)); c.commit()", nth % 20);
            // A commit may be refused while it waits for a pack.
            cluster.wait_for("a commit", |_| {
                let answer = client.run(&line);
                assert!(["done", "WriteConflictError"].contains(&&*answer), "{answer}");
                (answer == "done").then_some(())
            });
        }
        cluster.finish();
    });
}

/// The slave takes commits until it notices that it has no space, and must not take more than its file can hold.
#[test]
#[ignore = "the long run"]
fn long_run_a_slave_whose_disk_root_has_filled_stays_up_beside_many_commits() {
    on_ext4_and_xfs("a slave that root has filled", |builder| {
        let mut cluster = builder.small_disks_mib(DISK_MIB).start();
        let master = cluster.master();
        let full = (master + 1) % 3;
        let mut client = StockClient::connect(cluster.nodes[master].durus);
        cluster.nodes[full].small_disk().fill(0);
        for n in 0..60 {
            client.commit(&format!("import os; root[{n}] = Dict(data=os.urandom(100_000))"));
        }
        cluster.wait_logged(full, "this node takes no more transactions", 1);
        cluster.nodes[full].small_disk().empty();
        cluster.wait_level();
        assert!(cluster.has_ended(full).is_none());
        assert_eq!(cluster.nodes[full].log_text().matches("packmaster, version").count(), 1);
        cluster.finish();
    });
}

fn append(path: &Path, bytes: &[u8]) {
    File::options().append(true).open(path).unwrap().write_all(bytes).unwrap();
}

/// Every start and every election writes, and the Raft log is due for compaction after 512 entries.
#[test]
#[ignore = "the long run"]
fn long_run_a_full_disk_lasts_for_many_starts_and_a_long_raft_log() {
    on_ext4_and_xfs("many starts on a full disk", |builder| {
        let mut cluster = builder.nodes(1).small_disks_mib(DISK_MIB).start();
        StockClient::connect(cluster.nodes[0].durus).commit("root['n'] = 1");
        // The disk is filled again after each start, which takes whatever that start has released.
        for _ in 0..20 {
            cluster.kill(0);
            fill_all(&cluster);
            cluster.launch(0);
            wait_until_refused(&cluster);
        }
        for bytes in 1..=520 {
            cluster.ctl(&["config", "set", "keep.bytes", &format!("{bytes}B")]).done();
        }
        assert!(cluster.terminate(0).success());
        cluster.launch(0);
        wait_until_refused(&cluster);
        check_only_reads(cluster.nodes[0].durus);
        assert!(cluster.ctl(&["config", "show"]).stdout.contains("520"));
        cluster.finish();
    });
}

#[test]
#[ignore = "the long run"]
fn long_run_torn_ends_are_put_aside_on_a_full_disk() {
    const TORN: &[u8] = b"\0\0\0\0\0\0\0\x50piece";
    on_ext4_and_xfs("torn ends on a full disk", |builder| {
        let mut cluster = builder.nodes(1).small_disks_mib(DISK_MIB).start();
        StockClient::connect(cluster.nodes[0].durus).commit("root['n'] = 1");
        cluster.kill(0);
        let data = cluster.nodes[0].data.clone();
        append(&data.join("current.durus"), TORN);
        append(&data.join("raft-a.log"), TORN);
        fill_all(&cluster);
        cluster.launch(0);
        wait_until_refused(&cluster);
        check_only_reads(cluster.nodes[0].durus);
        let orphans = Vec::from_iter(fs::read_dir(data.join("orphans")).unwrap().flatten());
        let [orphan] = &orphans[..] else { panic!("{orphans:?}") };
        assert!(orphan.file_name().to_string_lossy().contains("-torn-"), "{orphan:?}");
        assert_eq!(fs::read(orphan.path()).unwrap(), TORN);
        cluster.finish();
    });
}

#[test]
#[ignore = "the long run"]
fn long_run_a_former_master_cuts_its_file_back_on_a_full_disk() {
    on_ext4_and_xfs("an orphan on a full disk", |builder| {
        let mut cluster = builder.small_disks_mib(DISK_MIB).start();
        let former = cluster.master();
        let slaves = [(former + 1) % 3, (former + 2) % 3];
        let mut client = StockClient::connect(cluster.nodes[former].durus);
        client.commit("root['n'] = 1");
        cluster.wait_level();
        let file = cluster.nodes[former].file();
        let committed_bytes = file.metadata().unwrap().len();
        slaves.into_iter().for_each(|node| cluster.stop(node));
        client.run("import threading; threading.excepthook = lambda _: None");
        client.run("root['n'] = 5; threading.Thread(target=c.commit).start()");
        cluster.wait_for("the master to append", |_| {
            (file.metadata().unwrap().len() > committed_bytes).then_some(())
        });
        (0..3).for_each(|node| cluster.kill(node));
        fill_all(&cluster);
        slaves.into_iter().for_each(|node| cluster.launch(node));
        wait_until_refused(&cluster);
        cluster.launch(former);
        cluster.wait_logged(former, "cut back to the common point", 1);
        cluster.wait_for("the former master to be in sync", |cluster| {
            cluster.try_status_of(former).ok().filter(|status| status.is_level())
        });
        check_only_reads(cluster.nodes[former].durus);
        assert_eq!(fs::read_dir(cluster.nodes[former].data.join("orphans")).unwrap().count(), 1);
        cluster.finish();
    });
}

/// The free space of a node's disk, plus the lengths of its data files.
fn space_bytes(cluster: &Cluster, node: usize) -> u64 {
    let node = &cluster.nodes[node];
    let entries = fs::read_dir(&node.data).unwrap().flatten();
    let data_files = entries.filter(|entry| entry.path().extension() == Some("durus".as_ref()));
    let lengths = data_files.map(|entry| entry.metadata().map_or(0, |file| file.len()));
    lengths.sum::<u64>() + node.small_disk().free_bytes()
}

#[test]
#[ignore = "the long run"]
fn long_run_data_files_take_as_much_space_as_they_are_long() {
    on_ext4_and_xfs("the space of data files", |builder| {
        let mut cluster = builder.small_disks_mib(400).start();
        cluster.ctl(&["config", "set", "keep.generations", "3"]).done();
        let at_first = [0, 1, 2].map(|node| space_bytes(&cluster, node));
        let check = |cluster: &Cluster, when: &str| {
            cluster.wait_level();
            for (node, at_first) in at_first.into_iter().enumerate() {
                let now = space_bytes(cluster, node);
                assert!(now.abs_diff(at_first) < 1 << 20, "{when}: {at_first} and then {now}");
            }
        };
        let master = cluster.master();
        let mut client = StockClient::connect(cluster.nodes[master].durus);
        let mut store_and_pack = |cluster: &Cluster| {
            for n in 0..20 {
                client.commit(&format!("import os; root[{n}] = Dict(data=os.urandom(1 << 20))"));
            }
            if cluster.running().len() == 3 {
                check(cluster, "after commits");
            }
            cluster.ctl(&["pack", "--wait"]).done();
        };
        store_and_pack(&cluster);
        check(&cluster, "after a pack");
        let late = (master + 1) % 3;
        cluster.kill(late);
        cluster.wait_missed(late);
        store_and_pack(&cluster);
        cluster.launch(late);
        cluster.wait_healthy_at(late);
        check(&cluster, "after a missed pack");
        cluster.finish();
    });
}

#[test]
#[ignore = "the long run"]
fn long_run_serve_and_join_start_again_on_a_full_disk() {
    on_ext4_and_xfs("serve on a full disk", |builder| {
        // The cluster only provides a disk, the program and ports.
        let cluster = builder.nodes(2).small_disks_mib(DISK_MIB).prepare();
        let (node, other) = (&cluster.nodes[0], &cluster.nodes[1]);
        let command = |line: &str| {
            let user = AS_SERVICE_USER.map(String::from);
            let mut command = command_on(&user, &cluster.dir().join("packmaster"));
            command.args(line.split(' ')).current_dir(node.small_disk().path());
            command.env("HOME", cluster.dir()).stdin(Stdio::null());
            command
        };
        let start = |line: &str, address| {
            let log = File::options().create(true).append(true).open(&node.log).unwrap();
            let mut running = Running::start(command(line).stdout(Stdio::null()).stderr(log));
            cluster.wait_for(line, |_| {
                assert!(running.try_wait().unwrap().is_none(), "{line}\n{}", node.log_text());
                Client::connect(address).ok()
            });
            running
        };
        let serve = |port: u16| {
            let (peer, http) = (node.peer, node.http);
            format!("serve --file shop.durus --port {port} --peer {peer} --http {http}")
        };
        let socket = node.small_disk().path().join("shop.packmaster/ctl.sock");
        let running = start(&serve(node.durus.port()), node.durus);
        StockClient::connect(node.durus).commit("root['n'] = 1");
        drop(running);
        for (line, address) in [
            (serve(node.durus.port()), node.durus),
            ("join --data shop.packmaster".to_owned(), node.durus),
            // This changes the configuration.
            (serve(other.durus.port()), other.durus),
        ] {
            fill_all(&cluster);
            let _running = start(&line, address);
            check_only_reads(address);
            let status = command("ctl status --node").arg(&socket).output_in_time().unwrap();
            assert!(String::from_utf8_lossy(&status.stdout).contains("refuses"), "{status:?}");
        }

        node.small_disk().empty();
        let _node = start(&serve(node.durus.port()), node.durus);
        let invite = command("invite --proxy --advertise 127.0.0.1").output_in_time().unwrap();
        let invitation = String::from_utf8_lossy(&invite.stdout);
        let token = invitation.split_whitespace().find(|word| word.starts_with("pm1_"));
        let token = token.unwrap_or_else(|| panic!("{invite:?}"));
        let port = other.durus.port();
        drop(start(&format!("join {token} --data proxy --port {port}"), other.durus));
        fill_all(&cluster);
        let _proxy = start("join --data proxy", other.durus);
        assert_eq!(StockClient::connect(other.durus).run("result = root['n']"), "1");
    });
}
