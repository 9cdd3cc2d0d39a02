//! Lists what this host has, from its sockets, its systemd units, and the files of one place. Nothing is chosen here.

use std::path::{Path, PathBuf};

use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::kind::{DirectoryKind, Standing};
use packmaster_server::enrolment::markers::{database_markers_in, original_behind_link};
use packmaster_server::enrolment::records::Records;
use packmaster_server::enrolment::{copy, mount_mark, original};
use packmaster_server::security::Role;
use packmaster_server::system::{is_same_file, parent};

use super::kinship;
use crate::client::greeting;
use crate::client::process::{self, Listener};
use crate::client::units::{self, SystemdUnit};

/// The socket of the package's service (see `peers::host_socket`).
pub(super) const SYSTEM_SOCKET: &str = "/run/packmaster/ctl.sock";
const PACKAGED: [&str; 2] = ["/var/lib/packmaster", "/var/lib/packmaster-proxy"];

/// A node, a proxy, or the certificate of an administrator.
#[derive(Clone, Debug, Default)]
pub(crate) struct Entry {
    /// `None` for a process that has no directory, or none that this command can find.
    pub home: Option<EnrolmentDirectory>,
    /// `None` if nothing shows the role. That counts as a node.
    pub role: Option<Role>,
    pub state: State,
    pub distance: Distance,
    /// The same number for all entries that are known to belong to one cluster.
    pub cluster: usize,
    /// The same number for a cluster and all copies of its directories.
    pub family: usize,
    pub node_id: Option<u64>,
    /// A copy whose original is gone counts as settled.
    pub standing: Standing,
    /// For a marker file that was copied without its database: the original's data directory.
    pub marked_original: Option<PathBuf>,
    /// The socket by which the process was found.
    pub listener: Option<Listener>,
    /// Where a running node listens for `ctl`.
    pub socket: Option<String>,
    pub pid: Option<rustix::process::Pid>,
    pub has_service: bool,
}

/// What the choice needs to know of a `DirectoryKind`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum State {
    Complete,
    /// The data of a node that neither `serve` nor `join` has set up.
    ByHand,
    /// Nothing starts here: the node has left or was removed, or there is no configuration.
    Ended,
    #[default]
    Unreadable,
    Missing,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Distance {
    /// The place is in the directory, or has the directory, its imported file or its marker.
    Here,
    /// It runs, is a service, or has its marker in a directory above the place.
    #[default]
    Host,
    /// It is only left over in a directory of the packages.
    Unused,
    /// It runs in another container, which shares only the network.
    Foreign,
}

impl Entry {
    pub fn is_node(&self) -> bool {
        matches!(self.role, None | Some(Role::Node))
    }

    pub fn is_of_this_host(&self) -> bool {
        self.distance != Distance::Foreign
    }

    pub fn is_current(&self) -> bool {
        self.state != State::Ended
    }

    /// None for a copy, which may still name the file of its original.
    pub fn imported_file(&self) -> Option<PathBuf> {
        let home = self.home.as_ref().filter(|_| self.standing == Standing::Settled)?;
        Some(original::resolve(&home.metadata().ok()?.original?.path))
    }

    /// Whether this may be a copy that somebody only keeps. A directory that is configured by hand has no record.
    pub(super) fn is_spare(&self) -> bool {
        self.standing == Standing::Displaced || self.state == State::ByHand && self.socket.is_none()
    }

    /// Whether these are two entries with the same node's identity.
    pub(super) fn is_twin_of(&self, other: &Entry) -> bool {
        let is_same_node =
            self.family == other.family && self.node_id.is_some() && self.node_id == other.node_id;
        is_same_node && !std::ptr::eq(self, other)
    }

    pub(super) fn is_in(&self, home: &EnrolmentDirectory) -> bool {
        self.home.as_ref().is_some_and(|own| own.is_same(home))
    }

    fn has_listener_in(&self, home: &EnrolmentDirectory) -> bool {
        self.listener.as_ref().is_some_and(|listener| listener.has_mark_of(home))
    }

