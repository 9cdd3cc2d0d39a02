//! Measures from a node's heartbeats how long it needs to catch up.
//!
//! The rate of a node that keeps up is only that of the clients, and says nothing about its disk or link. So a rate
//! counts only while the node is *late*: it has lacked a committed transaction for half a second.

use std::collections::VecDeque;

use packmaster_proto::control::{Beat, CatchUpReport};
use serde::{Deserialize, Serialize};

use super::{CURRENT_AGAIN_MS_MAX, CURRENT_MS_MAX, READY_GRACE_MS};
use crate::types::Now;

const LATE_FROM_MS: u64 = 500;
/// A current node stays so until it has lacked a transaction for this long, whatever its rate seems to be. With the
/// heartbeats that bring the news to it and from it, that makes the stated 2 s.
const BEHIND_FROM_MS: u64 = 1750;
/// A node that has not seen the master's file for this long must show again that it is current.
const UNSEEN_MS_MAX: u64 = 2000;
/// A rate is measured over at least this time, and over little more than `RATE_WINDOW_MS`. One batch of a
/// slow disk takes about a second, and must be enough.
const RATE_SPAN_MS_MIN: u64 = 600;
const RATE_WINDOW_MS: u64 = 5000;
/// So many observations in a row change the slow part.
const SLOW_PART_VOTES: i8 = 20;
/// A node *keeps pace* if, in so many periods in a row, it has stored all that the master had when the period began.
const PACE_PERIODS: usize = 4;
const PACE_PERIOD_MS: u64 = 500;
/// The least that a node is assumed to store in one period: a small gap costs a sync rather than its bytes.
const PACE_BYTES_MIN: u64 = 1 << 20;

/// What a node has to reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Goal {
    /// The newest transaction that clients may have been told of. While that is unknown, the newest written one.
    pub seq: u64,
    pub generation: u64,
    /// The length of a file of that generation which has the transaction.
    pub file_bytes: u64,
}

impl Goal {
    /// The goal that the sender of this heartbeat sets.
    pub fn of(beat: &Beat) -> Goal {
        Goal {
            seq: beat.committed_seq.max(beat.acknowledged_seq),
            generation: beat.position.as_ref().map_or(0, |position| position.generation),
            file_bytes: beat.file_bytes,
        }
    }

    /// All that the sender of this heartbeat has written, whether it is committed or not.
    pub fn of_written(beat: &Beat) -> Goal {
        Goal { seq: beat.written_seq, ..Goal::of(beat) }
    }
}

/// What only a node itself knows of its disk.
#[derive(Clone, Copy, Debug)]
pub struct DiskProgress {
    /// How much of its file is on the disk, with the parts of a long transaction.
    pub stored_bytes: u64,
    /// A disk that has just become slow reports its progress after at most this many bytes.
    pub step_bytes: u64,
}

/// Measures one process of one node.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct CatchUpMeter {
    /// The newest goal in the node's own generation, and when it was seen. None: more than `UNSEEN_MS_MAX` ago.
    last_goal: Option<Goal>,
    goal_seen_at: Option<Now>,
    currency: Currency,
    /// Committed transactions that the node lacks, oldest first, and since when. None: from before it saw the master.
    missing: VecDeque<(u64, Option<Now>)>,
    /// While it lacks any: the moments at which it has advanced, oldest first.
    steps: VecDeque<Step>,
    /// Positive if data has mostly waited for the disk of late, while the node has lacked any.
    disk_votes: i8,
    pace: Pace,
    /// The results of the last observation: the backlog if the node was late, and the time for its gap at its pace.
    observed_at: Now,
    backlog: Option<CatchUpReport>,
    pace_ms: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
