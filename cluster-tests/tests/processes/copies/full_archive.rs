//! An archive whose directory is full gets room from the folders that have expired.

use std::collections::BTreeSet;
use std::path::PathBuf;

use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::disks::SmallDisk;
use cluster_tests::stock_client::StockClient;

use crate::copies::own_archive::{archived, set, wait_archive};
use crate::faults::real_faults::small_disks;
use crate::support::standby::{Standby, put};

const ARCHIVE: &str = "store/shop";

fn folders(standby: &Standby) -> BTreeSet<PathBuf> {
    standby.objects(ARCHIVE).iter().map(|object| object.parent().unwrap().to_owned()).collect()
}

/// Makes the first folder larger than all later ones together, so that its removal makes room for them.
fn store_garbage(cluster: &Cluster) {
    let mut client = StockClient::connect(cluster.nodes[0].durus);
    client.run("import os; root['n'] = os.urandom(400_000); c.commit()");
    put(cluster.nodes[0].durus, 0);
}

/// Archives two generations, fills the store, and packs once more. Returns the oldest folder.
fn fill_before_a_pack(cluster: &Cluster, standby: &Standby, store: &SmallDisk) -> PathBuf {
    set(cluster, "archive.every", "1s");
    set(cluster, "archive.url", standby.path(ARCHIVE).to_str().unwrap());
    archived(cluster, 0);
    store_garbage(cluster);
    cluster.ctl(&["pack", "--wait"]).done();
    archived(cluster, 1);
    store.fill(0);
    cluster.ctl(&["pack", "--wait"]).done();
    put(cluster.nodes[0].durus, 2);
    wait_archive(cluster, "the error", |archive| archive["error"].is_string());
    folders(standby).pop_first().unwrap()
}

#[test]
fn a_shorter_keep_makes_room_although_every_node_has_failed_to_upload() {
    if !small_disks("full archive") {
        return;
    }
    let standby = Standby::new(None);
    let store = SmallDisk::mount(&standby.path("store"), 2).unwrap();
    let cluster = Cluster::start();
    let oldest = fill_before_a_pack(&cluster, &standby, &store);
    (0..3).for_each(|node| cluster.wait_logged(node, "the archive can't be updated", 1));
    assert!(oldest.exists());

    set(&cluster, "archive.keep", "1s");
    archived(&cluster, 3);
    assert!(!folders(&standby).contains(&oldest));
    wait_archive(&cluster, "a sound archive with one folder", |archive| {
        folders(&standby).len() == 1
            && ["error", "fault", "gap"].iter().all(|key| archive[key].is_null())
    });
    assert_eq!(standby.restored(ARCHIVE, ""), 3);
    cluster.wait_level();
    cluster.finish();
}

#[test]
fn a_node_that_starts_with_a_full_store_prunes_it() {
    if !small_disks("full archive") {
        return;
    }
    let standby = Standby::new(None);
    let store = SmallDisk::mount(&standby.path("store"), 2).unwrap();
    let mut cluster = Builder::default().nodes(1).start();
    let oldest = fill_before_a_pack(&cluster, &standby, &store);
    cluster.kill(0);
    cluster.launch(0);
    cluster.wait_healthy();
    cluster.wait_logged(0, "the archive can't be updated", 2);

    set(&cluster, "archive.keep", "1s");
    archived(&cluster, 3);
    assert!(!folders(&standby).contains(&oldest));
    cluster.finish();
}

#[test]
fn replicate_prunes_a_full_store_and_uploads_in_the_same_run() {
    if !small_disks("full archive") {
        return;
    }
    let standby = Standby::new(None);
    let store = SmallDisk::mount(&standby.path("store"), 2).unwrap();
    let cluster = Builder::default().nodes(1).start();
    let node = &cluster.nodes[0];
    let replicate =
        format!("packmaster replicate -s node:{} -d replica.durus --archive {ARCHIVE}", node.peer);
    store_garbage(&cluster);
    for n in [1, 2] {
        standby.run(&replicate).done();
        cluster.ctl(&["pack", "--wait"]).done();
        put(node.durus, n);
    }
    store.fill(0);
    let before = folders(&standby);
    standby.run(&format!("{replicate} --archive-keep 30days")).refused("No space left");
    assert_eq!(folders(&standby), before);

    standby.wait_for("the oldest folder to expire", || {
        standby.run(&format!("{replicate} --archive-keep 1s")).code == Some(0)
    });
    assert!(!folders(&standby).contains(before.first().unwrap()));
    assert_eq!(standby.restored(ARCHIVE, ""), 2);
    cluster.finish();
}
