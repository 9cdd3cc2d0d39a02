//! Proxies: the production core beside the nodes, with links that break, stall in one direction, and deliver late.
//!
//! Clients use proxies like nodes, and the same checkers verify their sessions. In a client's connection, proxies are
//! numbered after the hosts. ClientsStay is checked here: whatever nodes and links do, a live proxy keeps its clients.

use std::collections::{BTreeMap, BTreeSet};

use packmaster_core::durus::waits::Wait;
use packmaster_core::durus::{CloseReason, Limits};
use packmaster_core::node::{Action, Input};
use packmaster_core::proxy::{KnownVoters, Proxy, Setup};
use packmaster_core::types::{BootId, ConnId, LinkId, Now};
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{Pack, PackVerb};
use packmaster_proto::control::{PeerMessage, peer_message};
use packmaster_proto::proxy::LinkMessage;
use packmaster_proto::proxy::link_message::Kind;
use packmaster_proto::replication::ConfirmReply;
use packmaster_proto::replication::client_reply::Answer;
use prost::Message as _;

use super::events::ClientInput;
use super::{Event, World};
use crate::physics::{SCALE, SpeedUp};

/// Of 1,000 messages other than pings, this many break their link, so that links break in every phase of every command.
const BREAKS_PERMILLE: u64 = 6;
/// The shell reports the progress of a long message this often, in microseconds.
const PART_US: u64 = 50_000;

#[derive(Default)]
pub(super) struct Proxies {
    /// The process of each proxy. `None` while the proxy is down.
    all: Vec<Option<ProxyProcess>>,
    wires: BTreeMap<LinkId, SimulatedProxyLink>,
    /// The only node that the proxies can reach, and since when.
    firewall: Option<(usize, u64)>,
    /// The counter from which links and processes get their numbers.
    made: u64,
    /// The ids for which a ProxyForgotten was proposed.
    pub(super) forgotten: BTreeSet<u64>,
    pub enrolled: BTreeSet<u64>,
    /// The pack in progress is a restore that forgets all proxies.
    pub are_doomed: bool,
    /// What each proxy has on its disk.
    stored_voters: BTreeMap<usize, Option<KnownVoters>>,
    /// The proxies that have acknowledged a commit since this was last cleared.
    pub(super) have_acknowledged: BTreeSet<usize>,
}

struct ProxyProcess {
    core: Proxy,
    life: u64,
    /// The proxy's id, from its last `Follow` message with an enrollment.
    id: u64,
    followed: usize,
    inbox: Vec<Input>,
    wake_at: u64,
    stalled_until: u64,
    /// The proxy cannot open a link before this time.
    away_until: u64,
    stops: bool,
    conns: BTreeMap<u64, usize>,
    /// The open link to each node.
    links: BTreeMap<usize, LinkId>,
}

struct SimulatedProxyLink {
    proxy: (usize, u64),
    node: (usize, u64),
    /// Nothing that is sent now arrives before this time, by `Direction`.
    free: [u64; 2],
    is_broken: bool,
    /// The epoch about which the proxy has asked in each round of confirmations.
    questions: BTreeMap<u64, u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    ToNode,
    ToProxy,
}

pub(super) enum ProxyEvent {
    /// Starts the proxy if it is down, and opens its missing links.
    Supervise(usize),
    Wake(usize),
    /// A message arrives on a link. With `None`, the receiving side notices that the link has closed.
    Arrive(LinkId, Direction, Option<Box<LinkMessage>>),
    FromClient(usize, u64, Input),
    Fault,
}

impl World {
    pub(super) fn begin_proxies(&mut self) {
        for proxy in 0..self.options.proxies {
            self.proxies.all.push(None);
            self.at(1000, Event::Proxy(ProxyEvent::Supervise(proxy)));
            self.at(1_000_000, Event::Proxy(ProxyEvent::Fault));
        }
    }

