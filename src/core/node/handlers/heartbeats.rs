//! Heartbeats: what this node reports about itself, and how often.

mod chases;
mod lag;

use std::collections::BTreeMap;

use bytes::Bytes;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Beat, Disbelief, Lacking, NodeReport, OddityKind, Process};
use prost::Message;
use serde::{Deserialize, Serialize};

use self::chases::Chases;
use self::lag::OldestMissingByMember;
use crate::delays::{
    COMPLAIN_EVERY_MS, FREE_SPACE_EVERY_MS, HEARTBEAT_GAP_US_MIN, IDLE_REPORT_EVERY_MS,
    PROCESS_REPORT_EVERY_MS, REPORT_EVERY_MS, RetryTimer,
};
use crate::node::state::{
    Act, Context, HandlerResult, consensus, local_file, loss_signs, members, peers, speed, voter,
};
use crate::plausible::ImplausibleNumber;
use crate::replication::wire;
use crate::types::{BootId, Epoch, NodeId, Now};

/// When this node last sent heartbeats, and which peers have had a full report.
#[derive(Default, Serialize, Deserialize)]
pub struct HeartbeatSender {
    last_sent_at: Option<Now>,
    /// An idle node looks for news at the full rate of heartbeats, in steps that it takes anyway.
    news_timer: RetryTimer,
    unknown_disk_log_timers: BTreeMap<NodeId, RetryTimer>,
    free_space_timer: RetryTimer,
    /// For each connected peer: when it last got a report on the present connection.
    report_times_by_peer: BTreeMap<NodeId, ReportSendTimes>,
    oldest_missing: OldestMissingByMember,
    chases: Chases,
}

/// When one peer was last sent each part of this node's report.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct ReportSendTimes {
    report_timer: RetryTimer,
    /// When the peer last got the part of a report that says where and how this process runs.
    process_info_timer: RetryTimer,
}

impl HeartbeatSender {
    /// When the next heartbeat is due, in microseconds of the monotonic clock.
    pub fn next_heartbeat_us(&self, cx: &Context) -> u64 {
        match self.last_sent_at {
            Some(sent) if cx.is_heartbeat_requested() => sent.mono_us + HEARTBEAT_GAP_US_MIN,
            Some(sent) if peers::is_idle(cx) => {
                // A dozing node sends with the pulse that is nearest to that time.
                let early_us = cx.peers.timer_slack_us() / 2;
                sent.mono_us + peers::idle_heartbeat_ms(&cx.setup.timing) * 1000 - early_us
            }
            Some(sent) => sent.mono_us + cx.setup.timing.beat_ms * 1000,
            None => 0,
        }
    }

    pub fn on_peer_up(&mut self, peer: NodeId) {
        self.report_times_by_peer.insert(peer, ReportSendTimes::default());
    }

    pub fn on_peer_down(&mut self, peer: NodeId, refused: bool) {
        // An election may wait for the news that the peer's process is gone. So the next heartbeat skips the delay
        // `HEARTBEAT_GAP_US_MIN`, once for each such process.
        let was_connected = self.report_times_by_peer.remove(&peer).is_some();
        if was_connected && refused {
            self.last_sent_at = None;
        }
    }

    /// Logs that a peer runs on an unknown disk, at most once per `COMPLAIN_EVERY_MS`.
    pub fn log_unknown_disk(&mut self, from: NodeId, cx: &Context) {
        let timer = self.unknown_disk_log_timers.entry(from).or_default();
        if timer.take_if_due(COMPLAIN_EVERY_MS, cx.now) {
            slog::error!(cx.log, "a node comes with another disk than the cluster knows; its messages are ignored. If \
                the old disk is gone for good, admit the new disk: packmaster ctl member replace {}",
                cx.control.member_name(from); "node" => from.0);
        }
    }
}

