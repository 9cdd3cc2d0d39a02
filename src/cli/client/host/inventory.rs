//! Lists what this host has, from its sockets, its systemd units, and the files of one place. Nothing is chosen here.

use std::path::{Path, PathBuf};

use packmaster_core::datadir::identity;
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::enrolment::findable;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::node::datadir::import_mark::directories_marked_in;
use packmaster_server::security::Role;

use crate::client::units::{self, SystemdUnit};
use crate::client::{greeting, process};

/// The socket of the package's service (see `peers::host_socket`).
pub(super) const SYSTEM_SOCKET: &str = "/run/packmaster/ctl.sock";
const PACKAGED: [&str; 2] = ["/var/lib/packmaster", "/var/lib/packmaster-proxy"];

/// A node, a proxy, or the certificate of an administrator.
#[derive(Clone, Debug, Default)]
pub(crate) struct Entry {
    /// `None` for a process that has no directory, or hides it from this user.
    pub home: Option<EnrolmentDirectory>,
    /// `None` if nothing shows the role. That counts as a node.
    pub role: Option<Role>,
    pub state: State,
    pub distance: Distance,
    /// The same number for all entries that are known to belong to one cluster.
    pub cluster: usize,
    /// Where a running node listens for `ctl`.
    pub socket: Option<String>,
    pub pid: Option<rustix::process::Pid>,
    pub has_service: bool,
}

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
}

impl Entry {
    pub fn is_node(&self) -> bool {
        matches!(self.role, None | Some(Role::Node))
    }

    pub fn is_current(&self) -> bool {
        self.state != State::Ended
    }

    pub fn imported_file(&self) -> Option<PathBuf> {
        Some(self.home.as_ref()?.metadata().ok()?.original?.path)
    }

    pub(super) fn is_in(&self, home: &EnrolmentDirectory) -> bool {
        self.home.as_ref().is_some_and(|own| own.is_same(home))
    }

    /// A node that is configured by hand, or runs in another network namespace, has only the socket in its directory.
    pub(super) fn address(&self) -> Option<String> {
        let inside = || Some(format!("{}/ctl.sock", self.home.as_ref()?.path().display()));
        self.socket.clone().or_else(inside)
    }

    pub(super) fn read(home: EnrolmentDirectory) -> Entry {
        let state = match home.configuration().try_exists() {
            Err(_) => State::Unreadable,
            Ok(true) if home.has_metadata() && home.removal_notice().is_none() => State::Complete,
            _ if home.has_metadata() => State::Ended,
            _ if home.path().join(identity::NAME).exists() => State::ByHand,
            _ => State::Missing,
        };
        Entry { role: home.role(), state, home: Some(home), ..Entry::default() }
    }
}

/// The inventory as seen from the `named` directories, or without any from the working directory.
pub(crate) fn inventory(named: &[PathBuf]) -> Vec<Entry> {
    let mut all = processes_and_services();
    let here = std::env::current_dir().ok().filter(|_| named.is_empty());
    let marked = Vec::from_iter(here.iter().flat_map(|here| directories_marked_in(here)));
    let inside = here.iter().flat_map(std::fs::read_dir).flatten().flatten();
    let around = here.iter().flat_map(|here| here.ancestors().map(Path::to_owned));
    let near = inside.map(|entry| entry.path()).chain(around).chain([named, &marked].concat());
    let near = near.filter(|path| !path.is_file()).map(|path| (path, Distance::Here));
    let is_service_by_hand = Path::new("/etc/packmaster/packmaster.toml").exists();
    let far = if is_service_by_hand { Distance::Host } else { Distance::Unused };
    let above =
        here.iter().flat_map(|here| here.ancestors().skip(1)).flat_map(directories_marked_in);
    let above = above.map(|path| (path, Distance::Host)).filter(|(path, _)| path.exists());
    for (path, distance) in near.chain(above).chain(PACKAGED.map(|path| (path.into(), far))) {
        let Ok(home) = EnrolmentDirectory::new(&path) else { continue };
        let known_count = all.len();
        let state = entry_of(&mut all, home, distance).state;
        // Without a process or unit, only a marker or its name shows that such a directory is ours.
        let is_named = path.extension().is_some_and(|end| end == "packmaster" || end == "proxy");
        let is_ours = is_named || marked.contains(&path);
        if matches!(state, State::Unreadable | State::Missing) && !is_ours {
            all.truncate(known_count);
        }
    }
    for entry in &mut all {
        let place = entry.imported_file().and_then(|file| file.parent()?.canonicalize().ok());
        if here.is_some() && place == here {
            entry.distance = Distance::Here;
        }
        let unit = entry.home.as_ref().and_then(SystemdUnit::find_for_directory);
        entry.has_service = unit.is_some();
        entry.role = entry.role.or_else(|| unit?.runs_proxy().then_some(Role::Proxy));
        let is_open = |path: &String| entry.socket.is_some() || findable::connect(path).is_ok();
        entry.socket = entry.address().filter(is_open);
    }
    all.sort_by_key(|entry| entry.distance);
    number_clusters(&mut all);
    all
}

