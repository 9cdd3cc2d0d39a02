//! A cluster of real packmaster processes, each with its own data directory. Tests kill, stop and start them by pid.
//!
//! Dropping the `Cluster` ends all processes. If the test is panicking, it also prints the end of each node's log and
//! keeps the directories; otherwise it removes them.

mod builder;
mod files;
mod waits;

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::thread;
use std::time::Duration;

pub use builder::Builder;
use packmaster_cli::ctl::client::Client;
use packmaster_server::security::{Authority, Credentials, DAY, PemFilePaths, Role};
use rustix::io::retry_on_intr;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use serde::Deserialize;
use tempfile::TempDir;

use crate::binary::packmaster;
use crate::child::{Limited, Running};
use crate::disks::{AS_SERVICE_USER, FileSystem, SERVICE_USER, SlowDisk, SmallDisk};
use crate::lines::{Lines, Way};
use crate::net::Net;
use crate::ports::{BLOCK, Ports};
use crate::sessions::server_command;
use crate::status::Status;
use crate::stock;
use crate::wait::{self, LIMIT, LONG_LIMIT};

const CLUSTER: &str = "test";
/// How long the nodes of a steady cluster wait for a silent master.
pub const STEADY_SILENCE: Duration = Duration::from_secs(5);
/// How much of a node's log is printed when a test fails.
const LOG_TAIL_BYTES: u64 = 12_000;
/// The limit for one look at the status, in a test that looks again if there is no answer.
const LOOK_WITHIN: Duration = Duration::from_secs(2);
/// The `--timeout` of `Cluster::ctl`, since a busy machine can exceed the default. It is less than `LIMIT`, so that a
/// wait can repeat a command that has timed out.
const CTL_TIMEOUT: &str = "--timeout=60s";

/// One node, whose process may or may not run.
pub struct Node {
    pub is_witness: bool,
    pub name: String,
    pub durus: SocketAddr,
    pub peer: SocketAddr,
    pub http: SocketAddr,
    pub data: PathBuf,
    pub log: PathBuf,
    config: PathBuf,
    child: Option<Running>,
    frozen: bool,
    /// The first words of the command that starts this node, for its network and its user; may be empty.
    host: Vec<String>,
    small_disk: Option<SmallDisk>,
    slow_disk: Option<SlowDisk>,
}

impl Node {
    /// Removes `import` from its configuration, as the documentation says for a new disk.
    pub fn forget_import(&self) {
        let text = fs::read_to_string(&self.config).expect("read a node's configuration");
        let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with("import")).collect();
        fs::write(&self.config, lines.join("\n")).expect("write a node's configuration");
    }

    /// This node's disk, in a cluster with `small_disks_mib`.
    pub fn small_disk(&self) -> &SmallDisk {
        self.small_disk.as_ref().expect("the cluster was built with small disks")
    }

    /// This node's disk, in a cluster with `slow_disks`.
    pub fn slow_disk(&self) -> &SlowDisk {
        self.slow_disk.as_ref().expect("the cluster was built with slow disks")
    }

    /// The link to the Durus file that the node serves now.
    pub fn file(&self) -> PathBuf {
        self.data.join("current.durus")
    }

    /// The log of all processes that this node has had, without a last line that is still being written.
    pub fn log_text(&self) -> String {
        let bytes = fs::read(&self.log).unwrap_or_default();
        let end = bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        String::from_utf8_lossy(&bytes[..end]).into_owned()
    }

    pub fn pid(&self) -> Option<Pid> {
        self.child.as_deref().map(Pid::from_child)
    }

    /// Whether the process has a handler for SIGTERM. Until then that signal ends it, with no orderly stop.
    fn handles_sigterm(&self) -> bool {
        let caught = || {
            let status = format!("/proc/{}/status", self.pid()?.as_raw_nonzero());
            let status = fs::read_to_string(status).ok()?;
            let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:"))?;
            u64::from_str_radix(mask.trim(), 16).ok()
        };
        caught().is_some_and(|mask| mask >> (Signal::TERM.as_raw() - 1) & 1 == 1)
    }

    fn signal(&self, signal: Signal) {
        let pid = self.pid().unwrap_or_else(|| panic!("{} is not running", self.name));
        kill_process(pid, signal).unwrap_or_else(|e| panic!("signal {}: {e}", self.name));
    }
}

