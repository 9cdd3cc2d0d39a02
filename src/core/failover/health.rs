//! What this node knows about the health of the others.
//!
//! A dead process shows at once: its connections close, and its port refuses new ones. A dead machine or a stopped
//! process shows by silence, and sooner if it was punctual before (`silence`). Each node's heartbeats say how it sees
//! the others, so no single node's view decides.

use std::collections::BTreeMap;

use bytes::Bytes;
use packmaster_proto::control::{Beat, CertificateReport, PeerView, Pulse};
use serde::{Deserialize, Serialize};

use super::processes::{PeerRestartTracker, is_from_later_process};
use super::silence::{KeepaliveTiming, WorstDelay};
use super::speed::RecentDuration;
use super::timing::Timing;
use super::watch::{MasterSilenceWatch, WatchAction};
use crate::control::State;
use crate::delays::VIEW_VALID_MS;
use crate::types::{BootId, Epoch, NodeId, Now};

/// What this node has seen of one other member.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct PeerHealthRecord {
    pub is_connected: bool,
    /// When the peer's port last refused a connection, which means that its process is gone. None if the last attempt
    /// to connect was not refused.
    pub connection_refused_at: Option<Now>,
    /// The same, but it stays after later attempts.
    last_refusal_at: Option<Now>,
    /// The last attempt to connect found nothing that accepts connections.
    pub is_unreachable: bool,
    /// When anything was last received from the peer; initially the start of this process.
    pub last_heard: Now,
    pub beat: Option<(Beat, Now)>,
    /// The certificate in the heartbeat of an ended process. A new disk is not heard before it is admitted.
    pub ended_process_certificate: Option<CertificateReport>,
    /// The greatest epoch that the peer has reported as durably promised.
    pub promised_epoch: u64,
    /// (epoch, seq): the greatest seq that the peer has durably, in the history of that epoch's master.
    pub acked_epoch_and_seq: (u64, u64),
    restart_tracker: PeerRestartTracker,
    keepalive_timing: Option<KeepaliveTiming>,
    /// At the last tick the peer had been silent for longer than its pulses allow, and nothing has arrived since.
    is_overdue: bool,
}

impl PeerHealthRecord {
    /// Whether the port has been closed since the last heartbeat, so that its sender has exited.
    pub fn is_beat_of_ended_process(&self) -> bool {
        let times = self.beat.as_ref().zip(self.last_refusal_at);
        times.is_some_and(|((_, at), refused)| at.mono_us <= refused.mono_us)
    }

    /// Drops the heartbeat of an exited process when the peer's port accepts a connection. This is a new process, and
    /// what the old process reported need not be true of it.
    fn forget_ended_process(&mut self) {
        let has_ended = self.is_beat_of_ended_process();
        if let Some((beat, _)) = self.beat.take_if(|_| has_ended) {
            self.ended_process_certificate.clone_from(&beat.report().certificate);
        }
    }
}

/// What this node has seen of all other members.
#[derive(Debug, Serialize, Deserialize)]
pub struct PeerHealthTable {
    peers: BTreeMap<NodeId, PeerHealthRecord>,
    own_timer_delays: WorstDelay,
    master_watch: MasterSilenceWatch,
    master_round_trip: RecentDuration,
}

/// How a node looks to one observer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PeerLiveness {
    Alive,
    Refused,
    Silent { ms: u64 },
}

impl PeerHealthTable {
    /// Creates the initial state, in which all peers count as heard from at `now`.
    pub fn new(peers: impl IntoIterator<Item = NodeId>, now: Now) -> PeerHealthTable {
        let fresh = |id| (id, PeerHealthRecord { last_heard: now, ..PeerHealthRecord::default() });
        PeerHealthTable {
            peers: peers.into_iter().map(fresh).collect(),
            own_timer_delays: WorstDelay::default(),
            master_watch: MasterSilenceWatch::default(),
            master_round_trip: RecentDuration::default(),
        }
    }

    pub fn set_peers(&mut self, peers: impl IntoIterator<Item = NodeId>, now: Now) {
        let mut known = std::mem::take(&mut self.peers);
        let fresh = || PeerHealthRecord { last_heard: now, ..PeerHealthRecord::default() };
        let with = |id| (id, known.remove(&id).unwrap_or_else(fresh));
        self.peers = peers.into_iter().map(with).collect();
    }

    pub fn peer(&self, id: NodeId) -> Option<&PeerHealthRecord> {
        self.peers.get(&id)
    }

