//! One proxy that follows this node: its admission, and its requests on their way to the master.
//!
//! A proxy with a position is *admitted* when this node has verified the position (`proof`), and the master has checked
//! its oids. Until then its registration is not answered, so it sends no request and learns of no change.

use packmaster_proto::control::{ProxyReport, peer_message};
use packmaster_proto::proxy::link_message::Kind;
use packmaster_proto::proxy::{Follow, Load, Ping};
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use super::feed::{self, LastGenerationFlip, ProxyFeedSender};
use super::proof::{PositionVerdict, ProxyClaimedPosition};
use crate::delays::{RetryTimer, TRANSFER_REPORT_EVERY_MS};
use crate::durus::{Limits, MasterAnswer, RequestToMaster};
use crate::node::state::{
    Action, Context, HandlerResult, loss_signs, memory, peers, refuse, voter,
};
use crate::replication::requests::{self, ReplyEnvelope, RequestEnvelope};
use crate::types::{BootId, CommitId, ConnId, Epoch, LinkId, Now, Seq};

/// The path of a proxy's directory is cut to this length, since heartbeats repeat it.
const DIRECTORY_CHARS_MAX: usize = 256;

#[derive(Serialize, Deserialize)]
pub struct FollowingProxy {
    link: LinkId,
    proxy_id: BootId,
    incarnation: u64,
    enrolled_at_raft_index: u64,
    name: String,
    client_count: u64,
    recent_outcome_counts: (u64, u64),
    certificate_name_and_expiry: (String, u64),
    default_port_in: String,
    /// The data members that the proxy reaches.
    reached: Vec<String>,
    /// Since when it reaches none of the other data members that run.
    has_sole_node_since: Option<Now>,
    feed: ProxyFeedSender,
    claimed_position: Option<ProxyClaimedPosition>,
    position_verdict: PositionVerdict,
    /// The master's answer to the registration, held back until the proxy's position is verified.
    held_register_reply: Option<pb::RegisterReply>,
    is_admitted: bool,
    /// Commits based on a transaction before this one may have read data that is lost.
    oldest_valid_commit_base: Seq,
    version: String,
    /// The epoch in which a client of the proxy has got a turn for its transfer, and when.
    transfer_turn: Option<(Epoch, Now)>,
    arrival_timer: RetryTimer,
}

impl FollowingProxy {
    pub fn has_clients(&self) -> bool {
        self.client_count > 0
    }

    pub fn new(link: LinkId, incarnation: u64, name: String, follow: &Follow) -> FollowingProxy {
        let claim = ProxyClaimedPosition::from_follow_message(follow);
        FollowingProxy {
            link,
            proxy_id: BootId(follow.proxy),
            incarnation,
            enrolled_at_raft_index: follow.enrolled,
            name,
            client_count: 0,
            recent_outcome_counts: (0, 0),
            certificate_name_and_expiry: Default::default(),
            default_port_in: String::new(),
            reached: Vec::new(),
            has_sole_node_since: None,
            feed: ProxyFeedSender::new(link, incarnation, follow),
            claimed_position: claim,
            position_verdict: claim.map_or(PositionVerdict::Proved, |_| PositionVerdict::Pending),
            held_register_reply: None,
            is_admitted: claim.is_none(),
            oldest_valid_commit_base: Seq(follow.proved_from),
            version: follow.version.clone(),
            transfer_turn: None,
            arrival_timer: RetryTimer::default(),
        }
    }

    pub fn proxy_id(&self) -> BootId {
        self.proxy_id
    }

    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn recent_outcome_counts(&self) -> (u64, u64) {
        self.recent_outcome_counts
    }

    pub fn oldest_seq_proxy_reads(&self) -> Option<Seq> {
        self.feed.oldest_seq_proxy_may_read()
    }

    /// Whether the proxy's present position is known to be in this history.
    pub fn is_position_verified(&self) -> bool {
        self.position_verdict == PositionVerdict::Proved
    }

    fn unverified_claim(&self) -> Option<ProxyClaimedPosition> {
        if self.position_verdict == PositionVerdict::Pending { self.claimed_position } else { None }
    }

    pub fn report(&self, now: Now) -> ProxyReport {
        ProxyReport {
            id: self.proxy_id.0,
            incarnation: self.incarnation,
            name: self.name.clone(),
            version: self.version.clone(),
            clients: self.client_count,
            unproved: !self.is_position_verified(),
            knows_restores: true,
            certificate_name: self.certificate_name_and_expiry.0.clone(),
            certificate_expires_s: self.certificate_name_and_expiry.1,
            default_port_in: self.default_port_in.clone(),
            reached: self.reached.clone(),
            sole_node_ms: self.has_sole_node_since.map_or(0, |since| now.since_ms(since)),
        }
    }

