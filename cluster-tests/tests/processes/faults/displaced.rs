//! A mount, an unmount, a link or a rename puts another directory at the path of a running node's, or leaves none.
//!
//! The node must change nothing there, and say why it takes no part. It may exit only if its data file has a name.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use cluster_tests::client::{Client, Committed, Loaded, record};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::disks::{FileSystem, SmallDisk};
use cluster_tests::stock;

const APPEARED: &str = "directory has appeared at";
const NO_LONGER_LEADS: &str = "no longer leads to this node's directory";
const HIDDEN: &str = "is hidden below a mount";
const UNMOUNTED: &str = "is on a disk that was unmounted";
const DISK_MIB: u32 = 256;

/// All that a change of a file or directory would show in.
#[derive(PartialEq, Eq)]
pub struct Entry {
    inode: u64,
    changed: (i64, i64),
    content: Vec<u8>,
}

pub fn snapshot(path: &Path) -> BTreeMap<PathBuf, Entry> {
    let meta = fs::symlink_metadata(path).unwrap();
    let content = if meta.is_file() { fs::read(path).unwrap() } else { Vec::new() };
    let entry = Entry { inode: meta.ino(), changed: (meta.ctime(), meta.ctime_nsec()), content };
    let mut all = BTreeMap::from([(path.to_owned(), entry)]);
    if meta.is_dir() {
        all.extend(fs::read_dir(path).unwrap().flat_map(|entry| snapshot(&entry.unwrap().path())));
    }
    all
}

#[track_caller]
pub fn assert_unchanged(path: &Path, before: &BTreeMap<PathBuf, Entry>) {
    let after = snapshot(path);
    let all = before.keys().chain(after.keys());
    let changed = Vec::from_iter(all.filter(|path| before.get(*path) != after.get(*path)));
    assert!(changed.is_empty(), "the node has changed {changed:#?}");
}

fn copy(from: &Path, to: &Path) {
    stock::run(Command::new("cp").arg("-a").arg(from.join(".")).arg(to)).unwrap();
}

/// Starts a single node, and commits. `prepare` gets the path of its data directory before that exists.
fn single_node<T>(prepare: impl FnOnce(&Path) -> T) -> (Cluster, PathBuf, T) {
    single_node_in("n1", prepare)
}

fn single_node_in<T>(name: &str, prepare: impl FnOnce(&Path) -> T) -> (Cluster, PathBuf, T) {
    let mut cluster = Builder::default().nodes(1).prepare();
    let data = cluster.dir().join(name);
    cluster.set(&format!("data={}", data.display()));
    let prepared = prepare(&data);
    cluster.launch(0);
    cluster.wait_healthy();
    store_order(&cluster, 0);
    (cluster, data, prepared)
}

fn store_order(cluster: &Cluster, node: usize) -> Client {
    let mut client = Client::connect(cluster.nodes[node].durus).unwrap();
    client.new_oids(1).unwrap();
    client.store(0, b"order");
    client
}

#[track_caller]
fn assert_serves(cluster: &Cluster, node: usize, data: &[u8]) {
    cluster.wait_healthy();
    let loaded = Client::connect(cluster.nodes[node].durus).unwrap().load(0).unwrap();
    assert_eq!(loaded, Loaded::Record(record(0, data, &[])));
}

/// Lets a frozen node continue. It must fail with all of `words`, and leave `foreign` as it is.
#[track_caller]
fn assert_exits_beside(cluster: &mut Cluster, node: usize, foreign: &Path, words: &[&str]) {
    let before = snapshot(foreign);
    cluster.cont(node);
    let status = cluster_tests::wait::until("the node to exit", || {
        assert_unchanged(foreign, &before);
        cluster.has_ended(node)
    });
    assert_unchanged(foreign, &before);
    let log = cluster.nodes[node].log_text();
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(words.iter().all(|word| log.contains(word)), "{words:?}: {log}");
}

#[test]
fn a_copy_with_the_same_disk_id_is_left_as_it_is() {
    let (mut cluster, data, ()) = single_node(|_| ());
    let old = data.with_extension("old");
    cluster.stop(0);
    fs::rename(&data, &old).unwrap();
    copy(&old, &data);
    let place = format!("Its own directory is at {}", old.display());
    assert_exits_beside(&mut cluster, 0, &data, &[APPEARED, &place]);
    cluster.launch(0);
    assert_serves(&cluster, 0, b"order");
}