enum Currency {
    /// It has not been current since it began to see the master's file.
    #[default]
    Unproved,
    Current,
    BehindSince(Now),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Step {
    at: Now,
    /// How much of the file is on the disk.
    stored_bytes: u64,
    /// The same, with the pieces of a long transaction that have arrived.
    done_bytes: u64,
    goal_bytes: u64,
}

impl CatchUpMeter {
    /// The result of the last observation. An open master needs no proof: what it commits is in its own file.
    pub fn report(&self, is_open_master: bool) -> CatchUpReport {
        let report = CatchUpReport { is_behind: true, ..self.backlog.unwrap_or_default() };
        match self.currency {
            Currency::Current => {
                // A slow link or disk stays below PACE_BYTES_MIN. So while the gap shrinks, the measured time counts.
                let shrinks = report.own_bytes_per_s > report.clients_bytes_per_s
                    && !mutant!(SmallGapNeedsNoTime);
                let measured_ms = if shrinks { report.needs_ms } else { 0 };
                CatchUpReport { needs_ms: self.pace_ms.max(measured_ms), ..Default::default() }
            }
            Currency::BehindSince(since) => {
                let has_lasted = self.observed_at.since_ms(since) >= READY_GRACE_MS;
                CatchUpReport { is_lasting: has_lasted || mutant!(BriefLagUnready), ..report }
            }
            Currency::Unproved if is_open_master && self.backlog.is_none() => Default::default(),
            Currency::Unproved => CatchUpReport { is_lasting: true, ..report },
        }
    }

    /// Takes the node's newest heartbeat. `goal` is None while no master is heard.
    ///
    /// An election may wait for this node's disk. So the measurement then goes on with the last goal, but that cannot
    /// show that the node is current.
    pub fn observe(
        &mut self,
        beat: &Beat,
        disk: Option<DiskProgress>,
        goal: Option<Goal>,
        now: Now,
    ) {
        if self.goal_seen_at.take_if(|at| now.since_ms(*at) > UNSEEN_MS_MAX).is_some() {
            (self.currency, self.backlog) = (Currency::Unproved, None);
        }
        let Some(position) = &beat.position else { return };
        let Some(durable) = &position.tip else { return };
        let is_comparable = |goal: &Goal| goal.generation == position.generation;
        let seen = goal.filter(is_comparable);
        let own = Goal::of_written(beat);
        let remembered = self.last_goal.filter(is_comparable).map(|goal| goal.max(own));
        let Some(goal) = seen.or(remembered) else { return };
        let is_known = self.goal_seen_at.is_some() || mutant!(StartedIsCurrent);
        if seen.is_some() {
            if remembered.is_none() || !is_known {
                (self.steps, self.pace) = Default::default();
            }
            (self.last_goal, self.goal_seen_at) = (seen, Some(now));
        }
        self.note_missing(durable.seq, goal.seq, is_known.then_some(now), now);
        self.pace.observe(goal.file_bytes, durable.offset, now);

        let waits_for_disk = beat.written_seq > durable.seq;
        // No link is to blame while there is no master.
        let vote = if waits_for_disk { 1 } else { -i8::from(seen.is_some()) };
        let earlier_votes = if self.missing.is_empty() { 0 } else { self.disk_votes };
        self.disk_votes = (earlier_votes + vote).clamp(-SLOW_PART_VOTES, SLOW_PART_VOTES);
        // The pieces of a long transaction are progress only while the link sets the rate.
        let arrived_bytes = if waits_for_disk { 0 } else { beat.incoming_bytes };
        let stored_bytes = disk.map_or(0, |disk| disk.stored_bytes).max(durable.offset);
        let done_bytes = stored_bytes + arrived_bytes;
        let step = Step { at: now, stored_bytes, done_bytes, goal_bytes: goal.file_bytes };
        self.note_step(step, durable.offset);

        let gap_bytes = goal.file_bytes.saturating_sub(durable.offset);
        (self.observed_at, self.pace_ms) = (now, self.pace.needs_ms(gap_bytes));
        let writing = disk.filter(|_| waits_for_disk);
        self.backlog = self.measure_backlog(goal, writing.map(|disk| disk.step_bytes), now);
        let currency = self.next_currency(self.backlog.as_ref(), gap_bytes, now);
        if seen.is_some() || currency != Currency::Current {
            self.currency = currency;
        }
    }

