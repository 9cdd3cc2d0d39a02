//! Finds the nodes and directories on this host that `serve` or `join` has created.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use packmaster_core::admin::model::Status;
use packmaster_core::admin::shell::quoted;
use packmaster_server::enrolment::findable;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::security::Role;

use super::{Client, process, units};

const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
const PACKAGED_DIRECTORIES: [&str; 2] = ["/var/lib/packmaster", "/var/lib/packmaster-proxy"];

/// A node that runs, and answers this user.
pub(crate) struct RunningNode {
    pub client: Client,
    pub status: Status,
    pub directory: EnrolmentDirectory,
}

/// Connects to a Unix socket: a path, or an abstract name after an `@`.
pub(super) fn connect(address: &str) -> std::io::Result<UnixStream> {
    match address.strip_prefix('@') {
        Some(name) => UnixStream::connect_addr(&SocketAddr::from_abstract_name(name)?),
        None => UnixStream::connect(address),
    }
}

pub(crate) fn running() -> Vec<RunningNode> {
    let ask = |address: String| {
        let client = Client::new(vec![address], STATUS_TIMEOUT);
        let status = client.status().ok()?;
        let directory =
            EnrolmentDirectory::new(Path::new(status.own_node()?.data_dir.as_ref()?)).ok()?;
        Some(RunningNode { client, status, directory })
    };
    findable::list_nodes().into_iter().filter_map(|node| ask(node.address)).collect()
}

pub(crate) fn running_in(home: &EnrolmentDirectory) -> Option<RunningNode> {
    running().into_iter().find(|node| node.directory.is_same(home))
}

/// Whatever is in the working directory, and that directory itself, as candidates for a node's directory.
pub(crate) fn working_directory_and_entries() -> impl Iterator<Item = EnrolmentDirectory> {
    let entries = std::fs::read_dir(".").into_iter().flatten().flatten().map(|entry| entry.path());
    entries.chain([".".into()]).filter_map(|path| EnrolmentDirectory::new(&path).ok())
}

/// Refuses a node that was found elsewhere on this host, if a proxy of another cluster runs in the working directory.
pub(crate) fn refuse_if_foreign_proxy_runs_here(node: &EnrolmentDirectory) -> Result<()> {
    let homes = Vec::from_iter(working_directory_and_entries());
    let is_running_proxy = |home: &&EnrolmentDirectory| {
        home.role() == Some(Role::Proxy) && process::find_pid_using(home).is_some()
    };
    let Some(proxy) = homes.iter().find(is_running_proxy) else { return Ok(()) };
    // A directory that this user cannot read has no role.
    ensure!(
        node.role().is_none() || homes.iter().any(|home| home.shares_authority(node)),
        "the proxy in {} belongs to another cluster than the node on this host. For that node, run this command in \
         {}. For the proxy: packmaster proxy status",
        quoted(&proxy.path().to_string_lossy()),
        quoted(&node.path().to_string_lossy())
    );
    Ok(())
}

/// The node and proxy directories that `fits` accepts. They are looked for in the working directory, or else among the
/// running processes and systemd units, or else where the packages have them.
pub(crate) fn node_dirs(fits: impl Fn(&EnrolmentDirectory) -> bool) -> Vec<EnrolmentDirectory> {
    let mut found = Vec::from_iter(working_directory_and_entries().filter(&fits));
    if found.is_empty() {
        let units = units::installed().into_iter().map(|unit| unit.node_dir);
        for home in running().into_iter().map(|node| node.directory).chain(units).filter(&fits) {
            if !found.iter().any(|known| known.is_same(&home)) {
                found.push(home);
            }
        }
    }
    if found.is_empty() {
        let packaged = PACKAGED_DIRECTORIES.map(|path| EnrolmentDirectory::new(Path::new(path)));
        let homes = packaged.into_iter().flatten();
        found.extend(homes.filter(|home| home.has_metadata() && fits(home)));
    }
    found
}

/// The directory that was `given`, or else the only one of `node_dirs`. Errors suggest `option` to name one.
pub(crate) fn choose_node_dir(
    given: Option<&Path>,
    fits: impl Fn(&EnrolmentDirectory) -> bool,
    option: &str,
) -> Result<EnrolmentDirectory> {
    let is_home = |home: &EnrolmentDirectory| {
        home.has_metadata() && home.configuration().exists() && fits(home)
    };
    if let Some(directory) = given {
        let home = EnrolmentDirectory::new(directory)?;
        if !is_home(&home) {
            home.check_access()?;
            bail!(
                "{} is not a suitable directory from `packmaster serve` or `join`, or this user cannot read it",
                directory.display()
            );
        }
        return Ok(home);
    }
    require_single_directory(&node_dirs(is_home), option)
}

/// Fails if this host has a service whose directory this user may not read, and which `node_dirs` therefore omits.
pub(crate) fn check_service_dirs_readable() -> Result<()> {
    Ok(units::installed().iter().try_for_each(|unit| unit.node_dir.check_access())?)
}

pub(crate) fn require_single_directory(
    found: &[EnrolmentDirectory],
    option: &str,
) -> Result<EnrolmentDirectory> {
    match found {
        [home] => Ok(home.clone()),
        [] => {
            check_service_dirs_readable()?;
            bail!(
                "found no directory from `packmaster serve` or `join` here: name one, as in {option}site.packmaster"
            )
        }
        several => {
            let paths = several.iter().map(|home| quoted(&home.path().to_string_lossy()));
            let choices = String::from_iter(paths.map(|path| format!("\n  {option}{path}")));
            bail!("several directories match; name one of these:{choices}")
        }
    }
}
