//! What the other nodes must know about this process, so that an administrator can find, stop and restart it.

use std::path::Path;

use packmaster_core::admin::render::secrets::redact_set_argument;
use packmaster_proto::control::container::Manager;
use packmaster_proto::control::{Container, Process};
use rustix::process::{geteuid, getpid, getppid};

use crate::procfs::{self, Mount};
use crate::system::user_name;

/// The variable that a playground sets for all its nodes.
pub const IN_PLAYGROUND: &str = "PACKMASTER_IN_PLAYGROUND";
/// The variable that a playground sets for a node that it restarts when the node exits.
pub const PLAYGROUND_RESTARTS: &str = "PACKMASTER_PLAYGROUND_RESTARTS";

/// Describes this process. `config` and `overrides` come from the command line. Paths are made absolute if possible.
pub(crate) fn describe_this_process(
    config: &Path,
    overrides: &[String],
    data_dir: &Path,
) -> Process {
    let absolute = |path: &Path| {
        let full = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        full.to_string_lossy().into_owned()
    };
    let cgroup = procfs::own_cgroups().unwrap_or_default();
    // Before version 248, systemd does not name the main process, but makes it the leader of a session.
    let is_leader = nix::unistd::getsid(None) == Ok(nix::unistd::getpid());
    let is_notifying = is_leader && std::env::var_os("NOTIFY_SOCKET").is_some();
    let guess = if is_notifying { std::process::id().to_string() } else { String::new() };
    let main = std::env::var("SYSTEMD_EXEC_PID").unwrap_or(guess);
    let unit = systemd_unit_of_main_process(&cgroup, &main, std::process::id()).unwrap_or_default();
    let is_of_user = !unit.is_empty() && cgroup.contains("/user@");
    Process {
        pid: u64::from(std::process::id()),
        unit,
        unit_user: if is_of_user { user_name(geteuid().as_raw()) } else { String::new() },
        container: detect_container().map(Box::new),
        config: absolute(config),
        overrides: overrides.iter().map(|given| redact_set_argument(given)).collect(),
        data_dir: absolute(data_dir),
        formats: Some(packmaster_core::versions::formats()),
        playground_restarts: std::env::var_os(PLAYGROUND_RESTARTS).is_some(),
        imported: None,
        memory: None,
        exposure: None,
        host_name: crate::config::HostSystemFiles::name(),
        kernel: kernel_id().unwrap_or(0),
        network: procfs::own_network_namespace().unwrap_or(0),
    }
}

/// A part of the random id that the kernel has drawn at its boot. The containers of one machine share it.
fn kernel_id() -> Option<u64> {
    u64::from_str_radix(procfs::boot_id()?.rsplit('-').next()?, 16).ok()
}

/// Names the packaged unit by its alias, if it has one. Advice with that name cannot stop the node of another host.
pub(crate) fn prefer_own_unit_name(process: &mut Process, cluster: &str, node: &str) {
    let alias = super::systemd::own_unit_name(cluster, node) + ".service";
    let target = Path::new("/etc/systemd/system").join(&alias).read_link();
    if target.is_ok_and(|target| target.file_name() == Some(process.unit.as_ref())) {
        process.unit = alias;
    }
}

/// The systemd unit whose main process is `own`, from the text of /proc/self/cgroup and the value of SYSTEMD_EXEC_PID
/// (systemd.exec(5), since systemd 248). A child of a unit's process, such as a playground in a user's session, has
/// that variable as well, but with another number.
fn systemd_unit_of_main_process(cgroup: &str, main: &str, own: u32) -> Option<String> {
    if main.parse() != Ok(own) {
        return None;
    }
    let last = cgroup.lines().filter_map(|line| line.rsplit('/').next());
    let mut units = last.filter(|name| name.ends_with(".service"));
    units.next().map(str::to_owned)
}

/// The container whose main process this is; otherwise None. A node in a terminal may be in a container too.
fn detect_container() -> Option<Container> {
    let init_name = || procfs::init_name().unwrap_or_default();
    let inits = ["docker-init", "tini", "catatonit", "podman-init", "dumb-init"];
    let has_init =
        getppid().is_some_and(|parent| parent.is_init()) && inits.contains(&init_name().as_str());
    // The containers of a pod may share their processes. The parent is then outside of the namespace.
    let is_in_shared_pod = getppid().is_none() && init_name() == "pause";
    if !getpid().is_init() && !has_init && !is_in_shared_pod {
        return None;
    }
    let manager = if std::env::var_os("KUBERNETES_SERVICE_HOST").is_some() {
        Manager::Kubernetes
    } else if Path::new("/run/.containerenv").exists() {
        Manager::Podman
    } else {
        Path::new("/.dockerenv").exists().then_some(Manager::Docker)?
    };
    let name = match container_id(&procfs::mounts()) {
        Some(id) if manager != Manager::Kubernetes => id,
        _ => crate::config::HostSystemFiles::name(),
    };
    Some(Container { manager: manager.into(), name })
}

/// Docker and Podman mount /etc/hostname from a directory that is named after the container.
fn container_id(mounts: &[Mount]) -> Option<String> {
    let mount = mounts.iter().find(|mount| mount.mount_point == Path::new("/etc/hostname"))?;
    let is_id = |word: &&str| word.len() == 64 && word.bytes().all(|byte| byte.is_ascii_hexdigit());
    Some(mount.root.parent()?.to_string_lossy().split('/').find(is_id)?[..12].to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_main_process_reports_the_unit() {
        let cgroup = "0::/system.slice/packmaster.service\n";
        assert_eq!(
            systemd_unit_of_main_process(cgroup, "71", 71).as_deref(),
            Some("packmaster.service")
        );
        assert_eq!(systemd_unit_of_main_process(cgroup, "70", 71), None, "a child of it");
        assert_eq!(systemd_unit_of_main_process(cgroup, "", 71), None);
        assert_eq!(
            systemd_unit_of_main_process("0::/user.slice/session-1.scope\n", "71", 71),
            None
        );
        assert_eq!(systemd_unit_of_main_process("", "71", 71), None);
    }

    #[test]
    fn a_container_is_named_by_the_directory_of_its_hostname() {
        let id = "0123456789abcdef".repeat(4);
        let root = "1 0 0:1 / / rw - overlay overlay rw\n";
        let mounts = format!(
            "{root}2 1 8:1 /var/lib/docker/containers/{id}/hostname /etc/hostname rw - ext4 /dev/a rw\n"
        );
        assert_eq!(container_id(&procfs::parse_mounts(&mounts)).as_deref(), Some("0123456789ab"));
        assert_eq!(container_id(&procfs::parse_mounts(root)), None);
    }

    #[test]
    fn paths_are_absolute() {
        let told = describe_this_process(
            Path::new("n1.toml"),
            &["node=n1".to_owned()],
            Path::new("/srv/data"),
        );
        assert!(told.config.starts_with('/') && told.config.ends_with("/n1.toml"), "{told:?}");
        assert_eq!((told.data_dir.as_str(), told.overrides.len()), ("/srv/data", 1));
        assert_eq!(told.pid, u64::from(std::process::id()));
    }
}