    /// The time counts only while another node runs, since a proxy needs a moment to reach one that has returned.
    pub fn note_reached_nodes(&mut self, names: &[String], cx: &Context) {
        let reached = || cx.control.data_members().filter(|member| names.contains(&member.name));
        self.reached = reached().map(|member| member.name.clone()).collect();
        let mut others = cx.control.data_members().filter(|member| member.id != cx.setup.id);
        let has_sole_node = self.reached.len() == 1
            && others.any(|member| peers::is_peer_alive(member.id, cx))
            && !mutant!(ProxyReachIgnored);
        self.has_sole_node_since =
            has_sole_node.then(|| self.has_sole_node_since.unwrap_or(cx.now));
    }

    pub fn on_ping(&mut self, ping: &Ping) {
        self.client_count = ping.clients;
        let name = ping.certificate_name.chars().take(super::PROXY_NAME_CHARS_MAX).collect();
        self.certificate_name_and_expiry = (name, ping.certificate_expires_s);
        self.default_port_in = ping.default_port_in.chars().take(DIRECTORY_CHARS_MAX).collect();
        self.recent_outcome_counts = (ping.recent_commits, ping.recent_conflicts);
        self.feed.on_ping(ping);
        let is_past_claim =
            self.claimed_position.is_some_and(|claim| ping.oldest_seq > claim.seq.0);
        if self.position_verdict == PositionVerdict::Unproved && is_past_claim {
            self.position_verdict = PositionVerdict::Proved;
        }
    }

    pub fn queue_load(&mut self, load: Load) -> HandlerResult {
        self.feed.queue_load(load)
    }

    pub fn on_disk_read_done(&mut self, number: ConnId) {
        self.feed.on_disk_read_done(number);
    }

    /// Verifies the proxy's position and sends its feed, on a serving node. Returns whether more can be done at once.
    pub fn serve(
        &mut self,
        is_known: bool,
        flip: Option<&LastGenerationFlip>,
        reads: &mut u64,
        cx: &mut Context,
    ) -> bool {
        // Unless the replicated state has the proxy's enrollment, the proxy's position may belong to another history.
        if cx.control.enrolled(self.proxy_id) != Some(self.enrolled_at_raft_index) {
            return false;
        }
        if let Some(claim) = self.unverified_claim() {
            self.verify_position(claim, is_known, cx);
        }
        // Loads need no master, as long as the position does not change.
        let may_read =
            self.is_admitted || self.is_position_verified() && self.feed.is_proxy_caught_up(cx);
        may_read && self.feed.send_changes_and_loads(flip, reads, cx)
    }

    fn verify_position(&mut self, claim: ProxyClaimedPosition, is_known: bool, cx: &mut Context) {
        self.position_verdict = claim.verify(is_known, cx);
        match self.position_verdict {
            PositionVerdict::Pending => return,
            PositionVerdict::Proved => {}
            PositionVerdict::Unproved => {
                slog::info!(cx.log, "a proxy cannot prove its position, and must empty its cache";
                    "proxy" => &self.name, "seq" => claim.seq.0);
                self.oldest_valid_commit_base =
                    claim.seq.next().min(feed::newest_seq_for_proxies(cx));
                self.feed.begin_with_gap(self.oldest_valid_commit_base);
            }
            PositionVerdict::Lost => {
                loss_signs::note_loss_seen_by_proxy(self.proxy_id, cx);
                slog::warn!(cx.log, "a proxy has seen a transaction that this cluster does not have: the proxy's \
                    clients are disconnected. Were the disks put back to an earlier state?";
                        "proxy" => &self.name, "seq" => claim.seq.0);
            }
        }
        if let Some(reply) = self.held_register_reply.take() {
            self.on_register_reply(reply, cx);
        }
    }

    pub fn pass_register(&self, mut register: pb::Register, cx: &mut Context) -> HandlerResult {
        let is_own =
            |incarnation| (register.boot, incarnation) == (self.proxy_id.0, self.incarnation);
        let Some(enrollment) = register.proxy.as_mut().filter(|proxy| is_own(proxy.incarnation))
        else {
            return refuse("it registers under the identity of another proxy");
        };
        enrollment.leaves |= self.position_verdict == PositionVerdict::Lost;
        if let Some(claim) = self.unverified_claim() {
            enrollment.seq = claim.seq.0;
            enrollment.generation = claim.generation.0;
        }
        if let Some((_, master)) =
            peers::followed_master(cx).filter(|(epoch, _)| epoch.0 == register.epoch)
        {
            cx.peers.stall_detector_mut().on_request_to_master(cx.now);
            cx.send_unless_gone(master, peer_message::Kind::Register(register));
        }
        Ok(())
    }

