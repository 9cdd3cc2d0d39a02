//! The node as a process: everything around the core.
//!
//! The core (`core`) decides everything but performs nothing; this module does. `command` reads the configuration and
//! starts the node. `prepare` and `identity` take care of the data directory, and `disk_space` waits if the disk is
//! full. `server` connects the parts, and `run_loop` drives the core on one thread. `threads` does what blocks (data
//! disk, Raft log, jobs), and `readers` reads objects for clients that are not in memory.
//!
//! The core's thread reads the sockets (`reactor`), and tokio serves them on two more threads. `bind` opens them, or
//! `activation` takes them from systemd. `links` connects to the other nodes, `listener` accepts their connections and
//! those of administrators, `durus_listener` lets Durus clients in and `clients` serves them, and `http_port` accepts readers of
//! pages. `tls_port` is TLS for clients and readers. `strangers` limits connections of unknown origin,
//! `route` finds the address of a peer, and `tokens` checks that a connection comes from the member that it names.
//! `proxy_link` carries the messages of proxies. `agreed` compares configurations, and `limits` counts exceeded limits.
//! `systemd` reports to the supervisor.
//!
//! Nothing here looks into a message, except for its sender and the connection that it needs. Nothing here decides what
//! is durable, who is master, or what a client is told. No lock is held across a wait. Queues into the core are limited
//! by each connection's budget, and queues out of it by the limits of each connection.

pub mod activation;
pub mod admin_gateway;
pub(crate) mod admission;
mod agreed;
pub mod bind;
pub mod book;
pub(crate) mod certificate;
pub mod client_names;
pub mod clients;
mod command;
mod disk_space;
pub(crate) mod durus_listener;
mod first_process;
pub mod frame;
mod handshakes;
pub mod hello;
mod hooks;
mod host_socket;
pub(crate) mod http_port;
pub mod identity;
mod import_mark;
pub mod init;
mod join;
mod last_signals;
pub mod limits;
mod line;
pub mod links;
pub mod listener;
pub mod prepare;
pub mod proxy_link;
pub mod reactor;
mod readers;
pub(crate) mod recording;
pub mod rescue;
pub(crate) mod route;
pub mod run_loop;
pub(crate) mod salvage;
pub mod server;
pub mod sockets;
mod strangers;
pub mod systemd;
pub mod threads;
mod tls_port;
mod tokens;
mod unix_socket;
pub mod versions;
mod whereabouts;

pub use command::{Args, run};

pub use packmaster_pure::node::core;
pub(crate) use whereabouts::{IN_PLAYGROUND, PLAYGROUND_RESTARTS};

#[cfg(test)]
mod tests;
