//! The commands that start, stop and check the process of a node, and that examine its directory.

use std::fmt;

use packmaster_proto::control::container::Manager;
use packmaster_proto::control::{Member, Process};

use super::NodeLocation;
use crate::admin::authority::CONFIGURATION;
use crate::admin::secrets::public_override;
use crate::admin::shell::quoted;
use crate::admin::view::ClusterView;
use crate::storage::task::CURRENT;
use crate::types::NodeId;

/// "on host3: n3", or for the unit of a user "on host3, as ann: n3".
impl fmt::Display for NodeLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.process.as_ref().filter(|process| !process.unit_user.is_empty()) {
            Some(process) => write!(f, "on {}, as {}: {}", self.host, process.unit_user, self.name),
            None => write!(f, "on {}: {}", self.host, self.name),
        }
    }
}

impl NodeLocation {
    pub(in crate::admin) fn new(view: &ClusterView, member: &Member) -> NodeLocation {
        let host = member.peer.rsplit_once(':').map_or("its host", |(host, _)| host);
        let beat = view.beat(NodeId(member.id));
        let process =
            beat.and_then(|beat| beat.report().process.as_ref()).filter(|process| process.pid != 0);
        NodeLocation {
            name: member.name.clone(),
            host: host.to_owned(),
            peer: member.peer.clone(),
            process: process.cloned(),
        }
    }

    pub(super) fn data_dir(&self) -> Option<String> {
        let dir = self.process.as_ref().map(|process| quoted(&process.data_dir));
        dir.filter(|dir| dir != "''")
    }

    pub(super) fn data_dir_or_current(&self) -> String {
        self.data_dir().unwrap_or_else(|| ".".to_owned())
    }

    pub(in crate::admin) fn show_free_space(&self) -> String {
        self.data_dir().map_or_else(|| "df -h".to_owned(), |dir| format!("df -h {dir}"))
    }

    pub(super) fn list_directory(&self) -> String {
        let dir = self.data_dir_or_current();
        format!("ls -la {dir}; df -h {dir}")
    }

    pub(super) fn verify_file(&self) -> String {
        match self.data_dir() {
            Some(dir) => format!("packmaster shelf verify {dir}/current.durus"),
            None => format!("packmaster ctl verify {} --wait", quoted(&self.name)),
        }
    }

    /// The end of a sentence that names the options with which the node joins again.
    pub(super) fn join_options(&self) -> String {
        match (&self.process, self.data_dir()) {
            (Some(process), Some(dir)) if !process.unit.is_empty() => {
                format!(" with --data {dir} --service")
            }
            (_, Some(dir)) => format!(" with --data {dir}, after you have stopped the node"),
            _ => ", with --service if the node is a service".to_owned(),
        }
    }

    /// The command that checks the node's configuration and the files named there.
    pub(super) fn check(&self) -> String {
        let Some(process) = &self.process else {
            return "packmaster config check --help".to_owned();
        };

        format!("packmaster config check {}{}", quoted(&process.config), overrides(process))
    }

    /// The command that makes systemd or the container manager start, stop or restart the node.
    fn supervised(&self, verb: &str) -> Option<String> {
        let process = self.process.as_ref()?;
        if let Some(container) = &process.container {
            let name = quoted(container.name.trim_start_matches('-'));
            return Some(match container.manager() {
                Manager::Docker => format!("docker {verb} {name}"),
                Manager::Podman => format!("podman {verb} {name}"),
                // Kubernetes starts a pod by itself, and the description says why that fails.
                Manager::Kubernetes if verb == "start" => format!("kubectl describe pod {name}"),
                Manager::Kubernetes => format!("kubectl delete pod {name}"),
            });
        }
        let scope = if process.unit_user.is_empty() { "" } else { " --user" };
        (!process.unit.is_empty())
            .then(|| format!("systemctl{scope} {verb} {}", quoted(&process.unit)))
    }

