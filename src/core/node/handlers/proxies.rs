//! The proxies that are connected to this node.
//!
//! Every proxy is sent this node's state and the members, so that it can choose a node. For a proxy that *follows* this
//! node, `follower` forwards requests to the master and answers back, and `feed` sends changes and answers loads. The
//! node keeps no sessions for a proxy and repeats no message: both are the proxy's job.

mod expiry;
mod feed;
mod follower;
mod pieces;
mod proof;
mod refused;
mod silent;
mod voters;

use std::collections::{BTreeMap, BTreeSet};

use packmaster_proto::control::proxy_trouble::Cause;
use packmaster_proto::control::{ProxyReport, ProxyTrouble};
use packmaster_proto::proxy::link_message::Kind;
use packmaster_proto::proxy::{LinkMessage, Member, NodeState, Ping, Pong};
use packmaster_proto::replication as pb;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use self::expiry::DeadProxyDetector;
use self::feed::LastGenerationFlip;
use self::follower::FollowingProxy;
use self::silent::ProxySightings;
use crate::admin::render::shell::printable;
use crate::admin::status::readiness::cut_off_threshold_ms;
use crate::delays::{LINK_SILENT_MS, NODE_SILENT_MS, PING_EVERY_MS, RetryTimer};
use crate::failover::speed::Steps;
use crate::node::state::{
    Act, Action, Context, HandlerResult, local_file, memory, missing_commits, peers, refuse, speed,
    voter,
};
use crate::replication::quorum::majority;
use crate::replication::requests::ReplyEnvelope;
use crate::shelf::UncachedReadResult;
use crate::types::{BootId, ConnId, Generation, LinkId, NodeId, Now, Seq};

const PROXY_NAME_CHARS_MAX: usize = 64;
const REPORTED_FOREIGN_PROXIES_MAX: usize = 16;
const TROUBLES_MAX: usize = 16;
const PONG_EVERY_US: u64 = PING_EVERY_MS * 1500;
/// While a long message arrives, the proxy's pings wait behind it. So the node sends a pong unasked at this interval.
const PONG_WHILE_READING_US: u64 = 20_000;

/// The handler for the proxies that are connected to this node.
#[derive(Default, Serialize, Deserialize)]
pub struct ConnectedProxies {
    links: BTreeMap<LinkId, ProxyConnection>,
    flip: Option<LastGenerationFlip>,
    /// What `poll` has last acted on: the state, the newest transaction for proxies, and the last Raft index.
    state_at_last_poll: (NodeState, Seq, u64),
    next_poll_us: u64,
    /// By link: the oldest snapshot of the proxy, and when it has said so. An entry outlasts its link for a while,
    /// since the proxy connects again, for example with a new certificate.
    snapshots_from_seq: BTreeMap<LinkId, (Seq, Now)>,
    disk_read_count: u64,
    dead_proxy_detector: DeadProxyDetector,
    sightings: ProxySightings,
    refusal: voters::RefusalByProxy,
    refused_for_version: refused::RefusedProxies,
    /// The proxies whose positions this process has seen to be in this node's history (`proof`).
    verified_proxies: BTreeSet<BootId>,
    /// The members that keep data, as they are reported to proxies.
    data_members: Vec<Member>,
    /// When `verified_proxies` and `data_members` were last brought up to date.
    refresh_timer: RetryTimer,
}

/// The connection of one proxy, which need not follow this node.
#[derive(Serialize, Deserialize)]
struct ProxyConnection {
    peer_identity: String,
    last_heard: Now,
    last_pong_us: Option<u64>,
    /// A long message has begun to arrive.
    is_reading: bool,
    following_proxy: Option<FollowingProxy>,
    has_current_member_list: bool,
    /// What the proxy had seen when it connected was compared with this node's file.
    is_history_compared: bool,
    /// The proxy's name, if it belongs to another cluster and reaches no node of that cluster.
    foreign_proxy_name: Option<String>,
    /// The proxy's name and the `Cause`, if its last ping has said that it cannot serve.
    reported_trouble: Option<(String, i32)>,
}

impl ConnectedProxies {
    pub fn on_link_opened(&mut self, link: LinkId, peer_identity: String, cx: &Context) {
        self.refused_for_version.on_accepted(&peer_identity);
        let opened = ProxyConnection {
            peer_identity,
            last_heard: cx.now,
            last_pong_us: None,
            is_reading: false,
            following_proxy: None,
            has_current_member_list: false,
            is_history_compared: false,
            foreign_proxy_name: None,
            reported_trouble: None,
        };
        self.links.insert(link, opened);
        self.refresh_data_members(cx);
        self.next_poll_us = 0;
    }

