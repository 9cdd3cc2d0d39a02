//! A single node with `import` starts without its data directory.

use std::fs;
use std::path::{Path, PathBuf};

use cluster_tests::cluster::{Builder, Cluster};

use crate::support::common::python;

/// Adds 1 to a number in the root with stock Durus, and returns it. `storage` is an expression of Python.
fn count_in(storage: &str) -> u64 {
    let script = format!(
        "from durus.client_storage import ClientStorage\n\
         from durus.connection import Connection\n\
         connection = Connection({storage})\n\
         root = connection.get_root()\n\
         root['n'] = root.get('n', 0) + 1\n\
         connection.commit()\n\
         print(root['n'])"
    );
    python(&script).parse().expect("a number")
}

fn count(cluster: &Cluster) -> u64 {
    count_in(&format!("ClientStorage(port={})", cluster.nodes[0].durus.port()))
}

fn marks(file: &Path) -> Vec<PathBuf> {
    let beside = fs::read_dir(file.parent().unwrap()).unwrap().map(|entry| entry.unwrap().path());
    beside.filter(|path| path != file).collect()
}

/// A stopped node that has imported a file with the number 1, and has counted to 2.
fn migrated() -> (Cluster, PathBuf, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("old shop.durus");
    count_in(&format!("{file:?}"));
    let mut cluster = Builder::default().nodes(1).import(&file).start();
    assert_eq!(count(&cluster), 2);
    let summary = cluster.wait_healthy().summary;
    assert!(summary.contains("imported") && !summary.contains("OLD data"), "{summary}");
    cluster.terminate(0);
    (cluster, file, dir)
}

/// Returns the summary of the status.
fn start(cluster: &mut Cluster) -> String {
    cluster.launch(0);
    cluster.wait_healthy().summary
}

/// Returns the command that imports again.
#[track_caller]
fn refused_start(cluster: &mut Cluster) -> String {
    let before = cluster.nodes[0].log_text().len();
    cluster.launch(0);
    assert_eq!(cluster.wait_ended(0).code(), Some(1));
    let log = cluster.nodes[0].log_text().split_off(before);
    assert!(log.contains("mount its disk"), "{log}");
    let (_, command) = log.split_once("all commits of that database: ").expect("the other way on");
    command.lines().next().expect("a command").to_owned()
}

#[test]
fn the_start_is_refused_until_the_disk_is_back_or_the_import_is_meant() {
    let (mut cluster, file, _dir) = migrated();
    let original = fs::read(&file).unwrap();
    let (data, away) = (cluster.nodes[0].data.clone(), cluster.dir().join("unmounted"));
    fs::rename(&data, &away).unwrap();
    refused_start(&mut cluster);
    assert!(!data.exists(), "it would be in the way");
    fs::rename(&away, &data).unwrap();
    assert!(!start(&mut cluster).contains("imported"));
    assert_eq!(count(&cluster), 3);

    cluster.terminate(0);
    fs::rename(&data, &away).unwrap();
    // An empty mount point.
    fs::create_dir(&data).unwrap();
    let again = refused_start(&mut cluster);
    cluster.type_line(&again).done();
    start(&mut cluster);
    assert_eq!(count(&cluster), 2);
    assert_eq!((fs::read(&file).unwrap(), marks(&file).len()), (original, 1));
    cluster.finish();
}

/// As after an upgrade from a version that left none.
#[test]
fn a_directory_without_a_mark_gets_one() {
    let (mut cluster, file, _dir) = migrated();
    fs::remove_file(&marks(&file)[0]).unwrap();
    start(&mut cluster);
    cluster.terminate(0);
    fs::remove_dir_all(&cluster.nodes[0].data).unwrap();
    refused_start(&mut cluster);
    cluster.finish();
}

#[test]
fn a_file_that_has_changed_is_not_imported_again() {
    let (mut cluster, file, _dir) = migrated();
    // A backup is restored under the same name.
    fs::copy(cluster.nodes[0].file(), &file).unwrap();
    fs::remove_dir_all(&cluster.nodes[0].data).unwrap();
    let again = refused_start(&mut cluster);
    cluster.type_line(&again).done();
    start(&mut cluster);
    assert_eq!(count(&cluster), 3);
    cluster.finish();
}
