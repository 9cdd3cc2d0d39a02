//! A proxy as a pure state machine: the sessions of a node, without its file.
//!
//! The sessions are those of `durus`, unchanged. What a node reads from its file comes from the node that the proxy
//! *follows*: a feed with the oids of every committed transaction, and records as of a given transaction (`loads`,
//! `cache`). That node also passes requests on to the master. So a node keeps nothing that a session needs, and `nodes`
//! may choose another one at any time:
//!
//! 1. The proxy becomes a new incarnation, and sends the new node its position. The feed continues exactly there.
//! 2. It registers its oids with the master, which refuses requests of older incarnations from then on.
//! 3. It repeats all unanswered loads and requests. The master recognises a repeated commit by its id.
//!
//! The feed has only committed transactions, so the position never goes back. After a gap in it, any object may have
//! changed: the cache is emptied, and each client gets invalidations for all that it may have cached. If the cluster
//! has forgotten the proxy (`control::proxies`), all sessions end, and the proxy starts over with another id.
//!
//! Only a reset of all disks undoes committed transactions. So each node that the proxy switches to proves the proxy's
//! position by the chain (`node::handlers::proxies::proof`). Without proof there is a gap, and commits from before it
//! are refused. If the position is not in the history, the cluster forgets the proxy. `reset` detects rolled-back
//! epochs, and `nodes::voters` rolled-back members.
//!
//! Only syncs bypass the followed node: the proxy asks the master and other voters directly (`confirm`), or answers
//! from its feed if its configuration allows that (`local_reads`).
//!
//! Nothing here decides whether a commit is stored, and safety depends on no timeout.

mod ahead;
mod block;
mod cache;
mod confirm;
mod following;
mod handover;
mod loads;
mod local_reads;
mod nodes;
mod reset;
mod status;

use std::collections::BTreeMap;

use bytes::Bytes;
use packmaster_proto::admin::AdminRequest;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::control::{Member, MemoryLimit};
use packmaster_proto::proxy::SeenTransaction;
use slog::Logger;

use self::block::ProxyOidPool;
use self::cache::{FeedPosition, LoadAnswer, ProxyRecordCache, SessionCacheView};
use self::confirm::SyncConfirmer;
pub use self::handover::{HandoverError, SAVED_FORMAT};
use self::loads::PendingLoads;
use self::local_reads::StalenessTracker;
pub use self::nodes::KnownVoters;
use self::nodes::NodeSelector;
pub(crate) use self::status::NO_MAJORITY;
pub use self::status::{CacheStatus, NodeStatus, Status};
use crate::admin::data_reply;
use crate::delays::{LOAD_AGAIN_MS, PING_EVERY_MS, RetryTimer, STOP_PATIENCE_MS};
use crate::durus::{ClientPosition, CloseReason, Limits, RequestToMaster, SessionAction, Sessions};
use crate::node::ExitCause;
use crate::node::{Action, Input, StartupQueue};
use crate::replication::requests::ReplyEnvelope;
use crate::replication::unanswered::PendingMasterRequests;
use crate::types::{BootId, ConnId, Epoch, Generation, Now, Seq};

/// What a proxy needs to start.
pub struct Setup {
    /// The proxy's id, a random number.
    pub id: BootId,
    /// The name that `ctl status` shows.
    pub name: String,
    /// The addresses that `Input::LinkOpened` names, beside those of `Action::Connect`.
    pub nodes: Vec<String>,
    /// The limits for the proxy's clients. `allow_quit` stops the proxy.
    pub limits: Limits,
    /// Memory for cached records; 0: there is no cache.
    pub cache_bytes_max: u64,
    /// Longer records come from the node in pieces, so that they hold up no other client; 0: they come whole.
    pub piece_bytes: u32,
    /// Number of oids that the proxy requests at a time, up to `durus::BLOCK_OIDS_MAX`.
    pub block_oids: u32,
    /// A commit longer than this is repeated to the same master by its id only.
    pub sent_again_bytes_max: u64,
    /// How long clients may stay after `Input::Stop`.
    pub drain_ms: u64,
    /// Gets a line for each change of the followed node.
    pub log: Logger,
}

