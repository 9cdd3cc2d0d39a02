//! Files that are removed, renamed, replaced or truncated under running nodes, while stock clients work.
//!
//! No client may lose its connection. The files must be restored before anything more is acknowledged. Nodes that are
//! killed afterwards must start with all data, even if all nodes were hit and their open files were the only copies.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cluster_tests::client::Client;
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::fixture::{Fixture, Place, print};
use cluster_tests::wait;

use crate::packs::pack::wait_linked;

/// What the test does to the directory of a running node.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Do {
    RemoveData,
    RenameData,
    ReplaceData,
    RemoveLink,
    LeadLinkElsewhere,
    RemoveRaftLog,
    RemovePromise,
    RemoveIdentity,
    RemoveSynced,
    /// All files but the lock.
    RemoveEverything,
    /// All files and the directory.
    RemoveDirectory,
}
use Do::*;

fn target(data: &Path) -> PathBuf {
    data.join(fs::read_link(data.join("current.durus")).expect("read the link"))
}

impl Do {
    /// Applies it, and returns the files that the node must restore.
    fn perform(self, data: &Path) -> Vec<PathBuf> {
        let remove = |names: &[&str]| -> Vec<PathBuf> {
            let paths: Vec<PathBuf> = names.iter().map(|name| data.join(name)).collect();
            paths.iter().for_each(|path| fs::remove_file(path).unwrap());
            paths
        };
        let file = target(data);
        match self {
            RemoveData => fs::remove_file(&file).unwrap(),
            RenameData => fs::rename(&file, data.join("moved away")).unwrap(),
            ReplaceData => {
                fs::write(data.join("other"), b"not a database").unwrap();
                fs::rename(data.join("other"), &file).unwrap();
            }
            RemoveLink => return remove(&["current.durus"]),
            LeadLinkElsewhere => {
                std::os::unix::fs::symlink("nowhere", data.join("other")).unwrap();
                fs::rename(data.join("other"), data.join("current.durus")).unwrap();
                return vec![data.join("current.durus")];
            }
            RemoveRaftLog => return remove(&["raft-a.log", "raft-b.log"]),
            RemovePromise => return remove(&["promise"]),
            RemoveIdentity => return remove(&["identity.toml"]),
            RemoveSynced => return remove(&["synced"]),
            RemoveEverything | RemoveDirectory => {
                let entries = fs::read_dir(data).unwrap().map(|entry| entry.unwrap().path());
                for path in Vec::from_iter(entries) {
                    if path != file && is_generation(&path) {
                        // Keep older generations outside for the checks at the end.
                        fs::create_dir_all(data.with_extension("old")).unwrap();
                        let kept = data.with_extension("old").join(path.file_name().unwrap());
                        fs::rename(path, kept).unwrap();
                    } else if !path.ends_with("lock") {
                        remove_at_once(&path, data);
                    }
                }
                if self == RemoveDirectory {
                    remove_at_once(data, data);
                }
                let names =
                    ["current.durus", "promise", "raft-a.log", "raft-b.log", "identity.toml"];
                let mut back: Vec<PathBuf> = names.iter().map(|name| data.join(name)).collect();
                back.push(file);
                return back;
            }
        }
        vec![file]
    }
}

/// Removes a file or directory of the running node in `data`. The node may be adding files to such a directory, so it
/// is moved out of its reach first. And a temporary file may be gone already.
fn remove_at_once(path: &Path, data: &Path) {
    let bin = tempfile::tempdir_in(data.parent().unwrap()).unwrap();
    match fs::rename(path, bin.path().join("removed")) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        moved => moved.unwrap(),
    }
}

fn is_generation(path: &Path) -> bool {
    let name = path.file_name().unwrap().to_string_lossy();
    name.starts_with('g') && name.ends_with(".durus")
}

fn put_old_back(data: &Path) {
    for entry in fs::read_dir(data.with_extension("old")).into_iter().flatten() {
        let path = entry.unwrap().path();
        fs::rename(&path, data.join(path.file_name().unwrap())).unwrap();
    }
}

fn begin(name: &str, seed: u64) -> Fixture {
    let place = |nodes: &[usize]| Place { host: nodes[0], nodes: nodes.to_vec(), packs: false };
    let clients = [place(&[0, 1, 2]), place(&[1, 2, 0]), place(&[2, 0, 1]), place(&[1, 0, 2])];
    let fixture = Fixture::start(name, Builder::default(), &clients, seed);
    // Pack first, so that the base is not empty. All nodes must have the new generation: the test may remove the older
    // file, which nodes do not restore.
    fixture.cluster.ctl(&["pack", "--wait"]).done();
    fixture.cluster.wait_for("the packed file on every node", |cluster| {
        let status = cluster.try_status().ok()?;
        let packed = status.nodes.iter().all(|node| node.generation == 2);
        (status.is_healthy() && packed).then_some(())
    });
    wait_linked(&fixture.cluster, 2);
    fixture
}