    pub(super) fn on_proxy_event(&mut self, event: ProxyEvent) {
        match event {
            ProxyEvent::Supervise(proxy) => self.supervise(proxy),
            ProxyEvent::Wake(proxy) => self.wake_proxy(proxy),
            ProxyEvent::Arrive(link, way, message) => self.arrive_on_link(link, way, message),
            ProxyEvent::FromClient(proxy, conn, input) => {
                let Some(process) = self.proxies.all[proxy]
                    .as_mut()
                    .filter(|process| process.conns.contains_key(&conn))
                else {
                    return;
                };
                if let Input::ClientClosed { .. } = input {
                    process.conns.remove(&conn);
                }
                self.put_proxy(proxy, input);
            }
            ProxyEvent::Fault if self.mending || self.scenario.is_some() => {}
            ProxyEvent::Fault => self.proxy_fault(),
        }
    }

    fn running(&mut self, proxy: usize) -> &mut ProxyProcess {
        self.proxies.all[proxy].as_mut().expect("the proxy runs")
    }

    // ---- processes ----

    fn supervise(&mut self, proxy: usize) {
        let after = self.rng.between(10_000, 250_000);
        self.at(after, Event::Proxy(ProxyEvent::Supervise(proxy)));
        // A rescue without a Raft log creates another cluster. An administrator restarts a proxy whose status says so.
        if self.proxies.all[proxy]
            .as_ref()
            .is_some_and(|process| process.core.status().other_cluster)
        {
            assert!(
                self.options.rescue,
                "violated ClientsStay: p{proxy} takes its cluster for another one"
            );
            self.count("proxy restarted for another cluster");
            self.proxy_dies(proxy);
        }
        if self.proxies.all[proxy].is_none() {
            self.start_proxy(proxy);
        }
        for node in 0..self.hosts.len() {
            let answers = self.hosts[node].process.is_some() && !self.hosts[node].stalled;
            if !answers
                || self.now < self.running(proxy).away_until
                || self.proxies.firewall.is_some_and(|(admitted, _)| admitted != node)
                || self.running(proxy).links.contains_key(&node)
            {
                continue;
            }
            self.proxies.made += 1;
            let (link, life) = (LinkId(self.proxies.made), self.running(proxy).life);
            let wire = SimulatedProxyLink {
                proxy: (proxy, life),
                node: (node, self.hosts[node].life),
                free: [0; 2],
                is_broken: false,
                questions: BTreeMap::new(),
            };
            self.proxies.wires.insert(link, wire);
            self.running(proxy).links.insert(node, link);
            // The first proxy shares a host with the first node, so it also follows masters.
            let is_local = (proxy, node) == (0, 0);
            self.put(node, Input::LinkOpened { link, peer: format!("p{proxy}"), is_local });
            self.put_proxy(
                proxy,
                Input::LinkOpened { link, peer: self.member(node).peer, is_local },
            );
        }
    }

    fn proxy_setup(&mut self, proxy: usize) -> Setup {
        Setup {
            id: BootId(self.rng.number()),
            name: format!("p{proxy}"),
            nodes: (0..self.hosts.len()).map(|node| self.member(node).peer).collect(),
            // No timeout may end a session that hangs, unless a story is about that.
            limits: Limits {
                wait_max_ms: self.options.proxy_wait_max_ms,
                command_max_ms: 3_600_000,
                ..Limits::default()
            },
            cache_bytes_max: [0, 4 << 10, 1 << 20, 1 << 20][self.rng.index(4)],
            piece_bytes: 100,
            block_oids: self.rng.between(10, 100) as u32,
            sent_again_bytes_max: self.sent_again_bytes_max(),
            drain_ms: self.rng.below(300),
            log: self.trace.logger(),
        }
    }

    pub(super) fn accept_rollback_at_proxies(&mut self) {
        self.proxies.all.iter_mut().flatten().for_each(|process| process.core.accept_rollback());
    }

    pub(super) fn waits_at_proxies(&self) -> impl Iterator<Item = Wait> {
        self.proxies.all.iter().flatten().flat_map(|process| process.core.waits())
    }

