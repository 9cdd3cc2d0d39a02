//! `ctl backup` and `ctl at`: exit status 0 means this database, current and verified, in the place that was meant.

use std::fs::{self, File};
use std::io::{BufRead, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cluster_tests::binary::packmaster;
use cluster_tests::child::{Limited, Pipe, Running};
use cluster_tests::client::{Client, Loaded, record};
use cluster_tests::cluster::{Builder, Cluster, Ctl};
use cluster_tests::ports::Ports;
use cluster_tests::{damage, stock};
use packmaster_sim::chaincheck;

/// Stores a root of `len` bytes, `count` times.
pub fn commit(cluster: &Cluster, count: usize, len: usize) {
    let mut client = Client::connect(cluster.nodes[cluster.master()].durus).unwrap();
    if client.load(0).unwrap() == Loaded::NoSuchObject {
        assert_eq!(client.new_oids(1).unwrap(), [0]);
    }
    for _ in 0..count {
        client.store(0, &vec![7; len]);
    }
}

/// A new directory beside the nodes' files.
pub fn directory(cluster: &Cluster, name: &str) -> PathBuf {
    let dir = cluster.dir().join(name);
    fs::create_dir(&dir).unwrap();
    dir
}

pub fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
    let mut names: Vec<String> = entries.map(|name| name.into_string().unwrap()).collect();
    names.sort();
    names
}

/// Types a command line in `dir`.
pub fn type_in(cluster: &Cluster, dir: &Path, line: &str) -> Ctl {
    cluster.type_line(&format!("cd {} && {line}", dir.display()))
}

#[track_caller]
pub fn assert_refused(ctl: &Ctl, code: i32, why: &str) {
    assert!(ctl.code == Some(code) && ctl.stderr.contains(why), "expected {why:?}: {ctl:?}");
}

