//! The commands that start, stop and check the process of a node, and that examine its directory.

use std::fmt;

use packmaster_proto::control::container::Manager;
use packmaster_proto::control::{Container, Process};

use super::NodeLocation;
use crate::admin::render::secrets::{LEFT_OUT, redact_set_argument};
use crate::admin::status::authority::CONFIG_FILE_NAME;
use crate::admin::view::ClusterView;
use crate::control::Member;
use crate::next_step::{NextStep, quoted, run};
use crate::storage::task::CURRENT;

/// "on host3: n3", or for the unit of a user "on host3, as ann: n3".
impl fmt::Display for NodeLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "on {}: {}", self.host_and_user(), self.name)
    }
}

impl NodeLocation {
    pub(in crate::admin) fn new(view: &ClusterView, member: &Member) -> NodeLocation {
        let host = member.peer.rsplit_once(':').map_or("its host", |(host, _)| host);
        let process_of = |member: &Member| {
            let reported = view.beat(member.id).and_then(|beat| beat.report().process.as_ref());
            reported.or_else(|| view.beat(view.own)?.report().absent_processes.get(&member.id.0))
        };
        let mut process = process_of(member).filter(|process| process.pid != 0).cloned();
        // A pod that has never started is named like its member, if that holds for this one.
        let own = view.state.member(view.own);
        if process.is_none()
            && own.is_some_and(|own| process_of(own).and_then(pod_name) == Some(&own.name))
        {
            let pod = Container { manager: Manager::Kubernetes.into(), name: member.name.clone() };
            process = Some(Process { container: Some(pod.into()), ..Process::default() });
        }
        let mut others = view.state.members().filter(|other| other.id != member.id);
        if let Some(own) = &mut process
            && !others.any(|other| process_of(other).is_some_and(|other| are_alike(own, other)))
        {
            own.host_name.clear();
        }
        let Member { name, peer, .. } = member.clone();
        NodeLocation { name, host: host.to_owned(), peer, process }
    }

    pub(in crate::admin) fn quoted_pod(&self) -> Option<String> {
        Some(quoted(pod_name(self.process.as_ref()?)?.trim_start_matches('-')))
    }

    fn host_and_user(&self) -> String {
        let of_user = self.process.as_ref().filter(|process| !process.unit_user.is_empty());
        of_user.map_or(self.host.clone(), |unit| format!("{}, as {}", self.host, unit.unit_user))
    }

    /// A step on the node's host. The node is the subject of `why`, as in "is starting".
    pub(in crate::admin) fn run(
        &self,
        command: impl AsRef<str>,
        why: impl fmt::Display,
    ) -> NextStep {
        let (command, why) = (command.as_ref(), format!("{} {why}", self.name));
        // The image has no other program than packmaster.
        let mut step = match (self.quoted_pod(), command.split(' ').next()) {
            (None, _) => run(command, why).on(self.host_and_user()),
            (Some(_), Some("kubectl")) => run(command, why),
            (Some(pod), Some("packmaster")) => run(format!("kubectl exec {pod} -- {command}"), why),
            (Some(_), Some("df")) => run("kubectl get pvc", why),
            (Some(pod), Some("ls")) => run(
                format!("kubectl describe pod {pod}"),
                format!("{why}. See guides/kubernetes.md"),
            ),
            (Some(pod), _) => run(command, why).on(format!("the machine of the pod {pod}")),
        };
        if step.shell_line().contains(LEFT_OUT) {
            let why = "which is hidden because it may be secret";
            step.reason += &format!(". Replace {LEFT_OUT} with the real value, {why}");
        }
        step
    }

    pub(super) fn quoted_data_dir(&self) -> Option<String> {
        let dir = self.process.as_ref().map(|process| quoted(&process.data_dir));
        dir.filter(|dir| dir != "''")
    }

    pub(in crate::admin) fn data_dir_or_dot(&self) -> String {
        self.quoted_data_dir().unwrap_or_else(|| ".".to_owned())
    }

    pub(in crate::admin) fn check_space(&self, why: impl fmt::Display) -> NextStep {
        self.run(format!("df -h {}", self.quoted_data_dir().unwrap_or_default()).trim_end(), why)
    }

