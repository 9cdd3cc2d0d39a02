//! Decides how long another node may be silent before it is *overdue*, from how punctual it has been.
//!
//! The limit `silence_ms` must allow for a core that is busy with one large input, on an overloaded machine. Most
//! clusters can tell much sooner that a process has stopped or a machine is gone. For that, a thread beside the core
//! sends *pulses* at regular intervals (`peers::links`). They show that the process runs, however busy its core is. The
//! receiver measures how late they come, and how late its own timer is. The limit is a multiple of the worst recent
//! delay, so it widens at once when a machine or the network stalls, and narrows again after some calm minutes.
//!
//! Without enough pulses to measure, or with great delays, no node is overdue, and only `silence_ms` applies. Pulses
//! never count against that limit, so a core that hangs is noticed as well.
//!
//! `watch` detects a silent master sooner, if that master is known to answer questions.
//!
//! A master or a Raft leader that is overdue for a majority is replaced. Nothing else depends on this module, and
//! safety does not: a needless election only makes clients wait. With durability `local` it could lose commits, so no
//! node is overdue then.

use serde::{Deserialize, Serialize};

use super::timing::Timing;
use super::watch::PeerActivity;
use crate::delays::PULSE_EVERY_MS;
use crate::types::Now;

const SILENCE_LIMIT_MS_MIN: u64 = 4 * PULSE_EVERY_MS;
/// A pulse may be this many times as late as the worst recent delay. Stalls have a long tail.
const WORST_DELAY_FACTOR: u64 = 8;

/// The worst recent delay of something that should be regular. It is remembered for one to two periods.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct WorstDelay<const PERIOD_MS: u64 = 60_000> {
    /// In the present period, and in the one before it.
    worst_ms_by_period: [u64; 2],
    period_start: Now,
}

impl<const PERIOD_MS: u64> WorstDelay<PERIOD_MS> {
    pub fn record_delay(&mut self, late_ms: u64, now: Now) {
        if now.since_ms(self.period_start) >= PERIOD_MS {
            self.worst_ms_by_period = [0, self.worst_ms_by_period[0]];
            self.period_start = now;
        }
        self.worst_ms_by_period[0] = self.worst_ms_by_period[0].max(late_ms);
    }

    pub fn worst_ms(&self) -> u64 {
        let [present, previous] = self.worst_ms_by_period;
        if !mutant!(SilenceNeverWidens) { present.max(previous) } else { 0 }
    }
}

/// The timing of the keepalives of one peer since this node's connection to it was last lost.
#[derive(Debug, Serialize, Deserialize)]
pub struct KeepaliveTiming {
    first_pulse_time: Now,
    last_pulse_time: Now,
    pulse_delays: WorstDelay,
    /// The delays of the last seconds; None if the peer answers no question.
    recent_delays: Option<WorstDelay<4000>>,
}

impl KeepaliveTiming {
    /// Starts the measurement when the first pulse arrives.
    pub fn new(now: Now) -> KeepaliveTiming {
        KeepaliveTiming {
            first_pulse_time: now,
            last_pulse_time: now,
            pulse_delays: WorstDelay { period_start: now, ..WorstDelay::default() },
            recent_delays: None,
        }
    }

    /// Records a pulse. `after_ms` is the interval that the sender intended, or 0 if it does not report that.
    pub fn on_pulse(&mut self, after_ms: u64, now: Now) {
        self.pulse_delays.record_delay(self.late_ms(now), now);
        if after_ms > 0 {
            let late_ms = now.since_ms(self.last_pulse_time).saturating_sub(after_ms);
            self.recent_delays.get_or_insert_default().record_delay(late_ms, now);
        }
        self.last_pulse_time = now;
    }

    pub fn on_probe_answered(&mut self, took_ms: u64, now: Now) {
        self.recent_delays.iter_mut().for_each(|recent| recent.record_delay(took_ms, now));
    }

    /// The peer's activity for `watch`; None if `watch` does not apply. `heard`: when its last other message arrived.
    pub fn peer_activity(&self, heard: Now, timing: &Timing) -> Option<PeerActivity> {
        let recent = self.recent_delays.as_ref()?;
        let last_heard =
            if heard.mono_us > self.last_pulse_time.mono_us { heard } else { self.last_pulse_time };
        let worst_delay_ms = recent.worst_ms().max(self.late_ms(heard));
        self.has_measured_long_enough(timing).then_some(PeerActivity { last_heard, worst_delay_ms })
    }