fn commits(file: &Path) -> usize {
    chaincheck::check_file(file).commits()
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

/// Leaves one node of three running, which has started again and has no master.
fn restart_alone(cluster: &mut Cluster) {
    cluster.wait_level();
    (0..3).for_each(|i| _ = cluster.terminate(i));
    cluster.launch(0);
    cluster.wait_for("the node to answer", |cluster| cluster.try_status_of(0).ok());
}

#[test]
fn a_lone_node_gives_a_backup_only_on_request_and_that_rotates_nothing() {
    let mut cluster = Cluster::start();
    let dir = directory(&cluster, "my backups");
    commit(&cluster, 5, 10);
    let line = "packmaster ctl backup 'my backups' --keep 1 --output json";
    let run = |cluster: &Cluster, line: &str| type_in(cluster, cluster.dir(), line);
    assert_eq!(run(&cluster, line).done().json()["stale"], false);
    let good = names(&dir);
    commit(&cluster, 4, 10);
    restart_alone(&mut cluster);

    let refused = run(&cluster, line);
    assert_refused(&refused, 1, &format!("next: {line} --allow-stale\n"));
    assert_eq!(names(&dir), good);
    let advice = refused.stderr.lines().find_map(|line| line.strip_prefix("next: ")).unwrap();
    let answer = run(&cluster, advice).done().json();
    assert!(answer["stale"] == true && answer["stale_seconds"].is_u64(), "{answer}");
    let stale = cluster.dir().join(answer["file"].as_str().unwrap());
    assert_eq!((commits(&stale), names(&dir).len()), (9, 2));
    let streamed = run(&cluster, "packmaster ctl backup - --allow-stale >streamed").done();
    assert!(streamed.stderr.contains("stale: no majority has confirmed"), "{streamed:?}");

    (1..3).for_each(|i| cluster.launch(i));
    cluster.wait_healthy();
    let answer = run(&cluster, advice).done().json();
    assert!(answer["stale"] == false && answer["removed"] == serde_json::json!(good), "{answer}");
    assert!(stale.exists());
    cluster.finish();
}

#[test]
fn a_witness_and_a_frozen_node_are_passed_over() {
    let mut cluster = Builder::default().witness().start();
    let dir = directory(&cluster, "out");
    commit(&cluster, 3, 10);
    let (master, witness) = (cluster.master(), cluster.nodes[2].peer);
    type_in(&cluster, &dir, &format!("packmaster ctl --node {witness} backup learned")).done();
    assert_eq!(commits(&dir.join("learned")), 3);

    let slave = 1 - master;
    cluster.stop(slave);
    commit(&cluster, 2, 10);
    let nodes = format!("{},{witness}", cluster.nodes[slave].peer);
    type_in(&cluster, &dir, &format!("packmaster ctl --node {nodes} backup second")).done();
    assert_eq!(commits(&dir.join("second")), 5);
    cluster.cont(slave);
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_a_stream_goes_on_with_the_next_node_and_fails_without_one_or_without_a_reader() {
    let mut cluster = Builder::default().shipped_timing().start();
    // Much more than is read ahead, so that a full pipe holds the copy up in its middle.
    commit(&cluster, 40, 1 << 20);
    cluster.wait_level();
    let begin = |cluster: &Cluster| {
        let mut backup = cluster.shell("TMPDIR=/nonexistent exec packmaster ctl backup -");
        let backup = Running::start(backup.stdout(Stdio::piped()).stderr(Stdio::piped()));
        let mut bytes = vec![0; 1000];
        let stdout = backup.stdout.as_ref().unwrap().as_fd().try_clone_to_owned().unwrap();
        Pipe::new(stdout).read_exact(&mut bytes).unwrap();
        (backup, bytes)
    };
    let (mut backup, _) = begin(&cluster);
    drop(backup.stdout.take());
    let output = backup.output_in_time().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("cannot write to standard output"));

    let (mut backup, bytes) = begin(&cluster);
    cluster.kill(0);
    let output = backup.output_in_time().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(chaincheck::check(&[bytes, output.stdout].concat()).unwrap().commits(), 40);

    let (mut backup, bytes) = begin(&cluster);
    (1..3).for_each(|i| cluster.kill(i));
    let output = backup.output_in_time().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("incomplete"));
    assert!(chaincheck::check(&[bytes, output.stdout].concat()).is_err(), "it looks whole");
    cluster.finish();
}

#[test]
fn a_damaged_file_gives_no_backup() {
    let cluster = Builder::default().nodes(1).start();
    let dir = directory(&cluster, "out");
    commit(&cluster, 3, 100_000);
    type_in(&cluster, &dir, "packmaster ctl backup . --keep 1").done();
    let good = names(&dir);
    // In the newest version: the node would pack garbage away, and repair a single bit by itself.
    (250_000..250_020).for_each(|offset| damage::flip(&cluster.nodes[0].file(), offset));
    assert_refused(&type_in(&cluster, &dir, "packmaster ctl backup . --keep 1"), 1, "no node");
    assert_eq!(names(&dir), good);
    cluster.finish();
}

