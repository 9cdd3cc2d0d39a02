//! An administrator who restores earlier states at random while the faults continue. Also simulates the nodes' shells,
//! which regularly ask their cores what to archive. The simulated archive is only the number of its newest generation.

use std::collections::{BTreeMap, BTreeSet};

use packmaster_core::node::Input;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{
    AdminReply, AdminRequest, ArchiveOrders, ArchiveTurn, ConfigSet, Restore,
};
use packmaster_proto::control::{ArchiveReport, RestoreSource};
use prost::Message;

use super::host::Clocks;
use super::{Event, World};
use crate::parse::{Hash, Kind, Tx};

/// The request number that all shells use. It lies between the request numbers of administrators and those of the
/// simulated backups and replicas (`copies`).
pub(super) const TURN: u64 = 1 << 39;
const TURN_EVERY_US: u64 = 200_000;
/// How far a commit's time may be ahead: the hosts' clocks differ by 5 s, and a node tolerates as much again.
const AHEAD_US_MAX: u64 = 11_000_000;
const REPLACED_WITHIN_US: u64 = 10_000_000;
/// The shell adds its pause between two attempts, and their time limit.
const RESUMED_WITHIN_US: u64 = 3_000_000;

#[derive(Default)]
pub(super) struct RestoreAndArchiveState {
    /// The last answer of each node.
    orders: BTreeMap<usize, ArchiveOrders>,
    /// The newest generation that the archive has.
    archived: u64,
    /// Whether `keep.bytes` was ever requested. That limit may remove files that the archive still needs.
    pub(super) is_limited: bool,
    /// Whether a state before a pack was ever requested. The master protects its oids before any base is built.
    pub(super) has_asked_for_older_file: bool,
    /// The simulated storage of the archive does not answer.
    is_stalled: bool,
    /// The nodes whose attempts the store refuses.
    refused: BTreeSet<usize>,
    /// When an upload has last succeeded.
    written_at: u64,
    /// Node, generation and base hash of the files that were current while their nodes knew of the archive.
    needed: BTreeSet<(usize, u64, Hash)>,
    /// The base hashes of all files that have been each node's current one.
    seen: BTreeSet<(usize, Hash)>,
}

impl World {
    pub(super) fn restorer_turn(&mut self) {
        self.at(TURN_EVERY_US, Event::Restorer);
        self.restorer.is_stalled ^= self.rng.chance(100);
        self.restorer.is_stalled &= self.restorer.refused.is_empty();
        (0..self.hosts.len()).for_each(|node| self.archive_turn(node));
        let by = self.rng.index(self.hosts.len());
        if self.restorer.orders.values().all(|orders| orders.url.is_empty()) {
            self.ask(
                by,
                Verb::ConfigSet(ConfigSet { name: "archive.url".into(), value: "/archive".into() }),
            );
        }
        self.check_ways_back();
        if self.options.wrong_clock {
            self.disturb_clock();
        }
        let states = self.ledger.past_states();
        if self.mending || !self.options.restores || states.is_empty() || !self.rng.chance(250) {
            return;
        }
        // Mostly a state that some node still has.
        let back = self.rng.index(states.len()).min(self.rng.index(states.len()));
        self.ask_for_restore(by, back);
    }

    /// Asks node `by` for the state that lies `back` transactions before the newest one.
    pub(super) fn ask_for_restore(&mut self, by: usize, back: usize) {
        let states = self.ledger.past_states();
        let (tx, seal) = states[states.len() - 1 - back];
        let Kind::Seal { generation, .. } = seal.kind else {
            unreachable!("a file begins with a seal")
        };
        self.restorer.has_asked_for_older_file |= seal.chain != states[states.len() - 1].1.chain;
        let (base_hash, chain) = (seal.chain.to_vec().into(), tx.chain.to_vec().into());
        let source =
            RestoreSource { generation, base_hash, seq: tx.seq, chain, ..Default::default() };
        self.ask(by, Verb::Restore(Restore { source: Some(source), ..Default::default() }));
    }

    /// Checks that nodes keep the generation from before each restore. They must keep it for a day, so that the restore
    /// can be undone, and no run lasts that long.
    fn check_ways_back(&mut self) {
        let states = self.ledger.past_states();
        let is_restore = |pair: &&[(&Tx, &Tx)]| {
            pair[0].1.chain != pair[1].1.chain && pair[1].1.restores().is_some()
        };
        let before = states.windows(2).filter(is_restore).map(|pair| (pair[0].1, pair[1].1));
        let generation = |seal: &Tx| match seal.kind {
            Kind::Seal { generation, .. } => generation,
            _ => unreachable!("a file begins with a seal"),
        };
        let wanted = before.filter(|(old, new)| generation(old) + 1 == generation(new));
        let wanted = Vec::from_iter(wanted.map(|(old, _)| (generation(old), old.chain)));
        for node in 0..self.hosts.len() {
            let was_short = self.hosts[node].medium.lock().was_short();
            let Some(seals) = self.ledger.seals_on(node).filter(|_| !was_short) else {
                self.restorer.seen.retain(|(of, _)| *of != node);
                continue;
            };
            // A node may drop a next file that it has never used, and build it again.
            let current = self.ledger.current(node).map(|(generation, _)| generation);
            let in_use = seals.iter().filter(|(_, generation)| Some(**generation) == current);
            self.restorer.seen.extend(in_use.map(|(seal, _)| (node, *seal)));
            let is_gone = |seal: &Hash| {
                self.restorer.seen.contains(&(node, *seal)) && !seals.contains_key(seal)
            };
            if let Some((generation, _)) = wanted.iter().find(|(_, seal)| is_gone(seal)) {
                panic!(
                    "violated WayBackKept: node {} has removed generation {generation}, from before a restore",
                    node + 1
                );
            }
        }
        if wanted.len() > 1 {
            self.count("several ways back");
        }
    }

