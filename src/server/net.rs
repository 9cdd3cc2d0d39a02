//! Sockets, for nodes and proxies. `bind` opens them, or `activation` takes them from systemd. `admission` knows who
//! may connect, and `strangers` limits connections of unknown origin. `handshakes` and `tls_port` do TLS, and
//! `certificate` watches its files. `route` finds the address of a peer, `connection` is a connection to it, and
//! `frame` divides its bytes into messages.

pub(crate) mod activation;
pub(crate) mod admission;
pub mod bind;
pub mod certificate;
pub(crate) mod commit_frames;
pub(crate) mod connection;
pub mod frame;
pub(crate) mod handshakes;
pub(crate) mod loopback_user;
pub(crate) mod route;
pub(crate) mod sockets;
pub(crate) mod strangers;
pub(crate) mod tls_port;
pub(crate) mod unix_socket;

use std::io;
use std::time::Duration;

use crate::security::SecurityError;

pub(crate) const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a failed `accept`, which is most likely caused by a lack of file descriptors.
pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Why a node or a proxy cannot begin to serve.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ServeError {
    #[error(transparent)]
    Bind(#[from] bind::BindError),
    #[error("tls: {0}")]
    Security(#[from] SecurityError),
    #[error("cannot start {what}: {source}")]
    Start { what: &'static str, source: io::Error },
}

pub(crate) fn no_thread(source: io::Error) -> ServeError {
    ServeError::Start { what: "a thread", source }
}
