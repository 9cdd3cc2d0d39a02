//! The set-up that the README recommends, on loopback: `serve`, two nodes and a proxy that `join`, with TLS.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use cluster_tests::binary::packmaster;
use cluster_tests::ports::Ports;
use cluster_tests::stock;
use tempfile::TempDir;

pub struct InvitedCluster {
    /// Where the proxy listens for Durus clients.
    pub proxy: SocketAddr,
    processes: Vec<Child>,
    _resources: (Ports, TempDir),
}

impl InvitedCluster {
    pub fn start() -> InvitedCluster {
        let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
        let (root, ports) = (dir.path().to_owned(), Ports::reserve());
        let port = Vec::from_iter((0..10).map(|index| ports.port(index)));
        let proxy = SocketAddr::from(([127, 0, 0, 1], port[9]));
        let mut cluster = InvitedCluster { proxy, processes: Vec::new(), _resources: (ports, dir) };
        for node in 0..3 {
            let [durus, peer, http] = [0, 1, 2].map(|index| port[3 * node + index]);
            let command =
                if node == 0 { "serve --file bench.durus".to_owned() } else { invite(&root, &[]) };
            let addresses =
                format!("--port {durus} --peer 127.0.0.1:{peer} --http 127.0.0.1:{http}");
            cluster.run(
                &root.join(node.to_string()),
                &format!("{command} {addresses} --advertise 127.0.0.1"),
            );
        }
        cluster
            .run(&root.join("proxy"), &format!("{} --listen {proxy}", invite(&root, &["--proxy"])));
        cluster
    }

    /// Starts `packmaster` with these words in the new directory `dir`, and waits until it is ready.
    fn run(&mut self, dir: &Path, words: &str) {
        std::fs::create_dir(dir).expect("create a directory");
        let mut command = Command::new(packmaster());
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

/// Runs `packmaster invite` beside the first node. Returns the arguments of the command that it prints.
fn invite(root: &Path, options: &[&str]) -> String {
    let output =
        Command::new(packmaster()).arg("invite").args(options).current_dir(root.join("0")).output();
    let printed = String::from_utf8(output.expect("run invite").stdout).expect("UTF-8");
    printed.trim().strip_prefix("packmaster ").expect("a command").to_owned()
}

impl Drop for InvitedCluster {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