/// The result of a `packmaster ctl` command.
#[derive(Debug)]
pub struct Ctl {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Ctl {
    /// Parses standard output as JSON.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.stdout)
            .unwrap_or_else(|e| panic!("the output is not JSON ({e}): {self:?}"))
    }

    /// Panics unless the command succeeded.
    #[track_caller]
    pub fn done(self) -> Ctl {
        assert_eq!(self.code, Some(0), "ctl failed: {self:?}");
        self
    }
}

pub struct Cluster {
    pub nodes: Vec<Node>,
    settings: Vec<String>,
    /// The program of the nodes, if it is not the one under test.
    binary: Option<PathBuf>,
    /// The program that asks the nodes, while they run a release to which this version does not talk.
    pub old_ctl: Option<PathBuf>,
    dir: Option<TempDir>,
    net: Option<Net>,
    lines: Option<Lines>,
    /// The directory of the certificate that `ctl` shows.
    pub certificate: Option<PathBuf>,
    ports: Ports,
}

/// The certificates of a cluster.
pub struct Certificates(Authority);

impl Certificates {
    /// Makes an authority for the cluster of the tests.
    pub fn make(dir: &Path) -> Certificates {
        Certificates::make_for(dir, CLUSTER)
    }

    pub fn make_for(dir: &Path, cluster: &str) -> Certificates {
        Authority::create(dir, cluster).expect("make an authority");
        Certificates::open(dir)
    }

    pub fn open(dir: &Path) -> Certificates {
        Certificates(Authority::open(dir).expect("open the authority"))
    }

    /// A new certificate. Returns its directory.
    pub fn issue(&self, role: Role, name: &str) -> PathBuf {
        self.issue_for(role, name, DAY * 100)
    }

    pub fn issue_for(&self, role: Role, name: &str, validity: Duration) -> PathBuf {
        self.0.certify(role, name, validity).expect("make a certificate").directory
    }
}

/// Builds a command for `program`, on another host if `host` is not empty (see `Node::host`).
pub fn command_on(host: &[String], program: &Path) -> Command {
    let Some((first, rest)) = host.split_first() else { return server_command(program) };
    let mut command = server_command(first);
    command.args(rest).arg(program);
    command
}

impl Cluster {
    /// Starts three nodes with steady timing, and waits until they are in step with an open master.
    pub fn start() -> Cluster {
        Builder::default().start()
    }

    /// A directory for files of the test itself.
    pub fn dir(&self) -> &Path {
        self.dir.as_ref().expect("the directory lives as long as the cluster").path()
    }

    /// Gives a stopped node other ports, which only the configurations of the nodes `told` say. A node can move twice
    /// before it is back at its first ports.
    pub fn move_ports(&mut self, i: usize, told: &[usize]) {
        let count = u16::try_from(self.nodes.len()).expect("few nodes");
        let node = &mut self.nodes[i];
        assert!(node.child.is_none(), "{} is running", node.name);
        let mut edits = Vec::new();
        for address in [&mut node.durus, &mut node.peer, &mut node.http] {
            let old = *address;
            let next = (old.port() - self.ports.port(0) + 3 * count) % (9 * count);
            address.set_port(self.ports.port(next));
            edits.push((format!("\"{old}\""), format!("\"{address}\"")));
        }
        for other in told {
            let config = &self.nodes[*other].config;
            let mut text = fs::read_to_string(config).expect("read a node's configuration");
            for (old, new) in &edits {
                text = text.replace(old, new);
            }
            fs::write(config, text).expect("write a configuration");
        }
    }

    /// Passes `--set KEY=VALUE` to nodes that start from now on.
    pub fn set(&mut self, setting: &str) {
        self.settings.push(setting.to_string());
    }

    /// Puts `[tls]` with this mode into the configuration of node `i`, which reads it at its next start.
    pub fn protect(&mut self, i: usize, certs: &Certificates, mode: &str) {
        let made = certs.issue(Role::Node, &self.nodes[i].name);
        self.protect_with(i, &made, mode);
    }

