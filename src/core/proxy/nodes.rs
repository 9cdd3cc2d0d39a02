//! Which node a proxy follows.
//!
//! It keeps a link to every node, so a change costs no connection and no handshake. Among the nodes that work it
//! prefers one on its own host, and then the nearest ones. Among those it prefers the master while its clients write:
//! their commits save a round trip, and they learn of other commits sooner. Otherwise it prefers a slave, which spreads
//! the loads. Any choice is safe; a bad one is only slow.
//!
//! A preference ends no snapshot. If the better node cannot read the oldest one, such as after its restart, the move
//! waits until that snapshot has ended, and at most for the time of `snapshot_reads`. A proxy that must leave its node
//! prefers one that can read the snapshot.

mod awaited;
mod flow;
mod members;
mod voters;
mod watch;

use bytes::Bytes;
use packmaster_proto::control::MemoryLimit;
use packmaster_proto::proxy::{Member, NodeState, Pong};

use self::awaited::AwaitedAnswerTimes;
pub use self::awaited::OutstandingProxyRequests;
use self::flow::{LinkFlow, Transfer};
pub use self::voters::KnownVoters;
use self::watch::FollowedNodeWatchdog;
use super::status::{FORMER_VOTERS_STATE, OTHER_CLUSTER_STATE, READY_STATE};
use super::{NO_MAJORITY, NodeStatus};
use crate::delays::{
    LINK_SILENT_MS, NODE_AVOIDED_MS, NODE_BETTER_MS, NODE_SILENT_MS, NODE_UNFIT_MS, OLDER_EPOCH_MS,
    PROXY_PREFERS_MASTER_MS,
};
use crate::failover::watch::WatchAction;
use crate::types::{Epoch, LinkId, Now, Seq};

/// A node is near if its round trip takes at most twice the shortest one plus this, in microseconds.
const NEAR_US: u64 = 500;
/// With so many bytes of pending commits, a preference moves no proxy. They would be sent again, and wait for room
/// again.
const COMMIT_BYTES_THAT_STAY: u64 = 1 << 20;
/// The limit for silence doubles with each change of the node that does not help, at most this many times.
const SILENT_TIMEOUT_DOUBLINGS_MAX: u32 = 2;
/// The same for a node whose process runs. Every node needs one long step to read a long record.
const BUSY_TIMEOUT_DOUBLINGS_MAX: u32 = 5;
/// A transfer fills the buffers on its path, and a lost packet is then repeated only after a few times their delay.
const QUEUEING_FACTOR: u64 = 3;
const QUEUEING_MS_MAX: u64 = 2000;
/// A longer time that a node reports for a commit is not believed.
const REPORTED_COMMIT_MS_MAX: u64 = 15_000;

/// Chooses the node to follow among all nodes that the proxy knows.
#[derive(Default)]
pub struct NodeSelector {
    known_nodes: Vec<KnownNode>,
    /// Spreads proxies over equally good nodes.
    tie_break_seed: u64,
    followed_index: Option<usize>,
    /// The origin of the first node that was followed. Clients must never end up in another database.
    origin: Bytes,
    /// `origin` was remembered from an earlier process, and no node has reported the same origin yet.
    is_cluster_unconfirmed: bool,
    /// When a configured node first answered while the proxy had not chosen its cluster yet.
    first_cluster_answer_time: Option<Now>,
    /// Since when only nodes of another cluster are reached.
    stray_since: Option<Now>,
    have_learned_nodes_changed: bool,
    known_voters: Option<KnownVoters>,
    have_known_voters_changed: bool,
    /// Since when a majority of the known voters has a master with former voters.
    rolled_back_since: Option<Now>,
    /// The newest epoch that a node has reported.
    newest_epoch: Epoch,
    /// Since when the followed node has the master of an older epoch.
    older_epoch_since: Option<Now>,
    /// Since when another node is better, and for how many milliseconds that must last.
    pending_switch_timer: Option<(Now, u64)>,
    has_long_commits: bool,
    /// A change of the node ends all turns.
    has_costly_turn: bool,
    /// `pending_switch_timer` is for a mere preference, which waits for long commits, other transfers and costly turns.
    is_switch_deferred: bool,
    last_commit_time: Option<Now>,
    /// When the master has last said that a commit makes progress.
    last_progress_notice: Option<Now>,
    /// The oldest snapshot of a session, and for how many milliseconds a snapshot can be read.
    snapshots: Option<(Seq, u64)>,
    watchdog: FollowedNodeWatchdog,
    pub awaited_answers: AwaitedAnswerTimes,
    pub node_switch_count: u64,
}

