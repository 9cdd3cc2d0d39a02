//! A process of `packmaster proxy` beside a cluster. It listens on a Unix socket and on a port, and is killed when
//! dropped.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::binary::packmaster;
use crate::child::{Limited, Running};
use crate::cluster::{Cluster, command_on};
use crate::ports::Ports;

pub struct Proxy {
    pub address: SocketAddr,
    pub http: SocketAddr,
    pub socket: String,
    pub child: Running,
    /// An address at which it listens. Without one, `proxy status` would also report the frozen proxies of other
    /// tests.
    pub listener: String,
    log: PathBuf,
    host: Vec<String>,
    _ports: Ports,
}

impl Proxy {
    /// Waits until it is ready. In a network, it runs on the host outside of the cluster.
    pub fn start(cluster: &Cluster, args: &[&str]) -> Proxy {
        let proxy =
            Proxy::launch(cluster, command_on(&cluster.host(usize::MAX), &packmaster()), args);
        proxy.followed(cluster);
        proxy
    }

    /// Adds the arguments of a proxy to `command`.
    pub fn launch(cluster: &Cluster, command: Command, args: &[&str]) -> Proxy {
        let nodes = Vec::from_iter(cluster.nodes.iter().map(|node| node.peer));
        Proxy::launch_with_nodes(cluster, command, &nodes, args)
    }

    /// The same for a proxy that reaches the nodes at these addresses.
    pub fn launch_with_nodes(
        cluster: &Cluster,
        mut command: Command,
        nodes: &[SocketAddr],
        args: &[&str],
    ) -> Proxy {
        let ports = Ports::reserve();
        let [address, http] = [0, 1].map(|nth| SocketAddr::from(([127, 0, 0, 1], ports.port(nth))));
        let socket = format!("@packmaster-test-proxy-{}", address.port());
        let log = cluster.dir().join(format!("proxy-{}.log", address.port()));
        let nodes = Vec::from_iter(nodes.iter().map(ToString::to_string)).join(",");
        command.args([
            "proxy",
            "--exit-with-stdin",
            "--nodes",
            &nodes,
            "--listen",
            &socket,
            &address.to_string(),
        ]);
        command.args(["--set", &format!("listen.http={http}")]).args(args);
        command.stdin(Stdio::piped()).stderr(File::create(&log).expect("create a log"));
        let child = Running::start(&mut command);
        let listener = socket.clone();
        Proxy {
            address,
            http,
            socket,
            child,
            listener,
            log,
            host: cluster.host(usize::MAX),
            _ports: ports,
        }
    }

    /// As `proxy status` prints it; `Null` if the proxy does not answer.
    pub fn status(&self) -> Value {
        let output = command_on(&self.host, &packmaster())
            .args(["proxy", "status", "--output=json", &self.listener])
            .output_in_time();
        let all: Vec<Value> =
            serde_json::from_slice(&output.expect("run proxy status").stdout).expect("JSON");
        all.into_iter().find(|it| it["pid"] == self.child.id()).unwrap_or_default()
    }

    /// Waits until the proxy is ready at a running node, and returns that node.
    #[track_caller]
    pub fn followed(&self, cluster: &Cluster) -> usize {
        cluster.wait_for("a ready proxy", |cluster| {
            let status = Some(self.status()).filter(|it| it["ready"] == true)?;
            let node = status["nodes"].as_array()?.iter().find(|it| it["followed"] == true)?;
            Some(cluster.index(node["name"].as_str()?)).filter(|it| cluster.running().contains(it))
        })
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("signal a proxy");
    }

    pub fn log_text(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    pub fn resident_bytes(&self) -> u64 {
        let pages =
            fs::read_to_string(format!("/proc/{}/statm", self.child.id())).expect("the proxy runs");
        pages.split(' ').nth(1).and_then(|it| it.parse::<u64>().ok()).expect("a number")
            * rustix::param::page_size() as u64
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.child.kill_and_wait();
        if std::thread::panicking() {
            let log = self.log_text();
            eprintln!(
                "---- end of the log of the proxy ----\n{}",
                &log[log.floor_char_boundary(log.len().saturating_sub(6000))..]
            );
        }
    }
}
