//! Notices a host whose TLS handshakes with this node keep failing.
//!
//! If this node has created a new database in place of a lost member, the former members look like that. The node
//! cannot verify them, so it only reports them.

use std::net::IpAddr;
use std::time::{Duration, Instant};

/// Handshakes must keep failing for this long. One command with the wrong certificate is not reported.
const REPORTED_AFTER: Duration = Duration::from_secs(5);
const FORGOTTEN_AFTER: Duration = Duration::from_secs(15);

/// The latest series of failed handshakes.
#[derive(Default)]
pub(super) struct RefusedHandshakes(Option<Series>);

#[derive(Clone, Copy)]
struct Series {
    last_caller: IpAddr,
    first: Instant,
    last: Instant,
}

impl RefusedHandshakes {
    pub fn note(&mut self, caller: IpAddr, now: Instant) {
        let first = self.current(now).map_or(now, |series| series.first);
        self.0 = Some(Series { last_caller: caller, first, last: now });
    }

    pub fn persistent_caller(&self, now: Instant) -> Option<IpAddr> {
        let series = self.current(now)?;
        (series.last - series.first >= REPORTED_AFTER).then_some(series.last_caller)
    }

    fn current(&self, now: Instant) -> Option<Series> {
        self.0.filter(|series| now - series.last < FORGOTTEN_AFTER)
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
        handshakes.note(caller, at(0));
        assert_eq!(handshakes.persistent_caller(at(6)), None);
        handshakes.note(caller, at(6));
        assert_eq!(handshakes.persistent_caller(at(7)), Some(caller));
        assert_eq!(handshakes.persistent_caller(at(21)), None);
        handshakes.note(caller, at(22));
        assert_eq!(handshakes.persistent_caller(at(22)), None);
    }
}