/// A node that is configured, or that the proxy has learned of from other nodes.
#[derive(Default)]
struct KnownNode {
    address: String,
    /// The node is not in the configured list: the proxy has learned of it from another node.
    is_learned: bool,
    /// The members, as this node has last reported them.
    reported_members: Vec<Member>,
    link: Option<NodeConnection>,
    /// The node's newest pong, which may have arrived on an earlier link.
    last_pong: Pong,
    avoided_until_us: u64,
}

struct NodeConnection {
    id: LinkId,
    is_local: bool,
    /// When the node's core has last sent something, and when its process has.
    last_heard_time: Now,
    last_sign_of_life: Now,
    flow: LinkFlow,
}

/// How suitable a node is to be followed. The variants are ordered from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NodeSuitability {
    Fit,
    Drained,
    /// The node was slow or has failed, and is avoided until this time.
    Avoided(u64),
    /// Syncs would wait until the node has caught up.
    Lagging,
    NoMaster,
    NotServing,
    Silent,
    /// From here on, a node is never followed, and what it reports does not count.
    FormerVoters,
    OtherCluster,
    NotConnected,
}

impl NodeSuitability {
    fn text(self) -> &'static str {
        match self {
            NodeSuitability::Fit => READY_STATE,
            NodeSuitability::Drained => "drained",
            NodeSuitability::Avoided(_) => "was slow or failed",
            NodeSuitability::Lagging => "has to catch up",
            NodeSuitability::NoMaster => "has no master",
            NodeSuitability::NotServing => "does not serve",
            NodeSuitability::Silent => "silent",
            NodeSuitability::FormerVoters => FORMER_VOTERS_STATE,
            NodeSuitability::OtherCluster => OTHER_CLUSTER_STATE,
            NodeSuitability::NotConnected => "not connected",
        }
    }
}

/// A voter that can be asked to confirm a sync.
pub struct ConfirmCandidate {
    pub link: LinkId,
    pub state: NodeState,
    pub round_trip_us: u64,
}

/// The node that the proxy has chosen to follow, and the reason.
pub struct ChosenNode {
    pub name: String,
    pub why: String,
    pub lacks_snapshot: bool,
    /// The link to the former node, if it still carries a long commit that is of no use now.
    pub link_with_upload: Option<LinkId>,
}

impl KnownNode {
    fn state(&self) -> NodeState {
        self.last_pong.state.unwrap_or_default()
    }

    fn round_trip_us(&self) -> Option<u64> {
        self.link.as_ref()?.flow.round_trip_us()
    }
}

impl NodeSelector {
    pub fn new(addresses: &[String], tie_break_seed: u64) -> NodeSelector {
        let node = |address: &String| KnownNode { address: address.clone(), ..Default::default() };
        let known_nodes = addresses.iter().map(node).collect();
        NodeSelector { known_nodes, tie_break_seed, ..NodeSelector::default() }
    }

    /// The origin, which is empty before the first contact, and the newest epoch.
    pub fn cluster_id_and_epoch(&self) -> (Bytes, Epoch) {
        let origin = if self.is_cluster_unconfirmed { Bytes::new() } else { self.origin.clone() };
        (origin, self.newest_epoch)
    }

    pub fn set_cluster_id_and_epoch(&mut self, origin: Bytes, epoch: Epoch) {
        self.origin = origin;
        self.newest_epoch = epoch;
    }

    /// Returns to `epoch` after the cluster was rolled back. Also forgets the nodes' reports of later epochs, which may
    /// remain from links that have not been noticed as closed yet.
    pub fn roll_back_to_epoch(&mut self, epoch: Epoch) {
        self.newest_epoch = epoch;
        for node in &mut self.known_nodes {
            node.last_pong.state.take_if(|state| state.epoch > epoch.0);
        }
    }

