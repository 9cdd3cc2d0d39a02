//! A backup leaves a node the room for a pack, and the status shows a refusal.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use cluster_tests::binary::{PREVIOUS, packmaster, release};
use cluster_tests::cluster::{Builder, Cluster, Ctl};
use cluster_tests::disks::SmallDisk;
use cluster_tests::fixture::print;

use crate::copies::backup::{assert_refused, commit, directory, names, type_in};
use crate::faults::real_faults::small_disks;
use crate::operation::problems::{wait_for_end, wait_for_problem};

const MIB: u64 = 1 << 20;
const BACKUP: &str = "packmaster ctl backup . --keep 1";
const PROBLEM: &str = "backup_refused";
const ROOM_OF_N1: &str = "must stay free for a pack on n1";

/// A single node with 1 MiB of live data in a file of 12 MiB, and a directory on its disk. A pack needs about 17 MiB.
fn node_with_garbage() -> (Cluster, PathBuf) {
    let cluster = Builder::default().nodes(1).small_disks_mib(128).start();
    cluster.ctl(&["config", "set", "pack.on_low_space", "off"]).done();
    commit(&cluster, 12, 1 << 20);
    cluster.wait_level();
    let dir = cluster.nodes[0].data.with_file_name("backups");
    fs::create_dir(&dir).unwrap();
    (cluster, dir)
}

/// Lets another program take all but `free_mib` of the node's disk.
fn leave_free(cluster: &Cluster, free_mib: u64) {
    let disk = cluster.nodes[0].small_disk();
    // This only creates the ballast, so that there is one to remove.
    disk.fill(u64::MAX);
    disk.empty();
    disk.fill(free_mib * MIB);
}

#[test]
fn a_backup_leaves_the_room_for_a_pack_and_its_refusal_shows_until_one_succeeds() {
    if !small_disks("a backup on the node's disk") {
        return;
    }
    let (mut cluster, dir) = node_with_garbage();
    type_in(&cluster, &dir, BACKUP).done();
    let older = names(&dir);
    leave_free(&cluster, 25);
    let seq = cluster.committed_seq();
    for line in [
        BACKUP,
        "packmaster ctl backup named.durus",
        "packmaster ctl backup - >../redirected.durus",
        &format!("packmaster ctl backup . --at-seq {seq}"),
        "TMPDIR=. packmaster ctl at --listen 127.0.0.1:0",
    ] {
        assert_refused(&type_in(&cluster, &dir, line), 1, ROOM_OF_N1);
        assert_eq!(names(&dir), older, "{line}");
    }
    let text = wait_for_problem(&cluster, PROBLEM)["text"].to_string();
    assert!(text.contains("needs 12.0 MiB") && text.contains(ROOM_OF_N1), "{text}");
    assert_eq!(cluster.ctl(&["status", "--check"]).code, Some(1));

    let stored = cluster.nodes[0].data.join("refused-backup");
    cluster.wait_for("the stored refusal", |_| stored.exists().then_some(()));
    cluster.terminate(0);
    cluster.launch(0);
    wait_for_problem(&cluster, PROBLEM);
    cluster.wait_healthy();

    // The new process takes the unreachable objects for live until it has marked its file.
    cluster.wait_for("the mark", |cluster| {
        let status = cluster.ctl(&["status"]).json();
        status["nodes"][0]["disk"]["garbage_bytes"].as_u64().filter(|bytes| *bytes > 10 * MIB)
    });
    leave_free(&cluster, 32);
    type_in(&cluster, &dir, BACKUP).done();
    wait_for_end(&cluster, PROBLEM);
    cluster.finish();
}

#[test]
fn older_files_count_as_room_but_a_backup_does_not_push_them_out() {
    if !small_disks("a backup beside older files") {
        return;
    }
    let (cluster, dir) = node_with_garbage();
    commit(&cluster, 2, 12 << 20);
    cluster.ctl(&["pack", "--wait"]).done();
    let older_files = || {
        let listing = cluster.ctl(&["generations"]).json();
        listing["nodes"][0]["generations"].as_array().unwrap().len() - 1
    };
    cluster.wait_for("the older file", |_| (older_files() == 1).then_some(()));
    // The backup has 12 MiB, a pack needs 31 MiB, and commits need 21 MiB.
    leave_free(&cluster, 32);
    assert_refused(&type_in(&cluster, &dir, BACKUP), 1, ROOM_OF_N1);
    assert_eq!(older_files(), 1);
    leave_free(&cluster, 36);
    type_in(&cluster, &dir, BACKUP).done();
    cluster.finish();
}

/// As in the sandbox of the packages' timer, where the data directory is covered and the user has no capabilities.
fn back_up_without_seeing_the_node(cluster: &Cluster, dir: &Path) -> Ctl {
    let line = format!(
        "unshare -m sh -c 'mount -t tmpfs -o mode=0 hidden {} && setpriv --bounding-set=-all {BACKUP}'",
        cluster.nodes[0].data.display()
    );
    type_in(cluster, dir, &line)
}

#[test]
fn a_disk_is_told_from_that_of_the_node_also_if_the_data_directory_is_hidden() {
    if !small_disks("a backup in a sandbox") {
        return;
    }
    let (cluster, dir) = node_with_garbage();
    leave_free(&cluster, 25);
    assert_refused(&back_up_without_seeing_the_node(&cluster, &dir), 1, ROOM_OF_N1);
    let other = cluster.dir().join("other");
    let disk = SmallDisk::mount(&other, 14).unwrap();
    back_up_without_seeing_the_node(&cluster, &other).done();

    let older = names(&other);
    let refused = type_in(&cluster, &other, BACKUP);
    assert_refused(&refused, 1, "the copy needs 12.0 MiB, but");
    assert!(!refused.stderr.contains("for a pack"), "{refused:?}");
    assert_eq!(names(&other), older);
    wait_for_problem(&cluster, PROBLEM);
    drop(disk);
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_a_refusal_reaches_the_status_through_a_node_of_the_previous_release() {
    let Some(old) = release(PREVIOUS).filter(|_| small_disks("a refusal and an old node")) else {
        return print("SKIPPED: a refusal and an old node: this checkout lacks the release");
    };
    let mut cluster = Builder::default().binary(&old).start();
    commit(&cluster, 2, 1 << 20);
    for node in [1, 2] {
        cluster.terminate(node);
        cluster.launch_by(node, Command::new(packmaster()));
        cluster.wait_healthy();
    }
    let small = cluster.dir().join("small");
    let disk = SmallDisk::mount(&small, 1).unwrap();
    let wait_for_refusal = |is_shown: bool| {
        for node in [1, 2] {
            cluster.wait_for("the status of a new node", |cluster| {
                let status = cluster.ctl_on(node, &["status"]).stdout;
                (status.contains(PROBLEM) == is_shown).then_some(())
            });
        }
    };
    assert_refused(&cluster.ctl_on(0, &["backup", small.to_str().unwrap()]), 1, "the copy needs");
    wait_for_refusal(true);
    assert!(cluster.ctl_on(0, &["status"]).json()["backups"]["last_backup"].is_null());
    cluster.ctl_on(0, &["backup", directory(&cluster, "large").to_str().unwrap()]).done();
    wait_for_refusal(false);
    drop(disk);
    cluster.finish();
}