/// Remembers what the sender has promised and acknowledged, to remind the sender if its disk is rolled back. A wrong
/// number would quarantine a node whose disk is intact. So a number is only remembered when this node's own log or file
/// confirms that it is possible.
fn record_peer_promise_and_acks(from: NodeId, beat: &Beat, cx: &mut Context) {
    let is_fenced = beat.promise_durable <= cx.control.epoch().0;
    if is_fenced || mutant!(ViewBelieved) {
        cx.peers.health_mut().on_promised(from, beat.promise_durable);
    }
    if !beat.open || !is_fenced {
        return;
    }
    let Some(position) = &beat.position else { return };
    let Ok(tip) = wire::decode_tip("tip", position.tip.as_ref()) else { return };
    if cx.file.shelf().has_tip(&tip).unwrap_or(false) {
        cx.peers.health_mut().on_acked(from, beat.promised, tip.seq.0);
    }
    // A witness has no file to compare, and trusts the master. If a data node was elected as the only data voter, no
    // other node can tell it that its disk was rolled back.
    let is_master = cx.control.master() == Some((from, BootId(beat.boot)))
        && beat.promised == cx.control.epoch().0;
    if is_master && members::is_witness(cx) {
        for view in &beat.views {
            if view.acked_epoch == beat.promised && view.acked_seq <= beat.written_seq {
                cx.peers.health_mut().on_acked(NodeId(view.node), beat.promised, view.acked_seq);
            }
        }
        cx.peers.health_mut().on_acked(from, beat.promised, tip.seq.0);
    }
}

fn peer_oddities_for_report(cx: &Context) -> Vec<Disbelief> {
    let shared =
        cx.peers.oddities().iter().filter(|(_, kind, _)| *kind != OddityKind::OtherAuthority);
    let reported = shared.map(|(node, kind, claim)| Disbelief {
        node: node.0,
        kind: kind.into(),
        cause: claim.rejection_cause,
        what: claim.text.clone(),
        age_ms: cx.now.since_ms(claim.last),
        times: claim.occurrences,
    });
    reported.collect()
}

pub fn on_heartbeat(from: NodeId, mut beat: Beat, cx: &mut Context) -> HandlerResult {
    // The controller derives the next epoch from the greatest promised one.
    if !voter::check_epoch_plausible(from, "promised epoch", Epoch(beat.promised), cx) {
        return Ok(());
    }
    if let Err(number) = check_heartbeat_seqs(&beat) {
        consensus::report_implausible(from, &number.to_string(), cx);
        return Ok(());
    }
    voter::check_disk_against_heartbeat(from, &beat, cx);
    record_peer_promise_and_acks(from, &beat, cx);
    if !cx.peers.health_mut().screen_heartbeat(from, &beat, &cx.control, &cx.setup.timing, cx.now) {
        return Ok(());
    }
    if let Some(report) = &mut beat.report {
        report.received_wall_us = cx.clock.own_wall_us();
        if report.wall_us != 0 {
            cx.clock.on_peer_clock(from, report.wall_us);
        }
    }
    let known = cx.peers.health().heartbeat(from).filter(|known| known.boot == beat.boot);
    let is_new_process = known.is_none();
    if let Some(known) = known {
        match &mut beat.report {
            None => beat.report.clone_from(&known.report),
            Some(report) if report.process.is_none() => {
                report.process.clone_from(&known.report().process);
            }
            Some(_) => {}
        }
    }
    let is_from_copy = beat.report().sole_voter_copy.is_some();
    cx.peers.health_mut().on_heartbeat(from, beat, cx.now);
    if is_from_copy {
        loss_signs::on_heartbeat_of_copy(from, cx);
    }
    cx.request_controller_run();
    if is_new_process {
        cx.request_heartbeat();
    }
    Ok(())
}

impl HeartbeatSender {
    pub fn is_due(&self, cx: &Context) -> bool {
        cx.now.mono_us >= self.next_heartbeat_us(cx)
    }

    /// Whether to collect a heartbeat, because one is due or may have news. If so, also reads the free space of the
    /// disk from time to time.
    pub fn prepare_if_due(&mut self, cx: &mut Context) -> bool {
        let is_wanted = self.is_due(cx) || self.news_timer.is_due(cx.setup.timing.beat_ms, cx.now);
        if !is_wanted || cx.has_exited() {
            return false;
        }
        self.news_timer = RetryTimer::since(cx.now);
        if self.free_space_timer.take_if_due(FREE_SPACE_EVERY_MS, cx.now) {
            cx.file.set_free_disk_bytes(cx.setup.disk.free_bytes().ok());
        }
        true
    }

