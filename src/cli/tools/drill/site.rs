//! The hosts of a drill. Each is a directory (db1, db2, ...) with a configuration, certificates, data and a log, and
//! three ports of 127.0.0.1.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use packmaster_core::admin::model::{Status, Verdict};
use packmaster_server::config::{OneOrMore, RawConfig, RawListen, RawTiming, RawTls};
use packmaster_server::telemetry::parse_status;

use super::shell::{BackgroundProcess, CommandRunner};
use crate::tools::playground::StopSignalCount;
use crate::tools::playground::nodes::{Node, NodePlan, stop_all_nodes};

pub const CLUSTER_NAME: &str = "drill";
/// The number of hosts that have their own ports: three initial hosts, one replacement, and two that are added. Later
/// hosts and the proxy reuse the ports of hosts that are gone.
const HOSTS_WITH_OWN_PORTS: u16 = 6;
const PORTS_PER_HOST: u16 = 3;
/// The nodes' `timing.silence_ms`. A busy machine stalls its processes, and an unplanned election would cancel a
/// restore or get a command refused. Only the step `rescue` waits for this limit, since a killed node closes its ports.
pub const NODE_SILENCE_TIMEOUT_MS: u64 = 5000;
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// At the end of the drill, nodes that have not stopped after this time are killed.
const NODE_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The hosts and the proxy of a drill. All their processes are stopped when this is dropped.
pub struct DrillDeployment {
    pub runner: CommandRunner,
    /// The hosts that are in use, in the order of their nodes' ids.
    pub hosts: Vec<SimulatedHost>,
    proxy_process: Option<BackgroundProcess>,
    drill_directory: PathBuf,
    port_base: u16,
    created_host_count: u16,
    stop_signals: StopSignalCount,
}

/// A directory that acts as one host, and the node that runs in it.
pub struct SimulatedHost {
    /// Its directory, relative to that of the drill.
    pub relative_path: String,
    pub node_plan: NodePlan,
    process: Option<Node>,
    /// The process, if `packmaster serve` has started the node.
    served: Option<BackgroundProcess>,
}

impl SimulatedHost {
    /// The option that points `ctl` at this host's node.
    fn ctl_target_option(&self) -> String {
        match self.served {
            Some(_) => format!("--config {}/data/packmaster.toml", self.relative_path),
            None => format!("--node {}", self.node_plan.peer),
        }
    }
}

/// How a node is configured to get its cluster: by a list of members, by joining, or by a list and a file to import.
#[derive(Clone, Copy)]
pub enum BootstrapMode<'a> {
    Listed,
    Join,
    Import(&'a str),
}

pub fn ensure_ports_are_free(base: u16) -> Result<()> {
    for port in base..base + HOSTS_WITH_OWN_PORTS * PORTS_PER_HOST {
        TcpListener::bind(("127.0.0.1", port)).with_context(|| {
            format!("port {port} cannot be used. Another drill may be running: choose other ports with --port-base")
        })?;
    }
    Ok(())
}

impl DrillDeployment {
    pub fn new(home: &Path, port_base: u16, stop: &StopSignalCount) -> Result<DrillDeployment> {
        Ok(DrillDeployment {
            runner: CommandRunner::new(home, stop.clone())?,
            hosts: Vec::new(),
            proxy_process: None,
            drill_directory: home.to_owned(),
            port_base,
            created_host_count: 0,
            stop_signals: stop.clone(),
        })
    }

    /// Adds a host for the node with this id, replacing the node's previous host. Returns the index of the host.
    pub fn add_or_replace_host(&mut self, id: usize) -> Result<usize> {
        let first_port =
            self.port_base + self.created_host_count % HOSTS_WITH_OWN_PORTS * PORTS_PER_HOST;
        let address = |offset: u16| format!("127.0.0.1:{}", first_port + offset);
        self.created_host_count += 1;
        let relative_path = format!("db{}", self.created_host_count);
        let path = self.drill_directory.join(&relative_path);
        packmaster_server::disk::private::create_dir(&path)
            .with_context(|| format!("cannot create {}", path.display()))?;
        let node_plan = NodePlan {
            id: id as u64,
            name: format!("n{id}"),
            client_address: address(0),
            peer: address(1),
            http_address: address(2),
            data_dir: path.join("data"),
            config_path: path.join("packmaster.toml"),
            log_path: path.join("node.log"),
            binary_path: Some(self.drill_directory.join("bin/packmaster")),
            restarts_after_exit: false,
        };
        let host = SimulatedHost { relative_path, node_plan, process: None, served: None };
        match self.hosts.get_mut(id - 1) {
            Some(old) => *old = host,
            None => self.hosts.push(host),
        }
        Ok(id - 1)
    }

