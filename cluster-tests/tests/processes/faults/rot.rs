//! Damage to the data files of running nodes: flipped bits, blocks that become zeros or holes or change places, and
//! truncated files. Stock Durus clients with cached objects work meanwhile. None may get a wrong answer or lose its
//! connection, and the nodes must repair every block and report it in metrics and status.
//!
//! REAL_FAULTS_SEED changes the places.

use std::assert_matches;
use std::fs;
use std::io::Read;
use std::iter;
use std::path::{Path, PathBuf};

use cluster_tests::client::{Client, Loaded, record};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::damage::{BLOCK, Damage, flip, offset_map, tail};
use cluster_tests::fixture::{Fixture, Place, print};

use crate::packs::pack::wait_linked;

/// Greater than any oid in the clients' file.
const OIDS: u64 = 300;
/// Objects in the base that is damaged, and the bytes of each.
const OBJECTS: u8 = 60;
const SIZE: usize = 5000;
/// Bytes before the checksums in a table of blocks (`.crc`).
const TABLE_HEAD: u64 = 48;

fn everywhere() -> [Place; 5] {
    let place = |host, nodes: &[usize]| Place { host, nodes: nodes.to_vec(), packs: false };
    // Three clients know one node only: if its file is damaged, they cannot read elsewhere.
    [place(0, &[0]), place(1, &[1]), place(2, &[2]), place(0, &[0, 1, 2]), place(1, &[1, 2, 0])]
}

fn bytes(file: &Path) -> Vec<u8> {
    let mut bytes = Vec::new();
    fs::File::open(file).and_then(|mut file| file.read_to_end(&mut bytes)).expect("read a file");
    bytes
}

/// Loads every object through this node, and returns their number. No load may fail.
fn load_everything(cluster: &Cluster, i: usize) -> usize {
    let mut client = Client::connect(cluster.nodes[i].durus).expect("connect");
    let loads = (0..OIDS).map(|oid| client.load(oid).expect("load an object"));
    loads.filter(|loaded| matches!(loaded, Loaded::Record(_))).count()
}

fn sum(cluster: &Cluster, name: &str) -> u64 {
    let of = |i| cluster.metric(i, &format!("packmaster_rot_{name}")).unwrap_or(0);
    (0..3).map(of).sum()
}

/// A damaged block. The same block of the same generation is compared on all nodes.
struct Damaged {
    node: usize,
    file: PathBuf,
    block: u64,
}

/// Applies these kinds of damage to the base, the offset map and the tail of node `i`'s file, in turn.
fn damage(fixture: &mut Fixture, i: usize, what: &[Damage], damaged: &mut Vec<Damaged>) {
    let file = fs::canonicalize(fixture.cluster.nodes[i].file()).expect("follow the link");
    // Read before any damage, which may hit the length fields that these offsets come from.
    let (map, base) = (offset_map(&file), tail(&file));
    // Spare the last block: not all nodes may know yet that its transactions are committed.
    let end = fixture.cluster.wait_for("a tail of more than two blocks", |_| {
        let len = fs::metadata(&file).expect("the length of the file").len();
        (len > base + 2 * BLOCK).then(|| len - BLOCK)
    });
    let mut offsets = Vec::new();
    for (nth, what) in what.iter().enumerate() {
        let (from, to) = match nth % 4 {
            _ if *what == Damage::Cut => (end, end + BLOCK),
            // Once the length field of the base, which chance would rarely hit.
            0 if damaged.is_empty() => (8, 16),
            0 => (8, base),
            1 => (map, base),
            _ => (base, end),
        };
        // A second flip at one offset would undo the first.
        let mut drawn = iter::repeat_with(|| fixture.rng.between(from, to));
        let offset = drawn.find(|it| !offsets.contains(it)).expect("the draws never end");
        offsets.push(offset);
        let blocks = what.perform(&file, offset);
        let of = |block| Damaged { node: i, file: file.clone(), block };
        damaged.extend(blocks.into_iter().map(of));
    }
}

#[test]
#[ignore = "the long run"]
fn long_run_flipped_bits_are_repaired_under_stock_clients() {
    heals("rot", 1401, &[Damage::Flip; 4]);
}

#[test]
#[ignore = "the long run"]
fn long_run_damaged_blocks_and_cut_files_are_repaired_under_stock_clients() {
    heals("damaged blocks", 1402, &Damage::ALL);
}

