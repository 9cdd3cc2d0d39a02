//! The commands of packmaster that run no node and no proxy: `ctl` manages a cluster, and `tools` has all others.
//! Both reach nodes through `client`.
//!
//! This crate is a part of the program `packmaster`, and promises no stable interface.

#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod client;
pub mod ctl;
pub mod tools;