    /// The epoch of the followed node's master, if that has been older than the newest one for a while.
    pub fn poll_outdated_master_epoch(&mut self, now: Now) -> Option<Epoch> {
        let lacks_master =
            |node: &&KnownNode| self.suitability(node, now) == NodeSuitability::NoMaster;
        let state = self.followed_node().filter(lacks_master).map(KnownNode::state);
        let older = state.filter(|state| state.hears_master).map(|state| Epoch(state.epoch));
        self.older_epoch_since = older.and(self.older_epoch_since.or(Some(now)));
        if now.since_ms(self.older_epoch_since?) >= OLDER_EPOCH_MS { older } else { None }
    }

    /// Records a new link. Returns false if the link is not wanted, because its node was removed in the meantime.
    pub fn on_link_opened(&mut self, id: LinkId, address: &str, is_local: bool, now: Now) -> bool {
        let node =
            self.known_nodes.iter_mut().find(|node| node.address == address && node.link.is_none());
        let Some(node) = node else { return false };
        let flow = LinkFlow::new(now);
        node.link = Some(NodeConnection {
            id,
            is_local,
            last_heard_time: now,
            last_sign_of_life: now,
            flow,
        });
        node.reported_members.clear();
        true
    }

    /// Records that a link was closed. `choose_node_to_follow` must be called next.
    pub fn on_link_closed(&mut self, link: LinkId) {
        if let Some(node) = self.node_of_link_mut(link) {
            node.link = None;
        }
    }

    /// Handles a pulse, which shows that the node's process runs. Its core may still hang, so `last_heard_time` is not
    /// updated.
    pub fn on_keepalive(&mut self, link: LinkId, now: Now) {
        self.watchdog.on_sign_of_life(link, now);
        if let Some(link) = self.connection_mut(link) {
            link.last_sign_of_life = now;
        }
    }

    pub fn on_message_received(&mut self, link: LinkId, now: Now) {
        self.on_keepalive(link, now);
        if let Some(link) = self.connection_mut(link) {
            link.last_heard_time = now;
        }
    }

    /// Returns whether the pong shows that a backlog on the followed link moves.
    pub fn on_pong(&mut self, link: LinkId, mut new: Pong, now: Now) -> bool {
        if new.sent_us > 0 {
            self.watchdog.on_pong(link, now.mono_us.saturating_sub(new.sent_us) / 1000, now);
        }
        let is_followed = self.followed_link() == Some(link);
        let Some(node) = self.node_of_link_mut(link) else { return false };
        let Some(open) = &mut node.link else { return false };
        if !new.members.is_empty() {
            node.reported_members = std::mem::take(&mut new.members);
        }
        let echo = (new.sent_us > 0).then(|| open.flow.on_ping_answered(new.sent_us, now));
        let is_uploading = flow::reports_upload(&new, &node.last_pong);
        if is_uploading {
            open.flow.on_part(Transfer::ToNode, now);
        }
        node.last_pong = new;
        if let Some(interval) = echo.filter(|_| is_followed) {
            self.awaited_answers.on_echo(interval, now);
        }
        is_followed && is_uploading && self.note_moving_backlog(now)
    }

    /// A message of the followed node has arrived, or a part of one. Returns whether a backlog on its link moves.
    pub fn on_followed_node_data(&mut self, is_part: bool, now: Now) -> bool {
        let link = self.followed_index.and_then(|at| self.known_nodes[at].link.as_mut());
        match link {
            Some(link) if is_part => link.flow.on_part(Transfer::ToProxy, now),
            Some(link) => link.flow.on_answer(now),
            None => {}
        }
        self.note_moving_backlog(now)
    }

    fn note_moving_backlog(&mut self, now: Now) -> bool {
        let has_backlog = self.followed_flow().is_some_and(|flow| flow.has_backlog(now));
        let is_moving = has_backlog && self.is_followed_node_usable(now);
        if is_moving {
            self.awaited_answers.on_backlog_moved();
        }
        is_moving
    }

