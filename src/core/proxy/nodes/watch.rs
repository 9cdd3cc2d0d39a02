//! Notices within some tens of milliseconds that the followed node has stopped answering, while clients wait for it.
//!
//! The proxy probes its node as a slave probes its master (`failover::watch`), but allows a little more time. So
//! needless node changes are rarer than needless elections. A node whose core is busy sends pulses in place of answers.

use crate::delays::NODE_SILENT_MS;
use crate::failover::silence::WorstDelay;
use crate::failover::watch::{MasterSilenceWatch, PeerActivity, WatchAction};
use crate::types::{LinkId, NodeId, Now};

/// The least delay of an answer that the proxy allows for.
const DELAY_MS_MIN: u64 = 15;

/// Probes the followed node while clients wait for it, and decides when the node is overdue.
#[derive(Default)]
pub(super) struct FollowedNodeWatchdog {
    watch: MasterSilenceWatch,
    /// The followed link, if its node sends pulses.
    watched: Option<LinkId>,
    /// The round trips of the last seconds.
    delays: WorstDelay<4000>,
    /// Since when clients have waited without a sign from the node.
    silent_since: Option<Now>,
    /// The link whose node has not answered the probes. Cleared when anything arrives on that link.
    overdue: Option<LinkId>,
}

impl FollowedNodeWatchdog {
    /// Notes that something has arrived on this link.
    pub(super) fn on_sign(&mut self, link: LinkId, now: Now) {
        self.watch.on_sign(NodeId(link.0), now);
        self.overdue.take_if(|overdue| *overdue == link);
        if self.watched == Some(link) {
            self.silent_since = None;
        }
    }

    pub(super) fn on_answer(&mut self, link: LinkId, took_ms: u64, now: Now) {
        if self.watched == Some(link) {
            self.watch.on_answer(NodeId(link.0), now);
            self.delays.note(took_ms, now);
        }
    }

    pub(super) fn is_overdue(&self, link: LinkId) -> bool {
        self.overdue == Some(link)
    }

    /// Checks the followed node, and returns what to do about it. To be called after every input.
    pub(super) fn look(
        &mut self,
        followed: Option<LinkId>,
        clients_wait: bool,
        now: Now,
    ) -> Option<WatchAction> {
        if self.watched != followed {
            self.silent_since = None;
        }
        self.watched = followed;
        self.silent_since = clients_wait.then(|| self.silent_since.unwrap_or(now));
        self.watch.set_master(followed.map(|link| NodeId(link.0)), now);
        let link = followed.filter(|link| !self.is_overdue(*link))?;
        self.watch.on_busy(NodeId(link.0));
        let signs = PeerActivity {
            last: self.silent_since.unwrap_or(now),
            delay_ms: self.delays.worst_ms().max(DELAY_MS_MIN),
        };
        let finding = self.watch.look(signs, NODE_SILENT_MS, now)?;
        if finding != WatchAction::Ask {
            self.overdue = Some(link);
        }
        Some(finding)
    }

    /// When `poll_followed_node` must be called, in microseconds of the monotonic clock.
    pub(super) fn due_us(&self) -> Option<u64> {
        self.silent_since.and(self.watch.due_us())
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
        assert_eq!(watch.look(Some(LINK), false, at(0)), Some(WatchAction::Ask));
        watch.on_answer(LINK, round_trip_ms, at(0));
        (0..1000).find(|ms| {
            if ms % sign_every_ms == 0 {
                watch.on_sign(LINK, at(*ms));
            }
            watch.look(Some(LINK), clients_wait, at(*ms));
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
