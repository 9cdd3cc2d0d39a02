//! The archive that a cluster writes itself.

use std::fs;
use std::process::Command;

use cluster_tests::binary::packmaster;
use cluster_tests::client::Busy;
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::stock_client::StockClient;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde_json::Value;

use crate::copies::archive_encrypted::{PUBLIC, SECRET};
use crate::copies::restore::{restore, seq};
use crate::copies::way_back::backup_of_generation_2;
use crate::support::s3::S3;
use crate::support::standby::{Standby, flip, put};

pub fn set(cluster: &Cluster, name: &str, value: &str) {
    cluster.ctl(&["config", "set", name, value]).done();
}

#[track_caller]
pub fn wait_archive(cluster: &Cluster, what: &str, is_so: impl Fn(&Value) -> bool) -> Value {
    cluster.wait_for(what, |cluster| {
        let status: Value = serde_json::from_str(&cluster.ctl(&["status"]).stdout).ok()?;
        Some(status["backups"]["archive"].clone()).filter(&is_so)
    })
}

/// Commits `n`, and waits until the archive has it. Returns its seq, and the archiver.
#[track_caller]
pub fn archived(cluster: &Cluster, n: u32) -> (u64, usize) {
    let master = cluster.master();
    put(cluster.nodes[master].durus, n);
    let seq = cluster.wait_for("the status of the master", |cluster| {
        cluster.try_status_of(master).ok()?.nodes.iter().map(|node| node.committed_seq).max()
    });
    let archive = wait_archive(cluster, "the commit in the archive", |archive| {
        archive["seq"].as_u64() >= Some(seq)
    });
    (seq, cluster.index(archive["node"].as_str().unwrap()))
}

fn every_state_is_archived(standby: &Standby, url: &str) {
    let mut cluster = Builder::default().prepare();
    let launch = |cluster: &mut Cluster, node| {
        let mut command = Command::new(packmaster());
        standby.s3.iter().for_each(|s3| s3.configure(&mut command));
        cluster.launch_by(node, command);
    };
    (0..3).for_each(|node| launch(&mut cluster, node));
    cluster.wait_healthy();
    fs::write(standby.path("key"), SECRET).unwrap();
    set(&cluster, "archive.every", "1s");
    set(&cluster, "archive.recipient", PUBLIC);
    set(&cluster, "archive.url", url);
    let (first, archiver) = archived(&cluster, 0);
    assert_ne!(archiver, cluster.master());

    cluster.kill(archiver);
    let mut seqs = vec![first, archived(&cluster, 1).0];
    launch(&mut cluster, archiver);
    for n in 2..4 {
        put(cluster.nodes[cluster.master()].durus, n);
        seqs.push(seq(&cluster).parse().unwrap());
        cluster.ctl(&["pack", "--wait"]).done();
    }
    seqs.push(archived(&cluster, 4).0);
    restore(&cluster, &["--at-seq", &seqs[3].to_string()]);
    seqs.push(archived(&cluster, 5).0);
    for (n, seq) in (0..).zip(&seqs) {
        assert_eq!(standby.restored(url, &format!("--identity key --at-seq {seq}")), n);
    }

    let node = cluster.nodes[0].peer;
    standby
        .run(&format!(
            "packmaster ctl --nodes {node} restore --yes --from {url} --identity key --at-seq \
        {first}"
        ))
        .done();
    assert_eq!(StockClient::connect(cluster.nodes[0].durus).run("result = root['n']"), "0");
    archived(&cluster, 6);
    assert_eq!(standby.restored(url, "--identity key"), 6);
    standby.run(&format!("packmaster archive verify {url} --identity key")).done();
    let archive =
        wait_archive(&cluster, "a verification", |archive| archive["verified"].is_string());
    assert!(
        archive["reaches_back_to"].is_string()
            && ["gap", "fault", "error"].iter().all(|key| archive[key].is_null()),
        "{archive}"
    );
    cluster.wait_level();
    cluster.finish();
}

#[test]
fn a_directory_gets_every_state_through_a_kill_packs_and_restores() {
    let standby = Standby::new(None);
    every_state_is_archived(&standby, standby.path("archive").to_str().unwrap());
}

#[test]
#[ignore = "the long run"]
fn long_run_s3_gets_every_state_through_a_kill_packs_and_restores() {
    every_state_is_archived(&Standby::new(Some(S3::start())), "s3://bucket/site");
}

/// Returns the seq of that state.
fn archive_a_state_to_restore(cluster: &Cluster, standby: &Standby) -> u64 {
    set(cluster, "archive.every", "1s");
    set(cluster, "archive.url", standby.path("archive").to_str().unwrap());
    set(cluster, "keep.generations", "5");
    archived(cluster, 1).0
}