    /// The followed node has received all that was sent before this time, in microseconds of the monotonic clock.
    pub fn received_until_us(&self) -> u64 {
        self.followed_flow().map_or(0, LinkFlow::received_until_us)
    }

    fn followed_flow(&self) -> Option<&LinkFlow> {
        Some(&self.followed_node()?.link.as_ref()?.flow)
    }

    fn connection_mut(&mut self, link: LinkId) -> Option<&mut NodeConnection> {
        self.node_of_link_mut(link)?.link.as_mut()
    }

    fn node_of_link_mut(&mut self, link: LinkId) -> Option<&mut KnownNode> {
        let mut nodes = self.known_nodes.iter_mut();
        nodes.find(|node| node.link.as_ref().is_some_and(|open| open.id == link))
    }

    fn followed_node(&self) -> Option<&KnownNode> {
        self.followed_index.map(|at| &self.known_nodes[at])
    }

    fn better_than(&self, limit: NodeSuitability, now: Now) -> impl Iterator<Item = &KnownNode> {
        self.known_nodes.iter().filter(move |node| self.suitability(node, now) < limit)
    }

    /// The names of the nodes that answer, and that this proxy could follow.
    pub fn reached_names(&self, now: Now) -> Vec<String> {
        let nodes = self.better_than(NodeSuitability::Silent, now);
        nodes.map(|node| node.last_pong.name.clone()).collect()
    }

    pub fn open_links(&self) -> Vec<LinkId> {
        self.known_nodes.iter().flat_map(|node| &node.link).map(|link| link.id).collect()
    }

    pub fn find_silent_link(&self, now: Now) -> Option<LinkId> {
        let mut links = self.known_nodes.iter().flat_map(|node| &node.link);
        links.find(|link| now.since_ms(link.last_heard_time) >= LINK_SILENT_MS).map(|link| link.id)
    }

    pub fn followed_link(&self) -> Option<LinkId> {
        Some(self.followed_node()?.link.as_ref()?.id)
    }

    /// The epoch whose master can be asked through the followed node. Only `roll_back_to_epoch` lowers it.
    pub fn epoch(&self) -> Option<Epoch> {
        Some(Epoch(self.followed_node()?.state().epoch))
            .filter(|epoch| *epoch == self.newest_epoch && epoch.0 > 0)
    }

    /// The voters that say that they would confirm `epoch`: first the master, then the nearest ones.
    pub fn sync_confirm_candidates(&self, epoch: Epoch, now: Now) -> Vec<ConfirmCandidate> {
        let working = self.better_than(NodeSuitability::Silent, now);
        let candidate = |node: &KnownNode| {
            let link = node.link.as_ref()?;
            let state = node.state();
            let round_trip_us = link.flow.round_trip_us()?;
            let confirms = state.confirms && state.epoch == epoch.0;
            confirms.then_some(ConfirmCandidate { link: link.id, state, round_trip_us })
        };
        let mut candidates = Vec::from_iter(working.filter_map(candidate));
        candidates.sort_by_key(|node| (!node.state.is_master, node.round_trip_us));
        candidates
    }

    pub fn set_has_costly_turn(&mut self, has_costly_turn: bool) {
        self.has_costly_turn = has_costly_turn;
    }

    pub fn set_snapshots(&mut self, oldest_seq_and_age_ms_max: Option<(Seq, u64)>) {
        self.snapshots = oldest_seq_and_age_ms_max;
    }

    /// If the node cannot read the oldest snapshot: for how many milliseconds that snapshot may still be needed.
    fn lacks_snapshot_for_ms(&self, at: usize) -> Option<u64> {
        let (seq, age_ms_max) = self.snapshots?;
        let lacks = self.known_nodes[at].last_pong.oldest_seq.is_none_or(|oldest| oldest > seq.0);
        (lacks && !mutant!(PreferenceEndsSnapshot)).then_some(age_ms_max)
    }

    pub fn on_progress_notice(&mut self, now: Now) {
        self.last_progress_notice = Some(now);
    }

    pub fn on_client_commit(&mut self, now: Now) {
        self.last_commit_time = Some(now);
    }

