//! A file that goes from cluster to cluster: each cluster starts on a copy of the last one's file, whatever has
//! happened to it. Stock Durus clients must find what all clients before them have stored.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use cluster_tests::binary::packmaster;
use cluster_tests::child::Limited;
use cluster_tests::cluster::{Builder, Cluster};
use tempfile::TempDir;

use crate::support::common::python;

const GENERATIONS: usize = 10;

/// Adds `number` to the list in the root with stock Durus, and returns the numbers that were there before.
fn add(storage: &str, number: usize) -> String {
    python(&format!(
        "from durus.client_storage import ClientStorage\n\
         from durus.file_storage import FileStorage\n\
         from durus.connection import Connection\n\
         connection = Connection({storage})\n\
         root = connection.get_root()\n\
         found = root.get('numbers', ())\n\
         root['numbers'] = found + ({number},)\n\
         connection.commit()\n\
         print(*found)"
    ))
}

fn at(address: SocketAddr) -> String {
    format!("ClientStorage(address=('127.0.0.1', {}))", address.port())
}

fn numbers(below: usize) -> String {
    (0..below).map(|number| number.to_string()).collect::<Vec<_>>().join(" ")
}

fn shelf(verb: &str, file: &Path) {
    let output =
        Command::new(packmaster()).args(["shelf", verb]).arg(file).output_in_time().expect("run");
    assert!(output.status.success(), "shelf {verb}: {output:?}");
}

/// What happens to a cluster before its file is copied: a promote, a killed master, a pack, or nothing.
fn live(cluster: &mut Cluster, how: usize) {
    match how {
        0 if cluster.nodes.len() > 1 => {
            let status = cluster.wait_healthy();
            let slave = status.nodes.iter().find(|node| Some(&node.name) != status.master.as_ref());
            cluster.ctl(&["promote", &slave.expect("a slave").name]).done();
        }
        1 => {
            let master = cluster.master();
            cluster.kill(master);
            cluster.launch(master);
            cluster.wait_healthy_at(master);
        }
        2 => {
            cluster.ctl(&["pack", "--wait"]).done();
        }
        _ => {}
    }
    cluster.wait_healthy();
}

#[test]
#[ignore = "the long run"]
fn long_run_ten_clusters_in_a_row_start_on_copies_of_one_file() {
    let dir = TempDir::new().expect("create a directory");
    // A file that was imported once is not imported again, so each copy has its own name.
    let copy = |generation: usize| dir.path().join(format!("copy{generation}.durus"));
    let mut stored = 0;
    let mut epochs = Vec::new();
    for generation in 0..GENERATIONS {
        let nodes = if generation % 2 == 0 { 3 } else { 1 };
        let mut builder = Builder::default().nodes(nodes);
        if generation > 0 {
            builder = builder.import(&copy(generation - 1));
        }
        let mut cluster = builder.start();
        assert_eq!(add(&at(cluster.nodes[0].durus), stored), numbers(stored));
        stored += 1;
        live(&mut cluster, generation % 5);
        let last = cluster.nodes.len() - 1;
        assert_eq!(add(&at(cluster.nodes[last].durus), stored), numbers(stored));
        stored += 1;
        epochs.push(cluster.wait_level().epoch);
        let (current, file) = (cluster.nodes[last].file(), copy(generation));
        cluster.finish_keeping(|| {
            fs::copy(&current, &file).expect("copy the node's file");
        });
        match generation % 5 {
            3 => shelf("pack", &file),
            4 => {
                let storage = format!("FileStorage({file:?})");
                assert_eq!(add(&storage, stored), numbers(stored));
                stored += 1;
                shelf("adopt", &file);
            }
            _ => {}
        }
        shelf("verify", &file);
    }
    // `shelf pack` makes a file with a new chain, in which epochs start again.
    let above = |i: usize| i % 5 == 3 || epochs[i] < epochs[i + 1];
    assert!((0..GENERATIONS - 1).all(above), "epochs must increase: {epochs:?}");
    println!(
        "{GENERATIONS} clusters in a row, {stored} commits of stock clients, epochs {epochs:?}"
    );
}

