//! Four hosts, each with a network namespace and a directory, on which tests type commands. The last is the
//! application's.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Once};
use std::time::Duration;

use cluster_tests::binary::{packmaster, status_of_any_release};
use cluster_tests::child::{Limited, Running};
use cluster_tests::cluster::{STEADY_SILENCE, command_on};
use cluster_tests::fixture::print;
use cluster_tests::net::Net;
use cluster_tests::python::Workload;
use cluster_tests::wait::{self, LIMIT, LONG_LIMIT};
use cluster_tests::{journal, permit, stock};
use packmaster_core::admin::model::{Status, Verdict};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use signal_hook::consts::SIGINT;
use tempfile::TempDir;

pub const APP: usize = 3;
pub const SERVE: &str = "packmaster serve --file site.durus --port 2972";

pub struct Hosts {
    pub net: Net,
    /// The directory with the program.
    pub bin: PathBuf,
    dir: TempDir,
    terminals: usize,
}

/// A command that runs until it is stopped.
pub struct Terminal {
    child: Running,
    log: PathBuf,
}

/// Two stock clients of port 2972 on their host, with a journal of the answers.
pub struct Writers {
    workload: Workload,
    journal: PathBuf,
}

impl Hosts {
    /// None if this machine allows no network namespaces.
    pub fn new() -> Option<Hosts> {
        permit::take();
        stop_ignoring_sigint();
        let skipped = |why| print(&format!("SKIPPED: enrolment: no network namespaces: {why}"));
        let (net, dir) =
            (Net::make(APP + 1, 1).map_err(skipped).ok()?, tempfile::tempdir().unwrap());
        let hosts =
            Hosts { net, bin: packmaster().parent().unwrap().to_owned(), dir, terminals: 0 };
        (0..=APP).for_each(|host| fs::create_dir(hosts.path(host, "")).unwrap());
        Some(hosts)
    }

    pub fn path(&self, host: usize, name: &str) -> PathBuf {
        self.dir.path().join(format!("host {host}")).join(name)
    }

    fn shell(&self, host: usize, lines: &str) -> Command {
        let path = format!(
            "{}:{}:{}",
            self.bin.display(),
            stock::python().parent().unwrap().display(),
            std::env::var("PATH").unwrap()
        );
        // With `Command::env("PATH", ..)`, the standard library would fork this large process for each command.
        let mut shell = command_on(&self.net.command(host), Path::new("env"));
        shell
            .args([&format!("PATH={path}"), "bash"])
            .args(["-e", "-o", "pipefail", "-c", lines])
            .current_dir(self.path(host, ""))
            .stdin(Stdio::null());
        shell
    }

    /// The standard output if the lines succeed, and otherwise all that they have printed.
    pub fn attempt(&self, host: usize, lines: &str) -> Result<String, String> {
        self.attempt_within(host, lines, LIMIT)
    }

    fn attempt_within(&self, host: usize, lines: &str, limit: Duration) -> Result<String, String> {
        let done = self.shell(host, lines).output_within(limit).unwrap();
        let [out, err] = [done.stdout, done.stderr].map(|text| String::from_utf8(text).unwrap());
        if done.status.success() { Ok(out.trim().to_owned()) } else { Err(out + &err) }
    }

    #[track_caller]
    pub fn type_in(&self, host: usize, lines: &str) -> String {
        // The lines may wait for several packs, or for slow disks.
        self.attempt_within(host, lines, LONG_LIMIT)
            .unwrap_or_else(|printed| panic!("{lines}\n{printed}"))
    }

    /// A command that would go on running fails the test as well.
    #[track_caller]
    pub fn refuses(&self, host: usize, line: &str, says: &str) -> String {
        let printed = self.attempt(host, line).expect_err(line);
        assert!(printed.contains(says), "{line}\n{printed}");
        printed
    }