    pub(super) fn list_directory(&self, why: impl fmt::Display) -> NextStep {
        self.run(format!("ls -la {0}; df -h {0}", self.data_dir_or_dot()), why)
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
    pub(super) fn check_config(&self, why: impl fmt::Display) -> NextStep {
        let config = self.process.as_ref().map_or("--help".to_owned(), config_arguments);
        self.run(format!("packmaster config check {config}"), format!("has a problem: {why}"))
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
            _ => format!("packmaster status --node {}", quoted(&self.peer)),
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
            _ if self.is_restarted_by_playground() => "packmaster status --watch".to_owned(),
            Some(process) => start_command_for_either_disk(process)
                .unwrap_or_else(|| foreground_start_command(process)),
            // Run in the directory of a stopped node, this prints the command that starts the node.
            None => "packmaster status".to_owned(),
        })
    }

    pub(in crate::admin) fn restart_command(&self) -> String {
        match self.supervisor_command("restart") {
            Some(restart) => self.only_on_own_host(restart),
            None if self.process.is_none() => self.start_command(),
            None => format!("{}; {}", self.stop_command(), self.start_command()),
        }
    }

    /// The commands that let the node fetch its data again, and keep its present file in `/var/tmp`.
    pub(in crate::admin) fn move_data_file_command(&self, seq: u64) -> String {
        let current = format!("{}/{CURRENT}", self.data_dir_or_dot());
        let target = quoted(&format!("/var/tmp/{}-seq-{seq}.durus", self.name));
        let move_away = format!("mv -n \"$(readlink -f {current})\" {target}");
        format!("{} && {move_away}; {}", self.stop_command(), self.start_command())
    }

    /// The command that stops the node. It never uses the reported pid, which another program may have after a reboot.
    pub(in crate::admin) fn stop_command(&self) -> String {
        let direct =
            self.quoted_data_dir().map(|dir| format!("packmaster serve --stop --data {dir}"));
        let stop = self.supervisor_command("stop").or(direct);
        stop.map_or_else(|| self.status_command(), |stop| self.only_on_own_host(stop))
    }

    /// Keeps a command from stopping another member. `new` keeps the host's name only where that could happen.
    fn only_on_own_host(&self, command: String) -> String {
        match self.process.as_ref().map_or("", |process| &process.host_name) {
            "" => command,
            host => format!("test \"$(uname -n)\" = {} && {command}", quoted(host)),
        }
    }
}

fn pod_name(process: &Process) -> Option<&String> {
    let pod = process
        .container
        .as_ref()
        .filter(|container| container.manager() == Manager::Kubernetes)?;
    Some(&pod.name)
}

/// Whether the command that stops the process `own` would stop `other` on its host.
fn are_alike(own: &Process, other: &Process) -> bool {
    own.container.is_none()
        && if own.unit.is_empty() { own.data_dir == other.data_dir } else { own.unit == other.unit }
}

fn has_generated_configuration(process: &Process) -> bool {
    process.config == format!("{}/{CONFIG_FILE_NAME}", process.data_dir)
}

/// The command that starts the node in the foreground as it was started before.
fn foreground_start_command(process: &Process) -> String {
    format!("packmaster node --config {}", config_arguments(process))
}

/// The start command of a first node that has joined again, on a new disk. None for any other node.
///
/// By default, `serve` creates `shop.packmaster`, and `join` creates `shop-n1.packmaster`. The other members cannot
/// know whether the first disk is back, so the command looks for both directories, and prefers the later one.
fn start_command_for_either_disk(process: &Process) -> Option<String> {
    let stem = process.data_dir.strip_suffix("-n1.packmaster")?;
    let last = quoted(&process.config);
    let first = quoted(&format!("{stem}.packmaster/{CONFIG_FILE_NAME}"));
    (has_generated_configuration(process) && process.overrides.is_empty())
        .then(|| format!("packmaster node --config \"$(ls {last} || ls {first})\""))
}

/// The node's configuration file and `--set` options, without secrets: viewers read the advice.
fn config_arguments(process: &Process) -> String {
    let option = |given: &String| format!(" --set {}", quoted(&redact_set_argument(given)));
    quoted(&process.config) + &String::from_iter(process.overrides.iter().map(option))
}

/// The command that creates a new cluster from a stopped node's present file, and keeps the node's old directory.
pub(crate) fn recreate_cluster_command(process: &Process) -> String {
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
