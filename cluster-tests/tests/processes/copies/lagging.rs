//! Archives, backups and replicas while the disk of a slave is slower than the clients.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use cluster_tests::binary::packmaster;
use cluster_tests::client::{Busy, Client};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::disks::SlowDisk;
use serde_json::Value;

use crate::copies::own_archive::{archived, set, wait_archive};
use crate::support::standby::{Standby, put};

const SLOW: usize = 2;
const DISK_KIB_PER_S: u64 = 256;
const COMMIT_BYTES: usize = 64 << 10;
/// The slow disk needs 10 s for these commits.
const BURST_COMMITS: usize = 40;
/// Later commits come at up to twice the rate of the disk.
const COMMIT_PAUSE: Duration = Duration::from_millis(125);

/// Makes the disk slow, and its node lag until the result is finished.
fn outrun(disk: &SlowDisk, master: SocketAddr) -> Busy {
    let mut client = Client::connect(master).unwrap();
    client.sync().unwrap();
    let oid = client.new_oids(1).unwrap()[0];
    let mut commit = move || client.store(oid, &vec![7; COMMIT_BYTES]);
    disk.set_kib_per_s(DISK_KIB_PER_S);
    (0..BURST_COMMITS).for_each(|_| commit());
    Busy::start([move || {
        commit();
        sleep(COMMIT_PAUSE);
    }])
}

fn finish(cluster: Cluster, writer: Busy) {
    writer.finish();
    cluster.nodes[SLOW].slow_disk().set_ms(0);
    cluster.wait_level();
    cluster.finish();
}

/// Starts a cluster whose slow node has the socket `ctl.sock` in the directory of `standby`. The path of its data
/// directory is too long for a socket.
fn start(builder: Builder, standby: &Standby) -> Cluster {
    let mut cluster = builder.slow_disks().prefer(0).prepare();
    (0..SLOW).for_each(|node| cluster.launch(node));
    cluster.set(&format!("ctl.socket={}", standby.path("ctl.sock").display()));
    cluster.launch(SLOW);
    cluster.wait_healthy();
    cluster
}

fn backup_command(standby: &Standby) -> String {
    format!("packmaster ctl --node {} --json backup new.durus", standby.path("ctl.sock").display())
}

/// The JSON in the output of a command, which may follow its messages.
fn json_in(output: &str) -> Value {
    let mut values =
        serde_json::Deserializer::from_str(&output[output.find('{').unwrap()..]).into_iter();
    values.next().unwrap().unwrap()
}

#[test]
fn the_archive_a_follower_and_a_backup_leave_a_slave_that_lags() {
    let standby = Standby::new(None);
    let cluster = start(Builder::default(), &standby);
    set(&cluster, "archive.every", "1s");
    set(&cluster, "archive.url", standby.path("archive").to_str().unwrap());
    archived(&cluster, 1);
    wait_archive(&cluster, "n3 as the archiver", |archive| archive["node"] == "n3");
    let slow = &cluster.nodes[SLOW];
    let _follower = standby.follow(&format!("--node {}", slow.peer), &[]);
    standby.wait_same(&slow.file());

    let writer = outrun(slow.slow_disk(), cluster.nodes[0].durus);
    let seq = cluster.committed_seq();
    wait_archive(&cluster, "the burst in the archive, by n2", |archive| {
        archive["node"] == "n2" && archive["seq"].as_u64() >= Some(seq)
    });
    let history = cluster.ctl(&["history"]).done().stdout;
    assert!(history.contains("since n3 is behind: its disk is slow"), "{history}");
    standby.wait_for("another source", || standby.log().contains("n3 provides no current copy"));

    let seq = cluster.committed_seq();
    let line = backup_command(&standby);
    let backup = json_in(&standby.run(&line).done());
    assert!(backup["node"] != "n3" && backup["seq"].as_u64() >= Some(seq), "{backup}");
    finish(cluster, writer);
}

/// Without a certificate, `ctl` can ask only the node on its host.
#[test]
#[ignore = "the long run"]
fn long_run_a_backup_waits_for_the_only_node_that_it_can_ask() {
    let standby = Standby::new(None);
    let cluster = start(Builder::default().tls(), &standby);
    let slow = &cluster.nodes[SLOW];
    put(cluster.nodes[0].durus, 1);
    let writer = outrun(slow.slow_disk(), cluster.nodes[0].durus);
    let seq = cluster.committed_seq();
    let line = backup_command(&standby);
    let output = standby.run(&line).done();
    assert!(output.contains("waiting for a node to catch up"), "{output}");
    assert!(output.contains("because its disk is slow; about "), "{output}");
    let backup = json_in(&output);
    assert!(backup["node"] == "n3" && backup["seq"].as_u64() >= Some(seq), "{backup}");
    assert_eq!(backup["stale"], false);
    finish(cluster, writer);
}

#[test]
#[ignore = "the long run"]
fn long_run_the_only_node_with_the_directory_archives_while_it_lags() {
    let mut cluster = Builder::default().slow_disks().prefer(0).prepare();
    let standby = Standby::new(None);
    fs::create_dir(standby.path("share")).unwrap();
    // Each node finds the share through its own working directory, like a mount of its own host.
    let mounts = [0, 1, 2].map(|node| {
        let host = standby.path(&format!("host{node}"));
        fs::create_dir(&host).unwrap();
        symlink(standby.path("share"), host.join("share")).unwrap();
        let mut command = Command::new(packmaster());
        command.current_dir(&host);
        cluster.launch_by(node, command);
        host.join("share")
    });
    cluster.wait_healthy();
    set(&cluster, "archive.every", "1s");
    set(&cluster, "archive.url", "/proc/self/cwd/share/archive");
    archived(&cluster, 1);
    wait_archive(&cluster, "n3 as the archiver", |archive| archive["node"] == "n3");
    mounts[..SLOW].iter().for_each(|mount| fs::remove_file(mount).unwrap());
    cluster.wait_for("two nodes without the directory", |cluster| {
        let status: Value = serde_json::from_str(&cluster.ctl(&["status"]).stdout).ok()?;
        (0..SLOW).all(|node| status["nodes"][node]["can_use_archive"] == false).then_some(())
    });
    let changes =
        || cluster.ctl(&["history"]).done().stdout.matches("writes to the archive").count();
    let changes_before = changes();

    let writer = outrun(cluster.nodes[SLOW].slow_disk(), cluster.nodes[0].durus);
    // The slow disk needs 20 s to get there.
    cluster.wait_for_commits(BURST_COMMITS as u64);
    let seq = cluster.committed_seq();
    let archive = wait_archive(&cluster, "the commits in the archive", |archive| {
        archive["seq"].as_u64() >= Some(seq)
    });
    assert!(archive["node"] == "n3" && archive["error"].is_null(), "{archive}");
    assert_eq!(changes(), changes_before);
    standby.run("packmaster archive verify share/archive").done();
    finish(cluster, writer);
}