/// The directories, sockets and processes with which the inventory of every place begins.
pub(crate) fn processes_and_services() -> Vec<Entry> {
    let listener = |role, address: String| {
        let pid = process::pid_listening_at(&address);
        let socket = (role == Role::Node).then_some(address);
        let reported = || Some(super::ask(socket.as_ref()?, greeting::LOCAL_TIMEOUT)?.directory);
        let entry = pid.and_then(process::directory_of).or_else(reported).map(Entry::read);
        Entry { role: Some(role), pid, socket, ..entry.unwrap_or_default() }
    };
    let nodes = findable::list_nodes().into_iter().map(|node| listener(Role::Node, node.address));
    let proxies = findable::list_sockets(packmaster_server::proxy::STATUS_SOCKET_PREFIX);
    let proxies = proxies.into_iter().map(|socket| listener(Role::Proxy, socket));
    let mut all = Vec::from_iter(nodes.chain(proxies));
    if Path::new(SYSTEM_SOCKET).exists() {
        let node = listener(Role::Node, SYSTEM_SOCKET.to_owned());
        all.retain(|other| node.pid.is_none() || other.pid != node.pid);
        all.push(node);
    }
    for unit in units::installed() {
        entry_of(&mut all, unit.node_dir, Distance::Host);
    }
    all
}

/// Finds or adds the entry of a directory, and brings it within `distance`.
fn entry_of(all: &mut Vec<Entry>, home: EnrolmentDirectory, distance: Distance) -> &Entry {
    let index = all.iter().position(|entry| entry.is_in(&home)).unwrap_or(all.len());
    all.extend((index == all.len()).then(|| Entry { distance, ..Entry::read(home) }));
    all[index].distance = distance.min(all[index].distance);
    &all[index]
}

/// Two clusters may have the same name, so the CA or the cluster id decides. A node that is configured by hand shows
/// only the name until it answers.
fn number_clusters(all: &mut [Entry]) {
    let ids = Vec::from_iter(all.iter().map(|entry| (all.len() > 1).then(|| cluster_id(entry))?));
    let name = |entry: &Entry| {
        let home = entry.home.as_ref().filter(|_| entry.state == State::ByHand)?;
        Some(identity::read_cluster_and_node(&PosixDisk::read_only(home.path())).ok()??.0)
    };
    for new in 0..all.len() {
        let is_fellow = |old: &usize| match (&all[*old].home, &all[new].home) {
            (Some(one), Some(other)) if one.shares_authority(other) => true,
            _ if ids[*old].and(ids[new]).is_some() => ids[*old] == ids[new],
            _ => name(&all[new]).is_some_and(|own| Some(own) == name(&all[*old])),
        };
        let merged = Vec::from_iter((0..new).filter(is_fellow).map(|old| all[old].cluster));
        let fellows = all[..new].iter_mut().filter(|entry| merged.contains(&entry.cluster));
        fellows.for_each(|entry| entry.cluster = new);
        all[new].cluster = new;
    }
}

/// The first bytes of the id, as a running node tells them even to users without a role, or as an invitation had them.
fn cluster_id(entry: &Entry) -> Option<u64> {
    let hello = entry.socket.as_deref().and_then(greeting::fetch_local_hello);
    let saved = || u64::from_str_radix(&entry.home.as_ref()?.metadata().ok()?.cluster_id, 16).ok();
    hello.and_then(|hello| Some(u64::from_be_bytes(*hello.origin.first_chunk()?))).or_else(saved)
}
