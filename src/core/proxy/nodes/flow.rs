//! What a proxy knows of the data that is on its way on one link.
//!
//! A link keeps the order of its messages. So the answer to a ping proves that the node has received all that was sent
//! before the ping, and that all which the node had sent by then has arrived. That holds at any speed, and behind
//! buffers of any depth. Bytes that a socket has accepted prove nothing.
//!
//! While a long message is on its way, pings wait behind it. The receiver then sees its parts: the proxy directly, and
//! the node says so with pongs that answer no ping.

use packmaster_proto::proxy::Pong;

use crate::delays::PING_EVERY_MS;
use crate::failover::silence::WorstDelay;
use crate::types::Now;

/// A link has a backlog if its pings are this much later than its round trip explains.
const BACKLOG_MS_MIN: u64 = 3 * PING_EVERY_MS;

/// The direction in which a long message is on its way.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Transfer {
    ToNode,
    ToProxy,
}

/// The time between two answered pings.
#[derive(Clone, Copy)]
pub(super) struct EchoInterval {
    /// When the two pings were sent, in microseconds of the monotonic clock.
    pub from_us: u64,
    pub to_us: u64,
    /// The time between their answers.
    pub answers_apart_us: u64,
}

pub(super) struct LinkFlow {
    /// When the newest answered ping was sent, in microseconds of the monotonic clock, and when its answer arrived.
    echo_us: u64,
    echo_arrival: Now,
    /// None before the first answer.
    round_trip_us: Option<u64>,
    recent_round_trips: WorstDelay<4000>,
    transfer: Option<Transfer>,
    last_part_time: Now,
}

impl LinkFlow {
    pub fn new(now: Now) -> LinkFlow {
        LinkFlow {
            echo_us: 0,
            echo_arrival: now,
            round_trip_us: None,
            recent_round_trips: WorstDelay::default(),
            transfer: None,
            last_part_time: Now::default(),
        }
    }

    /// Takes the answer to the ping that was sent at `sent_us`.
    pub fn on_ping_answered(&mut self, sent_us: u64, now: Now) -> EchoInterval {
        let took_us = now.mono_us.saturating_sub(sent_us);
        // The estimate of the round trip rises only slowly, so that a busy node is not taken for a distant one. A ping
        // that has waited behind a long message says nothing about the distance.
        let most_us = match self.round_trip_us {
            None => u64::MAX,
            Some(last_us) if sent_us < self.last_part_time.mono_us => last_us,
            Some(last_us) => last_us + last_us / 16 + 1,
        };
        self.round_trip_us = Some(took_us.min(most_us));
        self.recent_round_trips.record_delay(took_us / 1000, now);
        let interval = EchoInterval {
            from_us: self.echo_us,
            to_us: sent_us.clamp(self.echo_us, now.mono_us.max(self.echo_us)),
            answers_apart_us: now.mono_us.saturating_sub(self.echo_arrival.mono_us),
        };
        (self.echo_us, self.echo_arrival) = (interval.to_us, now);
        if !self.has_backlog(now) {
            self.transfer = None;
        }
        interval
    }

    /// A part of a long message has reached the other side.
    pub fn on_part(&mut self, transfer: Transfer, now: Now) {
        self.transfer = Some(transfer);
        self.last_part_time = now;
    }

    /// An answer has arrived that may be the end of the transfer. Otherwise the next part follows.
    pub fn on_answer(&mut self, now: Now) {
        if !self.has_backlog(now) {
            self.transfer = None;
        }
    }

    pub fn transfer(&self) -> Option<Transfer> {
        self.transfer
    }

    pub fn round_trip_us(&self) -> Option<u64> {
        self.round_trip_us
    }

    /// The node has received everything that was sent before this time, in microseconds of the monotonic clock.
    pub fn received_until_us(&self) -> u64 {
        self.echo_us
    }

    pub fn has_backlog(&self, now: Now) -> bool {
        let due_us = self.echo_us + self.round_trip_us.unwrap_or(0) + BACKLOG_MS_MIN * 1000;
        now.mono_us >= due_us
    }

    /// How much longer than usual a ping has taken in the last seconds.
    pub fn queueing_ms(&self) -> Option<u64> {
        Some(self.recent_round_trips.worst_ms().saturating_sub(self.round_trip_us? / 1000))
    }
}

/// Whether the node has sent this pong because it is reading a long message. It also sends one unasked when its state
/// changes, and when nothing has arrived for longer than the interval of pings.
pub(super) fn reports_upload(pong: &Pong, before: &Pong) -> bool {
    pong.sent_us == 0 && pong.state == before.state && pong.unheard_ms < PING_EVERY_MS * 3 / 2
}
