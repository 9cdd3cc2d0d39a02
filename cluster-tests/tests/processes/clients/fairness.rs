//! A client with small requests must not wait for clients with large ones. Between two of its requests, each other
//! client may complete only a limited number. The test counts requests, not time. Another test checks that a large
//! commit in progress causes no series of conflicts.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cluster_tests::client::{Busy, Client, Committed, Loaded, record};
use cluster_tests::cluster::Cluster;
use cluster_tests::permit;
use cluster_tests::python;
use cluster_tests::wait::LONG_LIMIT;

use crate::support::common::connect;

/// Numbers of clients that load and commit. With the small client there are sixteen.
const LOADERS: usize = 8;
const COMMITTERS: usize = 7;
/// Number of objects in each bulk load and large commit, and their size in bytes.
const OBJECTS: u64 = 100;
const OBJECT_BYTES: usize = 1000;
/// Number of requests that the small client makes of each kind.
const TURNS: u64 = 200;
/// Maximum number of requests that each large client may complete between two of the small one. It would be one if only
/// the node decided. But the process of the small client must also be scheduled in between, on a busy machine.
const TURNS_BETWEEN_MAX: u64 = 10;

/// Creates `count` objects that no other client stores.
fn own_objects(client: &mut Client, data: &[u8], count: u64) -> Vec<u64> {
    let mut oids = client.new_oids(count as u8 + 1).expect("new oids");
    // The first client that asks gets the oid of the root.
    oids.retain(|oid| *oid != 0);
    oids.truncate(count as usize);
    store(client, &oids, data);
    oids
}

fn store(client: &mut Client, oids: &[u64], data: &[u8]) {
    let records: Vec<_> = oids.iter().map(|oid| (*oid, record(*oid, data, &[]))).collect();
    assert_eq!(client.commit(&records).expect("store"), Committed::Yes);
}

#[test]
#[ignore = "the long run"]
fn long_run_a_small_client_is_not_blocked_by_fifteen_large_ones() {
    permit::take();
    let cluster = Cluster::start();
    let to = cluster.nodes[cluster.master()].durus;
    let mut small = connect(to);
    let root = small.new_oids(1).expect("new oids");
    store(&mut small, &root, b"root");
    let mine = own_objects(&mut small, b"small", 1);
    let [loads, commits] = [(); 2].map(|()| Arc::new(AtomicU64::new(0)));
    let loaders = Busy::start((0..LOADERS).map(|_| {
        let (mut large, done) = (connect(to), loads.clone());
        let oids = own_objects(&mut large, &[b'x'; OBJECT_BYTES], OBJECTS);
        move || {
            large.load_all(&oids).expect("load");
            done.fetch_add(1, Ordering::Relaxed);
        }
    }));
    let committers = Busy::start((0..COMMITTERS).map(|_| {
        let (mut large, done) = (connect(to), commits.clone());
        let oids = own_objects(&mut large, &[b'x'; OBJECT_BYTES], OBJECTS);
        move || {
            store(&mut large, &oids, &[b'y'; OBJECT_BYTES]);
            done.fetch_add(1, Ordering::Relaxed);
        }
    }));
    // Loads are measured beside loads, and commits beside commits, since only commits wait for a disk.
    let beside = |others: &AtomicU64, most: usize, small: &mut dyn FnMut()| {
        let before = others.load(Ordering::Relaxed);
        (0..TURNS).for_each(|_| small());
        let theirs = others.load(Ordering::Relaxed) - before;
        println!("{TURNS} requests of the small client, {theirs} of {most} large ones");
        assert!(theirs > 0, "the large clients did nothing");
        assert!(
            theirs <= TURNS * most as u64 * TURNS_BETWEEN_MAX,
            "{theirs} large requests during {TURNS} small ones"
        );
    };
    beside(&loads, LOADERS, &mut || {
        assert_matches!(small.load(mine[0]).expect("load"), Loaded::Record(_));
    });
    beside(&commits, COMMITTERS, &mut || store(&mut small, &mine, b"again"));
    loaders.finish();
    committers.finish();
    cluster.wait_level();
    cluster.finish();
}

/// While one client stores a large transaction, another one commits small ones. With stock Durus the small client gets
/// one conflict. (Regression: it got 147 conflicts in a row, until the large commit was done.)
#[test]
#[ignore = "the long run"]
fn long_run_a_large_commit_causes_at_most_three_conflicts_in_a_row() {
    permit::take();
    const MEGABYTES: &str = "24";
    let cluster = Cluster::start();
    let master = cluster.master();
    let port = |node: usize| cluster.nodes[node % 3].durus.port().to_string();
    for (large, small) in [(master, master), (master, master + 1), (master + 2, master)] {
        let said = python::run_within(
            "conflicts.py",
            &[&port(large), &port(small), MEGABYTES],
            LONG_LIMIT,
        );
        println!("large at n{}, small at n{}: {said}", large % 3 + 1, small % 3 + 1);
        let row = said["row"].as_u64().expect("the result has a number");
        assert!(row <= 3, "{row} conflicts in a row: {said}");
    }
    cluster.wait_level();
    cluster.finish();
}
