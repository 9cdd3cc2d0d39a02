//! The commands that start, stop and check the process of a node, and that examine its directory.

use std::fmt;

use packmaster_proto::control::container::Manager;
use packmaster_proto::control::{Member, Process};

use super::NodeLocation;
use crate::admin::authority::CONFIG_FILE_NAME;
use crate::admin::secrets::redact_set_argument;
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
        let Member { name, peer, .. } = member.clone();
        NodeLocation { name, host: host.to_owned(), peer, process: process.cloned() }
    }

    pub(super) fn quoted_data_dir(&self) -> Option<String> {
        let dir = self.process.as_ref().map(|process| quoted(&process.data_dir));
        dir.filter(|dir| dir != "''")
    }

    pub(super) fn data_dir_or_dot(&self) -> String {
        self.quoted_data_dir().unwrap_or_else(|| ".".to_owned())
    }

    pub(in crate::admin) fn df_command(&self) -> String {
        self.quoted_data_dir().map_or_else(|| "df -h".to_owned(), |dir| format!("df -h {dir}"))
    }

    pub(super) fn list_directory_command(&self) -> String {
        let dir = self.data_dir_or_dot();
        format!("ls -la {dir}; df -h {dir}")
    }

    pub(super) fn verify_file_command(&self) -> String {
        match self.quoted_data_dir() {
            Some(dir) => format!("packmaster shelf verify {dir}/current.durus"),
            None => format!("packmaster ctl verify {} --wait", quoted(&self.name)),
        }
    }

    /// The end of a sentence that names the options with which the node joins again.
    pub(super) fn join_options_text(&self) -> String {
        match (&self.process, self.quoted_data_dir()) {
            (Some(process), Some(dir)) if !process.unit.is_empty() => {
                format!(" with --data {dir} --service")
            }
            (_, Some(dir)) => format!(" with --data {dir}, after you have stopped the node"),
            _ => ", with --service if the node is a service".to_owned(),
        }
    }

    /// Also checks the files that the configuration names.
    pub(super) fn check_config_command(&self) -> String {
        let Some(process) = &self.process else {
            return "packmaster config check --help".to_owned();
        };
        let config = quoted(&process.config);
        format!("packmaster config check {config}{}", redacted_set_options(process))
    }

    /// The command that makes systemd or the container manager start, stop or restart the node.
    fn supervisor_command(&self, verb: &str) -> Option<String> {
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
    pub(super) fn is_set_up_by_serve_or_join(&self) -> bool {
        self.process.as_ref().is_some_and(has_generated_configuration)
    }

    /// The command that asks the node itself for its status, on its host.
    pub(super) fn status_command(&self) -> String {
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
            Some(process) if self.is_set_up_by_serve_or_join() => {
                format!("(cd {} && packmaster status)", quoted(&process.data_dir))
            }
            _ => format!("packmaster ctl status --node {}", quoted(&self.peer)),
        }
    }

    /// A further sentence for a node in a container, whose id is valid only until the container is removed.
    pub(super) fn removed_container_hint(&self) -> &'static str {
        let container = self.process.as_ref().and_then(|process| process.container.as_ref());
        if container.is_some_and(|container| container.manager() != Manager::Kubernetes) {
            ". If that container was removed, create a new one with the same volume, as `docker compose up -d` does"
        } else {
            ""
        }
    }

    /// Further sentences on what to do if `start_command` finds nothing to start.
    pub(super) fn failed_start_hint(&self) -> String {
        let mut text = self.removed_container_hint().to_owned();
        if self.is_set_up_by_serve_or_join() {
            text += ". If its data directory is lost, follow \"A lost disk\" in guides/trouble.md";
        }
        text
    }

    pub(super) fn is_restarted_by_playground(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.playground_restarts)
    }

    pub(super) fn start_command(&self) -> String {
        self.supervisor_command("start").unwrap_or_else(|| match &self.process {
            _ if self.is_restarted_by_playground() => "packmaster ctl status --watch".to_owned(),
            Some(process) => foreground_start_command(process),
            // Run in the directory of a stopped node, this prints the command that starts the node.
            None => "packmaster status".to_owned(),
        })
    }

    pub(super) fn restart_command(&self) -> String {
        self.supervisor_command("restart").unwrap_or_else(|| match self.process {
            Some(_) => format!("{}; {}", self.stop_command(), self.start_command()),
            None => self.start_command(),
        })
    }

    /// The commands that let the node fetch its data again, and keep its present file in `/var/tmp`.
    pub(in crate::admin) fn move_data_file_command(&self, seq: u64) -> String {
        let current = format!("{}/{CURRENT}", self.data_dir_or_dot());
        let target = quoted(&format!("/var/tmp/{}-seq-{seq}.durus", self.name));
        let move_away = format!("mv -n \"$(readlink -f {current})\" {target}");
        format!("{} && {move_away}; {}", self.stop_command(), self.start_command())
    }

    /// The command that stops the node. It never uses the reported pid, which another program may have after a reboot.
    pub(super) fn stop_command(&self) -> String {
        self.supervisor_command("stop").unwrap_or_else(|| match self.quoted_data_dir() {
            Some(directory) => format!("packmaster serve --stop --data {directory}"),
            None => self.status_command(),
        })
    }
}

fn has_generated_configuration(process: &Process) -> bool {
    process.config == format!("{}/{CONFIG_FILE_NAME}", process.data_dir)
}

/// The command that starts the node in the foreground as it was started before.
fn foreground_start_command(process: &Process) -> String {
    format!("packmaster node --config {}{}", quoted(&process.config), redacted_set_options(process))
}

/// The node's `--set` options, with secrets left out: viewers read the advice, and nodes of 0.2.0 report all values.
fn redacted_set_options(process: &Process) -> String {
    let option = |given: &String| format!(" --set {}", quoted(&redact_set_argument(given)));
    process.overrides.iter().map(option).collect()
}

/// The command that creates a new cluster from a stopped node's present file, and keeps the node's old directory.
pub fn recreate_cluster_command(process: &Process) -> String {
    let old = format!("{}.old", process.data_dir);
    let data = quoted(&process.data_dir);
    let move_away = format!("mv {data} {}", quoted(&old));
    if has_generated_configuration(process) {
        let file = quoted(&format!("{old}/{CURRENT}"));
        return format!("{move_away} && packmaster serve --file {file} --data {data}");
    }
    let import = quoted(&format!("import={old}/{CURRENT}"));
    format!("{move_away} && {} --set {import}", foreground_start_command(process))
}
