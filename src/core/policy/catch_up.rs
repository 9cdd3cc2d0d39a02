//! The one measure of lag: the time that a node needs to catch up, which is its gap divided by its own measured rate.
//!
//! Being in sync is a fact for safety, and holds at any distance. Whatever concerns waiting reads [`CatchUp`] instead:
//! readiness, the claims, planned elections, changes of the members, and the sources of copies. Each node measures
//! itself (`meter.rs`), and sends the result with its heartbeats.

mod meter;

use packmaster_proto::control::{Beat, CatchUpReport};
use serde::{Deserialize, Serialize};

pub(crate) use self::meter::{CatchUpMeter, DiskProgress, Goal};
use crate::types::bytes_text;

/// The stated bound: clients wait no longer than this for a current node to catch up.
pub const CATCH_UP_BOUND_MS: u64 = 5000;
/// A node that needs longer is no longer current. The rest of the bound is for the error of the estimate.
const CURRENT_MS_MAX: u64 = CATCH_UP_BOUND_MS - 1000;
/// Such a node is current again when it needs at most this long.
const CURRENT_AGAIN_MS_MAX: u64 = 2000;
/// A slave stays ready for this long after it has ceased to be current.
pub const READY_GRACE_MS: u64 = 3000;
/// A planned election begins when it would wait at most this long for its target.
const ELECTION_WAIT_MS_MAX: u64 = 500;

/// How near a node is to what is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CatchUp {
    /// Clients would wait at most [`CATCH_UP_BOUND_MS`] for it.
    Current {
        /// About how long it needs for everything that the master has written.
        needs_ms: u64,
    },
    /// It needs longer, and stores more than the clients write.
    CatchingUp(Backlog),
    /// It needs longer, and stores less than the clients write.
    FallingBehind(Backlog),
    /// It is not in sync, so its file does not grow with the master's.
    NotFollowing,
}

/// What a node that is not current lacks, and how fast it stores that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backlog {
    /// How long it would need if the clients wrote no more. None while its rate is unknown.
    pub needs_ms: Option<u64>,
    /// How much of the master's file it lacks.
    pub gap_bytes: u64,
    /// How fast it has stored in the last seconds.
    pub own_bytes_per_s: u64,
    /// How fast the master's file has grown meanwhile.
    pub clients_bytes_per_s: u64,
    /// What limits its rate.
    pub slow_part: SlowPart,
    /// It has not been current for [`READY_GRACE_MS`], or not since it began to follow.
    pub is_lasting: bool,
}

/// What limits the rate of a node that is not current.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SlowPart {
    /// Most of the time, data waits for the node's disk.
    Disk,
    /// Most of the time, the node waits for data from the master.
    Link,
}

impl SlowPart {
    /// The words after "its".
    pub fn text(self) -> &'static str {
        match self {
            SlowPart::Disk => "disk",
            SlowPart::Link => "link to the master",
        }
    }
}

impl CatchUp {
    /// The value of the node that has sent this heartbeat.
    pub fn of(beat: &Beat) -> CatchUp {
        if beat.in_step { CatchUp::measured(beat) } else { CatchUp::NotFollowing }
    }

    /// The same for a node that is known to follow, or to be elected.
    pub(crate) fn measured(beat: &Beat) -> CatchUp {
        let report = beat.catch_up.unwrap_or_default();
        if !report.is_behind {
            return CatchUp::Current { needs_ms: report.needs_ms };
        }
        let backlog = Backlog::of(&report);
        // A master that holds commits for its disk lets the clients write only as much as it stores.
        if backlog.clients_bytes_per_s > backlog.own_bytes_per_s || beat.commits_wait_for_disk {
            CatchUp::FallingBehind(backlog)
        } else {
            CatchUp::CatchingUp(backlog)
        }
    }

    /// Whether clients would wait at most [`CATCH_UP_BOUND_MS`] for this node.
    pub fn is_current(self) -> bool {
        matches!(self, CatchUp::Current { .. })
    }

    /// Whether clients would hardly notice it if an election waited for this node.
    pub fn is_ready_for_election(self) -> bool {
        matches!(self, CatchUp::Current { needs_ms } if needs_ms <= ELECTION_WAIT_MS_MAX)
    }

    /// None if the node is current, or does not follow.
    pub fn backlog(self) -> Option<Backlog> {
        match self {
            CatchUp::CatchingUp(backlog) | CatchUp::FallingBehind(backlog) => Some(backlog),
            CatchUp::Current { .. } | CatchUp::NotFollowing => None,
        }
    }
}

impl Backlog {
    fn of(report: &CatchUpReport) -> Backlog {
        Backlog {
            needs_ms: Some(report.needs_ms).filter(|ms| *ms > 0),
            gap_bytes: report.gap_bytes,
            own_bytes_per_s: report.own_bytes_per_s,
            clients_bytes_per_s: report.clients_bytes_per_s,
            slow_part: if report.waits_for_disk { SlowPart::Disk } else { SlowPart::Link },
            is_lasting: report.is_lasting,
        }
    }

    /// For example "25.0 MiB, about 33 s".
    pub fn text(&self) -> String {
        let gap = bytes_text(self.gap_bytes);
        match self.time_text() {
            Some(time) => format!("{gap}, {time}"),
            None => gap,
        }
    }

    /// For example "about 33 s". None while the rate is unknown.
    pub fn time_text(&self) -> Option<String> {
        Some(match self.needs_ms?.div_ceil(1000) {
            seconds @ ..600 => format!("about {seconds} s"),
            seconds => format!("about {} min", seconds.div_ceil(60)),
        })
    }
}
