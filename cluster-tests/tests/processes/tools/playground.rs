//! `packmaster playground`: it starts a cluster, clients write, a killed node is restarted, SIGTERM ends every process,
//! and ports that are in use are reported before anything starts. `--chaos` has real faults, and notices a lost commit.

use std::io::{BufRead, BufReader};

use std::path::Path;
use std::process::{Command, Output, Stdio};

use cluster_tests::binary::packmaster;
use cluster_tests::child::{Limited, Pipe, Running};
use cluster_tests::permit;
use cluster_tests::ports::{PortLock, is_free};
use cluster_tests::python::{self, Workload};
use cluster_tests::status::Status;
use cluster_tests::wait;
use packmaster_sim::chaincheck::check_file;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::support::common::python;

/// Bases to try. A playground takes three ports each at the base, 1000 above it and 2000 above it.
const BASES: std::ops::Range<u16> = 8000..8900;

/// A base that no other test uses, and the lock that reserves it while the test runs.
pub(crate) fn reserve_base() -> (u16, PortLock) {
    // All processes use the same bases, three ports apart, so that a lock covers all ports of its base.
    let mut bases = Vec::from_iter(BASES.step_by(3));
    let start = std::process::id() as usize % bases.len();
    bases.rotate_left(start);
    for base in bases {
        let all = || [0, 1000, 2000].into_iter().flat_map(|kind| (0..3).map(move |i| kind + i));
        let free = |offset| is_free(base + offset);
        if let Some(lock) = PortLock::take(base)
            && all().all(free)
        {
            return (base, lock);
        }
    }
    panic!("no free base of ports in {BASES:?}");
}

/// The process of a playground. Dropping it kills the process, and then its nodes end too.
struct Playground {
    child: Running,
    stdout: BufReader<Pipe>,
    base: u16,
}

impl Playground {
    fn start(base: u16, data: &Path) -> Playground {
        Playground::start_with(base, data, &[])
    }

    fn start_with(base: u16, data: &Path, options: &[&str]) -> Playground {
        let mut command = Command::new(packmaster());
        command
            .args(["playground", "--output", "json", "--restart-after", "1s", "--data"])
            .arg(data)
            .args(["--port-base", &base.to_string()])
            .args(options)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = Running::start(&mut command);
        let stdout = child.take_stdout();
        Playground { child, stdout, base }
    }

    /// Reads the line that the playground prints as soon as the cluster accepts commits.
    fn line(&mut self) -> Value {
        let mut line = String::new();
        self.stdout.read_line(&mut line).expect("read from the playground");
        serde_json::from_str(&line).unwrap_or_else(|e| panic!("{e} in {line:?}"))
    }

    /// Asks only n1, since the others may not yet know that it was killed.
    fn wait_healthy(&self) {
        let n1 = format!("127.0.0.1:{}", self.base + 1000);
        wait::until_ok("a healthy playground", || {
            let output = Command::new(packmaster())
                .args(["ctl", "status", "--output", "json", "--node", &n1])
                .output_in_time()
                .expect("run ctl");
            let status = serde_json::from_slice::<Status>(&output.stdout);
            if status.is_ok_and(|status| status.is_healthy()) {
                Ok(())
            } else {
                Err(format!("{output:?}"))
            }
        });
    }
}

fn pids(line: &Value) -> Vec<Pid> {
    let nodes = line["nodes"].as_array().expect("nodes");
    let pid = |node: &Value| node["pid"].as_i64().and_then(|pid| Pid::from_raw(pid as i32));
    nodes.iter().map(|node| pid(node).expect("a pid")).collect()
}

fn runs(pid: Pid) -> bool {
    Path::new(&format!("/proc/{}", pid.as_raw_nonzero())).exists()
}