#[test]
fn a_moment_that_is_not_there_is_refused() {
    let cluster = Builder::default().nodes(1).start();
    let dir = directory(&cluster, "out");
    commit(&cluster, 3, 10);
    let run = |line: &str| type_in(&cluster, &dir, &format!("packmaster {line}"));
    let seq = run("ctl backup now --output json").done().json()["seq"].as_u64().unwrap();
    let listen = Ports::reserve();
    let listen = format!("--listen 127.0.0.1:{}", listen.port(0));
    for command in [
        "ctl backup then",
        "ctl backup - >/dev/null",
        "shelf export now then",
        "shelf show now 0",
        "shelf history now 0",
        "shelf blame now 0",
        "shelf diff now",
        &format!("ctl at {listen}"),
        &format!("shelf serve now {listen}"),
    ] {
        let beyond = seq + 1;
        assert_refused(
            &run(&format!("{command} --at-seq {beyond}")),
            1,
            &format!("no seq {beyond}"),
        );
        assert_refused(&run(&format!("{command} --at-time 2001-01-01Z")), 1, "--at-seq 0");
        assert_refused(&run(&format!("{command} --at-time 2999-01-01")), 2, "in the future");
    }
    assert_eq!(names(&dir), ["now"]);
    run("ctl backup first --at-seq 0").done();

    cluster.ctl(&["pack", "--wait"]).done();
    commit(&cluster, 1, 10);
    run(&format!("ctl backup before-the-pack --at-seq {}", seq - 1)).done();
    assert_eq!(commits(&dir.join("before-the-pack")), 2);
    run("ctl backup present --at-time 0s").done();
    assert_eq!(chaincheck::check_file(&dir.join("present")).generation(), 2);
    cluster.finish();
}

#[test]
fn a_destination_that_was_not_meant_is_refused() {
    let cluster = Builder::default().nodes(1).start();
    let dir = directory(&cluster, "out");
    commit(&cluster, 1, 10);
    let file = cluster.nodes[0].file();
    for command in [
        "ctl backup",
        "ctl record --to",
        "ctl support --to",
        "ctl orphans export name",
        &format!("shelf export {}", file.display()),
        &format!("shelf import {}", cluster.nodes[0].durus),
    ] {
        for (dest, why) in [
            ("mnt/nas/site.durus", "mnt/nas is not a directory"),
            ("backups/", "directory"),
            ("nas:/backup", "another host"),
            ("nas:site.durus", "another host"),
            ("s3:/typo", "URL"),
            ("memory:///", "URL"),
            ("'~/site.durus'", "not expanded"),
        ] {
            assert_refused(
                &type_in(&cluster, &dir, &format!("packmaster {command} {dest}")),
                1,
                why,
            );
        }
    }
    assert_refused(&type_in(&cluster, &dir, "packmaster ctl backup - --keep 1"), 1, "--keep needs");
    assert_eq!(names(&dir), [""; 0]);

    let terminal = File::options().read(true).write(true).open("/dev/ptmx").unwrap();
    let mut backup = cluster.shell("packmaster ctl backup -");
    let output =
        Running::start(backup.stdout(terminal).stderr(Stdio::piped())).output_in_time().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("is a terminal"), "{output:?}");
    cluster.finish();
}

#[test]
fn copies_are_private_whatever_the_umask() {
    let cluster = Builder::default().nodes(1).start();
    commit(&cluster, 1, 10);
    for (name, dir_mode, umask, file_mode) in
        [("open", 0o755, "000", 0o600), ("shared", 0o2750, "077", 0o640)]
    {
        let dir = directory(&cluster, name);
        fs::set_permissions(&dir, fs::Permissions::from_mode(dir_mode)).unwrap();
        let run = |line: &str| type_in(&cluster, &dir, &format!("umask {umask} && {line}")).done();
        run("packmaster ctl backup . && packmaster ctl backup named && packmaster ctl record");
        run("packmaster shelf export named exported && packmaster ctl support --with-data");
        run(&format!("packmaster shelf import {} imported", cluster.nodes[0].durus));
        run("printf torn >>imported && packmaster shelf adopt imported --cut-torn");
        assert_eq!(names(&dir).len(), 7);
        for name in names(&dir) {
            assert_eq!(mode(&dir.join(&name)), file_mode, "{name}");
        }
        run("chmod 604 exported && packmaster shelf pack exported");
        assert_eq!((mode(&dir.join("exported")), mode(&dir)), (0o604, dir_mode & 0o777));
    }
    cluster.finish();
}

