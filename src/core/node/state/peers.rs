//! What this node knows of the other nodes.

use std::collections::BTreeMap;

use packmaster_proto::control::Process;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{
    Beat, CertificateReport, EnrolmentReport, Lane, PeerMessage, Pulse,
};
use packmaster_proto::replication::Register;
use serde::{Deserialize, Serialize};

use crate::delays::DOZE_SLACK_MS;
use crate::durus::{MasterAnswer, SessionHost, TurnGrant};
use crate::failover::flow::StallDetector;
use crate::failover::health::{PeerHealthTable, PeerLiveness};
use crate::failover::watch::WatchAction;
use crate::node::state::io::{SMALL_COMMIT_BYTES_MAX, is_caused_by_clients, lane};
use crate::node::state::{Context, consensus};
use crate::plausible::{
    OID_AHEAD_MAX, PeerClaimCounter, PeerOddityLog, SEQ_AHEAD_MAX, not_far_ahead,
};
use crate::replication::quorum::Durability;
use crate::types::{Epoch, NodeId, Now, Seq};

mod catch_up;
mod flow;
mod idle;

pub use catch_up::catch_up_goal;
pub use flow::{check_links_for_stalls, flow_report};
pub use idle::{can_pulses_replace_timers, idle_heartbeat_ms, is_repeated};

/// What this node has observed of the other nodes, and what it reports to them about its certificates.
#[derive(Serialize, Deserialize)]
pub struct Peers {
    health: PeerHealthTable,
    stall_detector: StallDetector,
    /// When a part of a long message has last arrived from each peer on the lane `Bulk`.
    last_bulk_parts: BTreeMap<NodeId, Now>,
    idle_detector: idle::IdleDetector,
    /// The pulses of the peers take the place of periodic timers (`router::doze`).
    is_dozing: bool,
    last_stall_check: flow::StallCheckResult,
    /// What peers claim, if a single message does not prove it.
    unproved_claims: PeerClaimCounter,
    /// Implausible values from peers, and anything else that is unusual about them.
    oddities: PeerOddityLog,
    /// Registrations that arrived before this node opened as master.
    early_registrations: BTreeMap<SessionHost, (NodeId, Register)>,
    /// For each node that this one has answered as master: the newest transaction for which the answered clients may
    /// wait.
    awaited_seq_by_node: BTreeMap<NodeId, Seq>,
    /// The time of the first step. Before it the files are opened, and no other node can connect.
    listening_since: Option<Now>,
    /// What this node reports about its certificate. None without TLS.
    own_certificate_report: Option<CertificateReport>,
    /// What this node knows of the cluster's own CA. None unless `serve` or `join` has created this node.
    builtin_ca_report: Option<EnrolmentReport>,
    /// As in this node's `NodeReport`.
    lost_socket: String,
}

impl Peers {
    pub fn new(ids: impl Iterator<Item = NodeId>, now: Now) -> Peers {
        Peers {
            health: PeerHealthTable::new(ids, now),
            stall_detector: StallDetector::default(),
            last_bulk_parts: BTreeMap::new(),
            idle_detector: idle::IdleDetector::default(),
            is_dozing: false,
            last_stall_check: flow::StallCheckResult::default(),
            unproved_claims: PeerClaimCounter::default(),
            oddities: PeerOddityLog::default(),
            early_registrations: BTreeMap::new(),
            awaited_seq_by_node: BTreeMap::new(),
            listening_since: None,
            own_certificate_report: None,
            builtin_ca_report: None,
            lost_socket: String::new(),
        }
    }

    /// For how long other nodes have been able to connect. To be called from the first step on.
    pub(super) fn listening_duration_ms(&mut self, now: Now) -> u64 {
        now.since_ms(*self.listening_since.get_or_insert(now))
    }

    getters!(as_ref own_certificate_report: CertificateReport, builtin_ca_report: EnrolmentReport);
    getters!(ref health: PeerHealthTable, unproved_claims: PeerClaimCounter, oddities: PeerOddityLog);
    getters!(ref awaited_seq_by_node: BTreeMap<NodeId, Seq>, lost_socket: String);
    getters!(copy is_dozing: bool);

    /// From when the wait for the answer to a fetch or a repair counts. While a long message arrives from the peer,
    /// that is the answer, or the answer waits behind it.
    pub fn bulk_answer_awaited_since(&self, peer: NodeId, asked_at: Now) -> Now {
        let last_part = self.last_bulk_parts.get(&peer).filter(|_| !mutant!(FetchTimesOutByClock));
        last_part.map_or(asked_at, |at| asked_at.max(*at))
    }

    pub fn set_dozing(&mut self, is_dozing: bool) {
        self.is_dozing = is_dozing;
    }

