//! A database that is served only on a Unix socket is private, and so are the nodes and proxies that join it.

use std::os::unix::net::SocketAddr;

use packmaster_core::admin::status::authority::PRIVATE_SOCKET;

use super::home::EnrolmentDirectory;
use super::{Result, refuse};
use crate::config::{AllowedNetworksByPort, DurusAddress, Listener, RawUnix};

/// The table `[listen.unix]` for sockets that admit only their owner.
pub fn private_permissions() -> RawUnix {
    RawUnix { umask: Some("077".to_owned()), ..RawUnix::default() }
}

/// The address for the clients of a private database, unless the user names one.
pub fn private_socket(home: &EnrolmentDirectory) -> Result<String> {
    let path = home.real_path().join(PRIVATE_SOCKET);
    match SocketAddr::from_pathname(&path) {
        Ok(_) => Ok(path.to_string_lossy().into_owned()),
        Err(_) => refuse(format!(
            "this database is served only on Unix sockets, and {} is too long for one. Choose a directory with a \
             shorter path, or give `join` another address with --listen",
            path.display()
        )),
    }
}

/// Whether these addresses get the `private_permissions`, unless the configuration has others.
pub fn needs_private_permissions(home: &EnrolmentDirectory, addresses: &[String]) -> bool {
    let is_private = home.metadata().is_ok_and(|note| note.has_joined_private);
    let own = home.real_path().join(PRIVATE_SOCKET);
    addresses.iter().any(|address| own == *address || is_private && address.starts_with('/'))
}

/// What to tell the user who has got the `private_socket`.
pub fn private_socket_notice(socket: &str) -> String {
    format!(
        "The database is private, so only this process's user and root can connect, at {socket}. To admit others, see \
         \"A private database\" in guides/security.md."
    )
}

fn is_tcp(address: &DurusAddress) -> bool {
    matches!(address, DurusAddress::Tcp(_))
}

/// Whether no client can write over TCP without a certificate.
pub fn has_no_open_port(plain: &[DurusAddress], listeners: &[Listener]) -> bool {
    let is_open = |listener: &Listener| {
        is_tcp(&listener.address) && listener.is_anonymous() && !listener.access.read_only
    };
    !plain.iter().any(is_tcp) && !listeners.iter().any(is_open)
}

/// Whether the node of `home` has begun the database or has joined a private one. The socket of any other node says
/// nothing about the database.
pub(crate) fn passes_privacy_on(home: &EnrolmentDirectory) -> bool {
    home.metadata().is_ok_and(|note| note.invitation.is_empty() || note.has_joined_private)
}

/// Whether the node or proxy of `home` has a port for clients only because that is the default of `join`.
pub(crate) fn has_default_port(
    home: &EnrolmentDirectory,
    plain: &[DurusAddress],
    allow: &AllowedNetworksByPort,
) -> bool {
    let is_unasked = home
        .metadata()
        .is_ok_and(|note| !note.invitation.is_empty() && !note.has_asked_for_address);
    is_unasked && plain.iter().any(is_tcp) && allow.durus.is_everybody()
}

/// Records that the user has named the address for clients.
pub fn record_asked_address(home: &EnrolmentDirectory) -> Result<()> {
    home.change_note(|note| note.has_asked_for_address = true)
}
