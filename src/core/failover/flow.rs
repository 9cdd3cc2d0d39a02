//! Finds the peers whose heartbeats arrive while their data does not.
//!
//! Heartbeats are short and have a connection of their own, so they also pass where data cannot: through a link that
//! drops large packets, or beside a connection that hangs. While a peer is heard, this node counts for how long each of
//! these has been true:
//!
//! * Nothing arrives on one of the peer's lanes, although a node sends keepalives to each peer that it hears. So this
//!   also finds a peer that cannot hear this node.
//! * This node has asked for a *probe*, which is a keepalive of several full packets, and none has arrived.
//! * The peer is the master and has transactions that this node lacks, and no part of them arrives.
//!
//! The longest of these times makes the link *suspected*, and later *stalled*. Heartbeats report both. As long as any
//! node suspects a link or has waiting clients, all nodes ask each other for probes. So the cluster knows which other
//! links work before it must choose (`policy::links`), and a link stays stalled until large messages pass again.
//!
//! A slow link is not stalled: the shell reports parts of a long message as they arrive. Safety depends on none of
//! this.

use std::collections::BTreeMap;

use packmaster_proto::control::{FlowReport, Keepalive, Lane};
use serde::{Deserialize, Serialize};

use super::timing::Timing;
use crate::delays::RetryTimer;
use crate::types::{NodeId, Now, Seq};

/// Padding that makes a probe longer than a jumbo frame.
static PROBE_PADDING: [u8; 10 << 10] = [0; 10 << 10];
/// A peer that asks for probes gets one this often.
const PROBE_EVERY_MS: u64 = 1000;
/// After a probe has arrived, this node does not ask for another probe for this long.
const PROBE_VALID_MS: u64 = 5000;
/// Unanswered requests are repeated more often than this. If none is repeated, their clients have left.
const REQUEST_VALID_MS: u64 = 1000;

/// After how many milliseconds a link is suspected, and after how many it counts as stalled.
#[derive(Clone, Copy)]
pub struct StallTimeouts {
    pub stalled_ms: u64,
    suspected_after_ms: u64,
}

impl StallTimeouts {
    /// The limits for this timing. A longer limit for silence also applies to a stall.
    pub fn of(timing: &Timing) -> StallTimeouts {
        let tick_ms = timing.beat_ms.max(timing.raft_tick_ms);
        let stalled_ms = timing.stall_ms.max(timing.silence_ms).max(10 * tick_ms);
        StallTimeouts { stalled_ms, suspected_after_ms: stalled_ms * 3 / 10 }
    }
}

/// What this node has noticed about the links from all peers.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct StallDetector {
    links: BTreeMap<NodeId, LinkStallState>,
    /// When each peer last got a probe. A node answers also while it checks no links, for example while it joins.
    probe_send_timers: BTreeMap<NodeId, RetryTimer>,
    /// When the first and the last unanswered request were sent to the master.
    unanswered_request_times: Option<(Now, Now)>,
}

/// The link from one process of a peer. Times only grow while the peer is heard.
#[derive(Debug, Default, Serialize, Deserialize)]
struct LinkStallState {
    peer_boot: u64,
    /// Time since anything arrived on the lanes `Control`, `Live` and `Requests`.
    lane_silence_ms: [u64; 3],
    probe_ms: Option<u64>,
    last_probe_arrival: RetryTimer,
    /// If the peer is the master and this node is behind it: this node's position, and for how many milliseconds that
    /// position has not changed.
    stuck_position_and_ms: Option<(ReceivedPosition, u64)>,
    /// A link stays stalled as long as it is suspected, even if the original symptom is gone.
    is_stalled: bool,
}

/// The newest transaction of this node, and the bytes of the next one that it has.
pub type ReceivedPosition = (Seq, u64);

/// What this node needs from a peer as its master.
#[derive(Clone, Copy)]
pub enum DataExpectedFromMaster {
    Nothing,
    /// The transactions after this position.
    DataAfter(ReceivedPosition),
    /// An election is in progress, which must see the links as they were at its start.
    AsBefore,
}

/// What this node knows of a peer that it has just heard.
pub struct LinkCheckInput {
    pub peer_boot: u64,
    pub expected_data: DataExpectedFromMaster,
    /// Some node suspects a link, or has clients that wait.
    pub is_probing_needed: bool,
}

