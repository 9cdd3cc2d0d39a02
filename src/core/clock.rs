//! Decides what time it is, when one clock may be wrong.
//!
//! A node uses the time on which a majority of the voters' clocks agrees. The clocks of the others come with their
//! heartbeats, so nothing waits for them. Without such a majority, the last agreed time runs on by the monotonic clock.
//!
//! Deleting by age needs more, since the majority may be a single node. So ages are measured with a second time, which
//! ignores a forward jump until the new time has held (`ClockJumpFilter`).
//!
//! A clock is represented by its offset: the wall time minus this process's monotonic time.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::replication::quorum::majority;
use crate::types::{NodeId, Now};

/// Clocks agree if they differ by at most this. A heartbeat that was delayed looks like a clock that is behind.
pub const CLOCK_SKEW_US_MAX: u64 = 5_000_000;
/// A jump is accepted once the new time has lasted as long as the size of the jump, or this long if that is shorter.
pub const JUMP_ACCEPTED_AFTER_US_MAX: u64 = 86_400_000_000;
/// At a start, the clock is trusted if it shows at most this much after the last known time.
pub const START_GRACE_US: u64 = 3_600_000_000;
/// For how long the clock reading in a heartbeat stays valid.
const SAMPLE_VALID_MS: u64 = 10_000;
/// The clocks are compared this often, and at once if this node's has jumped.
const COMPARE_EVERY_MS: u64 = 100;

fn clock_offset_us(now: Now) -> i64 {
    now.wall_us.wrapping_sub(now.mono_us) as i64
}

fn wall_us(offset: i64, now: Now) -> u64 {
    now.mono_us.saturating_add_signed(offset)
}

fn agree(one: i64, other: i64) -> bool {
    one.abs_diff(other) <= CLOCK_SKEW_US_MAX
}

/// The time for a transaction whose predecessor has the time `last_us`. Times in a file never decrease.
///
/// A step of exactly one microsecond marks a time that is known to be false (see [`is_time_marked_wrong`]).
fn transaction_time_us(last_us: u64, now_us: u64) -> u64 {
    match now_us.checked_sub(last_us) {
        Some(1) => last_us,
        Some(_) => now_us,
        None if last_us - now_us > CLOCK_SKEW_US_MAX => last_us.saturating_add(1),
        None => last_us.saturating_add(2),
    }
}

/// Whether the master's clock was far behind `last_us` when it gave the next transaction `time_us`.
pub fn is_time_marked_wrong(last_us: u64, time_us: u64) -> bool {
    time_us.checked_sub(last_us) == Some(1)
}

/// Follows a clock, except for its recent jumps.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct ClockJumpFilter {
    believed: i64,
    /// The clock's present offset if it differs from `believed`, and when it was first seen.
    jump: Option<(i64, Now)>,
    /// Since this process started, the clock has agreed with `believed` at least once.
    has_ever_matched_clock: bool,
}

impl ClockJumpFilter {
    /// Creates the filter at a start. `last_known_us` is the newest time from before this process; 0 if there is none.
    pub fn at_process_start(now: Now, last_known_us: u64) -> ClockJumpFilter {
        let limit = match last_known_us {
            0 => u64::MAX,
            known_us => known_us.saturating_add(START_GRACE_US),
        };
        let believed = clock_offset_us(Now { wall_us: now.wall_us.min(limit), ..now });
        ClockJumpFilter { believed, jump: None, has_ever_matched_clock: false }
    }

    /// Takes a reading of the clock.
    pub fn observe(&mut self, now: Now) {
        let present = clock_offset_us(now);
        let since = self.jump.filter(|(to, _)| agree(*to, present)).map_or(now, |(_, since)| since);
        let has_held = now.since_ms(since) * 1000
            >= present.abs_diff(self.believed).min(JUMP_ACCEPTED_AFTER_US_MAX);
        if agree(present, self.believed) || has_held {
            *self = ClockJumpFilter { believed: present, jump: None, has_ever_matched_clock: true };
        } else {
            self.jump = Some((present, since));
        }
    }

    /// The time up to which ages are measured: the clock's time, or its time without a recent jump if that is earlier.
    pub fn wall_us_for_ages(&self, now: Now) -> u64 {
        self.jump.map_or(now.wall_us, |_| now.wall_us.min(wall_us(self.believed, now)))
    }
}

/// What a node knows of all clocks.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct ClusterClockEstimator {
    /// This node's own clock in the present step.
    own_reading: Now,
    /// The clocks of the other nodes, and when each was reported.
    offsets_by_peer: BTreeMap<NodeId, (i64, Now)>,
    last_compared_at: Option<Now>,
    /// The offset of the clock in use; `None` if that is this node's own clock.
    chosen_offset_us: Option<i64>,
    last_agreed_offset_us: Option<i64>,
    /// The jump filter for the agreed time. `None` until a majority has agreed.
    jump_filter: Option<ClockJumpFilter>,
    was_confirmed_by_peers: bool,
    /// Other clocks are known, but no majority agrees.
    is_disputed: bool,
    /// The last time that the previous process trusted, if it has stored one.
    last_run_trusted_us: Option<u64>,
}