    /// For how long a periodic timer that is due waits for a pulse, in microseconds.
    pub fn timer_slack_us(&self) -> u64 {
        if self.is_dozing { DOZE_SLACK_MS * 1000 } else { 0 }
    }

    pub fn health_mut(&mut self) -> &mut PeerHealthTable {
        &mut self.health
    }

    pub fn stall_detector_mut(&mut self) -> &mut StallDetector {
        &mut self.stall_detector
    }

    /// Whether heartbeats pass between this node and the peer, but data does not.
    pub fn is_link_stalled(&self, peer: NodeId) -> bool {
        self.last_stall_check.stalled_peers.contains(&peer)
    }

    pub fn claims_mut(&mut self) -> &mut PeerClaimCounter {
        &mut self.unproved_claims
    }

    pub fn oddities_mut(&mut self) -> &mut PeerOddityLog {
        &mut self.oddities
    }

    pub fn early_registrations_mut(&mut self) -> &mut BTreeMap<SessionHost, (NodeId, Register)> {
        &mut self.early_registrations
    }

    /// This master has given `node` an answer, after which its client may wait for this transaction.
    pub fn raise_awaited_seq(&mut self, node: NodeId, seq: Seq) {
        let awaited = self.awaited_seq_by_node.entry(node).or_default();
        *awaited = seq.max(*awaited);
    }
}

/// Whether this node has had no news for its peers for a while (`idle`).
pub fn is_idle(cx: &Context) -> bool {
    cx.peers.idle_detector.is_idle(cx.now)
        && !cx.is_heartbeat_requested()
        && !mutant!(IdleNodeRepeatsAll)
}

/// Notes what this node's heartbeat says now. No node is idle during an election or a pack.
pub fn observe_own_heartbeat(beat: &Beat, cx: &mut Context) {
    if cx.is_heartbeat_requested() || !cx.control.is_open() || cx.control.pack().is_some() {
        cx.peers.idle_detector.reset();
    } else {
        cx.peers.idle_detector.observe(beat.clone(), &cx.setup.timing, cx.now);
    }
}

/// Notes a message as a sign that its sender is alive, and answers a pulse that asks for such a sign.
pub fn record_sign_of_life(from: NodeId, message: &PeerMessage, cx: &mut Context) {
    // A keepalive does not count as hearing from the peer, so a peer whose heartbeats do not arrive is still silent.
    if let Some(Kind::Keepalive(keepalive)) = &message.kind {
        if keepalive.is_partial && keepalive.lane() == Lane::Bulk {
            cx.peers.last_bulk_parts.insert(from, cx.now);
        }
        return cx.peers.stall_detector.on_keepalive(from, keepalive, cx.now);
    }
    let Some(Kind::Pulse(pulse)) = message.kind else {
        cx.peers.stall_detector.on_message(from, lane(message, SMALL_COMMIT_BYTES_MAX));
        if is_caused_by_clients(message) {
            cx.peers.health.on_master_served_clients(from);
        }
        return cx.peers.health.on_heard(from, cx.now);
    };
    cx.peers.health.on_pulse(from, pulse, cx.now);
    if pulse.asks {
        cx.send(from, Kind::Pulse(Pulse { answers: true, ..Pulse::default() }));
    }
}

/// Sends a silent master a pulse that asks for an answer, and reports to the other nodes if the master is overdue.
pub fn probe_silent_master(cx: &mut Context) {
    let master = cx.control.master().map(|(id, _)| id);
    let master = master.filter(|id| *id != cx.setup.id && cx.control.is_open());
    let is_cheap = cx.settings.durability != Durability::Local && cx.control.pack().is_none();
    match cx.peers.health.watch_master(master, is_cheap, &cx.setup.timing, cx.now).zip(master) {
        Some((WatchAction::Ask, master)) => {
            cx.send(master, Kind::Pulse(Pulse { asks: true, ..Pulse::default() }))
        }
        Some((WatchAction::Overdue { silent_ms }, master)) => {
            report_overdue_peer(master, silent_ms, cx);
            cx.request_controller_run();
        }
        None => {}
    }
}

fn report_overdue_peer(peer: NodeId, limit_ms: u64, cx: &mut Context) {
    slog::info!(cx.log, "a node is overdue"; "peer" => cx.control.member_name(peer), "limit_ms" => limit_ms);
    cx.request_heartbeat();
}

/// Finds the peers that have become overdue, and reports them to the others. `late_ms`: how late the timer for this is.
pub fn detect_overdue_peers(late_ms: u64, cx: &mut Context) {
    // With this setting, a needless election would lose the acknowledged commits that only the master has.
    if cx.settings.durability == Durability::Local {
        return;
    }
    for (peer, limit_ms) in cx.peers.health.mark_overdue_peers(late_ms, &cx.setup.timing, cx.now) {
        report_overdue_peer(peer, limit_ms, cx);
    }
}

