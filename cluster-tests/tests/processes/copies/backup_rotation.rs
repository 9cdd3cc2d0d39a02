//! `ctl backup DIR --keep N` counts and removes only backups of this database that it has named itself.

use std::fs::{self, File};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::process::Stdio;
use std::sync::mpsc;
use std::{io, thread};

use cluster_tests::child::{Limited, Running};
use cluster_tests::cluster::{Builder, Cluster};
use serde_json::{Value, json};

use crate::copies::backup::{commit, directory, names, type_in};

fn backup(cluster: &Cluster, dir: &Path, flags: &str) -> Value {
    type_in(cluster, dir, &format!("packmaster ctl backup . --output json {flags}")).done().json()
}

fn name_of(answer: &Value) -> String {
    answer["file"].as_str().unwrap().trim_start_matches("./").to_owned()
}

/// The same name with the time of another year.
fn in_year(name: &str, year: u32) -> String {
    format!("backup-{year}{}", &name["backup-YYYY".len()..])
}

/// Makes a backup with a name as version 0.2.0 gives them.
fn old_backup(cluster: &Cluster, dir: &Path, day: u32, flags: &str) -> String {
    let name = format!("backup-202001{day:02}T031500Z.durus");
    type_in(cluster, dir, &format!("packmaster ctl backup {name} {flags}")).done();
    name
}

#[test]
fn files_of_people_of_other_clusters_and_of_earlier_moments_are_neither_counted_nor_removed() {
    // Both have the same name and began empty.
    let [ours, other] = [(); 2].map(|()| Builder::default().nodes(1).start());
    let dir = directory(&ours, "backups");
    commit(&ours, 2, 10);
    commit(&other, 2, 10);
    let first = name_of(&backup(&ours, &dir, "--keep 2"));
    let earlier = backup(&ours, &dir, "--keep 1 --at-seq 2");
    assert_eq!(earlier["removed"], json!([]));
    assert_eq!(backup(&other, &dir, "--keep 1")["removed"], json!([]));
    for name in ["backup-2019-tax-audit.durus", "backup-friday.durus"] {
        fs::copy(dir.join(&first), dir.join(name)).unwrap();
    }
    let torn = in_year(&first, 2998);
    fs::write(dir.join(&torn), &fs::read(dir.join(&first)).unwrap()[..300]).unwrap();

    let second = backup(&ours, &dir, "--keep 2");
    assert_eq!((&second["removed"], &second["incomplete"]), (&json!([]), &json!([torn])));
    assert_eq!(backup(&ours, &dir, "--keep 2")["removed"], json!([first]));
    assert_eq!(names(&dir).len(), 7);
    ours.finish();
    other.finish();
}

#[test]
fn the_last_backups_of_earlier_months_stay() {
    let cluster = Builder::default().nodes(1).start();
    let dir = directory(&cluster, "backups");
    let [oldest, _, first_of_its_month, _] =
        ["20200105", "20200205", "20200305", "20200331"].map(|day| {
            commit(&cluster, 1, 10);
            let name = name_of(&backup(&cluster, &dir, ""));
            let older = format!("backup-{day}{}", &name["backup-YYYYMMDD".len()..]);
            fs::rename(dir.join(name), dir.join(&older)).unwrap();
            older
        });
    let answer = backup(&cluster, &dir, "--keep-monthly 3");
    assert_eq!(names(&dir).len(), 3, "{answer}");
    assert!(!dir.join(oldest).exists() && !dir.join(first_of_its_month).exists(), "{answer}");
    cluster.finish();
}

#[test]
fn the_newest_states_stay_when_the_clock_has_gone_back() {
    let cluster = Builder::default().nodes(1).start();
    let dir = directory(&cluster, "backups");
    let in_the_future = |name: String| {
        fs::rename(dir.join(&name), dir.join(in_year(&name, 2999))).unwrap();
        in_year(&name, 2999)
    };
    commit(&cluster, 1, 10);
    let oldest = in_the_future(name_of(&backup(&cluster, &dir, "")));
    commit(&cluster, 1, 10);
    backup(&cluster, &dir, "");
    let newest = backup(&cluster, &dir, "--keep 2");
    assert_eq!(newest["removed"], json!([oldest]));
    in_the_future(name_of(&newest));
    let of_the_same_state = name_of(&backup(&cluster, &dir, "--keep 1"));
    assert_eq!(names(&dir), [of_the_same_state]);
    cluster.finish();
}

#[test]
fn backups_at_the_same_time_all_succeed_and_leave_one() {
    let cluster = Builder::default().nodes(1).start();
    let dir = directory(&cluster, "backups");
    commit(&cluster, 4, 1 << 20);
    let start = |_| {
        let mut backup = cluster.shell("packmaster ctl backup . --keep 1");
        Running::start(backup.current_dir(&dir).stdout(Stdio::null()))
    };
    for mut backup in [(); 3].map(start) {
        assert!(backup.status_in_time().unwrap().success());
    }
    let left = names(&dir);
    assert!(!left.is_empty() && left.iter().all(|name| name.ends_with(".durus")), "{left:?}");
    assert_eq!(backup(&cluster, &dir, "--keep 1")["removed"], json!(left));
    cluster.finish();
}