    pub(super) fn node_followed_by(&self, proxy: usize) -> usize {
        self.proxies.all[proxy].as_ref().map_or(0, |process| process.followed)
    }

    pub(super) fn node_changes_of_proxy(&mut self, proxy: usize) -> u64 {
        self.running(proxy).core.status().node_changes
    }

    pub(super) fn reset_links_of_proxy(&mut self, proxy: usize) {
        let links = Vec::from_iter(self.running(proxy).links.values().copied());
        links.into_iter().for_each(|link| self.break_link(link, 3000));
    }

    fn with_options(&self, proxy: usize, mut core: Proxy) -> Proxy {
        core.set_memory_limit(self.memory_limit_of(self.hosts.len() + proxy));
        self.options.max_staleness_us.into_iter().for_each(|us| core.allow_local_reads(us));
        self.options.snapshot_reads_ms.into_iter().for_each(|ms| core.allow_snapshot_reads(ms));
        let byte_scale = if self.options.physics.is_some() { SCALE } else { 1 };
        core.with_large_commit_threshold(self.large_commit_bytes()).with_byte_scale(byte_scale)
    }

    /// Hands the proxy's state over to a new program. Its links close, and what clients send waits in their sockets.
    fn hand_over(&mut self, proxy: usize) {
        let Some((saved, conns)) =
            self.running(proxy).core.save().ok().filter(|_| self.rng.chance(850))
        else {
            self.count("handover given up");
            return self.put_proxy(proxy, Input::Hold(false));
        };
        self.trace.line(format_args!("p{proxy} hands over"));
        let id = self.running(proxy).id;
        self.ledger.forget_large_commits_of(id);
        if !self.running(proxy).core.has_no_pending_work() {
            self.count("handover while clients wait");
        }
        let core = Proxy::restore(self.proxy_setup(proxy), &saved).expect("it was just saved");
        self.running(proxy).core = self.with_options(proxy, core);
        std::mem::take(&mut self.running(proxy).links)
            .into_values()
            .for_each(|link| self.break_link(link, 3000));
        for conn in conns {
            self.count("session handed over");
            self.put_proxy(proxy, Input::ClientOpened { conn, access: Default::default() });
        }
    }

    fn start_proxy(&mut self, proxy: usize) {
        self.trace.line(format_args!("p{proxy} starts"));
        self.proxies.made += 1;
        let mut core = Proxy::new(self.proxy_setup(proxy));
        if let Some(Some(voters)) = self.proxies.stored_voters.get(&proxy) {
            core.remember_voters(voters.clone());
        }
        let core = self.with_options(proxy, core);
        let (life, (inbox, conns, links)) = (self.proxies.made, Default::default());
        self.proxies.all[proxy] = Some(ProxyProcess {
            core,
            life,
            id: 0,
            followed: 0,
            inbox,
            wake_at: u64::MAX,
            stalled_until: 0,
            away_until: 0,
            stops: false,
            conns,
            links,
        });
    }

    pub(super) fn proxy_dies(&mut self, proxy: usize) {
        let Some(process) = self.proxies.all[proxy].take() else { return };
        self.trace.line(format_args!("p{proxy} ends"));
        let status = process.core.status();
        let syncs = &status.syncs;
        World::add(&mut self.sometimes, "load from a proxy's cache", status.cache.hits);
        World::add(&mut self.sometimes, "proxy's sync answered locally", syncs.local);
        World::add(&mut self.sometimes, "proxy's sync confirmed directly", syncs.direct);
        World::add(&mut self.sometimes, "proxy's sync forwarded", syncs.forwarded);
        process.links.into_values().for_each(|link| self.break_link(link, 3000));
        for (conn, client) in process.conns {
            self.at_in_order(client, 100, Event::ToClient { client, conn, bytes: None });
        }
    }