    /// Whether `serve` or `join` has written the node's configuration.
    pub(super) fn is_enrolled(&self) -> bool {
        self.process.as_ref().is_some_and(has_own_configuration)
    }

    /// The command that asks the node itself for its status, on its host.
    pub(super) fn ask(&self) -> String {
        match &self.process {
            Some(Process { container: Some(container), .. }) => {
                let name = quoted(container.name.trim_start_matches('-'));
                match container.manager() {
                    Manager::Docker => format!("docker exec {name} packmaster status"),
                    Manager::Podman => format!("podman exec {name} packmaster status"),
                    Manager::Kubernetes => format!("kubectl exec {name} -- packmaster status"),
                }
            }
            // Its peer port needs a certificate. The command finds the node of the working directory.
            Some(process) if self.is_enrolled() => {
                format!("(cd {} && packmaster status)", quoted(&process.data_dir))
            }
            _ => format!("packmaster ctl status --node {}", quoted(&self.peer)),
        }
    }

    /// A further sentence for a node in a container, whose id is valid only until the container is removed.
    pub(super) fn if_container_is_gone(&self) -> &'static str {
        let container = self.process.as_ref().and_then(|process| process.container.as_ref());
        if container.is_some_and(|container| container.manager() != Manager::Kubernetes) {
            ". If that container was removed, create a new one with the same volume, as `docker compose up -d` does"
        } else {
            ""
        }
    }

    /// Further sentences on what to do if the command of `start` finds nothing to start.
    pub(super) fn if_start_fails(&self) -> String {
        let mut text = self.if_container_is_gone().to_owned();
        if self.is_enrolled() {
            text += ". If its data directory is lost, follow \"A lost disk\" in guides/trouble.md";
        }
        text
    }

    pub(super) fn is_restarted_by_playground(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.playground_restarts)
    }

    pub(super) fn start(&self) -> String {
        self.supervised("start").unwrap_or_else(|| match &self.process {
            _ if self.is_restarted_by_playground() => "packmaster ctl status --watch".to_owned(),
            Some(process) => node_command(process),
            // Run in the directory of a stopped node, this prints the command that starts the node.
            None => "packmaster status".to_owned(),
        })
    }

    pub(super) fn restart(&self) -> String {
        self.supervised("restart").unwrap_or_else(|| match self.process {
            Some(_) => format!("{}; {}", self.stop(), self.start()),
            None => self.start(),
        })
    }

    /// The command that stops the node. It never uses the reported pid, which another program may have after a reboot.
    pub(super) fn stop(&self) -> String {
        self.supervised("stop").unwrap_or_else(|| match self.data_dir() {
            Some(directory) => format!("packmaster serve --stop --data {directory}"),
            None => self.ask(),
        })
    }
}

fn has_own_configuration(process: &Process) -> bool {
    process.config == format!("{}/{CONFIGURATION}", process.data_dir)
}

/// The command that starts the node in the foreground as it was started before.
fn node_command(process: &Process) -> String {
    format!("packmaster node --config {}{}", quoted(&process.config), overrides(process))
}

/// The node's `--set` options, with secrets left out: viewers read the advice, and nodes of 0.2.0 report all values.
fn overrides(process: &Process) -> String {
    let option = |given: &String| format!(" --set {}", quoted(&public_override(given)));
    process.overrides.iter().map(option).collect()
}

/// The command that creates a new cluster from a stopped node's present file, and keeps the node's old directory.
pub fn begin_anew(process: &Process) -> String {
    let old = format!("{}.old", process.data_dir);
    if has_own_configuration(process) {
        let data = quoted(&process.data_dir);
        let file = quoted(&format!("{old}/{CURRENT}"));
        return format!(
            "mv {data} {} && packmaster serve --file {file} --data {data}",
            quoted(&old)
        );
    }
    let import = quoted(&format!("import={old}/{CURRENT}"));
    let start = node_command(process);
    format!("mv {} {} && {start} --set {import}", quoted(&process.data_dir), quoted(&old))
}
