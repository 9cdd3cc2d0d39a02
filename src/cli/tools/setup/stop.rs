//! `packmaster serve --stop`.

use anyhow::{Result, ensure};
use packmaster_server::config::host_and_port;
use packmaster_server::config::single::{self, SingleNodeArgs};
use packmaster_server::enrolment::address::format_host_port;
use packmaster_server::enrolment::copy;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::original;
use packmaster_server::outln;

use super::ports;
use crate::client::host::{self, Choice, Distance, Entry, Purpose};
use crate::client::process;

/// Returns whether the node was running.
pub(super) fn stop_running_node(single: &SingleNodeArgs) -> Result<bool> {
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
        ensure!(
            home.has_metadata(),
            "{} is not the directory of a node of `packmaster serve` or `join`",
            home.path().display()
        );
        outln!("{} does not run. Its directory is {}", home.title(), home.path().display());
        return Ok(false);
    }
    outln!("{} has stopped. Its directory is {}", home.title(), home.path().display());
    Ok(true)
}

/// A file or an address names a node anywhere on the host. The default port only decides among those that are here.
fn directory_to_stop(single: &SingleNodeArgs) -> Result<EnrolmentDirectory> {
    let is_meant = |address: &str| match single.address.first() {
        Some(given) => single::socket_address(given).is_ok_and(|given| given == address),
        None => host_and_port(address).is_some_and(|(_, port)| port == single.port()),
    };
    let listens = |entry: &Entry| {
        let Some(node) = host::running(entry) else { return false };
        node.status.own_node().is_some_and(|own| is_meant(&own.addresses.durus))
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
    if file.is_some() {
        all.retain(|entry| entry.imported_file() == file);
    } else if all.iter().any(listens) || is_port_in_use(single) {
        all.retain(listens);
    } else {
        let would_listen = |home| ports::client_addresses(home).iter().any(|own| is_meant(own));
        all = all
            .iter()
            .filter(|it| it.pid.is_none() && it.home.iter().any(would_listen))
            .cloned()
            .collect();
    }
    host::choose_directory(&all, Purpose::Node)
}

/// Whether something serves there. That a node has stopped is then no answer.
fn is_port_in_use(single: &SingleNodeArgs) -> bool {
    single.address.is_empty() && ports::is_in_use(&format_host_port("0.0.0.0", single.port()))
}
