//! A client that loads objects from the disk must wait, but no other client may wait with it. The test counts requests,
//! not time, so it does not depend on the speed of the machine.

use std::fs::File;
use std::io::IoSliceMut;
use std::path::Path;

use cluster_tests::bigfile;
use cluster_tests::client::{Client, Committed, record};
use cluster_tests::cluster::Builder;
use cluster_tests::fixture::print;
use rustix::fs::{Advice, fadvise};
use rustix::io::{Errno, ReadWriteFlags, preadv2};

const OBJECTS: u64 = 20_000;
/// Average size of an object's text in bytes, large enough that few objects share a block.
const TEXT: usize = 1000;
/// Delay of each read that waits for the disk, in milliseconds.
const READ_MS: u64 = 10;
/// The delay until the other client has made its commits, so that the load outlasts them on a slow machine too.
const FIRST_READ_MS: u64 = 200;
/// Objects in the bulk load. With `READ_MS` for each, it takes a second.
const LOADED: u64 = 100;
/// The load is repeated at most so often, until the disk has delayed that many reads.
const LOADS_MAX: u64 = 15;
/// Minimum number of commits by another client during the bulk load. If they waited too, there would be one or two.
const COMMITS_MIN: u64 = 20;

/// Without this, as on overlayfs and tmpfs, a node cannot tell which reads wait for the disk.
fn can_read_without_waiting(path: &Path) -> bool {
    let file = File::open(path).expect("open the file");
    preadv2(&file, &mut [IoSliceMut::new(&mut [0])], 0, ReadWriteFlags::NOWAIT)
        != Err(Errno::OPNOTSUPP)
}

#[test]
fn commits_do_not_wait_for_another_clients_reads_from_disk() {
    let dir = tempfile::tempdir_in(cluster_tests::stock::target_dir()).expect("create a directory");
    let path = dir.path().join("made.durus");
    bigfile::write(&path, OBJECTS, TEXT).expect("make the file");
    if !can_read_without_waiting(&path) {
        return print(
            "SKIPPED: cold reads: the file system of the target directory lacks RWF_NOWAIT",
        );
    }
    // Otherwise the second load would find the records of the first one in the node's memory.
    let uncached = Builder::default().set("limits.record_cache_bytes_max=0");
    let cluster = uncached.nodes(1).slow_disks().import(&path).start();
    let node = &cluster.nodes[0];
    let connect = || Client::connect(node.durus).expect("connect");
    let (mut reader, mut other) = (connect(), connect());
    let mine = other.new_oids(1).expect("a new oid")[0];
    let mut commit = |data: &[u8]| {
        let done = other.commit(&[(mine, record(mine, data, &[]))]).expect("commit");
        assert_eq!(done, Committed::Yes);
    };
    commit(b"first");
    reader.sync().expect("sync");
    // These objects are far apart in the file.
    let oids: Vec<u64> = (0..LOADED).map(|nth| nth * (OBJECTS / LOADED)).collect();
    let warm = reader.load_all(&oids).expect("load");

    let file = File::open(node.file()).expect("open the node's file");
    file.sync_all().expect("sync the node's file");
    // A read that must not wait still starts the disk, and gets its data if that has answered at once. Then nothing is
    // delayed.
    let mut commits = 0;
    for _ in 0..LOADS_MAX {
        fadvise(&file, 0, None, Advice::DontNeed).expect("drop the file from the page cache");
        node.slow_disk().set_read_ms(if commits < COMMITS_MIN { FIRST_READ_MS } else { READ_MS });
        std::thread::scope(|scope| {
            let loading = scope.spawn(|| reader.load_all(&oids).expect("load"));
            while !loading.is_finished() {
                commit(b"again");
                commits += 1;
                if commits == COMMITS_MIN {
                    node.slow_disk().set_read_ms(READ_MS);
                }
            }
            assert!(loading.join().expect("load") == warm, "the records have changed");
        });
        node.slow_disk().set_read_ms(0);
        if node.slow_disk().delayed_reads() >= LOADED {
            break;
        }
    }
    let delayed = node.slow_disk().delayed_reads();
    println!("{commits} commits during {delayed} reads from the disk");
    assert!(
        delayed >= LOADED && commits >= COMMITS_MIN,
        "{commits} commits during {delayed} reads from the disk"
    );
    cluster.finish();
}
