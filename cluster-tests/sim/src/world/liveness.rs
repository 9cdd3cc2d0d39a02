//! The end of a run: all faults are healed, a client of every node must be able to commit, and then all nodes must
//! become idle and equal.

use std::collections::BTreeSet;

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{History, Pack, PackVerb};

use super::{Event, LateMessages, World};
use crate::client::Client;
use crate::disk::{DiskState, Medium};

/// Time after the faults within which a client of every node must have committed, in microseconds.
const COMMIT_WITHIN_US: u64 = 20_000_000;
/// Additional time for each block of the longest file. A node that must fetch the whole file does so block by block,
/// and the simulator's blocks have only some dozens of bytes.
const BLOCK_WITHIN_US: u64 = 2000;
/// Time after these commits until all nodes must be idle and equal. A pack may wait 10 s for a slow node.
const REST_WITHIN_US: u64 = 60_000_000;

/// Time within which the last pack must complete. It may wait 10 s for a slow node, and if an election cancels it, the
/// next one begins after a second.
const PACK_WITHIN_US: u64 = 60_000_000;
/// Time within which every node must have applied all changes that were reported as done.
const TOLD_WITHIN_US: u64 = 10_000_000;
/// A number of builds to corrupt that covers all builds of a node, like a permanently bad disk or memory.
const BUILDS_SPOILT: u32 = u32::MAX;
/// The log message of a node whose base was outvoted.
const OUTVOTED: &str = "pack: this node's base was outvoted";

impl World {
    pub(super) fn mend(&mut self) {
        self.trace.line(format_args!("everything is repaired;{}", self.ledger.describe()));
        (self.mending, self.repaired_at) = (true, self.now);
        self.make_well();
        self.heal_rotten();
        for node in 0..self.hosts.len() {
            if self.ledger.has_new_disk(node) {
                self.replace_disk(node);
            }
        }
        // The settings are reset with a delay, since no node may be able to receive the request yet.
        for by in 0..self.hosts.len() {
            // A request is refused while there is no Raft leader, so it is repeated.
            for after_us in [500_000, 2_500_000, 6_000_000] {
                self.at(after_us, Event::Unhold { by });
                self.at(after_us + 100_000, Event::Unlimit { by });
            }
        }
    }

    /// Starts every node, and heals every network link and disk.
    pub(super) fn make_well(&mut self) {
        self.loss_permille = 0;
        self.twice_permille = 0;
        (self.lag_us, self.round_trip_us) = (0, 0);
        self.late = LateMessages::default();
        self.clients.iter_mut().for_each(|client| client.rest_us = 0);
        self.widen();
        for node in 0..self.hosts.len() {
            self.hosts[node].slow = 1;
            self.hosts[node].sync_us = 0;
            self.hosts[node].planned_crash = None;
            self.hosts[node].forge = 0;
            self.hosts[node].medium.lock().disarm();
            self.resume(node);
            if !self.hosts[node].powered {
                self.hosts[node].powered = true;
            }
            for to in 0..self.hosts.len() {
                self.remove_obstacle((node, to));
                self.uncut((node, to));
            }
            if self.hosts[node].process.is_none() {
                let down = self.hosts[node].downs;
                self.at(10_000, Event::Start { node, down });
            }
        }
    }

    /// The time within which a client of any node must commit, even if that node has to rebase first.
    pub(super) fn commit_within_us(&self) -> u64 {
        COMMIT_WITHIN_US.max(self.blocks() * BLOCK_WITHIN_US) + self.backlog_us()
    }

    pub(super) fn check_liveness(&mut self) {
        self.check_liveness_with(1000);
    }

    /// Checks that a client of every node can commit. The clients of this check get ids from `first_id` on.
    pub(super) fn check_liveness_with(&mut self, first_id: u64) {
        for client in &mut self.clients {
            client.quiet = true;
            client.packs = false;
        }
        let first = self.clients.len();
        for node in 0..self.hosts.len() + self.options.proxies {
            if self.takes_part(node) {
                let mut client = Client::new(first_id + node as u64);
                client.probing = Some(node);
                self.clients.push(client);
                self.turn(self.clients.len() - 1, 1000);
            }
        }
        let within = self.commit_within_us();
        let end = self.now + within;
        let committed = |world: &mut World| {
            world.clients[first..].iter().all(|client| {
                // A damaged node may notice only now that it cannot take part.
                let home = client.probing.expect("these clients have a node");
                client.commits_here >= 2 || !world.takes_part(home)
            })
        };
        if !self.until(end, committed) {
            let waiting: Vec<String> = self.clients[first..]
                .iter()
                .map(|client| {
                    let node = client.connection.as_ref().map(|connection| connection.node + 1);
                    format!(
                        "{} commits on node {node:?}, waits for {}",
                        client.commits_here,
                        client.waits_for()
                    )
                })
                .collect();
            panic!(
                "violated Liveness: {} s after the faults ended, a client of some node has not committed: \
                 {waiting:?};{}",
                within / 1_000_000,
                self.ledger.describe()
            );
        }
        let waited_ms = (self.now + within - end) / 1000;
        self.trace.line(format_args!("every node's client has committed after {waited_ms} ms"));
        self.rest_equal();
    }

