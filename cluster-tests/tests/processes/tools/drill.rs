//! `packmaster drill`: the short one passes, also with its archive in S3; one whose database loses a commit fails; and
//! SIGINT leaves nothing behind.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use cluster_tests::bigfile;
use cluster_tests::binary::packmaster;
use cluster_tests::child::{Limited, Pipe, Running};
use cluster_tests::permit;
use cluster_tests::ports::Ports;
use cluster_tests::stock;
use cluster_tests::wait::LONG_LIMIT;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::support::s3::{BUCKET, S3};

/// A short drill, which is killed when this is dropped. Its temporary directory and its report are in `dir`.
struct Drill {
    child: Running,
    progress: BufReader<Pipe>,
    ports: Ports,
    dir: TempDir,
}

impl Drill {
    fn start() -> Drill {
        Drill::start_with(|_| {})
    }

    fn start_with(adjust: impl FnOnce(&mut Command)) -> Drill {
        permit::take();
        let (ports, dir) = (Ports::reserve(), TempDir::new().expect("create a directory"));
        let mut command = Command::new(packmaster());
        command
            .args(["drill", "--short", "--output", "json", "--report"])
            .arg(dir.path().join("report.txt"))
            .args(["--port-base", &ports.port(0).to_string(), "--python"])
            .arg(stock::python())
            .current_dir(dir.path())
            .env("TMPDIR", dir.path())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        adjust(&mut command);
        let mut child = Running::start(&mut command);
        let progress = child.take_stderr();
        Drill { child, progress, ports, dir }
    }

    fn wait_for_step(&mut self, name: &str) {
        let mut lines = self.progress.by_ref().lines().map(|line| line.expect("read the progress"));
        assert!(lines.any(|line| line.contains(name) && line.contains(" ok ")), "{}", self.text());
    }

    /// The exit status and the report. No process of the drill is left.
    fn finish(&mut self) -> (Option<i32>, Value) {
        let output = self.child.output_within(LONG_LIMIT).expect("wait for the drill");
        let (code, json) = (output.status.code(), String::from_utf8_lossy(&output.stdout));
        let mut said = String::new();
        self.progress.read_to_string(&mut said).expect("read the progress");
        assert_eq!(processes_in(self.dir.path()), []);
        (code, serde_json::from_str(&json).unwrap_or_else(|e| panic!("{e} in {json:?}: {said}")))
    }

    fn text(&self) -> String {
        fs::read_to_string(self.dir.path().join("report.txt")).expect("read the report")
    }

    /// Waits for the end of a drill that must pass. Returns its report, as JSON and as text.
    fn finish_passed(&mut self) -> (Value, String) {
        let (code, report) = self.finish();
        let text = self.text();
        // The summary comes last, since a shortened log keeps only the end of the long report.
        let summary = &report["summary"];
        assert_eq!(
            (code, report["verdict"].as_str()),
            (Some(0), Some("passed")),
            "{text}{summary}"
        );
        (report, text)
    }

    fn files(&self) -> usize {
        fs::read_dir(self.dir.path()).expect("list the directory").count()
    }
}

impl Drop for Drill {
    fn drop(&mut self) {
        self.child.kill_and_wait();
        if std::thread::panicking() {
            self.dir.disable_cleanup(true);
            eprintln!("the drill is kept in {}", self.dir.path().display());
        }
    }
}

/// The ids and command lines of all processes that work in this directory or below it, or that name it in an argument.
/// A process that has loaded a private key forbids core dumps, and then only root can read its working directory.
fn processes_in(dir: &Path) -> Vec<(Pid, String)> {
    let all = fs::read_dir("/proc").expect("list the processes").flatten();
    all.filter_map(|process| {
        let pid = Pid::from_raw(process.file_name().to_str()?.parse().ok()?)?;
        let line = fs::read_to_string(process.path().join("cmdline")).unwrap_or_default();
        let works_there =
            fs::read_link(process.path().join("cwd")).is_ok_and(|cwd| cwd.starts_with(dir));
        let names_it = line.split('\0').any(|word| Path::new(word).starts_with(dir));
        (works_there || names_it).then_some((pid, line))
    })
    .collect()
}

