//! A node with a large file starts by its saved index, and reads only what follows. A damaged or stale index only costs
//! time.

use std::fs;
use std::path::PathBuf;

use cluster_tests::client::{Client, Loaded, record};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::damage::flip;
use cluster_tests::wait::LONG_LIMIT;
use packmaster_core::shelf::testing::plain_file;

const BY_INDEX: &str = "opened by its saved index";
const NOT_USED: &str = "the saved index is not used";
/// So many objects of this size make a file that gets an index.
const OBJECTS: u64 = 65;
const SIZE: usize = 1 << 20;

fn index(cluster: &Cluster, i: usize) -> PathBuf {
    cluster.nodes[i].data.join("index")
}

/// A cluster that has imported a file of stock Durus, whose objects consist of `byte`.
fn imported(nodes: usize, byte: u8) -> Cluster {
    let dir = tempfile::tempdir().expect("make a directory");
    let (path, data) = (dir.path().join("plain.durus"), vec![byte; SIZE]);
    let objects = Vec::from_iter((0..OBJECTS).map(|oid| (oid, &data[..], &[][..])));
    let (base, later) = objects.split_at(OBJECTS as usize / 2);
    fs::write(&path, plain_file(base, &[later])).expect("write the file");
    Builder::default().nodes(nodes).import(&path).start()
}

fn assert_loads(cluster: &Cluster, i: usize, byte: u8) {
    let mut client = Client::connect(cluster.nodes[i].durus).expect("connect");
    client.sync().expect("sync");
    for oid in 0..OBJECTS {
        let stored = Loaded::Record(record(oid, &vec![byte; SIZE], &[]));
        assert!(client.load(oid).expect("load") == stored, "oid {oid}");
    }
}

fn is_verified(cluster: &Cluster, i: usize) -> bool {
    cluster.ctl_on(i, &["status"]).json()["nodes"][i]["verified"].is_object()
}

/// Bytes that the process has read from files and sockets.
fn bytes_read(cluster: &Cluster, i: usize) -> u64 {
    let pid = cluster.nodes[i].pid().expect("it runs").as_raw_nonzero();
    let io = fs::read_to_string(format!("/proc/{pid}/io")).expect("read its counters");
    io.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse().ok()).expect("rchar")
}

#[test]
fn a_killed_node_reads_little_and_repairs_what_was_damaged_meanwhile() {
    let mut cluster = imported(3, 1);
    let master = cluster.master();
    let slave = (master + 1) % 3;
    let log = cluster.nodes[slave].log_text();
    assert!(log.contains(BY_INDEX) && !log.contains("all of it is written again"), "{log}");
    cluster.ctl(&["config", "set", "scrub.rate", "65536"]).done();
    let mut client = Client::connect(cluster.nodes[master].durus).expect("connect");
    client.sync().expect("sync");
    let new = client.new_oids(1).expect("an oid")[0];
    client.store(new, b"new");
    cluster.wait_level();

    cluster.kill(slave);
    flip(&cluster.nodes[slave].file(), 40 * SIZE as u64 + 5000);
    cluster.launch(slave);
    cluster.wait_logged(slave, BY_INDEX, 2);
    cluster.wait_healthy_at(slave);
    assert!(!is_verified(&cluster, slave));
    let read = bytes_read(&cluster, slave);
    assert!(read < 8 << 20, "the start has read {read} bytes");

    // The load waits for the repair, perhaps longer than this client does.
    let mut client = Client::connect(cluster.nodes[slave].durus).expect("connect");
    client.sync().expect("sync");
    let stored = Loaded::Record(record(40, &vec![1; SIZE], &[]));
    assert!(client.load(40).ok().is_none_or(|loaded| loaded == stored), "damage was served");
    cluster.wait_logged(slave, "a block of the data file is damaged", 1);
    cluster.ctl(&["config", "set", "scrub.rate", "1073741824"]).done();
    cluster.wait_for_within("the repair, and the scrub", LONG_LIMIT, |cluster| {
        let node = cluster.try_status().ok()?.nodes.swap_remove(slave);
        (node.rot.repaired_blocks == 1 && is_verified(cluster, slave)).then_some(())
    });
    assert_loads(&cluster, slave, 1);
    cluster.wait_level();
    cluster.finish();
}

#[test]
fn a_damaged_or_stale_index_is_replaced() {
    let other = imported(1, 2);
    let stale = fs::read(index(&other, 0)).expect("read the index");
    other.finish();
    let mut cluster = imported(1, 1);
    let mut damaged = fs::read(index(&cluster, 0)).expect("read the index");
    damaged[1000] ^= 1;
    for (nth, bytes) in [stale, damaged].iter().enumerate() {
        cluster.kill(0);
        fs::write(index(&cluster, 0), bytes).expect("replace the index");
        cluster.launch(0);
        cluster.wait_logged(0, NOT_USED, nth + 1);
        cluster.wait_healthy();
        assert!(is_verified(&cluster, 0));
        assert_loads(&cluster, 0, 1);
    }
    let is_saved = |cluster: &Cluster| index(cluster, 0).exists().then_some(());
    cluster.wait_for_within("a new index", LONG_LIMIT, is_saved);
    cluster.kill(0);
    cluster.launch(0);
    cluster.wait_logged(0, BY_INDEX, 2);
    cluster.wait_healthy();
    assert_loads(&cluster, 0, 1);
    cluster.finish();
}

#[test]
fn an_index_that_is_emptied_under_a_node_only_delays_loads() {
    let cluster = imported(1, 1);
    let mut client = Client::connect(cluster.nodes[0].durus).expect("connect");
    client.sync().expect("sync");
    fs::write(index(&cluster, 0), b"").expect("empty the index");

    let stored = Loaded::Record(record(OBJECTS - 1, &vec![1; SIZE], &[]));
    // The load waits for the job, perhaps longer than this client does.
    assert!(client.load(OBJECTS - 1).ok().is_none_or(|loaded| loaded == stored), "a wrong answer");
    cluster.wait_logged(0, "the saved index cannot be read", 1);
    cluster.wait_for_within("a new index", LONG_LIMIT, |cluster| {
        (fs::metadata(index(cluster, 0)).ok()?.len() > 0).then_some(())
    });
    assert_loads(&cluster, 0, 1);
    assert_eq!(cluster.nodes[0].log_text().matches(BY_INDEX).count(), 1, "it has started again");
    cluster.finish();
}