impl ClusterClockEstimator {
    pub fn own_wall_us(&self) -> u64 {
        self.own_reading.wall_us
    }

    pub fn set_last_run_trusted_us(&mut self, believed_us: u64) {
        self.last_run_trusted_us = Some(believed_us);
    }

    pub fn on_peer_clock(&mut self, from: NodeId, wall_us: u64) {
        let offset_us = clock_offset_us(Now { wall_us, ..self.own_reading });
        if self.offsets_by_peer.insert(from, (offset_us, self.own_reading)).is_none() {
            self.last_compared_at = None;
        }
    }

    /// Begins a step. Returns whether `choose_majority_clock` must be called.
    pub fn set_own_clock(&mut self, own: Now) -> bool {
        self.own_reading = own;
        self.last_compared_at.is_none_or(|last| {
            own.since_ms(last) >= COMPARE_EVERY_MS
                || !agree(clock_offset_us(last), clock_offset_us(own))
        })
    }

    /// Compares the voters' clocks, and chooses one to use. `last_us` is the time of this node's newest transaction.
    pub fn choose_majority_clock(&mut self, me: NodeId, voters: &[NodeId], last_us: u64) {
        let now = self.own_reading;
        let own = clock_offset_us(self.own_reading);
        self.last_compared_at = Some(now);
        self.offsets_by_peer.retain(|_, (_, at)| now.since_ms(*at) < SAMPLE_VALID_MS);
        let clock_of =
            |id: &NodeId| if *id == me { Some(own) } else { Some(self.offsets_by_peer.get(id)?.0) };
        let votes = Vec::from_iter(voters.iter().filter_map(clock_of));
        let candidates = || [own].into_iter().chain(votes.iter().copied());
        let agreed = candidates().find(|clock| {
            votes.iter().filter(|vote| agree(**vote, *clock)).count() >= majority(voters.len())
        });
        let last = clock_offset_us(Now { wall_us: last_us, ..now });
        let nearest = candidates().min_by_key(|clock| clock.abs_diff(last));
        let best = agreed.or(self.last_agreed_offset_us).or(nearest);
        self.chosen_offset_us =
            best.filter(|clock| !agree(*clock, own) && !mutant!(OwnClockBelieved));

        self.is_disputed = agreed.is_none() && votes.len() > 1;
        let Some(agreed) = agreed else { return };
        self.last_agreed_offset_us = Some(agreed);
        let now = self.now();
        // Several clocks that agree at a start need no further proof.
        if voters.len() > 1 && !self.was_confirmed_by_peers {
            self.was_confirmed_by_peers = true;
            self.jump_filter = Some(ClockJumpFilter::at_process_start(now, 0));
        }
        let known_us = self.last_run_trusted_us.unwrap_or(last_us);
        self.jump_filter
            .get_or_insert_with(|| ClockJumpFilter::at_process_start(now, known_us))
            .observe(now);
    }

    /// The time of the present step.
    pub fn now(&self) -> Now {
        let wall_us = self
            .chosen_offset_us
            .map_or(self.own_reading.wall_us, |clock| wall_us(clock, self.own_reading));
        Now { wall_us, ..self.own_reading }
    }

    /// The time for a transaction whose predecessor has the time `last_us`. A node that has not seen another clock
    /// since its start hardly advances the time, since a false time in the future would stay in the file.
    pub fn next_transaction_us(&self, last_us: u64) -> u64 {
        let is_unchecked = self.last_agreed_offset_us.is_none() && !self.is_disputed && last_us > 0;
        transaction_time_us(last_us, if is_unchecked { last_us - 1 } else { self.now().wall_us })
    }

    /// The time up to which ages are measured.
    pub fn wall_us_for_ages(&self) -> u64 {
        self.jump_filter.map_or(0, |filter| filter.wall_us_for_ages(self.now()))
    }

    /// The creation time to record for something new. A recent backward jump of the clock does not make it look older.
    pub fn wall_us_for_new_item(&self) -> u64 {
        let now = self.now();
        let jumped = self.jump_filter.filter(|filter| filter.jump.is_some());
        now.wall_us.max(jumped.map_or(0, |filter| wall_us(filter.believed, now)))
    }

