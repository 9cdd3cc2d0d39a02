//! Whatever repairs or prunes by a path leaves another directory at that path alone, says so, and continues when its
//! own is back. An exchange of two names stands for a mount or a link: the program sees the same, and it needs no root.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use cluster_tests::binary::packmaster;
use cluster_tests::child::Running;
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::proxy::Proxy;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde_json::Value;

use crate::copies::own_archive::{archived, set, wait_archive};
use crate::copies::replicate::{follow, wait_same};
use crate::support::standby::{Standby, put};

/// Another directory, which is at `path` until `leave`.
struct Intruder {
    path: PathBuf,
    aside: PathBuf,
    files: BTreeMap<PathBuf, Vec<u8>>,
}

impl Intruder {
    fn enter(standby: &Standby, other: &str, path: &str) -> Intruder {
        println!("{other} takes the place of {path}");
        let (path, aside) = (standby.path(path), standby.path(other));
        let files = files_below(&aside);
        exchange(&path, &aside);
        Intruder { path, aside, files }
    }

    fn is_untouched(&self) -> bool {
        files_below(&self.path) == self.files
    }

    #[track_caller]
    fn leave(self) {
        exchange(&self.path, &self.aside);
        let files = files_below(&self.aside);
        assert!(files == self.files, "changed: {:#?} to {:#?}", self.files.keys(), files.keys());
    }
}

fn exchange(one: &Path, other: &Path) {
    renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE).unwrap();
}

/// The content of each file, by its path below `dir`.
fn files_below(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = PathBuf::from(entry.file_name());
        let below = files_below(&entry.path());
        files.extend(below.into_iter().map(|(path, bytes)| (name.join(path), bytes)));
        files.extend(fs::read(entry.path()).ok().map(|bytes| (name, bytes)));
    }
    files
}

fn folder_count(standby: &Standby, archive: &str) -> usize {
    fs::read_dir(standby.path(archive)).unwrap().count()
}

/// Copies a directory that is in use. `cp` fails if a temporary file is renamed at the wrong moment.
fn copy(standby: &Standby, from: &str, to: &str) {
    let line = format!("rm -rf {to}; cp -a {from} {to}");
    standby.wait_for("a copy", || standby.run(&line).code == Some(0));
}

/// Creates `foreign`: an archive of another cluster with three folders, so that it seems to be ahead.
fn make_foreign_archive(standby: &Standby) {
    let other = Builder::default().nodes(1).start();
    let peer = other.nodes[0].peer;
    for n in 100..103 {
        put(other.nodes[0].durus, n);
        standby.run(&format!("packmaster replicate -s node:{peer} -d r --archive foreign")).done();
        other.ctl(&["pack", "--wait"]).done();
    }
    other.finish();
}

/// Leaves in each folder what a writer leaves that has died long ago.
fn abandon_parts(standby: &Standby, archive: &str) {
    standby.run(&format!("for f in {archive}/*; do touch -d '2 days ago' $f/.1.part; done")).done();
}

fn start_archiving(standby: &Standby) -> Cluster {
    let cluster = Builder::default().nodes(1).start();
    set(&cluster, "archive.every", "1s");
    set(&cluster, "archive.url", standby.path("archive").to_str().unwrap());
    archived(&cluster, 1);
    cluster
}

fn is_sound(archive: &Value) -> bool {
    archive["error"].is_null() && archive["fault"].is_null()
}

#[test]
fn a_cluster_prunes_no_archive_that_appears_between_two_updates() {
    const KEEP: Duration = Duration::from_secs(6);
    let standby = Standby::new(None);
    make_foreign_archive(&standby);
    let cluster = start_archiving(&standby);
    cluster.ctl(&["pack", "--wait"]).done();
    archived(&cluster, 2);
    let expired = Instant::now() + KEEP + Duration::from_secs(2);
    set(&cluster, "archive.keep", &format!("{}s", KEEP.as_secs()));
    archived(&cluster, 3);
    let updates = cluster.nodes[0].log_text().matches("the archive is up to date").count();
    set(&cluster, "archive.every", "1h");
    cluster.wait_logged(0, "the archive is up to date", updates + 1);
    // The upkeep lists the archive half a second after that update, and so learns when a folder expires.
    std::thread::sleep(Duration::from_secs(1));

    let intruder = Intruder::enter(&standby, "foreign", "archive");
    wait_archive(&cluster, "the fault, and the end of archive.keep", |archive| {
        !intruder.is_untouched() || !is_sound(archive) && Instant::now() > expired
    });
    intruder.leave();
    wait_archive(&cluster, "its own archive to be pruned", |archive| {
        is_sound(archive) && folder_count(&standby, "archive") == 1
    });
    assert_eq!(standby.restored("archive", ""), 3);
    cluster.finish();
}