/// One proxy.
pub struct Proxy {
    setup: Setup,
    now: Now,
    actions: Vec<Action>,
    nodes: NodeSelector,
    incarnation: u64,
    enrollment: ProxyRegistration,
    rollback_probe: Option<reset::EpochResetProbe>,
    /// The newest epoch when an administrator accepted a rollback. Its loss need not be reported.
    given_up_epoch: Option<Epoch>,
    /// It outlasts the enrollment, and tells a single node of a loss.
    last_seen: Option<SeenTransaction>,
    /// A node refuses this proxy because their clusters have different names.
    is_refused_by_other_cluster: bool,
    cache: ProxyRecordCache,
    sync_confirmer: SyncConfirmer,
    forwarded_sync_count: u64,
    staleness_tracker: StalenessTracker,
    /// See [`Proxy::allow_snapshot_reads`].
    snapshot_age_limit_ms: Option<u64>,
    memory_limit: Option<MemoryLimit>,
    /// See [`Proxy::with_byte_scale`].
    byte_scale: u64,
    /// Clients wait here until the proxy has a position.
    startup_queue: StartupQueue,
    ping_timer: RetryTimer,
    next_periodic_check_us: u64,
    lifecycle: ProxyLifecycle,
    /// See [`Proxy::always_unenroll_on_stop`].
    must_unenroll_on_stop: bool,
    held_inputs: Option<handover::HeldInputs>,
    /// Clients of the previous process that are not announced yet, with their input. No node is followed until all are.
    inherited_client_input: BTreeMap<ConnId, Vec<u8>>,
}

/// Everything that ends when the cluster forgets the proxy.
struct ProxyRegistration {
    id: BootId,
    /// The Raft index of the enrollment; 0 until a master has reported it.
    index: u64,
    feed_position: Option<FeedPosition>,
    sessions: Sessions,
    requests: PendingMasterRequests,
    /// Answers that name a transaction after the position, by request. They wait for the feed, since only the feed's
    /// position can be verified.
    replies_ahead_of_feed: BTreeMap<u64, (Seq, ReplyEnvelope)>,
    loads: PendingLoads,
    oid_pool: ProxyOidPool,
}

/// Whether the proxy is serving, or how far its shutdown has come.
#[derive(Clone, Copy, PartialEq)]
enum ProxyLifecycle {
    Serving,
    /// The proxy was asked to stop at this time, and still has clients.
    Draining(Now),
    /// The proxy has asked the cluster to forget it.
    Leaving(Now),
    Ended,
}

impl ProxyRegistration {
    fn new(id: BootId, setup: &Setup) -> ProxyRegistration {
        ProxyRegistration {
            id,
            index: 0,
            feed_position: None,
            sessions: Sessions::new(setup.limits.clone(), id, Seq(0), Generation(0)),
            requests: PendingMasterRequests::default(),
            replies_ahead_of_feed: BTreeMap::new(),
            loads: PendingLoads::default(),
            oid_pool: ProxyOidPool::new(setup.block_oids),
        }
    }

    fn next_proxy_id(&self) -> BootId {
        BootId(self.id.0.wrapping_add(2))
    }
}

impl Proxy {
    /// Creates a proxy that waits for links to nodes.
    pub fn new(setup: Setup) -> Proxy {
        Proxy {
            now: Now::default(),
            actions: Vec::new(),
            nodes: NodeSelector::new(&setup.nodes, setup.id.0),
            incarnation: 0,
            enrollment: ProxyRegistration::new(setup.id.for_proxy(), &setup),
            rollback_probe: None,
            given_up_epoch: None,
            last_seen: None,
            is_refused_by_other_cluster: false,
            cache: ProxyRecordCache::new(setup.cache_bytes_max),
            sync_confirmer: SyncConfirmer::default(),
            forwarded_sync_count: 0,
            staleness_tracker: StalenessTracker::default(),
            snapshot_age_limit_ms: None,
            memory_limit: None,
            byte_scale: 1,
            startup_queue: StartupQueue::default(),
            ping_timer: RetryTimer::default(),
            next_periodic_check_us: 0,
            lifecycle: ProxyLifecycle::Serving,
            must_unenroll_on_stop: false,
            held_inputs: None,
            inherited_client_input: BTreeMap::new(),
            setup,
        }
    }