    pub fn on_link_closed(&mut self, link: LinkId) {
        self.links.remove(&link);
    }

    pub fn on_message(&mut self, link: LinkId, message: LinkMessage, cx: &mut Context) {
        if let Err(wrong) = self.handle_link_message(link, message, cx) {
            self.links.remove(&link);
            cx.actions.push(Action::LinkClose { link, reason: wrong.reason().to_owned() });
        }
    }

    fn handle_link_message(
        &mut self,
        id: LinkId,
        message: LinkMessage,
        cx: &mut Context,
    ) -> HandlerResult {
        let Some(link) = self.links.get_mut(&id) else { return Ok(()) };
        link.last_heard = cx.now;
        let state = self.state_at_last_poll.0;
        link.is_reading = message.kind.is_none();
        let LinkMessage { incarnation, kind, arrival } = message;
        let Some(kind) = kind else {
            if let Some((follower, arrival)) = link.following_proxy.as_mut().zip(arrival) {
                follower.report_arrival(arrival, cx);
            }
            self.next_poll_us = self.next_poll_us.min(link.pong_due_us());
            return Ok(());
        };
        link.compare_history_once(&kind, cx);
        match (kind, &mut link.following_proxy) {
            (Kind::Ping(ping), follower) => {
                if !ping.follows {
                    *follower = None;
                } else if let Some(follower) = follower {
                    follower.on_ping(&ping);
                    follower.note_reached_nodes(&ping.reached, cx);
                }
                if let Some(commit) = ping.oversized_commit {
                    memory::note_oversized(*commit, cx);
                }
                if let Some(seq) = ping.snapshots_from_seq {
                    self.snapshots_from_seq.insert(id, (Seq(seq), cx.now));
                }
                link.foreign_proxy_name =
                    (!ping.stray.is_empty()).then(|| link.display_name(&ping.stray));
                link.reported_trouble =
                    ping.trouble.map(|trouble| (link.display_name(&trouble.name), trouble.cause));
                self.refusal.on_ping(link.reported_trouble.as_ref(), cx);
                link.send_pong(id, ping.sent_us, state, &self.data_members, cx);
            }
            (Kind::Follow(follow), _)
                if incarnation > 0 && BootId(follow.proxy).for_proxy().0 == follow.proxy =>
            {
                let name = link.display_name(&follow.name);
                link.following_proxy = Some(FollowingProxy::new(id, incarnation, name, &follow));
            }
            (Kind::Load(load), Some(follower)) => follower.queue_load(load)?,
            (Kind::Register(register), Some(follower)) => {
                return follower.pass_register(register, cx);
            }
            (Kind::Request(request), Some(follower)) => return follower.pass_request(request, cx),
            _ => return refuse("it has sent a message that no proxy sends here"),
        }
        let verified = &mut self.verified_proxies;
        let reads = &mut self.disk_read_count;
        if link.serve_follower(state, verified, self.flip.as_ref(), reads, cx) {
            self.next_poll_us = 0;
        }
        Ok(())
    }

    pub fn forward_master_reply(&mut self, from: NodeId, reply: ReplyEnvelope, cx: &mut Context) {
        if let Some(follower) = self.find_follower_mut(reply.boot)
            && peers::check_answer_plausible(from, &reply.answer, cx)
        {
            follower.pass_reply(reply, cx);
        }
    }

    pub fn on_register_reply(
        &mut self,
        reply: pb::RegisterReply,
        cx: &mut Context,
    ) -> HandlerResult {
        if let Some(follower) = self.find_follower_mut(BootId(reply.boot)) {
            follower.on_register_reply(reply, cx);
            self.next_poll_us = 0;
        }
        Ok(())
    }

    /// The newest incarnation of this proxy. This node may not have noticed yet that an earlier link is gone.
    fn find_follower_mut(&mut self, proxy: BootId) -> Option<&mut FollowingProxy> {
        let all = self.links.values_mut().filter_map(|link| link.following_proxy.as_mut());
        all.filter(|follower| follower.proxy_id() == proxy)
            .max_by_key(|follower| follower.incarnation())
    }

    fn followers(&self) -> impl Iterator<Item = &FollowingProxy> {
        self.links.values().filter_map(|link| link.following_proxy.as_ref())
    }

