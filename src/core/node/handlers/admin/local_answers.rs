//! Requests that every node answers from what it knows.

use std::collections::BTreeMap;

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, AdminRequest};
use packmaster_proto::control::{Beat, OddityKind, PeerView};
use prost::Message;

use crate::admin::listings::config;
use crate::admin::listings::generations::generation_listing;
use crate::admin::view::{ClusterView, LastBeat};
use crate::admin::{data_reply, history_reply, refusal, reply_with_status, status};
use crate::delays::NEWCOMER_MS;
use crate::failover::health::PeerLiveness;
use crate::node::state::members::{
    considers_itself_sole_member, members_at_new_addresses, unexpected_disk_of,
};
use crate::node::state::{Context, peers, time, voter};
use crate::types::NodeId;

pub(super) fn answer_here(request: &AdminRequest, own: &Beat, cx: &Context) -> Option<AdminReply> {
    match request.verb.as_ref() {
        Some(Verb::Status(asked)) => {
            let data = time::cluster_time(cx).unwrap_or_default().encode_to_vec().into();
            let view = cluster_view(own, cx);
            let status = if asked.with_configured_members {
                status::status_with_configured_members(&view)
            } else {
                status::status(&view)
            };
            Some(AdminReply { data, ..reply_with_status(request.id, status) })
        }
        Some(Verb::History(history)) => {
            Some(history_reply(request.id, &cx.setup.cluster, &cx.control, history.number))
        }
        Some(Verb::ConfigShow(_)) => {
            let cluster = &cx.setup.cluster;
            let keep = cx.setup.keep_generations;
            Some(data_reply(request.id, &config::show(cluster, &cx.control, keep)))
        }
        Some(Verb::Generations(_)) => {
            Some(data_reply(request.id, &generation_listing(&cluster_view(own, cx))))
        }
        Some(_) => None,
        None => Some(refusal(
            request.id,
            "the request contains no known command: is this packmaster newer than the node?",
        )),
    }
}

/// What this node knows of the cluster. `own` is its heartbeat.
pub fn cluster_view(own: &Beat, cx: &Context) -> ClusterView {
    let me = cx.setup.id;
    let mut heard = BTreeMap::from([(me, LastBeat { beat: own.clone(), age_ms: 0 })]);
    let mut view = ClusterView {
        cluster: cx.setup.cluster.clone(),
        own: me,
        durability: cx.settings.durability.name().to_string(),
        state: cx.control.clone(),
        raft_leader: present_raft_leader(cx),
        unrecorded_own_peer: unrecorded_own_peer(cx),
        silence_ms: cx.setup.timing.silence_ms,
        beat_ms: cx.setup.timing.beat_ms,
        now_wall_us: cx.now.wall_us,
        ..ClusterView::default()
    };
    let health = cx.peers.health();
    for id in cx.control.members().map(|member| member.id).filter(|id| *id != me) {
        let peer = health.peer(id);
        if let Some((beat, at)) = peer.and_then(|peer| peer.beat.as_ref()) {
            heard.insert(
                id,
                LastBeat { beat: with_lone_commits(beat, cx), age_ms: cx.now.since_ms(*at) },
            );
        }
        if health.peer_status(id, view.silence_ms, cx.now) == PeerLiveness::Refused {
            view.refused.insert(id);
        }
        if peer.is_some_and(|peer| peer.is_beat_of_ended_process()) {
            view.ended.insert(id);
        }
        if peer.is_some_and(|peer| !peer.is_unreachable) {
            view.accepting.insert(id);
        }
        if let Some(former) = peer.and_then(|peer| peer.ended_process_certificate.clone()) {
            view.certs_before_restart.insert(id, former);
        }
        if considers_itself_sole_member(id, cx) {
            view.believe_to_be_alone.insert(id);
        }
    }
    for (id, kind, _) in cx.peers.oddities().iter() {
        if kind == OddityKind::OtherAuthority {
            view.members_with_other_ca.insert(id);
        }
    }
    let with_other_disk = |id| Some((id, unexpected_disk_of(id, cx)?.may_replace_known_disk));
    view.other_disks =
        cx.control.members().filter_map(|member| with_other_disk(member.id)).collect();
    let is_strange = |known: &PeerView| {
        known.node == me.0
            && !known.disk_uuid.is_empty()
            && known.disk_uuid[..] != cx.setup.disk_uuid
    };
    let mut led = heard.values().filter(|last| last.beat.raft_leader != 0);
    view.own_disk_is_strange = led.any(|last| last.beat.views.iter().any(is_strange));
    let newcomers = cx.members.join_candidates().values();
    let asking = newcomers.filter(|(_, heard)| cx.now.since_ms(*heard) < NEWCOMER_MS);
    view.later_members =
        cx.members.later_members().filter_map(crate::control::Member::from_message).collect();
    view.newcomers = asking.map(|(member, _)| member.clone()).collect();
    view.newcomers.retain(|member| view.later_members.iter().all(|later| later.id.0 != member.id));
    let moved = members_at_new_addresses(cx).filter(|(_, moved)| !moved.is_proved_by_certificate);
    view.moved = moved.map(|(member, moved)| (member.id, moved.peer.clone())).collect();
    view.duplicate_addresses.clone_from(cx.members.duplicate_process_addresses());
    view.heard = heard;
    if view.own_disk_is_strange && cx.voter.has_new_disk() {
        adopt_state_of_leader(&mut view);
    }
    view
}

fn unrecorded_own_peer(cx: &Context) -> Option<String> {
    let me = cx.control.member(cx.setup.id).filter(|_| cx.control.members().count() == 1)?;
    let recorded = me.configured.as_ref().map_or(&me.peer, |configured| &configured.peer);
    (*recorded != cx.setup.me.peer).then(|| cx.setup.me.peer.clone())
}

/// A learner never campaigns, so its Raft keeps the last leader until there is another one.
fn present_raft_leader(cx: &Context) -> Option<NodeId> {
    let leader = cx.raft.driver().leader()?;
    let is_learner = leader != cx.setup.id && !cx.control.raft_voters().contains(&cx.setup.id);
    let still_leads =
        || peers::live_heartbeat(leader, cx).is_some_and(|beat| beat.raft_leader == leader.0);
    (!is_learner || still_leads()).then_some(leader)
}

fn with_lone_commits(received: &Beat, cx: &Context) -> Beat {
    let mut beat = received.clone();
    if let Some(copy) = beat.report.as_mut().and_then(|report| report.sole_voter_copy.as_mut()) {
        copy.lone_commits = voter::count_lone_commits(received, cx);
    }
    beat
}

/// A disk that is not admitted yet gets no Raft log, so by its own state the cluster would have no master.
fn adopt_state_of_leader(view: &mut ClusterView) {
    let sent_by = |id: &NodeId| {
        let state =
            crate::control::State::decode(&view.fresh_beat(*id)?.report().state_for_new_disk);
        Some((*id, state.ok().filter(|state| state.epoch().0 > 0)?))
    };
    let Some((leader, state)) = view.heard.keys().find_map(sent_by) else { return };
    view.state = state;
    view.raft_leader = Some(leader);
    view.other_disks.insert(view.own, true);
}