    pub fn write_node_config(&mut self, host: usize, start: BootstrapMode<'_>) -> Result<()> {
        let SimulatedHost { relative_path: dir, node_plan: plan, .. } = &self.hosts[host];
        let pem = |file: &str| Some(self.drill_directory.join(dir).join("tls").join(file));
        let tls =
            RawTls { mode: None, ca: pem("ca.pem"), cert: pem("cert.pem"), key: pem("key.pem") };
        let mut config = RawConfig {
            cluster: CLUSTER_NAME.to_owned(),
            node: plan.name.clone(),
            data: plan.data_dir.clone(),
            tls,
            member: self.hosts.iter().map(|host| host.node_plan.member_config_entry()).collect(),
            timing: RawTiming { silence_ms: Some(NODE_SILENCE_TIMEOUT_MS), ..RawTiming::default() },
            ..RawConfig::default()
        };
        let what = match start {
            BootstrapMode::Listed => "the list of members".to_owned(),
            BootstrapMode::Import(file) => {
                config.import = Some(self.drill_directory.join(file));
                format!("import = {file}")
            }
            BootstrapMode::Join => {
                let others = config.member.drain(..).filter(|member| member.id != plan.id);
                config.join = Some(others.map(|member| member.peer).collect());
                config.listen = RawListen {
                    durus: Some(OneOrMore(vec![plan.client_address.clone()])),
                    peer: Some(plan.peer.clone()),
                    http: Some(plan.http_address.clone()),
                    ..RawListen::default()
                };
                "join".to_owned()
            }
        };
        fs::write(&plan.config_path, config.to_toml())?;
        self.runner.record_without_running(format!("# write {dir}/packmaster.toml, with {what}"));
        Ok(())
    }

    pub fn export_nodes_variable(&mut self) {
        let peers: Vec<&str> = self.hosts.iter().map(|host| host.node_plan.peer.as_str()).collect();
        self.runner.set_environment_variable("PACKMASTER_NODES", &peers.join(","));
    }

    pub fn node_name(&self, host: usize) -> String {
        self.hosts[host].node_plan.name.clone()
    }

    pub fn host_dir(&self, host: usize) -> String {
        self.hosts[host].relative_path.clone()
    }

    pub fn host_indexes(&self) -> std::ops::Range<usize> {
        0..self.hosts.len()
    }

    /// The client addresses of the running nodes and of the proxy.
    pub fn addresses(&self) -> Vec<String> {
        let runs = |host: &&SimulatedHost| host.process.is_some() || host.served.is_some();
        let nodes =
            self.hosts.iter().filter(runs).map(|host| host.node_plan.client_address.clone());
        nodes.chain(self.proxy_process.as_ref().map(|_| self.proxy_address())).collect()
    }

    /// Where the clients work: at the proxy if there is one, and otherwise at the nodes.
    pub fn workload_addresses(&self) -> Vec<String> {
        if self.proxy_process.is_some() { vec![self.proxy_address()] } else { self.addresses() }
    }

    pub fn proxy_address(&self) -> String {
        format!("127.0.0.1:{}", self.port_base + HOSTS_WITH_OWN_PORTS * PORTS_PER_HOST - 1)
    }

    /// Starts the proxy with these options, and waits until it listens.
    pub fn start_proxy(&mut self, options: &str) -> Result<()> {
        let address = self.proxy_address();
        let line = format!("packmaster proxy {options} --listen {address}");
        self.proxy_process = Some(self.runner.start_in_background(&line, "proxy.log")?);
        let mut wait = self.runner.new_poll_timer("the proxy to listen", STATUS_POLL_INTERVAL);
        while TcpStream::connect(&address).is_err() {
            self.ensure_no_process_exited()?;
            wait.sleep_or_time_out("")?;
        }
        Ok(())
    }

    pub fn kill_proxy(&mut self) {
        self.runner.record_without_running("# kill the proxy".to_owned());
        self.proxy_process = None;
    }

    /// Creates a cluster on a new host, with `packmaster serve` and these options. The other hosts must be gone.
    /// Returns the option with which `ctl` finds the cluster.
    pub fn start_cluster_with_serve(&mut self, options: &str) -> Result<String> {
        self.hosts.clear();
        self.add_or_replace_host(1)?;
        let SimulatedHost { relative_path: dir, node_plan, served, .. } = &mut self.hosts[0];
        let NodePlan { client_address, peer, http_address: http, .. } = &node_plan;
        let port = client_address.rsplit(':').next().unwrap_or_default();
        let line = format!(
            "packmaster serve {options} --file {dir}/{CLUSTER_NAME}.durus --data {dir}/data --port {port} \
             --peer {peer} --http {http}"
        );
        *served = Some(self.runner.start_in_background(&line, &format!("{dir}/node.log"))?);
        Ok(self.hosts[0].ctl_target_option())
    }

