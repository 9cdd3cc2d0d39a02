//! Notices within some tens of milliseconds that the followed node has stopped answering, while clients wait for it.
//!
//! The proxy probes its node as a slave probes its master (`failover::watch`), but allows a little more time. So
//! needless node changes are rarer than needless elections. A node whose core is busy sends pulses in place of answers.

use crate::delays::NODE_SILENT_MS;
use crate::failover::silence::WorstDelay;
use crate::failover::watch::{MasterSilenceWatch, PeerActivity, WatchAction};
use crate::types::{LinkId, NodeId, Now};

/// The least delay of an answer that the proxy allows for.
const ALLOWED_DELAY_MS_MIN: u64 = 15;

/// Probes the followed node while clients wait for it, and decides when the node is overdue.
#[derive(Default)]
pub(super) struct FollowedNodeWatchdog {
    silence_watch: MasterSilenceWatch,
    /// The followed link, if its node sends pulses.
    watched_link: Option<LinkId>,
    /// The round trips of the last seconds.
    recent_round_trips: WorstDelay<4000>,
    /// Since when clients have waited without a sign from the node.
    silent_since: Option<Now>,
    /// The link whose node has not answered the probes. Cleared when anything arrives on that link.
    overdue_link: Option<LinkId>,
}

impl FollowedNodeWatchdog {
    /// Notes that something has arrived on this link.
    pub(super) fn on_sign_of_life(&mut self, link: LinkId, now: Now) {
        self.silence_watch.on_sign_of_life(NodeId(link.0), now);
        self.overdue_link.take_if(|overdue| *overdue == link);
        if self.watched_link == Some(link) {
            self.silent_since = None;
        }
    }

    pub(super) fn on_pong(&mut self, link: LinkId, took_ms: u64, now: Now) {
        if self.watched_link == Some(link) {
            self.silence_watch.on_probe_answered(NodeId(link.0), now);
            self.recent_round_trips.record_delay(took_ms, now);
        }
    }

    pub(super) fn is_overdue(&self, link: LinkId) -> bool {
        self.overdue_link == Some(link)
    }

    /// Checks the followed node, and returns what to do about it. To be called after every input.
    pub(super) fn poll_followed_node(
        &mut self,
        followed: Option<LinkId>,
        clients_wait: bool,
        now: Now,
    ) -> Option<WatchAction> {
        if self.watched_link != followed {
            self.silent_since = None;
        }
        self.watched_link = followed;
        self.silent_since = clients_wait.then(|| self.silent_since.unwrap_or(now));
        self.silence_watch.set_master(followed.map(|link| NodeId(link.0)), now);
        let link = followed.filter(|link| !self.is_overdue(*link))?;
        self.silence_watch.on_client_traffic(NodeId(link.0));
        let signs = PeerActivity {
            last_heard: self.silent_since.unwrap_or(now),
            worst_delay_ms: self.recent_round_trips.worst_ms().max(ALLOWED_DELAY_MS_MIN),
        };
        let finding = self.silence_watch.probe_or_declare_overdue(signs, NODE_SILENT_MS, now)?;
        if finding != WatchAction::Ask {
            self.overdue_link = Some(link);
        }
        Some(finding)
    }

    /// When `poll_followed_node` must be called, in microseconds of the monotonic clock.
    pub(super) fn next_poll_us(&self) -> Option<u64> {
        self.silent_since.and(self.silence_watch.next_check_us())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINK: LinkId = LinkId(1);

    /// After how many milliseconds a node is overdue that has answered once, and then only sends signs at this
    /// interval.
    fn overdue_after_ms(clients_wait: bool, round_trip_ms: u64, sign_every_ms: u64) -> Option<u64> {
        let at = |ms: u64| Now { mono_us: (1000 + ms) * 1000, wall_us: 0 };
        let mut watch = FollowedNodeWatchdog::default();
        assert_eq!(watch.poll_followed_node(Some(LINK), false, at(0)), Some(WatchAction::Ask));
        watch.on_pong(LINK, round_trip_ms, at(0));
        (0..1000).find(|ms| {
            if ms % sign_every_ms == 0 {
                watch.on_sign_of_life(LINK, at(*ms));
            }
            watch.poll_followed_node(Some(LINK), clients_wait, at(*ms));
            watch.is_overdue(LINK)
        })
    }

    #[test]
    fn a_frozen_node_is_left_soon_and_a_distant_one_later() {
        assert_eq!(overdue_after_ms(true, 1, u64::MAX), Some(75));
        assert_eq!(overdue_after_ms(true, 50, u64::MAX), Some(215));
    }

    #[test]
    fn a_busy_node_stays_and_so_does_one_that_no_client_needs() {
        assert_eq!(overdue_after_ms(true, 1, 45), None);
        assert_eq!(overdue_after_ms(false, 1, u64::MAX), None);
    }
}
