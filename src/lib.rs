//! packmaster: a highly available storage server for Durus, the Python object database.
//!
//! See `ARCHITECTURE.md` in this directory for the modules and how they work together. Those that only compute are a crate
//! of their own, `pure.rs`.

pub use packmaster_pure::{
    admin, control, delays, durus, milestones, mutants, pack, proto, raft, recorder, replica,
    replication, shelf, storage, types, work,
};

pub mod config;
pub mod ctl;
pub mod disk;
pub mod node;
pub mod proxy;
pub mod security;
pub mod telemetry;
pub mod tools;
