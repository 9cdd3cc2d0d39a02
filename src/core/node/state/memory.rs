//! The lowest memory limit of the data voters, and the commits that it has refused.

use packmaster_proto::control::{MemoryLimit, OversizedCommit};
use serde::{Deserialize, Serialize};

use super::{Context, peers};
use crate::delays::{
    MEMORY_LIMITS_READ_MS, OVERSIZED_LOGGED_MS, OVERSIZED_REPORTED_MS, RetryTimer,
};
use crate::durus::memory::{describe_oversized, find_oversized};
use crate::types::{NodeId, Now};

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
