//! Chooses the nodes on this host that a command without `--node` is meant for.
//!
//! Two clusters may have the same name. They differ in their origin and in their certificate authority.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use bytes::Bytes;
use packmaster_core::admin::shell::{printable, quoted};
use packmaster_server::enrolment::findable;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::errln;
use packmaster_server::node::datadir::import_mark::directories_marked_in;
use packmaster_server::runtime::systemd::StatusKind;

use super::units::{self, SystemdUnit};
use super::{greeting, here, process};

const HELLO_TIMEOUT: Duration = Duration::from_secs(1);

/// A node that runs on this host, or is starting.
struct LocalNodeCandidate {
    socket_address: String,
    /// The node's directory. `None` if this user cannot see the process.
    directory: Option<EnrolmentDirectory>,
}

impl LocalNodeCandidate {
    fn from_socket(socket_address: String) -> LocalNodeCandidate {
        LocalNodeCandidate { directory: node_dir_of_listener(&socket_address), socket_address }
    }

    /// The origin of the node's cluster. `None` if the node does not know it yet, or does not answer.
    fn fetch_cluster_id(&self) -> Option<Bytes> {
        let hello =
            greeting::fetch_local_hello(&self.socket_address, Instant::now() + HELLO_TIMEOUT)?;
        Some(hello.origin).filter(|origin| !origin.is_empty())
    }

    fn has_same_ca_as(&self, home: &EnrolmentDirectory) -> bool {
        self.directory.as_ref().is_some_and(|own| own.shares_authority(home))
    }

    fn is_in_cluster_of(&self, other: &LocalNodeCandidate) -> bool {
        let is_origin_of_other = |origin| Some(origin) == other.fetch_cluster_id();
        self.socket_address == other.socket_address
            || other.directory.as_ref().is_some_and(|home| self.has_same_ca_as(home))
            || self.fetch_cluster_id().is_some_and(is_origin_of_other)
    }
}

/// The directory of the process that listens at this socket, taken from its `--config` argument.
fn node_dir_of_listener(address: &str) -> Option<EnrolmentDirectory> {
    let pid = rustix::net::sockopt::socket_peercred(here::connect(address).ok()?).ok()?.pid;
    let process = PathBuf::from(format!("/proc/{}", pid.as_raw_nonzero()));
    let line = std::fs::read(process.join("cmdline")).ok()?;
    let mut words = line.split(|byte| *byte == 0).skip_while(|word| !word.starts_with(b"--config"));
    let config = words.next()?.strip_prefix(b"--config=").or_else(|| words.next())?;
    let config = process.join("cwd").join(std::ffi::OsStr::from_bytes(config));
    EnrolmentDirectory::new(&canonical_path(config.parent()?)).ok()
}