    fn proxy_fault(&mut self) {
        let after = self.rng.between(100_000, 1_500_000);
        self.at(after, Event::Proxy(ProxyEvent::Fault));
        let (proxy, until) =
            (self.rng.index(self.options.proxies), self.now + self.rng.delay(200_000, 4_000_000));
        let Some(process) = &mut self.proxies.all[proxy] else { return };
        let what = match self.rng.below(22) {
            0 => {
                self.proxy_dies(proxy);
                "proxy killed"
            }
            1 => {
                process.stops = true;
                self.put_proxy(proxy, Input::Stop);
                "proxy asked to stop"
            }
            // A paused proxy could forward an acknowledgement after the checkers were told which commits are discarded.
            2..=4 if !self.options.gives_up => {
                process.stalled_until = process.stalled_until.max(until);
                "proxy paused"
            }
            16..=19 => {
                self.put_proxy(proxy, Input::Hold(true));
                "proxy asked to reload"
            }
            20 | 21 => {
                let away_us = self.rng.below(4_000_000);
                self.keep_proxy_away(proxy, away_us);
                // After two packs, no node can continue its feed.
                for after in [0, 500_000, 1_000_000, 1_500_000] {
                    let (by, verb) = (
                        self.rng.index(self.hosts.len()),
                        Verb::Pack(Pack { verb: PackVerb::Start.into() }),
                    );
                    self.at(after, Event::Ask { by, verb });
                }
                "proxy reaches no node"
            }
            kind => {
                let ways = [0..1, 1..2, 0..2][kind as usize % 3].clone();
                for (_, link) in
                    process.links.iter().filter(|(node, _)| **node == process.followed || kind > 12)
                {
                    let wire = self.proxies.wires.get_mut(link).expect("every link has a wire");
                    wire.free[ways.clone()].iter_mut().for_each(|free| *free = until.max(*free));
                }
                "proxy's link stalls"
            }
        };
        self.trace.line(format_args!("FAULT {what}: p{proxy}, until {until}"));
        World::add(&mut self.faults, what, 1);
    }

    /// Cuts the proxy off from all nodes for `us` microseconds.
    pub(super) fn keep_proxy_away(&mut self, proxy: usize, us: u64) {
        let Some(running) = &mut self.proxies.all[proxy] else { return };
        running.away_until = self.now + us;
        running.links.clone().into_values().for_each(|link| self.break_link(link, 3000));
    }

    pub(super) fn let_proxies_reach_only(&mut self, node: Option<usize>) {
        self.proxies.firewall = node.map(|node| (node, self.now));
        let links = self.proxies.all.iter().flatten().flat_map(|proxy| proxy.links.clone());
        for (_, link) in
            Vec::from_iter(links.filter(|(to, _)| node.is_some_and(|node| node != *to)))
        {
            self.break_link(link, 3000);
        }
    }

    /// For how long a firewall has let the proxies reach only one node.
    pub(super) fn firewall_us(&self) -> u64 {
        self.proxies.firewall.map_or(0, |(_, since)| self.now - since)
    }

    /// Lets all proxies process what has arrived, so that none forwards an acknowledgement later.
    pub(super) fn let_proxies_finish(&mut self) {
        for proxy in 0..self.options.proxies {
            if let Some(running) = &mut self.proxies.all[proxy] {
                (running.stalled_until, running.wake_at) = (0, self.now);
                self.wake_proxy(proxy);
            }
        }
    }

    pub(super) fn put_proxy(&mut self, proxy: usize, input: Input) {
        self.running(proxy).inbox.push(input);
        let at = self.now + self.rng.delay(5, 600);
        self.wake_proxy_at(proxy, at);
    }

    fn wake_proxy_at(&mut self, proxy: usize, at: u64) {
        let process = self.running(proxy);
        let at = at.max(process.stalled_until);
        if at < process.wake_at {
            process.wake_at = at;
            self.at(at - self.now, Event::Proxy(ProxyEvent::Wake(proxy)));
        }
    }