    fn note_missing(&mut self, durable_seq: u64, goal_seq: u64, since: Option<Now>, now: Now) {
        self.missing.retain(|(seq, _)| (durable_seq + 1..=goal_seq).contains(seq));
        if goal_seq > self.missing.back().map_or(durable_seq, |(seq, _)| *seq) {
            self.missing.push_back((goal_seq, since));
        }
        // A later transaction that is old enough says all that an earlier one does.
        while self.missing.get(1).is_some_and(|(_, since)| age_ms(*since, now) >= BEHIND_FROM_MS) {
            self.missing.pop_front();
        }
    }

    /// For how long the node has lacked a committed transaction, or a lower bound of at least `BEHIND_FROM_MS`.
    fn delay_ms(&self, now: Now) -> u64 {
        self.missing.front().map_or(0, |(_, since)| age_ms(*since, now))
    }

    fn note_step(&mut self, step: Step, durable_bytes: u64) {
        if self.missing.is_empty() {
            return self.steps.clear();
        }
        if let Some(last) =
            self.steps.back().copied().filter(|last| step.done_bytes <= last.done_bytes)
        {
            // A long transaction has arrived, and the disk takes its time. The link's rate says nothing about that.
            if step.done_bytes == last.done_bytes || step.at.since_ms(last.at) < LATE_FROM_MS {
                return;
            }
            self.steps = VecDeque::from([Step { done_bytes: durable_bytes, ..last }]);
            if step.done_bytes == durable_bytes {
                return;
            }
        }
        if self.delay_ms(step.at) < LATE_FROM_MS {
            self.steps.clear();
        }
        self.steps.push_back(step);
        while self.steps.get(1).is_some_and(|next| step.at.since_ms(next.at) >= RATE_WINDOW_MS) {
            self.steps.pop_front();
        }
    }

    /// None unless the node is late. `needs_ms` is 0 while nothing says how long it needs. `step_bytes`: the most that
    /// the write in progress has, if that is known.
    fn measure_backlog(
        &self,
        goal: Goal,
        step_bytes: Option<u64>,
        now: Now,
    ) -> Option<CatchUpReport> {
        let (first, last) = self.steps.front().zip(self.steps.back())?;
        if self.delay_ms(now) < LATE_FROM_MS {
            return None;
        }
        let gap_bytes = goal.file_bytes.saturating_sub(last.done_bytes);
        let mut report = CatchUpReport {
            is_behind: true,
            gap_bytes,
            waits_for_disk: self.disk_votes > 0,
            ..Default::default()
        };
        // A disk stores in batches, so the rate is that between two steps. A write that is not done may well take as
        // long again, and so may each further one.
        let (span_ms, stuck_ms) = (last.at.since_ms(first.at), now.since_ms(last.at));
        let step_bytes = step_bytes.filter(|_| stuck_ms >= BEHIND_FROM_MS).unwrap_or(u64::MAX);
        let least_ms = stuck_ms.max(scaled(gap_bytes, stuck_ms, step_bytes));
        if span_ms >= RATE_SPAN_MS_MIN {
            let done_bytes = last.done_bytes - first.done_bytes;
            report.own_bytes_per_s = scaled(done_bytes, 1000, span_ms);
            let grown_bytes = last.goal_bytes.saturating_sub(first.goal_bytes);
            report.clients_bytes_per_s = scaled(grown_bytes, 1000, span_ms);
            report.needs_ms = scaled(gap_bytes, span_ms, done_bytes).max(least_ms).max(1);
        } else if least_ms > CURRENT_MS_MAX {
            let grown_bytes = goal.file_bytes.saturating_sub(last.goal_bytes);
            report.clients_bytes_per_s = scaled(grown_bytes, 1000, stuck_ms);
            report.needs_ms = least_ms;
        }
        Some(report)
    }

