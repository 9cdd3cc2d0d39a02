//! All nodes start with damaged files. If every byte is intact somewhere, they restore each other without a command.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;

use cluster_tests::client::{Client, Committed, Loaded, record};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::damage::{BLOCK, flip, offset_map, tail};
use packmaster_core::shelf::testing::plain_file;

use crate::support::common::file_len;

const OBJECTS: u8 = 12;
const SIZE: usize = 3000;

/// Stores the root, and objects whose bytes are `fill`, `fill + 1` and so on, each in a transaction of its own.
fn store(cluster: &Cluster, known: &[u64], fill: u8) -> Vec<u64> {
    let mut client = Client::connect(cluster.nodes[cluster.master()].durus).expect("connect");
    client.sync().expect("sync");
    if known.is_empty() {
        assert_eq!(client.load(0).expect("load the root"), Loaded::NoSuchObject);
        assert_eq!(client.new_oids(1).expect("the root's oid"), [0]);
    }
    let mut oids = known.to_vec();
    for (oid, fill) in client.new_oids(OBJECTS).expect("new oids").into_iter().zip(fill..) {
        oids.push(oid);
        let records = [(0, record(0, b"root", &oids)), (oid, record(oid, &[fill; SIZE], &[]))];
        assert_eq!(client.commit(&records).expect("commit"), Committed::Yes);
    }
    oids
}

/// Node `i` serves all that `store` has stored from the fill 1 on.
fn has_everything(cluster: &Cluster, i: usize, oids: &[u64]) {
    let mut client = Client::connect(cluster.nodes[i].durus).expect("connect");
    client.sync().expect("sync");
    for (oid, fill) in oids.iter().zip(1..) {
        let loaded = client.load(*oid).expect("load an object");
        let is_right =
            matches!(loaded, Loaded::Record(record) if record[12..12 + SIZE] == [fill; SIZE]);
        assert!(is_right, "object {oid} on n{}", i + 1);
    }
}

/// A cluster with objects in its base and after it, and the same file on all nodes.
fn packed() -> (Cluster, Vec<u64>) {
    let cluster = Cluster::start();
    let oids = store(&cluster, &[], 1);
    cluster.ctl(&["pack", "--wait"]).done();
    let oids = store(&cluster, &oids, OBJECTS + 1);
    cluster.wait_level();
    (cluster, oids)
}

/// The offset of the data of the object that has this fill.
fn data_of(file: &Path, fill: u8) -> u64 {
    let bytes = fs::read(file).expect("read a data file");
    bytes.windows(SIZE).position(|data| data == [fill; SIZE]).expect("the object is there") as u64
}

/// Flips all bits of a byte, so that only another copy can show its right value.
fn spoil(file: &Path, offset: u64) {
    let file = fs::File::options().read(true).write(true).open(file).expect("open a data file");
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).expect("read a byte");
    file.write_all_at(&[!byte[0]], offset).expect("write a byte");
}

/// Finds the offsets to damage in a file.
type Places<'a> = &'a dyn Fn(&Path) -> Vec<u64>;

