//! The end of a run in which nothing happens: what idle nodes cost, and that they still notice a stopped peer or a new
//! client.

use std::collections::BTreeMap;

use packmaster_core::node::Timing;
use packmaster_core::types::Now;
use packmaster_proto::control::PeerMessage;
use packmaster_proto::control::peer_message::Kind;

use super::World;

/// Time for the clients to end and for the nodes to become idle, in microseconds.
const SETTLE_US: u64 = 10_000_000;
const WATCH_SECONDS: u64 = 10;
/// Limits for each second: heartbeats on one link, and wake-ups of a node by its own timers.
const HEARTBEATS_MAX: u64 = 9;
const TIMER_WAKE_UPS_MAX: u64 = 8;
/// The longest time between two reports on a link, and between two of Raft's heartbeats, in microseconds.
const REPORT_GAP_US_MAX: u64 = 1_000_000;
const RAFT_GAP_US_MAX: u64 = 160_000;
/// A stopped slave is called overdue this long after its last message: the shortest limit, a tick, and the network.
const OVERDUE_US: u64 = 230_000;
/// raft-rs's type of a leader's heartbeat.
const RAFT_HEARTBEAT: u32 = 8;
/// The id of the first of the clients that wake the idle nodes.
const FIRST_WAKING_CLIENT: u64 = 2000;

type Link = (usize, usize);

/// What the nodes have done since the watch began.
#[derive(Default)]
pub(super) struct IdleWatch {
    pub(super) timer_wake_ups: BTreeMap<usize, u64>,
    heartbeats: BTreeMap<Link, u64>,
    report_times: BTreeMap<Link, Vec<u64>>,
    raft_heartbeat_times: BTreeMap<Link, Vec<u64>>,
    last_message_time: BTreeMap<Link, u64>,
    /// When the receiver of a link has first called its sender overdue.
    overdue_time: BTreeMap<Link, u64>,
}

impl IdleWatch {
    pub(super) fn on_send(&mut self, link: Link, message: &PeerMessage, now: u64) {
        self.last_message_time.insert(link, now);
        match &message.kind {
            Some(Kind::Beat(beat)) => {
                *self.heartbeats.entry(link).or_default() += 1;
                self.report_times
                    .entry(link)
                    .or_default()
                    .extend(beat.report.as_ref().map(|_| now));
                for view in beat.views.iter().filter(|view| view.overdue) {
                    self.overdue_time.entry((view.node as usize - 1, link.0)).or_insert(now);
                }
            }
            Some(Kind::Raft(raft)) if raft.msg_type == RAFT_HEARTBEAT => {
                self.raft_heartbeat_times.entry(link).or_default().push(now);
            }
            _ => {}
        }
    }
}

/// Checks a node's deadline after the input of a client. A request may rely on timers that only polls look at.
pub(super) fn check_is_awake(deadline_us: u64, now: Now) {
    let pause_us = deadline_us.saturating_sub(now.mono_us);
    assert!(
        pause_us <= Timing::default().raft_tick_ms * 1000,
        "violated IdleIsAlert: a node sleeps for {pause_us} us after the input of a client"
    );
}

impl World {
    pub(super) fn last_idleness(&mut self) {
        self.until(self.now + SETTLE_US, |_| false);
        self.check_idle_cost();
        self.check_stopped_slave_is_noticed();
        self.count("idle nodes watched");
        self.until(self.now + SETTLE_US, |_| false);
        self.check_liveness_with(FIRST_WAKING_CLIENT);
    }

    fn check_idle_cost(&mut self) {
        let began = self.now;
        self.idle_watch = Some(IdleWatch::default());
        self.until(began + WATCH_SECONDS * 1_000_000, |_| false);
        let watch = self.idle_watch.as_ref().expect("it was set");
        for (what, most, limit) in [
            ("heartbeats", watch.heartbeats.values().max(), HEARTBEATS_MAX),
            ("wake-ups by timers", watch.timer_wake_ups.values().max(), TIMER_WAKE_UPS_MAX),
        ] {
            let rate = most.expect("idle nodes do something") / WATCH_SECONDS;
            assert!(rate <= limit, "violated IdleIsCheap: {rate} {what} a second");
        }
        for (what, times_by_link, limit_us) in [
            ("report", &watch.report_times, REPORT_GAP_US_MAX),
            ("heartbeat of Raft", &watch.raft_heartbeat_times, RAFT_GAP_US_MAX),
        ] {
            let longest_gap_us = |times: &Vec<u64>| {
                let times = [&[began], &times[..], &[self.now]].concat();
                times.windows(2).map(|pair| pair[1] - pair[0]).max()
            };
            let gap_us =
                times_by_link.values().filter_map(longest_gap_us).max().unwrap_or(u64::MAX);
            assert!(gap_us <= limit_us, "violated IdleIsAlert: no {what} for {gap_us} us");
        }
    }

    fn check_stopped_slave_is_noticed(&mut self) {
        let master = self.ledger.master().expect("a healthy cluster has a master");
        let slave = (master + 1) % self.hosts.len();
        self.stall(slave, 4 * OVERDUE_US);
        self.until(self.now + 2 * OVERDUE_US, |_| false);
        let watch = self.idle_watch.take().expect("it was set");
        for (link, last) in watch.last_message_time.iter().filter(|(link, _)| link.0 == slave) {
            let after_us = watch.overdue_time.get(link).and_then(|at| at.checked_sub(*last));
            // The observer's clock may drift.
            let after_us = after_us.map(|us| self.hosts[link.1].clocks.mono_after(us));
            assert!(
                after_us.is_some_and(|us| us <= OVERDUE_US),
                "violated IdleIsAlert: a stopped slave is overdue after {after_us:?} us"
            );
        }
    }
}
