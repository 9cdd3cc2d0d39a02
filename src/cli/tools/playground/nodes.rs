//! The node processes of a playground: planned, started, watched and stopped.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{Read, Seek, SeekFrom};
use std::net::TcpListener;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use packmaster_core::node::REMOVED;
use packmaster_server::config::{RawConfig, RawMember, RawTls};
use packmaster_server::errln;
use packmaster_server::runtime::process_info::{IN_PLAYGROUND, PLAYGROUND_RESTARTS};
use packmaster_server::security::{
    Authority, DAY, PemFilePaths, Role, SecurityError, owner_pem_paths,
};
use rustix::process::{Pid, Signal, kill_process};

use super::home::create_private_dirs;
use super::relay;

pub const CLUSTER_NAME: &str = "playground";
const LOOPBACK_HOST: &str = "127.0.0.1";
/// The name in the administrator's certificate, which the history shows.
const ADMIN_CERTIFICATE_NAME: &str = "playground";
const CERTIFICATE_LIFETIME: Duration = DAY.saturating_mul(365);
const LOG_TAIL_LINES_MAX: usize = 8;
const LOG_TAIL_BYTES_MAX: u64 = 8192;

/// Everything about the nodes, decided before any is started.
#[derive(Debug)]
pub struct PlaygroundPlan {
    pub nodes: Vec<NodePlan>,
    import_file: Option<PathBuf>,
    /// The directory of the CA. `None` means that TLS is off.
    ca_directory: Option<PathBuf>,
    /// The nodes reach each other through relays.
    pub uses_network_relays: bool,
}

/// The name, addresses and paths of one node, decided before it is started.
#[derive(Clone, Debug)]
pub struct NodePlan {
    pub id: u64,
    pub name: String,
    pub client_address: String,
    pub peer: String,
    pub http_address: String,
    pub data_dir: PathBuf,
    pub config_path: PathBuf,
    pub log_path: PathBuf,
    /// The binary to run. `None` means this program.
    pub binary_path: Option<PathBuf>,
    /// The playground restarts the node when it exits, and the status says so.
    pub restarts_after_exit: bool,
}

pub const NODES_MAX: u16 = 7;

impl PlaygroundPlan {
    /// `home` is absolute. Refuses an import if the nodes already have data.
    pub fn new(count: u16, port_base: u16, home: &Path, import: Option<&Path>) -> Result<Self> {
        let nodes: Vec<NodePlan> =
            (0..count).map(|index| NodePlan::new(index, port_base, home)).collect();
        let had = (1..=NODES_MAX).rfind(|node| home.join(format!("n{node}")).exists());
        // More nodes than before are fine: the new ones ask to join.
        if let Some(had) = had.filter(|had| *had > count) {
            bail!(
                "{} has a cluster of {had} nodes: continue with --nodes {had}, or use another --data directory",
                home.display()
            );
        }
        let import_file = import.map(|file| checked_import_path(file, &nodes)).transpose()?;
        Ok(PlaygroundPlan { nodes, import_file, ca_directory: None, uses_network_relays: false })
    }

    /// Issues certificates for all nodes, a proxy and an administrator. Returns the administrator's directory.
    pub fn issue_certificates(&mut self, home: &Path) -> Result<PathBuf, SecurityError> {
        let directory = home.join("certs");
        if !directory.exists() {
            Authority::create(&directory, CLUSTER_NAME)?;
        }
        let authority = Authority::open(&directory)?;
        for node in &self.nodes {
            authority.certify(Role::Node, &node.name, CERTIFICATE_LIFETIME)?;
        }
        authority.certify(Role::Proxy, "app", CERTIFICATE_LIFETIME)?;
        self.ca_directory = Some(directory);
        Ok(authority.certify(Role::Admin, ADMIN_CERTIFICATE_NAME, CERTIFICATE_LIFETIME)?.directory)
    }

    /// Checks all ports before anything is started, since a partial cluster would be confusing.
    pub fn ensure_ports_are_free(&self) -> Result<()> {
        for node in &self.nodes {
            for address in [&node.client_address, &node.peer, &node.http_address] {
                TcpListener::bind(address).with_context(|| {
                    format!(
                        "port {address} of {} cannot be used; `ss -ltnp` shows which program has it. Choose other \
                         ports with --port-base",
                        node.name
                    )
                })?;
            }
        }
        Ok(())
    }