    /// The newest heartbeat, however old.
    pub fn heartbeat(&self, id: NodeId) -> Option<&Beat> {
        self.peers.get(&id)?.beat.as_ref().map(|(beat, _)| beat)
    }

    /// The newest heartbeat, if it is at most `age_ms` old and its process may still run.
    pub fn recent_heartbeat(&self, id: NodeId, age_ms: u64, now: Now) -> Option<&Beat> {
        let peer = self.peers.get(&id).filter(|peer| peer.connection_refused_at.is_none())?;
        let (beat, at) = peer.beat.as_ref()?;
        (now.since_ms(*at) <= age_ms).then_some(beat)
    }

    /// Records that something was received from the peer. This does not reset `connection_refused_at`, since it may be
    /// the last message of a dead process. A new process is recognised by its connection.
    pub fn on_heard(&mut self, id: NodeId, now: Now) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.last_heard = now;
            peer.is_overdue = false;
        }
        self.master_watch.on_sign_of_life(id, now);
    }

    /// Records a pulse. The peer's core may hang while pulses continue, so only a question or an answer counts as
    /// heard.
    pub fn on_pulse(&mut self, id: NodeId, pulse: Pulse, now: Now) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        if pulse.asks || pulse.answers {
            if pulse.answers
                && let Some(took_ms) = self.master_watch.on_probe_answered(id, now)
            {
                if let Some(pulses) = &mut peer.keepalive_timing {
                    pulses.on_probe_answered(took_ms, now);
                }
                self.master_round_trip.record_measurement(took_ms, now);
            }
            return self.on_heard(id, now);
        }
        let pulses = peer.keepalive_timing.get_or_insert_with(|| KeepaliveTiming::new(now));
        pulses.on_pulse(pulse.after_ms.into(), now);
        peer.is_overdue = false;
        self.master_watch.on_sign_of_life(id, now);
    }

    /// How long masters have lately taken to answer this node, in milliseconds.
    pub fn master_round_trip_ms(&self, now: Now) -> u64 {
        self.master_round_trip.current_ms(now)
    }

    pub fn on_master_served_clients(&mut self, id: NodeId) {
        self.master_watch.on_client_traffic(id);
    }

    /// Checks whether the master must be asked or is overdue. `master` is None unless it is another node.
    /// `is_cheap`: whether an election would lose neither commits nor a pack.
    pub fn watch_master(
        &mut self,
        master: Option<NodeId>,
        is_cheap: bool,
        timing: &Timing,
        now: Now,
    ) -> Option<WatchAction> {
        self.master_watch.set_master(master, now);
        let peer = self.peers.get_mut(&master?).filter(|peer| is_cheap && !peer.is_overdue)?;
        let activity = peer.keepalive_timing.as_ref()?.peer_activity(peer.last_heard, timing)?;
        let finding =
            self.master_watch.probe_or_declare_overdue(activity, timing.silence_ms, now)?;
        peer.is_overdue = finding != WatchAction::Ask;
        Some(finding)
    }

    /// When `watch_master` must be called, in microseconds of the monotonic clock.
    pub fn master_check_due_us(&self) -> Option<u64> {
        self.master_watch.next_check_us()
    }

    /// Handles this node's timer, which has fired `late_ms` late. Returns the peers that have become overdue, each with
    /// its limit in milliseconds.
    pub fn mark_overdue_peers(
        &mut self,
        late_ms: u64,
        timing: &Timing,
        now: Now,
    ) -> Vec<(NodeId, u64)> {
        self.own_timer_delays.record_delay(late_ms, now);
        let mut newly_overdue = Vec::new();
        for (id, peer) in self.peers.iter_mut().filter(|(_, peer)| !peer.is_overdue) {
            let Some(pulses) = &peer.keepalive_timing else { continue };
            let own = &self.own_timer_delays;
            let exceeded = pulses.limit_ms_if_overdue(peer.last_heard, own, timing, now);
            if let Some(limit_ms) = exceeded {
                peer.is_overdue = true;
                newly_overdue.push((*id, limit_ms));
            }
        }
        newly_overdue
    }

    /// Whether there are peers, and each has sent a pulse within `pulse_ms` and another message within `message_ms`.
    pub(crate) fn are_all_heard(&self, pulse_ms: u64, message_ms: u64, now: Now) -> bool {
        let has_pulse = |pulses: &KeepaliveTiming| pulses.silent_ms(now) < pulse_ms;
        let is_heard = |peer: &PeerHealthRecord| {
            now.since_ms(peer.last_heard) < message_ms
                && peer.keepalive_timing.as_ref().is_some_and(has_pulse)
        };
        !self.peers.is_empty() && self.peers.values().all(is_heard)
    }

    /// Whether the peer has been silent for longer than its pulses allow. It may still count as alive.
    pub fn is_overdue(&self, id: NodeId) -> bool {
        self.peers.get(&id).is_some_and(|peer| peer.is_overdue)
    }

    /// Checks a heartbeat that has arrived. Returns false if it may be a late heartbeat of an exited process, which
    /// must not replace that of the running process. A process that keeps sending is accepted, since it has not exited.
    pub fn screen_heartbeat(
        &mut self,
        id: NodeId,
        beat: &Beat,
        state: &State,
        timing: &Timing,
        now: Now,
    ) -> bool {
        let Some(peer) = self.peers.get_mut(&id) else { return true };
        peer.restart_tracker.on_heartbeat_arrived(beat.boot, now);
        let is_other = |(known, _): &&(Beat, Now)| {
            known.boot != beat.boot && peer.connection_refused_at.is_none()
        };
        let Some((known, _)) = peer.beat.as_ref().filter(is_other) else { return true };
        let may_be_older = if state.master() == Some((id, BootId(known.boot))) {
            !is_from_later_process(beat, state.epoch())
        } else {
            beat.promised < known.promise_durable || peer.restart_tracker.was_replaced(beat.boot)
        };
        !may_be_older
            || peer.restart_tracker.keeps_sending(beat.boot, timing)
            || mutant!(LateBeatBelieved)
    }

    /// Whether this heartbeat shows that the master of `epoch`, which had another boot, runs as a new process.
    pub fn shows_restart(&self, id: NodeId, beat: &Beat, epoch: Epoch, timing: &Timing) -> bool {
        let keeps_sending =
            |peer: &PeerHealthRecord| peer.restart_tracker.keeps_sending(beat.boot, timing);
        is_from_later_process(beat, epoch)
            || self.peers.get(&id).is_some_and(keeps_sending)
            || mutant!(LateBeatBelieved)
    }

    pub fn on_heartbeat(&mut self, id: NodeId, beat: Beat, now: Now) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.restart_tracker.on_heartbeat_accepted(beat.boot);
            peer.beat = Some((beat, now));
        }
    }

    /// Records that the peer has durably promised `epoch`. The caller has checked that this number is plausible.
    pub fn on_promised(&mut self, id: NodeId, epoch: u64) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.promised_epoch = peer.promised_epoch.max(epoch);
        }
    }

    /// Records that the peer has `seq` durably, in the history of `epoch`'s master. The caller has checked the chain.
    pub fn on_acked(&mut self, id: NodeId, epoch: u64, seq: u64) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.promised_epoch = peer.promised_epoch.max(epoch);
            peer.acked_epoch_and_seq = peer.acked_epoch_and_seq.max((epoch, seq));
        }
    }

    pub fn on_connected(&mut self, id: NodeId) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.forget_ended_process();
            peer.is_connected = true;
            peer.is_unreachable = false;
            (peer.connection_refused_at, peer.last_refusal_at) = (None, None);
        }
    }

    /// Records that the connection to the peer is down or was refused. Returns true if the peer was connected, or if
    /// `refused` differs from the last attempt.
    pub fn on_disconnected(&mut self, id: NodeId, refused: bool, now: Now) -> bool {
        let Some(peer) = self.peers.get_mut(&id) else { return false };
        let has_changed = peer.is_connected || peer.connection_refused_at.is_some() != refused;
        peer.is_connected = false;
        peer.is_unreachable = true;
        peer.keepalive_timing = None;
        peer.connection_refused_at = refused.then_some(now);
        peer.last_refusal_at = peer.connection_refused_at.or(peer.last_refusal_at);
        has_changed
    }

    /// Records that the peer's port has accepted an unusable connection. Returns true if the peer was connected, or
    /// counted as refusing connections.
    pub fn on_unusable_connection(&mut self, id: NodeId, now: Now) -> bool {
        self.peers.get_mut(&id).into_iter().for_each(PeerHealthRecord::forget_ended_process);
        let has_changed = self.on_disconnected(id, false, now);
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.is_unreachable = false;
        }
        has_changed
    }

    pub fn peer_status(&self, id: NodeId, silence_ms: u64, now: Now) -> PeerLiveness {
        match self.peers.get(&id) {
            Some(peer) if peer.connection_refused_at.is_some() => PeerLiveness::Refused,
            Some(peer) if now.since_ms(peer.last_heard) >= silence_ms => {
                PeerLiveness::Silent { ms: now.since_ms(peer.last_heard) }
            }
            _ => PeerLiveness::Alive,
        }
    }

    /// How this node sees each peer, for its heartbeats.
    pub fn views(&self, now: Now) -> Vec<PeerView> {
        let view = |(id, peer): (&NodeId, &PeerHealthRecord)| PeerView {
            node: id.0,
            refused: peer.connection_refused_at.is_some(),
            silent_ms: now.since_ms(peer.last_heard),
            promised: peer.promised_epoch,
            acked_epoch: peer.acked_epoch_and_seq.0,
            acked_seq: peer.acked_epoch_and_seq.1,
            disk_uuid: Bytes::new(),
            overdue: peer.is_overdue,
        };
        self.peers.iter().map(view).collect()
    }

    /// What the last heartbeat of `observer` says about `whom`; `None` if it is too old.
    fn reported_view_of(&self, observer: NodeId, whom: NodeId, now: Now) -> Option<&PeerView> {
        let (beat, at) = self.peers.get(&observer)?.beat.as_ref()?;
        let is_fresh = now.since_ms(*at) <= VIEW_VALID_MS;
        if is_fresh { beat.views.iter().find(|view| view.node == whom.0) } else { None }
    }

    /// How `whom` looks to `observer`, by the observer's last heartbeat; `None` if that is too old.
    fn liveness_seen_by(
        &self,
        observer: NodeId,
        whom: NodeId,
        silence_ms: u64,
        now: Now,
    ) -> Option<PeerLiveness> {
        let view = self.reported_view_of(observer, whom, now)?;
        Some(match view {
            PeerView { refused: true, .. } => PeerLiveness::Refused,
            _ if view.silent_ms >= silence_ms => PeerLiveness::Silent { ms: view.silent_ms },
            _ => PeerLiveness::Alive,
        })
    }

    pub fn hear_each_other(&self, me: NodeId, peer: NodeId, silence_ms: u64, now: Now) -> bool {
        let deaf = self.count_votes(me, me, &[peer], silence_ms, now).silent_count > 0;
        self.peer_status(peer, silence_ms, now) == PeerLiveness::Alive && !deaf
    }

    /// How `voters`, which include this node `me`, see `whom`.
    pub fn count_votes(
        &self,
        me: NodeId,
        whom: NodeId,
        voters: &[NodeId],
        silence_ms: u64,
        now: Now,
    ) -> FailureVotes {
        let mut votes = FailureVotes::default();
        for &voter in voters.iter().filter(|voter| **voter != whom) {
            let liveness = if voter == me {
                Some(self.peer_status(whom, silence_ms, now))
            } else {
                self.liveness_seen_by(voter, whom, silence_ms, now)
            };
            match liveness {
                Some(PeerLiveness::Refused) => votes.connect_refused_count += 1,
                Some(PeerLiveness::Silent { ms }) => {
                    votes.silent_count += 1;
                    votes.longest_silence_ms = votes.longest_silence_ms.max(ms);
                }
                Some(PeerLiveness::Alive) if voter == me => {
                    votes.overdue_count += usize::from(self.is_overdue(whom));
                }
                Some(PeerLiveness::Alive) => {
                    let view = self.reported_view_of(voter, whom, now);
                    votes.overdue_count += usize::from(view.is_some_and(|view| view.overdue));
                }
                None => {}
            }
        }
        votes
    }
}

