//! One wrong clock removes nothing, and spoils no restore. libfaketime moves the wall clock of a running node.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::SystemTime;

use cluster_tests::binary::packmaster;
use cluster_tests::child::Limited;
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::fixture::print;
use cluster_tests::stock_client::StockClient;
use cluster_tests::wait::LIMIT;

use crate::copies::own_archive::{archived, set, wait_archive};
use crate::copies::restore::{restore, seq};
use crate::support::standby::{Standby, put};

const YEAR_S: i64 = 365 * 86_400;

pub fn library() -> Option<PathBuf> {
    let places = fs::read_dir("/usr/lib").into_iter().flatten().flatten();
    let found =
        places.map(|dir| dir.path().join("faketime/libfaketimeMT.so.1")).find(|file| file.exists());
    found.or_else(|| {
        print("SKIPPED: wrong clocks: libfaketime is not installed");
        None
    })
}

fn set_clock(cluster: &Cluster, node: usize, ahead_s: i64) {
    let new = cluster.dir().join("clock.new");
    fs::write(&new, format!("{ahead_s:+}\n")).unwrap();
    fs::rename(new, cluster.dir().join(format!("clock{node}"))).unwrap();
}

fn launch(cluster: &mut Cluster, node: usize) {
    let mut command = Command::new(packmaster());
    command.env("LD_PRELOAD", library().unwrap());
    command.env("FAKETIME_TIMESTAMP_FILE", cluster.dir().join(format!("clock{node}")));
    command.env("FAKETIME_CACHE_DURATION", "1").env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    cluster.launch_by(node, command);
}

/// It has an archive with two folders and an old generation, all of which are to be kept for a month. Returns the first
/// seq.
fn start(nodes: usize, standby: &Standby) -> Option<(Cluster, u64)> {
    library()?;
    let mut cluster = Builder::default().nodes(nodes).prepare();
    for node in 0..nodes {
        set_clock(&cluster, node, 0);
        launch(&mut cluster, node);
    }
    cluster.wait_healthy();
    for (name, value) in
        [("archive.every", "1s"), ("archive.keep", "30days"), ("keep.age", "30days")]
    {
        set(&cluster, name, value);
    }
    set(&cluster, "archive.url", standby.path("archive").to_str().unwrap());
    let (first, _) = archived(&cluster, 1);
    for n in [2, 3] {
        put(cluster.nodes[0].durus, n);
        cluster.ctl(&["pack", "--wait"]).done();
    }
    archived(&cluster, 4);
    Some((cluster, first))
}

fn wait_status(cluster: &Cluster, says: &str) {
    cluster.wait_for(says, |cluster| cluster.ctl(&["status"]).stdout.contains(says).then_some(()));
}

fn now() -> String {
    humantime::format_rfc3339_micros(SystemTime::now()).to_string()
}

fn why_first_file_stays(cluster: &Cluster, node: usize) -> String {
    let first = cluster.ctl(&["generations"]).done().json()["nodes"][node]["generations"][0].take();
    assert_eq!(first["number"], 1);
    first["why"].to_string()
}

