//! This node's measurements of its disk and its links, and the cluster's speed as it sees it (`failover::speed`).

use packmaster_proto::control::NodeSpeed;

use crate::failover::speed::{self, ClusterSpeed, Steps};
use crate::node::state::Context;
use crate::raft::SYNCS_PER_RECORD;

/// What this node reports in its heartbeats.
pub fn own(cx: &Context) -> Option<NodeSpeed> {
    let record_ms = cx.raft.persist_since().map_or(0, |since| cx.now.since_ms(since));
    let task_ms = cx.tasks.late_ms(cx.now, cx.setup.timing.disk_bytes_per_s_min);
    let sync_ms = cx.tasks.sync_ms(cx.now).max(record_ms / SYNCS_PER_RECORD).max(task_ms);
    speed::reported(sync_ms, cx.peers.health().round_trip_ms(cx.now))
}

/// The time that these steps take in this cluster at present, in milliseconds. A time limit for them adds it.
pub fn ms_for(steps: Steps, cx: &Context) -> u64 {
    of_cluster(own(cx), cx).ms_for(steps)
}

/// The time that a disk task may take here. This node's unfinished syncs do not count, since they may never end.
pub fn disk_task_ms(cx: &Context) -> u64 {
    of_cluster(speed::reported(cx.tasks.sync_ms(cx.now), 0), cx).ms_for(Steps::DISK_TASK)
}

fn of_cluster(own: Option<NodeSpeed>, cx: &Context) -> ClusterSpeed {
    let own = (cx.setup.id, own.unwrap_or_default());
    let silence_ms = cx.setup.timing.silence_ms;
    ClusterSpeed::in_cluster(own, &cx.control, cx.peers.health(), silence_ms, cx.now)
}