    /// Waits until all clients have left and all nodes have the same file.
    pub(super) fn rest_equal(&mut self) {
        self.clients.iter_mut().for_each(|client| client.quiet = true);
        let within = REST_WITHIN_US + self.backlog_us();
        let end = self.now + within;
        let mut look_at = self.now;
        let rested = |world: &mut World| {
            if world.now < look_at {
                return false;
            }
            look_at = world.now + 100_000;
            let left = world.clients.iter().all(|client| client.connection.is_none());
            left && world.open_connections() == 0 && world.is_equal()
        };
        if !self.until(end, rested) {
            panic!(
                "violated Liveness: {} s after the last commit, the nodes are not equal or keep connections of clients \
                 that have left ({}):{} clients {:?}",
                within / 1_000_000,
                self.open_connections(),
                self.ledger.describe(),
                self.clients
                    .iter()
                    .filter(|client| client.connection.is_some())
                    .map(|client| (client.id, client.waits_for()))
                    .collect::<Vec<_>>()
            );
        }
    }

    /// The number of client connections on the nodes that take part.
    fn open_connections(&self) -> usize {
        let hosts = self.hosts.iter().enumerate().filter(|(node, _)| self.takes_part(*node));
        hosts.filter_map(|(_, host)| Some(host.process.as_ref()?.conns.len())).sum()
    }

    /// Checks that a pack of a healthy cluster completes, even if one node, perhaps the first that builds, gets wrong
    /// bytes from its disk or memory. If no majority is left without that node, only its first build is wrong.
    pub(super) fn last_pack(&mut self) {
        let all_well = self.hosts.iter().all(|host| !host.damaged && host.out.is_none());
        if !all_well || self.scenario.is_some() || !self.rng.chance(self.options.last_pack_permille)
        {
            return;
        }
        let observers = self.connect_observers();
        let nodes = self.hosts.len();
        let any = self.rng.index(nodes);
        let spoilt = self.wrong_builder.unwrap_or(any);
        self.wrong_builder = Some(spoilt);
        let is_needed = |voters: &BTreeSet<usize>| voters.len() < 3 && voters.contains(&spoilt);
        let is_needed = self.ledger.possible_voters().any(is_needed);
        self.spoil_builds(spoilt, if is_needed { 1 } else { BUILDS_SPOILT });
        let generations = |world: &World| -> Vec<u64> {
            let of = |node| world.ledger.current(node).map_or(0, |(generation, _)| generation);
            (0..nodes).map(of).collect()
        };
        let before = generations(self).into_iter().max().unwrap_or(0);
        let outvoted = self.trace.said(OUTVOTED);
        self.trace.line(format_args!("the last pack; n{} builds wrong", spoilt + 1));
        // The outvoted node fetches the base in the simulator's small blocks.
        let within = PACK_WITHIN_US + self.blocks() * BLOCK_WITHIN_US + self.backlog_us();
        let end = self.now + within;
        let mut ask_at = self.now;
        let done = |world: &mut World| {
            if world.now >= ask_at {
                // The request may be refused while another pack is in progress, so it is repeated.
                ask_at = world.now + 3_000_000;
                world.ask(any, Verb::Pack(Pack { verb: PackVerb::Start.into() }));
            }
            generations(world).into_iter().all(|generation| generation > before) && world.is_equal()
        };
        if !self.until(end, done) {
            panic!(
                "violated PackSucceeds: {} s after the request no pack has completed, while one node builds wrong \
                 bytes (n{}); generations {:?};{}",
                within / 1_000_000,
                spoilt + 1,
                generations(self),
                self.ledger.describe()
            );
        }
        self.hosts[spoilt].medium.lock().spoil_builds(0);
        if self.trace.said(OUTVOTED) > outvoted {
            self.count("last pack's wrong base outvoted");
        }
        self.go_on_after_pack(&observers);
    }

    /// Checks that the history of every node shows all changes that were reported as done.
    pub(super) fn check_told(&mut self) {
        let nodes: Vec<usize> = (0..self.hosts.len())
            .filter(|node| self.takes_part(*node) && self.hosts[*node].process.is_some())
            .collect();
        for node in nodes {
            let (mut read, mut ask_at) = (0, self.now);
            let shows_all = |world: &mut World| {
                let done = world.askers.lacks(read).is_some_and(|lacks| lacks.is_empty());
                if !done && world.now >= ask_at && world.hosts[node].process.is_some() {
                    ask_at = world.now + 200_000;
                    read = world.ask(node, Verb::History(History { number: 0 }));
                    world.askers.reads_all(read);
                }
                done
            };
            let end = self.now + TOLD_WITHIN_US;
            if !self.until(end, shows_all) {
                panic!(
                    "violated ToldTheTruth: the history of node {} lacks changes that were reported as done: {:?} \
                     (None: the node does not answer)",
                    node + 1,
                    self.askers.lacks(read)
                );
            }
        }
    }

    /// The number of blocks in the longest current file.
    fn blocks(&self) -> u64 {
        self.longest_file() / self.block_bytes
    }

    pub(super) fn longest_file(&self) -> u64 {
        let len = |medium: &Medium| {
            let disk_state = medium.lock();
            disk_state.durable_file("current.durus").map_or(0, |inode| inode.durable().len())
        };
        let longest = self.hosts.iter().map(|host| len(&host.medium)).max().unwrap_or(0);
        longest as u64
    }

    /// Whether all nodes have the same undamaged file. Stories call this after every event, so nothing is hashed here.
    pub(super) fn is_equal(&self) -> bool {
        fn content(disk_state: &DiskState) -> Option<&[u8]> {
            let inode = disk_state.durable_file("current.durus")?;
            (!inode.is_rotten()).then(|| inode.durable())
        }
        let mut disks =
            self.hosts.iter().filter(|host| host.out.is_none()).map(|host| host.medium.lock());
        let Some(first) = disks.next() else { return false };
        let Some(wanted) = content(&first) else { return false };
        disks.all(|other| content(&other) == Some(wanted))
    }
}
