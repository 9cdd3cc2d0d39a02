//! The work files of `shelf export` and `shelf import` harm neither a user's files nor another command.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use cluster_tests::binary::packmaster;
use cluster_tests::child::{Limited, Running};
use cluster_tests::wait;
use packmaster_sim::crash::content::plain_file;
use tempfile::TempDir;

fn shelf(dir: &Path, words: &[&str]) -> Command {
    let mut command = Command::new(packmaster());
    command.arg("shelf").args(words).current_dir(dir);
    command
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