#[test]
#[ignore = "the long run"]
fn long_run_the_short_drill_passes_and_states_its_losses() {
    let mut drill = Drill::start();
    let (report, text) = drill.finish_passed();
    let steps = report["steps"].as_array().expect("steps");
    assert_eq!(steps.len(), 16);
    for step in steps {
        let number = |key: &str| step[key].as_u64().expect("a number");
        let name = step["name"].as_str().expect("a name");
        assert!(number("found") > 0 && number("reads") > 0, "{step:#}");
        let loses = ["rescue", "restore a backup", "go back"].contains(&name);
        // The archive may have been updated just before the hosts were lost.
        if name != "lose all hosts" {
            assert_eq!(number("found") < number("acknowledged"), loses, "{step:#}");
        }
        if ["undo", "go back"].contains(&name) {
            assert_eq!(step["errors"], serde_json::json!({}), "{step:#}");
        }
        if ["rolling restart", "lose a disk", "lose all hosts"].contains(&name) {
            assert!(step["errors"].as_object().is_some_and(|it| !it.is_empty()), "{step:#}");
        }
    }
    assert!(text.starts_with("PASSED."), "{text}");
    for part in [
        "No upgrade was tested",
        "    packmaster ctl member add n5 --wait\n",
        "    packmaster ctl undo ",
        "    packmaster ctl restore --at-seq ",
        "    packmaster serve --restore ",
    ] {
        assert!(text.contains(part), "{part} is missing in\n{text}");
    }
    assert_eq!(drill.files(), 1, "only the report is left");
}

#[test]
#[ignore = "the long run"]
fn long_run_a_drill_with_its_archive_in_s3_passes_and_leaves_another_archive_alone() {
    let (s3, dir) = (S3::start(), TempDir::new().expect("create a directory"));
    let given = format!("s3://{BUCKET}/site");
    let type_in = |args: &[&str]| {
        let mut command = Command::new(packmaster());
        s3.configure(command.args(args).current_dir(dir.path()));
        let output = command.output_in_time().expect("run packmaster");
        assert!(output.status.success(), "{args:?}: {output:?}");
    };
    let other = dir.path().join("other.durus");
    bigfile::write(&other, 100, 100).expect("write a file");
    type_in(&["replicate", "-s", "other.durus", "-d", "replica.durus", "--archive", &given]);

    let mut drill = Drill::start_with(|command| s3.configure(command.args(["--archive", &given])));
    let (report, text) = drill.finish_passed();
    let archive = report["archive"].as_str().expect("the place of the archives");
    assert!(archive.starts_with(&format!("{given}/drill-")), "{archive}");
    assert!(text.contains(&format!("packmaster serve --restore {archive}/2 ")), "{text}");
    // That of the first cluster, which has had failovers, a pack and changes of members.
    type_in(&["archive", "verify", &format!("{archive}/1")]);

    type_in(&["replicate", "-s", &format!("archive:{given}"), "-d", "restored.durus"]);
    let read = |file: &Path| fs::read(file).expect("read a file");
    assert!(read(&dir.path().join("restored.durus")) == read(&other));
}

#[test]
fn a_drill_refuses_an_archive_that_is_not_in_s3() {
    let dir = TempDir::new().expect("create a directory");
    let mut drill = Command::new(packmaster());
    drill.args(["drill", "--python"]).arg(stock::python()).arg("--archive").arg(dir.path());
    let output = drill.current_dir(dir.path()).output_in_time().expect("run the drill");
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{said}");
    assert!(said.contains("--archive needs s3://BUCKET/PREFIX"), "{said}");
}

