//! packmaster: a highly available storage server for Durus, the Python object database.
//!
//! New programs should use the command line and its JSON output, or the Python module. This library only keeps the
//! paths working that earlier releases have exported, so it hides them from its documentation.
//!
//! The code is in the crates `packmaster-proto`, `packmaster-core`, `packmaster-server` and `packmaster-cli`; see
//! `ARCHITECTURE.md` in this directory. Those four crates promise no stable interface.

#[doc(hidden)]
pub use packmaster_cli::{ctl, tools};
#[doc(hidden)]
pub use packmaster_core::{
    admin, control, delays, durus, milestones, mutants, pack, raft, recorder, replica, replication,
    shelf, storage, types, work,
};
#[doc(hidden)]
pub use packmaster_proto as proto;
#[doc(hidden)]
pub use packmaster_server::{config, disk, enrolment, security, telemetry};

#[cfg(test)]
mod layout;

/// One node: its state machine (`core`), and the process around it.
#[doc(hidden)]
pub mod node {
    pub use packmaster_core::datadir::rescue;
    pub use packmaster_core::{node as core, versions};
    pub use packmaster_server::net::{activation, bind, frame, sockets};
    pub use packmaster_server::node::admin::admin_gateway;
    pub use packmaster_server::node::clients::{
        client_names, connections as clients, limits, proxy_link,
    };
    pub use packmaster_server::node::datadir::{identity, prepare};
    pub use packmaster_server::node::peers::{address_book as book, hello, links, listener};
    pub use packmaster_server::node::{Args, init, run, server};
    pub use packmaster_server::runtime::{reactor, run_loop, systemd, threads};
}

/// A proxy: its state machine (`core`), and the process around it.
#[doc(hidden)]
pub mod proxy {
    pub use packmaster_core::proxy as core;
    pub use packmaster_server::proxy::*;
}
