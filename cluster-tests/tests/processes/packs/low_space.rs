//! Small disks that fill with garbage or with live data, while nobody asks for a pack.

use cluster_tests::binary::{RELEASE_0_4, release};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::fixture::print;
use cluster_tests::stock_client::StockClient;
use packmaster_core::admin::model::Status;
use packmaster_core::admin::problems::{Problem, Severity};
use serde_json::Value;

use crate::copies::own_archive::{archived, set};
use crate::faults::real_faults::small_disks;

const DISK_MIB: u32 = 64;
const SETTING: &str = "pack.on_low_space";

/// Replaces the object at `key` with one of 1 MiB. The old object becomes unreachable, which only a mark can tell.
pub fn store(client: &mut StockClient, key: usize) {
    client.commit(&format!("import os; root[{key}] = Dict(data=os.urandom(1 << 20))"));
}

/// Commits `mib` MiB of garbage, and lets another program take all but `free_mib` of each disk.
fn make_garbage(cluster: &Cluster, mib: usize, free_mib: u64) {
    let mut client = StockClient::connect(cluster.nodes[cluster.master()].durus);
    (0..=mib).for_each(|_| store(&mut client, 0));
    cluster.nodes.iter().for_each(|node| node.small_disk().fill(free_mib << 20));
}

pub fn wait_generation(cluster: &Cluster, number: u64) {
    cluster.wait_for("the pack", |cluster| {
        let status = cluster.try_status().ok()?;
        let mut running = status.nodes.iter().filter(|node| node.answering);
        running.any(|node| node.generation >= number).then_some(())
    });
}

pub fn wait_problem(cluster: &Cluster, code: &str) -> Problem {
    cluster.wait_for(code, |cluster| {
        let status: Status = serde_json::from_str(&cluster.ctl(&["status"]).stdout).ok()?;
        status.problems.into_iter().find(|problem| problem.code == code)
    })
}

pub fn wait_no_problem(cluster: &Cluster) {
    cluster.wait_for("the check to pass", |cluster| {
        (cluster.ctl(&["status", "--check"]).code == Some(0)).then_some(())
    });
}

pub fn packs_started(cluster: &Cluster) -> usize {
    let history = cluster.ctl(&["history"]).done().json();
    let decisions = history["decisions"].as_array().unwrap();
    decisions.iter().filter(|decision| decision["what"] == "pack start").count()
}

pub fn low_space_setting(cluster: &Cluster) -> Value {
    let shown = cluster.ctl(&["config", "show"]).done().json();
    let mut settings = shown["settings"].as_array().unwrap().iter();
    settings.find(|setting| setting["name"] == SETTING).unwrap()["value"].clone()
}

/// What the files were kept for that this node has released, once there are `count`.
fn wait_released(cluster: &Cluster, node: usize, count: usize) -> Vec<String> {
    cluster.wait_for("the release of a file", |cluster| {
        let listing = cluster.ctl_on(node, &["generations"]).json();
        let released = listing["nodes"][node]["released"].as_array()?;
        let kept_for = released.iter().map(|file| file["kept_for"].as_str().unwrap().to_owned());
        (released.len() >= count).then(|| kept_for.collect())
    })
}

#[test]
fn unreachable_objects_are_packed_at_any_hour_and_the_older_file_is_released() {
    if !small_disks("low space") {
        return;
    }
    let cluster = Builder::default().nodes(1).small_disks_mib(DISK_MIB).start();
    assert_eq!(low_space_setting(&cluster), "on");
    let hour = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 3600;
    set(&cluster, "pack.hours", &format!("{}-{}", (hour + 11) % 24, (hour + 12) % 24));
    for generation in [2, 3] {
        // By the estimate alone, which takes all 8 MiB for live, a pack would not fit.
        make_garbage(&cluster, 7, 21);
        wait_generation(&cluster, generation);
        cluster.nodes[0].small_disk().fill(19 << 20);
        let released = wait_released(&cluster, 0, generation as usize - 1);
        assert!(released.iter().all(|kept_for| kept_for == "settings"), "{released:?}");
        cluster.nodes[0].small_disk().empty();
        wait_no_problem(&cluster);
    }
    assert_eq!(packs_started(&cluster), 2);
    cluster.finish();
}

