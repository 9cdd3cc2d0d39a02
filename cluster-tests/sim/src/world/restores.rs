//! An administrator who restores earlier states at random while the faults go on, and the shells of the nodes, which take their turns
//! for an archive. The archive is only the number of its newest generation.

use std::collections::{BTreeMap, BTreeSet};

use packmaster_core::node::Input;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{
    AdminReply, AdminRequest, ArchiveOrders, ArchiveTurn, ConfigSet, Restore,
};
use packmaster_proto::control::{ArchiveReport, RestoreSource};
use prost::Message;

use super::{Event, World};
use crate::parse::{Hash, Kind};

/// The number of all requests of the shells, between those of administrators and of copiers.
pub(super) const TURN: u64 = 1 << 39;
const TURN_EVERY_US: u64 = 200_000;
const REPLACED_WITHIN_US: u64 = 10_000_000;

#[derive(Default)]
pub(super) struct Restorer {
    /// The last answer of each node.
    orders: BTreeMap<usize, ArchiveOrders>,
    /// The newest generation that the archive has.
    archived: u64,
    /// `keep.bytes` was asked for, to which the files for the archive yield.
    pub(super) is_limited: bool,
    /// The store does not answer.
    is_stalled: bool,
    /// Node, generation and base hash of the files that were current while their nodes knew of the archive.
    needed: BTreeSet<(usize, u64, Hash)>,
}

impl World {
    pub(super) fn restorer_turn(&mut self) {
        self.at(TURN_EVERY_US, Event::Restorer);
        self.restorer.is_stalled ^= self.rng.chance(100);
        (0..self.hosts.len()).for_each(|node| self.archive_turn(node));
        let by = self.rng.index(self.hosts.len());
        if self.restorer.orders.values().all(|orders| orders.url.is_empty()) {
            self.ask(
                by,
                Verb::ConfigSet(ConfigSet { name: "archive.url".into(), value: "/archive".into() }),
            );
        }
        let states = self.ledger.past_states();
        if self.mending || states.is_empty() || !self.rng.chance(250) {
            return;
        }
        // Mostly a state that some node still has.
        let back = self.rng.index(states.len()).min(self.rng.index(states.len()));
        let (tx, seal) = states[states.len() - 1 - back];
        let Kind::Seal { generation, .. } = seal.kind else {
            unreachable!("a file begins with a seal")
        };
        let (base_hash, chain) = (seal.chain.to_vec().into(), tx.chain.to_vec().into());
        let source =
            RestoreSource { generation, base_hash, seq: tx.seq, chain, ..Default::default() };
        self.ask(by, Verb::Restore(Restore { source: Some(source), dry_run: false }));
    }

    fn archive_turn(&mut self, node: usize) {
        if self.hosts[node].process.is_none() {
            self.restorer.orders.remove(&node);
            return;
        }
        let was_short = self.hosts[node].medium.lock().was_short();
        let Restorer { orders, archived, is_limited, is_stalled, needed } = &mut self.restorer;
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
        let report = orders.filter(|orders| orders.is_archiver && !*is_stalled).map(|orders| {
            *archived = current.max(*archived);
            ArchiveReport {
                url_changed: orders.url_changed,
                generation: *archived,
                ..Default::default()
            }
        });
        let verb = Some(Verb::ArchiveTurn(ArchiveTurn { report, backup_wall_us: 0 }));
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

    /// In the healthy cluster, one node is the archiver, and another one takes over when it dies.
    pub(super) fn last_archiver(&mut self) {
        if !self.options.restores
            || self.hosts.len() == 1
            || !(0..self.hosts.len()).all(|node| self.takes_part(node) && !self.hosts[node].damaged)
        {
            return;
        }
        let only = |world: &World| match Vec::from_iter(
            world.restorer.orders.iter().filter(|(_, orders)| orders.is_archiver),
        )[..]
        {
            [(node, _)] => Some(*node),
            _ => None,
        };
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
    }
}