#[test]
fn a_cluster_writes_only_to_its_own_archive_or_an_exact_copy() {
    let standby = Standby::new(None);
    make_foreign_archive(&standby);
    let cluster = start_archiving(&standby);
    copy(&standby, "archive", "older");
    ["foreign", "older"].iter().for_each(|other| abandon_parts(&standby, other));
    fs::create_dir(standby.path("empty")).unwrap();
    archived(&cluster, 2);
    for (other, n) in ["foreign", "older", "empty"].into_iter().zip(3..) {
        let intruder = Intruder::enter(&standby, other, "archive");
        put(cluster.nodes[0].durus, n);
        wait_archive(&cluster, "the fault", |archive| archive["error"].is_string());
        assert_eq!(cluster.metric(0, "packmaster_archive_failing"), Some(1));
        intruder.leave();
        wait_archive(&cluster, "no fault", is_sound);
    }

    archived(&cluster, 6);
    copy(&standby, "archive", "remounted");
    abandon_parts(&standby, "remounted");
    exchange(&standby.path("archive"), &standby.path("remounted"));
    archived(&cluster, 7);
    assert_eq!(standby.restored("archive", ""), 7);
    assert!(standby.objects("archive").iter().all(|object| !object.ends_with(".1.part")));
    cluster.finish();
}

#[test]
fn a_follower_keeps_what_its_archive_lacks_while_another_is_in_its_place() {
    let standby = Standby::new(None);
    make_foreign_archive(&standby);
    let cluster = Builder::default().nodes(1).start();
    let node = &cluster.nodes[0];
    let words = format!("-s node:{} --archive archive --archive-every 100ms", node.peer);
    put(node.durus, 1);
    let _follower = standby.follow(&words, &[]);
    let wait_archived = |n: u32| {
        let line = "rm -f back.durus; packmaster replicate -s archive:archive -d back.durus";
        standby.wait_for("the commit in the archive", || {
            standby.run(line).code == Some(0) && standby.n("back.durus") == n
        });
    };
    wait_archived(1);
    copy(&standby, "archive", "older");
    fs::create_dir(standby.path("empty")).unwrap();
    put(node.durus, 2);
    wait_archived(2);

    for (other, n) in ["older", "empty", "foreign"].into_iter().zip(3..) {
        let intruder = Intruder::enter(&standby, other, "archive");
        put(node.durus, 100);
        cluster.ctl(&["pack", "--wait"]).done();
        put(node.durus, n);
        standby.wait_same(&node.file());
        let failures = standby.metric("archive_failures_total").map(|count| count + 1.0);
        standby.wait_for("two failed updates", || {
            !intruder.is_untouched() || standby.metric("archive_failures_total") > failures
        });
        intruder.leave();
        wait_archived(n);
    }
    assert!(standby.log().contains("another directory is at its path"), "{}", standby.log());
    let listed = standby.run("packmaster archive list archive").done();
    assert!(!listed.contains("gap"), "{listed}");

    copy(&standby, "archive", "remounted");
    exchange(&standby.path("archive"), &standby.path("remounted"));
    put(node.durus, 6);
    wait_archived(6);
    cluster.finish();
}

/// Follows source/site.durus into standby/replica.durus.
fn follow_between_directories(standby: &Standby, options: &[&str]) -> Running {
    standby.run("mkdir source standby").done();
    standby.put("source/site.durus", 1);
    let mut command = Command::new(packmaster());
    command.args(["replicate", "-s", "source/site.durus", "-d", "standby/replica.durus"]);
    command.args(options).current_dir(standby.path(""));
    let follower = follow(command, &standby.path("log"));
    wait_followed(standby);
    follower
}

