//! Notices a host whose TLS handshakes with this node keep failing.
//!
//! If this node has created a new database in place of a lost member, the former members look like that. The node
//! cannot verify them, so it only reports them.

use std::net::IpAddr;
use std::time::{Duration, Instant};

/// Handshakes must keep failing for this long. One command with the wrong certificate is not reported.
const REPORT_AFTER_FAILING_FOR: Duration = Duration::from_secs(5);
const FORGET_FAILURES_AFTER: Duration = Duration::from_secs(15);

/// The latest series of failed handshakes.
#[derive(Default)]
pub(super) struct RefusedHandshakes(Option<Series>);

#[derive(Clone, Copy)]
struct Series {
    last_caller_ip: IpAddr,
    first: Instant,
    last_failure_at: Instant,
}

impl RefusedHandshakes {
    pub fn record_failure(&mut self, caller: IpAddr, now: Instant) {
        let first = self.ongoing_series(now).map_or(now, |series| series.first);
        self.0 = Some(Series { last_caller_ip: caller, first, last_failure_at: now });
    }

    pub fn persistently_failing_ip(&self, now: Instant) -> Option<IpAddr> {
        let series = self.ongoing_series(now)?;
        (series.last_failure_at - series.first >= REPORT_AFTER_FAILING_FOR)
            .then_some(series.last_caller_ip)
    }

    fn ongoing_series(&self, now: Instant) -> Option<Series> {
        self.0.filter(|series| now - series.last_failure_at < FORGET_FAILURES_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_series_is_reported_and_only_while_it_lasts() {
        let caller = IpAddr::from([192, 0, 2, 7]);
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut handshakes = RefusedHandshakes::default();
        handshakes.record_failure(caller, at(0));
        assert_eq!(handshakes.persistently_failing_ip(at(6)), None);
        handshakes.record_failure(caller, at(6));
        assert_eq!(handshakes.persistently_failing_ip(at(7)), Some(caller));
        assert_eq!(handshakes.persistently_failing_ip(at(21)), None);
        handshakes.record_failure(caller, at(22));
        assert_eq!(handshakes.persistently_failing_ip(at(22)), None);
    }
}
