//! Notices that this node is *idle*: its heartbeat has said the same for a second.
//!
//! An idle node repeats its heartbeats, and those of Raft, less often. That must not delay the detection of a failure.
//! So pulses and all limits for silence stay as they are, and the node keeps comparing its heartbeat with the last one.
//! Any difference ends the idle time, and a peer that falls silent is such a difference.

use packmaster_proto::control::Beat;
use serde::{Deserialize, Serialize};

use super::flow::HEARD_WITHIN_HEARTBEATS;
use crate::delays::{IDLE_AFTER_MS, PULSE_EVERY_MS};
use crate::failover::controller::Timing;
use crate::node::state::Context;
use crate::types::{NodeId, Now};

/// No node dozes beside a peer whose last pulse is this old. With a tick and `DOZE_SLACK_MS`, that is still less than
/// the shortest time after which a peer is overdue.
const MISSED_PULSE_MS: u64 = 2 * PULSE_EVERY_MS;

#[derive(Default, Serialize, Deserialize)]
pub struct IdleDetector {
    /// The last heartbeat without its gauges, and since when it has been the same.
    unchanged: Option<(Beat, Now)>,
}

impl IdleDetector {
    /// Compares this node's heartbeat, which has no report, with the one before.
    pub fn observe(&mut self, beat: Beat, timing: &Timing, now: Now) {
        let beat = without_gauges(beat, timing);
        if self.unchanged.as_ref().is_none_or(|(last, _)| *last != beat) {
            self.unchanged = Some((beat, now));
        }
    }

    pub fn reset(&mut self) {
        self.unchanged = None;
    }

    pub fn is_idle(&self, now: Now) -> bool {
        self.unchanged.as_ref().is_some_and(|(_, since)| now.since_ms(*since) >= IDLE_AFTER_MS)
    }
}

/// The time between two heartbeats of an idle node. Peers still count it as heard, also if one heartbeat is lost.
pub fn idle_heartbeat_ms(timing: &Timing) -> u64 {
    let heard_ms = (HEARD_WITHIN_HEARTBEATS - 1) * timing.beat_ms;
    heard_ms.min(timing.silence_ms / 3).max(timing.beat_ms)
}

/// Whether a peer's heartbeat says the same as its last one, apart from gauges and the report.
pub fn is_repeated(from: NodeId, beat: &Beat, cx: &Context) -> bool {
    let essence = |beat: &Beat| without_gauges(beat.clone(), &cx.setup.timing);
    cx.peers
        .health
        .heartbeat(from)
        .is_some_and(|last| last.written_seq == beat.written_seq && essence(last) == essence(beat))
}

/// Whether all peers are punctual, and the configured limits leave time to wait for their pulses (`router::doze`).
pub fn can_pulses_replace_timers(cx: &Context) -> bool {
    let timing = &cx.setup.timing;
    let usual = Timing::default();
    let has_time = idle_heartbeat_ms(timing) >= idle_heartbeat_ms(&usual)
        && timing.raft_tick_ms == usual.raft_tick_ms
        && timing.raft_election_ticks >= usual.raft_election_ticks;
    let heard_ms = idle_heartbeat_ms(timing) + timing.beat_ms;
    has_time
        && (cx.peers.health.are_all_heard(MISSED_PULSE_MS, heard_ms, cx.now)
            || mutant!(DozesBesideSilentPeer))
}

/// Clears the report, and the numbers that change by themselves. What follows from them has fields of its own.
fn without_gauges(mut beat: Beat, timing: &Timing) -> Beat {
    for view in &mut beat.views {
        if view.silent_ms < idle_heartbeat_ms(timing) + timing.beat_ms {
            view.silent_ms = 0;
        }
    }
    beat.report = None;
    beat.free_bytes = 0;
    beat.catch_up = None;
    if let Some(space) = &mut beat.space {
        space.commit_bytes = 0;
    }
    if let Some(space) = &mut beat.pack_space {
        space.capacity_bytes = 0;
        space.growth_bytes_per_day = 0;
    }
    beat
}

#[cfg(test)]
mod tests {
    use packmaster_proto::control::PeerView;

    use super::*;

    /// Whether a node that was idle is still so after this heartbeat.
    fn stays_idle(change: impl FnOnce(&mut Beat)) -> bool {
        let mut beat = Beat { views: vec![PeerView::default()], ..Beat::default() };
        let mut detector = IdleDetector::default();
        detector.observe(beat.clone(), &Timing::default(), Now::default());
        assert!(!detector.is_idle(Now::default()));
        change(&mut beat);
        let later = Now { mono_us: IDLE_AFTER_MS * 1000, wall_us: 0 };
        detector.observe(beat, &Timing::default(), later);
        detector.is_idle(later)
    }

    #[test]
    fn a_commit_or_a_silent_peer_ends_the_idle_time_and_a_gauge_does_not() {
        assert!(stays_idle(|beat| beat.free_bytes = 7));
        assert!(stays_idle(|beat| beat.views[0].silent_ms = 160));
        assert!(!stays_idle(|beat| beat.views[0].silent_ms = 200));
        assert!(!stays_idle(|beat| beat.views[0].overdue = true));
        assert!(!stays_idle(|beat| beat.written_seq = 1));
    }

    #[test]
    fn the_full_rate_returns_before_a_peer_counts_as_dead() {
        for (beat_ms, silence_ms) in [(50, 500), (50, 150), (50, 200), (1, 3), (1000, 60_000)] {
            let timing = Timing { beat_ms, silence_ms, ..Timing::default() };
            assert!(idle_heartbeat_ms(&timing) + 2 * beat_ms <= silence_ms);
        }
    }
}