    /// Passes in the cluster's origin and the nodes that an earlier process learned (`Action::Connect`). Call before
    /// `step`.
    pub fn remember(&mut self, origin: Bytes, addresses: Vec<String>) {
        self.nodes.prefer_previous_cluster(origin, addresses);
    }

    /// Passes in the voters that an earlier process has stored, unless that process has handed over newer ones.
    pub fn remember_voters(&mut self, voters: KnownVoters) {
        if self.nodes.known_voters().is_none() && !mutant!(KnownVotersForgotten) {
            self.nodes.set_known_voters(Some(voters));
        }
    }

    /// What to store for [`Proxy::remember_voters`], if that has changed since the last call.
    pub fn take_changed_voters(&mut self) -> Option<Option<KnownVoters>> {
        self.nodes.take_change_of_known_voters().then(|| self.nodes.known_voters().cloned())
    }

    /// An administrator lets the proxy follow the master that it refuses at present for its former voters.
    pub fn accept_rollback(&mut self) {
        if self.nodes.reaches_only_former_voters(self.now) {
            slog::warn!(
                self.setup.log,
                "an administrator has accepted that the cluster goes back to earlier members"
            );
            self.nodes.set_known_voters(None);
            self.given_up_epoch = Some(self.nodes.cluster_id_and_epoch().1);
        }
    }

    /// Lets the proxy answer a sync from its feed if a confirmed sync began at most this long ago.
    /// [`Proxy::set_boot_time_us`] must then be called before each step.
    pub fn allow_local_reads(&mut self, max_staleness_us: u64) {
        self.staleness_tracker = StalenessTracker::new(max_staleness_us);
    }

    /// Lets a load of a changed object return the version that it had when the client's transaction began, if that was
    /// less than `max_ms` ago.
    pub fn allow_snapshot_reads(&mut self, max_ms: u64) {
        self.snapshot_age_limit_ms = Some(max_ms);
        self.enrollment.sessions.allow_snapshot_reads(max_ms);
    }

    /// Sets the memory limit of this process. Call before `step`.
    pub fn set_memory_limit(&mut self, limit: Option<MemoryLimit>) {
        self.enrollment.sessions.set_own_memory_limit(limit.clone());
        self.memory_limit = limit;
    }

    /// For the simulator: the clients that this proxy keeps waiting.
    pub fn waits(&self) -> Vec<crate::durus::waits::Wait> {
        self.enrollment.sessions.memory_waits()
    }

    /// Panics if the state breaks a rule that the code relies on. The simulator calls this after its steps.
    pub fn check_invariants(&self) {
        self.enrollment.sessions.check_invariants();
    }

    /// For the simulator, whose commits are small. It holds until the cluster forgets this proxy.
    pub fn with_large_commit_threshold(mut self, bytes: u64) -> Proxy {
        self.enrollment.sessions = self.enrollment.sessions.with_large_commit_threshold(bytes);
        self
    }

    /// For the simulator, in which a byte of a commit takes as long as this many real ones.
    pub fn with_byte_scale(self, byte_scale: u64) -> Proxy {
        Proxy { byte_scale, ..self }
    }

    /// Makes a stopping proxy try to leave the cluster also if its node has no master at that moment, or if a client
    /// does not finish its command. The proxy may then need `STOP_PATIENCE_MS` longer to exit.
    pub fn always_unenroll_on_stop(&mut self) {
        self.must_unenroll_on_stop = true;
    }

    /// Sets the present time on a monotonic clock that also runs while the host is suspended.
    pub fn set_boot_time_us(&mut self, now_us: u64) {
        self.staleness_tracker.set_time(now_us);
    }