    /// Measures from this node's heartbeat whether it keeps up with the clients, and adds the result to it.
    pub fn measure_chases(&mut self, own: &mut Beat, cx: &Context) {
        self.chases.observe(own, cx);
        self.chases.fill_heartbeat(own);
    }

    pub fn fill_heartbeat(&self, beat: &mut Beat) {
        self.chases.fill_heartbeat(beat);
    }

    /// Whether this node has not been current for some seconds, or not since it began to follow.
    pub fn has_lasting_lag(&self, is_open_master: bool) -> bool {
        self.chases.has_lasting_lag(is_open_master)
    }

    /// Whether the next heartbeat has a report. If so, brings this handler's part of it up to date.
    pub fn prepare_report_if_due(&mut self, cx: &mut Context) -> bool {
        let is_due = self.is_report_due(cx);
        if is_due && cx.setup.timing.reports_times {
            self.oldest_missing.update(cx);
        }
        is_due
    }

    /// The oldest transactions that other nodes are missing, for this node's report.
    pub fn oldest_missing_report(&self) -> Vec<Lacking> {
        self.oldest_missing.report()
    }

    /// Whether the next heartbeat has a report for any peer: at once if there is news, and otherwise at intervals.
    fn is_report_due(&self, cx: &Context) -> bool {
        let due = |peer: &NodeId| {
            let times = self.report_times_by_peer.get(peer);
            times.is_none_or(|times| times.report_timer.is_due(report_interval_ms(cx), cx.now))
        };
        cx.is_heartbeat_requested() || other_members(cx).iter().any(due)
    }

    /// `beat` must have a report if [`HeartbeatSender::prepare_report_if_due`] returns true.
    pub fn send_to_all_peers(&mut self, beat: &Beat, cx: &mut Context) {
        self.last_sent_at = Some(cx.now);
        let soon = cx.is_heartbeat_requested();
        cx.clear_heartbeat_request();
        for peer in other_members(cx) {
            let mut beat = beat.clone();
            // A connection may be open before the core learns of it. So the first heartbeat on it has a full report.
            if let Some(timers) = self.report_times_by_peer.get_mut(&peer) {
                if !timers.report_timer.take_if_due(report_interval_ms(cx), cx.now) && !soon {
                    beat.report = None;
                }
                if let Some(report) = &mut beat.report
                    && !timers.process_info_timer.take_if_due(PROCESS_REPORT_EVERY_MS, cx.now)
                {
                    report.process = None;
                }
            }
            if cx.setup.timing.reports_times
                && let Some(report) = &mut beat.report
            {
                report.wall_us = cx.clock.own_wall_us();
            }
            if let Some(report) = &mut beat.report
                && cx.raft.driver().is_leader()
                && members::unexpected_disk_of(peer, cx).is_some()
            {
                report.state_for_new_disk = state_for_new_disk(cx);
            }
            cx.send(peer, Kind::Beat(Box::new(beat)));
        }
    }
}

/// The state without its older decisions and generations. Each report has it until an operator admits the disk.
fn state_for_new_disk(cx: &Context) -> Bytes {
    const DECISIONS: usize = 12;
    const GENERATIONS: usize = 4;
    let mut state = cx.control.to_protobuf();
    if !mutant!(WholeHistoryRepeated) {
        state.history.drain(..state.history.len().saturating_sub(DECISIONS));
        state.generations.drain(..state.generations.len().saturating_sub(GENERATIONS));
    }
    state.encode_to_vec().into()
}

fn report_interval_ms(cx: &Context) -> u64 {
    match peers::is_idle(cx) {
        true if mutant!(IdleStatusGrowsOld) => 2 * IDLE_REPORT_EVERY_MS,
        true => IDLE_REPORT_EVERY_MS,
        false => REPORT_EVERY_MS,
    }
}

fn other_members(cx: &Context) -> Vec<NodeId> {
    let members = cx.control.members().map(|member| member.id);
    let others = members.chain(cx.members.hints().keys().copied());
    others.filter(|id| *id != cx.setup.id).collect()
}

