//! What `ctl restore` says before it acts, its interruption, and the command that takes it back.

use std::fs;
use std::io::{BufRead, Read};
use std::path::PathBuf;
use std::process::Stdio;

use cluster_tests::child::{Limited, Running};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::stock_client::StockClient;
use rustix::process::{Pid, Signal, kill_process};

use crate::copies::own_archive::{archived, set};
use crate::copies::restore::{restore, seq};
use crate::faults::real_faults::small_disks;
use crate::support::common::python;
use crate::support::standby::{Standby, flip, put};

fn n(cluster: &Cluster) -> String {
    StockClient::connect(cluster.nodes[0].durus).run("result = root['n']")
}

/// Returns the command that takes the restore back.
fn restore_to(cluster: &Cluster, seq: &str) -> String {
    let message = restore(cluster, &["--at-seq", seq])["message"].take();
    format!("{} --yes", message.as_str().unwrap().split("to take this back: ").nth(1).unwrap())
}

fn wait_generations(cluster: &Cluster, wanted: &[u64]) {
    cluster.wait_for("the nodes to keep just these generations", |cluster| {
        let nodes = cluster.ctl(&["generations"]).json()["nodes"].take();
        let has_them = |node: &serde_json::Value| {
            node["generations"].as_array().unwrap().iter().map(|kept| &kept["number"]).eq(wanted)
        };
        nodes.as_array()?.iter().all(has_them).then_some(())
    });
}

#[test]
fn the_state_before_a_restore_outlasts_limits_packs_and_restores_until_it_is_released() {
    let cluster = Cluster::start();
    set(&cluster, "keep.bytes", "1B");
    put(cluster.nodes[0].durus, 1);
    let early = seq(&cluster);
    put(cluster.nodes[0].durus, 2);
    let first_way_back = restore_to(&cluster, &early);
    assert_eq!(restore(&cluster, &["--at-seq", &early])["changes_nothing"], true);
    put(cluster.nodes[0].durus, 3);
    cluster.ctl(&["pack", "--wait"]).done();
    let second_way_back = restore_to(&cluster, &early);
    cluster.ctl(&["pack", "--wait"]).done();
    wait_generations(&cluster, &[1, 3, 5]);
    for (way_back, wanted) in [(first_way_back, "2"), (second_way_back, "3")] {
        cluster.type_line(&way_back).done();
        assert_eq!(n(&cluster), wanted);
    }
    cluster.ctl_on(1, &["restore", "--release"]).done();
    wait_generations(&cluster, &[7]);
    cluster.wait_level();
    cluster.finish();
}

/// A backup of a packed database. A node that imports it stores it under the name of generation 1.
pub fn backup_of_generation_2(standby: &Standby) -> PathBuf {
    let (cluster, backup) = (Builder::default().nodes(1).start(), standby.path("packed.durus"));
    put(cluster.nodes[0].durus, 0);
    cluster.ctl(&["pack", "--wait"]).done();
    cluster.ctl(&["backup", backup.to_str().unwrap()]).done();
    cluster.finish();
    backup
}

#[test]
fn the_state_before_a_restore_is_also_kept_in_an_imported_backup() {
    let standby = Standby::new(None);
    let mut cluster = Builder::default().nodes(1).import(&backup_of_generation_2(&standby)).start();
    set(&cluster, "keep.bytes", "1B");
    put(cluster.nodes[0].durus, 1);
    let early = seq(&cluster);
    put(cluster.nodes[0].durus, 2);
    let way_back = restore_to(&cluster, &early);
    cluster.terminate(0);
    cluster.launch(0);
    cluster.wait_healthy();
    cluster.ctl(&["pack", "--wait"]).done();
    wait_generations(&cluster, &[2, 4]);
    cluster.type_line(&way_back).done();
    assert_eq!(n(&cluster), "2");
    cluster.finish();
}