    /// A node that is configured by hand, or runs in another network namespace, has only the socket in its directory.
    pub(super) fn address(&self) -> Option<String> {
        self.socket.clone().or_else(|| self.home.as_ref().and_then(process::socket_inside))
    }

    pub(super) fn read(home: EnrolmentDirectory) -> Entry {
        let state = match DirectoryKind::of(&home) {
            DirectoryKind::Enrolled(_) => State::Complete,
            DirectoryKind::ByHand => State::ByHand,
            DirectoryKind::CertificateOnly | DirectoryKind::Ended(_) => State::Ended,
            DirectoryKind::CannotTell(_) => State::Unreadable,
            DirectoryKind::Unmounted(_) | DirectoryKind::Vacant => State::Missing,
        };
        Entry { role: home.role(), state, home: Some(home), ..Entry::default() }
    }
}

/// The inventory as seen from the `named` directories, or without any from the working directory.
pub(crate) fn inventory(named: &[PathBuf]) -> Vec<Entry> {
    let mut all = processes_and_services();
    let here = std::env::current_dir().ok().filter(|_| named.is_empty());
    if let Some(here) = &here {
        add_surroundings(&mut all, here);
    }
    for home in named.iter().flat_map(|path| EnrolmentDirectory::new(path)) {
        entry_of(&mut all, home, Distance::Here);
    }
    let is_service_by_hand = Path::new("/etc/packmaster/packmaster.toml").exists();
    let far = if is_service_by_hand { Distance::Host } else { Distance::Unused };
    PACKAGED.iter().for_each(|path| add_if_ours(&mut all, path.as_ref(), far));
    note_copies(&mut all);
    for entry in &mut all {
        if here
            .as_ref()
            .zip(entry.imported_file())
            .is_some_and(|(here, file)| is_same_file(parent(&file), here))
        {
            entry.distance = Distance::Here;
        }
        let unit = entry.home.as_ref().and_then(SystemdUnit::find_for_directory);
        entry.has_service = unit.is_some();
        entry.role = entry.role.or_else(|| unit?.runs_proxy().then_some(Role::Proxy));
    }
    kinship::number_clusters(&mut all);
    all.sort_by_key(|entry| entry.distance);
    all
}

fn add_surroundings(all: &mut Vec<Entry>, here: &Path) {
    let inside = std::fs::read_dir(here).into_iter().flatten().flatten().map(|entry| entry.path());
    let inside = inside.filter(|path| original_behind_link(path).is_none());
    for path in inside.chain(here.ancestors().map(Path::to_owned)).filter(|path| !path.is_file()) {
        add_if_ours(all, &path, Distance::Here);
    }
    // The markers of a site that was moved or copied name the place from which its directory has come.
    let near = all.iter().filter(|entry| entry.distance == Distance::Here);
    let left =
        Vec::from_iter(near.filter_map(|entry| Records::read(entry.home.as_ref()?).former_place));
    for place in here.ancestors() {
        for marker in database_markers_in(place) {
            let Ok(home) = EnrolmentDirectory::new(&marker.data) else { continue };
            if left.iter().any(|former| former.is_same(&home)) {
                continue;
            }
            if marker.is_copied() {
                // Also below a copied site, no command may fall back to the original.
                let marked_original = Some(marker.data);
                all.push(Entry {
                    state: State::Ended,
                    distance: Distance::Here,
                    marked_original,
                    ..Entry::default()
                });
            } else if place == here {
                entry_of(all, home, Distance::Here);
            } else if marker.data.exists() {
                add_if_ours(all, &marker.data, Distance::Host);
            }
        }
    }
}