impl LinkStallState {
    fn longest_wait_for_data_ms(&self) -> u64 {
        let quiet_ms = if !mutant!(QuietLaneIgnored) { self.lane_silence_ms } else { [0; 3] };
        let others =
            [self.probe_ms.unwrap_or(0), self.stuck_position_and_ms.map_or(0, |(_, ms)| ms)];
        quiet_ms.into_iter().chain(others).max().unwrap_or(0)
    }

    fn on_data_arrived(&mut self, lane: Lane) {
        match lane {
            Lane::Control => self.lane_silence_ms[0] = 0,
            Lane::Live => self.lane_silence_ms[1] = 0,
            Lane::Requests => self.lane_silence_ms[2] = 0,
            // The probe may wait behind a fetch.
            Lane::Bulk => self.probe_ms = self.probe_ms.map(|_| 0),
        }
    }
}

impl StallDetector {
    /// Records that a message other than a pulse has arrived on this lane.
    pub fn on_message(&mut self, from: NodeId, lane: Lane) {
        if let Some(link) = self.links.get_mut(&from) {
            link.on_data_arrived(lane);
        }
    }

    pub fn on_keepalive(&mut self, from: NodeId, keepalive: &Keepalive, now: Now) {
        let Some(link) = self.links.get_mut(&from) else { return };
        if keepalive.is_partial && mutant!(SlowLineIsStalled) {
            return;
        }
        link.on_data_arrived(keepalive.lane());
        if keepalive.is_partial || !keepalive.padding.is_empty() {
            link.probe_ms = None;
            link.last_probe_arrival = RetryTimer::since(now);
        }
        if keepalive.is_partial && keepalive.lane() == Lane::Live {
            link.stuck_position_and_ms = None;
        }
    }

    /// Advances the link's timers by `elapsed_ms` since the last call, during which the peer was heard.
    pub fn advance_link_timers(
        &mut self,
        peer: NodeId,
        observed: &LinkCheckInput,
        elapsed_ms: u64,
        limits: StallTimeouts,
        now: Now,
    ) {
        let link = self.links.entry(peer).or_default();
        if link.peer_boot != observed.peer_boot {
            *link = LinkStallState { peer_boot: observed.peer_boot, ..LinkStallState::default() };
        }
        link.lane_silence_ms = link.lane_silence_ms.map(|ms| ms + elapsed_ms);
        let wants_probe = observed.is_probing_needed
            && link.last_probe_arrival.is_due(PROBE_VALID_MS, now)
            && !mutant!(LinksNotProbed);
        link.probe_ms = link.probe_ms.map(|ms| ms + elapsed_ms).or(wants_probe.then_some(0));
        link.stuck_position_and_ms = match (observed.expected_data, link.stuck_position_and_ms) {
            (DataExpectedFromMaster::Nothing, _) => None,
            (DataExpectedFromMaster::AsBefore, behind) => behind,
            (DataExpectedFromMaster::DataAfter(at), Some((before, ms))) if at == before => {
                Some((at, ms + elapsed_ms))
            }
            (DataExpectedFromMaster::DataAfter(at), _) => Some((at, 0)),
        };
        let limit_ms = if link.is_stalled { limits.suspected_after_ms } else { limits.stalled_ms };
        link.is_stalled = link.longest_wait_for_data_ms() >= limit_ms;
    }

    pub fn retain_peers(&mut self, keep: impl Fn(NodeId) -> bool) {
        self.links.retain(|peer, _| keep(*peer));
    }

    /// The probe for a peer that asks for one, if it is due.
    pub fn probe_to_send_if_due(&mut self, peer: NodeId, now: Now) -> Option<Keepalive> {
        let is_due =
            self.probe_send_timers.entry(peer).or_default().take_if_due(PROBE_EVERY_MS, now);
        let padding = PROBE_PADDING[..].into();
        is_due.then_some(Keepalive { lane: Lane::Bulk.into(), padding, ..Keepalive::default() })
    }

    /// Records that a request of a client or a proxy is sent to the master, or sent again.
    pub fn on_request_to_master(&mut self, now: Now) {
        self.unanswered_request_times = Some((self.clients_waiting_since(now).unwrap_or(now), now));
    }

    /// The master has answered, or no client is left.
    pub fn end_wait_of_clients(&mut self) {
        self.unanswered_request_times = None;
    }

    fn clients_waiting_since(&self, now: Now) -> Option<Now> {
        let (first, last) = self.unanswered_request_times?;
        (now.since_ms(last) < REQUEST_VALID_MS).then_some(first)
    }

