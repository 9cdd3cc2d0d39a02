//! How the process exits. A node that was asked to stop first hands its roles over to other nodes.

use serde::{Deserialize, Serialize};

use crate::admin::rfc3339;
use crate::delays::{STOP_PATIENCE_MS, STOP_PATIENCE_MS_MAX};
use crate::failover::speed::Steps;
use crate::node::state::{Context, peers, speed};
use crate::policy::quorums::reports_needed;
use crate::storage::DiskError;
use crate::types::Now;

/// Why this process is about to exit.
#[derive(Default, Serialize, Deserialize)]
pub struct Shutdown {
    leaving: Option<Now>,
    /// Why and when the disk has stopped this process, for the other nodes.
    stopped: Option<String>,
}

impl Shutdown {
    pub fn is_leaving(&self) -> bool {
        self.leaving.is_some()
    }

    pub fn stopped(&self) -> Option<&str> {
        self.stopped.as_deref()
    }
}

/// This process was asked to stop. `poll_stop` exits when the other nodes have taken over.
pub fn on_stop(cx: &mut Context) {
    if !cx.stopping.is_leaving() {
        cx.stopping.leaving = Some(cx.now);
        cx.heartbeat_soon();
    }
}

/// Stops when another node is master and Raft leader, or when there is no use in waiting longer.
pub fn poll_stop(cx: &mut Context) {
    let Some(since) = cx.stopping.leaving else { return };
    let patience_ms = STOP_PATIENCE_MS + speed::ms_for(Steps::PHASE, cx);
    let may_wait =
        others_go_on(cx) && cx.now.since_ms(since) < patience_ms.min(STOP_PATIENCE_MS_MAX);
    let is_master = cx.control.master().is_some_and(|(master, _)| master == cx.setup.id);
    if may_wait && (is_master || !cx.control.is_open()) {
        return;
    }
    if may_wait && cx.raft.driver().is_leader() {
        // While leadership is being transferred, nothing can be proposed. So the target must be alive.
        if let Some((master, _)) = cx.control.master()
            && peers::is_heard(master, cx)
        {
            cx.raft.driver_mut().transfer_leader(master);
        }
        return;
    }
    cx.exit("stopped on request", false);
}

/// Whether other nodes can take over. They cannot if this node takes no part, or if they are too few for an
/// election: without this node they would serve no clients.
fn others_go_on(cx: &Context) -> bool {
    let is_leaving = |id| cx.peers.health().beat(id).is_some_and(|beat| beat.leaving);
    let voters = cx.control.voters();
    let others = voters.iter().filter(|id| **id != cx.setup.id);
    let stay = others.filter(|id| peers::is_heard(**id, cx) && !is_leaving(**id)).count();
    cx.voter.quarantined().is_none()
        && stay >= reports_needed(voters.len(), cx.control.may_shrink())
}

/// Handles an append that has failed. If it did not fit, another program has taken the space since the last
/// measurement. The transactions in memory cannot be taken back, so the node starts again without them.
pub fn on_append_failed(error: &DiskError, cx: &mut Context) {
    let is_removed_again = matches!(error, DiskError::Io { .. }) && !error.is_failed_sync();
    if error.is_no_space() && is_removed_again {
        cx.start_again(&format!("the disk has filled up during a write: {error}"));
    } else {
        on_disk_failed(error, cx);
    }
}

/// Exits after a disk task has failed. The task is never repeated: after a failed sync it is unknown what the disk
/// holds. The next start reads and verifies the files.
pub fn on_disk_failed(error: &DiskError, cx: &mut Context) {
    if error.is_no_space() {
        let when = rfc3339(cx.now.wall_us).unwrap_or_default();
        cx.stopping.stopped = Some(format!("{error}; it stopped at {when}"));
    }
    cx.exit(&format!("disk failed: {error}"), true);
}