#[test]
fn the_setting_and_a_pause_hold_the_pack_back_and_the_advice_starts_it() {
    if !small_disks("low space") {
        return;
    }
    let cluster = Builder::default().nodes(1).small_disks_mib(DISK_MIB).start();
    set(&cluster, SETTING, "off");
    make_garbage(&cluster, 7, 22);
    let problem = wait_problem(&cluster, "pack_needed");
    assert_eq!(cluster.ctl(&["status", "--check"]).code, Some(1));
    assert_eq!(packs_started(&cluster), 0);
    cluster.type_line(&problem.advice).done();
    wait_no_problem(&cluster);

    cluster.nodes[0].small_disk().empty();
    set(&cluster, SETTING, "default");
    cluster.ctl(&["pause"]).done();
    // Too little for an ordinary pack, but enough for one that is the only way to free space.
    make_garbage(&cluster, 7, 14);
    let problem = wait_problem(&cluster, "pack_needed");
    assert_eq!(packs_started(&cluster), 1);
    cluster.type_line(&problem.advice).done();
    wait_generation(&cluster, 3);
    cluster.nodes[0].small_disk().empty();
    wait_no_problem(&cluster);
    cluster.finish();
}

#[test]
fn live_data_causes_a_warning_and_no_pack_until_some_of_it_is_deleted() {
    if !small_disks("low space") {
        return;
    }
    let mut cluster = Builder::default().nodes(1).small_disks_mib(DISK_MIB).start();
    let mut client = StockClient::connect(cluster.nodes[0].durus);
    (0..8).for_each(|key| store(&mut client, key));
    cluster.nodes[0].small_disk().fill(31 << 20);
    cluster.wait_for("the warning with the growth", |cluster| {
        wait_problem(cluster, "disk_too_small").text.contains("per day").then_some(())
    });
    assert!(cluster.terminate(0).success());
    cluster.launch(0);
    wait_problem(&cluster, "disk_too_small");
    assert_eq!(packs_started(&cluster), 0);

    cluster.nodes[0].small_disk().fill(21 << 20);
    wait_problem(&cluster, "no_space_for_pack");
    StockClient::connect(cluster.nodes[0].durus).commit("root.clear()");
    wait_generation(&cluster, 2);
    wait_no_problem(&cluster);
    assert_eq!(packs_started(&cluster), 1);
    cluster.finish();
}

#[test]
fn a_request_for_a_pack_ends_the_pause_between_marks() {
    if !small_disks("low space") {
        return;
    }
    let cluster = Builder::default().small_disks_mib(DISK_MIB).start();
    let mut client = StockClient::connect(cluster.nodes[0].durus);
    (0..32).for_each(|key| store(&mut client, key));
    let pack = || cluster.ctl(&["pack", "--wait"]);
    let refused = pack();
    assert_eq!(refused.code, Some(1));
    assert!(
        refused.stdout.contains("free up space") && !refused.stdout.contains("searching"),
        "{}",
        refused.stdout
    );
    wait_problem(&cluster, "measuring_paused");
    client.commit("root.clear()");
    cluster.wait_level();
    pack().done();
    cluster.finish();
}

#[test]
fn the_status_says_that_packs_are_paused_and_an_administrator_need_not_wait() {
    let cluster = Builder::default().nodes(1).start();
    store(&mut StockClient::connect(cluster.nodes[0].durus), 0);
    set(&cluster, "pack.rate", "1KiB");
    set(&cluster, "pack.bytes", "1KiB");
    cluster.wait_logged(0, "pack: marking", 1);
    cluster.ctl(&["pack", "--cancel"]).done();
    assert!(wait_problem(&cluster, "packs_paused").text.contains("cancelled"));
    set(&cluster, "pack.rate", "default");
    cluster.ctl(&["pack", "--wait"]).done();
    assert!(!cluster.ctl(&["status"]).stdout.contains("packs_paused"));
    cluster.finish();
}

#[test]
fn commits_leave_a_slow_pack_the_space_that_it_needs() {
    if !small_disks("low space") {
        return;
    }
    let cluster = Builder::default().nodes(1).small_disks_mib(DISK_MIB).start();
    set(&cluster, SETTING, "off");
    make_garbage(&cluster, 5, 12);
    wait_problem(&cluster, "pack_needed");
    set(&cluster, "pack.rate", "1KiB");
    cluster.ctl(&["pack"]).done();
    cluster.wait_logged(0, "pack: marking", 1);
    let mut client = StockClient::connect(cluster.nodes[0].durus);
    let line = "c.abort(); import os; root[0] = Dict(data=os.urandom(1 << 20)); c.commit()";
    let stored = (0..10).take_while(|_| client.run(line) == "done").count();
    assert!((1..5).contains(&stored), "{stored} commits");
    set(&cluster, "pack.rate", "default");
    wait_generation(&cluster, 2);
    store(&mut client, 0);
    cluster.finish();
}