    /// Whether the followed node asks for statistics of the clients' activity, on behalf of an administrator.
    pub fn wants_activity_statistics(&self) -> bool {
        self.followed_node().is_some_and(|node| node.state().counts)
    }

    /// Whether the followed node says that it serves and hears the master.
    pub fn is_followed_node_usable(&self, now: Now) -> bool {
        let suitability = self.followed_node().map(|node| self.suitability(node, now));
        suitability.is_some_and(|suitability| suitability < NodeSuitability::NoMaster)
    }

    /// The lowest memory limit of the data voters, as the followed node knows it.
    pub fn cluster_memory_limit(&self) -> Option<&MemoryLimit> {
        self.followed_node()?.last_pong.memory.as_ref()
    }

    /// Whether the followed node says that its master hears no majority of the voters.
    pub fn master_lacks_majority(&self) -> bool {
        self.followed_node().is_some_and(|node| node.last_pong.lacks_majority)
    }

    fn suitability(&self, node: &KnownNode, now: Now) -> NodeSuitability {
        let Some(link) = node.link.as_ref().filter(|_| node.round_trip_us().is_some()) else {
            return NodeSuitability::NotConnected;
        };
        let origin = &node.last_pong.origin;
        let is_other_cluster =
            !self.origin.is_empty() && !origin.is_empty() && *origin != self.origin;
        match node.state() {
            _ if is_other_cluster => NodeSuitability::OtherCluster,
            _ if self.has_former_voters(node) => NodeSuitability::FormerVoters,
            _ if self.is_silent(link, &node.last_pong, now) => NodeSuitability::Silent,
            _ if self.watchdog.is_overdue(link.id) => NodeSuitability::Silent,
            state if !state.serves => NodeSuitability::NotServing,
            state if !state.hears_master || state.epoch < self.newest_epoch.0 => {
                NodeSuitability::NoMaster
            }
            state if state.lags && !mutant!(ProxyStaysWithLaggard) => NodeSuitability::Lagging,
            _ if now.mono_us < node.avoided_until_us => {
                NodeSuitability::Avoided(node.avoided_until_us)
            }
            state if state.drained => NodeSuitability::Drained,
            _ => NodeSuitability::Fit,
        }
    }

    /// Whether nothing has arrived for too long at one of the two ends of the link.
    fn is_silent(&self, link: &NodeConnection, pong: &Pong, now: Now) -> bool {
        let AwaitedAnswerTimes { fruitless_switch_count, long_step_ms, .. } = self.awaited_answers;
        let is_running = pong.sends_busy && now.since_ms(link.last_sign_of_life) < NODE_SILENT_MS;
        let doublings_max =
            if is_running { BUSY_TIMEOUT_DOUBLINGS_MAX } else { SILENT_TIMEOUT_DOUBLINGS_MAX };
        let limit_ms = NODE_SILENT_MS << fruitless_switch_count.min(doublings_max);
        let core_silent_ms = now.since_ms(link.last_heard_time);
        let Some(transfer) = link.flow.transfer() else {
            return core_silent_ms.max(pong.unheard_ms) >= limit_ms + long_step_ms;
        };
        // The other links share the path, but not this link's own queue.
        let others =
            self.known_nodes.iter().flat_map(|node| &node.link).filter(|other| other.id != link.id);
        let queueing_ms = others.filter_map(|other| other.flow.queueing_ms()).min().unwrap_or(0);
        let limit_ms = limit_ms + QUEUEING_FACTOR * queueing_ms.min(QUEUEING_MS_MAX);
        // A full link loses packets, and its receiver gets nothing until they are repeated.
        let receiver_limit_ms = limit_ms + NODE_SILENT_MS;
        let own_limit_ms = if transfer == Transfer::ToProxy { receiver_limit_ms } else { limit_ms };
        pong.unheard_ms >= receiver_limit_ms
            || core_silent_ms >= own_limit_ms + long_step_ms
            || pong.sends_busy && now.since_ms(link.last_sign_of_life) >= own_limit_ms
    }

