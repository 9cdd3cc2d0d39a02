//! The shell of packmaster: the threads, sockets, files and signals around the core, for nodes and proxies.
//!
//! `ARCHITECTURE.md` in the directory above describes the modules.
//!
//! This crate is a part of the program `packmaster`, and promises no stable interface.

#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod archive;
mod bound_fs;
pub mod config;
pub mod disk;
pub mod enrolment;
pub mod false_times;
pub mod net;
pub mod node;
pub mod own_command;
pub mod past_objects;
pub mod pickle;
pub mod procfs;
pub mod proxy;
pub mod report;
pub mod root;
pub mod runtime;
pub mod salvage;
pub mod security;
pub mod sudo;
pub mod system;
pub mod telemetry;
pub mod terminal;
pub mod text;

/// How long a unit test waits for something that must happen. Only a failing test waits that long.
#[cfg(test)]
const TEST_WAIT_LIMIT: std::time::Duration = std::time::Duration::from_secs(120);
