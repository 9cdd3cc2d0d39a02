//! How far each node of the busy world really lags, by its disk and by the rates of its parts.
//!
//! No node can know exactly how long it needs. So there are two bounds: a node is *too far behind* if it surely needs
//! longer than the stated bound, and it *may lag* unless it is surely near. Nothing here reads a status.

use std::collections::{BTreeMap, VecDeque};

use super::SECOND_US;
use crate::physics::{SCALE, us};
use crate::world::World;

/// The stated bound on a wait for a node to catch up.
pub(super) const CATCH_UP_US: u64 = 5 * SECOND_US;
/// For how long it may go unnoticed that a node is too far behind, and the same if its progress has paused.
const UNNOTICED_US: u64 = 2 * SECOND_US;
const UNNOTICED_IN_PAUSE_US: u64 = 5 * SECOND_US;
const LONG_WRITE_US: u64 = SECOND_US;
/// A node is near if it has all that was committed this long ago, or needs less than this for the rest. That is 2 s,
/// less the drift of the clocks and the time between two looks.
const NEAR_US: u64 = 1_700_000;

/// `Timing::disk_bytes_per_s_min`: a slower write cannot be told from one that hangs.
const STUCK_BYTES_PER_S: u64 = (8 << 20) / SCALE;

#[derive(Default)]
pub(super) struct Lags {
    /// What was committed at the looks of the last `NEAR_US`, and at one before them.
    committed: VecDeque<(u64, u64)>,
    of_nodes: BTreeMap<usize, Lag>,
    /// For each slow disk that has not been idle since: when its first write was due at `STUCK_BYTES_PER_S`.
    writes_due_us: BTreeMap<usize, u64>,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Lag {
    pub(super) too_far_since_us: Option<u64>,
    /// Since when it may lag. That lasts until it has all that is committed.
    pub(super) may_lag_since_us: Option<u64>,
    /// These two look back to when it last had all that was committed. A long write shows no progress, and neither
    /// does a link that still carries the appends of an earlier epoch.
    had_pause: bool,
    slowest_bytes_per_s: Option<u64>,
}

impl Lag {
    /// For how long it may go unnoticed that the node is too far behind.
    pub(super) fn unnoticed_us(self) -> u64 {
        if self.had_pause { UNNOTICED_IN_PAUSE_US } else { UNNOTICED_US }
    }
}

impl World {
    pub(super) fn lag_of(&self, node: usize) -> Lag {
        self.busy.lags.of_nodes.get(&node).copied().unwrap_or_default()
    }

    /// Whether the status may deny that the node is near. Unless the clients of the busy world write, that is known
    /// only of a node that lacks commits while a story has slowed its disk or its link.
    pub(in crate::world) fn may_lag(&self, node: usize) -> Option<bool> {
        if self.busy.load.is_none() && self.has_slow_parts() {
            let usual = self.usual_speeds();
            let is_slow = self.disk_rate(node) < usual.disk
                || self.link_rate((self.last_master(), node)) < usual.line;
            return (is_slow && !self.has_reached(node, self.committed_seq())).then_some(true);
        }
        self.busy.load.map(|_| {
            self.is_down(node)
                || self.may_seem_stuck(node)
                || self.lag_of(node).may_lag_since_us.is_some()
        })
    }

    /// Whether the node's disk is so late with its tasks that the node may take it for failed.
    pub(super) fn may_seem_stuck(&self, node: usize) -> bool {
        self.busy.lags.writes_due_us.get(&node).is_some_and(|due_us| due_us + NEAR_US <= self.now)
    }

    pub(super) fn note_lags(&mut self) {
        let (now, seq) = (self.now, self.committed_seq());
        let committed = &mut self.busy.lags.committed;
        let last_look_seq = committed.back().map_or(seq, |(_, seq)| *seq);
        committed.push_back((now, seq));
        while committed.get(1).is_some_and(|(at_us, _)| at_us + NEAR_US <= now) {
            committed.pop_front();
        }
        let old_seq = committed[0].1;
        for node in self.data_hosts() {
            let has_all = self.has_reached(node, last_look_seq);
            let before = if has_all { Lag::default() } else { self.lag_of(node) };
            let lag = self.next_lag(node, before, old_seq);
            self.busy.lags.of_nodes.insert(node, lag);
            self.note_writes_due(node);
        }
    }

    fn note_writes_due(&mut self, node: usize) {
        let due_us = self.now + us(self.running_write(node).bytes, STUCK_BYTES_PER_S);
        if self.unwritten_bytes(node) == 0 || self.disk_rate(node) >= 2 * STUCK_BYTES_PER_S {
            self.busy.lags.writes_due_us.remove(&node);
        } else {
            self.busy.lags.writes_due_us.entry(node).or_insert(due_us);
        }
    }

    fn next_lag(&self, node: usize, before: Lag, old_seq: u64) -> Lag {
        let rate = self.disk_rate(node).min(self.link_rate((self.last_master(), node)));
        let slowest = before.slowest_bytes_per_s.map_or(rate, |slowest| slowest.min(rate));
        let is_too_far = self.least_catch_up_us(node) > CATCH_UP_US;
        let may_lag = is_too_far
            || (!self.has_reached(node, old_seq) && self.most_catch_up_us(node, slowest) > NEAR_US);
        let write = self.running_write(node);
        let has_election =
            self.fences.last().is_some_and(|(at_us, _)| self.now < at_us + SECOND_US);
        Lag {
            too_far_since_us: is_too_far.then(|| before.too_far_since_us.unwrap_or(self.now)),
            may_lag_since_us: before.may_lag_since_us.or(may_lag.then_some(self.now)),
            had_pause: before.had_pause || write.left_us > LONG_WRITE_US || has_election,
            slowest_bytes_per_s: Some(slowest),
        }
    }

    /// The node needs at least this long for what is committed, if the rates stay.
    fn least_catch_up_us(&self, node: usize) -> u64 {
        let gap_bytes = self.ledger.bytes_lacking(node, self.committed_seq()).unwrap_or(0);
        let write = self.running_write(node);
        let link_rate = self.link_rate((self.last_master(), node));
        // No node can measure a disk to which a slow link brings nothing to write.
        let is_disk_unseen =
            self.unwritten_bytes(node) == 0 && link_rate < self.usual_speeds().line;
        let disk_us = match gap_bytes {
            0 => 0,
            _ if is_disk_unseen => 0,
            _ => write.left_us + us(gap_bytes.saturating_sub(write.bytes), self.disk_rate(node)),
        };
        // Most pieces of one commit may have arrived.
        let arrived_bytes = self.unwritten_bytes(node) + self.load().commit_bytes_max();
        disk_us.max(us(gap_bytes.saturating_sub(arrived_bytes), link_rate))
    }

    /// The time for all that the master has or is about to take, one after the other on link and disk.
    fn most_catch_up_us(&self, node: usize, bytes_per_s: u64) -> u64 {
        let newest_seq = (0..self.hosts.len()).map(|node| self.ledger.last_seq(node)).max();
        let is_same = self.generation_of(node) == self.generation_of(self.last_master());
        let gap_bytes =
            self.ledger.bytes_lacking(node, newest_seq.unwrap_or(0)).filter(|_| is_same);
        gap_bytes
            .map_or(u64::MAX, |bytes| 2 * us(bytes + self.load().commit_bytes_max(), bytes_per_s))
    }
}