    /// Sets whether a node refuses this proxy because their clusters have different names. No link is opened then.
    pub fn set_refused_by_other_cluster(&mut self, is_refused: bool) {
        self.is_refused_by_other_cluster = is_refused;
    }

    /// Handles one input, and ignores those that are only for nodes. Every request of an administrator is answered with
    /// the [`Status`].
    pub fn step(&mut self, now: Now, input: Input, out: &mut Vec<Action>) {
        if self.lifecycle == ProxyLifecycle::Ended {
            return;
        }
        self.now = now;
        std::mem::swap(&mut self.actions, out);
        let is_tick = matches!(input, Input::Tick);
        match input {
            Input::Tick => self.on_tick(),
            Input::LinkOpened { link, peer, is_local } => {
                if self.nodes.on_link_opened(link, &peer, is_local, now) {
                    self.ping(link);
                } else {
                    self.close_unwanted_link(link);
                }
            }
            Input::Link { link, message } => self.on_message(link, *message),
            Input::LinkClosed { link } => self.on_link_closed(link),
            Input::ClientOpened { .. }
            | Input::ClientData { .. }
            | Input::ClientDrained { .. }
            | Input::ClientFinished { .. }
            | Input::ClientClosed { .. } => self.on_client_input(input),
            Input::Admin {
                message: AdminRequest { verb: Some(Verb::NameClient(client)), .. },
                ..
            } => {
                let place = format!("at proxy {}", self.setup.name);
                self.enrollment.sessions.name_client(&client, &place);
            }
            Input::Admin { request, message } => {
                let reply = data_reply(message.id, &self.status());
                self.actions.push(Action::AdminReply { request, reply });
            }
            Input::Hold(on) => self.hold_or_release_input(on),
            Input::Stop => self.on_stop(),
            _ => {}
        }
        self.poll_stop();
        self.serve_oid_requests();
        self.probe_followed_node();
        self.send_due_loads_and_requests();
        if let Some((origin, learned)) = self.nodes.take_changed_learned_nodes() {
            let members = learned.into_iter().map(|peer| Member { peer, ..Member::default() });
            self.actions.push(Action::Connect { members: members.collect(), origin, last_node: 0 });
        }
        if is_tick {
            self.request_process_handover();
        }
        std::mem::swap(&mut self.actions, out);
    }

    /// When the proxy needs a `Tick`, in microseconds of the monotonic clock.
    pub fn deadline(&self) -> u64 {
        let sessions = &self.enrollment.sessions;
        let has_work =
            sessions.has_queued_work() || sessions.needs_wake() || self.is_handover_due();
        let node_timers = [self.nodes.switch_due_us(), self.nodes.watchdog_due_us()];
        let timers =
            [has_work.then_some(0), sessions.deadline(), self.sync_confirmer.next_timeout_us()];
        let due = timers.into_iter().chain(node_timers).flatten();
        due.fold(self.next_periodic_check_us, u64::min).max(self.now.mono_us)
    }

    fn on_tick(&mut self) {
        self.call_sessions(None, |sessions, now, view, actions| {
            sessions.tick(now, actions);
            sessions.wake_waiters(now, view, actions);
            sessions.run_queued_work(now, view, actions);
        });
        let is_change_due =
            self.nodes.switch_due_us().is_some_and(|due_us| self.now.mono_us >= due_us);
        if self.now.mono_us >= self.next_periodic_check_us || is_change_due {
            self.next_periodic_check_us = self.now.mono_us + LOAD_AGAIN_MS * 1000;
            let limits = &self.setup.limits;
            self.startup_queue.close_timed_out_clients(limits, self.now, &mut self.actions);
            self.enrollment.loads.requeue_postponed();
            self.check_links_and_progress();
            self.disconnect_if_other_cluster();
        }
        if self.ping_timer.take_if_due(PING_EVERY_MS, self.now) {
            self.nodes.open_links().into_iter().for_each(|link| self.ping(link));
        }
    }