#[test]
fn playground_starts_restarts_killed_nodes_and_stops() {
    permit::take();
    let (base, _lock) = reserve_base();
    let dir = tempfile::tempdir().expect("create a directory");
    let mut playground = Playground::start(base, dir.path());
    let line = playground.line();
    let nodes = line["nodes"].as_array().expect("nodes");
    assert_eq!(nodes.len(), 3);
    for (i, node) in (0u16..).zip(nodes) {
        assert_eq!(node["name"], format!("n{}", i + 1));
        for (kind, offset) in [("durus", 0), ("peer", 1000), ("http", 2000)] {
            assert_eq!(node[kind], format!("127.0.0.1:{}", base + offset + i));
        }
    }
    let journal = dir.path().join("journal");
    let journal = journal.to_str().expect("a path in UTF-8");
    let ports: Vec<String> = (0..3).map(|i| (base + i).to_string()).collect();
    let load = Workload::start("writer.py", &["--ports", &ports.join(","), "--journal", journal]);
    let files = || std::fs::read_dir(journal).into_iter().flatten().flatten();
    wait::until("a commit of each writer", || {
        let written = files().filter(|file| file.metadata().is_ok_and(|file| file.len() > 0));
        (written.count() >= 3).then_some(())
    });
    kill_process(pids(&line)[0], Signal::KILL).expect("kill n1");

    playground.wait_healthy();
    let said = load.finish();
    assert_eq!(said["errors"], Value::Array(Vec::new()));
    let found = python::run("verify.py", &["--port", &ports[0], "--journal", journal]);
    assert_eq!(found["problems"], Value::Array(Vec::new()), "{found}");

    // A second playground on the same ports reports them and starts nothing.
    let second = second_playground(base);
    assert_eq!(second.status.code(), Some(1), "{second:?}");
    let told = String::from_utf8_lossy(&second.stderr).into_owned();
    assert!(told.contains(&base.to_string()), "the second playground must name the port: {told}");
    playground.wait_healthy();

    let all = pids(&line);
    kill_process(Pid::from_child(&playground.child), Signal::TERM).expect("stop the playground");
    let ended = playground.child.status_in_time().expect("wait for the playground");
    assert!(ended.success(), "{ended}");
    assert!(!all.iter().any(|pid| runs(*pid)), "a node still runs");
    for i in 0..3 {
        assert!(is_free(base + i), "a port is still in use");
    }
    verify_files(nodes);
}

fn second_playground(base: u16) -> Output {
    Command::new(packmaster())
        .args(["playground", "--output", "json", "--port-base", &base.to_string()])
        .output_in_time()
        .expect("start a second playground")
}

/// Checks that every file is whole, also for `shelf verify`, and that the nodes have the same commits. Since they were
/// stopped one after the other, their last epoch starts may differ.
fn verify_files(nodes: &[Value]) {
    let mut bases = Vec::new();
    for node in nodes {
        let data = Path::new(node["data"].as_str().expect("a directory"));
        let file = data.join("current.durus");
        let checked = check_file(&file);
        bases.push((checked.generation(), checked.seal().chain, checked.commits()));
        let verify =
            Command::new(packmaster()).args(["shelf", "verify"]).arg(&file).output_in_time();
        let verify = verify.expect("run shelf verify");
        assert!(verify.status.success(), "{verify:?}");
    }
    assert!(bases.windows(2).all(|pair| pair[0] == pair[1]), "{bases:?}");
}

#[test]
fn every_suggested_command_works_straight_after_the_start() {
    let (base, _lock) = reserve_base();
    let program = packmaster();
    let program = program.to_str().expect("a path in UTF-8");
    let commands =
        python::run("visit.py", &[program, "playground", "--port-base", &base.to_string()]);
    assert_eq!(commands.as_array().map(Vec::len), Some(6));
}

#[test]
fn ctl_finds_the_certificate_of_a_playground_with_tls() {
    let (base, _lock) = reserve_base();
    let dir = tempfile::tempdir().expect("create a directory");
    let mut playground = Playground::start_with(base, dir.path(), &["--tls"]);
    playground.line();
    playground.wait_healthy();
    // The certificate is in the directory for temporary files.
    let elsewhere = dir.path().join("tmp");
    std::fs::create_dir(&elsewhere).expect("create a directory");
    let refused = Command::new(packmaster())
        .args(["ctl", "status", "--node", &format!("127.0.0.1:{}", base + 1000)])
        .env("TMPDIR", &elsewhere)
        .output_in_time()
        .expect("run ctl");
    let told = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && told.contains("only connections with TLS"), "{told}");
    kill_process(Pid::from_child(&playground.child), Signal::TERM).expect("stop the playground");
    assert!(playground.child.status_in_time().expect("wait for the playground").success());
}

