//! This node's measurements of its disk and its links, and the cluster's speed as it sees it (`failover::speed`).

use packmaster_proto::control::NodeSpeed;

use crate::failover::speed::{self, ClusterSpeed, Steps};
use crate::node::state::Context;
use crate::raft::SYNCS_PER_RECORD;
use crate::storage::batch::first_batch_bytes;

/// What this node reports in its heartbeats.
pub fn own_node_speed(cx: &Context) -> Option<NodeSpeed> {
    let record_ms = cx.raft.pending_write_since().map_or(0, |since| cx.now.since_ms(since));
    let batch_bytes = if !mutant!(SyncHiddenByQueue) {
        first_batch_bytes(cx.setup.pacing.piece_max)
    } else {
        u64::MAX
    };
    let task_ms = cx.tasks.running_batch_overdue_ms(
        cx.now,
        batch_bytes,
        cx.setup.timing.disk_bytes_per_s_min,
    );
    let sync_ms = cx.tasks.recent_fsync_ms(cx.now).max(record_ms / SYNCS_PER_RECORD).max(task_ms);
    speed::speed_report_if_slow(sync_ms, cx.peers.health().master_round_trip_ms(cx.now))
}

/// The time that these steps take in this cluster at present, in milliseconds. A time limit for them adds it.
pub fn time_for_ms(steps: Steps, cx: &Context) -> u64 {
    cluster_speed(own_node_speed(cx), cx).duration_ms_of(steps)
}

/// The time that a disk task may take here. This node's unfinished syncs do not count, since they may never end.
pub fn disk_task_ms(cx: &Context) -> u64 {
    cluster_speed(speed::speed_report_if_slow(cx.tasks.recent_fsync_ms(cx.now), 0), cx)
        .duration_ms_of(Steps::DISK_TASK)
}

fn cluster_speed(own: Option<NodeSpeed>, cx: &Context) -> ClusterSpeed {
    let own = (cx.setup.id, own.unwrap_or_default());
    let silence_ms = cx.setup.timing.silence_ms;
    ClusterSpeed::of_current_voters(own, &cx.control, cx.peers.health(), silence_ms, cx.now)
}
