//! Decides how much data may be on its way to one slave.
//!
//! It should be enough to keep the connection busy, but not more: data that waits before a slow connection delays
//! everything behind it, above all the first append of the next epoch. So the window grows while acknowledgements are
//! about as fast as the fastest one, and shrinks when they take longer, since the difference is time spent in a queue.

use serde::{Deserialize, Serialize};

use super::transfer::TransferSettings;
use crate::types::Now;

/// The window grows while acknowledged data has waited at most this long.
const GROW_BELOW_QUEUED_MS: u64 = 250;
/// The window shrinks when acknowledged data has waited this long.
const SHRINK_FROM_QUEUED_MS: u64 = 750;
/// After this time without traffic, the window shrinks to at most its initial size.
const RESET_AFTER_IDLE_MS: u64 = 1000;
/// The fastest acknowledgement is remembered for between one and two of these periods, since routes change.
const FASTEST_ACK_PERIOD_MS: u64 = 10_000;

/// The number of bytes that may be on their way to one slave, and the measurements that it depends on.
#[derive(Debug, Serialize, Deserialize)]
pub struct SendWindow {
    pacing: TransferSettings,
    window_bytes: u64,
    /// The fastest acknowledgement since `ack_period_started_at`, and the fastest one in the period before.
    fastest_ack_ms: u64,
    prior_fastest_ack_ms: u64,
    ack_period_started_at: Now,
    shrunk_at: Now,
    last_ack_delay_ms: u64,
    last_ack_at: Now,
}

impl SendWindow {
    pub fn new(pacing: TransferSettings, now: Now) -> SendWindow {
        SendWindow {
            pacing,
            window_bytes: pacing.window_start,
            fastest_ack_ms: u64::MAX,
            prior_fastest_ack_ms: u64::MAX,
            ack_period_started_at: now,
            shrunk_at: now,
            last_ack_delay_ms: 0,
            last_ack_at: now,
        }
    }

    pub fn size_bytes(&self) -> u64 {
        self.window_bytes
    }

    pub(crate) fn settings(&self) -> &TransferSettings {
        &self.pacing
    }

    /// The window does not grow beyond `bytes`, which must be at least `window_min`.
    pub fn set_limit(&mut self, bytes: u64) {
        self.pacing.window_max = bytes;
        self.window_bytes = self.window_bytes.min(bytes);
    }

    /// Bytes in the next piece of a long transaction. Several pieces fill the window.
    pub fn piece_bytes(&self) -> u64 {
        (self.window_bytes / 4).clamp(self.pacing.piece_min, self.pacing.piece_max)
    }

    pub fn unsplit_transaction_bytes_max(&self) -> u64 {
        self.window_bytes.min(self.pacing.piece_max)
    }

    /// How long the last acknowledgement took, in milliseconds; 0: none yet.
    pub fn last_ack_delay_ms(&self) -> u64 {
        self.last_ack_delay_ms
    }

    /// Notes that sending resumes with nothing in flight. After a long pause, this resets a grown window.
    pub fn on_sending_resumed(&mut self, now: Now) {
        if now.since_ms(self.last_ack_at) >= RESET_AFTER_IDLE_MS {
            self.window_bytes = self.window_bytes.min(self.pacing.window_start);
        }
    }

    /// `bytes` of the `in_flight` ones were acknowledged. They were sent at `sent`.
    pub fn resize_on_ack(&mut self, bytes: u64, in_flight: u64, sent: Now, now: Now) {
        let took_ms = now.since_ms(sent);
        self.last_ack_delay_ms = took_ms;
        self.last_ack_at = now;
        if now.since_ms(self.ack_period_started_at) >= FASTEST_ACK_PERIOD_MS {
            self.prior_fastest_ack_ms = self.fastest_ack_ms;
            self.fastest_ack_ms = took_ms;
            self.ack_period_started_at = now;
        }
        self.fastest_ack_ms = self.fastest_ack_ms.min(took_ms);
        let queued_ms = took_ms - self.fastest_ack_ms.min(self.prior_fastest_ack_ms).min(took_ms);
        if queued_ms <= GROW_BELOW_QUEUED_MS {
            // A window that is not used up does not show whether a larger one would be right.
            if 2 * in_flight >= self.window_bytes {
                self.window_bytes = (self.window_bytes + bytes).min(self.pacing.window_max);
            }
        } else if queued_ms >= SHRINK_FROM_QUEUED_MS && now.since_ms(self.shrunk_at) >= took_ms {
            // Everything that is acknowledged next was sent before this change, so the window shrinks only once for all
            // of it.
            self.window_bytes = (self.window_bytes / 2).max(self.pacing.window_min);
            self.shrunk_at = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Now {
        Now { mono_us: ms * 1000, wall_us: 0 }
    }

    /// Keeps a connection of this rate busy for `ms`. Returns the window at the end, and how long the last piece took.
    fn streamed(bytes_per_ms: u64, delay_ms: u64, ms: u64) -> (u64, u64) {
        let mut window = SendWindow::new(TransferSettings::default(), at(0));
        let (mut now, mut free, mut in_flight) = (0, 0, 0);
        let mut queue = std::collections::VecDeque::new();
        while now < ms {
            while in_flight < window.size_bytes() {
                let piece = window.piece_bytes();
                free = free.max(now) + piece.div_ceil(bytes_per_ms);
                queue.push_back((piece, now, free + delay_ms));
                in_flight += piece;
            }
            let (piece, sent, arrives) = queue.pop_front().unwrap();
            now = now.max(arrives);
            window.resize_on_ack(piece, in_flight, at(sent), at(now));
            in_flight -= piece;
        }
        (window.size_bytes(), window.last_ack_delay_ms())
    }

    #[test]
    fn fast_and_long_connections_are_filled() {
        assert_eq!(streamed(1_000_000, 1, 1000).0, TransferSettings::default().window_max);
        // 10 MB/s, and 200 ms until the answer arrives: at least 2 MB are on their way.
        assert!(streamed(10_000, 200, 10_000).0 >= 2_000_000);
    }

    #[test]
    fn data_waits_about_a_second_before_a_slow_connection() {
        for bytes_per_ms in [100, 1000, 10_000] {
            let (bytes, took_ms) = streamed(bytes_per_ms, 1, 60_000);
            assert!(took_ms <= 2000, "{bytes_per_ms} kB/s: {bytes} bytes, {took_ms} ms");
            assert!(bytes >= TransferSettings::default().window_min);
        }
    }

    #[test]
    fn the_window_starts_again_after_a_pause() {
        let mut window = SendWindow::new(TransferSettings::default(), at(0));
        for _ in 0..100 {
            window.resize_on_ack(1 << 20, 16 << 20, at(0), at(1));
        }
        window.on_sending_resumed(at(2));
        assert_eq!(window.size_bytes(), TransferSettings::default().window_max);
        window.on_sending_resumed(at(1 + RESET_AFTER_IDLE_MS));
        assert_eq!(window.size_bytes(), TransferSettings::default().window_start);
    }

    #[test]
    fn a_window_that_is_not_used_up_does_not_grow() {
        let mut window = SendWindow::new(TransferSettings::default(), at(0));
        for ms in 0..1000 {
            window.resize_on_ack(1000, 1000, at(ms), at(ms + 1));
        }
        assert_eq!(window.size_bytes(), TransferSettings::default().window_start);
    }
}
