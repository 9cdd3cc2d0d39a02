//! The commands of packmaster that run no node and no proxy: `ctl` manages a cluster, and `tools` has all others.
//! Both reach nodes through `client`.
//!
//! This crate is a part of the program `packmaster`, and promises no stable interface.

#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod client;
pub mod ctl;
pub mod tools;

/// How long a unit test waits for something that must happen. Only a failing test waits that long.
#[cfg(test)]
const TEST_WAIT_LIMIT: std::time::Duration = std::time::Duration::from_secs(120);
