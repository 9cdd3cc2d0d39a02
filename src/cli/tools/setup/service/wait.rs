//! Follows the start of a service until its node is in sync, or its proxy is ready.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use indicatif::{HumanBytes, ProgressBar};
use packmaster_core::admin::model::Status;
use packmaster_core::admin::render::shell::printable;
use packmaster_core::next_step::NextStep;
use packmaster_server::proxy::local_proxies;
use packmaster_server::runtime::systemd::StatusKind;

use crate::client::host::running_in;
use crate::client::units::{SystemdUnit, UnitState};

const STATE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time limit without progress. A start that makes progress may take any time.
const NO_PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a refused join is tolerated. A node reports it after about 5 s, but the cause may still go away.
const REFUSED_JOIN_TIMEOUT: Duration = Duration::from_secs(6);
/// Time limit for a queued start. systemd shows the unit as stopped until it has begun the start.
const QUEUED_START_TIMEOUT: Duration = Duration::from_secs(10);

/// Describes the progress of the start. `None` when the service is ready.
fn progress_unless_ready(
    unit: &SystemdUnit,
    state: &UnitState,
    status: Option<Status>,
) -> Option<String> {
    if !unit.node_dir.is_node() {
        let proxy = local_proxies().into_iter().find(|proxy| proxy.pid == state.pid);
        let is_ready = proxy.is_some_and(|proxy| proxy.is_ready);
        return (!is_ready).then(|| "the proxy cannot reach a master".to_owned());
    }
    let Some(status) = status else {
        return Some(state.status_text.clone());
    };
    match status.own_node() {
        Some(own) if own.has_its_role() && status.master.is_some() => None,
        Some(own) => {
            let bytes = own.rebases.now.as_ref().map_or(own.offset, |now| now.bytes);
            Some(format!("{}, with {}", own.state_in_words(), HumanBytes(bytes)))
        }
        None => Some(state.status_text.clone()),
    }
}

/// Waits until the service is ready. Without `needs_cluster`, it is enough that the process has started. Returns
/// early with a step if only the operator can make it ready.
pub(super) fn until_ready(unit: &SystemdUnit, needs_cluster: bool) -> Result<Option<NextStep>> {
    let spinner = ProgressBar::new_spinner();
    let began = Instant::now();
    let mut last = String::new();
    let mut since = began;
    let mut first = None;
    let problem = loop {
        let state = unit.state()?;
        let restarts = *first.get_or_insert(state.restart_count);
        let has_begun = !state.status_text.is_empty() || began.elapsed() > QUEUED_START_TIMEOUT;
        if state.restart_count > restarts
            || (!state.is_running && has_begun && began.elapsed() > STATE_POLL_INTERVAL * 5)
        {
            break format!("has stopped: {}", service_stop_reason(unit, &state));
        }
        let status = running_in(&unit.node_dir).map(|node| node.status);
        let admission = status.as_ref().and_then(Status::admission_step);
        let stage = match progress_unless_ready(unit, &state, status) {
            Some(stage) if admission.is_none() && (needs_cluster || !state.has_reported_ready) => {
                stage
            }
            _ => {
                spinner.finish_and_clear();
                return Ok(admission);
            }
        };
        if stage != last {
            spinner.set_message(printable(&stage));
            last = stage;
            since = Instant::now();
        }
        if StatusKind::of(&last) == StatusKind::CannotJoin && since.elapsed() > REFUSED_JOIN_TIMEOUT
        {
            break last;
        }
        if since.elapsed() > NO_PROGRESS_TIMEOUT {
            break format!("makes no progress ({last}): see `packmaster status`");
        }
        spinner.tick();
        std::thread::sleep(STATE_POLL_INTERVAL);
    };
    spinner.finish_and_clear();
    bail!("{} {}", unit.node_dir.title(), printable(&problem))
}

/// Why the service has stopped: what the process has reported to systemd, or else its last lines in the journal.
fn service_stop_reason(unit: &SystemdUnit, state: &UnitState) -> String {
    if StatusKind::of(&state.status_text) == StatusKind::CannotStart {
        return state.status_text.clone();
    }
    let option = if unit.user.is_some() { "--user-unit" } else { "--unit" };
    let mut journal = std::process::Command::new("journalctl");
    let printed = journal.args([option, &unit.name, "--output=cat", "--lines=5"]).output();
    let stdout = printed.map_or_default(|printed| printed.stdout);
    Vec::from_iter(String::from_utf8_lossy(&stdout).lines()).join("; ")
}
