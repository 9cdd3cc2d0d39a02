//! Heartbeats, requests of administrators, and files for tools that copy them.

pub(in crate::node) mod admin;
pub(in crate::node) mod beats;
pub(in crate::node) mod copies;
mod lacking;
