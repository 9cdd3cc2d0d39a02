//! How the process exits. A node that was asked to stop first hands its roles over to other nodes.

use serde::{Deserialize, Serialize};

use crate::admin::rfc3339;
use crate::delays::{STOP_PATIENCE_MS, STOP_PATIENCE_MS_MAX};
use crate::failover::speed::Steps;
use crate::node::state::io::ExitCause;
use crate::node::state::{Context, peers, speed};
use crate::policy::quorums::reports_needed;
use crate::storage::DiskError;
use crate::storage::file_check::Displaced;
use crate::types::Now;

/// Why this process is about to exit.
#[derive(Default, Serialize, Deserialize)]
pub struct Shutdown {
    stop_requested_at: Option<Now>,
    /// Why and when the disk has stopped this process, for the other nodes.
    disk_failure_text: Option<String>,
}

impl Shutdown {
    pub fn is_stop_requested(&self) -> bool {
        self.stop_requested_at.is_some()
    }

    pub fn disk_failure_text(&self) -> Option<&str> {
        self.disk_failure_text.as_deref()
    }
}

/// This process was asked to stop. `hand_over_and_exit_if_stopping` exits when the other nodes have taken over.
pub fn on_stop_requested(cx: &mut Context) {
    if !cx.shutdown.is_stop_requested() {
        cx.shutdown.stop_requested_at = Some(cx.now);
        cx.request_heartbeat();
    }
}

/// Stops when another node is master and Raft leader, or when there is no use in waiting longer.
pub fn hand_over_and_exit_if_stopping(cx: &mut Context) {
    let Some(since) = cx.shutdown.stop_requested_at else { return };
    let patience_ms = STOP_PATIENCE_MS + speed::time_for_ms(Steps::ELECTION_OR_PACK_PHASE, cx);
    let may_wait =
        can_others_take_over(cx) && cx.now.since_ms(since) < patience_ms.min(STOP_PATIENCE_MS_MAX);
    let is_master = cx.control.master().is_some_and(|(master, _)| master == cx.setup.id);
    if may_wait && (is_master || !cx.control.is_open()) {
        return;
    }
    if may_wait && cx.raft.driver().is_leader() {
        // While leadership is being transferred, nothing can be proposed. So the target must be alive.
        if let Some((master, _)) = cx.control.master()
            && peers::is_peer_alive(master, cx)
        {
            cx.raft.driver_mut().transfer_leader(master);
        }
        return;
    }
    cx.exit("stopped on request", ExitCause::Stopped);
}

/// Whether other nodes can take over. They cannot if this node takes no part, or if they are too few for an
/// election: without this node they would serve no clients.
fn can_others_take_over(cx: &Context) -> bool {
    let is_leaving = |id| cx.peers.health().heartbeat(id).is_some_and(|beat| beat.leaving);
    let voters = cx.control.voters();
    let others = voters.iter().filter(|id| **id != cx.setup.id);
    let stay = others.filter(|id| peers::is_peer_alive(**id, cx) && !is_leaving(**id)).count();
    cx.voter.quarantine().is_none() && stay >= reports_needed(voters.len(), cx.control.may_shrink())
}

/// Handles an append for which the node can free no space. The transactions in memory cannot be taken back, so the node
/// starts again without them.
pub fn on_append_failed(error: &DiskError, cx: &mut Context) {
    let is_removed_again = matches!(error, DiskError::Io { .. });
    if is_removed_again {
        cx.exit_and_restart(&format!("the disk has filled up during a write: {error}"));
    } else {
        on_disk_failed(error, cx);
    }
}

/// Exits after a disk task has failed. The task is never repeated: after a failed sync it is unknown what the disk
/// holds. The next start reads and verifies the files.
pub fn on_disk_failed(error: &DiskError, cx: &mut Context) {
    if let Some(Displaced::WithName(why)) = Displaced::from_error(error) {
        return cx.fail(&why);
    }
    if error.is_no_space() {
        let when = rfc3339(cx.now.wall_us).unwrap_or_default();
        cx.shutdown.disk_failure_text = Some(format!("{error}; it stopped at {when}"));
    }
    cx.fail(&format!("disk failed: {error}"));
}
