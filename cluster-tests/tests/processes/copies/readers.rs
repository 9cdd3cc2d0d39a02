//! A backup or a replica keeps its file through packs, and says why if it loses that file.

use std::io::Read;
use std::os::fd::AsFd;
use std::process::Stdio;

use cluster_tests::child::{Limited, Pipe, Running};
use cluster_tests::cluster::{Builder, Cluster};
use packmaster_sim::chaincheck;

use super::backup::commit;
use crate::support::standby::{Standby, put};

/// Commits of 1 MiB each: much more than a backup reads ahead, so that a full pipe stops it in the middle.
const COMMITS: usize = 32;
const READ: &str = "read by a backup or a replica in the last 10 minutes";

/// A backup to a pipe of which only the first bytes were read.
struct StalledBackup {
    process: Running,
    first_bytes: Vec<u8>,
}

impl StalledBackup {
    fn start(cluster: &Cluster) -> StalledBackup {
        let mut backup = cluster.shell("exec packmaster ctl backup -");
        let process = Running::start(backup.stdout(Stdio::piped()).stderr(Stdio::piped()));
        let stdout = process.stdout.as_ref().unwrap().as_fd().try_clone_to_owned().unwrap();
        let mut first_bytes = vec![0; 1000];
        Pipe::new(stdout).read_exact(&mut first_bytes).unwrap();
        StalledBackup { process, first_bytes }
    }

    /// Reads the rest. Returns the number of commits in the backup, or the message of its failure.
    fn finish(mut self) -> Result<usize, String> {
        let output = self.process.output_in_time().unwrap();
        if !output.status.success() {
            return Err(String::from_utf8_lossy_owned(output.stderr));
        }
        Ok(chaincheck::check(&[self.first_bytes, output.stdout].concat()).unwrap().commits())
    }
}

fn pack(cluster: &Cluster) {
    cluster.ctl(&["pack", "--wait"]).done();
}

/// Waits until the only node has exactly one file for each of these reasons, oldest first.
#[track_caller]
fn wait_kept(cluster: &Cluster, reasons: &[&str]) {
    cluster.wait_for(&format!("files that are kept as {reasons:?}"), |cluster| {
        let listing = cluster.ctl(&["generations"]).json();
        let files = listing["nodes"][0]["generations"].as_array()?;
        files
            .iter()
            .filter_map(|file| file["why"].as_str())
            .eq(reasons.iter().copied())
            .then_some(())
    });
}

#[test]
fn a_slow_backup_keeps_its_file_through_three_packs() {
    let cluster = Builder::default().nodes(1).start();
    commit(&cluster, COMMITS, 1 << 20);
    let backup = StalledBackup::start(&cluster);
    for _ in 0..3 {
        commit(&cluster, 1, 10);
        pack(&cluster);
    }
    let later = "a backup or a replica has read an older generation";
    wait_kept(&cluster, &[READ, later, "by number (keep.generations)", "current"]);
    assert_eq!(backup.finish(), Ok(COMMITS));
    cluster.finish();
}

#[test]
fn a_backup_that_loses_its_file_says_why_and_its_advice_works() {
    let cluster = Builder::default().nodes(1).start();
    cluster.ctl(&["config", "set", "keep.bytes", "1MB"]).done();
    commit(&cluster, COMMITS, 1 << 20);
    let backup = StalledBackup::start(&cluster);
    pack(&cluster);
    // A report without the older file may also be from before the node has found that file.
    let first_file = cluster.nodes[0].data.join("g00000001.durus");
    cluster.wait_for("the removal of the first file", |_| (!first_file.exists()).then_some(()));
    let message = backup.finish().unwrap_err();
    for words in ["generation 1 is gone", "exceeded the setting keep.bytes", "incomplete"] {
        assert!(message.contains(words), "{message}");
    }

    cluster.type_line(message.split('`').nth(1).unwrap()).done();
    commit(&cluster, COMMITS, 1 << 20);
    let backup = StalledBackup::start(&cluster);
    pack(&cluster);
    wait_kept(&cluster, &[READ, "current"]);
    assert_eq!(backup.finish(), Ok(COMMITS));
    cluster.finish();
}

#[test]
fn a_replica_that_runs_now_and_then_gets_every_commit_between_three_packs() {
    let (cluster, standby) = (Builder::default().nodes(1).start(), Standby::new(None));
    let node = &cluster.nodes[0];
    let line =
        format!("packmaster replicate -s node:{} -d replica.durus --archive archive", node.peer);
    put(node.durus, 0);
    standby.run(&line).done();
    for n in 1..=3 {
        put(node.durus, n);
        pack(&cluster);
    }
    let later = "a backup or a replica has read an older generation";
    wait_kept(&cluster, &[READ, later, "by number (keep.generations)", "current"]);
    let told = standby.run(&line).done();
    assert!(!told.contains("no longer has"), "{told}");
    assert_eq!(standby.n("replica.durus"), 3);
    let listed = standby.run("packmaster archive list archive").done();
    assert!(!listed.contains("gap: seq"), "{listed}");
    cluster.finish();
}
