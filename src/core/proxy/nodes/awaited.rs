//! How long the proxy has waited for what its node owes it.
//!
//! The time in which a request or its answer is on the link does not count against the node. So a wait is measured by
//! the pings that were sent after it began (`flow`). Where the master is the cause, it reports its progress
//! (`role::open::progress`).

use super::flow::EchoInterval;
use crate::delays::{NODE_STUCK_MS, PING_EVERY_MS};
use crate::types::{Now, Seq};

/// The time limit doubles with each change of the node that does not help, at most this many times.
const STUCK_TIMEOUT_DOUBLINGS_MAX: u32 = 6;
/// A proxy is not ready if no data that it waits for has moved for this long, through any node.
pub(super) const NO_DATA_TIMEOUT_MS: u64 = 5000;
/// A core copies and hashes a commit in steps during which it reports nothing. It gets a millisecond for this many
/// bytes, which is ten times what it needs. This is no time for links or disks.
const STEP_BYTES_PER_MS: u64 = 20 << 10;

/// What the proxy waits for.
pub struct OutstandingProxyRequests {
    pub is_registered: bool,
    /// The ids of the oldest request and the oldest load.
    pub oldest_request_and_load_ids: [Option<u64>; 2],
    /// The oldest request is a commit that the feed has brought. With durability `all` it may wait for a voter.
    pub is_oldest_commit_stored: bool,
    pub pending_commit_bytes: u64,
    pub feed_seq: Seq,
}

/// The time for which a node could have sent something, and has not.
#[derive(Clone, Copy)]
struct Wait {
    since: Now,
    counted_us: u64,
    /// When the last ping was answered that was sent during this wait.
    last_echo: Option<Now>,
}

impl Wait {
    fn new(now: Now) -> Wait {
        Wait { since: now, counted_us: 0, last_echo: None }
    }

    /// Pings that have waited behind an upload are answered all at once, so the shorter of the two intervals counts.
    fn on_echo(&mut self, interval: EchoInterval, now: Now) {
        let from_us = interval.from_us.max(self.since.mono_us);
        if interval.to_us > from_us {
            self.counted_us += (interval.to_us - from_us).min(interval.answers_apart_us);
            self.last_echo = Some(now);
        }
    }

    fn ms(&self, now: Now) -> u64 {
        if mutant!(TransferCountsAsWait) {
            return now.since_ms(self.since);
        }
        let since_echo_ms = self.last_echo.map_or(0, |at| now.since_ms(at).min(PING_EVERY_MS));
        self.counted_us / 1000 + since_echo_ms
    }
}

/// Since when the followed node owes an answer of the master, a record, or a transaction that another node has.
#[derive(Default)]
pub struct AwaitedAnswerTimes {
    answer: Option<Wait>,
    record: Option<Wait>,
    feed_seq: Option<(Seq, Wait)>,
    oldest_request_and_load_ids: [Option<u64>; 2],
    /// Changes of the node since the oldest request or load was answered.
    pub(super) fruitless_switch_count: u32,
    /// The time for which a core may be busy with the pending commits.
    pub(super) long_step_ms: u64,
    /// The time that the cluster's slow disks and links may add to an answer, as its nodes report it.
    pub(super) slow_cluster_extra_ms: u64,
    /// Since when the oldest request, the oldest load and the feed have not advanced, through whichever node.
    no_progress_since: [Option<(u64, Now)>; 3],
    is_data_overdue: bool,
}

impl AwaitedAnswerTimes {
    pub fn on_answer(&mut self) {
        self.answer = None;
    }

    /// The master has a request and works on it, or lets it wait for a turn. So the way to the master is open.
    pub fn on_request_held_by_master(&mut self) {
        self.no_progress_since[0] = None;
    }

    pub fn on_loaded(&mut self) {
        self.record = None;
        self.no_progress_since[1] = None;
    }

    /// The link carries data, and everything else waits behind that.
    pub(super) fn on_backlog_moved(&mut self) {
        self.no_progress_since = Default::default();
    }

    /// The followed node has answered a ping.
    pub(super) fn on_echo(&mut self, interval: EchoInterval, now: Now) {
        let feed = self.feed_seq.as_mut().map(|(_, wait)| wait);
        for wait in [self.answer.as_mut(), self.record.as_mut(), feed].into_iter().flatten() {
            wait.on_echo(interval, now);
        }
    }

    /// Whether nodes answer pings, but the data that clients wait for does not arrive.
    pub fn is_data_overdue(&self) -> bool {
        self.is_data_overdue
    }

    pub(super) fn update_data_overdue(
        &mut self,
        pending: &OutstandingProxyRequests,
        newest: Seq,
        now: Now,
    ) {
        let [request, load] = pending.oldest_request_and_load_ids;
        let request = if pending.is_oldest_commit_stored { None } else { request };
        let awaited = [request, load, (pending.feed_seq < newest).then_some(pending.feed_seq.0)];
        for (unchanged, awaited) in self.no_progress_since.iter_mut().zip(awaited) {
            *unchanged = awaited
                .map(|id| unchanged.filter(|(before, _)| *before == id).unwrap_or((id, now)));
        }
        let limit_ms = NO_DATA_TIMEOUT_MS + self.long_step_ms + self.slow_cluster_extra_ms;
        let mut waits = self.no_progress_since.iter().flatten();
        self.is_data_overdue = waits.any(|(_, since)| now.since_ms(*since) >= limit_ms);
    }

    pub(super) fn reset_timers(&mut self) {
        self.answer = None;
        self.record = None;
        self.feed_seq = None;
    }

    pub(super) fn is_stuck(
        &mut self,
        pending: &OutstandingProxyRequests,
        newest: Seq,
        now: Now,
    ) -> bool {
        let oldest = pending.oldest_request_and_load_ids;
        let before = std::mem::replace(&mut self.oldest_request_and_load_ids, oldest);
        if before.iter().zip(oldest).all(|(before, now)| now.is_none() || *before != now) {
            self.fruitless_switch_count = 0;
        }
        self.long_step_ms = pending.pending_commit_bytes / STEP_BYTES_PER_MS;
        let [request, load] = oldest;
        let awaits_answer = request.is_some() || !pending.is_registered;
        self.answer = awaits_answer.then(|| self.answer.unwrap_or(Wait::new(now)));
        self.record = load.is_some().then(|| self.record.unwrap_or(Wait::new(now)));
        let mut owed = [self.feed_seq, Some((newest, Wait::new(now)))].into_iter().flatten();
        self.feed_seq = owed.find(|(seq, _)| *seq > pending.feed_seq);
        let limit_ms = (NODE_STUCK_MS + self.long_step_ms + self.slow_cluster_extra_ms)
            << self.fruitless_switch_count.min(STUCK_TIMEOUT_DOUBLINGS_MAX);
        let waits = [self.answer, self.record, self.feed_seq.map(|(_, wait)| wait)];
        waits.into_iter().flatten().any(|wait| wait.ms(now) >= limit_ms)
    }
}