    pub fn on_register_reply(&mut self, reply: pb::RegisterReply, cx: &mut Context) {
        match self.position_verdict {
            _ if reply.enrolled == 0 => self.send(Kind::RegisterReply(reply), cx),
            PositionVerdict::Pending => self.held_register_reply = Some(reply),
            PositionVerdict::Proved | PositionVerdict::Unproved => {
                self.is_admitted = true;
                self.send(Kind::RegisterReply(reply), cx);
            }
            PositionVerdict::Lost => {}
        }
    }

    pub fn pass_request(&self, request: pb::ClientRequest, cx: &mut Context) -> HandlerResult {
        let request = requests::decode_request(request)?;
        let RequestEnvelope { epoch, boot, incarnation, id, .. } = request;
        let is_own_commit = match &request.ask {
            RequestToMaster::Commit(commit) => commit.commit_id == CommitId::new(boot, id),
            RequestToMaster::CommitAgain { commit_id, .. } => *commit_id == CommitId::new(boot, id),
            _ => true,
        };
        if (boot, incarnation) != (self.proxy_id, self.incarnation) || !is_own_commit {
            return refuse("it sends a request under the identity of another proxy");
        }
        if let Some(why) = self.why_commit_is_refused(&request.ask, cx) {
            let reply = ReplyEnvelope { epoch, boot, id, answer: MasterAnswer::Refused(why) };
            self.send(Kind::Reply(requests::encode_reply(reply)), cx);
        } else if let Some((_, master)) = peers::followed_master(cx).filter(|(of, _)| *of == epoch)
        {
            voter::ask_master(master, request, cx);
        }
        Ok(())
    }

    pub fn pass_reply(&mut self, reply: ReplyEnvelope, cx: &mut Context) {
        if matches!(&reply.answer, MasterAnswer::Turn(grant) if grant.is_for_transfer) {
            self.transfer_turn = Some((reply.epoch, cx.now));
        }
        self.send(Kind::Reply(requests::encode_reply(reply)), cx);
    }

    /// Tells the master how a long message arrives, if a turn may depend on that. The proxy cannot, since its messages
    /// wait behind that one.
    pub fn report_arrival(&mut self, arrival: pb::Arrival, cx: &mut Context) {
        self.transfer_turn.take_if(|(_, at)| cx.now.since_ms(*at) > cx.setup.limits.turn_ms_max());
        let Some((epoch, master)) = peers::followed_master(cx) else { return };
        if self.transfer_turn.is_some_and(|(granted_in, _)| granted_in == epoch)
            && self.arrival_timer.take_if_due(TRANSFER_REPORT_EVERY_MS, cx.now)
            && !mutant!(LinkTransferUntold)
        {
            let ask = RequestToMaster::Arriving { session: None, arrival };
            let (boot, incarnation) = (self.proxy_id, self.incarnation);
            voter::ask_master(master, RequestEnvelope { epoch, boot, incarnation, id: 0, ask }, cx);
        }
    }

    fn why_commit_is_refused(&self, ask: &RequestToMaster, cx: &mut Context) -> Option<String> {
        // An earlier copy of the commit may have been stored, so this is not a conflict.
        if let RequestToMaster::Commit(commit) = ask
            && commit.client_synced_seq < self.oldest_valid_commit_base
        {
            let base = commit.client_synced_seq;
            return Some(format!("outcome unknown: based on {base}, which the proxy cannot prove"));
        }
        let (bytes, objects) = match ask {
            RequestToMaster::Commit(commit) => (commit.bytes(), commit.records.len()),
            RequestToMaster::CommitAgain { announced, .. } => (announced.bytes, 0),
            _ => return None,
        };
        if let Some(why) = memory::refuse_if_oversized(bytes, objects, cx) {
            return Some(why);
        }
        let key = exceeded_limit_name(ask, &cx.setup.limits)?;
        Some(format!("the commit exceeds limits.{key} of node {}", cx.setup.me.name))
    }

    pub fn send(&self, kind: Kind, cx: &mut Context) {
        cx.actions.push(Action::link_send(self.link, self.incarnation, kind));
    }
}

/// The key of this node's limit that a commit exceeds, if any. A proxy has its own limits, which may be higher.
fn exceeded_limit_name(ask: &RequestToMaster, limits: &Limits) -> Option<&'static str> {
    let RequestToMaster::Commit(commit) = ask else { return None };
    let longest = commit.records.iter().map(|(_, record)| record.len() as u64).max();
    [
        (commit.bytes() > limits.transaction_bytes_max, "transaction_bytes_max"),
        (commit.records.len() > limits.objects_per_transaction_max, "objects_per_transaction_max"),
        (longest > Some(limits.record_bytes_max), "record_bytes_max"),
    ]
    .into_iter()
    .find_map(|(is_exceeded, key)| is_exceeded.then_some(key))
}