#[test]
fn an_empty_directory_is_left_empty() {
    let (mut cluster, data, ()) = single_node(|_| ());
    cluster.stop(0);
    fs::rename(&data, data.with_extension("old")).unwrap();
    fs::create_dir(&data).unwrap();
    assert_exits_beside(&mut cluster, 0, &data, &[APPEARED]);
}

/// Makes `data` a link to a new directory in `parent`, which is beside it.
fn link_into(data: &Path, parent: &str) -> PathBuf {
    let target = data.with_file_name(parent).join("data");
    fs::create_dir_all(&target).unwrap();
    symlink(&target, data).unwrap();
    target
}

#[test]
fn a_node_stays_in_its_directory_when_its_link_is_switched_and_removed() {
    let (mut cluster, data, own) = single_node(|data| link_into(data, "disk"));
    let other = data.with_file_name("other");
    cluster.stop(0);
    copy(&own, &other);
    let before = snapshot(&other);
    fs::remove_file(&data).unwrap();
    symlink("other", &data).unwrap();
    cluster.cont(0);
    store_order(&cluster, 0).store(0, b"second");
    fs::remove_file(&data).unwrap();
    store_order(&cluster, 0).store(0, b"third");
    assert!(cluster.terminate(0).success());
    assert!(!data.exists(), "the node has created a second directory");
    assert_unchanged(&other, &before);
    symlink(&own, &data).unwrap();
    cluster.launch(0);
    assert_serves(&cluster, 0, b"third");
}

#[test]
fn a_node_exits_if_its_directory_or_one_above_is_renamed() {
    for (renamed, own) in [("site/n1", "new"), ("site", "new/n1")] {
        let (mut cluster, _, ()) = single_node_in("site/n1", |_| ());
        let [renamed, new, own] = [renamed, "new", own].map(|name| cluster.dir().join(name));
        fs::rename(&renamed, &new).unwrap();
        let status = cluster_tests::wait::until("the node to exit", || {
            assert!(!renamed.exists(), "the node has created a second directory");
            cluster.has_ended(0)
        });
        let log = cluster.nodes[0].log_text();
        assert_eq!(status.code(), Some(1), "{log}");
        assert!(log.contains(&format!("Its own directory is at {}.", own.display())), "{log}");
        fs::rename(&new, &renamed).unwrap();
        cluster.launch(0);
        assert_serves(&cluster, 0, b"order");
    }
}

#[test]
fn a_directory_that_was_removed_is_created_again_behind_its_link() {
    let (mut cluster, data, own) = single_node(|data| link_into(data, "disk"));
    cluster.stop(0);
    fs::remove_dir_all(&own).unwrap();
    cluster.cont(0);
    cluster.wait_logged(0, "it is put back", 1);
    cluster.wait_for("the Raft log", |_| data.join("raft-b.log").exists().then_some(()));
    assert!(data.is_symlink());
    let lock = fs::File::open(data.join("lock")).unwrap();
    assert!(lock.try_lock().is_err(), "the new directory is not locked");
    assert!(cluster.terminate(0).success());
    cluster.launch(0);
    assert_serves(&cluster, 0, b"order");
}

#[test]
fn a_disk_that_is_mounted_late_is_left_as_it_is() {
    if !FileSystem::Tmpfs.is_available("a late mount") {
        return;
    }
    let (mut cluster, data, ()) = single_node(|_| ());
    let saved = data.with_extension("saved");
    cluster.stop(0);
    copy(&data, &saved);
    let disk = SmallDisk::mount(&data, DISK_MIB).unwrap();
    copy(&saved, &data);
    assert_exits_beside(&mut cluster, 0, &data, &[APPEARED, HIDDEN]);
    drop(disk);
    cluster.launch(0);
    assert_serves(&cluster, 0, b"order");
}

#[test]
fn nothing_is_created_on_a_disk_that_is_mounted_above() {
    if !FileSystem::Tmpfs.is_available("a mount on the parent") {
        return;
    }
    let (mut cluster, data, ()) = single_node_in("disk/n1", |_| ());
    cluster.stop(0);
    let disk = SmallDisk::mount(data.parent().unwrap(), DISK_MIB).unwrap();
    assert_exits_beside(&mut cluster, 0, disk.path(), &[NO_LONGER_LEADS, HIDDEN]);
}

