//! Finds a silent master *overdue* within some tens of milliseconds, by asking it.
//!
//! An election takes a few milliseconds, and costs no client an error. So a needless election is cheaper than waiting
//! until the master is certainly gone. A master that has just worked for clients is asked after a short silence, an
//! idle master when its pulse is missing. The master's core answers or, if the core is busy, its next pulse does. The
//! master is overdue after two unanswered questions. A question counts only if this node has woken on time to look for
//! the answer, since all others seem silent to a node that stalls.
//!
//! The timeout for answers grows with the round trip and the delays of the last seconds, and with each needless
//! election: one after which the master was back at once. A long stall changes nothing, since that election has saved
//! time. An election also cancels a pack, so during a pack only `silence` applies.

use serde::{Deserialize, Serialize};

use crate::delays::{PULSE_EVERY_MS, RetryTimer};
use crate::types::{NodeId, Now};

/// The silence after which a master is asked: if it has just worked for clients, and otherwise.
const PROBE_BUSY_MASTER_AFTER_MS: u64 = 15;
const PROBE_IDLE_MASTER_AFTER_MS: u64 = PULSE_EVERY_MS + 10;
const UNANSWERED_PROBES_MAX: u64 = 2;
/// The timeout for each answer is at least this, and at least `WORST_DELAY_FACTOR` times the worst recent delay.
const ANSWER_TIMEOUT_MS_MIN: u64 = 20;
const WORST_DELAY_FACTOR: u64 = 2;
const MEASURE_ROUND_TRIP_EVERY_MS: u64 = 1000;
/// The first needless election adds this to the limit, about what it has cost. Each further one doubles the addition.
const NEEDLESS_ELECTION_PENALTY_MS: u64 = 10;
/// The addition is halved after this time without a needless election.
const PENALTY_HALF_LIFE_MS: u64 = 1_800_000;

/// When something last arrived from a peer, and how late its messages have been.
#[derive(Clone, Copy)]
pub struct PeerActivity {
    pub last_heard: Now,
    /// The worst recent delay of a pulse or an answer.
    pub worst_delay_ms: u64,
}

/// What the caller must do.
#[derive(Debug, PartialEq, Eq)]
pub enum WatchAction {
    Ask,
    Overdue { silent_ms: u64 },
}

/// Probes a silent master, and decides when the master is overdue.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct MasterSilenceWatch {
    master: Option<WatchedMaster>,
    overdue_master: Option<OverdueMaster>,
    /// What needless elections have added to the limit, and when that was last raised.
    timeout_penalty: (u64, Now),
    next_check_us: Option<u64>,
}

/// The watched master, and the questions that it has not answered.
#[derive(Debug, Default, Serialize, Deserialize)]
struct WatchedMaster {
    id: NodeId,
    has_client_traffic: bool,
    /// Number of unanswered questions in the present silence, and when the last one was sent.
    unanswered_probes: Option<(u64, Now)>,
    oldest_unanswered_probe_at: Option<Now>,
    has_ever_answered: bool,
    periodic_probe_timer: RetryTimer,
}

/// A master that this node has found overdue.
#[derive(Debug, Serialize, Deserialize)]
struct OverdueMaster {
    id: NodeId,
    /// If the master is back before this time, an election was needless.
    false_alarm_deadline_us: u64,
    was_heard_again: bool,
}

impl MasterSilenceWatch {
    /// Sets the master to watch; None unless it is another node and no election is in progress.
    pub fn set_master(&mut self, id: Option<NodeId>, now: Now) {
        self.next_check_us = None;
        if self.master.as_ref().map(|master| master.id) != id {
            self.master = id.map(|id| WatchedMaster { id, ..WatchedMaster::default() });
        }
        let Some(verdict) = &self.overdue_master else { return };
        if verdict.was_heard_again && id != Some(verdict.id) && !mutant!(ElectionsCostNothing) {
            self.timeout_penalty =
                ((2 * self.timeout_penalty_ms(now)).max(NEEDLESS_ELECTION_PENALTY_MS), now);
            self.overdue_master = None;
        } else if now.mono_us >= verdict.false_alarm_deadline_us {
            self.overdue_master = None;
        }
    }

    fn timeout_penalty_ms(&self, now: Now) -> u64 {
        self.timeout_penalty.0
            >> (now.since_ms(self.timeout_penalty.1) / PENALTY_HALF_LIFE_MS).min(63)
    }

    fn watched_master_mut(&mut self, id: NodeId) -> Option<&mut WatchedMaster> {
        self.master.as_mut().filter(|master| master.id == id)
    }

    pub fn on_sign_of_life(&mut self, id: NodeId, now: Now) {
        self.watched_master_mut(id).into_iter().for_each(|master| master.unanswered_probes = None);
        if let Some(verdict) = self.overdue_master.as_mut().filter(|verdict| verdict.id == id) {
            verdict.was_heard_again |= now.mono_us < verdict.false_alarm_deadline_us;
        }
    }

    pub fn on_client_traffic(&mut self, id: NodeId) {
        self.watched_master_mut(id).into_iter().for_each(|master| master.has_client_traffic = true);
    }