    fn wake_proxy(&mut self, proxy: usize) {
        let (now, mut out) = (Now { mono_us: self.now, wall_us: 0 }, Vec::new());
        let Some(process) =
            self.proxies.all[proxy].as_mut().filter(|process| process.wake_at == now.mono_us)
        else {
            return;
        };
        process.wake_at = u64::MAX;
        process.core.set_boot_time_us(now.mono_us);
        process.inbox.drain(..).for_each(|input| process.core.step(now, input, &mut out));
        if process.core.deadline() <= now.mono_us {
            process.core.step(now, Input::Tick, &mut out);
        }
        process.core.check_invariants();
        self.proxies
            .stored_voters
            .extend(process.core.take_changed_voters().map(|voters| (proxy, voters)));
        let next = process.core.deadline().max(self.now + 20);
        self.wake_proxy_at(proxy, next);
        for action in out {
            if self.proxies.all[proxy].is_some() {
                self.proxy_acts(proxy, action);
            }
        }
    }

    fn proxy_acts(&mut self, proxy: usize, action: Action) {
        match action {
            Action::ClientSend { conn, bytes } => {
                if let Some(client) = self.running(proxy).conns.get(&conn.0).copied() {
                    self.answer_client(self.hosts.len() + proxy, client, conn, bytes);
                }
            }
            Action::ClientDrain { conn } => self.at(
                1000,
                Event::Proxy(ProxyEvent::FromClient(proxy, conn.0, Input::ClientDrained { conn })),
            ),
            Action::ClientRead { .. } => {}
            Action::ClientClose { conn, reason, .. } => {
                let Some(client) = self.running(proxy).conns.remove(&conn.0) else { return };
                self.trace
                    .line(format_args!("p{proxy} closes c{}: {reason}", self.clients[client].id));
                self.check_close(proxy, client, conn.0, &reason);
                self.at_in_order(
                    client,
                    100,
                    Event::ToClient { client, conn: conn.0, bytes: None },
                );
            }
            Action::LinkSend { link, message } => {
                if let Some(Kind::Load(load)) = &message.kind
                    && Some(load.seq) < self.running(proxy).core.status().seq
                {
                    self.count("proxy loads an earlier version");
                }
                if let Some(Kind::Request(request)) = &message.kind {
                    let small_bytes_max = self.sent_again_bytes_max();
                    self.ledger.is_sent_once_by_proxy(proxy, request, small_bytes_max, self.now);
                }
                if let Some(Kind::Follow(follow)) = &message.kind {
                    self.note_follow(proxy, link, (follow.enrolled != 0).then_some(follow.proxy));
                }
                if matches!(&message.kind, Some(Kind::Load(load)) if load.oids.len() > 1) {
                    let clients = Vec::from_iter(self.running(proxy).conns.values().copied());
                    if clients
                        .iter()
                        .all(|client| !self.clients[*client].waits_for().starts_with("Bulk"))
                    {
                        self.count("proxy fetches ahead");
                    }
                }
                self.send_on_link(link, Direction::ToNode, message);
            }
            Action::LinkClose { link, reason } => self.close_link(link, &reason),
            // The proxy's list of nodes already has all hosts.
            Action::Connect { .. } => {}
            Action::StartAgain { .. } => self.hand_over(proxy),
            Action::Exit { .. } => self.proxy_dies(proxy),
            _ => panic!("a proxy has neither peers nor a disk"),
        }
    }