/// Without a process, a unit or a marker, only its files or its name show that a directory is ours.
fn add_if_ours(all: &mut Vec<Entry>, path: &Path, distance: Distance) {
    let Ok(home) = EnrolmentDirectory::new(path) else { return };
    let is_named = path.extension().is_some_and(|end| end == "packmaster" || end == "proxy");
    let is_known = || all.iter().any(|entry| entry.is_in(&home) || entry.has_listener_in(&home));
    if is_named
        || Records::read(&home).is_ours()
        || mount_mark::has_marker(home.path())
        || is_known()
    {
        entry_of(all, home, distance);
    }
}

/// Sets `standing`. The original of a copy that has run is added, so that the copy is not the host's only node.
fn note_copies(all: &mut Vec<Entry>) {
    for index in 0..all.len() {
        let Some(home) = all[index].home.clone() else { continue };
        if Records::read(&home).former_place.is_some() {
            // A running node may be in a container, where its directory has that other path.
            if all[index].socket.is_none() && all[index].listener.is_none() {
                all[index].standing = Standing::Displaced;
            }
            continue;
        }
        if let Some(original) = copy::original_of_running(&home) {
            all[index].standing = Standing::Copy;
            entry_of(all, original, Distance::Host);
        }
    }
}

/// The directories, sockets and processes with which the inventory of every place begins.
pub(crate) fn processes_and_services() -> Vec<Entry> {
    let mut all: Vec<Entry> = Vec::new();
    for entry in process::listeners().map(|(role, listener)| entry_of_process(role, listener)) {
        // A second node listens for a moment, until it finds the directory locked.
        if !entry.is_node()
            || !entry.home.as_ref().is_some_and(|home| all.iter().any(|other| other.is_in(home)))
        {
            all.push(entry);
        }
    }
    if Path::new(SYSTEM_SOCKET).exists() {
        let address = SYSTEM_SOCKET.to_owned();
        let listener = Listener::at(address.clone()).unwrap_or(Listener { address, pid: None });
        match all.iter_mut().find(|other| other.pid.is_some() && other.pid == listener.pid) {
            Some(same) => same.socket = Some(listener.address),
            None => all
                .push(Entry { distance: Distance::Host, ..entry_of_process(Role::Node, listener) }),
        }
    }
    for unit in units::installed() {
        entry_of(&mut all, unit.node_dir, Distance::Host);
    }
    all
}

fn entry_of_process(role: Role, listener: Listener) -> Entry {
    let pid = listener.pid;
    let socket = (role == Role::Node).then(|| listener.address.clone());
    let reported = || Some(super::ask(socket.as_ref()?, greeting::LOCAL_TIMEOUT)?.directory);
    let home = pid
        .and_then(process::directory_of)
        .or_else(reported)
        .filter(|hint| listener.confirms(hint));
    let distance = if home.is_none() && pid.is_none() { Distance::Foreign } else { Distance::Host };
    let entry = home.map_or_default(Entry::read);
    Entry { role: Some(role), pid, socket, distance, listener: Some(listener), ..entry }
}

/// Finds or adds the entry of a directory, and brings it within `distance`.
pub(super) fn entry_of(
    all: &mut Vec<Entry>,
    home: EnrolmentDirectory,
    distance: Distance,
) -> &Entry {
    let inside = Listener::inside(&home);
    let pid_inside = inside.as_ref().and_then(|listener| listener.pid);
    let has_data = Records::read(&home).is_ours();
    let is_its_process = |entry: &Entry| {
        entry.has_listener_in(&home) || has_data && pid_inside.is_some() && entry.pid == pid_inside
    };
    let known = all
        .iter()
        .position(is_its_process)
        .or_else(|| all.iter().position(|entry| entry.is_in(&home)));
    let index = known.unwrap_or(all.len());
    all.extend(known.is_none().then(|| Entry { distance, ..Entry::default() }));
    let entry = &mut all[index];
    if !entry.is_in(&home) {
        let Entry { home, role, state, .. } = Entry::read(home);
        *entry = Entry { home, role: entry.role.or(role), state, ..entry.clone() };
    }
    entry.socket = entry.socket.take().or(inside.map(|listener| listener.address));
    entry.distance = distance.min(entry.distance);
    entry
}