/// Damages files of running nodes in six rounds, and checks that the nodes repair them.
fn heals(name: &str, seed: u64, what: &[Damage]) {
    let mut fixture = Fixture::start(name, Builder::default(), &everywhere(), seed);
    let mut damaged = Vec::new();
    let mut loads = 0;
    for round in 0..6 {
        fixture.pause(200, 600);
        let (master, slaves) = fixture.slaves();
        // In turn: a slave, the master, and both the other slave and the master.
        let whom = match round % 3 {
            0 => vec![slaves[0]],
            1 => vec![master],
            _ => vec![slaves[1], master],
        };
        for i in &whom {
            damage(&mut fixture, *i, what, &mut damaged);
        }
        loads += whom.iter().map(|i| load_everything(&fixture.cluster, *i)).sum::<usize>();
        fixture.wait_for_commits("commits with damaged files", 20);
        // A pack reads the whole file of each node, and so finds the damage in objects that no client has loaded.
        let packed = fixture.cluster.ctl(&["pack", "--wait"]).done().json();
        loads += (0..3).map(|i| load_everything(&fixture.cluster, i)).sum::<usize>();
        // The next round must not damage an old file, which nobody reads any more.
        wait_linked(&fixture.cluster, packed["generation"].as_u64().expect("the new generation"));
    }
    fixture.cluster.wait_for("every block to be repaired", |cluster| {
        (sum(cluster, "blocks_unrepaired") == 0).then_some(())
    });
    // The status learns of the other nodes' repairs from their next heartbeats.
    let repaired = fixture.cluster.wait_for("the same repairs as in the metrics", |cluster| {
        let status = cluster.try_status().ok().filter(|status| status.is_healthy())?;
        let told: u64 = status.nodes.iter().map(|node| node.rot.repaired_blocks).sum();
        (told == sum(cluster, "blocks_repaired_total")).then_some(told)
    });
    let found = sum(&fixture.cluster, "blocks_found_total");
    for it in &damaged {
        let name = it.file.file_name().expect("the name of the file");
        let block = it.block as usize;
        let ours = bytes(&it.file);
        for (other, node) in fixture.cluster.nodes.iter().enumerate() {
            let theirs = bytes(&node.data.join(name));
            let end = (block + BLOCK as usize).min(ours.len()).min(theirs.len());
            let healed = ours[block..end] == theirs[block..end];
            assert!(
                healed,
                "{} of n{} differs from n{} in the block at {block}",
                name.display(),
                it.node + 1,
                other + 1
            );
        }
        let kept = fs::read_dir(fixture.cluster.nodes[it.node].data.join("orphans"));
        let kept = kept.expect("the directory with the damaged blocks").filter_map(Result::ok);
        let is_rot = |name: &str| name.starts_with("rot-");
        assert!(kept.map(|entry| entry.file_name()).any(|name| is_rot(&name.to_string_lossy())));
    }
    let mut blocks: Vec<(usize, &PathBuf, u64)> =
        damaged.iter().map(|it| (it.node, &it.file, it.block)).collect();
    blocks.sort();
    blocks.dedup();
    assert!(repaired >= blocks.len() as u64, "{repaired} of {} blocks", blocks.len());
    print(&format!(
        "{name}: {} blocks damaged by {what:?}; {found} found, {repaired} repaired; {loads} records loaded by the test \
         itself",
        blocks.len(),
    ));
    fixture.finish();
}

/// The offset of the first record in the base that begins at or after `from`.
fn record_at(file: &Path, from: usize) -> u64 {
    let bytes = bytes(file);
    let mut at = 16;
    while at < from {
        at += 8 + u64::from_be_bytes(*bytes[at..].first_chunk().expect("a length")) as usize;
    }
    at as u64
}

/// Two of three bases are damaged while all nodes are down, and the third node lacks the last commits, so no node has a
/// complete valid file. Each damaged node must repair its base from the other two, and nothing may be lost.
#[test]
fn two_damaged_bases_are_repaired_with_an_outdated_third_file() {
    let mut cluster = Cluster::start();
    let master = cluster.master();
    let (slave, old) = ((master + 1) % 3, (master + 2) % 3);
    let mut client = Client::connect(cluster.nodes[master].durus).expect("connect");
    client.sync().expect("sync");
    assert_eq!(client.load(0).expect("load the root"), Loaded::NoSuchObject);
    assert_eq!(client.new_oids(1).expect("the root's oid"), [0]);
    let oids = client.new_oids(OBJECTS).expect("new oids");
    let all: Vec<(u64, Vec<u8>)> =
        oids.iter().map(|oid| (*oid, record(*oid, &[*oid as u8; SIZE], &[]))).collect();
    client.commit(&[&[(0, record(0, b"root", &oids))], &all[..]].concat()).expect("commit");
    cluster.ctl(&["pack", "--wait"]).done();
    client.store(oids[0], &[1; SIZE]);
    cluster.wait_level();
    let base = tail(&cluster.nodes[master].file());
    cluster.wait_for("the tables to be saved", |cluster| {
        let saved = |i: usize| {
            let file = fs::canonicalize(cluster.nodes[i].file()).ok()?;
            let len = fs::metadata(format!("{}.crc", file.display())).ok()?.len();
            (len > TABLE_HEAD + 4 * base.div_ceil(BLOCK)).then_some(())
        };
        saved(slave).and_then(|()| saved(master))
    });
    cluster.kill(old);
    for nth in 0..3 {
        client.store(oids[1], &[nth; SIZE]);
    }
    cluster.wait_for("the slave to have the last commit", |cluster| {
        let status = cluster.try_status_of(master).ok()?;
        (status.nodes[slave].durable_seq == status.nodes[master].durable_seq).then_some(())
    });
    cluster.kill(master);
    cluster.kill(slave);
    // One bit in the data of an object, one in the head of a record.
    flip(&cluster.nodes[master].file(), 5 * BLOCK + 77);
    let file = cluster.nodes[slave].file();
    flip(&file, record_at(&file, 2 * BLOCK as usize) + 3);
    (0..3).for_each(|i| cluster.launch(i));
    let status = cluster.wait_healthy();
    for i in [master, slave] {
        cluster.wait_logged(i, "the damaged blocks are repaired from the other nodes", 1);
        assert_eq!(status.nodes[i].rot.repaired_blocks, 1, "{:#?}", status.nodes[i].rot);
    }
    cluster.wait_level();
    let mut client = Client::connect(cluster.nodes[old].durus).expect("connect");
    client.sync().expect("sync");
    let found = oids.iter().map(|oid| client.load(*oid).expect("load an object"));
    let whole = found.filter(|it| matches!(it, Loaded::Record(_))).count();
    assert_eq!(whole, usize::from(OBJECTS));
    assert_matches!(client.load(oids[1]), Ok(Loaded::Record(it)) if it[12..12 + SIZE] == [2; SIZE]);
    cluster.finish();
}
