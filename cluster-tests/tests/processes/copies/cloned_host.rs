//! A clone of a single node's host, which starts later and has the same host name, data directory and node name.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use cluster_tests::client::{Client, record};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::fixture::print;
use cluster_tests::mock_s3::{Site, URL};
use cluster_tests::stock;

use crate::copies::own_archive::wait_archive;
use crate::operation::problems::wait_for_problem;

/// Mounts the first argument at the second, and runs the others.
const MOUNT_AND_RUN: &str = r#"mount --bind "$1" "$2" && shift 2 && exec "$@""#;

/// Starts the clone in a mount namespace in which its data directory has the path of the original's.
fn launch_clone(clone: &mut Cluster, original: &Site) {
    let node = original.s3.command("n1");
    let mut command = Command::new("unshare");
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
    command.envs(node.get_envs().filter_map(|(name, value)| Some((name, value?))));
    command.args(["--mount", "sh", "-c", MOUNT_AND_RUN, "sh"]);
    command.args([&clone.nodes[0].data, &original.cluster.nodes[0].data]).arg(node.get_program());
    clone.launch_by(0, command);
}

/// Starts a copy of the running node, as from a snapshot of its machine.
fn start_clone(original: &mut Site) -> Cluster {
    let same_path = format!("data={}", original.cluster.nodes[0].data.display());
    let mut clone = Builder::default().nodes(1).set(&same_path).prepare();
    original.cluster.stop(0);
    let directories = [&original.cluster, &clone].map(|cluster| &cluster.nodes[0].data);
    stock::run(Command::new("cp").arg("-a").args(directories)).unwrap();
    original.cluster.cont(0);
    launch_clone(&mut clone, original);
    clone.wait_healthy();
    clone
}

/// Commits without waiting for the answer, since a clone that has lost the archive need not take commits.
fn try_commit(clone: &Cluster) {
    let address = clone.nodes[0].durus;
    let records = [(1, record(1, b"of the clone", &[]))];
    std::thread::spawn(move || Client::connect(address)?.commit(&records));
}

fn the_original_takes_the_archive_back(is_s3: bool) {
    if stock::run(Command::new("unshare").args(["--mount", "true"])).is_err() {
        return print("SKIPPED: a clone of the host: mount namespaces need root");
    }
    let mut original = Site::prepare(Builder::default().nodes(1), 0);
    let directory = original.cluster.dir().join("archive");
    let url = if is_s3 { URL } else { directory.to_str().unwrap() };
    let timelines = |site: &Site| {
        let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
        let mut folders = site.s3.bucket().folders();
        folders.extend(entries.map(|entry| entry.file_name().into_string().unwrap()));
        let numbers =
            folders.iter().filter_map(|name| name.split_once("v2-t")?.1[..4].parse().ok());
        Vec::from_iter(BTreeSet::<u32>::from_iter(numbers))
    };
    original.launch(0);
    original.cluster.wait_healthy();
    original.begin_archive(url);

    let mut clone = start_clone(&mut original);
    let seq = clone.committed_seq() + 1;
    try_commit(&clone);
    // The original looks at a directory even while it is idle, so it may be faster than this commit.
    wait_archive(&clone, "the clone to write to the archive", |archive| {
        archive["seq"].as_u64() >= Some(seq) || timelines(&original).len() > 1
    });

    original.commit(2);
    wait_for_problem(&original.cluster, "archive_taken_back");
    original.wait_archived(original.commit(3));
    assert_eq!(timelines(&original), [1, 2]);
    original.check_restore(url);

    try_commit(&clone);
    wait_for_problem(&clone, "archive_failing");
    original.wait_archived(original.commit(4));
    // Nor does a new process of the clone take the archive.
    clone.terminate(0);
    launch_clone(&mut clone, &original);
    wait_for_problem(&clone, "archive_failing");
    original.wait_archived(original.commit(5));
    assert_eq!(timelines(&original), [1, 2]);
    original.check_restore(url);
    clone.finish();
    original.cluster.finish();
}

#[test]
fn the_original_takes_its_archive_in_s3_back_from_a_clone() {
    the_original_takes_the_archive_back(true);
}

#[test]
fn the_original_takes_its_archive_in_a_directory_back_from_a_clone() {
    the_original_takes_the_archive_back(false);
}