    /// Records an answer of the master. Returns how many milliseconds it has taken.
    pub fn on_probe_answered(&mut self, id: NodeId, now: Now) -> Option<u64> {
        let master = self.watched_master_mut(id)?;
        let sent_at = master.oldest_unanswered_probe_at.take()?;
        master.has_ever_answered = true;
        Some(now.since_ms(sent_at))
    }

    /// Decides whether to ask the master or to declare it overdue. To be called after `set_master`, unless the master
    /// is overdue already. Does not declare it overdue if the timeouts for its answers add up to `silence_ms` or more.
    pub fn probe_or_declare_overdue(
        &mut self,
        activity: PeerActivity,
        silence_ms: u64,
        now: Now,
    ) -> Option<WatchAction> {
        let added_ms = self.timeout_penalty_ms(now);
        let master = self.master.as_mut()?;
        let answer_ms = ANSWER_TIMEOUT_MS_MIN.max(WORST_DELAY_FACTOR * activity.worst_delay_ms)
            + added_ms / UNANSWERED_PROBES_MAX;
        let applies = master.has_ever_answered && UNANSWERED_PROBES_MAX * answer_ms < silence_ms;
        let due_us = match master.unanswered_probes {
            Some((_, sent_at)) => sent_at.mono_us + answer_ms * 1000,
            None if master.has_client_traffic => {
                activity.last_heard.mono_us + 1000 * PROBE_BUSY_MASTER_AFTER_MS
            }
            None => activity.last_heard.mono_us + 1000 * PROBE_IDLE_MASTER_AFTER_MS,
        };
        if applies && now.mono_us >= due_us {
            let is_on_time = now.mono_us - due_us < answer_ms * 1000 / 2;
            let unanswered =
                master.unanswered_probes.map_or(0, |(before, _)| before + u64::from(is_on_time));
            if unanswered == UNANSWERED_PROBES_MAX {
                let silent_ms = now.since_ms(activity.last_heard);
                self.overdue_master = Some(OverdueMaster {
                    id: master.id,
                    false_alarm_deadline_us: now.mono_us + silent_ms * 1000,
                    was_heard_again: false,
                });
                return Some(WatchAction::Overdue { silent_ms });
            }
            master.unanswered_probes = Some((unanswered, now));
            master.has_client_traffic = false;
            self.next_check_us = Some(now.mono_us + answer_ms * 1000);
        } else {
            self.next_check_us = applies.then_some(due_us);
            if !master.periodic_probe_timer.is_due(MEASURE_ROUND_TRIP_EVERY_MS, now) {
                return None;
            }
        }
        master.periodic_probe_timer = RetryTimer::since(now);
        master.oldest_unanswered_probe_at.get_or_insert(now);
        Some(WatchAction::Ask)
    }

    /// When `probe_or_declare_overdue` must be called, in microseconds of the monotonic clock.
    pub fn next_check_us(&self) -> Option<u64> {
        self.next_check_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MASTER: NodeId = NodeId(2);

    fn at(ms: u64) -> Now {
        Now { mono_us: ms * 1000, wall_us: 0 }
    }

    /// A busy master falls silent at `from_ms`, and this node looks this often. Returns the silence after which it is
    /// overdue.
    fn overdue_after(
        watch: &mut MasterSilenceWatch,
        from_ms: u64,
        worst_delay_ms: u64,
        every_ms: usize,
    ) -> Option<u64> {
        let activity = PeerActivity { last_heard: at(from_ms), worst_delay_ms };
        watch.set_master(Some(MASTER), activity.last_heard);
        assert_eq!(
            watch.probe_or_declare_overdue(activity, 500, activity.last_heard),
            Some(WatchAction::Ask)
        );
        watch.on_probe_answered(MASTER, activity.last_heard);
        watch.on_client_traffic(MASTER);
        (0..1000).step_by(every_ms).find(|ms| {
            matches!(
                watch.probe_or_declare_overdue(activity, 500, at(from_ms + ms)),
                Some(WatchAction::Overdue { .. })
            )
        })
    }

    #[test]
    fn the_limit_grows_with_the_delays_and_a_node_that_stalls_finds_nothing() {
        let after = |delay_ms, every_ms| {
            overdue_after(&mut MasterSilenceWatch::default(), 0, delay_ms, every_ms)
        };
        assert_eq!(
            [after(1, 1), after(30, 1), after(200, 1), after(1, 40)],
            [Some(55), Some(135), None, None]
        );
    }

    #[test]
    fn only_an_election_after_which_the_master_is_back_at_once_widens_the_limit() {
        let mut watch = MasterSilenceWatch::default();
        let mut stall = |from_ms, for_ms| {
            let after_ms = overdue_after(&mut watch, from_ms, 0, 1).unwrap();
            watch.set_master(None, at(from_ms + after_ms));
            watch.on_sign_of_life(MASTER, at(from_ms + for_ms));
            watch.set_master(None, at(from_ms + for_ms));
            after_ms
        };
        let limits = [
            (0, 300),
            (10_000, 100),
            (20_000, 100),
            (30_000, 100),
            (40_000, 300),
            (30_100 + 2 * PENALTY_HALF_LIFE_MS, 300),
        ];
        assert_eq!(
            limits.map(|(from_ms, for_ms)| stall(from_ms, for_ms)),
            [55, 55, 65, 75, 95, 65]
        );
    }
}
