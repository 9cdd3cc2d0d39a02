//! The part of packmaster that only computes: inputs and the time go in, results come out.
//!
//! This crate cannot use tokio, mio or rustix. Its `.clippy.toml` forbids clocks, random numbers, files, sockets and
//! threads. `ARCHITECTURE.md` in the directory above describes the modules.
//!
//! This crate is a part of the program `packmaster`, and promises no stable interface.

#![warn(missing_docs)]

// First, because the other modules use their macros.
#[macro_use]
mod invariants;
#[macro_use]
pub mod mutants;

pub mod admin;
pub mod clock;
pub mod control;
pub mod datadir;
pub mod delays;
pub mod durus;
mod failover;
pub mod milestones;
pub mod next_step;
pub mod node;
pub mod pack;
pub mod parse;
mod plausible;
mod policy;
pub mod proxy;
pub mod raft;
pub mod recorder;
mod replay_log;
pub mod replica;
pub mod replication;
pub mod shelf;
pub mod storage;
pub mod types;
pub mod versions;
pub mod work;

pub use plausible::{AMOUNT_MAX, clamp_heartbeat};
pub use policy::{disk_space, gain};
