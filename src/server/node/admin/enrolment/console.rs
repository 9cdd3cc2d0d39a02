//! What a node of `serve` or `join` prints for a person: that it is ready, or why it is not ready yet.

use std::time::{Duration, Instant};

use packmaster_core::admin::model::Status;
use packmaster_core::admin::render::shell::printable;
use packmaster_core::admin::status::readiness::{ReadinessFailure, is_ready};

use crate::outln;

const EXPLAIN_SLOW_START_AFTER: Duration = Duration::from_secs(5);

/// Prints that the node is ready, or why it is not ready yet.
pub(super) struct ReadinessPrinter {
    /// From the configuration, since the status has a changed address only after Raft has agreed on it.
    client_address: String,
    start_time: Instant,
    has_printed_not_ready: bool,
}

impl ReadinessPrinter {
    pub fn new(client_address: String) -> ReadinessPrinter {
        ReadinessPrinter {
            client_address,
            start_time: Instant::now(),
            has_printed_not_ready: false,
        }
    }

    /// Prints what has changed. `status` is None until the node knows a master's epoch. Returns true once it is ready.
    pub fn print_readiness(&mut self, status: Option<&Status>) -> bool {
        if let Some(line) = status.and_then(|status| ready_message(status, &self.client_address)) {
            outln!("`packmaster status` shows the cluster, and `packmaster ctl log` the log.");
            outln!("{}", printable(&line));
            return true;
        }
        if !self.has_printed_not_ready && self.start_time.elapsed() >= EXPLAIN_SLOW_START_AFTER {
            self.has_printed_not_ready = true;
            let why = printable(&why_not_ready(status));
            outln!("Not ready yet: {why}. `packmaster status` has the details.");
        }
        false
    }
}

fn ready_message(status: &Status, client_address: &str) -> Option<String> {
    let own = status.own_node()?;
    let cluster = &status.cluster;
    match is_ready(status) {
        Ok(_) => Some(format!("Ready: {} serves {cluster} on {client_address}.", own.name)),
        Err(ReadinessFailure::Witness) if own.has_its_role() && status.master.is_some() => {
            Some(format!("Ready: {} is a witness of {cluster}.", own.name))
        }
        Err(_) => None,
    }
}

fn why_not_ready(status: Option<&Status>) -> String {
    let silent = status.iter().flat_map(|status| &status.nodes).filter(|node| !node.answering);
    let silent = Vec::from_iter(silent.map(|node| node.name.as_str()));
    if !silent.is_empty() {
        return format!("there is no answer from {}", silent.join(", "));
    }
    let failure = status.and_then(|status| is_ready(status).err());
    failure.unwrap_or(ReadinessFailure::NoMaster).to_string()
}