    pub fn write_configurations(&self) -> Result<()> {
        for node in &self.nodes {
            create_private_dirs(&node.data_dir)?;
            fs::write(&node.config_path, self.build_node_config(node).to_toml())
                .with_context(|| format!("cannot write {}", node.config_path.display()))?;
        }
        Ok(())
    }

    fn build_node_config(&self, node: &NodePlan) -> RawConfig {
        let member = |other: &NodePlan| {
            let mut entry = other.member_config_entry();
            if self.uses_network_relays && other.id != node.id {
                entry.peer = relay::relay_address(node, other);
            }
            entry
        };
        RawConfig {
            cluster: CLUSTER_NAME.to_owned(),
            node: node.name.clone(),
            data: node.data_dir.clone(),
            import: self.import_file.clone(),
            tls: self.ca_directory.as_deref().map_or_else(RawTls::default, |authority| {
                let PemFilePaths { ca, cert, key } =
                    owner_pem_paths(authority, Role::Node, &node.name);
                RawTls { mode: None, ca: Some(ca), cert: Some(cert), key: Some(key) }
            }),
            member: self.nodes.iter().map(member).collect(),
            ..RawConfig::default()
        }
    }
}

fn checked_import_path(file: &Path, nodes: &[NodePlan]) -> Result<PathBuf> {
    if let Some(old) = nodes.iter().find(|node| node.data_dir.exists()) {
        bail!("{} already has data: import into a new --data directory", old.data_dir.display());
    }
    let readable = File::open(file).and_then(|_| file.canonicalize());
    readable.with_context(|| format!("cannot read {}", file.display()))
}

impl NodePlan {
    fn new(index: u16, port_base: u16, home: &Path) -> NodePlan {
        let name = format!("n{}", index + 1);
        let address = |offset: u16| format!("{LOOPBACK_HOST}:{}", port_base + offset + index);
        NodePlan {
            id: u64::from(index) + 1,
            client_address: address(0),
            peer: address(1000),
            http_address: address(2000),
            data_dir: home.join(&name),
            config_path: home.join(format!("{name}.toml")),
            log_path: home.join(&name).join("node.log"),
            name,
            binary_path: None,
            restarts_after_exit: false,
        }
    }

    pub fn member_config_entry(&self) -> RawMember {
        RawMember {
            id: self.id,
            name: self.name.clone(),
            durus: self.client_address.clone(),
            peer: self.peer.clone(),
            http: self.http_address.clone(),
            ..RawMember::default()
        }
    }
}

/// A node's process, running or dead.
pub struct Node {
    pub plan: NodePlan,
    child: Child,
    exit_noticed_at: Option<Instant>,
    /// The process has exited because the node was removed from the cluster.
    pub is_removed_from_cluster: bool,
    /// The playground itself has killed the present process.
    pub killed_on_purpose: bool,
}

impl Node {
    pub fn start(plan: &NodePlan) -> Result<Node> {
        Ok(Node {
            plan: plan.clone(),
            child: spawn_node_process(plan)?,
            exit_noticed_at: None,
            is_removed_from_cluster: false,
            killed_on_purpose: false,
        })
    }

    pub fn restart(&mut self) -> Result<()> {
        self.child = spawn_node_process(&self.plan)?;
        self.exit_noticed_at = None;
        self.killed_on_purpose = false;
        Ok(())
    }