#[test]
fn a_plan_counts_commits_of_all_branches_and_refuses_a_time_before_the_first() {
    let cluster = Builder::default().nodes(1).start();
    let commit = |value| {
        put(cluster.nodes[0].durus, value);
        seq(&cluster)
    };
    let (fork, first_branch) = (commit(1), commit(2));
    restore_to(&cluster, &fork);
    let second_branch = commit(3);
    restore_to(&cluster, &first_branch);
    commit(4);
    let plan = cluster.ctl(&["restore", "--dry-run", "--at-seq", &second_branch]).done().json();
    assert_eq!(plan["commits_given_up"], 2, "those of the values 2 and 4");
    let early = cluster.ctl(&["restore", "--dry-run", "--at-time", "2020-01-01"]);
    assert!(
        early.code != Some(0) && format!("{early:?}").contains("was created after that time"),
        "{early:?}"
    );
    cluster.finish();
}

#[test]
fn that_state_yields_to_a_pack_and_to_commits_that_need_its_space() {
    if !small_disks("way back") {
        return;
    }
    let cluster = Builder::default().nodes(1).small_disks_mib(128).start();
    let (disk, mut client) =
        (cluster.nodes[0].small_disk(), StockClient::connect(cluster.nodes[0].durus));
    let leave_free = |mib: u64| {
        disk.fill(mib << 20);
        cluster.wait_for("the node to see it", |cluster| {
            (cluster.ctl(&["status"]).json()["nodes"][0]["disk"]["free_bytes"].as_u64()? >> 20)
                .abs_diff(mib)
                .le(&1)
                .then_some(())
        });
    };
    let says = |text: &str| {
        cluster.wait_for(text, |cluster| {
            cluster.try_status().ok()?.summary.contains(text).then_some(())
        })
    };
    client.commit("import os; root['n'] = 1; root['ballast'] = Dict(data=os.urandom(16 << 20))");
    let early = seq(&cluster);
    client.commit("root['n'] = 2");
    leave_free(56);
    let plan = restore(&cluster, &["--at-seq", &early]);
    assert!(
        plan["warnings"][0].as_str().unwrap().contains("deletes that state at the next pack"),
        "{plan}"
    );
    cluster.wait_for("the pack", |cluster| {
        (cluster.ctl(&["pack", "--wait"]).code == Some(0)).then_some(())
    });
    says("deleted the states from before restores (up to generation 1)");

    disk.empty();
    let early = seq(&cluster);
    client.commit("root['n'] = 3");
    leave_free(60);
    restore_to(&cluster, &early);
    wait_generations(&cluster, &[3, 4]);
    disk.fill(20 << 20);
    says("deleted the states from before restores (up to generation 3)");
    cluster.finish();
}

#[test]
fn an_interrupted_restore_is_cancelled_and_leaves_no_upload() {
    let (cluster, standby) = (Builder::default().nodes(1).start(), Standby::new(None));
    put(cluster.nodes[0].durus, 1);
    let file = standby.path("other.durus");
    python(&format!(
        "import os, durus.connection, durus.file_storage, durus.persistent_dict as d\n\
         c = durus.connection.Connection(durus.file_storage.FileStorage({file:?}))\n\
         c.get_root()['all'] = [d.PersistentDict(data=os.urandom(100_000)) for _ in range(30)]\nc.commit()"
    ));
    set(&cluster, "pack.rate", "10KiB");
    let line = format!("exec packmaster ctl restore --yes --from {}", file.display());
    let mut ctl = Running::start(cluster.shell(&line).stderr(Stdio::piped()));
    let mut said = ctl.take_stderr();
    said.read_line(&mut String::new()).unwrap();
    cluster.wait_for("the restore", |cluster| {
        cluster.ctl(&["status"]).json()["restoring"].is_string().then_some(())
    });
    let refusal = cluster.ctl(&["restore", "--yes", "--at-seq", "2"]);
    assert!(refusal.stderr.contains("ctl pack --cancel"), "{refusal:?}");
    kill_process(Pid::from_child(&ctl), Signal::INT).unwrap();
    let mut rest = String::new();
    said.read_to_string(&mut rest).unwrap();
    assert!(
        ctl.status_in_time().unwrap().code() == Some(1) && rest.contains("the state is unchanged"),
        "{rest}"
    );
    assert!(cluster.ctl(&["status"]).json()["restoring"].is_null() && n(&cluster) == "1");
    let mut names =
        fs::read_dir(&cluster.nodes[0].data).unwrap().map(|entry| entry.unwrap().file_name());
    assert!(!names.any(|name| name.to_string_lossy().starts_with("upload")));
    cluster.finish();
}