#[track_caller]
fn restore_and_archive(cluster: &Cluster, good: u64) {
    restore(cluster, &["--at-seq", &good.to_string()]);
    let seq = cluster.committed_seq();
    wait_archive(cluster, "the restore in the archive", |archive| {
        archive["seq"].as_u64() >= Some(seq)
    });
}

#[test]
fn the_commits_that_a_restore_gives_up_are_all_in_the_archive() {
    let (cluster, standby) = (Cluster::start(), Standby::new(None));
    let good = archive_a_state_to_restore(&cluster, &standby);
    let mut client = StockClient::connect(cluster.nodes[0].durus);
    let busy = Busy::start([move || _ = client.run("c.abort(); root['n'] += 1; c.commit()")]);
    for _ in 0..3 {
        restore_and_archive(&cluster, good);
    }
    busy.finish();
    let listed = standby.run("packmaster archive list archive").done();
    assert!(
        !listed.contains("gap")
            && cluster.nodes.iter().all(|node| !node.log_text().contains("it lacks the states")),
        "{listed}"
    );
    cluster.wait_level();
    cluster.finish();
}

/// On slow lines the master is nearly always a transaction ahead. The others get that one without its objects.
#[test]
fn a_commit_that_only_the_master_has_at_a_restore_is_in_the_archive() {
    archive_restores_on_slow_lines(Builder::default(), &Standby::new(None));
}

#[test]
fn a_commit_that_only_the_master_has_in_an_imported_backup_is_in_the_archive() {
    let standby = Standby::new(None);
    let builder = Builder::default().import(&backup_of_generation_2(&standby));
    archive_restores_on_slow_lines(builder, &standby);
}

fn archive_restores_on_slow_lines(builder: Builder, standby: &Standby) {
    let cluster = builder.lines().start();
    let good = archive_a_state_to_restore(&cluster, standby);
    cluster.lines().rate_everywhere(Some(200_000));
    let mut client = StockClient::connect(cluster.nodes[cluster.master()].durus);
    let large = "import os; c.abort(); root['n'] = os.urandom(100_000); c.commit()";
    let busy = Busy::start([move || _ = client.run(large)]);
    for _ in 0..2 {
        cluster.wait_for_commits(1);
        restore_and_archive(&cluster, good);
    }
    busy.finish();
    let listed = standby.run("packmaster archive list archive").done();
    assert!(!listed.contains("gap"), "{listed}");
    cluster.wait_level();
    cluster.finish();
}

#[test]
fn a_store_that_fails_stops_no_pack_and_gets_everything_later() {
    let (cluster, standby) = (Builder::default().nodes(1).start(), Standby::new(None));
    let (archive, aside) = (standby.path("archive"), standby.path("aside"));
    set(&cluster, "archive.every", "1s");
    set(&cluster, "archive.url", archive.to_str().unwrap());
    archived(&cluster, 0);
    fs::write(&aside, "not a directory").unwrap();
    // In one step, since the archiver creates a directory that is missing.
    let swap = || renameat_with(CWD, &archive, CWD, &aside, RenameFlags::EXCHANGE).unwrap();
    swap();
    let seqs = [1, 2, 3].map(|n| {
        put(cluster.nodes[0].durus, n);
        let seq = seq(&cluster);
        cluster.ctl(&["pack", "--wait"]).done();
        (n, seq)
    });
    wait_archive(&cluster, "the error", |archive| archive["error"].is_string());
    assert_eq!(cluster.metric(0, "packmaster_archive_failing"), Some(1));
    swap();
    archived(&cluster, 4);
    for (n, seq) in seqs {
        assert_eq!(standby.restored("archive", &format!("--at-seq {seq}")), n);
    }
    cluster.finish();
}

/// Leaves the state with `n` = 1 only in the files from before a pack. Returns the archiver, and the seq of that state.
fn pack_before_the_second_update(cluster: &Cluster, standby: &Standby) -> (usize, String) {
    set(cluster, "archive.every", "1h");
    put(cluster.nodes[0].durus, 0);
    set(cluster, "archive.url", standby.path("archive").to_str().unwrap());
    let archive =
        wait_archive(cluster, "the first update", |archive| archive["seq"].as_u64() > Some(0));
    let (archiver, master) = (cluster.index(archive["node"].as_str().unwrap()), cluster.master());
    put(cluster.nodes[master].durus, 1);
    let only_in_the_old_file = seq(cluster);
    put(cluster.nodes[master].durus, 2);
    cluster.ctl(&["pack", "--wait"]).done();
    cluster.wait_level();
    (archiver, only_in_the_old_file)
}

