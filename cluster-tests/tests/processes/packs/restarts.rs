//! Packs that meet a restart, a pause or a promote, and the work after a missed pack.

use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::stock_client::StockClient;

use super::low_space::{store, wait_generation};
use crate::copies::own_archive::set;
use crate::faults::real_faults::small_disks;

fn store_mib(cluster: &Cluster, keys: impl Iterator<Item = usize>) {
    let mut client = StockClient::connect(cluster.nodes[cluster.master()].durus);
    keys.for_each(|key| store(&mut client, key));
}

fn start_slow_pack(cluster: &Cluster) {
    set(cluster, "pack.rate", "1KiB");
    cluster.ctl(&["pack"]).done();
    cluster.wait_logged(cluster.master(), "pack: marking", 1);
}

fn wait_for_reason(cluster: &Cluster, words: &str) {
    cluster.wait_for(words, |cluster| {
        cluster.ctl(&["status"]).json()["pack_waits"].as_str()?.contains(words).then_some(())
    });
}

fn wait_all_in_generation(cluster: &Cluster, number: u64) {
    cluster.wait_for("the generation on every node", |cluster| {
        let status = cluster.try_status().ok()?;
        status.nodes.iter().all(|node| node.generation == number).then_some(())
    });
}

#[test]
fn a_slave_that_restarts_after_its_build_uses_that_file() {
    let mut cluster = Cluster::start();
    store_mib(&cluster, 0..3);
    let slave = (cluster.master() + 1) % 3;
    start_slow_pack(&cluster);
    cluster.ctl(&["pause"]).done();
    set(&cluster, "pack.rate", "default");
    wait_for_reason(&cluster, "ctl resume");
    store_mib(&cluster, 0..1);

    cluster.kill(slave);
    cluster.launch(slave);
    cluster.wait_logged(slave, "verifying the base that this node has finished", 1);
    cluster.wait_for("the file in the listing", |cluster| {
        let listing = cluster.ctl_on(slave, &["generations"]).json();
        let name = cluster.nodes[slave].name.as_str();
        let is_listed = |file: &serde_json::Value| file["node"] == name && file["in_use"] == true;
        listing["new_files"].as_array()?.iter().any(is_listed).then_some(())
    });
    cluster.ctl(&["resume"]).done();
    wait_all_in_generation(&cluster, 2);
    let log = cluster.nodes[slave].log_text();
    assert_eq!(log.matches(": building").count(), 1, "{log}");
    cluster.wait_level();
    cluster.finish();
}

#[test]
fn promote_and_drain_say_that_they_discard_a_pack() {
    let cluster = Cluster::start();
    store_mib(&cluster, 0..1);
    cluster.wait_level();
    let target = cluster.nodes[(cluster.master() + 1) % 3].name.clone();
    start_slow_pack(&cluster);
    let message = |words: &[&str]| cluster.ctl(words).done().json()["message"].to_string();
    assert!(message(&["promote", &target, "--dry-run"]).contains("A pack is running"));
    assert!(message(&["promote", &target]).contains("discarded the work of a pack"));
    cluster.wait_logged(cluster.master(), "pack: marking", 1);
    assert!(message(&["drain", &target]).contains("discarded the work of a pack"));
    set(&cluster, "pack.rate", "default");
    wait_all_in_generation(&cluster, 2);
    cluster.finish();
}

/// At its rate, the rebase would take hours.
#[test]
fn a_rebase_is_not_throttled_once_commits_need_its_node() {
    let mut cluster = Cluster::start();
    store_mib(&cluster, 0..3);
    cluster.wait_level();
    let [master, back] = [0, 1].map(|nth| (cluster.master() + nth) % 3);
    cluster.kill(back);
    cluster.wait_missed(back);
    cluster.ctl(&["pack", "--wait"]).done();
    set(&cluster, "pack.rate", "1KiB");
    cluster.launch(back);
    cluster.wait_logged(back, "rebasing: building", 1);
    cluster.kill(master);
    store_mib(&cluster, 0..1);
    cluster.launch(master);
    wait_all_in_generation(&cluster, 2);
    cluster.wait_level();
    cluster.finish();
}

#[test]
fn a_node_that_has_missed_more_garbage_than_live_data_fetches_the_base() {
    let mut cluster = Cluster::start();
    store_mib(&cluster, 0..2);
    cluster.wait_level();
    let away = (cluster.master() + 1) % 3;
    cluster.kill(away);
    cluster.wait_missed(away);
    store_mib(&cluster, [0; 8].into_iter());
    cluster.ctl(&["pack", "--wait"]).done();
    cluster.launch(away);
    cluster.wait_level();
    let rebases = &cluster.ctl_on(away, &["status"]).json()["nodes"][away]["rebases"];
    assert_eq!(rebases["last"]["method"], "base", "{rebases}");
    cluster.finish();
}

#[test]
fn a_backup_is_restored_on_a_small_disk_and_refused_with_the_sizes_on_a_full_one() {
    if !small_disks("a restore from a file") {
        return;
    }
    let cluster = Builder::default().nodes(1).small_disks_mib(64).start();
    store_mib(&cluster, 0..2);
    let backup = cluster.dir().join("night.durus");
    cluster.ctl(&["backup", backup.to_str().unwrap()]).done();
    let other = Builder::default().nodes(1).small_disks_mib(64).start();
    // A pack of these would not fit.
    store_mib(&other, 5..29);
    let restore = ["restore", "--from", backup.to_str().unwrap(), "--yes"];
    other.ctl(&restore).done();
    wait_generation(&other, 2);

    let disk = other.nodes[0].small_disk();
    disk.fill(16 << 20);
    other.wait_for("the earlier state to yield", |_| (disk.free_bytes() > 32 << 20).then_some(()));
    disk.fill(16 << 20);
    let refused = other.ctl(&restore);
    assert_eq!(refused.code, Some(1));
    assert!(format!("{}{}", refused.stdout, refused.stderr).contains("must stay free for commits"));
    cluster.finish();
}