    /// Avoids the followed node if it gets nothing done although it seems to work.
    pub fn avoid_followed_if_stuck(&mut self, pending: &OutstandingProxyRequests, now: Now) {
        let is_slow = self.last_progress_notice.is_some_and(|at| now.since_ms(at) < NODE_BETTER_MS);
        let bytes_min = if is_slow { 1 } else { COMMIT_BYTES_THAT_STAY };
        self.has_long_commits = pending.pending_commit_bytes >= bytes_min;
        let working = self.better_than(NodeSuitability::NoMaster, now);
        let newest = Seq(working.map(|node| node.last_pong.seq).max().unwrap_or(0));
        // A silent node counts too: its link may hang, but the transactions that it has announced still exist.
        let ours = self.better_than(NodeSuitability::FormerVoters, now);
        let current = ours.filter(|node| node.state().epoch == self.newest_epoch.0);
        let announced = current.map(|node| node.last_pong.seq).max();
        let commit_ms = self.followed_node().map_or(0, |node| node.last_pong.commit_ms);
        self.awaited_answers.slow_cluster_extra_ms = commit_ms.min(REPORTED_COMMIT_MS_MAX);
        self.awaited_answers.update_data_overdue(pending, Seq(announced.unwrap_or(0)), now);
        if !self.is_followed_node_usable(now) {
            self.awaited_answers.reset_timers();
        }
        if self.awaited_answers.is_stuck(pending, newest, now) {
            self.avoid_followed(now);
        }
    }

    pub fn avoid_followed(&mut self, now: Now) {
        if let Some(at) = self.followed_index {
            self.known_nodes[at].avoided_until_us = now.mono_us + NODE_AVOIDED_MS * 1000;
            self.awaited_answers.reset_timers();
        }
    }

    /// Checks whether the followed node still answers; to be called after every input. If the result is
    /// `WatchAction::Ask`, the caller must ping that node. After any other action, it must call
    /// `choose_node_to_follow`.
    pub fn poll_watchdog(&mut self, clients_wait: bool, now: Now) -> Option<WatchAction> {
        let sends_busy = self.followed_node().is_some_and(|node| node.last_pong.sends_busy);
        // If the last change of the node has not helped, the quick check is off, and only the longer timeouts apply.
        let is_urgent = clients_wait && self.awaited_answers.fruitless_switch_count == 0;
        let watched = if sends_busy { self.followed_link() } else { None };
        // During a transfer, probes or their answers wait behind it.
        let is_urgent = is_urgent && self.followed_flow().and_then(LinkFlow::transfer).is_none();
        self.watchdog.poll_followed_node(watched, is_urgent, now)
    }

    /// When `poll_watchdog` must be called, in microseconds of the monotonic clock.
    pub fn watchdog_due_us(&self) -> Option<u64> {
        self.watchdog.next_poll_us()
    }

    /// When `choose_node_to_follow` will change the node unless something happens, in microseconds of the monotonic
    /// clock.
    pub fn switch_due_us(&self) -> Option<u64> {
        self.pending_switch_timer
            .filter(|_| !self.is_switch_deferred)
            .map(|(since, ms)| since.mono_us + ms * 1000)
    }