    fn has_measured_long_enough(&self, timing: &Timing) -> bool {
        let measured_ms = self.last_pulse_time.since_ms(self.first_pulse_time);
        timing.silence_adapts_after_ms.is_some_and(|calm_ms| measured_ms >= calm_ms)
    }

    pub(super) fn silent_ms(&self, now: Now) -> u64 {
        now.since_ms(self.last_pulse_time)
    }

    fn late_ms(&self, at: Now) -> u64 {
        at.since_ms(self.last_pulse_time).saturating_sub(PULSE_EVERY_MS)
    }

    /// The limit in milliseconds, if the peer has been silent for longer. `heard`: when its last other message arrived.
    /// `own`: the delays of this node's timer. While this node stalls, all others seem silent.
    pub fn limit_ms_if_overdue(
        &self,
        heard: Now,
        own: &WorstDelay,
        timing: &Timing,
        now: Now,
    ) -> Option<u64> {
        // A pulse that other messages have overtaken is late, even if it never arrives.
        let worst_ms = self.pulse_delays.worst_ms().max(own.worst_ms()).max(self.late_ms(heard));
        let limit_ms = (PULSE_EVERY_MS + WORST_DELAY_FACTOR * worst_ms).max(SILENCE_LIMIT_MS_MIN);
        let applies = self.has_measured_long_enough(timing) && limit_ms < timing.silence_ms;
        let silent_ms = now.since_ms(heard).min(now.since_ms(self.last_pulse_time));
        (applies && silent_ms >= limit_ms).then_some(limit_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Now {
        Now { mono_us: ms * 1000, wall_us: 0 }
    }

    /// Pulses for that many seconds. The second one is late.
    fn pulses(seconds: u64, late_ms: u64) -> KeepaliveTiming {
        let mut pulses = KeepaliveTiming::new(at(0));
        for nth in 1..=seconds * 1000 / PULSE_EVERY_MS {
            pulses.on_pulse(0, at(nth * PULSE_EVERY_MS + late_ms));
        }
        pulses
    }

    /// After how much silence the peer is overdue, if ever.
    fn limit_ms(pulses: &KeepaliveTiming, own: &WorstDelay, timing: &Timing) -> Option<u64> {
        let last_ms = pulses.last_pulse_time.mono_us / 1000;
        (0..2000).find(|ms| {
            pulses
                .limit_ms_if_overdue(pulses.last_pulse_time, own, timing, at(last_ms + ms))
                .is_some()
        })
    }

    #[test]
    fn the_limit_follows_the_worst_recent_delay() {
        let limit = |seconds, late_ms| {
            limit_ms(&pulses(seconds, late_ms), &WorstDelay::default(), &Timing::default())
        };
        assert_eq!(limit(9, 0), None, "too few pulses to judge by");
        assert_eq!(limit(10, 0), Some(200));
        assert_eq!(limit(10, 18), Some(200));
        assert_eq!(limit(10, 40), Some(370));
        assert_eq!(limit(10, 57), None, "only silence_ms applies");
        assert_eq!(limit(119, 57), None);
        assert_eq!(limit(121, 57), Some(200));
    }

    #[test]
    fn a_node_that_stalls_itself_blames_no_other() {
        let mut own = WorstDelay::default();
        own.record_delay(180, at(10_200));
        assert_eq!(limit_ms(&pulses(10, 0), &own, &Timing::default()), None);
    }

    #[test]
    fn a_configured_silence_is_not_shortened() {
        let fixed = Timing { silence_adapts_after_ms: None, ..Timing::default() };
        assert_eq!(limit_ms(&pulses(10, 0), &WorstDelay::default(), &fixed), None);
    }

    #[test]
    fn a_busy_core_is_not_overdue_nor_one_whose_pulses_are_held_up() {
        let (pulses, own, timing) = (pulses(10, 0), WorstDelay::default(), Timing::default());
        assert_eq!(pulses.limit_ms_if_overdue(at(9600), &own, &timing, at(10_040)), None);
        assert_eq!(pulses.limit_ms_if_overdue(at(11_000), &own, &timing, at(11_400)), None);
    }
}