    /// The state of the links, for this node's heartbeats. Silent peers are left out: silence is detected separately.
    pub fn flow_report(
        &self,
        is_heard: impl Fn(NodeId) -> bool,
        limits: StallTimeouts,
        now: Now,
    ) -> FlowReport {
        let peers = |fits: &dyn Fn(&LinkStallState) -> bool| {
            let links = self.links.iter().filter(|(peer, link)| fits(link) && is_heard(**peer));
            links.map(|(peer, _)| peer.0).collect()
        };
        let limit_ms = limits.suspected_after_ms;
        let is_suspected = |link: &LinkStallState| link.longest_wait_for_data_ms() >= limit_ms;
        let waiting_since = self.clients_waiting_since(now);
        FlowReport {
            suspected: peers(&is_suspected),
            stalled: peers(&|link| link.is_stalled && is_suspected(link)),
            wants_probes: peers(&|link| link.probe_ms.is_some()),
            clients_wait: waiting_since.is_some_and(|since| now.since_ms(since) >= limit_ms),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(2);
    const FINE: LinkCheckInput = LinkCheckInput {
        peer_boot: 7,
        expected_data: DataExpectedFromMaster::Nothing,
        is_probing_needed: false,
    };

    #[derive(Default)]
    struct Fixture {
        flow: StallDetector,
        now: Now,
    }

    impl Fixture {
        /// Returns whether the link is stalled after this time, in which short messages arrive on all lanes.
        fn is_stalled_after(&mut self, ms: u64, observed: &LinkCheckInput) -> bool {
            let limits = StallTimeouts::of(&Timing::default());
            for _ in 0..ms / 100 {
                self.now.mono_us += 100_000;
                self.flow.advance_link_timers(PEER, observed, 100, limits, self.now);
                for lane in [Lane::Control, Lane::Live, Lane::Requests] {
                    self.flow.on_message(PEER, lane);
                }
            }
            self.flow.flow_report(|_| true, limits, self.now).stalled == [PEER.0]
        }
    }

    #[test]
    fn a_slave_that_gets_no_part_of_what_it_lacks_is_stalled_also_during_the_election() {
        let mut fixture = Fixture::default();
        let lacks = |bytes| LinkCheckInput {
            expected_data: DataExpectedFromMaster::DataAfter((Seq(9), bytes)),
            ..FINE
        };
        assert!((0..5).all(|bytes| !fixture.is_stalled_after(2000, &lacks(bytes))));
        assert!(fixture.is_stalled_after(1000, &lacks(4)));
        assert!(fixture.is_stalled_after(
            1000,
            &LinkCheckInput { expected_data: DataExpectedFromMaster::AsBefore, ..FINE }
        ));
        assert!(!fixture.is_stalled_after(100, &FINE));
    }

    /// Otherwise a node that needs long to join, or to start on a slow disk, would seem to be behind a broken network.
    #[test]
    fn a_node_that_checks_no_links_sends_probes_all_the_same() {
        let mut flow = StallDetector::default();
        let sent = [0, PROBE_EVERY_MS - 1, PROBE_EVERY_MS].map(|ms| {
            flow.retain_peers(|_| false);
            flow.probe_to_send_if_due(PEER, Now { mono_us: 1000 * ms, wall_us: 0 }).is_some()
        });
        assert_eq!(sent, [true, false, true]);
    }

    #[test]
    fn a_link_stays_stalled_until_a_probe_arrives_or_the_peer_restarts() {
        for restarts in [false, true] {
            let mut fixture = Fixture::default();
            assert!(
                !fixture.is_stalled_after(100, &LinkCheckInput { is_probing_needed: true, ..FINE })
            );
            assert!(fixture.is_stalled_after(60_000, &FINE));
            if !restarts {
                let probe = fixture.flow.probe_to_send_if_due(PEER, fixture.now).unwrap();
                fixture.flow.on_keepalive(PEER, &probe, fixture.now);
            }
            assert!(!fixture.is_stalled_after(
                100,
                &LinkCheckInput { peer_boot: 7 + u64::from(restarts), ..FINE }
            ));
        }
    }

    #[test]
    fn a_longer_limit_for_silence_wins() {
        let timing = Timing { silence_ms: 20_000, ..Timing::default() };
        assert_eq!(StallTimeouts::of(&timing).stalled_ms, 20_000);
    }
}