/// This node's heartbeat, without the fields that the handlers fill in.
pub fn base_heartbeat(cx: &Context) -> Beat {
    let shelf = cx.file.shelf();
    let voter = &cx.voter;
    let awaits_epoch = voter.caught_up_in_epoch().filter(|epoch| *epoch == voter.promised());
    Beat {
        boot: cx.setup.boot.0,
        promised: voter.promised().0,
        promise_durable: voter.durable_promise().0,
        awaits_epoch: awaits_epoch.map_or(0, |epoch| epoch.0),
        takes_part: voter::may(Act::Vote, cx),
        rejoins: cx.voter.is_awaiting_raft_log(),
        raft_blank: voter::is_blank_in_raft(cx),
        founders: if voter::is_blank_in_raft(cx) { voter::founders(cx) } else { Vec::new() },
        quarantined: cx.voter.quarantine_to_report(),
        position: Some(wire::encode_position(&cx.file.durable_position())),
        written_seq: shelf.tip().seq.0,
        committed_seq: cx.file.committed().0,
        incoming_bytes: cx.file.incoming_progress().map_or(0, |(_, bytes)| bytes),
        partly_stored_bytes: local_file::stored_bytes(cx) - cx.file.durable().offset,
        seal_seq: shelf.cut().0,
        blank: shelf.is_blank(),
        file_bytes: shelf.tip().offset,
        tail_bytes: cx.file.bytes_after_base(),
        rot: local_file::corruption_report(cx).map(Box::new),
        free_bytes: cx.file.free_disk_bytes().unwrap_or(0),
        raft_leader: cx.raft.driver().leader().map_or(0, |leader| leader.0),
        raft_applied: cx.raft.driver().applied(),
        raft_commit_unstored: cx.raft.driver().is_commit_unstored(),
        raft_voters: voter::raft_voters_to_report(cx),
        views: voter::views_of_peers(cx),
        flow: Some(peers::flow_report(cx)),
        speed: speed::own_node_speed(cx),
        leaving: cx.shutdown.is_stop_requested(),
        stopped: cx.shutdown.disk_failure_text().unwrap_or_default().to_owned(),
        command_level: cx.setup.command_level,
        replacements: Some(cx.control.replacements().of(cx.setup.id)),
        rescues: cx.control.rescues().iter().map(|id| Bytes::copy_from_slice(id)).collect(),
        ..Beat::default()
    }
}

/// This node's report, without the fields that the handlers fill in.
pub fn base_node_report(cx: &Context) -> NodeReport {
    NodeReport {
        tip_wall_us: cx.file.shelf().last_time_us(),
        verified_seq: cx.file.last_verified().0.0,
        verified_wall_us: cx.file.last_verified().1,
        fetched_bytes: cx.file.fetched_bytes(),
        repair_bytes: cx.file.received_repair_bytes(),
        slow_disk_ms: local_file::slow_sync_ms_to_report(cx).unwrap_or(0),
        disbeliefs: peer_oddities_for_report(cx),
        keep_generations: u64::from(cx.setup.keep_generations),
        version: cx.setup.version.clone(),
        process: Some(cx.setup.process.clone()),
        certificate: cx.peers.own_certificate_report().cloned(),
        enrolment: cx.peers.builtin_ca_report().cloned(),
        lost_socket: cx.peers.lost_socket().clone(),
        members_changed: cx.control.members_changed(),
        absent_processes: processes_of_absent_members(cx),
        loss_seen_by_proxy_wall_us: cx.loss_signs.seen_by_proxy_wall_us(),
        committed_cut_wall_us: cx.loss_signs.committed_cut_wall_us(),
        met_copies: cx.loss_signs.met_copies(),
        unknown_member: members::unknown_member(cx).cloned(),
        sole_voter_copy: voter::sole_voter_copy_report(cx),
        ..NodeReport::default()
    }
}

/// The members pass these on, so that a node which has started later can also say how to start an absent one.
fn processes_of_absent_members(cx: &Context) -> BTreeMap<u64, Process> {
    let others = cx.control.members().map(|member| member.id).filter(|id| *id != cx.setup.id);
    let last_known = |id: NodeId| {
        let process = peers::last_known_process(id, cx)?;
        (process.pid != 0).then(|| (id.0, process.clone()))
    };
    others.filter(|id| peers::live_heartbeat(*id, cx).is_none()).filter_map(last_known).collect()
}