/// Runs `backup --keep 1`, and calls `meanwhile` between the end of its copy and its rotation. At that point, the
/// command opens another connection to the node, which a relay holds back.
fn backup_with_a_pause(cluster: &Cluster, dir: &Path, meanwhile: impl FnOnce()) -> Option<i32> {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let relay = listener.local_addr().unwrap();
    let node = cluster.nodes[0].peer;
    let (pause, paused) = mpsc::channel();
    let (resume, resumed) = mpsc::channel::<()>();
    let (watched, before) = (dir.to_owned(), names(dir));
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            if names(&watched).iter().any(|name| name.ends_with(".durus") && !before.contains(name))
            {
                let _ = pause.send(());
                let _ = resumed.recv();
            }
            let far = TcpStream::connect(node).unwrap();
            for (mut from, mut to) in
                [(near.try_clone().unwrap(), far.try_clone().unwrap()), (far, near)]
            {
                thread::spawn(move || {
                    let _ = io::copy(&mut from, &mut to);
                    let _ = to.shutdown(Shutdown::Write);
                });
            }
        }
    });
    let path = dir.display();
    let line = format!("packmaster ctl backup '{path}' --keep 1 --node {relay} --timeout 5m");
    let mut held = Running::start(cluster.shell(&line).current_dir(dir).stdout(Stdio::null()));
    cluster.wait_for("the end of the copy", |_| paused.try_recv().ok());
    meanwhile();
    drop(resume);
    held.status_in_time().unwrap().code()
}

#[test]
fn a_backup_that_is_gone_before_its_rotation_succeeds_only_if_a_later_one_has_replaced_it() {
    let cluster = Builder::default().nodes(1).start();
    commit(&cluster, 1, 10);
    let dir = directory(&cluster, "replaced");
    let replace = || {
        let first = names(&dir);
        assert_eq!(backup(&cluster, &dir, "--keep 1")["removed"], json!(first));
    };
    assert_eq!(backup_with_a_pause(&cluster, &dir, replace), Some(0));
    assert_eq!(names(&dir).len(), 1);

    let dir = directory(&cluster, "emptied");
    let remove = || fs::remove_file(dir.join(&names(&dir)[0])).unwrap();
    assert_eq!(backup_with_a_pause(&cluster, &dir, remove), Some(1));
    cluster.finish();
}

#[test]
fn nothing_is_removed_from_a_directory_that_appears_after_the_copy() {
    let cluster = Builder::default().nodes(1).start();
    let (dir, other) = (directory(&cluster, "backups"), directory(&cluster, "other"));
    commit(&cluster, 1, 10);
    backup(&cluster, &dir, "");
    commit(&cluster, 1, 10);
    let replace = || {
        for name in names(&dir) {
            fs::copy(dir.join(&name), other.join(&name)).unwrap();
        }
        fs::rename(&dir, cluster.dir().join("away")).unwrap();
        fs::rename(&other, &dir).unwrap();
    };
    assert_eq!(backup_with_a_pause(&cluster, &dir, replace), Some(1));
    assert_eq!(names(&dir).len(), 2);
    cluster.finish();
}

#[test]
fn unfinished_files_are_cleared_unless_a_backup_writes_them() {
    let cluster = Builder::default().nodes(1).start();
    let dir = directory(&cluster, "backups");
    commit(&cluster, 1, 10);
    let name = name_of(&backup(&cluster, &dir, ""));
    let [killed, running] = [2001, 2002].map(|year| format!("{}.part", in_year(&name, year)));
    let old = "backup-20000101T031500Z.durus.part";
    for part in [&killed, &running, old, &format!("{old}.replica"), "backup-friday.durus.part"] {
        fs::write(dir.join(part), "SHELF-1\n").unwrap();
    }
    let held = File::open(dir.join(&running)).unwrap();
    held.lock().unwrap();
    let answer = backup(&cluster, &dir, "--keep 1");
    assert_eq!(names(&dir), [&running, &name_of(&answer), "backup-friday.durus.part"]);
    assert_eq!(answer["cleared"], json!([old, killed]));
    cluster.finish();
}

#[test]
fn names_of_the_previous_release_rotate_if_the_file_is_proved_to_be_of_this_database() {
    let [mut ours, other] = [(); 2].map(|()| Builder::default().nodes(1).start());
    let dir = directory(&ours, "backups");
    let pack = |cluster: &Cluster| {
        commit(cluster, 1, 10);
        cluster.ctl(&["pack", "--wait"]).done();
    };
    ours.ctl(&["config", "set", "keep.generations", "1"]).done();
    commit(&other, 2, 10);
    commit(&ours, 2, 10);
    let mut unproved =
        vec![old_backup(&other, &dir, 1, ""), old_backup(&ours, &dir, 2, "--at-seq 0")];
    // The second ends where the pack cuts, and proves the first.
    let mut proved = vec![old_backup(&ours, &dir, 3, "--at-seq 2"), old_backup(&ours, &dir, 4, "")];
    ours.ctl(&["pack", "--wait"]).done();
    proved.push(old_backup(&ours, &dir, 5, ""));
    pack(&ours);
    pack(&ours);
    pack(&other);
    unproved.push(old_backup(&other, &dir, 6, ""));
    proved.push(old_backup(&ours, &dir, 7, ""));
    commit(&ours, 1, 10);
    // Until it restarts, the node keeps the generations that the backups have read.
    ours.terminate(0);
    ours.launch(0);
    ours.wait_healthy();
    ours.wait_for("the first two generations to be removed", |ours| {
        let kept = ours.ctl(&["generations"]).done().json();
        (kept["nodes"][0]["generations"].as_array()?.len() == 2).then_some(())
    });

    let answer = backup(&ours, &dir, "--keep 2");
    assert_eq!((&answer["removed"], &answer["unproved"]), (&json!(proved[..3]), &json!(unproved)));
    let text = type_in(&ours, &dir, "packmaster ctl backup . --keep 1").done().stdout;
    assert!(text.contains(&format!("of this database: {}", unproved.join(" "))), "{text}");
    assert_eq!(names(&dir).len(), 4);
    ours.finish();
    other.finish();
}
