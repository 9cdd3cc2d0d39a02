//! Keeps a new node or proxy off the port of a stopped one, whose applications would then commit to the wrong database.

use std::io::ErrorKind;
use std::net::TcpListener;
use std::path::Path;

use anyhow::{Result, bail, ensure};
use packmaster_server::config::{Config, DurusAddress, RawProxy, host_and_port};
use packmaster_server::enrolment::copy;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::kind::{DirectoryKind, Standing};
use packmaster_server::enrolment::markers::database_markers_in;
use packmaster_server::system::{parent, quoted_path};

use crate::client::{host, units};

pub(super) fn is_in_use(address: &str) -> bool {
    TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

/// The ports on which the node or proxy of this directory serves clients.
pub(super) fn client_ports(home: &EnrolmentDirectory) -> Vec<u16> {
    client_addresses(home).iter().filter_map(|address| Some(host_and_port(address)?.1)).collect()
}

pub(super) fn client_addresses(home: &EnrolmentDirectory) -> Vec<String> {
    let of_node = || Some(home.read_node().ok()?.check().ok()?.listen.durus);
    let of_proxy =
        || Some(RawProxy::load(Some(&home.configuration()), &[]).ok()?.check().ok()?.durus);
    let by_hand = || {
        Some(
            copy::stored_state(home)?
                .members()
                .map(|it| DurusAddress::Tcp(it.durus.clone()))
                .collect(),
        )
    };
    let addresses = of_node().or_else(of_proxy).or_else(by_hand).unwrap_or_default();
    addresses.iter().map(ToString::to_string).collect()
}

/// The ports of the installed units, and of the directories that are beside `home` or have their markers there.
pub(super) fn taken_beside(home: &EnrolmentDirectory) -> Result<Vec<u16>> {
    let place = parent(&home.real_path()).to_owned();
    let beside =
        std::fs::read_dir(&place).into_iter().flatten().flatten().map(|entry| entry.path());
    let marked = database_markers_in(&place).map(|marker| marker.data);
    let others = beside
        .filter(|path| path.is_dir())
        .chain(marked)
        .flat_map(|path| EnrolmentDirectory::new(&path));
    let services = Vec::from_iter(units::installed().into_iter().map(|unit| unit.node_dir));
    let mut taken = Vec::new();
    for other in others.chain(services.clone()).filter(|other| !other.is_same(home)) {
        let is_service = services.iter().any(|service| service.is_same(&other));
        let is_ours = is_service || other.path().extension().is_some_and(|end| end == "packmaster");
        match DirectoryKind::of(&other) {
            DirectoryKind::Enrolled(Standing::Displaced)
            | DirectoryKind::Ended(_)
            | DirectoryKind::CertificateOnly => {}
            DirectoryKind::Enrolled(_) | DirectoryKind::ByHand => {
                taken.extend(client_ports(&other))
            }
            DirectoryKind::Vacant if !is_service => {}
            DirectoryKind::CannotTell(_) | DirectoryKind::Unmounted(_) if !is_ours => {}
            DirectoryKind::Vacant | DirectoryKind::CannotTell(_) | DirectoryKind::Unmounted(_) => {
                bail!(
                    "{} is missing or cannot be read, so its port is unknown. Add --port, with a port that no other \
                 database of this host has",
                    quoted_path(other.path())
                )
            }
        }
    }
    Ok(taken)
}

/// Refuses a database with the name and the port of a service, or an empty one with those of a database in a directory
/// above it, as `serve` in a wrong directory would create it.
pub(super) fn refuse_duplicate(new: &Config, home: &EnrolmentDirectory, file: &Path) -> Result<()> {
    let ports = |config: &Config| {
        let addresses = config.listen.durus.iter().map(ToString::to_string);
        Vec::from_iter(
            addresses.map(|it| host_and_port(&it).map_or(it.clone(), |(_, port)| port.to_string())),
        )
    };
    let above = home
        .path()
        .ancestors()
        .skip(1)
        .filter(|_| new.import.is_none() && file.is_relative())
        .flat_map(database_markers_in);
    let marked = above.flat_map(|marker| EnrolmentDirectory::new(&marker.data));
    for other in units::installed()
        .into_iter()
        .map(|unit| unit.node_dir)
        .chain(marked)
        .filter(|it| !it.is_same(home))
    {
        let Some(config) = other.read_node().ok().and_then(|raw| raw.check().ok()) else {
            continue;
        };
        ensure!(
            config.cluster != new.cluster
                || !ports(&config).iter().any(|port| ports(new).contains(port)),
            "no new database is created in {}, because this host has a database {} on that port, in {}. To start it: \
             {}\nFor a second database, choose another port with --port.",
            home.path().display(),
            new.cluster,
            other.path().display(),
            host::start_command(&other)
        );
    }
    Ok(())
}