#[test]
fn a_short_silence_of_the_only_node_with_an_older_file_leaves_no_gap() {
    let (mut cluster, standby) = (Cluster::start(), Standby::new(None));
    let (holder, only_in_the_old_file) = pack_before_the_second_update(&cluster, &standby);
    let others = [(holder + 1) % 3, (holder + 2) % 3];
    for other in others {
        fs::remove_file(cluster.nodes[other].data.join("g00000001.durus")).unwrap();
    }
    cluster.wait_for("the others to miss their files", |cluster| {
        let told = cluster.ctl(&["generations"]).json();
        others.iter().all(|i| told["nodes"][i]["generations"][0]["number"] == 2).then_some(())
    });
    cluster.stop(holder);
    cluster.wait_for("another archiver that lacks the states", |cluster| {
        others.iter().any(|i| cluster.nodes[*i].log_text().contains(" lacks ")).then_some(())
    });
    cluster.cont(holder);
    cluster.wait_healthy();
    set(&cluster, "archive.every", "1s");
    archived(&cluster, 3);
    assert_eq!(standby.restored("archive", &format!("--at-seq {only_in_the_old_file}")), 1);
    cluster.wait_level();
    cluster.finish();
}

#[test]
fn an_older_file_that_no_node_has_leaves_a_gap_and_later_states_are_archived() {
    let (cluster, standby) = (Builder::default().nodes(1).start(), Standby::new(None));
    let (_, only_in_the_old_file) = pack_before_the_second_update(&cluster, &standby);
    fs::remove_file(cluster.nodes[0].data.join("g00000001.durus")).unwrap();
    set(&cluster, "archive.every", "1s");
    let (later, _) = archived(&cluster, 3);
    cluster.wait_logged(0, "looking for a node that has them", 1);
    wait_archive(&cluster, "the gap in the status", |archive| archive["gap"].is_string());
    crate::operation::problems::wait_for_problem(&cluster, "archive_gap");
    let listed = standby.run("packmaster archive list archive").done();
    assert!(listed.contains(&format!("gap: seq {only_in_the_old_file} to")), "{listed}");
    assert_eq!(standby.restored("archive", &format!("--at-seq {later}")), 3);
    cluster.finish();
}

#[test]
fn a_node_that_lacks_an_older_file_leaves_the_archive_to_another() {
    let (mut cluster, standby) = (Cluster::start(), Standby::new(None));
    let (archiver, only_in_the_old_file) = pack_before_the_second_update(&cluster, &standby);
    let next = 3 - archiver - cluster.master();
    cluster.terminate(next);
    fs::remove_file(cluster.nodes[next].data.join("g00000001.durus")).unwrap();
    cluster.launch(next);
    cluster.wait_healthy_at(next);
    cluster.kill(archiver);
    set(&cluster, "archive.every", "1s");
    archived(&cluster, 3);
    assert_eq!(standby.restored("archive", &format!("--at-seq {only_in_the_old_file}")), 1);
    cluster.launch(archiver);
    cluster.wait_level();
    cluster.finish();
}

#[test]
fn damage_is_found_and_a_whole_history_is_written_again() {
    let (cluster, standby) = (Builder::default().nodes(1).start(), Standby::new(None));
    set(&cluster, "archive.every", "1s");
    set(&cluster, "archive.url", standby.path("archive").to_str().unwrap());
    archived(&cluster, 1);
    wait_archive(&cluster, "a verification", |archive| archive["verified"].is_string());
    let first = standby.objects("archive").remove(0);
    flip(&first, fs::metadata(&first).unwrap().len() - 30);
    set(&cluster, "scrub.every", "2s");
    cluster.wait_logged(0, "archive", 2);
    standby.wait_for("a whole archive", || {
        standby.run("packmaster archive verify archive").code == Some(0)
    });
    assert_eq!(standby.restored("archive", ""), 1);
    cluster.finish();
}

#[test]
fn another_cluster_does_not_write_to_it() {
    let standby = Standby::new(None);
    let [owner, other] = [(); 2].map(|()| Builder::default().nodes(1).start());
    set(&owner, "archive.url", standby.path("archive").to_str().unwrap());
    archived(&owner, 1);
    owner.finish();
    let before = standby.objects("archive");
    put(other.nodes[0].durus, 2);
    set(&other, "archive.keep", "1s");
    set(&other, "archive.url", standby.path("archive").to_str().unwrap());
    wait_archive(&other, "the refusal", |archive| archive["error"].is_string());
    assert_eq!(standby.objects("archive"), before);
    other.finish();
}

#[test]
fn the_status_knows_the_last_backup_also_after_a_restart() {
    let (mut cluster, standby) = (Builder::default().nodes(1).start(), Standby::new(None));
    let status = cluster.ctl(&["status"]).done().json();
    assert!(
        status["backups"]["last_backup"].is_null() && status["verdict"] == "healthy",
        "{status}"
    );
    cluster.ctl(&["backup", standby.path("copy.durus").to_str().unwrap()]).done();
    let noted = cluster.nodes[0].data.join("last-backup");
    standby.wait_for("the note", || noted.exists());
    cluster.terminate(0);
    cluster.launch(0);
    cluster.wait_for("the age", |cluster| cluster.metric(0, "packmaster_backup_age_seconds"));
    cluster.finish();
}
