//! What the cluster setting `durability` means for a node: which commits it acknowledges, and which it shows.
//!
//! `replication::quorum` defines the committed and the acknowledged position. They have these effects on a node:
//!
//! * A node shows what is committed. The master also shows what it has acknowledged, if that is more, because its own
//!   clients must see their own commits.
//! * A client of another node gets its acknowledgement when that node shows the commit, so when it is committed, even
//!   with `local`. After an earlier acknowledgement, the client's next command would have to wait just as long. So
//!   `local` can only lose commits that were acknowledged to clients of the master.
//! * An acknowledgement is never taken back: the acknowledged position only increases, even if the setting changes.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::node::state::Context;
use crate::types::{Now, Seq};

/// The times of acknowledged and uncommitted transactions are kept separately if they are at least this far apart.
const ACK_TIME_RESOLUTION_MS: u64 = 20;

/// The position up to which transactions may be acknowledged to clients, and since when.
#[derive(Default, Serialize, Deserialize)]
pub struct AcknowledgedPosition {
    /// The newest transaction that may be acknowledged to clients. It can only be above `committed` with durability
    /// `local`, on a node that is or was master.
    seq: Seq,
    /// Acknowledged transactions above the committed position: the last one of each interval of
    /// `ACK_TIME_RESOLUTION_MS`, and when it was acknowledged.
    uncommitted_ack_times: VecDeque<(Seq, Now)>,
    /// When `seq` last increased, or when the first commit began to wait for that.
    waiting_since: Now,
}

impl AcknowledgedPosition {
    getters!(copy seq: Seq, waiting_since: Now);
    getters!(ref uncommitted_ack_times: VecDeque<(Seq, Now)>);

    pub fn advance_to(&mut self, seq: Seq, now: Now) {
        if seq > self.seq {
            self.seq = seq;
            self.waiting_since = now;
        }
    }

    /// Starts the waiting time, when a commit begins to wait and no other commit is waiting.
    pub fn restart_wait_clock(&mut self, now: Now) {
        self.waiting_since = now;
    }

    pub fn on_file_cut_back(&mut self, point: Seq) {
        self.seq = self.seq.min(point);
        self.uncommitted_ack_times.clear();
    }
}

/// On a slave: takes the acknowledged position that the master has announced, as far as it is committed here.
pub fn learn_acknowledged(announced: Seq, cx: &mut Context) {
    let committed = if !mutant!(AnnouncedBelieved) { cx.file.committed } else { announced };
    cx.acknowledged_position.seq = cx.acknowledged_position.seq.max(announced.min(committed));
}

/// Notes since when the newest transactions have been acknowledged without being committed (durability `local`).
pub fn update_uncommitted_ack_times(cx: &mut Context) {
    let committed = cx.file.committed;
    let acknowledged = cx.acknowledged_position.seq;
    let now = cx.now;
    let alone = &mut cx.acknowledged_position.uncommitted_ack_times;
    while alone.front().is_some_and(|(seq, _)| *seq <= committed) {
        alone.pop_front();
    }
    if acknowledged <= committed {
        return;
    }
    match alone.back_mut() {
        Some((seq, at)) if now.since_ms(*at) < ACK_TIME_RESOLUTION_MS => *seq = acknowledged,
        Some((seq, _)) if *seq >= acknowledged => {}
        _ => alone.push_back((acknowledged, now)),
    }
}