#[test]
fn the_plan_names_another_cluster_and_missing_objects() {
    let standby = Standby::new(None);
    let [cluster, other] = [(); 2].map(|()| Builder::default().nodes(1).start());
    let path = |name| standby.path(name).display().to_string();
    set(&other, "archive.url", &path("archive"));
    set(&other, "archive.every", "1s");
    archived(&other, 7);
    other.ctl(&["backup", &path("backup.durus")]).done();
    other.finish();
    put(cluster.nodes[0].durus, 1);
    let plan =
        |source| cluster.ctl(&["restore", "--dry-run", "--from", &path(source)]).done().json();
    for plan in [plan("archive"), plan("backup.durus")] {
        assert!(plan["warnings"][0].as_str().unwrap().contains("another cluster"), "{plan}");
        assert_eq!(plan["commits_given_up"], 2, "the root, and one change");
    }
    python(&format!(
        "import durus.connection, durus.file_storage, durus.persistent_dict as d\n\
         c = durus.connection.Connection(durus.file_storage.FileStorage({:?}))\n\
         lost = d.PersistentDict(); lost._p_oid, lost._p_connection = (99).to_bytes(8, 'big'), c\n\
         c.get_root()['lost'] = lost\nc.commit()",
        path("dangling.durus")
    ));
    assert!(plan("dangling.durus")["warnings"][0].as_str().unwrap().contains("refers to oid 99"));
    cluster.finish();
}

#[test]
fn a_backup_replaces_a_file_that_is_damaged_on_every_node() {
    let (cluster, standby) = (Cluster::start(), Standby::new(None));
    let backup = standby.path("backup.durus").display().to_string();
    let mut client = StockClient::connect(cluster.nodes[0].durus);
    client.commit("import durus.serialize as s; s.WRITE_COMPRESSED_STATE_PICKLES = False; root['a'] = Dict(n='LIVE' * \
        3000)");
    client.commit("root['pad'] = Dict(n='p' * 20000)");
    cluster.wait_level();
    cluster.ctl(&["backup", &backup]).done();
    for node in &cluster.nodes {
        let at = fs::read(node.file())
            .unwrap()
            .windows(8)
            .position(|bytes| bytes == b"LIVELIVE")
            .unwrap();
        (5000..5100).for_each(|offset| flip(&node.file(), at as u64 + offset));
    }
    cluster.ctl(&["verify"]);
    cluster.wait_for("the damage on all nodes", |cluster| {
        cluster
            .try_status()
            .ok()?
            .nodes
            .iter()
            .all(|node| !node.rot.unrepaired.is_empty())
            .then_some(())
    });
    let plan = restore(&cluster, &["--from", &backup]);
    assert!(plan["warnings"][0].as_str().unwrap().contains("damaged"), "{plan}");
    cluster.wait_healthy();
    assert_eq!(
        StockClient::connect(cluster.nodes[1].durus)
            .run("result = root['a']['n'] == 'LIVE' * 3000"),
        "True"
    );
    cluster.wait_level();
    cluster.finish();
}

#[test]
fn keep_spares_a_backup_of_discarded_commits_until_the_restore_is_taken_back() {
    let (cluster, standby) = (Builder::default().nodes(1).start(), Standby::new(None));
    let dir = standby.path("").display().to_string();
    let backup = || cluster.ctl(&["backup", &dir, "--keep", "1"]).done().json();
    put(cluster.nodes[0].durus, 1);
    let early = seq(&cluster);
    put(cluster.nodes[0].durus, 2);
    let precious = backup()["file"].as_str().unwrap().rsplit('/').next().unwrap().to_owned();
    let way_back = restore_to(&cluster, &early);
    assert_eq!(backup()["discarded"][0], precious);
    cluster.type_line(&way_back).done();
    let last = backup();
    assert!(last["removed"][0] == precious && last["discarded"][0].is_string(), "{last}");
    cluster.finish();
}