    /// Whether another process holds the lock of the data directory, such as a node that was started by hand.
    pub fn is_data_directory_locked(&self) -> bool {
        let lock = File::open(self.plan.data_dir.join("lock"));
        lock.is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns how the process died, only once.
    pub fn poll_new_exit(&mut self) -> Result<Option<String>> {
        if self.exit_noticed_at.is_some() {
            return Ok(None);
        }
        let status =
            self.child.try_wait().with_context(|| format!("waiting for {}", self.plan.name))?;
        self.exit_noticed_at = status.map(|_| Instant::now());
        let has_succeeded = status.is_some_and(|status| status.success());
        // A removed node exits with the same status as one that was stopped.
        self.is_removed_from_cluster = has_succeeded && self.log_tail().contains(REMOVED);
        Ok(status.map(describe_exit_status))
    }

    /// How long the process has been dead. `None` while it runs.
    pub fn time_since_exit(&self) -> Option<Duration> {
        self.exit_noticed_at.map(|died| died.elapsed())
    }

    pub fn log_tail(&self) -> String {
        read_log_tail(&self.plan.log_path)
            .unwrap_or_else(|error| format!("(cannot read its log: {error})"))
    }

    pub fn send_signal(&mut self, signal: Signal) {
        // The pid of a process that has been waited for may belong to another one by now.
        if self.is_alive() {
            self.killed_on_purpose |= signal == Signal::KILL;
            let _ = kill_process(Pid::from_child(&self.child), signal);
        }
    }

    pub fn is_alive(&mut self) -> bool {
        self.exit_noticed_at.is_none() && matches!(self.child.try_wait(), Ok(None))
    }
}

/// Starts a process in its own process group, so that Ctrl-C on the terminal only reaches the playground.
fn spawn_node_process(plan: &NodePlan) -> Result<Child> {
    // Somebody may have removed the directory, to see what happens.
    create_private_dirs(&plan.data_dir)?;
    let program = plan.binary_path.clone().map_or_else(std::env::current_exe, Ok);
    let program = program.context("cannot find the path of this program")?;
    let open = || OpenOptions::new().append(true).create(true).open(&plan.log_path);
    let log = open().with_context(|| format!("cannot open {}", plan.log_path.display()))?;
    let mut command = Command::new(program);
    command.arg("node").arg("--config").arg(&plan.config_path).arg("--exit-with-stdin");
    command.env(IN_PLAYGROUND, "1");
    if plan.restarts_after_exit {
        command.env(PLAYGROUND_RESTARTS, "1");
    }
    command.stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log).process_group(0);
    command.spawn().with_context(|| format!("cannot start {}", plan.name))
}

fn describe_exit_status(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit status {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => "no status".to_owned(),
    }
}

fn read_log_tail(path: &Path) -> std::io::Result<String> {
    let mut file = File::open(path)?;
    let len = file.metadata()?.len();
    file.seek(SeekFrom::Start(len.saturating_sub(LOG_TAIL_BYTES_MAX)))?;
    let mut bytes = Vec::new();
    file.take(LOG_TAIL_BYTES_MAX).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    if lines.is_empty() {
        return Ok("(nothing)".to_owned());
    }
    Ok(lines[lines.len().saturating_sub(LOG_TAIL_LINES_MAX)..].join("\n"))
}

/// Asks all processes to stop, and kills those that still run after `within`, or as soon as `hurry` returns true.
pub fn stop_all_nodes(nodes: &mut [Node], within: Duration, hurry: impl Fn() -> bool) {
    for node in nodes.iter_mut().filter(|node| node.exit_noticed_at.is_none()) {
        node.send_signal(Signal::TERM);
        // A suspended process handles SIGTERM only after SIGCONT.
        node.send_signal(Signal::CONT);
    }
    let deadline = Instant::now() + within;
    while Instant::now() < deadline && !hurry() && nodes.iter_mut().any(Node::is_alive) {
        std::thread::sleep(Duration::from_millis(20));
    }
    for node in nodes {
        if node.is_alive() {
            let NodePlan { name, log_path, .. } = &node.plan;
            errln!("{name} did not stop and was killed (see {})", log_path.display());
            node.send_signal(Signal::KILL);
        }
        let _ = node.child.wait();
    }
}

#[cfg(test)]
mod tests {
    use packmaster_server::config::Config;

    use super::*;

    fn plan(home: &Path, port_base: u16) -> PlaygroundPlan {
        PlaygroundPlan::new(3, port_base, home, None).unwrap()
    }

    #[test]
    fn ports_are_those_of_the_interface() {
        let plan = plan(Path::new("/home"), 2972);
        let n3 = &plan.nodes[2];
        assert_eq!((n3.name.as_str(), n3.client_address.as_str()), ("n3", "127.0.0.1:2974"));
        assert_eq!(
            (n3.peer.as_str(), n3.http_address.as_str()),
            ("127.0.0.1:3974", "127.0.0.1:4974")
        );
        assert_eq!(n3.log_path, Path::new("/home/n3/node.log"));
    }

    #[test]
    fn the_configurations_are_valid() {
        let home = tempfile::tempdir().unwrap();
        let plan = plan(home.path(), 2972);
        plan.write_configurations().unwrap();
        for node in &plan.nodes {
            let config = Config::load(&node.config_path, &[]).unwrap();
            assert_eq!((config.me().name.as_str(), config.members.len()), (node.name.as_str(), 3));
            assert_eq!(config.listen.durus[0].to_string(), node.client_address);
            assert_eq!(config.data, node.data_dir);
        }
    }