    /// The sender's name and the ping, if the message is a ping from a proxy that follows this node.
    pub fn as_ping<'a>(&self, link: LinkId, message: &'a LinkMessage) -> Option<(&str, &'a Ping)> {
        let Some(Kind::Ping(ping)) = &message.kind else { return None };
        Some((self.links.get(&link)?.following_proxy.as_ref()?.name(), ping))
    }

    pub fn outcome_counts_with_proxies(&self, own: (u64, u64)) -> (u64, u64) {
        let add = |sum: u64, count: u64| sum + count.min(u32::MAX.into());
        let reported = self.followers().map(FollowingProxy::recent_outcome_counts);
        reported.fold(own, |sum, counts| (add(sum.0, counts.0), add(sum.1, counts.1)))
    }

    pub fn is_proxy_disk_read(&self, read: ConnId) -> bool {
        read.0 >= feed::FIRST_PROXY_READ_ID
    }

    pub fn on_prefetched(&mut self, number: ConnId, read: UncachedReadResult, cx: &mut Context) {
        cx.file.shelf().add_prefetched(read);
        let followers = self.links.values_mut().filter_map(|link| link.following_proxy.as_mut());
        followers.for_each(|follower| follower.on_disk_read_done(number));
        self.next_poll_us = 0;
    }

    /// The current file has replaced one of generation `from`. `removed`: the oids removed by the pack, if known.
    pub fn on_flipped(&mut self, from: Generation, removed: Option<&RoaringTreemap>, cx: &Context) {
        self.flip = match removed {
            Some(oids) if cx.control.proxies().len() > 0 => {
                Some(LastGenerationFlip::new(from, oids, cx))
            }
            _ => None,
        };
        self.next_poll_us = 0;
    }

    pub fn oldest_readable_seq(&self) -> Option<Seq> {
        let snapshots = self.snapshots_from_seq.values().map(|(seq, _)| *seq);
        self.followers().filter_map(FollowingProxy::oldest_seq_proxy_reads).chain(snapshots).min()
    }

    /// Forgets silent proxies. `blocker`: the proxy that holds the oid of a missing root while another client waits for
    /// it at this master.
    pub fn expire_silent_proxies(&mut self, blocker: Option<BootId>, cx: &mut Context) {
        let own = blocker.map_or_default(|_| self.follower_reports(cx));
        self.dead_proxy_detector.forget_silent_root_holder(blocker, &own, cx);
        if self.dead_proxy_detector.take_due_check(cx) {
            self.dead_proxy_detector.forget_dead_proxies(&self.follower_reports(cx), cx);
        }
        if self.sightings.take_due_update(cx) {
            let own = self.follower_reports(cx);
            self.sightings.record_reported_proxies(&own, cx);
            self.refusal.end_if_proxy_follows(&own, cx);
        }
    }

    /// Called at the end of every step. `serving`: whether this node serves its own clients; `counts`: for `ctl top`;
    /// `lags`: whether it has not been current for some seconds.
    pub fn poll(&mut self, serving: bool, counts: bool, lags: bool, cx: &mut Context) {
        self.snapshots_from_seq.retain(|_, (_, at)| cx.now.since_ms(*at) < LINK_SILENT_MS);
        if self.links.is_empty() {
            return;
        }
        let state = node_state_for_proxies(serving, counts, lags, cx);
        let present = (state, feed::newest_seq_for_proxies(cx), cx.control.applied());
        let before = std::mem::replace(&mut self.state_at_last_poll, present);
        if before == self.state_at_last_poll && cx.now.mono_us < self.next_poll_us {
            return;
        }
        // All nodes tell a proxy of new voters at once, since it leaves a node that reports former ones.
        let have_members_changed = cx.control.members_changed() > before.2;
        if self.refresh_timer.take_if_due(PING_EVERY_MS, cx.now) || have_members_changed {
            self.refresh_verified_proxies(cx);
            self.refresh_data_members(cx);
        }
        self.next_poll_us = u64::MAX;
        self.links.retain(|id, link| {
            if cx.now.since_ms(link.last_heard) >= LINK_SILENT_MS {
                cx.actions
                    .push(Action::LinkClose { link: *id, reason: "the proxy is silent".into() });
                return false;
            }
            if state != before.0 || have_members_changed || cx.now.mono_us >= link.pong_due_us() {
                link.send_pong(*id, 0, state, &self.data_members, cx);
            }
            let verified = &mut self.verified_proxies;
            let reads = &mut self.disk_read_count;
            let has_more = link.serve_follower(state, verified, self.flip.as_ref(), reads, cx);
            self.next_poll_us =
                self.next_poll_us.min(if has_more { 0 } else { link.pong_due_us() });
            true
        });
    }

    /// When `poll` is due next, in microseconds of the monotonic clock.
    pub fn next_poll_us(&self) -> Option<u64> {
        (!self.links.is_empty()).then_some(self.next_poll_us)
    }

    pub fn follower_reports(&self, cx: &Context) -> Vec<ProxyReport> {
        let heard = self.links.values().filter(|link| link.is_recently_heard(cx));
        heard.flat_map(|link| &link.following_proxy).map(|proxy| proxy.report(cx.now)).collect()
    }

    pub fn on_proxy_refused(&mut self, name: String, version: String, cx: &Context) {
        self.refused_for_version.on_refused(name, version, cx.now);
    }

    /// Whether a proxy that follows this node has a client.
    pub fn have_clients(&self) -> bool {
        self.links.values().flat_map(|link| &link.following_proxy).any(FollowingProxy::has_clients)
    }

    /// Whether the proxy follows this node, or one that this node hears.
    pub fn is_connected_anywhere(&self, proxy: BootId, cx: &Context) -> bool {
        expiry::reported_proxies(&self.follower_reports(cx), cx).any(|report| report.id == proxy.0)
    }

    /// The names of proxies that belong to another cluster, but reach only this cluster.
    pub fn foreign_proxy_names(&self, cx: &Context) -> Vec<String> {
        let heard = self.links.values().filter(|link| link.is_recently_heard(cx));
        let names = heard.filter_map(|link| link.foreign_proxy_name.clone());
        names.take(REPORTED_FOREIGN_PROXIES_MAX).collect()
    }

    /// The proxies that tell this node that they cannot serve, and those that it refuses.
    pub fn reported_troubles(&self, cx: &Context) -> Vec<ProxyTrouble> {
        let troubles = self.links.values().filter_map(|link| link.reported_trouble.clone());
        self.refusal
            .trouble()
            .into_iter()
            .chain(troubles.map(|(name, cause)| ProxyTrouble { name, cause, ..Default::default() }))
            .chain(self.refused_for_version.troubles(cx.now))
            .take(TROUBLES_MAX)
            .collect()
    }

    /// The proxies that no node hears any more.
    pub fn silent_proxy_troubles(&self) -> impl Iterator<Item = ProxyTrouble> {
        let trouble = |name: &str| ProxyTrouble {
            name: name.to_owned(),
            cause: Cause::Silent.into(),
            ..Default::default()
        };
        self.sightings.silent_proxy_names().take(TROUBLES_MAX).map(trouble)
    }

    /// Notes the proxies whose positions other nodes have verified.
    fn refresh_verified_proxies(&mut self, cx: &Context) {
        let beats =
            cx.control.members().filter_map(|member| cx.peers.health().heartbeat(member.id));
        let reports = beats.flat_map(|beat| &beat.report().proxies);
        self.verified_proxies
            .extend(reports.filter(|report| !report.unproved).map(|report| BootId(report.id)));
        self.verified_proxies.retain(|proxy| cx.control.enrolled(*proxy).is_some());
    }

    fn refresh_data_members(&mut self, cx: &Context) {
        let members = cx.control.data_members().filter(|member| !member.peer.is_empty());
        let members =
            members.map(|member| Member { name: member.name.clone(), peer: member.peer.clone() });
        let members: Vec<Member> = members.collect();
        if members != self.data_members {
            self.data_members = members;
            self.links.values_mut().for_each(|link| link.has_current_member_list = false);
        }
    }
}