    fn check_close(&mut self, proxy: usize, client: usize, conn: u64, reason: &str) {
        // The client may have hung up, and have another connection by now.
        let got_root_oid =
            self.book.homes.iter().any(|home| home.conn == conn && home.got_root_oid);
        let is = |expected: CloseReason| expected.to_string() == reason;
        let may_be_forgotten = self.options.forgets_proxies
            || self.options.gives_up
            || self.options.rescue
            || self.has_rolled_back
            || self.ledger.has_revived()
            || self.trace.said("forgetting a silent proxy that holds the oid") > 0;
        let what = match () {
            () if is(CloseReason::Goodbye) || is(CloseReason::Finished) => return,
            () if is(CloseReason::ProxyStops) && self.running(proxy).stops => {
                "client of a proxy that stops"
            }
            () if is(CloseReason::ProxyForgotten) && may_be_forgotten => {
                "client of a forgotten proxy"
            }
            () if reason.contains("this node is missing commits")
                && self.has_rolled_back
                && self.options.nodes == 1 =>
            {
                "proxy's client commits before a single node's loss is accepted"
            }
            () if is(CloseReason::Revoked) && self.has_rolled_back => {
                "proxy's client has an oid of a lost history"
            }
            () if (is(CloseReason::Revoked) || reason.contains("back to its former object"))
                && self.ledger.has_revived() =>
            {
                "proxy's client has an oid that a restore needs"
            }
            () if reason.contains("back to its former object")
                && self.restorer.has_asked_for_older_file
                && self.ledger.is_packing() =>
            {
                "proxy's client has an oid that a restore needs"
            }
            () if is(CloseReason::ProxyInOtherCluster) && self.options.rescue => {
                "client of a proxy in another cluster"
            }
            // As on a node: only one client can create the root, and nothing is guessed.
            () if is(CloseReason::Revoked) && got_root_oid || reason.contains("oid 0 is held") => {
                "proxy's client lost the race for the root"
            }
            // The master finds its oids with the false session: at the next commit, or when the proxy registers again.
            () if self.false_sessions.contains(&conn)
                && (reason.contains("is held by another session") || is(CloseReason::Revoked)) =>
            {
                "proxy's commit was forged with a possible session"
            }
            () if reason.contains("outcome unknown: based on") => {
                "proxy's commit is older than the master remembers"
            }
            () if reason.contains("not sent again")
                && self.may_commit_be_abandoned(client, conn) =>
            {
                "commit abandoned"
            }
            () if reason.contains("has a memory limit") && self.is_commit_oversized(client) => {
                "commit too large"
            }
            () if reason.contains("has a memory limit")
                && self.overstated_sessions.contains(&conn) =>
            {
                "proxy's commit was forged with a possible length"
            }
            // A story that sets this limit checks by itself who may exceed it.
            () if reason.contains("(limits.wait_max)")
                && self.options.proxy_wait_max_ms == self.options.wait_max_ms =>
            {
                "proxy's client has waited too long"
            }
            () => panic!(
                "violated ClientsStay: p{proxy} disconnects c{}: {reason}",
                self.clients[client].id
            ),
        };
        self.count(what);
    }

    /// Whether nothing is wrong with the proxy's node. A slow link is no fault, unless it lets a slave fall behind.
    fn has_working_node(&mut self, proxy: usize) -> bool {
        let node = self.running(proxy).followed;
        let link = self.running(proxy).links.get(&node).copied();
        let (Some(physics), Some(master)) = (self.options.physics, self.ledger.master()) else {
            return false;
        };
        let is_calm = (self.scenario.is_some() || self.options.busy.is_some() && self.mending)
            && self.options.course.outages.is_empty()
            && !self.ledger.is_packing();
        let keeps_up = node == master
            || self.disk_rate(node) == physics.disk
                && self.link_rate((master, node)) == physics.line;
        is_calm
            && keeps_up
            && !self.hosts[node].stalled
            && link.is_some_and(|link| !self.proxies.wires[&link].is_broken)
    }

    fn note_follow(&mut self, proxy: usize, link: LinkId, id: Option<u64>) {
        let (node, _) = self.proxies.wires[&link].node;
        let ProxyProcess { id: boot, followed, .. } = *self.running(proxy);
        if followed != node && self.has_working_node(proxy) {
            self.ledger.note_working_node_left(boot, self.now);
        }
        let process = self.running(proxy);
        (process.id, process.followed) = (id.unwrap_or(process.id), node);
        for client in Vec::from_iter(process.conns.values().copied()) {
            self.count(match self.clients[client].waits_for().split('(').next() {
                Some("Oids") => "proxy moves in a request for oids",
                Some("Load") => "proxy moves in a load",
                Some("Bulk") => "proxy moves in a bulk load",
                Some("Sync") => "proxy moves in a sync",
                Some("CommitStart") => "proxy moves before a commit's data",
                Some("CommitEnd") => "proxy moves in a commit",
                _ => continue,
            });
        }
    }