/// (Regression: the second playground was refused, but only after it had given other ports to the first one's
/// nodes.)
#[test]
fn a_second_playground_in_one_directory_changes_nothing() {
    let (base, _lock) = reserve_base();
    let dir = tempfile::tempdir().expect("create a directory");
    let mut playground = Playground::start(base, dir.path());
    playground.line();
    let file = dir.path().join("n1.toml");
    let before = std::fs::read(&file).expect("read the configuration");
    let (other, _lock) = reserve_base();
    let mut second = Playground::start(other, dir.path());
    assert!(!second.child.status_in_time().expect("wait for the second playground").success());
    assert_eq!(std::fs::read(&file).expect("read the configuration"), before);
    playground.wait_healthy();
}

/// Runs this code with stock Durus imported, and returns what it prints.
fn run_python(code: &str) -> String {
    let script = format!(
        "from durus.client_storage import ClientStorage\n\
         from durus.file_storage import FileStorage\n\
         from durus.connection import Connection\n{code}"
    );
    python(&script)
}

#[test]
#[ignore = "the long run"]
fn long_run_chaos_has_every_kind_of_fault_and_finds_all_commits() {
    permit::take();
    let (base, _lock) = reserve_base();
    let dir = tempfile::tempdir().expect("create a directory");
    const SEED: &str = "7";
    let options = ["--chaos", "--tls", "--seed", SEED, "--rounds", "5"];
    let mut playground = Playground::start_with(base, dir.path(), &options);
    let first = playground.line();
    assert_eq!(first["nodes"][1]["peer"], format!("127.0.0.1:{}", base + 1001));
    assert_eq!(playground.line()["seed"].to_string(), SEED);
    let (mut faults, mut acknowledged, mut epoch) = (Vec::new(), 0, Some(1));
    for _ in 0..5 {
        let round = playground.line();
        let now = round["acknowledged"].as_u64().expect("a number");
        assert!(now > acknowledged && round["found"] == now, "{round}");
        acknowledged = now;
        let fault = round["fault"].as_str().expect("a fault").to_owned();
        if ["kill", "stop", "isolate"].contains(&&*fault) {
            let what = round["what"].as_str().expect("a text");
            assert!(what.contains("(master)"), "choose a seed that hits the master: {round}");
            assert!(round["epoch"].as_u64() > epoch, "the fault was not real: {round}");
        }
        epoch = round["epoch"].as_u64();
        faults.push(fault);
    }
    faults.sort();
    assert_eq!(faults, ["cut", "isolate", "kill", "pack", "stop"]);
    assert_eq!(playground.line()["found"], acknowledged);
    assert!(playground.child.status_in_time().expect("wait for the playground").success());
    assert!(!pids(&first).into_iter().any(runs), "a node still runs");

    let file = dir.path().join("n1/current.durus");
    let stored = run_python(&format!(
        "def count(page): return len(page.numbers.split()) + count(page.older) if page else 0\n\
         print(sum(map(count, Connection(FileStorage({file:?}, readonly=True)).get_root()['chaos'])))"
    ));
    assert!(stored.parse::<u64>().expect("a number") >= acknowledged, "stock Durus finds {stored}");
}

#[test]
fn chaos_fails_if_the_database_loses_a_commit() {
    let (base, _lock) = reserve_base();
    let dir = tempfile::tempdir().expect("create a directory");
    let mut playground = Playground::start_with(base, dir.path(), &["--chaos", "--nodes", "1"]);
    playground.line();
    // Faults and conflicts may get in the way, so the script tries until it has succeeded.
    let lose = format!(
        "import time\n\
         def lose():\n \
          connection = Connection(ClientStorage(port={base}))\n \
          page = connection.get_root()['chaos'][0]\n \
          page.numbers = page.numbers.split(' ', 1)[1]\n \
          connection.commit()\n\
         for attempt in range(3000):\n \
          try: lose(); break\n \
          except Exception: time.sleep(0.01)\n\
         else: lose()"
    );
    run_python(&lose);
    // The next count finds it, at the latest the one after the signal.
    kill_process(Pid::from_child(&playground.child), Signal::INT).expect("stop the playground");
    let ended = playground.child.status_in_time().expect("wait for the playground");
    let said = std::io::read_to_string(&mut playground.stdout).expect("read from the playground");
    let last: Value = serde_json::from_str(said.lines().last().expect("a line")).expect("JSON");
    assert!(
        last["found"].as_u64().expect("a number")
            < last["acknowledged"].as_u64().expect("a number"),
        "{said}"
    );
    assert_eq!(ended.code(), Some(1));
}
