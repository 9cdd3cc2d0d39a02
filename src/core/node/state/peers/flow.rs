//! Sends keepalives and probes, and passes this node's observations to `failover::flow`.

use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Beat, FlowReport, Keepalive, Lane, Rot};
use serde::{Deserialize, Serialize};

use super::followed_master;
use crate::delays::RetryTimer;
use crate::failover::flow::{DataExpectedFromMaster, LinkCheckInput, StallTimeouts};
use crate::node::state::{Act, Context, local_file, members, voter};
use crate::policy::links::MemberConnectivity;
use crate::replication::quorum::Durability;
use crate::types::{NodeId, Now};

/// A peer counts as heard if its last message is at most this many heartbeat intervals old.
pub(super) const HEARD_WITHIN_HEARTBEATS: u64 = 4;
/// The interval of keepalives. It is independent of the configuration, which may differ between the ends of a link.
const KEEPALIVE_EVERY_MS: u64 = 300;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct StallCheckResult {
    checked_at: Now,
    keepalive_timer: RetryTimer,
    /// This node cannot serve, because data does not flow to or from the master. The master itself may be this node.
    pub(super) is_cut_off_from_master: bool,
    /// The peers with which this node has a stalled link, by the report of either end.
    pub(super) stalled_peers: Vec<NodeId>,
}

/// The state of the links, for this node's heartbeats.
pub fn flow_report(cx: &Context) -> FlowReport {
    let timing = &cx.setup.timing;
    let health = &cx.peers.health;
    let is_heard = |id| {
        health.peer(id).is_some_and(|peer| cx.now.since_ms(peer.last_heard) < timing.silence_ms)
    };
    cx.peers.stall_detector.flow_report(is_heard, StallTimeouts::of(timing), cx.now)
}

/// Checks whether data flows on each link, and sends keepalives. To be called at every tick of Raft.
pub fn check_links_for_stalls(cx: &mut Context) {
    let before = flow_report(cx);
    feed_stall_detector(&before, StallTimeouts::of(&cx.setup.timing), cx);
    send_keepalives(cx);
    let own = Beat {
        flow: Some(flow_report(cx)),
        views: cx.peers.health.views(cx.now),
        ..Beat::default()
    };
    update_stalled_peers(&own, cx);
    if own.flow != Some(before) {
        cx.request_heartbeat();
    }
}

fn other_member_ids(cx: &Context) -> Vec<NodeId> {
    cx.control.members().map(|member| member.id).filter(|id| *id != cx.setup.id).collect()
}

fn recent_heartbeat(id: NodeId, cx: &Context) -> Option<&Beat> {
    cx.peers.health.recent_heartbeat(id, cx.setup.timing.silence_ms, cx.now)
}

fn feed_stall_detector(own: &FlowReport, limits: StallTimeouts, cx: &mut Context) {
    let now = cx.now;
    let timing = &cx.setup.timing;
    // Time in which this node itself has stalled does not count.
    let elapsed_ms_max = 2 * timing.raft_tick_ms + cx.peers.timer_slack_us() / 1000;
    let elapsed_ms = now.since_ms(cx.peers.last_stall_check.checked_at).min(elapsed_ms_max);
    cx.peers.last_stall_check.checked_at = now;
    let heard_ms = HEARD_WITHIN_HEARTBEATS * timing.beat_ms;
    // No link is checked while this node takes no part, because the other nodes may ignore such a node, or a new one.
    let peers = if voter::may(Act::Vote, cx) { other_member_ids(cx) } else { Vec::new() };
    cx.peers.stall_detector.retain_peers(|id| peers.contains(&id));
    let reports = peers.iter().filter_map(|id| recent_heartbeat(*id, cx)?.flow.as_ref());
    let is_probing_needed =
        reports.chain([own]).any(|flow| flow.clients_wait || !flow.suspected.is_empty());
    for id in peers {
        let peer = cx.peers.health.peer(id).filter(|peer| now.since_ms(peer.last_heard) < heard_ms);
        let Some((beat, _)) = peer.and_then(|peer| peer.beat.as_ref()) else { continue };
        // A peer that does not know this member yet sends no keepalives.
        if beat.views.iter().all(|view| view.node != cx.setup.id.0) {
            continue;
        }
        let expected_data = data_expected_from(id, beat, cx);
        let observed = LinkCheckInput { peer_boot: beat.boot, expected_data, is_probing_needed };
        cx.peers.stall_detector.advance_link_timers(id, &observed, elapsed_ms, limits, now);
    }
}