    /// Does the same with the certificate in this directory.
    pub fn protect_with(&mut self, i: usize, certificate: &Path, mode: &str) {
        let config = &self.nodes[i].config;
        let text = fs::read_to_string(config).expect("read a node's configuration");
        let before = text.split("\n[tls]\n").next().unwrap_or_default();
        let PemFilePaths { ca, cert, key } = PemFilePaths::of_directory(certificate);
        let tls = format!("mode = {mode:?}\nca = {ca:?}\ncert = {cert:?}\nkey = {key:?}\n");
        fs::write(config, format!("{before}\n[tls]\n{tls}")).expect("write a configuration");
    }

    #[track_caller]
    pub fn launch(&mut self, i: usize) {
        let binary = self.binary.clone().unwrap_or_else(packmaster);
        let command = command_on(&self.nodes[i].host, &binary);
        self.launch_by(i, command);
    }

    /// Starts node `i` with `command`, to which this function adds the arguments of a node.
    pub fn launch_by(&mut self, i: usize, mut command: Command) {
        let node = &mut self.nodes[i];
        assert!(node.child.is_none(), "{} is already running", node.name);
        let log = File::options().create(true).append(true).open(&node.log).expect("open a log");
        command.args(["node", "--config"]).arg(&node.config);
        if let Some(disk) = &node.slow_disk {
            command.envs(disk.environment());
        }
        for setting in &self.settings {
            command.args(["--set", setting]);
        }
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("share a log")).stderr(log);
        node.child = Some(Running::start(&mut command));
    }

    /// Where the nodes serve Durus clients.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.durus).collect()
    }

    /// The process ids of the nodes that run.
    pub fn pids(&self) -> Vec<i32> {
        self.nodes.iter().filter_map(Node::pid).map(|pid| pid.as_raw_nonzero().get()).collect()
    }

    /// Kills node `i` with SIGKILL.
    pub fn kill(&mut self, i: usize) {
        self.nodes[i].signal(Signal::KILL);
        self.nodes[i].frozen = false;
        self.nodes[i].child = None;
    }

    /// Waits until the process of node `i` has ended without a signal from the test.
    #[track_caller]
    pub fn wait_ended(&mut self, i: usize) -> ExitStatus {
        wait::until(&format!("{} to end", self.nodes[i].name), || self.has_ended(i))
    }

    /// Freezes node `i` with SIGSTOP: its process exists but does nothing.
    pub fn stop(&mut self, i: usize) {
        self.nodes[i].signal(Signal::STOP);
        self.nodes[i].frozen = true;
        // On a busy machine, its threads can run on for a while after the signal was sent.
        let pid = self.nodes[i].pid().expect("the node has just got a signal");
        let until = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        retry_on_intr(|| waitid(WaitId::Pid(pid), until)).expect("wait until a node has stopped");
    }

    /// Lets a frozen node continue, with SIGCONT.
    pub fn cont(&mut self, i: usize) {
        self.nodes[i].signal(Signal::CONT);
        self.nodes[i].frozen = false;
    }

    /// Returns the exit status if the process of node `i` has ended by itself, and `None` if it still runs.
    pub fn has_ended(&mut self, i: usize) -> Option<ExitStatus> {
        let child = self.nodes[i].child.as_mut()?;
        let status = child.try_wait().expect("query a node's process")?;
        self.nodes[i].child = None;
        Some(status)
    }

    /// The network, in a cluster with `network`.
    pub fn net(&mut self) -> &mut Net {
        self.net.as_mut().expect("the cluster was built with a network")
    }

    /// The relays between the nodes, in a cluster with `lines`.
    pub fn lines(&self) -> &Lines {
        self.lines.as_ref().expect("the cluster was built with lines")
    }

    /// The first words of a command that runs on the host of node `i`, or on the outside host if there is no such node.
    pub fn host(&self, i: usize) -> Vec<String> {
        self.net.as_ref().map_or(Vec::new(), |net| net.command(i.min(net.outside())))
    }

    /// Sends SIGTERM and waits until the process has ended.
    #[track_caller]
    pub fn terminate(&mut self, i: usize) -> ExitStatus {
        self.nodes[i].signal(Signal::TERM);
        self.wait_ended(i)
    }

    /// Stops all nodes in order, and fails if the log of any of them contains a panic.
    pub fn finish(self) {
        self.finish_keeping(|| ());
    }

    /// Does the same, and calls `keep` before the directories are removed.
    pub fn finish_keeping(mut self, keep: impl FnOnce()) {
        self.wait_for("the nodes to have started", |cluster| {
            cluster.running().into_iter().all(|i| cluster.nodes[i].handles_sigterm()).then_some(())
        });
        for i in self.running() {
            let status = self.terminate(i);
            assert!(status.success(), "{} ended with {status}", self.nodes[i].name);
        }
        for node in &self.nodes {
            let log = node.log_text();
            assert!(!log.contains("panicked at"), "{} has panicked, see its log", node.name);
        }
        keep();
    }

    /// The nodes that were started and have not been ended.
    pub fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|&i| self.nodes[i].child.is_some()).collect()
    }

    /// The Durus ports of the nodes `of`, separated by commas, as the Python workloads expect them.
    pub fn durus_ports(&self, of: &[usize]) -> String {
        let ports: Vec<String> =
            of.iter().map(|&i| self.nodes[i].durus.port().to_string()).collect();
        ports.join(",")
    }

    pub fn index(&self, name: &str) -> usize {
        let found = self.nodes.iter().position(|node| node.name == name);
        found.unwrap_or_else(|| panic!("there is no node {name}"))
    }

    /// Runs `packmaster ctl` against all nodes that run and are not frozen.
    pub fn ctl(&self, verb: &[&str]) -> Ctl {
        self.ctl_of(self.awake(), verb)
    }

    /// Stops all nodes, and starts them with the program under test.
    pub fn upgrade_all_at_once(&mut self) {
        let running = self.running();
        for &i in &running {
            assert!(self.terminate(i).success());
        }
        (self.binary, self.old_ctl) = (None, None);
        running.into_iter().for_each(|i| self.launch(i));
        self.wait_healthy();
    }

    fn awake(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.child.is_some() && !node.frozen)
    }

    /// Runs `packmaster ctl` against node `i` only.
    pub fn ctl_on(&self, i: usize, verb: &[&str]) -> Ctl {
        self.ctl_of(std::iter::once(&self.nodes[i]), verb)
    }

    /// A shell command line as `ctl status` suggests it, with `packmaster` in the path and the nodes' addresses in
    /// `PACKMASTER_NODES`.
    pub fn shell(&self, line: &str) -> Command {
        let dir = packmaster().parent().expect("a binary in a directory").to_path_buf();
        let path = format!("{}:{}", dir.display(), std::env::var("PATH").unwrap_or_default());
        let peers: Vec<String> = self.nodes.iter().map(|node| node.peer.to_string()).collect();
        // To search another PATH for the shell, the standard library would fork this large process.
        let mut shell = Command::new("/bin/sh");
        shell.arg("-c").arg(line).env("PATH", path).env("PACKMASTER_NODES", peers.join(","));
        if let Some(certificate) = &self.certificate {
            shell.env("PACKMASTER_TLS", certificate);
        }
        shell.stdin(Stdio::null());
        shell
    }

    /// Runs such a line until it ends.
    pub fn type_line(&self, line: &str) -> Ctl {
        let output = self.shell(line).output_in_time().expect("run a shell");
        Ctl {
            code: output.status.code(),
            stdout: String::from_utf8_lossy_owned(output.stdout),
            stderr: String::from_utf8_lossy_owned(output.stderr),
        }
    }

    /// Starts node `i` in the foreground with a line that `ctl status` suggests. Commands before the last semicolon run
    /// first, and may end the node's present process.
    pub fn launch_typed(&mut self, i: usize, line: &str) {
        let (before, start) = line.rsplit_once("; ").unwrap_or((":", line));
        self.type_line(before).done();
        if self.nodes[i].child.is_some() {
            self.wait_ended(i);
        }
        let mut shell = self.shell(&format!("exec {start}"));
        let node = &mut self.nodes[i];
        let log = File::options().create(true).append(true).open(&node.log).expect("open a log");
        shell.stdout(log.try_clone().expect("share a log")).stderr(log);
        node.child = Some(Running::start(&mut shell));
        node.frozen = false;
    }

    fn ctl_of<'a>(&self, nodes: impl Iterator<Item = &'a Node>, verb: &[&str]) -> Ctl {
        let peers: Vec<String> = nodes.map(|node| node.peer.to_string()).collect();
        let outside = self.net.as_ref().map_or_default(|net| net.command(net.outside()));
        let certificate = self.certificate.as_deref().unwrap_or(Path::new(""));
        let output = command_on(&outside, &self.old_ctl.clone().unwrap_or_else(packmaster))
            .env("PACKMASTER_TLS", certificate)
            .arg("ctl")
            .args(verb)
            .args((!verb.contains(&"--timeout")).then_some(CTL_TIMEOUT))
            .args(["--node", &peers.join(","), "--output", "json"])
            .output_within(LONG_LIMIT)
            .expect("run ctl");
        Ctl {
            code: output.status.code(),
            stdout: String::from_utf8_lossy_owned(output.stdout),
            stderr: String::from_utf8_lossy_owned(output.stderr),
        }
    }

    /// The status of the cluster, of which a node must answer.
    #[track_caller]
    pub fn status(&self) -> Status {
        self.status_from(self.awake(), LIMIT).expect("read the status")
    }

    /// The status as node `i` reports it, which must answer.
    #[track_caller]
    pub fn status_of(&self, i: usize) -> Status {
        self.status_from(std::iter::once(&self.nodes[i]), LIMIT).expect("read the status")
    }

    /// The status of the cluster, or why it could not be read soon.
    pub fn try_status(&self) -> Result<Status, String> {
        self.status_from(self.awake(), LOOK_WITHIN)
    }

    /// The status as node `i` reports it.
    pub fn try_status_of(&self, i: usize) -> Result<Status, String> {
        self.status_from(std::iter::once(&self.nodes[i]), LOOK_WITHIN)
    }

    /// Tests poll the status, and a process for each look would cost more than the cluster. So this uses the client of
    /// `ctl` directly, unless the nodes are in a network of their own, or too old for it.
    fn status_from<'a>(
        &self,
        nodes: impl Iterator<Item = &'a Node>,
        within: Duration,
    ) -> Result<Status, String> {
        let json = if self.net.is_some() || self.old_ctl.is_some() {
            let timeout = format!("{}s", within.as_secs());
            let answer = self.ctl_of(nodes, &["status", "--timeout", &timeout]);
            if answer.code != Some(0) {
                return Err(format!("exit status {:?}, {}", answer.code, answer.stderr.trim()));
            }
            answer.json()
        } else {
            let credentials = Credentials::load(self.certificate.as_deref())
                .map_err(|error| error.to_string())?;
            let peers = nodes.map(|node| node.peer.to_string()).collect();
            let client = Client::new(peers, within).with(credentials);
            client.status_raw().map_err(|failure| failure.to_string())?
        };
        Ok(Status::deserialize(&json)
            .unwrap_or_else(|e| panic!("status is not as documented ({e}): {json:#}")))
    }

    /// Reads a number from the `/metrics` page of node `i`. `name` includes the labels. `None` if the node does not
    /// answer or has no such metric.
    pub fn metric(&self, i: usize, name: &str) -> Option<u64> {
        let address = Some(&self.nodes[i]).filter(|node| !node.frozen)?.http;
        let mut page = TcpStream::connect_timeout(&address, LIMIT).ok()?;
        page.set_read_timeout(Some(LIMIT)).ok()?;
        page.write_all(b"GET /metrics HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n").ok()?;
        let mut text = String::new();
        page.read_to_string(&mut text).ok()?;
        let values = text.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        values.filter_map(|value| value.parse::<f64>().ok()).map(|value| value as u64).next()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            node.child = None;
        }
        if thread::panicking() {
            for node in &self.nodes {
                eprintln!("---- end of the log of {} ----\n{}", node.name, log_tail(&node.log));
            }
            if let Some(dir) = self.dir.take() {
                eprintln!("---- kept directory: {} ----", dir.keep().display());
            }
        }
    }
}

fn log_tail(path: &Path) -> String {
    let read = || -> std::io::Result<Vec<u8>> {
        let mut file = File::open(path)?;
        let len = file.metadata()?.len();
        file.seek(SeekFrom::Start(len.saturating_sub(LOG_TAIL_BYTES)))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    match read() {
        Ok(bytes) => String::from_utf8_lossy_owned(bytes),
        Err(error) => format!("(cannot read the log: {error})"),
    }
}
