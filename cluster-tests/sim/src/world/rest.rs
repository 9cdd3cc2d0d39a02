//! `ComesToRest`: once faults, clients and pending work have ended, the cluster does only its periodic work.
//!
//! That work is:
//!
//! * **Messages:** heartbeats with their reports, Raft's heartbeats and their answers, and a master's empty appends and
//!   their answers. Pulses and the pings of proxies are not messages between nodes, and are not counted.
//! * **Reads:** the check of the small files, twice a second. The Raft log is read back every ten minutes, and the
//!   scrub has a daily budget, so neither comes twice in a run.
//!
//! None of it needs an election or a Raft command.

use std::collections::BTreeMap;

use packmaster_proto::control::PeerMessage;
use packmaster_proto::control::peer_message::Kind;
use prost::Message;

use super::World;

/// The bounds apply to each window of this length: longer than the first pause of any retry in a simulation.
const WINDOW_SECONDS: u64 = 3;
/// One run of `LONG_REST_EVERY` must rest for so many windows in a row, to show work that comes back after a pause.
/// So must every cluster that waits for a decision, since it has reason to retry.
const LONG_REST_WINDOWS: u64 = 10;
const LONG_REST_EVERY: u64 = 8;
/// Time for pending work. A pack may wait 10 s for a slow node.
const PENDING_WORK_US: u64 = 90_000_000;

/// Work that has a bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Counter {
    Elections,
    Proposals,
    ReadBytes { node: usize },
    HeartbeatBytes { from: usize, to: usize },
    OtherSentBytes { from: usize, to: usize },
}

impl Counter {
    fn per_second_max(self) -> u64 {
        match self {
            Counter::Elections | Counter::Proposals => 0,
            Counter::ReadBytes { .. } => 20 << 10,
            Counter::HeartbeatBytes { .. } => 32 << 10,
            Counter::OtherSentBytes { .. } => 2 << 10,
        }
    }
}

/// What all nodes together have done, for stories.
#[derive(Clone, Copy, Debug, Default)]
pub struct Work {
    pub read_bytes: u64,
    pub elections: usize,
    pub proposals: usize,
    /// How often a master has said that it begins to hold commits for a mark or a pack.
    pub waits_for_space: u64,
    /// The commits whose clients have waited long for their acknowledgement, whatever the master says.
    pub slow_commits: u64,
}

impl Work {
    pub fn since(self, before: Work) -> Work {
        Work {
            read_bytes: self.read_bytes - before.read_bytes,
            elections: self.elections - before.elections,
            proposals: self.proposals - before.proposals,
            waits_for_space: self.waits_for_space - before.waits_for_space,
            slow_commits: self.slow_commits - before.slow_commits,
        }
    }
}

/// Counts the part of the work that shows in messages.
#[derive(Default)]
pub(super) struct MessageMeter {
    sent_bytes: BTreeMap<Counter, u64>,
    waits_for_space: u64,
    are_commits_held: bool,
    pub(super) slow_commits: u64,
}

impl MessageMeter {
    pub(super) fn on_send(&mut self, from: usize, to: usize, message: &PeerMessage) {
        let counter = match message.kind {
            Some(Kind::Pulse(_)) => return,
            Some(Kind::Beat(_)) => Counter::HeartbeatBytes { from, to },
            _ => Counter::OtherSentBytes { from, to },
        };
        *self.sent_bytes.entry(counter).or_default() += message.encoded_len() as u64;
        if let Some(Kind::Beat(beat)) = &message.kind
            && beat.open
        {
            let holds_commits = beat.pack_space.is_some_and(|space| space.holds_commits);
            self.waits_for_space += u64::from(holds_commits && !self.are_commits_held);
            self.are_commits_held = holds_commits;
        }
    }
}

impl World {
    pub(super) fn work(&self) -> Work {
        Work {
            read_bytes: self.hosts.iter().map(|host| host.medium.lock().read_bytes).sum(),
            elections: self.fences.len(),
            proposals: self.commands.len(),
            waits_for_space: self.message_meter.waits_for_space,
            slow_commits: self.message_meter.slow_commits,
        }
    }

    pub(super) fn check_comes_to_rest(&mut self, awaits_decision: bool) {
        self.clients.iter_mut().for_each(|client| client.quiet = true);
        let deadline = self.now + PENDING_WORK_US + self.backlog_us();
        let is_long = awaits_decision || self.rng.below(LONG_REST_EVERY) == 0;
        let windows = if is_long { LONG_REST_WINDOWS } else { 1 };
        while let Some((counter, count)) = (0..windows).find_map(|_| self.excess_in_next_window()) {
            assert!(
                self.now < deadline,
                "violated ComesToRest: long after the last client, {counter:?} (nodes counted from 0) reaches {count} \
                 within {WINDOW_SECONDS} s;{}",
                self.ledger.describe()
            );
        }
    }

    /// Runs until the end of a window, or until a counter exceeds its bound.
    fn excess_in_next_window(&mut self) -> Option<(Counter, u64)> {
        let before = self.counters();
        (0..4 * WINDOW_SECONDS).find_map(|_| {
            self.until(self.now + 250_000, |_| false);
            let since = |(counter, count)| (counter, count - before.get(&counter).unwrap_or(&0));
            let mut counts = self.counters().into_iter().map(since);
            counts.find(|(counter, count)| *count > counter.per_second_max() * WINDOW_SECONDS)
        })
    }

    fn counters(&self) -> BTreeMap<Counter, u64> {
        let mut counters = self.message_meter.sent_bytes.clone();
        counters.insert(Counter::Elections, self.fences.len() as u64);
        counters.insert(Counter::Proposals, self.commands.len() as u64);
        for (node, host) in self.hosts.iter().enumerate() {
            counters.insert(Counter::ReadBytes { node }, host.medium.lock().read_bytes);
        }
        counters
    }
}
