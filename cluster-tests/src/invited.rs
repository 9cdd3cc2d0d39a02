//! The set-up that the README recommends, on loopback: `serve`, two nodes and a proxy that `join`, with TLS.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::binary::packmaster;
use crate::child::{Limited, Pipe, Running};
use crate::ports::Ports;
use crate::sessions::server_command;
use crate::stock;
use crate::wait::LONG_LIMIT;

pub struct InvitedCluster {
    /// Where the proxy listens for Durus clients.
    pub proxy: SocketAddr,
    program: PathBuf,
    nodes: BTreeMap<u16, Running>,
    proxy_process: Option<Running>,
    ports: Ports,
    dir: TempDir,
}

impl InvitedCluster {
    pub fn start() -> InvitedCluster {
        InvitedCluster::start_with(&packmaster())
    }

    pub fn start_with(program: &Path) -> InvitedCluster {
        let mut cluster = InvitedCluster::single(program, None);
        (1..3).for_each(|node| cluster.join(node));
        cluster
    }

    /// The first node, which imports `file`, and the proxy.
    pub fn single(program: &Path, file: Option<&Path>) -> InvitedCluster {
        let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
        if let Some(file) = file {
            fs::hard_link(file, dir.path().join("site.durus")).expect("link the file");
        }
        let ports = Ports::reserve();
        let proxy = SocketAddr::from(([127, 0, 0, 1], ports.port(9)));
        let mut cluster = InvitedCluster {
            proxy,
            program: program.to_owned(),
            nodes: BTreeMap::new(),
            proxy_process: None,
            ports,
            dir,
        };
        cluster.start_node(0, "serve --file ../site.durus --data data");
        let join = format!("{} --listen {proxy}", cluster.ctl("invite --proxy"));
        cluster.proxy_process = Some(cluster.run("proxy", &join));
        cluster
    }

    pub fn join(&mut self, node: u16) {
        self.start_node(node, &self.ctl("invite"));
    }

    pub fn node_pids(&self) -> Vec<u32> {
        self.nodes.values().map(|node| node.id()).collect()
    }

    pub fn durus_address(&self, node: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.ports.port(3 * node)))
    }

    pub fn kill(&mut self, node: u16) {
        drop(self.nodes.remove(&node).expect("the node runs"));
    }

    /// Moves the directory of a stopped or future node into `parent`, and leaves a link.
    pub fn move_node(&self, node: u16, parent: &Path) {
        let [from, to] = [self.dir.path(), parent].map(|dir| dir.join(node.to_string()));
        fs::create_dir_all(&from).expect("create a directory");
        assert!(
            Command::new("mv")
                .args([&from, &to])
                .status_within(LONG_LIMIT)
                .is_ok_and(|end| end.success())
        );
        std::os::unix::fs::symlink(to, from).expect("link the directory");
    }

    pub fn start_node(&mut self, node: u16, command: &str) {
        let [durus, peer, http] = [0, 1, 2].map(|index| self.ports.port(3 * node + index));
        let addresses = format!("--port {durus} --peer 127.0.0.1:{peer} --http 127.0.0.1:{http}");
        let words = format!("{command} {addresses} --advertise 127.0.0.1");
        self.nodes.insert(node, self.run(&node.to_string(), &words));
    }

    /// Runs `packmaster ctl` beside the first node. Returns its output; of an invitation, the command's arguments.
    pub fn ctl(&self, words: &str) -> String {
        let mut command = Command::new(&self.program);
        command.arg("ctl").args(words.split(' ')).current_dir(self.dir.path().join("0"));
        let output = command.output_within(LONG_LIMIT).expect("run ctl");
        assert!(output.status.success(), "{words}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).trim().trim_start_matches("packmaster ").to_owned()
    }

    /// Starts `packmaster` with these words in the directory `name`, and waits until it is ready.
    fn run(&self, name: &str, words: &str) -> Running {
        let dir = self.dir.path().join(name);
        fs::create_dir_all(&dir).expect("create a directory");
        let log = dir.with_extension("log");
        let mut command = server_command(&self.program);
        command
            .args(words.split(' '))
            .current_dir(dir)
            .stdout(Stdio::piped())
            .stderr(File::create(&log).expect("create a log"));
        let child = Running::start(&mut command);
        // The child keeps the pipe open, for what the process prints later.
        let stdout = child.stdout.as_ref().expect("it is piped").as_fd().try_clone_to_owned();
        let mut stdout = Pipe::new(stdout.expect("share a pipe"));
        stdout.limit = LONG_LIMIT;
        let mut lines = BufReader::new(stdout).lines().map(|line| line.expect("read a line"));
        let is_ready = lines.any(|line| line.starts_with("Ready"));
        let logged = || fs::read_to_string(&log).unwrap_or_default();
        assert!(is_ready, "`packmaster {words}` has exited:\n{}", logged());
        child
    }
}