/// The elected master, if this node follows its epoch.
pub fn followed_master(cx: &Context) -> Option<(Epoch, NodeId)> {
    let (master, _) = cx.control.master()?;
    let epoch = cx.control.epoch();
    (cx.voter.promised() == epoch).then_some((epoch, master))
}

/// Whether the numbers in the master's answer are plausible. A session waits for the transaction that the answer names.
/// So an implausible answer is ignored, and the request is repeated.
pub fn check_answer_plausible(from: NodeId, answer: &MasterAnswer, cx: &mut Context) -> bool {
    let known = newest_known_seq(from, cx);
    let number = match answer {
        MasterAnswer::Synced(seq)
        | MasterAnswer::Turn(TurnGrant { seq, .. })
        | MasterAnswer::Committed(seq)
        | MasterAnswer::Root(seq) => not_far_ahead("seq of an answer", seq.0, known, SEQ_AHEAD_MAX),
        MasterAnswer::Conflict { conflicting_seq, .. } => {
            not_far_ahead("seq of a conflict", conflicting_seq.0, known, SEQ_AHEAD_MAX)
        }
        MasterAnswer::Oids(oids) => {
            let greatest = oids.iter().copied().max().unwrap_or_default();
            not_far_ahead("oid", greatest.0, cx.control.oid_limit().0, OID_AHEAD_MAX)
        }
        _ => Ok(()),
    };
    consensus::check_plausible(from, number, cx)
}

pub fn on_lost_socket(why: String, cx: &mut Context) {
    cx.peers.lost_socket = why;
    cx.request_heartbeat();
}

pub fn on_enrolment_report(report: EnrolmentReport, cx: &mut Context) {
    cx.peers.builtin_ca_report = Some(report);
    cx.request_heartbeat();
}

pub fn on_certificate_report(mut report: CertificateReport, cx: &mut Context) {
    report.disk_uuid = cx.setup.disk_uuid.to_vec().into();
    cx.peers.own_certificate_report = Some(report);
    cx.request_heartbeat();
}

/// Whether requests can be expected to reach this master, and its answers to come back.
pub fn is_master_reachable(master: NodeId, cx: &Context) -> bool {
    (master == cx.setup.id || is_peer_alive(master, cx))
        && !cx.peers.health.is_overdue(master)
        && !cx.peers.last_stall_check.is_cut_off_from_master
}

/// The last heartbeat of a peer that `is_peer_alive`.
pub fn live_heartbeat(peer: NodeId, cx: &Context) -> Option<&Beat> {
    if is_peer_alive(peer, cx) { cx.peers.health.heartbeat(peer) } else { None }
}

/// The newest transaction that this node has, or that the peer has reported as written.
pub fn newest_known_seq(peer: NodeId, cx: &Context) -> u64 {
    cx.peers.health.heartbeat(peer).map_or(0, |beat| beat.written_seq).max(cx.file.tip().seq.0)
}

/// Whether the peer was heard from recently, and its port does not refuse connections.
pub fn is_peer_alive(peer: NodeId, cx: &Context) -> bool {
    cx.peers.health.peer_status(peer, cx.setup.timing.silence_ms, cx.now) == PeerLiveness::Alive
}

/// What a peer has said about its process, to this node or to another one.
pub fn last_known_process(id: NodeId, cx: &Context) -> Option<&Process> {
    let report_of = |id| cx.peers.health().heartbeat(id).map(Beat::report);
    let mut others = cx.control.members().map(|member| member.id).filter(|id| *id != cx.setup.id);
    let passed_on = || others.find_map(|other| report_of(other)?.absent_processes.get(&id.0));
    report_of(id).and_then(|report| report.process.as_ref()).or_else(passed_on)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use packmaster_proto::control::Beat;

    use crate::node::{Input, testing};
    use crate::storage::mem::MemDisk;
    use crate::types::{NodeId, Now};

    /// A starting process accepts connections before it can say hello.
    #[test]
    fn a_closed_port_that_accepts_again_has_another_process() {
        let at = |ms: u64| Now { mono_us: ms * 1000, wall_us: ms * 1000 };
        let peer = NodeId(2);
        for refused in [true, false] {
            let mut core = testing::first_of_three(Arc::new(MemDisk::default()), at(1));
            core.cx.peers.health_mut().on_heartbeat(peer, Beat::default(), at(1));
            core.step(at(2), Input::PeerDown { peer, refused }, &mut Vec::new());
            for input in [Input::PeerUnusable { peer }, Input::PeerUp { peer }] {
                core.step(at(3), input, &mut Vec::new());
                let is_believed = core.cx.peers.health().heartbeat(peer).is_some();
                assert_eq!(is_believed, !refused, "the earlier heartbeat, refused: {refused}");
            }
        }
    }
}
