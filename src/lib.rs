//! packmaster: a highly available storage server for Durus, the Python object database.
//!
//! The code is in the crates of `proto/`, `src/core/`, `src/server/` and `src/cli/`; see `ARCHITECTURE.md` in this
//! directory. This library exports it under paths that do not change from one release to the next.

pub use packmaster_cli::{ctl, tools};
pub use packmaster_core::{
    admin, control, delays, durus, milestones, mutants, pack, raft, recorder, replica, replication,
    shelf, storage, types, work,
};
pub use packmaster_proto as proto;
pub use packmaster_server::{config, disk, enrolment, security, telemetry};

#[cfg(test)]
mod layout;

/// One node: its state machine (`core`), and the process around it.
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
pub mod proxy {
    pub use packmaster_core::proxy as core;
    pub use packmaster_server::proxy::*;
}
