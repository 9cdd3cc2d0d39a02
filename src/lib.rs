//! packmaster: a highly available storage server for Durus, the Python object database.
//!
//! New programs should use the command line and its JSON output, or the Python module. This library only keeps the
//! paths working that earlier releases have exported, so it hides them from its documentation.
//!
//! The code is in the crates `packmaster-proto`, `packmaster-core`, `packmaster-server` and `packmaster-cli`; see
//! `ARCHITECTURE.md` in this directory. Those four crates promise no stable interface.

#[doc(hidden)]
mod exports;

#[doc(hidden)]
pub use packmaster_proto as proto;

#[doc(hidden)]
pub use self::exports::*;
