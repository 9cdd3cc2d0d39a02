//! Heartbeats, requests of administrators, and files for tools that copy them.

pub(in crate::node) mod admin;
pub(in crate::node) mod copies;
pub(in crate::node) mod heartbeats;
mod lacking;