fn canonical_path(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

fn running_candidates() -> Vec<LocalNodeCandidate> {
    let addresses = findable::list_nodes().into_iter().map(|node| node.address);
    addresses.map(LocalNodeCandidate::from_socket).collect()
}

/// The candidates for node directories: those in the working directory, those into which one of its files was imported,
/// and the working directory itself with its parents.
fn nearby_directories() -> Vec<PathBuf> {
    let Ok(here) = std::env::current_dir() else { return Vec::new() };
    let entries = std::fs::read_dir(&here).into_iter().flatten().flatten();
    let inside = entries.filter(|entry| entry.file_type().is_ok_and(|kind| !kind.is_file()));
    let all = inside.map(|entry| entry.path()).chain(directories_marked_in(&here));
    all.map(|path| canonical_path(&path)).chain(here.ancestors().map(Path::to_owned)).collect()
}

/// The running nodes that have one of these directories, and the others.
fn running_candidates_near_and_far(
    directories: &[PathBuf],
) -> (Vec<LocalNodeCandidate>, Vec<LocalNodeCandidate>) {
    let is_here = |node: &LocalNodeCandidate| {
        node.directory.as_ref().is_some_and(|home| directories.iter().any(|dir| dir == home.path()))
    };
    running_candidates().into_iter().partition(is_here)
}

/// The sockets of the running nodes of the working directory, or else of this host; none of several clusters.
pub(crate) fn sockets_of_nearest_running_nodes() -> Vec<String> {
    let (near, far) = running_candidates_near_and_far(&nearby_directories());
    sockets_if_one_cluster(if near.is_empty() { far } else { near }).unwrap_or_default()
}

/// The sockets of the running nodes that have the same CA as one of these directories.
pub(crate) fn sockets_of_nodes_with_ca_of(homes: &[EnrolmentDirectory]) -> Vec<String> {
    let mut nodes = running_candidates();
    nodes.retain(|node| homes.iter().any(|home| node.has_same_ca_as(home)));
    nodes.into_iter().map(|node| node.socket_address).collect()
}

/// The sockets of the nodes of the working directory; empty if it has none. It is an error if they belong to several
/// clusters.
pub(crate) fn sockets_of_nearby_nodes() -> Result<Vec<String>> {
    let directories = nearby_directories();
    let (near, far) = running_candidates_near_and_far(&directories);
    if !near.is_empty() {
        return sockets_if_one_cluster(near);
    }
    let homes = directories.iter().filter_map(|path| EnrolmentDirectory::new(path).ok());
    // After `leave`, a command must not fall back to another cluster on this host.
    let is_or_was_set_up =
        |home: &EnrolmentDirectory| home.configuration().exists() || home.left().exists();
    let mut stopped = Vec::from_iter(homes.filter(is_or_was_set_up));
    stopped.retain(|home| home.has_metadata() && home.is_node());
    stopped.sort_by(|one, other| one.path().cmp(other.path()));
    stopped.dedup_by(|one, other| one.path() == other.path());
    if stopped.is_empty()
        && let [first, ..] = &far[..]
        && let Some(home) = &first.directory
        && far.iter().all(|node| node.has_same_ca_as(home))
    {
        here::refuse_if_foreign_proxy_runs_here(home)?;
    }
    let is_fellow =
        |node: &LocalNodeCandidate| stopped.iter().any(|home| node.has_same_ca_as(home));
    let fellows = Vec::from_iter(far.into_iter().filter(is_fellow));
    if !fellows.is_empty() {
        return sockets_if_one_cluster(fellows);
    }
    // A node in another network namespace is only found by the socket in its directory.
    let socket =
        |home: &EnrolmentDirectory| home.path().join("ctl.sock").to_string_lossy().into_owned();
    let (hidden, stopped): (Vec<_>, Vec<_>) =
        stopped.into_iter().partition(|home| here::connect(&socket(home)).is_ok());
    if !hidden.is_empty() {
        let candidate = |home: EnrolmentDirectory| LocalNodeCandidate {
            socket_address: socket(&home),
            directory: Some(home),
        };
        return sockets_if_one_cluster(hidden.into_iter().map(candidate).collect());
    }
    stopped.iter().for_each(|home| errln!("{}", why_silent(home)));
    Ok(stopped.iter().map(socket).collect())
}

/// A sentence about a node or proxy that does not answer, with the command that helps.
fn why_silent(home: &EnrolmentDirectory) -> String {
    if let Some(notice) = home.removal_notice() {
        return notice;
    }
    let title = printable(&home.title());
    if home.left().exists() {
        return format!(
            "`packmaster leave` has ended {title}, in {}. For another cluster, run this command in the directory of \
             one of its nodes, give --node, or move the old directory away.",
            quoted(&home.path().to_string_lossy())
        );
    }
    let unit = SystemdUnit::find_for_directory(home);
    let state = unit.as_ref().and_then(|unit| unit.state().ok());
    let reason = state.as_ref().map_or(String::new(), |state| printable(&state.status_text));
    if process::find_pid_using(home).is_some() {
        let reason = if StatusKind::of(&reason) == StatusKind::Running { "" } else { &reason };
        return format!("{title} is running, but does not answer. {reason}");
    }
    match unit {
        Some(_) if StatusKind::of(&reason) == StatusKind::CannotStart => {
            format!("{title} does not run. Its service {reason}")
        }
        Some(unit) => {
            format!("{title} does not run. To start it: {}", unit.systemctl_command_line("start"))
        }
        None => format!(
            "{title} does not run. To start it: packmaster join --data {}",
            quoted(&home.path().to_string_lossy())
        ),
    }
}

/// Sentences about this host's stopped services, and about a stopped proxy in the working directory. They are shown
/// when a command has reached no node.
pub(crate) fn describe_stopped_services() -> Vec<String> {
    let nearby = nearby_directories();
    let is_already_reported = |home: &EnrolmentDirectory| {
        home.is_node() && nearby.iter().any(|path| *path == canonical_path(home.path()))
    };
    let homes = here::node_dirs(|home| home.has_metadata() && home.configuration().exists());
    let is_silent = |home: &&EnrolmentDirectory| {
        if home.is_node() {
            here::running_in(home).is_none()
        } else {
            process::find_pid_using(home).is_none()
        }
    };
    let unreported = homes.iter().filter(|home| !is_already_reported(home));
    let mut sentences = Vec::from_iter(unreported.filter(is_silent).map(why_silent));
    for unit in units::installed().iter().filter(|unit| !unit.node_dir.has_metadata()) {
        // This user may not read the unit's directory, or the directory is missing.
        let is_stopped = unit.state().is_ok_and(|state| !state.is_running);
        let missing = unit.missing_directory_message();
        sentences.extend(missing.or_else(|| is_stopped.then(|| why_silent(&unit.node_dir))));
    }
    sentences
}

/// Whether a command here is meant for a node: one runs or starts on this host, or has its directory here.
pub(crate) fn has_local_node() -> bool {
    let mut homes =
        nearby_directories().into_iter().filter_map(|path| EnrolmentDirectory::new(&path).ok());
    !findable::list_nodes().is_empty() || homes.any(|home| home.has_metadata() && home.is_node())
}

/// The sockets of all nodes that `serve` or `join` has started on this host.
pub(crate) fn sockets_of_host() -> Result<Vec<String>> {
    sockets_if_one_cluster(running_candidates())
}

fn sockets_if_one_cluster(nodes: Vec<LocalNodeCandidate>) -> Result<Vec<String>> {
    if nodes.iter().any(|node| !node.is_in_cluster_of(&nodes[0])) {
        let choice = |node: &LocalNodeCandidate| {
            let place =
                node.directory.as_ref().map(|home| format!("  # {}", home.path().display()));
            let place = printable(&place.unwrap_or_default());
            format!("\n  --node {}{place}", quoted(&printable(&node.socket_address)))
        };
        bail!(
            "nodes of several clusters run on this host. Run the command in the directory of one node, or choose a \
             node with --config DIR/packmaster.toml, or with:{}",
            String::from_iter(nodes.iter().map(choice))
        );
    }
    Ok(nodes.into_iter().map(|node| node.socket_address).collect())
}