    pub fn start(&mut self, host: usize, line: &str) -> Terminal {
        self.terminals += 1;
        let log = self.dir.path().join(format!("terminal-{}.log", self.terminals));
        let (file, mut shell) =
            (File::create(&log).unwrap(), self.shell(host, &format!("exec {line}")));
        Terminal {
            child: Running::start(shell.stdout(file.try_clone().unwrap()).stderr(file)),
            log,
        }
    }

    /// `cp` fails if a running node renames a temporary file at the wrong moment.
    pub fn copy_while_running(&self, host: usize, from: &str, to: &str) {
        wait::until_ok("a copy", || self.attempt(host, &format!("rm -rf {to}; cp -a {from} {to}")));
    }

    pub fn serve(&mut self) -> Terminal {
        let node = self.start(0, SERVE);
        self.wait_until(0, "a master", |status| status.master.is_some());
        node
    }

    /// Invites on the host `by`.
    pub fn join(&mut self, by: usize, host: usize) -> Terminal {
        let node = self.start(host, &self.type_in(by, "packmaster invite"));
        node.wait_for_text("has joined");
        node
    }

    /// The processes that `serve` and `join` have started. This is for tests of failover, of what a node knows before
    /// its first restart, and of hosts that join later, whose timing would differ from that of a steady cluster.
    pub fn three_nodes_with_shipped_timing(&mut self) -> [Terminal; 3] {
        let nodes = [self.serve(), self.join(0, 1), self.join(1, 2)];
        self.wait_healthy(0, 3);
        nodes
    }

    /// A steady cluster, in which a busy machine causes no election (see `Builder`). That takes a restart: `serve` and
    /// `join` have no option for the timing, but they keep what is added to the configuration.
    pub fn three_nodes(&mut self) -> [Terminal; 3] {
        self.three_nodes_with_shipped_timing().into_iter().for_each(Terminal::stop);
        let nodes = [0, 1, 2].map(|host| {
            self.configure_steady(host);
            self.start(host, if host == 0 { SERVE } else { "packmaster join" })
        });
        for host in 0..nodes.len() {
            self.wait_healthy(host, 3);
        }
        nodes
    }

    /// Gives the stopped node of this host the timing of a steady cluster.
    pub fn configure_steady(&self, host: usize) {
        let timing = format!("\n[timing]\nsilence_ms = {}", STEADY_SILENCE.as_millis());
        self.type_in(host, &format!("echo '{timing}' | tee -a */packmaster.toml"));
    }

    pub fn proxy(&mut self, by: usize) -> Terminal {
        let proxy = self.start(APP, &self.type_in(by, "packmaster invite --proxy"));
        proxy.wait_for_text("following a node");
        proxy
    }

    pub fn wait_until(&self, host: usize, what: &str, holds: impl Fn(&Status) -> bool) -> Status {
        self.wait_until_within(host, what, LIMIT, holds)
    }

    /// Like `wait_until`, for work that takes long.
    pub fn wait_until_within(
        &self,
        host: usize,
        what: &str,
        limit: Duration,
        holds: impl Fn(&Status) -> bool,
    ) -> Status {
        wait::until_ok_within(what, limit, || {
            let json = self.attempt(host, "packmaster status --json")?;
            serde_json::from_str(&json)
                .and_then(status_of_any_release)
                .ok()
                .filter(&holds)
                .ok_or(json)
        })
    }

    pub fn wait_healthy(&self, host: usize, members: usize) -> Status {
        self.wait_until(host, "a healthy cluster", |status| {
            status.verdict == Verdict::Healthy
                && status.nodes.len() == members
                && status.nodes.iter().all(|node| node.has_its_role())
        })
    }

    /// The line of the status that suggests this.
    pub fn advice(&self, host: usize, says: &str) -> String {
        let find = |status: &Status| status.next.iter().find(|line| line.contains(says)).cloned();
        find(&self.wait_until(host, says, |status| find(status).is_some())).unwrap()
    }

