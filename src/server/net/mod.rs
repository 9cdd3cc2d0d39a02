//! Sockets, for nodes and proxies. `bind` opens them, or `activation` takes them from systemd. `admission` knows who
//! may connect, and `strangers` limits connections of unknown origin. `handshakes` and `tls_port` do TLS, and
//! `certificate` watches its files. `route` finds the address of a peer, `line` is a connection to it, and `frame`
//! divides its bytes into messages.

pub mod activation;
pub mod admission;
pub mod bind;
pub mod certificate;
pub mod frame;
pub(crate) mod handshakes;
pub(crate) mod line;
pub mod route;
pub mod sockets;
pub(crate) mod strangers;
pub(crate) mod tls_port;
pub(crate) mod unix_socket;
pub mod versions;