/// Backups of a running node's directory with common tools. Its `current.durus` is a link to a file in the same
/// directory.
#[test]
fn a_copy_of_a_running_nodes_directory_has_its_data() {
    let cluster = Builder::default().nodes(1).start();
    let data = cluster.nodes[0].file().parent().expect("its directory").to_owned();
    let dir = TempDir::new().expect("create a directory");
    let ways = [
        "cp -a $FROM $TO",
        "cp -aL $FROM $TO",
        "mkdir $TO && tar -C $FROM -cf - . | tar -C $TO -xf -",
    ];
    for (number, way) in ways.iter().enumerate() {
        assert_eq!(add(&at(cluster.nodes[0].durus), number), numbers(number));
        let copy = dir.path().join(number.to_string());
        let mut shell = Command::new("sh");
        let done = shell.args(["-c", way]).env("FROM", &data).env("TO", &copy).status_in_time();
        assert!(done.expect("run a shell").success(), "{way}");
        // After the pack, the node's link leads to another file.
        cluster.ctl(&["pack", "--wait"]).done();
        let file = copy.join("current.durus");
        shelf("verify", &file);
        let storage = format!("FileStorage({file:?}, readonly=True)");
        let found = python(&format!(
            "from durus.file_storage import FileStorage\n\
             from durus.connection import Connection\n\
             print(*Connection({storage}).get_root()['numbers'])"
        ));
        assert_eq!(found, numbers(number + 1), "{way}");
    }
    cluster.finish();
}

/// The user has gone back to stock Durus for a while, which has changed the node's file. The node refuses to start, and
/// logs a command that takes the file over.
#[test]
fn a_node_refuses_a_changed_file_and_says_how_to_adopt_it() {
    let mut cluster = Builder::default().nodes(1).start();
    assert_eq!(add(&at(cluster.nodes[0].durus), 0), "");
    assert!(cluster.terminate(0).success());
    let file = cluster.nodes[0].file();
    assert_eq!(add(&format!("FileStorage({file:?})"), 1), numbers(1));
    shelf("adopt", &file);
    cluster.launch(0);
    assert!(!cluster.wait_ended(0).success(), "the node must refuse the changed file");
    let log = cluster.nodes[0].log_text();
    let (_, typed) = log.rsplit_once("with all that it holds: ").expect("the command in the log");
    let typed = typed.lines().next().expect("its first line");
    assert!(typed.starts_with("mv ") && typed.contains(" && packmaster node "), "{typed}");
    cluster.launch_typed(0, &typed.replacen(" && ", "; ", 1));
    cluster.wait_healthy();
    assert_eq!(add(&at(cluster.nodes[0].durus), 2), numbers(2));
    cluster.finish();
}

/// Stock Durus was killed during a commit. Everything that it had acknowledged is imported, and its file stays
/// unchanged.
#[test]
fn a_torn_stock_file_is_imported_up_to_its_last_transaction() {
    let dir = TempDir::new().expect("a directory");
    let file = dir.path().join("torn.durus");
    let storage = format!("FileStorage({file:?})");
    assert_eq!(add(&storage, 0), "");
    assert_eq!(add(&storage, 1), numbers(1));
    let whole = fs::read(&file).unwrap();
    let torn = [&whole[..], b"\0\0\0\0\0\0\x10\0piece"].concat();
    fs::write(&file, &torn).unwrap();
    let cluster = Builder::default().nodes(1).import(&file).start();
    assert_eq!(add(&at(cluster.nodes[0].durus), 2), numbers(2));
    assert!(cluster.nodes[0].log_text().contains("which is not imported"));
    assert!(fs::read(&file).unwrap() == torn, "the source must stay unchanged");
    cluster.finish();
}
