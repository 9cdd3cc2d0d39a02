//! The set-up that the README recommends, on loopback: `serve`, two nodes and a proxy that `join`, with TLS.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use cluster_tests::binary::packmaster;
use cluster_tests::ports::Ports;
use cluster_tests::stock;
use tempfile::TempDir;

pub struct InvitedCluster {
    /// Where the proxy listens for Durus clients.
    pub proxy: SocketAddr,
    program: PathBuf,
    /// The first node, the proxy, and the other nodes.
    processes: Vec<Child>,
    ports: Ports,
    dir: TempDir,
}

impl InvitedCluster {
    pub fn start() -> InvitedCluster {
        let mut cluster = InvitedCluster::single(&packmaster(), None);
        (1..3).for_each(|node| cluster.join(node));
        cluster
    }

    /// The first node, which imports `file`, and the proxy.
    pub fn single(program: &Path, file: Option<&Path>) -> InvitedCluster {
        let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
        if let Some(file) = file {
            std::fs::hard_link(file, dir.path().join("bench.durus")).expect("link the file");
        }
        let ports = Ports::reserve();
        let proxy = SocketAddr::from(([127, 0, 0, 1], ports.port(9)));
        let mut cluster = InvitedCluster {
            proxy,
            program: program.to_owned(),
            processes: Vec::new(),
            ports,
            dir,
        };
        cluster.start_node(0, "serve --file ../bench.durus --data data");
        cluster.run("proxy", &format!("{} --listen {proxy}", cluster.ctl("invite --proxy")));
        cluster
    }

    pub fn join(&mut self, node: u16) {
        self.start_node(node, &self.ctl("invite"));
    }

    pub fn node_pids(&self) -> Vec<u32> {
        self.processes[..1].iter().chain(&self.processes[2..]).map(Child::id).collect()
    }

    pub fn stop_last_node(&mut self) {
        let mut node = self.processes.pop().expect("a node");
        node.kill().and_then(|()| node.wait()).expect("stop the node");
    }

    /// Moves the directory of a stopped node into `parent`, and leaves a link.
    pub fn move_node(&self, node: u16, parent: &Path) {
        let [from, to] = [self.dir.path(), parent].map(|dir| dir.join(node.to_string()));
        assert!(Command::new("mv").args([&from, &to]).status().is_ok_and(|end| end.success()));
        std::os::unix::fs::symlink(to, from).expect("link the directory");
    }

    pub fn start_node(&mut self, node: u16, command: &str) {
        let [durus, peer, http] = [0, 1, 2].map(|index| self.ports.port(3 * node + index));
        let addresses = format!("--port {durus} --peer 127.0.0.1:{peer} --http 127.0.0.1:{http}");
        self.run(&node.to_string(), &format!("{command} {addresses} --advertise 127.0.0.1"));
    }

    /// Runs `packmaster ctl` beside the first node. Returns its output; of an invitation, the command's arguments.
    pub fn ctl(&self, words: &str) -> String {
        let mut command = Command::new(&self.program);
        command.arg("ctl").args(words.split(' ')).current_dir(self.dir.path().join("0"));
        let output = command.output().expect("run ctl");
        assert!(output.status.success(), "{words}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).trim().trim_start_matches("packmaster ").to_owned()
    }

    /// Starts `packmaster` with these words in the directory `name`, and waits until it is ready.
    fn run(&mut self, name: &str, words: &str) {
        let dir = self.dir.path().join(name);
        std::fs::create_dir_all(&dir).expect("create a directory");
        let mut command = Command::new(&self.program);
        command
            .args(words.split(' '))
            .current_dir(dir)
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut child = command.spawn().expect("start packmaster");
        let mut lines = BufReader::new(child.stdout.as_mut().expect("it is piped")).lines();
        let is_ready = lines.any(|line| line.is_ok_and(|line| line.starts_with("Ready")));
        self.processes.push(child);
        assert!(is_ready, "`packmaster {words}` has exited");
    }
}

impl Drop for InvitedCluster {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