fn node_state_for_proxies(serving: bool, counts: bool, lags: bool, cx: &Context) -> NodeState {
    let me = cx.setup.id;
    let master = peers::followed_master(cx);
    let voters = cx.control.mastership().map_or(&[][..], |elected| &elected.voters);
    let is_voter = voters.contains(&me) || mutant!(LearnerConfirms);
    let is_master = master.is_some_and(|(_, id)| id == me);
    NodeState {
        confirms: is_voter && master.is_some_and(|(epoch, _)| voter::may_confirm_epoch(epoch, cx)),
        majority: majority(voters.len()) as u32,
        epoch: master.map_or(0, |(epoch, _)| epoch.0),
        serves: serving
            && voter::may(Act::Serve, cx)
            && local_file::has_elected_file(cx)
            && !cx.file.is_behind_for_lack_of_space(),
        hears_master: master.is_some_and(|(_, id)| peers::is_master_reachable(id, cx)),
        is_master,
        lags: lags && master.is_some() && !is_master,
        drained: cx.control.sends_clients_away(me) || cx.shutdown.is_stop_requested(),
        counts,
    }
}

/// Whether this node's master has heard no majority of the voters for as long as makes a node fail `/ready`.
fn master_lacks_majority(cx: &Context) -> bool {
    let Some((_, master)) = peers::followed_master(cx) else { return false };
    let Some(elected) = cx.control.mastership() else { return false };
    let health = cx.peers.health();
    let views = match health.heartbeat(master) {
        _ if master == cx.setup.id => &health.views(cx.now),
        Some(beat) => &beat.views,
        None => return false,
    };
    let limit_ms = cut_off_threshold_ms(cx.setup.timing.beat_ms);
    let is_missing = |voter: &&NodeId| {
        let is_silent = views.iter().any(|view| view.node == voter.0 && view.silent_ms >= limit_ms);
        let abstains = health.heartbeat(**voter).is_some_and(|beat| !beat.takes_part);
        **voter != master && (is_silent || (abstains && peers::is_peer_alive(**voter, cx)))
    };
    let missing = elected.voters.iter().filter(is_missing).count();
    elected.voters.len() - missing < majority(elected.voters.len())
}

