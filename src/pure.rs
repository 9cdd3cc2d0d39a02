//! The modules of packmaster that only compute: inputs and the time go in, results come out.
//!
//! This is a crate of its own (`pure/Cargo.toml`), so that the build refuses tokio, mio and rustix here. The tests of
//! `purity.rs` look for clocks, files and threads of the standard library. `ARCHITECTURE.md` describes each module.

#![warn(missing_docs)]

pub mod admin;
pub mod control;
pub mod delays;
pub mod durus;
mod failover;
pub mod milestones;
pub mod mutants;
pub mod node {
    //! The process around the core is in the other crate.
    pub use crate::node_core as core;
}
// Declared here and not inside of `node`, where rustfmt does not find the file.
#[path = "node/core/mod.rs"]
pub mod node_core;
pub mod pack;
mod plausible;
mod policy;
pub mod proto;
pub mod proxy {
    //! The process around the core is in the other crate.
    pub use crate::proxy_core as core;
}
#[path = "proxy/core/mod.rs"]
pub mod proxy_core;
#[cfg(test)]
mod purity;
pub mod raft;
pub mod recorder;
pub mod replica;
pub mod replication;
pub mod shelf;
pub mod storage;
mod tape;
pub mod types;
pub mod work;