    pub fn writers(&self, host: usize, name: &str) -> Writers {
        self.paced_writers(host, name, 0.02)
    }

    /// Writers that pause for `pause_s` seconds after each commit.
    pub fn paced_writers(&self, host: usize, name: &str, pause_s: f64) -> Writers {
        let pace = format!("--pace={pause_s}");
        let journal = self.dir.path().join(name);
        let args = [
            "--ports=2972",
            "--clients=2",
            &pace,
            "--prefix",
            name,
            "--journal",
            journal.to_str().unwrap(),
        ];
        let writers = Writers {
            workload: Workload::start_on(&self.net.command(host), "writer.py", &args),
            journal,
        };
        writers.wait_for_commits();
        writers
    }

    /// Stops the writers, and finds each acknowledged commit in `source` on that host. Returns their counts.
    pub fn check(&self, writers: Writers, host: usize, source: &str) -> Value {
        let (counts, journal) = (writers.workload.finish(), writers.journal);
        let found = Workload::start_on(
            &self.net.command(host),
            "verify.py",
            &[source, "--journal", journal.to_str().unwrap()],
        )
        .finish();
        assert!(
            found["problems"] == Value::Array(Vec::new()) && counts["errors"] == found["problems"],
            "{counts} {found}"
        );
        assert_eq!(found["acknowledged"], counts["acknowledged"]);
        counts
    }

    /// The same for writers that must have seen no error.
    pub fn check_undisturbed(&self, writers: Writers, host: usize) {
        let counts = self.check(writers, host, "--port=2972");
        assert!(counts["reconnects"] == 0 && counts["unknown"] == 0, "{counts}");
    }
}

impl Writers {
    pub fn wait_for_commits(&self) {
        let count = || {
            if self.journal.exists() {
                journal::acknowledged_since(&journal::read(&self.journal), 0.0).len()
            } else {
                0
            }
        };
        let before = count();
        wait::until_ok("commits", || {
            if count() >= before + 10 { Ok(()) } else { Err(count().to_string()) }
        });
    }
}

impl Terminal {
    pub fn text(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    pub fn wait_for_text(&self, words: &str) {
        wait::until_ok(
            words,
            || if self.text().contains(words) { Ok(()) } else { Err(self.text()) },
        );
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    pub fn wait_ended(&mut self) -> ExitStatus {
        wait::until_ok("a process to end", || {
            self.child.try_wait().unwrap().ok_or_else(|| fs::read_to_string(&self.log).unwrap())
        })
    }

    pub fn stop(mut self) {
        kill_process(Pid::from_child(&self.child), Signal::INT).unwrap();
        self.wait_ended();
    }
}

/// Makes SIGINT end the programs that the tests start, as in a terminal.
///
/// A script that runs the tests in the background starts them with SIGINT ignored. Programs inherit that, but they do
/// not inherit a handler. This handler does what the signal does by default.
fn stop_ignoring_sigint() {
    static HANDLER: Once = Once::new();
    HANDLER.call_once(|| {
        let always = Arc::new(AtomicBool::new(true));
        signal_hook::flag::register_conditional_default(SIGINT, always).expect("handle SIGINT");
    });
}

/// As `kill -9`.
impl Drop for Terminal {
    fn drop(&mut self) {
        self.child.kill_and_wait();
        if std::thread::panicking() {
            let text = self.text();
            eprintln!(
                "---- {} ----\n{}",
                self.log.display(),
                &text[text.floor_char_boundary(text.len().saturating_sub(3000))..]
            );
        }
    }
}

/// Whether nothing is left to do. Advice on slow disks and commits does not count: a busy test machine has them.
pub fn advises_nothing(status: &Status) -> bool {
    let is_slowness = |code: &str| ["disk_slow", "commits_slow"].contains(&code);
    let slow = || status.problems.iter().filter(|problem| is_slowness(&problem.code));
    status.next.iter().all(|line| slow().any(|problem| problem.advice == *line))
}