/// Does this to these nodes, and waits until all files are restored and each node has logged it. Returns how long that
/// took.
fn vanish(fixture: &mut Fixture, nodes: &[usize], what: Do) -> Duration {
    let logged: Vec<usize> =
        nodes.iter().map(|&i| fixture.cluster.nodes[i].log_text().len()).collect();
    let gone: Vec<(usize, Vec<PathBuf>)> =
        nodes.iter().map(|&i| (i, what.perform(&fixture.cluster.nodes[i].data))).collect();
    let began = Instant::now();
    // Meanwhile clients' commits go into files without a name.
    for (i, paths) in &gone {
        let data = fixture.cluster.nodes[*i].data.clone();
        let is_back = || {
            let link = fs::read_link(data.join("current.durus"));
            let leads = link.is_ok_and(|name| name != Path::new("nowhere"));
            let is_data = fs::metadata(data.join("current.durus")).is_ok_and(|it| it.len() > 100);
            leads && is_data && paths.iter().all(|path| path.exists())
        };
        wait::until_ok_every(Duration::from_millis(5), "the files to be restored", || {
            if is_back() { Ok(()) } else { Err(format!("{what:?} of {paths:?}")) }
        });
    }
    let took = began.elapsed();
    nodes.iter().for_each(|&i| put_old_back(&fixture.cluster.nodes[i].data));
    fixture.wait_for_commits("commits with restored files", 10);
    // The node writes its note of the synced position every second anyway.
    for (&i, from) in nodes.iter().zip(logged).filter(|_| what != RemoveSynced) {
        fixture.cluster.wait_for(&format!("n{} to log {what:?}", i + 1), |cluster| {
            cluster.nodes[i].log_text().split_off(from).find("it is put back")
        });
    }
    took
}

fn kill_and_launch(fixture: &mut Fixture, nodes: &[usize]) {
    for &i in nodes {
        fixture.harm(i);
        fixture.cluster.kill(i);
    }
    let logged: Vec<usize> =
        nodes.iter().map(|&i| fixture.cluster.nodes[i].log_text().len()).collect();
    nodes.iter().for_each(|&i| fixture.cluster.launch(i));
    fixture.cluster.wait_for("healthy again", |cluster| {
        let status = cluster.try_status_of(nodes[0]).ok()?;
        status.is_healthy().then_some(())
    });
    for (&i, from) in nodes.iter().zip(logged) {
        let log = fixture.cluster.nodes[i].log_text().split_off(from);
        for word in ["neither votes", "lost its memory", ".log: missing"] {
            assert!(!log.contains(word), "n{} has lost data: {log}", i + 1);
        }
        fixture.healed(i);
    }
}

#[test]
#[ignore = "the long run"]
fn long_run_files_removed_under_a_running_node_are_restored() {
    let mut fixture = begin("vanished files", 61);
    let mut longest = Duration::ZERO;
    let mut done = 0;
    for what in [
        RemoveData,
        RenameData,
        ReplaceData,
        RemoveLink,
        LeadLinkElsewhere,
        RemoveRaftLog,
        RemovePromise,
        RemoveIdentity,
        RemoveSynced,
        RemoveEverything,
        RemoveDirectory,
    ] {
        let (master, slaves) = fixture.slaves();
        for i in [slaves[fixture.rng.index(2)], master] {
            longest = longest.max(vanish(&mut fixture, &[i], what));
            kill_and_launch(&mut fixture, &[i]);
            done += 1;
        }
    }
    print(&format!(
        "vanished files: {done} cases, all files restored within {} ms",
        longest.as_millis()
    ));
    fixture.finish();
}

#[test]
fn a_removed_directory_is_restored_under_the_master() {
    let mut fixture = begin("vanished directory", 63);
    let master = fixture.cluster.master();
    vanish(&mut fixture, &[master], RemoveDirectory);
    kill_and_launch(&mut fixture, &[master]);
    fixture.finish();
}

/// The open files are the only copies of acknowledged commits.
#[test]
#[ignore = "the long run"]
fn long_run_files_removed_under_all_nodes_are_restored_without_loss() {
    let mut fixture = begin("vanished everywhere", 62);
    let all = [0, 1, 2];
    let mut longest = Duration::ZERO;
    for what in
        [RemoveData, ReplaceData, RemoveLink, RemoveRaftLog, RemoveEverything, RemoveDirectory]
    {
        longest = longest.max(vanish(&mut fixture, &all, what));
        // One by one, without waiting until the others have sent what a node may lack.
        for i in all {
            kill_and_launch(&mut fixture, &[i]);
        }
        longest = longest.max(vanish(&mut fixture, &all, what));
        kill_and_launch(&mut fixture, &all);
    }
    print(&format!("vanished everywhere: all files restored within {} ms", longest.as_millis()));
    fixture.finish();
}

/// Nothing reads the lost part, and the next commit gives the file its old length again.
#[test]
fn a_truncated_file_is_repaired_although_nothing_reads_it() {
    let cluster = Cluster::start();
    let mut client = Client::connect(cluster.nodes[0].durus).unwrap();
    client.new_oids(1).unwrap();
    let mut commit = || client.store(0, &[7; 20_000]);
    let wait_until_equal = || {
        cluster.wait_for("equal files", |cluster| {
            let [first, second, third] =
                [0, 1, 2].map(|node| fs::read(cluster.nodes[node].file()).unwrap());
            (first == second && second == third && cluster.try_status().ok()?.is_healthy())
                .then_some(())
        })
    };
    (0..10).for_each(|_| commit());
    for (node, len, commits) in [(1, 0, 0), (2, 50_000, 3), (0, 70_000, 0)] {
        wait_until_equal();
        fs::File::options()
            .write(true)
            .open(cluster.nodes[node].file())
            .unwrap()
            .set_len(len)
            .unwrap();
        (0..commits).for_each(|_| commit());
    }
    wait_until_equal();
}
