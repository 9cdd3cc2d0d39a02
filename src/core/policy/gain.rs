//! Notices a *chase* that cannot gain: work that follows a goal which clients move on faster, such as a slave whose
//! disk is slower than the writers.
//!
//! Commits come in bursts, so the gap rises and falls like the teeth of a saw, and two rates over a fixed time say
//! little. The meter therefore compares the *smallest* gap of the last half minute with that of the half minute before.
//! It says nothing about a chaser that stands still: that one is down or out of space, and has other problems.

use std::collections::VecDeque;

use packmaster_proto::control::{Chase, Outrun};
use serde::{Deserialize, Serialize};

use crate::types::{Now, bytes_text};

/// A verdict needs two halves of this length, and the rates are averages over both.
const HALF_WINDOW_MS: u64 = 30_000;
/// No alarm begins if the gap has shrunk in this last part of the window: a burst has ended.
const RECENT_MS: u64 = 10_000;
const SAMPLE_EVERY_MS: u64 = 1000;
/// An alarm ends only if the gap shrinks by more than the clients' bytes divided by this. Less is noise.
const CLEAR_GAIN_DIVISOR: u64 = 64;

/// A gap that does no harm, even if it never shrinks.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tolerance {
    /// A chaser that is this near has caught up.
    pub bytes: u64,
    /// What the clients add in this time is on its way to a chaser that keeps up.
    pub delay_ms: u64,
}

/// The measurements of a chase that cannot gain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shortfall {
    /// How fast the chaser has advanced in the last minute.
    pub own_bytes_per_s: u64,
    /// How fast the goal has moved in that minute.
    pub clients_bytes_per_s: u64,
    /// How far the chaser is behind.
    pub gap_bytes: u64,
}

impl Shortfall {
    /// The measurements that a node has reported.
    pub fn of(outrun: &Outrun) -> Shortfall {
        let Outrun { own_bytes_per_s, clients_bytes_per_s, gap_bytes, .. } = *outrun;
        Shortfall { own_bytes_per_s, clients_bytes_per_s, gap_bytes }
    }

    /// The report for heartbeats.
    pub fn to_protobuf(self, chase: Chase) -> Outrun {
        let Shortfall { own_bytes_per_s, clients_bytes_per_s, gap_bytes } = self;
        Outrun { chase: chase.into(), own_bytes_per_s, clients_bytes_per_s, gap_bytes }
    }

    /// For example "it advances by 1.0 MiB/s, and clients write 2.5 MiB/s".
    pub fn rates_text(&self) -> String {
        let [own, clients] = [self.own_bytes_per_s, self.clients_bytes_per_s].map(bytes_text);
        format!("it advances by {own}/s, and clients write {clients}/s")
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Sample {
    at: Now,
    goal_bytes: u64,
    done_bytes: u64,
    /// The smallest gap from this sample up to the next one.
    gap_bytes_min: u64,
}

impl Sample {
    fn gap_bytes(&self) -> u64 {
        self.goal_bytes.saturating_sub(self.done_bytes)
    }
}

/// Measures one chase. Its owner replaces it when the chase ends, or when the bytes begin to count something else.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct GainMeter {
    /// Oldest first. Only the first one may be older than the window.
    samples: VecDeque<Sample>,
    /// How far the chaser has got, and since when it has been there.
    furthest: (u64, Now),
    shortfall: Option<Shortfall>,
}

impl GainMeter {
    /// None unless the chaser cannot gain.
    pub fn shortfall(&self) -> Option<Shortfall> {
        self.shortfall
    }

    /// Notes how far the goal and the chaser have got. Call it at least once a second. A chaser that seems to go back
    /// counts as standing still.
    pub fn observe(&mut self, goal_bytes: u64, done_bytes: u64, tolerance: Tolerance, now: Now) {
        let (furthest_bytes, moved_at) = self.furthest;
        if self.samples.is_empty() || now.since_ms(moved_at) >= HALF_WINDOW_MS {
            *self = GainMeter { furthest: (done_bytes, now), ..GainMeter::default() };
        } else if done_bytes > furthest_bytes {
            self.furthest = (done_bytes, now);
        }
        let done_bytes = self.furthest.0;
        let gap_bytes = goal_bytes.saturating_sub(done_bytes);
        if gap_bytes <= tolerance.bytes {
            self.samples.clear();
            self.shortfall = None;
            return;
        }
        if let Some(last) = self.samples.back_mut()
            && now.since_ms(last.at) < SAMPLE_EVERY_MS
        {
            last.gap_bytes_min = last.gap_bytes_min.min(gap_bytes);
            return;
        }
        let newest = Sample { at: now, goal_bytes, done_bytes, gap_bytes_min: gap_bytes };
        self.samples.push_back(newest);
        while self.samples.get(1).is_some_and(|next| now.since_ms(next.at) >= 2 * HALF_WINDOW_MS) {
            self.samples.pop_front();
        }
        self.shortfall = self.judge(newest, tolerance);
    }

    fn judge(&self, newest: Sample, tolerance: Tolerance) -> Option<Shortfall> {
        let age_ms = |sample: &Sample| newest.at.since_ms(sample.at);
        let sample_before = |ms| self.samples.iter().rfind(|sample| age_ms(sample) >= ms);
        let first = sample_before(2 * HALF_WINDOW_MS)?;
        let middle = sample_before(HALF_WINDOW_MS)?;
        let per_s = |bytes: u64| bytes.saturating_mul(1000) / age_ms(first);
        let measured = Shortfall {
            own_bytes_per_s: per_s(newest.done_bytes - first.done_bytes),
            clients_bytes_per_s: per_s(newest.goal_bytes.saturating_sub(first.goal_bytes)),
            gap_bytes: newest.gap_bytes(),
        };
        let is_slower = measured.own_bytes_per_s <= measured.clients_bytes_per_s;
        let gap_bytes_min = |is_later: bool| {
            let half = self.samples.iter().filter(|sample| (sample.at > middle.at) == is_later);
            half.map(|sample| sample.gap_bytes_min).min()
        };
        let (earlier_gap, later_gap) = (gap_bytes_min(false)?, gap_bytes_min(true)?);
        let Some(raised) = self.shortfall else {
            let in_flight = measured.clients_bytes_per_s.saturating_mul(tolerance.delay_ms) / 1000;
            let is_shrinking = newest.gap_bytes() < sample_before(RECENT_MS)?.gap_bytes();
            let cannot_gain = is_slower && later_gap >= earlier_gap.max(in_flight) && !is_shrinking;
            return cannot_gain.then_some(measured);
        };
        let added_bytes = newest.goal_bytes.saturating_sub(middle.goal_bytes);
        let have_clients_stopped = added_bytes <= (newest.done_bytes - middle.done_bytes) / 2;
        let gains = earlier_gap.saturating_sub(later_gap) > added_bytes / CLEAR_GAIN_DIVISOR;
        if have_clients_stopped || gains {
            return None;
        }
        // Between two large commits, the rates of the window may contradict the verdict.
        let rates = if is_slower { measured } else { raised };
        Some(Shortfall { gap_bytes: measured.gap_bytes, ..rates })
    }
}

#[cfg(test)]
mod tests;
