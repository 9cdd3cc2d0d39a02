//! How long the clients of one node and of its proxies have waited for their commits.

use packmaster_proto::control::CommitLatency;
use serde::{Deserialize, Serialize};

use crate::next_step::printable;

/// `commit_times` of a node. The sums begin with the start of its process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitTimes {
    /// The number of stored commits.
    pub count: u64,
    /// The sum of their times, in microseconds.
    pub sum_us: u64,
    /// The peaks of the last 30 s, oldest first: `count` after a commit that no later one has exceeded, and its time.
    pub peaks: Vec<(u64, u64)>,
    /// A commit of the last 30 s that has taken a second or more.
    pub slow_commit: Option<SlowCommit>,
}

/// A commit for which its client has waited long.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowCommit {
    /// The commit's id, as in the log.
    pub trace: String,
    /// The transaction that stores it.
    pub seq: u64,
    /// Who has made it.
    pub client: String,
    /// The length of its data.
    pub bytes: u64,
    /// The number of its objects.
    pub objects: u64,
    /// Its whole time, in microseconds.
    pub took_us: u64,
    /// The part of that in which it has waited for its turn.
    pub turn_us: u64,
    /// The number of all slow commits since the start of the node's process.
    pub count: u64,
}

impl From<&CommitLatency> for CommitTimes {
    fn from(report: &CommitLatency) -> CommitTimes {
        CommitTimes {
            count: report.count,
            sum_us: report.sum_us,
            peaks: report.peaks.iter().map(|peak| (peak.nth, peak.took_us)).collect(),
            slow_commit: report.slow_commit.as_deref().map(|slow| SlowCommit {
                trace: data_encoding::HEXLOWER.encode(&slow.commit_id),
                seq: slow.seq,
                client: printable(&slow.client),
                bytes: slow.bytes,
                objects: slow.objects,
                took_us: slow.took_us,
                turn_us: slow.turn_us,
                count: slow.count,
            }),
        }
    }
}