/// The data that this node awaits from this peer. Nothing if its own disk or the master's could explain a delay.
fn data_expected_from(id: NodeId, beat: &Beat, cx: &Context) -> DataExpectedFromMaster {
    if cx.control.pending_election().is_some() {
        return DataExpectedFromMaster::AsBefore;
    }
    let tip = cx.file.tip().seq;
    let is_master =
        followed_master(cx).is_some_and(|(epoch, master)| (epoch.0, master) == (beat.promised, id));
    let is_behind = is_master && beat.open && beat.written_seq > tip.0;
    let is_damaged = |rot: Option<&Rot>| rot.is_some_and(|rot| !rot.bad.is_empty());
    let is_ready = || {
        !members::is_witness(cx)
            && local_file::has_elected_file(cx)
            && !cx.file.is_cutting()
            && !cx.file.is_waiting_for_space()
            && cx.file.durable().seq == tip
            && !is_damaged(beat.rot.as_deref())
            && !is_damaged(local_file::corruption_report(cx).as_ref())
    };
    if is_behind && is_ready() {
        let incoming_bytes = cx.file.incoming_progress().map_or(0, |(_, bytes)| bytes);
        DataExpectedFromMaster::DataAfter((tip, incoming_bytes))
    } else {
        DataExpectedFromMaster::Nothing
    }
}

fn send_keepalives(cx: &mut Context) {
    let is_due = cx.peers.last_stall_check.keepalive_timer.take_if_due(KEEPALIVE_EVERY_MS, cx.now);
    for id in other_member_ids(cx) {
        if !super::is_peer_alive(id, cx) && !mutant!(DeafPeerIgnored) {
            continue;
        }
        let Some(flow) = cx.peers.health.heartbeat(id).and_then(|beat| beat.flow.as_ref()) else {
            continue;
        };
        if flow.wants_probes.contains(&cx.setup.id.0)
            && let Some(probe) = cx.peers.stall_detector.probe_to_send_if_due(id, cx.now)
        {
            cx.send(id, Kind::Keepalive(probe));
        }
        // The lane `Control` needs no keepalives, because it carries the heartbeats.
        if is_due {
            for lane in [Lane::Live, Lane::Requests] {
                let keepalive = Keepalive { lane: lane.into(), ..Keepalive::default() };
                cx.send(id, Kind::Keepalive(keepalive));
            }
        }
    }
}

fn update_stalled_peers(own: &Beat, cx: &mut Context) {
    let me = cx.setup.id;
    let heartbeat_of = |id| if id == me { Some(own) } else { recent_heartbeat(id, cx) };
    let links = MemberConnectivity { heartbeat_of, silence_limit_ms: cx.setup.timing.silence_ms };
    let stalled =
        Vec::from_iter(other_member_ids(cx).into_iter().filter(|id| links.is_stalled(me, *id)));
    let is_local = cx.settings.durability == Durability::Local;
    let is_cut_off = cx.control.master().is_some_and(|(master, _)| {
        stalled.contains(&master) || links.blocks_master(master, &cx.control.voters(), is_local)
    });
    for id in other_member_ids(cx) {
        let peer = || cx.control.member_name(id);
        match (cx.peers.last_stall_check.stalled_peers.contains(&id), stalled.contains(&id)) {
            (false, true) => {
                slog::warn!(cx.log, "data does not flow between this node and another, although heartbeats do. \
                Check the MTU and the firewalls between them"; "peer" => peer())
            }
            (true, false) if super::is_peer_alive(id, cx) => {
                slog::info!(cx.log, "data flows again"; "peer" => peer())
            }
            _ => {}
        }
    }
    cx.peers.last_stall_check.is_cut_off_from_master = is_cut_off && !mutant!(StalledStaysInStep);
    cx.peers.last_stall_check.stalled_peers =
        if !mutant!(StalledStaysInStep) { stalled } else { Vec::new() };
}
