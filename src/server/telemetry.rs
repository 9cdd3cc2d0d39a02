//! What a node reports about itself to people and programs; `deploy/guides/monitor.md` describes it for operators.
//!
//! `observer` runs on the core's thread. It turns the core's milestones into measures for [`metrics`], lines for the
//! [`log`] and spans for `otlp`. `monitor` has what readers need beside the status, for the pages of [`http`] and
//! for `ctl`.
//!
//! Nothing here decides anything for the cluster.

pub mod access;
pub mod authors;
pub mod http;
pub mod log;
pub mod metrics;
pub(crate) mod monitor;
pub(crate) mod observer;
pub(crate) mod otlp;
mod page;
pub(crate) mod retry_after;
mod slow_commits;
#[cfg(test)]
pub(crate) mod testing;
mod timeline;

pub use log::start;
pub(crate) use log::{Logging, TelemetryError};
use packmaster_core::admin::model::Status;

use crate::system::{lock, wall_us};

/// Reads the JSON of a status. Other crates call this, so that its large deserializer is compiled only once.
#[inline(never)]
pub fn parse_status(json: &[u8]) -> serde_json::Result<Status> {
    serde_json::from_slice(json)
}