    /// Disconnects all clients if only another cluster is reachable. The Durus protocol has no other way to report
    /// errors.
    fn disconnect_if_other_cluster(&mut self) {
        self.nodes.update_other_cluster_timer(self.is_refused_by_other_cluster, self.now);
        let is_stray = self.nodes.reaches_only_other_cluster(self.now);
        if !is_stray || !self.inherited_client_input.is_empty() {
            return;
        }
        self.end_all_sessions(&CloseReason::ProxyInOtherCluster);
        self.startup_queue.take_inputs().for_each(|input| self.on_client_input(input));
    }

    /// What the next program must be told as the name of this client.
    pub fn client_origin(&self, conn: ConnId) -> Option<String> {
        self.enrollment.sessions.client_origin(conn)
    }

    fn on_client_input(&mut self, input: Input) {
        if let Input::ClientClosed { conn } = input {
            self.enrollment.sessions.forget_client(conn);
        }
        let Some(input) = self.intercept_handover_input(input) else { return };
        let is_stray = self.nodes.reaches_only_other_cluster(self.now);
        if is_stray && let Input::ClientOpened { conn, .. } = input {
            let reason = CloseReason::ProxyInOtherCluster.to_string();
            return self.actions.push(Action::ClientClose { conn, reason, limit: None });
        }
        let has_position = self.enrollment.feed_position.is_some();
        if is_stray && !has_position {
            return;
        }
        if !has_position || matches!(self.lifecycle, ProxyLifecycle::Leaving(_)) {
            let limits = &self.setup.limits;
            return self.startup_queue.enqueue(input, 0, limits, self.now, &mut self.actions);
        }
        self.call_sessions(None, |sessions, now, view, actions| match input {
            Input::ClientOpened { conn, access } => {
                sessions.on_client_connected(conn, access, now, actions)
            }
            Input::ClientData { conn, bytes } => {
                sessions.on_client_data(conn, &bytes, now, view, actions)
            }
            Input::ClientDrained { conn } => sessions.on_output_drained(conn, now, actions),
            Input::ClientFinished { conn } => sessions.on_client_input_ended(conn, actions),
            Input::ClientClosed { conn } => sessions.on_connection_closed(conn, actions),
            _ => unreachable!("only inputs from clients come here"),
        });
    }