    /// Chooses the node to follow. Returns the node only if the proxy must follow another link from now on.
    pub fn choose_node_to_follow(&mut self, now: Now) -> Option<ChosenNode> {
        self.choose_cluster(now);
        self.update_known_voters(now);
        let ours = self.better_than(NodeSuitability::FormerVoters, now);
        self.newest_epoch =
            ours.map(|node| Epoch(node.state().epoch)).fold(self.newest_epoch, Epoch::max);
        let fit = self.better_than(NodeSuitability::Drained, now);
        let near_us =
            fit.filter_map(KnownNode::round_trip_us).min().map(|least_us| 2 * least_us + NEAR_US);
        let is_writing =
            self.last_commit_time.is_some_and(|at| now.since_ms(at) < PROXY_PREFERS_MASTER_MS);
        let may_stay = self
            .followed_node()
            .is_some_and(|node| self.suitability(node, now) == NodeSuitability::Fit);
        let rank = |at: usize| {
            let node = &self.known_nodes[at];
            let is_remote = node.link.as_ref().is_none_or(|link| !link.is_local);
            (
                self.suitability(node, now),
                !node.state().hears_master,
                !may_stay && self.lacks_snapshot_for_ms(at).is_some(),
                is_remote,
                is_remote && node.round_trip_us() > near_us,
                node.state().is_master != is_writing,
            )
        };
        let count = self.known_nodes.len();
        let best = (0..count)
            .min_by_key(|at| (rank(*at), (*at + self.tie_break_seed as usize % count) % count))?;
        let wanted = rank(best);
        let present = self.followed_index.map(rank);
        // A master that has missed a whole election is cut off from the others.
        let is_replaced = self.followed_node().is_some_and(|node| {
            let state = node.state();
            node.last_pong.sends_busy && state.is_master && state.epoch < self.newest_epoch.0
        });
        let snapshot_ms = self.lacks_snapshot_for_ms(best);
        let wait_ms = match present {
            _ if wanted.0 >= NodeSuitability::FormerVoters => {
                self.followed_index = None;
                None
            }
            Some(present) if present == wanted => None,
            Some(present) if present.0 == wanted.0 => {
                Some(snapshot_ms.unwrap_or(0).max(NODE_BETTER_MS))
            }
            Some(present) if present.0 < NodeSuitability::Silent && !is_replaced => {
                Some(if snapshot_ms.is_some() { NODE_BETTER_MS } else { NODE_UNFIT_MS })
            }
            _ => Some(0),
        };
        self.pending_switch_timer = wait_ms.map(|ms| {
            self.pending_switch_timer.filter(|(_, before)| *before == ms).unwrap_or((now, ms))
        });
        let has_backlog = self.followed_flow().is_some_and(|flow| flow.has_backlog(now));
        self.is_switch_deferred =
            may_stay && (self.has_long_commits || self.has_costly_turn || has_backlog);
        self.pending_switch_timer
            .take_if(|(since, ms)| now.since_ms(*since) >= *ms && !self.is_switch_deferred)?;
        Some(self.switch_to_node(best, now))
    }

    fn switch_to_node(&mut self, at: usize, now: Now) -> ChosenNode {
        let is_uploading = self.has_long_commits
            && self.followed_flow().and_then(LinkFlow::transfer) == Some(Transfer::ToNode);
        let link_with_upload = self.followed_link().filter(|_| is_uploading);
        let before = self.followed_index.replace(at).map(|old| &self.known_nodes[old]);
        let before = before.map(|node| (&node.last_pong.name, self.suitability(node, now)));
        let why = match before {
            None => "it has answered first".to_owned(),
            Some((name, NodeSuitability::Fit)) => {
                format!("it is nearer than {name}, or better suited to what the clients do")
            }
            Some((name, health)) => format!("{name}: {}", health.text()),
        };
        if let Some((_, NodeSuitability::Silent | NodeSuitability::Avoided(_))) = before {
            self.awaited_answers.fruitless_switch_count += 1;
        }
        self.awaited_answers.reset_timers();
        self.node_switch_count += 1;
        let lacks_snapshot = self.lacks_snapshot_for_ms(at).is_some();
        ChosenNode {
            name: self.known_nodes[at].last_pong.name.clone(),
            why,
            lacks_snapshot,
            link_with_upload,
        }
    }

    pub fn node_statuses(&self, now: Now) -> Vec<NodeStatus> {
        let status = |(at, node): (usize, &KnownNode)| NodeStatus {
            address: node.address.clone(),
            learned: node.is_learned,
            name: Some(node.last_pong.name.clone()).filter(|name| !name.is_empty()),
            state: match self.suitability(node, now) {
                NodeSuitability::Fit if node.last_pong.lacks_majority => NO_MAJORITY.to_owned(),
                health => health.text().to_owned(),
            },
            followed: self.followed_index == Some(at),
            master: self.suitability(node, now) < NodeSuitability::NoMaster
                && node.state().is_master,
            round_trip_us: node.round_trip_us(),
            error: None,
        };
        self.known_nodes.iter().enumerate().map(status).collect()
    }
}

#[cfg(test)]
mod tests;