    pub fn why_time_is_in_doubt(&self) -> Option<String> {
        if self.is_disputed {
            return Some("no majority of the nodes' clocks agrees".to_owned());
        }
        let filter = self.jump_filter.filter(|filter| filter.has_ever_matched_clock)?;
        let seconds = filter.jump?.0.saturating_sub(filter.believed) / 1_000_000;
        Some(format!("the clock has jumped by {seconds:+} s"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;
    const DAY: i64 = 86_400;
    const START: i64 = 20_000 * DAY;

    /// Node 1 among `voters`. Times are seconds after `START`.
    struct Fixture {
        clock: ClusterClockEstimator,
        voters: Vec<NodeId>,
        passed: i64,
        last_commit: i64,
    }

    impl Fixture {
        fn new(voters: u64) -> Fixture {
            let voters = (1..=voters).map(NodeId).collect();
            Fixture { clock: ClusterClockEstimator::default(), voters, passed: 0, last_commit: 0 }
        }

        /// Takes the errors of the clocks that are heard. Returns those of the node's time, and of its time for ages.
        fn after(&mut self, seconds: i64, errors: &[i64]) -> (i64, i64) {
            self.passed += seconds;
            let shown = |error: i64| (START + self.passed + error) as u64 * SECOND;
            self.clock.set_own_clock(Now {
                mono_us: self.passed as u64 * SECOND,
                wall_us: shown(errors[0]),
            });
            for (id, error) in (2..).zip(&errors[1..]) {
                self.clock.on_peer_clock(NodeId(id), shown(*error));
            }
            self.clock.choose_majority_clock(
                NodeId(1),
                &self.voters,
                (START + self.last_commit) as u64 * SECOND,
            );
            let error = |time_us: u64| (time_us / SECOND) as i64 - START - self.passed;
            (error(self.clock.now().wall_us), error(self.clock.wall_us_for_ages()))
        }
    }

    #[test]
    fn one_wrong_clock_of_three_is_ignored_also_while_a_node_is_down() {
        for error in [DAY, -DAY, 365 * DAY, 20] {
            let mut node = Fixture::new(3);
            assert_eq!(node.after(1, &[error, 0, 0]), (0, 0));
            assert_eq!(node.after(1, &[0, error, 0]), (0, 0));
            assert_eq!(node.clock.why_time_is_in_doubt(), None);
            assert_eq!(node.after(3 * DAY, &[error, 0]), (0, 0));
            assert!(node.clock.why_time_is_in_doubt().is_some());
            assert_eq!(node.after(3 * DAY, &[error]), (0, 0));
        }
    }

    #[test]
    fn two_clocks_that_have_never_agreed_measure_no_age() {
        let mut node = Fixture::new(3);
        assert_eq!(node.after(1, &[DAY, 0]), (0, -START - 1));
    }

    #[test]
    fn a_jump_counts_for_ages_only_when_it_has_held() {
        let mut node = Fixture::new(1);
        assert_eq!(node.after(1, &[0]), (0, 0));
        assert_eq!(node.after(1, &[365 * DAY]), (365 * DAY, 0));
        assert_eq!(
            node.clock.why_time_is_in_doubt().unwrap(),
            "the clock has jumped by +31536000 s"
        );
        assert_eq!(node.after(60, &[-DAY]), (-DAY, -DAY));
        assert_eq!(node.clock.wall_us_for_new_item() / SECOND, (START + node.passed) as u64);
        assert_eq!(node.after(1, &[0]), (0, 0));
        assert_eq!(node.after(1, &[2 * DAY]), (2 * DAY, 0));
        assert_eq!(node.after(DAY - 1, &[2 * DAY]), (2 * DAY, 0));
        assert_eq!(node.after(1, &[2 * DAY]), (2 * DAY, 2 * DAY));
    }

    #[test]
    fn a_single_node_that_starts_long_after_its_last_commit_measures_ages_from_there() {
        let mut node = Fixture::new(1);
        assert_eq!(node.after(0, &[365 * DAY]), (365 * DAY, 3600));
        assert_eq!(
            node.clock.why_time_is_in_doubt(),
            None,
            "that is also what a long pause looks like"
        );
    }

    #[test]
    fn a_commit_under_the_wrong_clock_does_not_confirm_it_at_the_next_start() {
        let mut node = Fixture::new(1);
        node.last_commit = 30 * DAY;
        node.clock.set_last_run_trusted_us(START as u64 * SECOND);
        assert_eq!(node.after(0, &[30 * DAY]), (30 * DAY, 3600));
    }

    #[test]
    fn only_a_clock_that_is_far_behind_marks_a_transaction() {
        let last_us = 100 * SECOND;
        for now_us in [0, 94 * SECOND, 96 * SECOND, last_us - 1, last_us, last_us + 1, 200 * SECOND]
        {
            let time_us = transaction_time_us(last_us, now_us);
            assert!(time_us >= last_us);
            assert_eq!(is_time_marked_wrong(last_us, time_us), now_us < 95 * SECOND, "{now_us}");
        }
    }
}