    /// Calls the sessions, and carries out their actions. Does nothing without a position, since there are no sessions.
    fn call_sessions(
        &mut self,
        load_answer: Option<&LoadAnswer>,
        call: impl FnOnce(&mut Sessions, Now, &SessionCacheView<'_>, &mut Vec<SessionAction>),
    ) {
        let Some(position) = self.enrollment.feed_position else { return };
        let allows_local_sync = self.staleness_tracker.allows_local_reads();
        let view =
            SessionCacheView { position, cache: &self.cache, load_answer, allows_local_sync };
        let mut actions = Vec::new();
        call(&mut self.enrollment.sessions, self.now, &view, &mut actions);
        self.on_session_actions(actions);
    }

    fn end_all_sessions(&mut self, reason: &CloseReason) {
        self.call_sessions(None, |sessions, _, _, actions| sessions.end_all(reason, actions));
    }

    fn on_session_actions(&mut self, actions: Vec<SessionAction>) {
        for action in actions {
            let ProxyRegistration { requests, loads, oid_pool, feed_position: position, .. } =
                &mut self.enrollment;
            match Action::from_session_action(action) {
                Ok(action) => self.actions.push(action),
                Err(SessionAction::Prefetch { conn, oids, as_of_seq, .. })
                    if ClientPosition::asked_about(&oids).is_some() =>
                {
                    loads.add(conn, oids, as_of_seq, false)
                }
                Err(SessionAction::Prefetch { conn, mut oids, as_of_seq: as_of, are_optional }) => {
                    // The first oid is requested even if it is cached: the session then needs an earlier version.
                    let first = oids.first().copied();
                    let only = if oids.len() == 1 { first } else { None };
                    let is_present = position.is_some_and(|position| position.seq == as_of);
                    if is_present || self.snapshot_age_limit_ms.is_none() {
                        oids.retain(|oid| Some(*oid) == first || !self.cache.contains(*oid));
                    }
                    if are_optional {
                        loads.add_read_ahead_load(conn, oids, as_of);
                    } else {
                        let ahead = only.map(|oid| self.cache.oids_to_fetch_ahead_with(oid));
                        oids.extend(ahead.unwrap_or_default());
                        loads.add(conn, oids, as_of, only.is_some());
                    }
                }
                Err(SessionAction::Ask { id, ask }) => {
                    match ask {
                        RequestToMaster::Sync => self.staleness_tracker.on_sync_begun(id),
                        RequestToMaster::Commit(_) => self.nodes.on_client_commit(self.now),
                        _ => {}
                    }
                    let has_root = position.is_some_and(|position| position.has_root);
                    if let Some(ask) = oid_pool.intercept_master_request(id, ask, has_root) {
                        requests.add(id, ask);
                    }
                }
                Err(SessionAction::Release { id, session, asked }) => {
                    requests.add_turn_release(id, session, asked)
                }
                Err(SessionAction::Quit { .. }) => self.on_stop(),
                Err(other) => unreachable!("{other:?} is for the client"),
            }
        }
    }

    /// Answers a bounded number of requests for oids, since a client may have pipelined any number of them.
    fn serve_oid_requests(&mut self) {
        for _ in 0..self.enrollment.oid_pool.waiting_request_count() {
            let Some((id, oids)) = self.enrollment.oid_pool.serve_next_request() else { break };
            self.call_sessions(None, |sessions, now, view, actions| {
                sessions.on_oids_granted(id, &oids, now, view, actions)
            });
        }
        let ProxyRegistration { oid_pool, sessions, requests, .. } = &mut self.enrollment;
        if let Some((id, ask)) = oid_pool.refill(|| sessions.next_request_id()) {
            requests.add(id, ask);
        }
        if oid_pool.can_serve_next() {
            self.next_periodic_check_us = 0;
        }
    }

    fn on_stop(&mut self) {
        if self.lifecycle == ProxyLifecycle::Serving {
            self.lifecycle = ProxyLifecycle::Draining(self.now);
        }
    }

    fn poll_stop(&mut self) {
        match self.lifecycle {
            ProxyLifecycle::Draining(since) => {
                let over_ms = self.now.since_ms(since).checked_sub(self.setup.drain_ms);
                if over_ms.is_some() {
                    self.call_sessions(None, |sessions, _, _, actions| {
                        sessions.close_idle_sessions(&CloseReason::ProxyStops, actions)
                    });
                }
                if self.must_unenroll_on_stop && over_ms >= Some(STOP_PATIENCE_MS) {
                    self.end_all_sessions(&CloseReason::ProxyStops);
                }
                let may_reach_master = self.nodes.is_followed_node_usable(self.now)
                    || self.must_unenroll_on_stop && !self.nodes.open_links().is_empty();
                let has_clients = !self.enrollment.sessions.is_empty();
                if self.enrollment.index == 0 || !has_clients && !may_reach_master {
                    self.exit_with_reason("asked to stop");
                } else if !has_clients {
                    self.lifecycle = ProxyLifecycle::Leaving(self.now);
                    self.enrollment.requests = PendingMasterRequests::default();
                } else if over_ms >= Some(STOP_PATIENCE_MS) {
                    let why = "asked to stop; some clients were still in the middle of a command";
                    self.exit_with_reason(why);
                }
            }
            ProxyLifecycle::Leaving(since) if self.now.since_ms(since) >= STOP_PATIENCE_MS => {
                self.exit_with_reason("asked to stop; the cluster will notice that later");
            }
            _ => {}
        }
    }

    fn exit_with_reason(&mut self, reason: &str) {
        self.lifecycle = ProxyLifecycle::Ended;
        self.actions.push(Action::Exit { reason: reason.to_owned(), cause: ExitCause::Stopped });
    }
}

#[cfg(test)]
mod tests;