    pub fn start_node(&mut self, host: usize) -> Result<()> {
        let host = &mut self.hosts[host];
        let line = format!("packmaster node --config {}/packmaster.toml &", host.relative_path);
        self.runner.record_without_running(line);
        host.process = Some(Node::start(&host.node_plan)?);
        Ok(())
    }

    pub fn send_signal_to_nodes(&mut self, signal: &str, hosts: &[usize]) -> Result<()> {
        let processes = hosts.iter().filter_map(|host| self.hosts[*host].process.as_ref());
        let (pids, names): (Vec<_>, Vec<_>) =
            processes.map(|node| (node.pid().to_string(), node.plan.name.clone())).unzip();
        let line = format!("kill -{signal} {}  # {}", pids.join(" "), names.join(", "));
        self.runner.run_and_record_line(&line).map(drop)
    }

    /// Sends a signal that terminates these nodes, and waits until they have exited.
    pub fn terminate_nodes(&mut self, signal: &str, hosts: &[usize]) -> Result<()> {
        self.send_signal_to_nodes(signal, hosts)?;
        hosts.iter().try_for_each(|host| self.wait_for_node_exit(*host))
    }

    pub fn wait_for_node_exit(&mut self, host: usize) -> Result<()> {
        let what = format!("the end of {}", self.node_name(host));
        let mut wait = self.runner.new_poll_timer(&what, Duration::from_millis(5));
        let process = &mut self.hosts[host].process;
        while process.as_mut().is_some_and(Node::is_alive) {
            wait.sleep_or_time_out("")?;
        }
        *process = None;
        Ok(())
    }

    /// Asks one node for the status, with these further options of ctl, until `find` finds something in it.
    pub fn wait_for<T>(
        &mut self,
        what: &str,
        (host, options): (usize, &str),
        find: impl Fn(&Status) -> Option<T>,
    ) -> Result<T> {
        let node = self.hosts[host].ctl_target_option();
        let line = format!("packmaster ctl {node} {options} status --output json");
        let mut wait = self.runner.new_poll_timer(what, STATUS_POLL_INTERVAL);
        loop {
            self.ensure_no_process_exited()?;
            let output = self.runner.run_unrecorded_line(&line)?;
            let progress = match parse_status(output.stdout.as_bytes()) {
                Ok(status) => match find(&status) {
                    Some(found) => return Ok(found),
                    None => status.summary,
                },
                Err(error) if output.succeeded => bail!("`{line}` has printed no status: {error}"),
                Err(_) => output.stderr,
            };
            wait.sleep_or_time_out(&format!("{} says: {progress}", self.node_name(host)))?;
        }
    }

    fn ensure_no_process_exited(&mut self) -> Result<()> {
        for node in self.hosts.iter_mut().filter_map(|host| host.process.as_mut()) {
            if let Some(how) = node.poll_new_exit()? {
                let name = &node.plan.name;
                let last = node.log_tail();
                bail!("{name} has exited unexpectedly ({how}). The end of its log:\n{last}");
            }
        }
        let served = self.hosts.iter_mut().filter_map(|host| host.served.as_mut());
        served.chain(&mut self.proxy_process).try_for_each(BackgroundProcess::ensure_still_running)
    }

    /// Waits until every node says that the cluster is healthy, and that exactly these hosts are its voters.
    pub fn wait_until_healthy(&mut self) -> Result<Status> {
        let count = self.hosts.len();
        let healthy = |status: &Status| {
            let nodes = &status.nodes;
            let are_voters_in_sync = nodes.iter().all(|node| node.in_step && node.raft_voter);
            let is_healthy = status.verdict == Verdict::Healthy && status.master.is_some();
            (is_healthy && are_voters_in_sync && nodes.len() == count).then(|| status.clone())
        };
        for host in 1..count {
            self.wait_for("a healthy cluster", (host, ""), healthy)?;
        }
        self.wait_for("a healthy cluster", (0, ""), healthy)
    }

    /// The host of the master, once the cluster is healthy.
    pub fn wait_for_master_host(&mut self) -> Result<usize> {
        let master = self.wait_until_healthy()?.master;
        let host = self.host_indexes().find(|host| Some(self.node_name(*host)) == master);
        host.context("the master is not one of the drill's nodes")
    }
}

impl Drop for DrillDeployment {
    fn drop(&mut self) {
        self.proxy_process = None;
        let mut nodes: Vec<Node> = self.hosts.drain(..).filter_map(|host| host.process).collect();
        stop_all_nodes(&mut nodes, NODE_STOP_TIMEOUT, || self.stop_signals.count() > 1);
    }
}