    #[test]
    fn a_port_in_use_is_named_with_the_remedy() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        // It must be the first one that is checked, since other tests may use the neighbours.
        let why = plan(Path::new("/home"), port).ensure_ports_are_free().unwrap_err().to_string();
        assert!(why.contains(&port.to_string()) && why.contains("--port-base"), "{why}");
    }

    #[test]
    fn an_import_needs_a_file_and_an_empty_home() {
        let home = tempfile::tempdir().unwrap();
        let file = home.path().join("old.durus");
        assert!(PlaygroundPlan::new(1, 2972, home.path(), Some(&file)).is_err(), "no such file");
        fs::write(&file, "SHELF-1\n").unwrap();
        let plan = PlaygroundPlan::new(1, 2972, home.path(), Some(&file)).unwrap();
        plan.write_configurations().unwrap();
        let written = fs::read_to_string(home.path().join("n1.toml")).unwrap();
        assert!(written.contains("old.durus"), "{written}");
        let why = PlaygroundPlan::new(1, 2972, home.path(), Some(&file)).unwrap_err().to_string();
        assert!(why.contains("already has data"), "{why}");
        assert!(
            PlaygroundPlan::new(3, 2972, home.path(), None).is_ok(),
            "the two others ask to join"
        );
        fs::create_dir(home.path().join("n3")).unwrap();
        let why = PlaygroundPlan::new(1, 2972, home.path(), None).unwrap_err().to_string();
        assert!(why.contains("continue with --nodes 3"), "{why}");
    }

    #[test]
    fn last_words_are_the_last_lines() {
        let home = tempfile::tempdir().unwrap();
        let log = home.path().join("log");
        fs::write(&log, "").unwrap();
        assert_eq!(read_log_tail(&log).unwrap(), "(nothing)");
        let lines: Vec<String> = (0..5000).map(|n| format!("line {n}\n")).collect();
        fs::write(&log, lines.concat()).unwrap();
        let words = read_log_tail(&log).unwrap();
        assert!(words.starts_with("line 4992\n") && words.ends_with("line 4999"), "{words}");
    }

    fn process(script: &str) -> Node {
        let child = Command::new("sh").args(["-c", script]).stdin(Stdio::piped()).spawn().unwrap();
        Node {
            plan: NodePlan::new(0, 2972, Path::new("/home")),
            child,
            exit_noticed_at: None,
            is_removed_from_cluster: false,
            killed_on_purpose: false,
        }
    }

    #[test]
    fn a_death_is_reported_once_with_its_cause() {
        let mut node = process("exit 3");
        let how = loop {
            if let Some(how) = node.poll_new_exit().unwrap() {
                break how;
            }
            std::thread::sleep(Duration::from_millis(5));
        };
        assert_eq!(how, "exit status 3");
        assert!(node.time_since_exit().is_some());
        assert_eq!(node.poll_new_exit().unwrap(), None);
    }

    #[test]
    fn a_node_that_was_started_by_hand_is_noticed() {
        let home = tempfile::tempdir().unwrap();
        let mut node = process("exit 0");
        node.child.wait().unwrap();
        node.plan.data_dir = home.path().to_owned();
        assert!(!node.is_data_directory_locked(), "the directory is empty");
        let lock = packmaster_server::disk::posix::PosixDisk::new(home.path()).lock().unwrap();
        assert!(node.is_data_directory_locked());
        drop(lock);
        // A process that another test is starting shares the lock until it runs its own program.
        let began = Instant::now();
        while node.is_data_directory_locked() {
            assert!(began.elapsed() < crate::TEST_WAIT_LIMIT, "the lock stays");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    #[test]
    fn processes_that_do_not_stop_are_killed() {
        let dir = tempfile::tempdir().unwrap();
        let trapped = dir.path().join("trapped");
        let script = format!("trap '' TERM; : >{trapped:?}; while :; do sleep 0.1; done");
        let mut stubborn = process(&script);
        let docile = process("exec sleep 100");
        while !trapped.exists() {
            assert!(stubborn.is_alive());
            std::thread::sleep(Duration::from_millis(5));
        }
        let mut nodes = [stubborn, docile];
        stop_all_nodes(&mut nodes, Duration::from_millis(300), || false);
        let signals = nodes.map(|mut node| node.child.wait().unwrap().signal());
        assert_eq!(signals, [Some(9), Some(15)]);
    }
}