#[test]
fn a_master_whose_disk_is_nearly_full_stays_until_the_pack_has_ended() {
    if !small_disks("low space") {
        return;
    }
    let cluster = Builder::default().small_disks_mib(DISK_MIB).start();
    let master = cluster.master();
    let name = cluster.nodes[master].name.clone();
    make_garbage(&cluster, 1, 50);
    cluster.wait_level();
    set(&cluster, "pack.rate", "1KiB");
    cluster.ctl(&["pack"]).done();
    cluster.wait_logged(master, "pack: marking", 1);
    cluster.nodes[master].small_disk().fill(15 << 20);
    for node in 0..3 {
        cluster.wait_for("the report of the master's disk", |cluster| {
            let json = cluster.ctl_on(node, &["status"]).stdout;
            let status: Status = serde_json::from_str(&json).ok()?;
            status.node(&name)?.failing.as_ref().map(drop)
        });
    }
    set(&cluster, "pack.rate", "default");
    wait_generation(&cluster, 2);
    assert_eq!(packs_started(&cluster), 1);
    cluster.nodes[master].small_disk().empty();
    cluster.wait_healthy();
    cluster.finish();
}

#[test]
fn one_small_disk_starts_a_pack_while_another_voter_is_down() {
    if !small_disks("low space") {
        return;
    }
    let mut cluster = Builder::default().small_disks_mib(2 * DISK_MIB).start();
    let master = cluster.master();
    let small = (master + 1) % 3;
    let down = (master + 2) % 3;
    assert!(cluster.terminate(down).success());
    let mut client = StockClient::connect(cluster.nodes[master].durus);
    (0..7).for_each(|_| store(&mut client, 0));
    cluster.nodes[small].small_disk().fill(21 << 20);
    wait_generation(&cluster, 2);
    assert_eq!(wait_released(&cluster, small, 1), ["member"]);
    cluster.launch(down);
    cluster.nodes[small].small_disk().empty();
    cluster.wait_healthy();
    cluster.wait_level();
    cluster.finish();
}

#[test]
fn files_for_the_archive_are_released_last_and_their_space_becomes_free() {
    if !small_disks("low space") {
        return;
    }
    let cluster = Builder::default().nodes(1).small_disks_mib(DISK_MIB).start();
    let disk = cluster.nodes[0].small_disk();
    let archive = cluster.dir().join("archive");
    set(&cluster, SETTING, "off");
    set(&cluster, "keep.generations", "5");
    set(&cluster, "archive.url", archive.to_str().unwrap());
    let mut client = StockClient::connect(cluster.nodes[0].durus);
    (0..4).for_each(|_| store(&mut client, 0));
    cluster.ctl(&["pack", "--wait"]).done();
    (0..4).for_each(|_| store(&mut client, 0));
    archived(&cluster, 1);
    std::fs::rename(&archive, cluster.dir().join("unmounted")).unwrap();
    std::fs::write(&archive, "not a directory").unwrap();
    cluster.ctl(&["pack", "--wait"]).done();

    disk.fill(19 << 20);
    assert_eq!(wait_released(&cluster, 0, 1), ["settings"]);
    let wait_free = |mib: u64| {
        cluster.wait_for("the space of the file", |_| (disk.free_bytes() > mib << 20).then_some(()))
    };
    wait_free(21);
    disk.fill(18 << 20);
    assert_eq!(wait_released(&cluster, 0, 2), ["settings", "archive"]);
    wait_free(21);
    wait_problem(&cluster, "needed_file_released");
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_a_cluster_of_release_0_4_gets_the_command_and_can_still_go_back() {
    let Some(old) = release(RELEASE_0_4) else {
        return print("SKIPPED: upgrade: this checkout lacks the commit of 0.4.0");
    };
    if !small_disks("low space") {
        return;
    }
    let mut cluster =
        Builder::default().nodes(1).old_release(&old).small_disks_mib(DISK_MIB).start();
    cluster.upgrade_all_at_once();
    assert_eq!(low_space_setting(&cluster), "off");
    make_garbage(&cluster, 7, 22);
    let problem = wait_problem(&cluster, "pack_needed");
    assert_eq!(packs_started(&cluster), 0);
    cluster.type_line(&problem.advice).done();
    // The peer port of an old directory stays open, which fails the check.
    cluster.wait_for("the end of the other problems", |cluster| {
        let status: Status = serde_json::from_str(&cluster.ctl(&["status"]).stdout).ok()?;
        let failing = status.problems.iter().filter(|it| it.severity != Severity::Info);
        failing.map(|it| &it.code).eq(["peer_port_unchecked"]).then_some(())
    });
    assert!(cluster.terminate(0).success());
    cluster.launch_by(0, std::process::Command::new(&old));
    cluster.old_ctl = Some(old);
    cluster.wait_healthy();
    cluster.finish();
}