#[test]
#[ignore = "the long run"]
fn long_run_one_wrong_clock_of_three_dates_no_commit_and_makes_nothing_old() {
    let standby = Standby::new(None);
    let Some((cluster, first)) = start(3, &standby) else { return };
    let archiver = archived(&cluster, 5).1;
    for (node, ahead_s) in
        [(archiver, YEAR_S), (cluster.master(), YEAR_S), (cluster.master(), -YEAR_S)]
    {
        set_clock(&cluster, node, ahead_s);
        wait_status(&cluster, "clock that differs from the others");
        // A pack makes all nodes look at their old files, and at the archive.
        cluster.ctl(&["pack", "--wait"]).done();
        archived(&cluster, 6);
        assert!(why_first_file_stays(&cluster, node).contains("by age"));
        set_clock(&cluster, node, 0);
        cluster.wait_for("the right time", |cluster| {
            (!cluster.ctl(&["status"]).stdout.contains("clock that differs")).then_some(())
        });
    }
    assert_eq!(standby.restored("archive", &format!("--at-seq {first}")), 1);
    let (wanted, wanted_seq) = (now(), seq(&cluster));
    cluster.wait_for("a commit that is clearly later", |cluster| {
        put(cluster.nodes[0].durus, 7);
        let plan = cluster.ctl(&["restore", "--dry-run", "--at-time", &wanted]).done().json();
        (plan["seq"].as_u64() == wanted_seq.parse().ok()).then_some(())
    });
    cluster.wait_level();
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_a_single_node_with_a_fast_clock_keeps_its_history_and_refuses_false_times() {
    let standby = Standby::new(None);
    let Some((mut cluster, first)) = start(1, &standby) else { return };
    let trusted = seq(&cluster);
    set_clock(&cluster, 0, YEAR_S);
    wait_status(&cluster, "the clock has jumped");
    cluster.wait_logged(0, "stay until the time of the clock is confirmed", 1);
    assert!(why_first_file_stays(&cluster, 0).contains("until the clock"));
    // The second start follows a commit with the wrong time.
    for starts in [2, 3] {
        cluster.terminate(0);
        launch(&mut cluster, 0);
        cluster.wait_logged(0, "stay until the time of the clock is confirmed", starts);
        assert!(why_first_file_stays(&cluster, 0).contains("until the clock"));
        put(cluster.nodes[0].durus, 5);
    }
    set_clock(&cluster, 0, 0);
    wait_status(&cluster, "dated commits in the future");
    // The same wrong time is not believed at a later start either, although the last commit has it.
    for ahead_s in [YEAR_S, 0] {
        cluster.terminate(0);
        set_clock(&cluster, 0, ahead_s);
        launch(&mut cluster, 0);
        cluster.wait_logged(0, "stay until the time of the clock is confirmed", 4);
    }
    cluster.wait_healthy();
    let (last, _) = archived(&cluster, 6);
    assert_eq!(standby.restored("archive", &format!("--at-seq {first}")), 1);

    let (node, file) = (cluster.nodes[0].peer, cluster.nodes[0].file());
    let file = file.display();
    for command in [
        format!("ctl --nodes {node} restore --yes"),
        format!("ctl --nodes {node} restore --yes --from archive"),
        format!("ctl --nodes {node} backup copy.durus"),
        format!("replicate -s node:{node} -d copy.durus"),
        format!("replicate -s {file} -d copy.durus"),
        format!("shelf diff {file}"),
    ] {
        let refusal = standby
            .run(&format!("packmaster {command} --at-time 0s"))
            .refused(&format!("--at-seq {trusted} "));
        assert!(refusal.text.contains(&format!("up to --at-seq {last}")), "{refusal:?}");
    }
    restore(&cluster, &["--at-seq", &trusted]);
    assert_eq!(StockClient::connect(cluster.nodes[0].durus).run("result = root['n']"), "4");
    wait_archive(&cluster, "no fault", |archive| archive["fault"].is_null());
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_tools_with_a_wrong_clock_remove_nothing_by_its_age() {
    let Some(library) = library() else { return };
    let (cluster, standby) = (Builder::default().nodes(1).start(), Standby::new(None));
    let (node, library) = (&cluster.nodes[0], library.display());
    let at = |days: i64| {
        format!(
            "env LD_PRELOAD={library} FAKETIME={days:+}d FAKETIME_DONT_FAKE_MONOTONIC=1 packmaster"
        )
    };
    let replicate = format!(
        "replicate -s node:{} -d replica.durus --archive archive --archive-keep 30days",
        node.peer
    );
    let backup = format!("ctl --nodes {} backup . --keep-daily 1", node.peer);
    put(node.durus, 1);
    let first = seq(&cluster);
    standby.run(&format!("packmaster {replicate} && \"$0\" {backup}")).done();
    put(node.durus, 2);
    cluster.ctl(&["pack", "--wait"]).done();
    for days in [365, 366] {
        assert!(
            standby.run(&format!("{} {replicate}", at(days))).done().contains("some folders stay")
        );
        assert!(
            standby.run(&format!("{} {backup}", at(days))).done().contains("nothing was removed")
        );
    }
    assert_eq!(standby.restored("archive", &format!("--at-seq {first}")), 1);
    for (days, command) in [(-1, "restore --yes"), (1, "backup copy.durus")] {
        let line = format!("{} ctl --nodes {} {command} --at-time 1s", at(days), node.peer);
        standby.run(&line).refused("this host's clock shows");
    }
    assert!(
        standby
            .run(&format!("packmaster {backup}"))
            .done()
            .contains("a wrong clock has dated them")
    );
    cluster.finish();
}

#[test]
fn a_promote_in_ten_minutes_goes_by_the_clock_of_the_cluster() {
    let Some(library) = library() else { return };
    let cluster = Builder::default().start();
    let master = cluster.wait_healthy().master.unwrap();
    let target = if master == "n1" { "n2" } else { "n1" };
    let mut ctl = Command::new(packmaster());
    ctl.env("LD_PRELOAD", library)
        .env("FAKETIME", "+400d")
        .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    ctl.args([
        "ctl",
        "promote",
        target,
        "--at",
        "10min",
        "--node",
        &cluster.nodes[0].peer.to_string(),
    ]);
    let printed = String::from_utf8(ctl.output_within(LIMIT).unwrap().stdout).unwrap();
    let at =
        printed.split([' ', ',', ';', '\n']).find_map(|word| humantime::parse_rfc3339(word).ok());
    let ahead = at.expect(&printed).duration_since(SystemTime::now()).unwrap();
    assert!(ahead.as_secs() <= 600, "{printed}");
    cluster.finish();
}