#[test]
fn an_earlier_state_is_served_from_a_file_without_a_name() {
    let cluster = Builder::default().nodes(1).start();
    let (tmp, ports) = (directory(&cluster, "tmp"), Ports::reserve());
    commit(&cluster, 1, 10);
    let address = format!("127.0.0.1:{}", ports.port(0));
    let line = format!("exec packmaster ctl at --listen {address}");
    let mut at = Running::start(cluster.shell(&line).env("TMPDIR", &tmp).stdout(Stdio::piped()));
    at.take_stdout().read_line(&mut String::new()).unwrap();
    let loaded = Client::connect(address.parse().unwrap()).and_then(|mut client| client.load(0));
    drop(at);
    assert_eq!(loaded.unwrap(), Loaded::Record(record(0, &[7; 10], &[])));
    assert_eq!(names(&tmp), [""; 0]);
    assert_refused(&cluster.type_line(&format!("TMPDIR=/nonexistent {line}")), 1, "Set TMPDIR");
    cluster.finish();
}

/// Refuses what SMB and FUSE shares refuse.
const SHARE: &str = "#include <errno.h>
#include <sys/stat.h>
int fdatasync(int fd);
int fsync(int fd) {
    struct stat s;
    if (!fstat(fd, &s) && S_ISDIR(s.st_mode)) { errno = EINVAL; return -1; }
    return fdatasync(fd);
}
int flock(int fd, int operation) { errno = ENOLCK; return -1; }
";

#[test]
fn a_share_without_locks_and_syncs_of_directories_works() {
    let cluster = Builder::default().nodes(1).start();
    let (dir, source) = (directory(&cluster, "share"), cluster.dir().join("share.c"));
    fs::write(&source, SHARE).unwrap();
    let library = source.with_extension("so");
    stock::run(Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]))
        .unwrap();
    commit(&cluster, 1, 10);
    // Without locks, only its age tells whether somebody writes it.
    let running = "backup-20010101T000000Z.durus.part";
    fs::write(dir.join(running), "").unwrap();
    let run = |line: &str| {
        type_in(&cluster, &dir, &format!("LD_PRELOAD={} packmaster {line}", library.display()))
    };
    for line in ["ctl backup . --keep 1", "ctl backup . --keep 1", "ctl backup a"] {
        run(line).done();
    }
    fs::write(dir.join("b.packmaster-lock"), "").unwrap();
    let refused = run("shelf export a b");
    assert_refused(&refused, 1, "another command is writing b, or was interrupted");
    type_in(&cluster, &dir, refused.stderr.rsplit(": ").next().unwrap()).done();
    run("shelf export a b").done();
    let [named, exported, part, rotated] = names(&dir).try_into().unwrap();
    assert_eq!([named, exported, part], ["a", "b", running]);
    assert_eq!(commits(&dir.join(rotated)), 1);
    cluster.finish();
}

#[test]
fn the_shipped_unit_checks_the_backup_that_it_has_made_also_of_an_empty_database() {
    let mut cluster = Builder::default().nodes(1).start();
    let dir = directory(&cluster, "night: ly");
    fs::write(dir.join("backup-of-a-person.durus"), "no Durus file").unwrap();
    let unit = stock::workspace().join("deploy/systemd/packmaster-backup.service");
    let unit = fs::read_to_string(unit).unwrap().replace("\\\n", " ").replace("$$", "$");
    let unit = unit.replace("/usr/local/bin/packmaster", packmaster().to_str().unwrap());
    let start = unit.lines().find_map(|line| line.strip_prefix("ExecStart=")).unwrap();
    let line = format!("export BACKUP_DIR='{}' BACKUP_KEEP=1; {start}", dir.display());
    assert!(cluster.type_line(&line).done().stdout.contains("0 objects, 0 of them in use"));
    commit(&cluster, 1, 10);
    assert!(cluster.type_line(&line).done().stdout.contains("1 objects, 1 of them in use"));
    assert_eq!(names(&dir).len(), 2);
    cluster.kill(0);
    assert_refused(&cluster.type_line(&line), 3, "no node provides its file");
    cluster.finish();
}
