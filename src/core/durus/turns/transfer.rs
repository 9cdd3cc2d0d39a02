//! Extends a commit turn while the commit's data moves fast enough to arrive in time.
//!
//! The data takes up to three steps, and whoever receives it in a step tells the master how much has arrived.

use packmaster_proto::replication::Arrival;
use serde::{Deserialize, Serialize};

use crate::delays::TRANSFER_SILENCE_MS;
use crate::types::Now;

/// Who sends the data in one step of its way.
#[derive(Clone, Copy)]
pub enum TransferStep {
    Client,
    Proxy,
    Slave,
}

/// The limits of the master for one turn.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct TurnLimits {
    /// For one turn: the lower of `turn.max` and `wait_ms_max`.
    pub length_ms_max: u64,
    /// For an attempt turn and its commit turn together, since the same commits may wait for both.
    pub wait_ms_max: u64,
    pub bytes_per_s_min: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Transfer {
    /// In microseconds of the monotonic clock.
    latest_end_us: u64,
    last_report_by_step: [Option<Report>; 3],
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Report {
    total_bytes: u64,
    arrived_bytes: u64,
    at: Now,
}

impl Transfer {
    /// `first_turn_at`: when the session's attempt turn began, or else this turn.
    pub fn new(limits: TurnLimits, first_turn_at: Now, now: Now) -> Transfer {
        let latest_end_us = (now.mono_us + limits.length_ms_max * 1000)
            .min(first_turn_at.mono_us + limits.wait_ms_max * 1000);
        Transfer { latest_end_us, last_report_by_step: [None; 3] }
    }

    /// Returns until when the turn should last at least. Only the latest speed counts, so that a client gets no time
    /// for a fast beginning. The first report of a step shows no speed yet.
    pub fn extend_until_us(
        &mut self,
        step: TransferStep,
        Arrival { arrived_bytes, total_bytes }: Arrival,
        bytes_per_s_min: u64,
        now: Now,
    ) -> Option<u64> {
        let last = &mut self.last_report_by_step[step as usize];
        let before = last.filter(|before| before.total_bytes == total_bytes);
        if before.is_some_and(|before| before.arrived_bytes >= arrived_bytes) {
            return None;
        }
        *last = Some(Report { total_bytes, arrived_bytes, at: now });
        let is_in_time = before.is_none_or(|before| {
            let took_us = u128::from(now.mono_us.saturating_sub(before.at.mono_us));
            let moved_bytes = u128::from(arrived_bytes - before.arrived_bytes);
            let left_us =
                u128::from(total_bytes.saturating_sub(arrived_bytes)) * took_us / moved_bytes;
            let trickles = moved_bytes * 1_000_000 < u128::from(bytes_per_s_min) * took_us;
            u128::from(now.mono_us) + left_us <= u128::from(self.latest_end_us) && !trickles
        });
        let until_us = self.latest_end_us.min(now.mono_us + TRANSFER_SILENCE_MS * 1000);
        (is_in_time || mutant!(SlowTransferExtended)).then_some(until_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For how long a turn is extended by these reports, each a time in milliseconds and the bytes that have arrived.
    fn end_ms(attempt_began_ms: u64, total_bytes: u64, reports: &[(u64, u64)]) -> Option<u64> {
        let at = |ms: u64| Now { mono_us: ms * 1000, wall_us: 0 };
        let limits =
            TurnLimits { length_ms_max: 10_000, wait_ms_max: 30_000, bytes_per_s_min: 1000 };
        let mut transfer = Transfer::new(limits, at(attempt_began_ms), at(25_000));
        let ends = reports.iter().filter_map(|&(ms, arrived_bytes)| {
            let arrival = Arrival { arrived_bytes, total_bytes };
            transfer.extend_until_us(TransferStep::Client, arrival, 1000, at(25_000 + ms))
        });
        ends.max().map(|us| us / 1000 - 25_000)
    }

    #[test]
    fn a_turn_is_extended_only_while_the_data_would_arrive_in_time() {
        let end = |reports| end_ms(25_000, 1_000_000, reports);
        assert_eq!(end(&[(400, 10), (1000, 100_000)]), Some(2000));
        assert_eq!(end(&[(400, 10), (1000, 50_000)]), Some(1400), "too slow");
        assert_eq!(end(&[(0, 10), (100, 900_000), (900, 901_000)]), Some(1100), "it slows down");
        assert_eq!(end(&[(400, 10), (900, 10)]), Some(1400), "a repeated report");
        assert_eq!(end(&[(400, 10), (9500, 999_999)]), Some(10_000));
        assert_eq!(end_ms(25_000, 200, &[(100, 10), (600, 100)]), Some(1100), "a trickle");
        assert_eq!(end_ms(0, 1_000_000, &[(400, 10), (4500, 999_999)]), Some(5000));
    }
}
