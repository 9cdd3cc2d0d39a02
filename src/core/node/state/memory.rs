//! The lowest memory limit of the data voters, the commits that it has refused, and how much may wait for a disk.

use packmaster_proto::control::{MemoryLimit, OversizedCommit};
use serde::{Deserialize, Serialize};

use super::{Context, peers};
use crate::delays::{
    MEMORY_LIMITS_READ_MS, OVERSIZED_LOGGED_MS, OVERSIZED_REPORTED_MS, RetryTimer,
};
use crate::durus::memory::{describe_oversized, find_oversized};
use crate::replication::transfer::TransferSettings;
use crate::types::{NodeId, Now};

/// What waits for the disk may take this fraction of the greatest commit.
const DISK_QUEUES_PER_COMMIT: u64 = 4;
/// A proxy chooses its own name, and heartbeats must stay short.
const HOLDER_CHARS_MAX: usize = 80;

#[derive(Default, Serialize, Deserialize)]
pub struct ClusterMemory {
    lowest_limit: Option<MemoryLimit>,
    update_timer: RetryTimer,
    last_oversized: Option<(OversizedCommit, Now)>,
    log_timer: RetryTimer,
}

impl ClusterMemory {
    /// This node counts even if it is no voter, since the commits of its clients and proxies pass through it.
    pub fn lowest_limit(&self) -> Option<&MemoryLimit> {
        self.lowest_limit.as_ref()
    }

    pub fn recent_oversized(&self, now: Now) -> Option<OversizedCommit> {
        let (commit, at) = self.last_oversized.as_ref()?;
        (now.since_ms(*at) < OVERSIZED_REPORTED_MS).then(|| commit.clone())
    }
}

/// A voter that is down counts with its last known limit, since it must get the commits later.
pub fn update_lowest_limit(cx: &mut Context) {
    if !cx.memory.update_timer.take_if_due(MEMORY_LIMITS_READ_MS, cx.now) {
        return;
    }
    let is_other = |id: &NodeId| *id != cx.setup.id && !mutant!(OnlyOwnMemoryCounts);
    let others = cx.control.voters().into_iter().filter(is_other);
    let processes =
        others.filter_map(|id| peers::last_known_process(id, cx)).chain([&cx.setup.process]);
    let limits = processes.filter_map(|process| process.memory.as_deref());
    cx.memory.lowest_limit = limits.min_by_key(|limit| limit.commit_bytes).cloned();
}

/// How many bytes may wait for the disk of a node with this limit, before the master appends or sends it no more.
/// The transaction that crosses this line may have any length.
fn disk_queue_bytes_max(limit: Option<&MemoryLimit>, pacing: &TransferSettings) -> u64 {
    let fitting = limit.map_or(u64::MAX, |limit| limit.commit_bytes / DISK_QUEUES_PER_COMMIT);
    fitting.clamp(pacing.window_min, pacing.window_max)
}

/// Whether so much waits for this node's disk that it must not append a commit.
pub fn is_disk_queue_full(cx: &Context) -> bool {
    // A transaction stays in memory until all of it is durable. After a flip, tasks for the old file may still wait.
    let undurable_bytes = cx.file.tip().offset.saturating_sub(cx.file.durable().offset);
    let bytes_max = disk_queue_bytes_max(cx.setup.process.memory.as_deref(), &cx.setup.pacing);
    undurable_bytes.max(cx.tasks.pending_write_bytes()) > bytes_max && !mutant!(DiskQueueUnbounded)
}

/// How many bytes may be on their way to the disk of this slave.
pub fn window_bytes_max(slave: NodeId, cx: &Context) -> u64 {
    let process = peers::last_known_process(slave, cx).filter(|_| !mutant!(WindowIgnoresMemory));
    disk_queue_bytes_max(process.and_then(|process| process.memory.as_deref()), &cx.setup.pacing)
}

/// Why a commit is refused, if it does not fit. `objects` is 0 while only its length is known.
pub fn refuse_if_oversized(bytes: u64, objects: usize, cx: &mut Context) -> Option<String> {
    let commit = find_oversized(cx.memory.lowest_limit()?, bytes, objects as u64)?;
    let why = format!("a commit of {}", describe_oversized(&commit));
    note_oversized(commit, cx);
    Some(why)
}

/// For the log and the status.
pub fn note_oversized(mut commit: OversizedCommit, cx: &mut Context) {
    if let Some(limit) = &mut commit.limit {
        limit.holder = limit.holder.chars().take(HOLDER_CHARS_MAX).collect();
    }
    if cx.memory.log_timer.take_if_due(OVERSIZED_LOGGED_MS, cx.now) {
        slog::warn!(cx.log, "a commit of {}", describe_oversized(&commit));
        cx.request_heartbeat();
    }
    cx.memory.last_oversized = Some((commit, cx.now));
}
