//! How fast the cluster's disks and links are, so that no time limit has to assume fast ones.
//!
//! Each node measures its syncs and its round trip to the master, and reports both in its heartbeats. A sync that is
//! still in progress counts with the time that it has taken so far, so a limit grows while a disk that has just become
//! slow is waited for. A step of an election needs a majority, so the speed of the fastest majority counts: one slow
//! node of three makes nobody wait for it. Beside a witness, a slow data node does count.

use packmaster_proto::control::{Beat, NodeSpeed};
use serde::{Deserialize, Serialize};

use super::health::PeerHealthTable;
use crate::control::State;
use crate::delays::{ROUND_TRIP_MS_MAX, SYNC_MS_MAX};
use crate::replication::quorum::majority;
use crate::types::{NodeId, Now};

/// The fixed time limits allow for shorter syncs and round trips, so those are not reported.
const REPORTED_LATENCY_MS_MIN: u64 = 15;
/// A sync that has taken this long may never end.
const HANGING_SYNC_MS: u64 = 2 * SYNC_MS_MAX;
/// An older measurement says nothing about the present.
const MEASUREMENT_AGE_MS_MAX: u64 = 60_000;

/// The syncs and round trips that something needs, one after the other.
#[derive(Clone, Copy)]
pub struct Steps {
    disk_sync_count: u64,
    round_trips: u64,
}

impl Steps {
    /// A Raft election: two syncs at the candidate and two at a voter, and half as much again to spare.
    pub const RAFT_ELECTION: Steps = Steps { disk_sync_count: 6, round_trips: 2 };
    /// A commit that waits behind another one.
    pub const COMMIT: Steps = Steps { disk_sync_count: 4, round_trips: 2 };
    /// The disk task with the most syncs, which is to cut a file back.
    pub const DISK_TASK: Steps = Steps { disk_sync_count: 5, round_trips: 0 };
    /// One phase of an election or a pack, with its Raft command.
    pub const ELECTION_OR_PACK_PHASE: Steps = Steps { disk_sync_count: 8, round_trips: 4 };
}

/// The time of a sync and of a round trip for the fastest majority of the running voters, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ClusterSpeed {
    disk_sync_ms: u64,
    round_trip_ms: u64,
}

impl ClusterSpeed {
    /// Like `of_fastest_majority`, for the voters in `state`. A witness makes no commit faster, so beside one the speed
    /// of the working data nodes counts too. Otherwise a slow slave would be dropped, and could then not take over.
    pub fn of_current_voters(
        (me, own): (NodeId, NodeSpeed),
        state: &State,
        health: &PeerHealthTable,
        silence_ms: u64,
        now: Now,
    ) -> ClusterSpeed {
        let mut voters = state.raft_voters();
        let of_all = ClusterSpeed::of_fastest_majority((me, own), &voters, health, silence_ms, now);
        if !state.may_shrink() {
            return of_all;
        }
        voters.retain(|id| {
            let reported = health.heartbeat(*id).and_then(|beat| beat.speed);
            let speed = if *id == me { Some(own) } else { reported };
            !state.is_witness(*id) && speed.is_none_or(|speed| speed.sync_ms < HANGING_SYNC_MS)
        });
        let of_data =
            ClusterSpeed::of_fastest_majority((me, own), &voters, health, silence_ms, now);
        ClusterSpeed { disk_sync_ms: of_all.disk_sync_ms.max(of_data.disk_sync_ms), ..of_all }
    }

    /// `own` is the speed of this node, `me`. A voter counts as running if its last heartbeat is at most `silence_ms`
    /// old.
    pub fn of_fastest_majority(
        (me, own): (NodeId, NodeSpeed),
        voters: &[NodeId],
        health: &PeerHealthTable,
        silence_ms: u64,
        now: Now,
    ) -> ClusterSpeed {
        if mutant!(LimitsAssumeFastDisks) {
            return ClusterSpeed::default();
        }
        let speed_of = |id: &NodeId| {
            if *id == me {
                return Some(own);
            }
            Some(health.recent_heartbeat(*id, silence_ms, now)?.speed.unwrap_or_default())
        };
        let speeds = Vec::from_iter(voters.iter().filter_map(speed_of));
        let of_majority = |time_of: fn(&NodeSpeed) -> u64| {
            let mut times = Vec::from_iter(speeds.iter().map(time_of));
            times.sort_unstable();
            times.truncate(majority(voters.len()));
            times.last().copied().unwrap_or(0)
        };
        ClusterSpeed {
            disk_sync_ms: of_majority(|speed| speed.sync_ms).min(SYNC_MS_MAX),
            round_trip_ms: of_majority(|speed| speed.round_trip_ms).min(ROUND_TRIP_MS_MAX),
        }
    }