    fn disturb_clock(&mut self) {
        let Some(time_us) = self.ledger.past_states().last().map(|(tx, _)| tx.time_us) else {
            return;
        };
        let true_us = Clocks { skew_us: 0, ..self.hosts[0].clocks }.wall_us(self.now);
        assert!(
            time_us <= true_us + AHEAD_US_MAX,
            "violated TimeIsAgreed: a commit is dated {} s in the future",
            (time_us - true_us) / 1_000_000
        );
        if self.rng.chance(100) {
            let hours: i64 = [0, 2, -2, 9000, -9000][self.rng.index(5)];
            self.hosts[0].clocks.skew_us = hours * 3_600_000_000;
            self.count("clock jumped far");
        }
    }

    fn archive_turn(&mut self, node: usize) {
        if self.hosts[node].process.is_none() {
            self.restorer.orders.remove(&node);
            return;
        }
        let was_short = self.hosts[node].medium.lock().was_short();
        let RestoreAndArchiveState {
            orders,
            archived,
            is_limited,
            is_stalled,
            needed,
            refused,
            written_at,
            ..
        } = &mut self.restorer;
        let orders = orders.get(&node).filter(|orders| !orders.url.is_empty());
        let current = self.ledger.current(node).map_or(0, |(generation, _)| generation);
        match self.ledger.seals_on(node) {
            Some(seals) => {
                let lost = needed.iter().find(|(of, generation, seal)| {
                    *of == node && generation >= archived && !seals.contains_key(seal)
                });
                assert!(
                    lost.is_none() || was_short || *is_limited,
                    "violated ArchiveHasNoGap: the archive ends in generation {archived}, and {lost:?} is removed"
                );
                let own = seals.iter().filter(|(_, generation)| {
                    **generation == current && current > 1 && orders.is_some()
                });
                // Of two files with this number, one is the leftover of a pack.
                if let [(seal, _)] = Vec::from_iter(own)[..] {
                    needed.insert((node, current, *seal));
                }
            }
            None => needed.retain(|(of, ..)| *of != node),
        }
        let tries = |orders: &&ArchiveOrders| orders.is_archiver || orders.is_standby;
        let report = orders.filter(tries).filter(|_| !*is_stalled).map(|orders| {
            let mut error = String::new();
            if refused.contains(&node) {
                error = "refused".into();
            } else {
                (*archived, *written_at) = (current.max(*archived), self.now);
            }
            let (url_changed, generation) = (orders.url_changed, *archived);
            ArchiveReport { url_changed, generation, error, ..Default::default() }
        });
        let verb = Some(Verb::ArchiveTurn(ArchiveTurn {
            report: report.map(Box::new),
            ..Default::default()
        }));
        self.put(
            node,
            Input::Admin {
                request: TURN,
                message: AdminRequest { id: TURN, verb, ..Default::default() },
            },
        );
    }

    pub(super) fn on_archive_orders(&mut self, node: usize, reply: &AdminReply) {
        self.restorer
            .orders
            .insert(node, ArchiveOrders::decode(&reply.data[..]).expect("parse the orders"));
    }

    /// None unless exactly one running node has been told that it is the archiver.
    pub(super) fn only_archiver(&self) -> Option<usize> {
        let archivers = self.restorer.orders.iter().filter(|(_, orders)| orders.is_archiver);
        match Vec::from_iter(archivers)[..] {
            [(node, _)] => Some(*node),
            _ => None,
        }
    }

    /// Checks that the healthy cluster has exactly one archiver, and that another node takes over when it dies.
    pub(super) fn last_archiver(&mut self) {
        if !self.options.restores
            || self.hosts.len() == 1
            || !(0..self.hosts.len()).all(|node| self.takes_part(node) && !self.hosts[node].damaged)
        {
            return;
        }
        let only = World::only_archiver;
        self.until(self.now + REPLACED_WITHIN_US, |world| only(world).is_some());
        let first =
            only(self).expect("violated ArchiverReplaced: not exactly one node is the archiver");
        self.dies(first, false, REPLACED_WITHIN_US);
        let is_replaced = self.until(self.now + REPLACED_WITHIN_US - 1, |world| {
            only(world).is_some_and(|node| node != first)
        });
        assert!(
            is_replaced,
            "violated ArchiverReplaced: no node takes over from node {}",
            first + 1
        );
        self.count("archiver replaced");
        self.start(first);
        self.rest_equal();
        self.last_outage();
    }

    /// The store refuses all nodes, and then works again for one that is not the archiver.
    fn last_outage(&mut self) {
        self.restorer.refused = (0..self.hosts.len()).collect();
        self.until(self.now + REPLACED_WITHIN_US, |_| false);
        let archiver = self.only_archiver();
        let has_data = |node: &usize| self.ledger.current(*node).is_some();
        let Some(node) = (0..self.hosts.len()).filter(has_data).find(|it| Some(*it) != archiver)
        else {
            return self.restorer.refused.clear();
        };
        self.restorer.refused.remove(&node);
        let since = self.now;
        assert!(
            self.until(since + RESUMED_WITHIN_US, |world| world.restorer.written_at > since),
            "violated ArchiveCatchesUp: the store works for n{}, and nothing is uploaded",
            node + 1
        );
        self.restorer.refused.clear();
    }
}