    // ---- links ----

    pub(super) fn send_on_link(&mut self, link: LinkId, way: Direction, message: Box<LinkMessage>) {
        let SimulatedProxyLink { proxy: (proxy, _), node: (node, _), .. } =
            self.proxies.wires[&link];
        self.note_confirmation(link, node, &message);
        if !matches!(message.kind, Some(Kind::Ping(_) | Kind::Pong(_))) {
            if self.options.echo {
                let arrow = ["->", "<-"][way as usize];
                self.trace.line(format_args!(
                    "p{proxy} {arrow} n{}: {:.300}",
                    node + 1,
                    format!("{message:?}")
                ));
            }
            if !self.mending && self.scenario.is_none() && self.rng.chance(BREAKS_PERMILLE) {
                self.break_link(link, 3000);
            }
        }
        let hosts = match way {
            Direction::ToNode => (self.hosts.len() + proxy, node),
            Direction::ToProxy => (node, self.hosts.len() + proxy),
        };
        let takes = self.line_us(hosts, message.encoded_len() as u64);
        let wire = self.proxies.wires.get_mut(&link).expect("looked up above");
        if wire.is_broken {
            return;
        }
        let begins = wire.free[way as usize].saturating_sub(self.now).max(self.rng.delay(30, 5000));
        wire.free[way as usize] = self.now + begins + takes;
        for part in 0..takes / PART_US {
            let arrival =
                super::network::arrival_after(part * PART_US, takes, message.encoded_len());
            let report = LinkMessage { arrival: Some(arrival), ..LinkMessage::default() };
            self.at(
                begins + part * PART_US,
                Event::Proxy(ProxyEvent::Arrive(link, way, Some(report.into()))),
            );
        }
        self.at(begins + takes, Event::Proxy(ProxyEvent::Arrive(link, way, Some(message))));
    }

    pub(super) fn speed_up_proxy_links(&mut self, (from, to): (usize, usize), speed_up: SpeedUp) {
        let way = if from > to { Direction::ToNode } else { Direction::ToProxy };
        let ends = (from.max(to) - self.hosts.len(), from.min(to));
        let mut links = BTreeSet::new();
        for (link, wire) in &mut self.proxies.wires {
            if (wire.proxy.0, wire.node.0) == ends {
                wire.free[way as usize] = speed_up.moved(wire.free[way as usize]);
                links.insert(*link);
            }
        }
        self.speed_up_events(speed_up, |event| {
            matches!(event, Event::Proxy(ProxyEvent::Arrive(link, on, _)) if *on == way && links.contains(link))
        });
    }

    /// Shows the ledger what a node confirms to a proxy, as if it had confirmed that to a master.
    fn note_confirmation(&mut self, link: LinkId, node: usize, message: &LinkMessage) {
        let questions =
            &mut self.proxies.wires.get_mut(&link).expect("every link has a wire").questions;
        match &message.kind {
            Some(Kind::Confirm(question)) => _ = questions.insert(question.round, question.epoch),
            Some(Kind::ConfirmReply(reply)) if reply.voter.is_some() => {
                let epoch = questions.remove(&reply.round).expect("the proxy has asked");
                let reply = peer_message::Kind::ConfirmReply(ConfirmReply {
                    epoch,
                    ..ConfirmReply::default()
                });
                let lived_us = self.lived_us(node);
                self.ledger.on_send(node, (lived_us, 0), &PeerMessage { kind: Some(reply) });
            }
            Some(Kind::Reply(reply)) if matches!(reply.answer, Some(Answer::SyncedSeq(_))) => {
                self.ledger.note_synced_to_proxy(node, reply.epoch);
            }
            _ => {}
        }
    }