/// How the voters see one of them. Each voter is counted at most once.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FailureVotes {
    pub connect_refused_count: usize,
    pub silent_count: usize,
    pub longest_silence_ms: u64,
    /// Number of voters for which the node is overdue, but not yet silent for `silence_ms`.
    pub overdue_count: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn at(ms: u64) -> Now {
        Now { mono_us: ms * 1000, wall_us: 0 }
    }

    fn beat_about(node: u64, refused: bool, silent_ms: u64) -> Beat {
        Beat {
            views: vec![PeerView { node, refused, silent_ms, ..PeerView::default() }],
            ..Beat::default()
        }
    }

    #[test]
    fn failure_votes_are_counted_and_old_ones_are_not() {
        let mut health = PeerHealthTable::new([NodeId(2), NodeId(3)], at(0));
        health.on_connected(NodeId(3));
        assert!(health.on_disconnected(NodeId(3), true, at(0)));
        assert!(!health.on_disconnected(NodeId(3), true, at(0)), "no news");
        let alone = health.count_votes(NodeId(1), NodeId(3), &IDS, 500, at(10));
        assert_eq!((alone.connect_refused_count, alone.silent_count), (1, 0));
        health.on_heartbeat(NodeId(2), beat_about(3, true, 10), at(10));
        assert_eq!(
            health.count_votes(NodeId(1), NodeId(3), &IDS, 500, at(20)).connect_refused_count,
            2
        );
        assert_eq!(
            health.count_votes(NodeId(1), NodeId(3), &IDS, 500, at(1200)).connect_refused_count,
            1
        );
    }

    /// (Regression: for some milliseconds a restarted node was in step because its last process had been.)
    #[test]
    fn a_new_process_begins_without_the_report_of_the_old_one() {
        let mut health = PeerHealthTable::new([NodeId(2), NodeId(3)], at(0));
        for id in [NodeId(2), NodeId(3)] {
            health.on_heartbeat(id, Beat::default(), at(10));
            health.on_disconnected(id, true, at(20));
        }
        // A heartbeat of the new process can arrive before the connection to it is open.
        health.on_heartbeat(NodeId(3), Beat::default(), at(25));
        health.on_connected(NodeId(2));
        health.on_connected(NodeId(3));
        assert!(health.heartbeat(NodeId(2)).is_none() && health.heartbeat(NodeId(3)).is_some());
        // A lost connection alone says nothing about the process.
        health.on_disconnected(NodeId(3), false, at(30));
        health.on_connected(NodeId(3));
        assert!(health.heartbeat(NodeId(3)).is_some());
    }

    /// Whether a heartbeat of node 2 is believed.
    fn arrives(health: &mut PeerHealthTable, state: &State, beat: &Beat, ms: u64) -> bool {
        let is_believed =
            health.screen_heartbeat(NodeId(2), beat, state, &Timing::default(), at(ms));
        if is_believed {
            health.on_heartbeat(NodeId(2), beat.clone(), at(ms));
        }
        is_believed
    }

    #[test]
    fn a_process_that_may_have_ended_is_believed_only_if_it_keeps_sending() {
        let (mut health, state) = (PeerHealthTable::new([NodeId(2)], at(0)), State::new([]));
        let of =
            |boot, promised| Beat { boot, promised, promise_durable: promised, ..Beat::default() };
        let mut arrives =
            |boot, promised, ms| arrives(&mut health, &state, &of(boot, promised), ms);
        assert!(arrives(9, 5, 0) && arrives(3, 5, 10), "a restart");
        for ms in [20, 400, 800] {
            assert!(!arrives(9, 5, ms), "it was replaced");
            assert!(!arrives(7, 4, ms + 1), "it has promised less");
            assert!(arrives(3, 5, ms + 2));
        }
        // The node was started on an older disk.
        assert_eq!([1000, 1249, 1250].map(|ms| arrives(8, 4, ms)), [false, false, true]);
    }

    #[test]
    fn a_restart_of_the_master_is_proved_by_its_file_or_by_time() {
        let (mut health, state) = (PeerHealthTable::new([NodeId(2)], at(0)), State::new([]));
        let ends_in = |epoch| {
            let tip = Some(packmaster_proto::replication::Tip { epoch, ..Default::default() });
            let position =
                Some(packmaster_proto::replication::Position { tip, ..Default::default() });
            Beat { boot: 3, promised: 5, position, ..Beat::default() }
        };
        let mut shows = |beat: Beat, ms| {
            arrives(&mut health, &state, &beat, ms);
            health.shows_restart(NodeId(2), &beat, Epoch(5), &Timing::default())
        };
        assert!(shows(ends_in(5), 0));
        assert_eq!([1, 249, 250].map(|ms| shows(ends_in(4), ms)), [false, false, true]);
    }

    #[test]
    fn silence_is_seen_and_any_word_ends_it() {
        let mut health = PeerHealthTable::new([NodeId(2), NodeId(3)], at(0));
        health.on_heartbeat(NodeId(2), beat_about(3, false, 700), at(690));
        let votes = health.count_votes(NodeId(1), NodeId(3), &IDS, 500, at(700));
        assert_eq!((votes.silent_count, votes.longest_silence_ms), (2, 700));
        health.on_heard(NodeId(3), at(701));
        assert_eq!(health.peer_status(NodeId(3), 500, at(702)), PeerLiveness::Alive);
    }
}