#[track_caller]
fn wait_followed(standby: &Standby) {
    let [source, replica, log] =
        ["source/site.durus", "standby/replica.durus", "log"].map(|name| standby.path(name));
    wait_same(&source, &replica, &log);
}

/// Waits until the follower has said `text` for the `nth` time, and fails if it exits or changes the intruder.
#[track_caller]
fn wait_reported(
    standby: &Standby,
    follower: &mut Running,
    intruder: &Intruder,
    text: &str,
    nth: usize,
) {
    standby.wait_for(text, || {
        assert!(follower.try_wait().unwrap().is_none(), "it has exited: {}", standby.log());
        assert!(intruder.is_untouched(), "{}", standby.log());
        standby.log().matches(text).count() >= nth
    });
}

#[test]
fn a_follower_writes_only_where_its_replica_is() {
    let standby = Standby::new(None);
    let mut follower = follow_between_directories(&standby, &["--rebase"]);
    copy(&standby, "standby", "newer");
    standby.put("newer/replica.durus", 100);
    copy(&standby, "standby", "node");
    standby.run("mkdir foreign empty; touch node/current.durus").done();
    standby.put("foreign/replica.durus", 200);
    for (other, nth) in ["foreign", "newer", "node", "empty"].into_iter().zip(1..) {
        let intruder = Intruder::enter(&standby, other, "standby");
        standby.put("source/site.durus", 1 + nth as u32);
        wait_reported(&standby, &mut follower, &intruder, "suspended until", nth);
        intruder.leave();
        wait_followed(&standby);
    }

    fs::rename(standby.path("standby"), standby.path("away")).unwrap();
    standby.wait_for("the loss", || standby.log().contains("is back: it is gone"));
    // Only the end of the replica proves the copy now: the source has no file with its bytes.
    standby.pack("source/site.durus");
    standby.run("rm source/site.durus.prepack; cp -a away remounted; mv remounted standby").done();
    wait_followed(&standby);

    copy(&standby, "standby", "older");
    standby.put("source/site.durus", 10);
    wait_followed(&standby);
    exchange(&standby.path("standby"), &standby.path("older"));
    standby.put("source/site.durus", 11);
    wait_followed(&standby);
}

#[test]
fn a_follower_waits_while_another_database_is_at_the_path_of_its_source() {
    let standby = Standby::new(None);
    let mut follower = follow_between_directories(&standby, &[]);
    fs::create_dir(standby.path("foreign")).unwrap();
    standby.put("foreign/site.durus", 200);
    let intruder = Intruder::enter(&standby, "foreign", "source");
    wait_reported(&standby, &mut follower, &intruder, "another directory is at the source's", 1);
    assert_eq!(standby.n("standby/replica.durus"), 1);
    intruder.leave();
    standby.put("source/site.durus", 2);
    wait_followed(&standby);
}

#[test]
fn a_proxy_does_not_overwrite_the_voters_that_another_one_knows() {
    let (mut cluster, standby) = (Cluster::start(), Standby::new(None));
    standby.run("mkdir proxy foreign").done();
    let theirs = r#"{"listed":["192.0.2.1:3972"],"learned":{"origin":[1],"addresses":[]}}"#;
    fs::write(standby.path("foreign/members"), theirs).unwrap();
    let file = standby.path("proxy/members");
    let proxy = Proxy::start(&cluster, &["--set", &format!("members_file={}", file.display())]);
    let remembers = |ids: &str| fs::read_to_string(&file).is_ok_and(|text| text.contains(ids));
    standby.wait_for("three voters", || remembers(r#""ids":[1,2,3]"#));

    let intruder = Intruder::enter(&standby, "foreign", "proxy");
    cluster.ctl(&["member", "remove", "n3", "--force", "--reason", "test", "--wait"]).done();
    cluster.wait_ended(2);
    standby.wait_for("the warning", || {
        !intruder.is_untouched() || proxy.log_text().contains("until the directory of their file")
    });
    intruder.leave();
    standby.wait_for("two voters", || remembers(r#""ids":[1,2]"#));
    drop(proxy);
    cluster.finish();
}