#[test]
fn nothing_is_created_in_a_mount_point_after_a_lazy_unmount() {
    if !FileSystem::Tmpfs.is_available("a lazy unmount") {
        return;
    }
    for (name, words) in [("disk", APPEARED), ("disk/n1", NO_LONGER_LEADS)] {
        let (mut cluster, _, disk) = single_node_in(name, |data| {
            let mount_point = data.ancestors().find(|path| path.ends_with("disk")).unwrap();
            SmallDisk::mount(mount_point, DISK_MIB).unwrap()
        });
        let mount_point = disk.path().to_owned();
        cluster.stop(0);
        drop(disk);
        assert_exits_beside(&mut cluster, 0, &mount_point, &[words, UNMOUNTED]);
    }
}

/// Removes the directory of a running node, and puts a copy in its place. Returns when the status says so.
fn remove_and_replace(cluster: &mut Cluster, node: usize) -> BTreeMap<PathBuf, Entry> {
    let data = cluster.nodes[node].data.clone();
    let other = data.with_extension("other");
    cluster.stop(node);
    copy(&data, &other);
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&other, &data).unwrap();
    let before = snapshot(&data);
    cluster.cont(node);
    cluster.wait_for("the reason in the status", |cluster| {
        assert_unchanged(&data, &before);
        let status = cluster.try_status_of(node).ok()?;
        status.nodes[node].state.contains(APPEARED).then_some(())
    });
    cluster.wait_logged(node, APPEARED, 1);
    before
}

/// Moves the other directory away, and waits until the node has its own again.
fn free_the_path(cluster: &Cluster, node: usize) {
    let data = &cluster.nodes[node].data;
    fs::rename(data, data.with_extension("other")).unwrap();
    cluster.wait_for("the files to be put back", |_| {
        let names = ["current.durus", "raft-a.log", "raft-b.log", "promise", "identity.toml"];
        names.iter().all(|name| data.join(name).exists()).then_some(())
    });
    cluster.wait_healthy_at(node);
}

#[test]
fn a_node_with_the_last_copy_waits_until_its_path_is_free() {
    let (mut cluster, data, ()) = single_node(|_| ());
    let mut client = store_order(&cluster, 0);
    let written_seq = |cluster: &Cluster| Some(cluster.try_status().ok()?.nodes[0].written_seq);
    let before = remove_and_replace(&mut cluster, 0);
    let seq = cluster.wait_for("the position", written_seq);
    let committed_seq = cluster.committed_seq();
    let commit = std::thread::spawn(move || client.commit(&[(0, record(0, b"later", &[]))]));
    cluster.wait_for("the commit to be written", |cluster| {
        written_seq(cluster).filter(|now| *now > seq)
    });
    assert_eq!(cluster.committed_seq(), committed_seq);
    assert!(!commit.is_finished(), "a commit that is in no directory was answered");
    assert_unchanged(&data, &before);

    free_the_path(&cluster, 0);
    assert_eq!(commit.join().unwrap().unwrap(), Committed::Yes);
    cluster.kill(0);
    cluster.launch(0);
    assert_serves(&cluster, 0, b"later");
}

#[test]
fn the_others_go_on_without_a_master_whose_directory_was_replaced() {
    let mut cluster = Cluster::start();
    let master = cluster.master();
    let (data, other) = (cluster.nodes[master].data.clone(), (master + 1) % 3);
    let old = data.with_extension("old");
    store_order(&cluster, master);
    cluster.stop(master);
    fs::rename(&data, &old).unwrap();
    fs::create_dir(&data).unwrap();
    assert_exits_beside(&mut cluster, master, &data, &[APPEARED]);
    store_order(&cluster, other).store(0, b"later");
    fs::rename(&old, &data).unwrap();
    cluster.launch(master);
    assert_serves(&cluster, master, b"later");
    cluster.finish();
}

/// The election and the pack need files that the waiting node cannot create.
#[test]
fn the_others_go_on_while_a_former_master_waits_for_its_path() {
    let mut cluster = Cluster::start();
    let master = cluster.master();
    let other = (master + 1) % 3;
    store_order(&cluster, master);
    let before = remove_and_replace(&mut cluster, master);
    store_order(&cluster, other).store(0, b"later");
    cluster.ctl_on(other, &["pack", "--wait"]).done();
    assert_eq!(cluster.has_ended(master), None);
    assert_unchanged(&cluster.nodes[master].data, &before);

    free_the_path(&cluster, master);
    assert_serves(&cluster, master, b"later");
    cluster.finish();
}