/// Stops all nodes, damages these places of their files, and starts those that have any.
fn restart_damaged(cluster: &mut Cluster, kills: bool, places: [Places<'_>; 3]) {
    for i in 0..3 {
        if kills {
            cluster.kill(i);
        } else {
            assert!(cluster.terminate(i).success());
        }
    }
    for (i, places) in places.into_iter().enumerate() {
        let file = cluster.nodes[i].file();
        let places = places(&file);
        places.iter().for_each(|offset| spoil(&file, *offset));
        if !places.is_empty() {
            cluster.launch(i);
        }
    }
}

fn wait_for_master(cluster: &Cluster) -> usize {
    cluster.wait_for("a master", |cluster| {
        cluster.try_status().ok()?.master.map(|name| cluster.index(&name))
    })
}

fn heals(mut cluster: Cluster, oids: &[u64]) {
    wait_for_master(&cluster);
    let running = cluster.running();
    (0..3).filter(|i| !running.contains(i)).for_each(|i| cluster.launch(i));
    cluster.wait_level();
    (0..3).for_each(|i| has_everything(&cluster, i, oids));
    let orphans = cluster.ctl(&["orphans", "list"]).done().stdout;
    assert!(!orphans.contains("incomplete transaction"), "{orphans}");
    cluster.finish();
}

#[test]
fn transactions_lengths_and_ends_are_restored_after_a_kill() {
    let (mut cluster, oids) = packed();
    restart_damaged(
        &mut cluster,
        true,
        [
            &|file| vec![data_of(file, 14), file_len(file) - 3],
            &|file| vec![tail(file) + 5, data_of(file, 20)],
            &|file| vec![data_of(file, 14) + 1, data_of(file, 24)],
        ],
    );
    heals(cluster, &oids);
}

#[test]
fn bases_offset_maps_and_seals_are_restored_after_a_stop() {
    let (mut cluster, oids) = packed();
    restart_damaged(
        &mut cluster,
        false,
        [
            &|file| vec![14, data_of(file, 15)],
            &|file| vec![offset_map(file) + 26, data_of(file, 5)],
            &|file| vec![tail(file) - 2],
        ],
    );
    heals(cluster, &oids);
}

#[test]
fn two_nodes_restore_the_same_transaction_while_the_third_is_down() {
    let (mut cluster, oids) = packed();
    let at = |nth: u64| move |file: &Path| vec![data_of(file, 18) + nth];
    restart_damaged(&mut cluster, true, [&at(10), &at(11), &|_| Vec::new()]);
    heals(cluster, &oids);
}

/// A clean stop saves the table of checksums, so both nodes open their files and try to repair the block in place.
#[test]
fn two_nodes_restore_the_same_block_of_the_base_while_the_third_is_down() {
    let (mut cluster, oids) = packed();
    let at = |nth: u64| move |_: &Path| vec![3 * BLOCK + nth];
    restart_damaged(&mut cluster, false, [&at(10), &at(2000), &|_| Vec::new()]);
    heals(cluster, &oids);
}

#[test]
fn the_same_damage_everywhere_is_kept_and_named_and_a_backup_repairs_it() {
    let (mut cluster, oids) = packed();
    let backup = cluster.dir().join("backup.durus");
    // It lacks the last commits, as backups do.
    let mut bytes = fs::read(cluster.nodes[0].file()).expect("read a data file");
    bytes.truncate(data_of(&cluster.nodes[0].file(), 20) as usize);
    fs::write(&backup, bytes).expect("write the backup");
    let at = |file: &Path| vec![data_of(file, 16)];
    restart_damaged(&mut cluster, true, [&at, &at, &at]);
    let status = cluster.wait_for("all nodes to give up", |cluster| {
        let status = cluster.try_status().ok()?;
        let next = status.next.concat();
        assert!(!next.contains("recovers automatically"), "{next}");
        status.nodes.iter().all(|node| node.state.contains("no other node can")).then_some(status)
    });
    assert!(status.summary.contains("no node that answers has these bytes intact"), "{status:?}");
    // The advice is for the first node that has given up, and n2 learns only from a heartbeat that n1 has.
    let repair = cluster.advice(1, "n1/current.durus --from BACKUP");
    assert!(repair.starts_with("packmaster shelf repair "), "{repair}");
    cluster.kill(0);
    cluster.type_line(&repair.replace("BACKUP", backup.to_str().expect("a plain path"))).done();
    cluster.launch(0);
    heals(cluster, &oids);
}

#[test]
fn a_backup_completes_a_file_after_all_nodes_have_started_without_its_end() {
    let (mut cluster, _) = packed();
    (0..3).for_each(|i| _ = cluster.terminate(i));
    let file = cluster.nodes[0].file();
    let backup = cluster.dir().join("backup.durus");
    fs::copy(&file, &backup).expect("copy a data file");
    let short = data_of(&file, 20);
    for i in 0..3 {
        let file = fs::File::options().write(true).open(cluster.nodes[i].file());
        file.and_then(|file| file.set_len(short)).expect("truncate a data file");
        cluster.launch(i);
        cluster.wait_logged(i, "node is up", 2);
    }
    cluster.kill(0);
    let repair = format!("packmaster shelf repair {} --from {}", file.display(), backup.display());
    let repaired = cluster.type_line(&repair);
    assert_eq!(repaired.code, Some(1), "the repair cannot know that nothing else is missing");
    assert!(fs::read(file).unwrap() == fs::read(backup).unwrap(), "{}", repaired.stderr);
}

#[test]
fn verify_does_not_wait_for_a_repair_that_no_node_can_supply() {
    let (cluster, _) = packed();
    cluster.nodes.iter().for_each(|node| spoil(&node.file(), data_of(&node.file(), 16)));
    // The first run finds the damage. The second one cannot begin before the repair.
    for _ in 0..2 {
        let verified = cluster.type_line("packmaster ctl verify --wait --timeout 3s");
        assert_eq!(verified.code, Some(1), "{}", verified.stderr);
        assert_eq!(verified.stdout.lines().count(), 3, "{}", verified.stdout);
    }
}

/// The note of what is synced is a second behind, so the kill leaves acknowledged commits after it.
#[test]
fn a_single_node_keeps_its_last_commits_if_a_bit_of_them_flips() {
    let mut cluster = Builder::default().nodes(1).start();
    let mut oids = Vec::new();
    for in_length in [false, true] {
        let before = file_len(&cluster.nodes[0].file());
        oids = store(&cluster, &oids, oids.len() as u8 + 1);
        cluster.kill(0);
        let file = cluster.nodes[0].file();
        flip(&file, if in_length { before + 4 } else { data_of(&file, OBJECTS) + 7 });
        cluster.launch(0);
        wait_for_master(&cluster);
        has_everything(&cluster, 0, &oids);
    }
    let log = cluster.nodes[0].log_text();
    assert!(!log.contains("ends inside") && !log.contains("never reached the disk"), "{log}");
    cluster.finish();
}

/// A sector of zeros is also what a power failure leaves of commits that were never acknowledged.
#[test]
fn a_single_node_does_not_cut_off_commits_behind_a_zeroed_sector_after_a_kill() {
    let mut cluster = Builder::default().nodes(1).start();
    let oids = store(&cluster, &[], 1);
    cluster.kill(0);
    let (file, backup) = (cluster.nodes[0].file(), cluster.dir().join("backup.durus"));
    fs::copy(&file, &backup).expect("copy the data file");
    let sector = data_of(&file, OBJECTS - 1).next_multiple_of(512);
    let opened = fs::File::options().write(true).open(&file).expect("open the data file");
    opened.write_all_at(&[0; 512], sector).expect("write zeros");
    cluster.launch(0);
    cluster.wait_logged(0, "node is up", 2);
    let log = cluster.nodes[0].log_text();
    assert!(log.contains("the file is damaged"), "{log}");
    cluster.terminate(0);
    let repair = format!("packmaster shelf repair {} --from {}", file.display(), backup.display());
    cluster.type_line(&repair).done();
    cluster.launch(0);
    wait_for_master(&cluster);
    has_everything(&cluster, 0, &oids);
    cluster.finish();
}

#[test]
fn an_import_refuses_a_file_with_commits_behind_a_wrong_length() {
    let dir = tempfile::tempdir().expect("create a directory");
    let (file, base) = (dir.path().join("shop.durus"), [(0, &b"root"[..], &[][..])]);
    fs::write(&file, plain_file(&base, &[&base, &base])).expect("write a Durus file");
    flip(&file, plain_file(&base, &[]).len() as u64 + 3);
    let mut cluster = Builder::default().nodes(1).import(&file).prepare();
    cluster.launch(0);
    assert!(!cluster.wait_ended(0).success());
    let log = cluster.nodes[0].log_text();
    assert!(log.contains("another transaction follows") && log.contains("shelf verify"), "{log}");
}