impl ProxyConnection {
    /// A proxy pings a node before it follows it, so its position counts only if its pings say nothing.
    fn compare_history_once(&mut self, message: &Kind, cx: &mut Context) {
        match message {
            _ if self.is_history_compared => return,
            Kind::Ping(Ping { seen: Some(seen), .. }) => {
                missing_commits::on_seen_by_proxy(&self.peer_identity, seen, cx)
            }
            Kind::Follow(follow) if follow.generation > 0 => {
                missing_commits::on_position_of_proxy(&self.peer_identity, follow, cx)
            }
            _ => return,
        }
        self.is_history_compared = true;
    }

    fn pong_due_us(&self) -> u64 {
        let every_us = if self.is_reading { PONG_WHILE_READING_US } else { PONG_EVERY_US };
        self.last_pong_us.map_or(0, |last_us| last_us + every_us)
    }

    fn send_pong(
        &mut self,
        id: LinkId,
        sent_us: u64,
        state: NodeState,
        members: &[Member],
        cx: &mut Context,
    ) {
        self.last_pong_us = Some(cx.now.mono_us);
        let knows_members = std::mem::replace(&mut self.has_current_member_list, true);
        let pong = Pong {
            sent_us,
            unheard_ms: cx.now.since_ms(self.last_heard),
            name: cx.control.member(cx.setup.id).map_or(&cx.setup.me.name, |me| &me.name).clone(),
            origin: cx.control.origin().map_or_default(|origin| origin.to_vec().into()),
            seq: feed::newest_seq_for_proxies(cx).0,
            state: Some(state),
            members: if knows_members { Vec::new() } else { members.to_vec() },
            sends_busy: true,
            lacks_majority: master_lacks_majority(cx),
            commit_ms: speed::time_for_ms(Steps::COMMIT, cx),
            oldest_seq: Some(cx.file.shelf().oldest_known_state().0),
            voters: Some(voters::for_pong(cx)),
            memory: cx.memory.lowest_limit().cloned(),
        };
        cx.actions.push(Action::link_send(id, 0, Kind::Pong(pong)));
    }

    /// Serves the proxy, if it follows this node. Returns whether more can be done at once.
    fn serve_follower(
        &mut self,
        state: NodeState,
        known: &mut BTreeSet<BootId>,
        flip: Option<&LastGenerationFlip>,
        reads: &mut u64,
        cx: &mut Context,
    ) -> bool {
        let follower = match &mut self.following_proxy {
            Some(follower) if state.serves => follower,
            _ => return false,
        };
        let has_more = follower.serve(known.contains(&follower.proxy_id()), flip, reads, cx);
        if follower.is_position_verified() {
            known.insert(follower.proxy_id());
        }
        has_more
    }

    fn is_recently_heard(&self, cx: &Context) -> bool {
        cx.now.since_ms(self.last_heard) < NODE_SILENT_MS
    }

    /// The name that a proxy gives itself, followed by the peer identity that its connection proves.
    fn display_name(&self, claimed: &str) -> String {
        let claimed: String = claimed.chars().take(PROXY_NAME_CHARS_MAX).collect();
        format!("{} ({})", printable(&claimed), self.peer_identity)
    }
}
