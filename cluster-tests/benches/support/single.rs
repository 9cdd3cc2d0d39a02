//! A single node with a configuration that every release reads, and the time until a server answers.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use cluster_tests::child::{Limited, Running};
use cluster_tests::client::{Client, Loaded};
use cluster_tests::ports::Ports;
use rustix::process::{Pid, Signal, kill_process};

/// Dropping this kills the node.
pub struct Node {
    command: Command,
    child: Running,
    pub peer: String,
    pub durus: SocketAddr,
    pub file: PathBuf,
    _ports: Ports,
}

impl Node {
    /// Starts the node on a copy of the file `import`, and waits until it serves.
    pub fn start(binary: &Path, dir: &Path, import: &Path) -> Node {
        let ports = Ports::reserve();
        let [durus, peer, http] = [0, 1, 2].map(|nth| ports.port(nth));
        let config = dir.join("packmaster.toml");
        let text = format!(
            "cluster = \"bench\"\nnode = \"n1\"\ndata = \"{}\"\nimport = \"{}\"\n[[member]]\nid = 1\nname = \"n1\"\n\
             durus = \"127.0.0.1:{durus}\"\npeer = \"127.0.0.1:{peer}\"\nhttp = \"127.0.0.1:{http}\"\n",
            dir.join("data").display(),
            import.display()
        );
        fs::write(&config, text).expect("write the configuration");
        let mut command = Command::new(binary);
        command.args(["node", "--config"]).arg(config).stdout(Stdio::null()).stderr(Stdio::null());
        let mut node = Node {
            child: Running::start(&mut command),
            command,
            peer: format!("127.0.0.1:{peer}"),
            durus: ([127, 0, 0, 1], durus).into(),
            file: dir.join("data/current.durus"),
            _ports: ports,
        };
        wait_served(&mut node.child, node.durus);
        node
    }

    /// Ends the node with this signal, and starts it again. Returns the seconds from its start until it serves.
    pub fn restart(&mut self, signal: Signal) -> f64 {
        kill_process(Pid::from_child(&self.child), signal).expect("end the node");
        self.child.status_in_time().expect("wait for the node");
        self.child = Running::start(&mut self.command);
        wait_served(&mut self.child, self.durus)
    }
}

/// Returns the seconds until the server answers a load.
pub fn wait_served(server: &mut Child, address: SocketAddr) -> f64 {
    let began = Instant::now();
    loop {
        let loaded = Client::connect(address).and_then(|mut client| client.load(0));
        if matches!(loaded, Ok(Loaded::Record(_))) {
            return began.elapsed().as_secs_f64();
        }
        assert_eq!(server.try_wait().expect("its status"), None, "the server has ended");
        assert!(began.elapsed() < Duration::from_secs(300), "no server answers at {address}");
        std::thread::sleep(Duration::from_millis(1));
    }
}