#[test]
#[ignore = "the long run"]
fn long_run_a_drill_fails_if_the_database_loses_a_commit() {
    // Takes an early commit out of both its books.
    const LOSE: &str = "
import sys
from durus.client_storage import ClientStorage
from durus.connection import Connection
from durus.error import ConflictError
connection = Connection(ClientStorage(port=int(sys.argv[1])))
books = connection.get_root()['books']
def until_no_conflict(work):
    while True:
        try:
            connection.abort()
            return work()
        except ConflictError:
            pass
def oldest(page):
    return oldest(page['older']) if page['older'] else page
entries = [until_no_conflict(lambda: oldest(book)['entries']) for book in list(books)]
tag = min(sum(entries, ()))
def lose():
    for book, tags in zip(books, entries):
        if tag in tags:
            page = oldest(book)
            page['entries'] = tuple(other for other in page['entries'] if other != tag)
    connection.commit()
until_no_conflict(lose)
print(tag)";
    let mut drill = Drill::start();
    drill.wait_for_step("deploy");
    // The clients work on, and the drill cannot get to a step that ends this connection.
    let signal = |signal| kill_process(Pid::from_child(&drill.child), signal).expect("a signal");
    signal(Signal::STOP);
    let port = drill.ports.port(0).to_string();
    let lost = Command::new(stock::python())
        .args(["-c", LOSE, &port])
        .output_in_time()
        .expect("run Python");
    signal(Signal::CONT);
    assert!(lost.status.success(), "{lost:?}");
    let tag = String::from_utf8_lossy(&lost.stdout).trim().to_owned();

    let (code, report) = drill.finish();
    assert_eq!((code, report["verdict"].as_str()), (Some(1), Some("failed")), "{report:#}");
    let says = format!("commit {tag} was acknowledged, but the database does not have it");
    assert!(report["summary"].as_str().expect("a summary").contains(&says), "{report:#}");
    assert!(drill.text().starts_with("FAILED in step"), "{}", drill.text());
    let kept = Path::new(report["directory"].as_str().expect("the directory is kept"));
    assert!(kept.join("db1/node.log").exists());
}

/// A busy machine stalls processes. An election at the wrong moment would cancel a restore, or get a command refused.
#[test]
#[ignore = "the long run"]
fn long_run_a_drill_keeps_a_master_that_stalls_for_a_second() {
    let mut drill = Drill::start();
    drill.wait_for_step("deploy");
    let signal = |pid, signal| kill_process(pid, signal).expect("a signal");
    let drill_pid = Pid::from_child(&drill.child);
    signal(drill_pid, Signal::STOP);
    let mut nodes = processes_in(drill.dir.path());
    nodes.retain(|(_, line)| line.contains("\0node\0"));
    assert_eq!(nodes.len(), 3, "{nodes:?}");
    for (node, _) in &nodes {
        signal(*node, Signal::STOP);
        std::thread::sleep(Duration::from_secs(1));
        signal(*node, Signal::CONT);
    }
    let config = nodes[0].1.split('\0').find(|word| word.ends_with(".toml")).expect("--config");
    let log = Path::new(config).with_file_name("node.log");
    let log = fs::read_to_string(log).expect("read the log");
    signal(drill_pid, Signal::INT);
    signal(drill_pid, Signal::CONT);
    drill.finish();
    assert!(log.contains("reason: bootstrap") && !log.contains("reason: master_silent"), "{log}");
}

#[test]
fn an_interrupted_drill_leaves_nothing_but_its_report() {
    let mut drill = Drill::start();
    drill.wait_for_step("deploy");
    assert!(processes_in(drill.dir.path()).len() >= 9, "the drill, three nodes and five clients");
    kill_process(Pid::from_child(&drill.child), Signal::INT).expect("interrupt the drill");
    let (code, report) = drill.finish();
    assert_eq!((code, report["verdict"].as_str()), (Some(1), Some("interrupted")), "{report:#}");
    assert_eq!(drill.files(), 1);
}

#[test]
fn a_drill_without_durus_says_how_to_install_it() {
    let dir = TempDir::new().expect("create a directory");
    let mut make = Command::new(stock::python());
    make.args(["-m", "venv", "--without-pip", "bare"]).current_dir(dir.path());
    assert!(make.status_in_time().expect("run Python").success());
    for (python, says) in
        [("bare/bin/python", "No module named 'durus'"), ("./none", "cannot be run")]
    {
        let mut drill = Command::new(packmaster());
        drill.args(["drill", "--python", python]).current_dir(dir.path());
        let output = drill.output_in_time().expect("run the drill");
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{said}");
        assert!(said.contains(says) && said.contains("pip install Durus"), "{said}");
    }
}
