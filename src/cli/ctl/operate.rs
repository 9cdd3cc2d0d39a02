//! Commands for planned work on a running cluster.

pub(super) mod archive_directory;
pub(super) mod config;
pub(super) mod drain;
mod interruption;
pub(super) mod pack;
pub(super) mod pause;
pub(super) mod promote;
pub(super) mod schedule;
pub(super) mod upgrade;
pub(super) mod verify;