    /// The time that these steps take at this speed, in milliseconds.
    pub fn duration_ms_of(self, steps: Steps) -> u64 {
        steps.disk_sync_count * self.disk_sync_ms + steps.round_trips * self.round_trip_ms
    }
}

/// Whether the sender of this heartbeat has transactions for its disk, and the disk works on them.
pub fn is_disk_writing(beat: &Beat) -> bool {
    let durable = beat.position.as_ref().and_then(|position| position.tip.as_ref());
    durable.is_some_and(|tip| tip.seq < beat.written_seq)
        && beat.failing.is_empty()
        && beat.speed.is_none_or(|speed| speed.sync_ms < HANGING_SYNC_MS)
}

/// What a node reports in its heartbeats. None if its disk and its links are fast.
pub fn speed_report_if_slow(sync_ms: u64, round_trip_ms: u64) -> Option<NodeSpeed> {
    let is_fast = sync_ms.max(round_trip_ms) < REPORTED_LATENCY_MS_MIN;
    (!is_fast).then_some(NodeSpeed { sync_ms, round_trip_ms })
}

/// The duration of something that is measured again and again. It rises at once, and halves with each shorter
/// measurement.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RecentDuration {
    smoothed_ms: u64,
    measured_at: Now,
}

impl RecentDuration {
    pub fn record_measurement(&mut self, ms: u64, now: Now) {
        self.smoothed_ms = ms.min(SYNC_MS_MAX).max(self.current_ms(now) / 2);
        self.measured_at = now;
    }

    pub fn current_ms(&self, now: Now) -> u64 {
        if now.since_ms(self.measured_at) < MEASUREMENT_AGE_MS_MAX { self.smoothed_ms } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOTERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn at(ms: u64) -> Now {
        Now { mono_us: ms * 1000, wall_us: 0 }
    }

    /// The time for a disk task as the first node sees it. The others are not running if their time is None.
    fn disk_task_ms(own_sync_ms: u64, others: [Option<u64>; 2]) -> u64 {
        let mut health = PeerHealthTable::new(VOTERS, at(0));
        for (id, sync_ms) in VOTERS[1..].iter().zip(others) {
            let heard = if sync_ms.is_some() { at(1000) } else { at(0) };
            let speed = speed_report_if_slow(sync_ms.unwrap_or(0), 0);
            health.on_heartbeat(*id, Beat { speed, ..Beat::default() }, heard);
        }
        let own = (VOTERS[0], speed_report_if_slow(own_sync_ms, 0).unwrap_or_default());
        ClusterSpeed::of_fastest_majority(own, &VOTERS, &health, 500, at(1000))
            .duration_ms_of(Steps::DISK_TASK)
    }

    #[test]
    fn a_slow_disk_extends_limits_only_if_a_majority_needs_it() {
        assert_eq!(disk_task_ms(900, [Some(1), Some(1)]), 0);
        assert_eq!(disk_task_ms(1, [Some(900), None]), 4500);
        assert_eq!(disk_task_ms(100, [Some(900), Some(200)]), 1000);
        assert_eq!(disk_task_ms(1, [Some(u64::MAX), None]), 5 * SYNC_MS_MAX);
    }

    #[test]
    fn a_duration_rises_at_once_and_falls_by_halves_or_with_age() {
        let mut duration = RecentDuration::default();
        let noted = [800, 1, 1, 900].map(|ms| {
            duration.record_measurement(ms, at(1));
            duration.current_ms(at(1))
        });
        assert_eq!(noted, [800, 400, 200, 900]);
        assert_eq!(duration.current_ms(at(1 + MEASUREMENT_AGE_MS_MAX)), 0);
    }
}