    /// What the disk has stored in a second, between the oldest step and the newest.
    fn disk_bytes_per_s(&self) -> u64 {
        let Some((first, last)) = self.steps.front().zip(self.steps.back()) else { return 0 };
        let stored_bytes = last.stored_bytes.saturating_sub(first.stored_bytes);
        scaled(stored_bytes, 1000, last.at.since_ms(first.at).max(1))
    }

    fn next_currency(
        &self,
        backlog: Option<&CatchUpReport>,
        unstored_bytes: u64,
        now: Now,
    ) -> Currency {
        let Some(&CatchUpReport { needs_ms, own_bytes_per_s, .. }) = backlog else {
            return Currency::Current;
        };
        // The pieces that have arrived still need the disk, which may be slower than the link.
        let disk_bytes_per_s =
            if mutant!(PiecesProveDisk) { own_bytes_per_s } else { self.disk_bytes_per_s() };
        let is_stored_soon = unstored_bytes <= scaled(disk_bytes_per_s, CURRENT_AGAIN_MS_MAX, 1000);
        match self.currency {
            Currency::Current
                if needs_ms > CURRENT_MS_MAX && self.delay_ms(now) >= BEHIND_FROM_MS =>
            {
                Currency::BehindSince(now)
            }
            _ if (1..=CURRENT_AGAIN_MS_MAX).contains(&needs_ms) && is_stored_soon => {
                Currency::Current
            }
            currency => currency,
        }
    }
}

fn age_ms(since: Option<Now>, now: Now) -> u64 {
    since.map_or(u64::MAX, |since| now.since_ms(since))
}

/// `amount * factor / divisor`, within what a heartbeat may say of a time or a rate.
fn scaled(amount: u64, factor: u64, divisor: u64) -> u64 {
    const RESULT_MAX: u64 = 1 << 40;
    let result = u128::from(amount) * u128::from(factor) / u128::from(divisor);
    u64::try_from(result).unwrap_or(u64::MAX).min(RESULT_MAX)
}

/// Measures how much a node that keeps pace stores in a period. While writers never pause, such a node always lacks the
/// commits that are on their way, and an election need not wait for that gap to close.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Pace {
    /// The start of the present period.
    period: Option<Step>,
    /// What was stored in each of the last periods in which the node has kept pace, oldest first.
    stored_bytes: VecDeque<u64>,
}

impl Pace {
    fn observe(&mut self, goal_bytes: u64, done_bytes: u64, now: Now) {
        let next = Step { at: now, stored_bytes: done_bytes, done_bytes, goal_bytes };
        let period = *self.period.get_or_insert(next);
        let took_ms = now.since_ms(period.at);
        if took_ms < PACE_PERIOD_MS {
            return;
        }
        self.period = Some(next);
        if done_bytes < period.goal_bytes {
            return self.stored_bytes.clear();
        }
        if self.stored_bytes.len() == PACE_PERIODS {
            self.stored_bytes.pop_front();
        }
        let stored_bytes = done_bytes.saturating_sub(period.done_bytes);
        self.stored_bytes.push_back(scaled(stored_bytes, PACE_PERIOD_MS, took_ms));
    }

    /// The least of the periods, so that one large commit does not count. None unless the node keeps pace.
    fn bytes(&self) -> Option<u64> {
        self.stored_bytes.iter().copied().min().filter(|_| self.stored_bytes.len() == PACE_PERIODS)
    }

    fn needs_ms(&self, gap_bytes: u64) -> u64 {
        scaled(gap_bytes, PACE_PERIOD_MS, self.bytes().unwrap_or(0).max(PACE_BYTES_MIN))
    }
}

#[cfg(test)]
mod tests;