/// What is wrong with this node, for the status.
pub fn node_problem_text(cx: &Context) -> Option<String> {
    if cx.voter.quarantine().is_some() {
        return Some("quarantined".into());
    }
    if cx.voter.has_new_disk() {
        let waits = || "new: waiting until it has heard from all members, or is admitted".into();
        return Some(voter::founder_mismatch_text(cx).unwrap_or_else(waits));
    }
    if cx.voter.is_awaiting_raft_log() {
        let text = if voter::has_live_successor_cluster(cx) {
            "its cluster was replaced: waiting to be admitted to the new one"
        } else {
            "waiting for the Raft leader, since its disk has lost its Raft log"
        };
        return Some(text.into());
    }
    if cx.voter.promise_recovery().is_some() {
        return Some("waiting for Raft, since its disk has lost its promise".into());
    }
    let recovering = cx.voter.unrecovered_loss().map(|_| "recovering what its disk lost".into());
    recovering.or_else(|| cx.file.unlinked_file_text())
}

/// What keeps this node from its role, for the status.
pub fn node_activity_text(cx: &Context) -> Option<String> {
    match (cx.shutdown.is_stop_requested(), cx.file.is_cutting()) {
        (true, _) => Some("leaving".into()),
        (false, true) => Some("cutting back".into()),
        (false, false) => None,
    }
}

/// Checks that base, durable and committed seq are at most the written one, as in every file. The committed position
/// becomes part of the replicated state when an epoch opens.
fn check_heartbeat_seqs(beat: &Beat) -> Result<(), ImplausibleNumber> {
    let durable = beat.position.as_ref().and_then(|at| at.tip.as_ref()).map_or(0, |tip| tip.seq);
    let own_value = beat.written_seq;
    let all = [
        ("seq of its base", beat.seal_seq),
        ("durable seq", durable),
        ("committed seq", beat.committed_seq),
        ("seq of its epoch start", beat.ready_seq),
    ];
    match all.into_iter().find(|(_, theirs)| *theirs > own_value) {
        Some((field, theirs)) => Err(ImplausibleNumber { field, peer_value: theirs, own_value }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::node::{Action, Core, Input, testing};
    use crate::storage::mem::MemDisk;

    fn at(ms: u64) -> Now {
        Now { mono_us: 1 + ms * 1000, wall_us: 1 + ms * 1000 }
    }

    /// The nodes that are sent a heartbeat, and whether it describes the process.
    fn told(core: &mut Core, ms: u64, input: Input) -> Vec<(u64, bool)> {
        let mut out = Vec::new();
        core.step(at(ms), input, &mut out);
        let beats = out.into_iter().filter_map(|action| match action {
            Action::Send { to, message } => match message.kind {
                Some(Kind::Beat(beat)) => Some((to.0, beat.report().process.is_some())),
                _ => None,
            },
            _ => None,
        });
        beats.collect()
    }

    /// The first heartbeats of a process may be sent before any connection exists, or before the core is told of one. A
    /// node was killed within two seconds of its start, and no other node could say how to start it again. And the
    /// advice to stop a node did not name its process.
    #[test]
    fn the_first_heartbeat_of_a_connection_describes_the_process() {
        let mut core = testing::first_of_three(Arc::new(MemDisk::default()), at(0));
        assert_eq!(told(&mut core, 0, Input::Tick), [(2, true), (3, true)]);
        assert_eq!(told(&mut core, 100, Input::Tick), [(2, true), (3, true)]);
        let opened = Input::PeerUp { peer: NodeId(3) };
        assert_eq!(told(&mut core, 120, opened), [(2, true), (3, true)]);
        assert_eq!(told(&mut core, 200, Input::Tick), [(2, true), (3, false)]);
        let later = 120 + PROCESS_REPORT_EVERY_MS;
        assert_eq!(told(&mut core, later, Input::Tick), [(2, true), (3, true)]);
        assert_eq!(told(&mut core, later + 100, Input::Tick), [(2, true), (3, false)]);
        let closed = Input::PeerDown { peer: NodeId(3), refused: false };
        told(&mut core, later + 110, closed);
        assert_eq!(told(&mut core, later + 200, Input::Tick), [(2, true), (3, true)]);
    }
}
