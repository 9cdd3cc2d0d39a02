//! `packmaster serve --stop`.

use anyhow::{Result, bail, ensure};
use packmaster_server::config::host_and_port;
use packmaster_server::config::single::{self, SingleNodeArgs};
use packmaster_server::enrolment::copy;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::original;
use packmaster_server::outln;

use crate::client::host::{self, Choice, Distance, Entry, Purpose};
use crate::client::process;

pub(super) fn stop_running_node(single: &SingleNodeArgs) -> Result<()> {
    let usual = single.file.as_ref().map(|file| super::serve::usual_directory(file));
    let home = match single.data.as_ref().or(usual.as_ref().filter(|usual| usual.exists())) {
        Some(directory) => EnrolmentDirectory::new(directory)?,
        None => directory_to_stop(single)?,
    };
    host::refuse_copied_link(home.path())?;
    if !process::stop_process_using(&home)? {
        home.check_access()?;
        let is_locked = home.path().join("lock").exists() && copy::lock(&home).is_err();
        ensure!(
            !is_locked,
            "{} is in use, but its process is out of sight: stop it in its container, or with sudo",
            home.path().display()
        );
        bail!("{} does not run, or belongs to another user", home.title());
    }
    outln!("{} has stopped. Its directory is {}", home.title(), home.path().display());
    Ok(())
}

/// A file or an address names a node anywhere on the host. The default port only decides among those that are here.
fn directory_to_stop(single: &SingleNodeArgs) -> Result<EnrolmentDirectory> {
    let listens = |entry: &Entry| {
        let Some(node) = host::running(entry) else { return false };
        let address = node.status.own_node().map_or("", |own| &own.addresses.durus);
        match single.address.first() {
            Some(given) => single::socket_address(given).is_ok_and(|given| given == address),
            None => host_and_port(address).is_some_and(|(_, port)| port == single.port()),
        }
    };
    let mut all = host::inventory(&[]);
    if single.port.is_none() && single.file.is_none() && single.address.is_empty() {
        match host::choose(&all, Purpose::Node) {
            Choice::Found(nodes) if nodes[0].distance != Distance::Here => all = nodes,
            Choice::Several(nodes)
                if nodes[0].distance == Distance::Here && nodes.iter().any(listens) =>
            {
                all = nodes
            }
            _ => return host::choose_directory(&all, Purpose::Node),
        }
    }
    let file = single.file.as_deref().map(original::resolve);
    // If nothing fits, the error advises sudo for a directory that this user cannot read.
    all.iter().flat_map(|entry| &entry.home).for_each(|home| _ = home.check_access());
    all.retain(|entry| if file.is_some() { entry.imported_file() == file } else { listens(entry) });
    host::choose_directory(&all, Purpose::Node)
}
