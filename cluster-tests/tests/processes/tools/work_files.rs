//! The work files of the tools harm neither a user's files nor another command.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output};

use cluster_tests::binary::packmaster;
use cluster_tests::child::{Limited, Running};
use cluster_tests::cluster::Cluster;
use cluster_tests::{stock, wait};
use packmaster_sim::crash::content::plain_file;
use tempfile::TempDir;

fn shelf(dir: &Path, words: &[&str]) -> Command {
    let mut command = Command::new(packmaster());
    command.arg("shelf").args(words).current_dir(dir);
    command
}

fn replicate(dir: &Path, source: &str, dest: &str) -> Output {
    let mut command = Command::new(packmaster());
    command.args(["replicate", "-s", source, "-d", dest]).current_dir(dir).output_in_time().unwrap()
}

fn names(dir: &Path) -> Vec<String> {
    let name = |entry: fs::DirEntry| entry.file_name().into_string().unwrap();
    let mut names = Vec::from_iter(fs::read_dir(dir).unwrap().flatten().map(name));
    names.sort();
    names
}

#[test]
fn a_source_may_have_the_name_of_an_unfinished_download() {
    let dir = TempDir::new().unwrap();
    let source = dir.path().join("new.durus.part");
    fs::write(&source, plain_file()).unwrap();
    let done =
        shelf(dir.path(), &["export", "new.durus.part", "new.durus"]).output_in_time().unwrap();
    assert!(done.status.success(), "{done:?}");
    assert_eq!(fs::read(source).unwrap(), plain_file());
    assert_eq!(names(dir.path()), ["new.durus", "new.durus.part"]);
}

#[test]
fn a_replica_may_be_made_from_a_file_with_the_name_of_an_unfinished_download() {
    let dir = TempDir::new().unwrap();
    fs::write(dir.path().join("new.durus.part"), plain_file()).unwrap();
    let done = replicate(dir.path(), "new.durus.part", "new.durus");
    assert!(done.status.success(), "{done:?}");
    assert_eq!(names(dir.path()), ["new.durus", "new.durus.part", "new.durus.replica"]);
    for name in ["new.durus", "new.durus.part"] {
        assert_eq!(fs::read(dir.path().join(name)).unwrap(), plain_file());
    }
}

#[test]
fn a_work_file_of_the_destination_is_refused_as_the_source() {
    let dir = TempDir::new().unwrap();
    let sources = ["new.packmaster-part", "new.packmaster.part"];
    for name in sources {
        fs::write(dir.path().join(name), plain_file()).unwrap();
    }
    let by_shelf = |verb| shelf(dir.path(), &[verb, sources[0], "new"]).output_in_time().unwrap();
    let replicated = replicate(dir.path(), sources[1], "new");
    for refused in [by_shelf("export"), by_shelf("import"), replicated] {
        let why = String::from_utf8_lossy(&refused.stderr);
        assert!(!refused.status.success() && why.contains("would be overwritten"), "{why}");
    }
    for name in sources {
        assert_eq!(fs::read(dir.path().join(name)).unwrap(), plain_file());
    }
}

#[test]
fn a_backup_leaves_a_file_with_the_name_of_an_unfinished_download_alone() {
    let cluster = Cluster::start();
    let [dest, other] = ["new.durus", "new.durus.part"].map(|name| cluster.dir().join(name));
    fs::write(&other, "precious").unwrap();
    let done = cluster.type_line(&format!("packmaster ctl backup {}", dest.display()));
    assert!(done.code == Some(0) && dest.exists(), "{done:?}");
    assert_eq!(fs::read(other).unwrap(), b"precious");
}

#[test]
fn the_note_of_a_replica_replaces_only_a_note() {
    let dir = TempDir::new().unwrap();
    let note = dir.path().join("site.durus.replica");
    fs::write(dir.path().join("old.durus"), plain_file()).unwrap();
    for (source, precious) in [("site.durus.replica", plain_file()), ("old.durus", b"{}".to_vec())]
    {
        fs::write(&note, &precious).unwrap();
        let refused = replicate(dir.path(), source, "site.durus");
        let why = String::from_utf8_lossy(&refused.stderr);
        assert!(refused.status.code() == Some(1) && why.contains("has other contents"), "{why}");
        assert_eq!(fs::read(&note).unwrap(), precious);
        assert_eq!(names(dir.path()), ["old.durus", "site.durus.replica"]);
    }
    for damaged in [&b""[..], b"{\"vers", b"{\"version\":1,\"sou", &[0; 400]] {
        fs::write(&note, damaged).unwrap();
        let done = replicate(dir.path(), "old.durus", "site.durus");
        assert!(done.status.success(), "{done:?}");
        assert!(fs::read(&note).unwrap().ends_with(b"}"));
    }
}

#[test]
fn a_second_command_leaves_the_work_files_of_the_first_alone() {
    let dir = TempDir::new().unwrap();
    fs::write(dir.path().join("old.durus"), plain_file()).unwrap();
    // The first command waits for this server's answer.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    silent.set_nonblocking(true).unwrap();
    let import = ["import", &silent.local_addr().unwrap().to_string(), "new.durus"];
    let export = ["export", "old.durus", "new.durus"];
    let mut first = Running::start(&mut shelf(dir.path(), &import));
    let _connection = wait::until("the first command", || silent.accept().ok());
    let before = names(dir.path());
    for words in [import, export] {
        let refused = shelf(dir.path(), &words).output_in_time().unwrap();
        let why = String::from_utf8_lossy(&refused.stderr);
        assert!(!refused.status.success() && why.contains("another command is writing"), "{why}");
        assert_eq!(names(dir.path()), before);
    }
    first.kill_and_wait();
    assert!(shelf(dir.path(), &export).output_in_time().unwrap().status.success());
}

/// Creates the file $APPEARS at the first sync, like another program that writes it while a command runs.
const RIVAL: &str = "#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
int fsync(int fd) {
    int rival = open(getenv(\"APPEARS\"), O_WRONLY | O_CREAT | O_EXCL, 0600);
    if (rival >= 0 && write(rival, \"precious\", 8) == 8) close(rival);
    return syscall(SYS_fsync, fd);
}
int fdatasync(int fd) { return fsync(fd); }
";

#[test]
fn a_file_that_appears_while_a_command_runs_is_not_replaced() {
    let tools = TempDir::new().unwrap();
    let [source, library] = ["rival.c", "rival.so"].map(|name| tools.path().join(name));
    fs::write(&source, RIVAL).unwrap();
    stock::run(Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]))
        .unwrap();
    for (line, appears, says) in [
        ("shelf export old.durus new", "new", "File exists"),
        ("replicate -s old.durus -d new", "new", "File exists"),
        ("replicate -s old.durus -d new", "new.replica", "has other contents"),
    ] {
        let dir = TempDir::new().unwrap();
        fs::write(dir.path().join("old.durus"), plain_file()).unwrap();
        let mut command = Command::new(packmaster());
        command.args(line.split(' ')).current_dir(dir.path());
        command.env("LD_PRELOAD", &library).env("APPEARS", appears);
        let refused = command.output_in_time().unwrap();
        let why = String::from_utf8_lossy(&refused.stderr);
        assert!(refused.status.code() == Some(1) && why.contains(says), "{line}: {refused:?}");
        assert_eq!(fs::read(dir.path().join(appears)).unwrap(), b"precious", "{line}");
    }
}
