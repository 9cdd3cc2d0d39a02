//! The node as a process. The core makes all decisions, and this module carries them out.
//!
//! `command` reads the configuration and starts the node, and `init` forms a cluster with it. `disk_space` waits if the
//! disk is full. `server` connects the parts: the data directory (`datadir`), `clients`, `peers` and `admin`.
//! `recording` saves flight recordings, and `listen_check` tries addresses before they are saved.
//!
//! Nothing here looks into a message, except for its sender and the connection that it needs. Nothing here decides what
//! is durable, who is master, or what a client is told. No lock is held across a wait. Queues into the core are limited
//! by each connection's budget, and queues out of it by the limits of each connection.

pub mod admin;
pub mod clients;
mod command;
pub mod datadir;
mod disk_space;
mod exposure;
pub mod init;
pub mod listen_check;
pub mod peers;
pub(crate) mod recording;
pub(crate) mod server;
mod starting;

pub use command::{Args, run};

#[cfg(test)]
mod tests;