    pub(super) fn close_link(&mut self, link: LinkId, reason: &str) {
        assert!(
            reason.ends_with("is silent") || reason.ends_with("during an upload"),
            "violated LinkProtocol: {reason}"
        );
        self.break_link(link, 3000);
    }

    /// Breaks a link. Messages in flight to the node still arrive, perhaps after the proxy has moved to another node.
    fn break_link(&mut self, link: LinkId, noticed_us_max: u64) {
        let wire = self.proxies.wires.get_mut(&link).expect("every link has a wire");
        wire.is_broken = true;
        let (last, noticed) = (
            wire.free[Direction::ToNode as usize].saturating_sub(self.now),
            self.rng.below(noticed_us_max),
        );
        self.at(noticed, Event::Proxy(ProxyEvent::Arrive(link, Direction::ToProxy, None)));
        let late = self.rng.delay(100, 1_000_000);
        self.at(last + late, Event::Proxy(ProxyEvent::Arrive(link, Direction::ToNode, None)));
    }

    pub(super) fn break_links_of(&mut self, node: usize, power: bool) {
        let links = self
            .proxies
            .all
            .iter()
            .flatten()
            .filter_map(|process| process.links.get(&node).copied());
        for link in Vec::from_iter(links) {
            self.break_link(link, if power { 2_000_000 } else { 3000 });
        }
    }

    fn arrive_on_link(&mut self, link: LinkId, way: Direction, message: Option<Box<LinkMessage>>) {
        let SimulatedProxyLink { proxy: (proxy, life), node: (node, node_life), .. } =
            self.proxies.wires[&link];
        if let Some(Kind::Reply(reply)) = message.as_ref().and_then(|message| message.kind.as_ref())
        {
            self.ledger.note_reply_about_commit(reply);
        }
        let (ends, node_lives) = (message.is_none(), self.hosts[node].life == node_life);
        let input =
            message.map_or(Input::LinkClosed { link }, |message| Input::Link { link, message });
        match (way, &mut self.proxies.all[proxy]) {
            (Direction::ToNode, _) if node_lives => self.put(node, input),
            (Direction::ToProxy, Some(process))
                if process.life == life
                    && process.links.get(&node) == Some(&link)
                    && (ends || node_lives) =>
            {
                if ends {
                    process.links.remove(&node);
                }
                self.put_proxy(proxy, input);
            }
            _ => {}
        }
    }

    // ---- clients ----

    /// Connects a client to a proxy. Returns false if the proxy does not listen.
    pub(super) fn connect_to_proxy(&mut self, proxy: usize, client: usize, conn: u64) -> bool {
        let Some(process) = self.proxies.all[proxy].as_mut().filter(|process| !process.stops)
        else {
            return false;
        };
        process.conns.insert(conn, client);
        self.put_proxy(
            proxy,
            Input::ClientOpened { conn: ConnId(conn), access: Default::default() },
        );
        true
    }

    pub(super) fn said_to_proxy(proxy: usize, number: u64, said: ClientInput) -> Event {
        let conn = ConnId(number);
        let input = match said {
            ClientInput::Bytes(bytes) => Input::ClientData { conn, bytes: bytes.into() },
            ClientInput::Finished => Input::ClientFinished { conn },
            ClientInput::Gone => Input::ClientClosed { conn },
        };
        Event::Proxy(ProxyEvent::FromClient(proxy, number, input))
    }

    /// Whether this session can still commit.
    pub(super) fn lives_in_proxy(&self, proxy: usize, conn: u64) -> bool {
        let lives = |process: &ProxyProcess| {
            process.conns.contains_key(&conn) && !self.proxies.forgotten.contains(&process.id)
        };
        !self.options.gives_up
            && !self.options.rescue
            && !self.has_rolled_back
            && self.proxies.all[proxy].as_ref().is_some_and(lives)
    }
}
