//! Flips the same bit in the files of all running nodes, so that no node can repair it from another.
//!
//! If the bit is in a replaced version of an object, the cluster must recover by itself (GarbagePassed), even across an
//! election or with a sole voter. A node that was down catches up afterwards. If it is in the newest version of an
//! object that the root reaches, no pack may complete, and the status must suggest `ctl salvage` (LiveNotGarbage).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{Pack, PackVerb, Status, Verify};
use serde_json::Value;

use super::World;
use crate::faults::Fault;
use crate::parse;
use crate::parse::be64;

/// Size of the blocks that nodes check, in bytes.
const BLOCK: usize = 4096;
/// Time for each step, in microseconds. A pack may wait 10 s for a slow node.
const WITHIN_US: u64 = 60_000_000;
/// Bytes that clients commit before the damage.
const GROWTH: usize = 4 * BLOCK;

/// A version of an object in a file.
struct Version {
    oid: u64,
    bytes: Range<usize>,
    refs: Vec<u64>,
    /// Offset of the version's transaction. The base counts as one transaction.
    transaction: usize,
}

/// All versions in the order of the file.
fn versions(file: &[u8]) -> Vec<Version> {
    let number = |at: usize| be64(file, at).expect("a whole file");
    let after = |at: usize| at + 8 + number(at) as usize;
    let (mut found, mut transaction) = (Vec::new(), 8);
    while transaction < file.len() {
        let (mut at, end) = (transaction + 8, after(transaction));
        while at < end && number(at + 8) != u64::MAX {
            let data = parse::be32(file, at + 24).expect("a whole record") as usize;
            let refs = (at + 28 + data..after(at)).step_by(8).map(number).collect();
            found.push(Version { oid: number(at + 8), bytes: at..after(at), refs, transaction });
            at = after(at);
        }
        // The offset map follows the base.
        transaction = if transaction == 8 { after(end) } else { end };
    }
    found
}

fn newest(versions: &[Version]) -> BTreeMap<u64, &Version> {
    versions.iter().map(|version| (version.oid, version)).collect()
}

fn middle(version: &Version) -> usize {
    version.bytes.start.midpoint(version.bytes.end)
}

/// Offsets inside replaced versions, in complete blocks. A version is skipped if its transaction has a newest version
/// in the same block, which could then not be verified. Newest versions of other transactions may share the block.
fn garbage(file: &[u8]) -> Vec<usize> {
    let all = versions(file);
    let blocks = |version: &Version| version.bytes.start / BLOCK..=(version.bytes.end - 1) / BLOCK;
    let needed: BTreeSet<(usize, usize)> = newest(&all)
        .into_values()
        .flat_map(|version| blocks(version).map(|block| (version.transaction, block)))
        .collect();
    let is_free = |version: &&Version| {
        let block = middle(version) / BLOCK;
        block < file.len() / BLOCK && !needed.contains(&(version.transaction, block))
    };
    all.iter().filter(is_free).map(middle).collect()
}

/// Offsets in the newest versions of objects that the root reaches, and that have an older version.
fn live(file: &[u8]) -> Vec<usize> {
    let all = versions(file);
    let newest = newest(&all);
    let (mut reached, mut waiting) = (BTreeSet::new(), vec![0]);
    while let Some(oid) = waiting.pop() {
        if let Some(version) = newest.get(&oid).filter(|_| reached.insert(oid)) {
            waiting.extend(&version.refs);
        }
    }
    let is_replaced = |version: &&Version| version.bytes != newest[&version.oid].bytes;
    let replaced: BTreeSet<u64> = all.iter().filter(is_replaced).map(|older| older.oid).collect();
    reached.intersection(&replaced).map(|oid| middle(newest[oid])).collect()
}

impl World {
    pub(super) fn rot_everywhere(&mut self) {
        let mut hosts = self.hosts.iter().take(self.options.data_nodes());
        let is_well = hosts.all(|host| !host.damaged && host.out.is_none());
        if !self.options.common_rot || !is_well {
            return;
        }
        self.poll_or_fail("Liveness: the cluster is not healthy", World::master_says_healthy);
        self.rot_in_live_data();
        self.rot_in_garbage();
    }

    fn rot_in_live_data(&mut self) {
        self.commit_blocks();
        self.rest_equal();
        self.poll_or_fail("Liveness: a pack does not end", |world| !world.ledger.is_packing());
        let master = self.awaited_master();
        let places = live(&self.current_bytes(master));
        let Some(at) = places.get(self.rng.index(places.len().max(1))).copied() else { return };
        let generation = self.current_generation(master);
        self.flip_everywhere(at);
        self.verify_everywhere();
        let is_packed = |world: &World| world.current_generation(master) != generation;
        self.poll_or_fail("LiveNotGarbage: the status names no way out", |world| {
            is_packed(world) || world.status_suggests(master, "packmaster ctl salvage")
        });
        self.ask(master, Verb::Pack(Pack { verb: PackVerb::Start.into() }));
        self.until(self.now + 3_000_000, |_| false);
        assert!(!is_packed(self), "violated LiveNotGarbage: a pack got past a damaged live object");
        self.count("common rot in live data");
        // The disks return the right bytes again. A failed pack delays automatic packs, so request the next pack.
        self.flip_everywhere(at);
        self.poll_or_fail(
            "Liveness: the damage is gone, but still reported",
            World::master_says_healthy,
        );
        self.poll_or_fail("PackSucceeds: no pack after the damage is gone", |world| {
            if !is_packed(world) && !world.ledger.is_packing() {
                world.ask(master, Verb::Pack(Pack { verb: PackVerb::Start.into() }));
            }
            is_packed(world) && world.master_says_healthy()
        });
        self.rest_equal();
    }

    fn rot_in_garbage(&mut self) {
        let nodes = self.options.data_nodes();
        let master = self.awaited_master();
        let has_absentee = nodes > 1 && self.rng.chance(600);
        let away = has_absentee.then(|| (master + 1) % nodes);
        let kept = away.map_or(0, |node| self.current_bytes(node).len());
        if let Some(node) = away {
            self.hosts[node].refused = true;
            self.dies(node, true, 1000);
        }
        self.commit_blocks();
        self.poll_or_fail("Liveness: the running nodes differ, or a pack does not end", |world| {
            let files: BTreeSet<_> = world
                .running_data_nodes()
                .into_iter()
                .map(|node| world.ledger.current(node))
                .collect();
            let are_gone = world.clients.iter().all(|client| client.connection.is_none());
            are_gone && files.len() == 1 && !world.ledger.is_packing()
        });
        let master = self.awaited_master();
        let mut places = garbage(&self.current_bytes(master));
        if places.iter().any(|at| *at >= kept) {
            places.retain(|at| *at >= kept);
        }
        let chosen = places.get(self.rng.index(places.len().max(1))).copied();
        let generation = self.current_generation(master);
        let is_early =
            away.is_some() && chosen.is_some_and(|at| at >= kept) && self.rng.chance(500);
        if let Some(at) = chosen {
            self.flip_everywhere(at);
            if self.rng.chance(500) {
                self.wake_clients();
            }
            // A node that returns finds the damage, because it needs these bytes.
            match away.filter(|_| is_early) {
                Some(node) => self.let_return(node),
                None => self.verify_everywhere(),
            }
            if away.is_none() && nodes > 1 && self.rng.chance(600) {
                self.cut_off_master(master);
            }
            self.poll_or_fail("GarbagePassed: no pack has removed the damage", |world| {
                world.current_generation(master) > generation
            });
            let is_sole = nodes == 1 || (nodes == 2 && away.is_some());
            self.count(if is_sole {
                "rot in a sole voter's garbage"
            } else {
                "common rot in garbage"
            });
        }
        if let Some(node) = away.filter(|_| !is_early) {
            self.let_return(node);
        }
        self.rest_equal();
        self.poll_or_fail(
            "GarbagePassed: the cluster does not become healthy",
            World::master_says_healthy,
        );
        if is_early {
            self.count("a node catches up past common rot");
        }
    }

    /// Forces an election among damaged nodes, before their pack or during it.
    fn cut_off_master(&mut self, master: usize) {
        let after_us = self.rng.below(1_300_000);
        self.until(self.now + after_us, |_| false);
        let others = (0..self.hosts.len()).filter(|node| *node != master);
        let ways = others.flat_map(|node| [(node, master), (master, node)]).collect();
        self.inject(&Fault::Cut { ways, us: 4_000_000 });
        self.count("master cut off beside common rot");
    }

    fn let_return(&mut self, node: usize) {
        self.hosts[node].refused = false;
        self.start(node);
    }

    fn wake_clients(&mut self) {
        for client in 0..self.options.clients {
            self.clients[client].quiet = false;
            self.turn(client, 1000 + 100 * client as u64);
        }
    }

    /// Lets clients commit until the master's file has grown by `GROWTH` bytes.
    fn commit_blocks(&mut self) {
        let (master, mut grown) = (self.awaited_master(), 0);
        let mut len = self.current_bytes(master).len();
        self.wake_clients();
        self.poll_or_fail("Liveness: clients do not commit", |world| {
            let before = std::mem::replace(&mut len, world.current_bytes(master).len());
            grown += len.saturating_sub(before);
            grown >= GROWTH
        });
        self.clients.iter_mut().for_each(|client| client.quiet = true);
    }

    fn running_data_nodes(&self) -> Vec<usize> {
        (0..self.options.data_nodes()).filter(|node| self.hosts[*node].process.is_some()).collect()
    }

    fn flip_everywhere(&mut self, at: usize) {
        self.trace.line(format_args!("FAULT a bit at byte {at} flips on all running nodes"));
        for node in self.running_data_nodes() {
            self.hosts[node].medium.lock().flip_alive(at);
        }
    }

    fn verify_everywhere(&mut self) {
        for node in self.running_data_nodes() {
            self.ask(node, Verb::Verify(Verify {}));
        }
    }

    fn current_bytes(&self, node: usize) -> Vec<u8> {
        let disk_state = self.hosts[node].medium.lock();
        disk_state.durable_file("current.durus").expect("a data node has a file").durable().to_vec()
    }

    fn current_generation(&self, node: usize) -> u64 {
        self.ledger.current(node).map_or(0, |(generation, _)| generation)
    }

    /// The master, or the only node: the ledger recognizes masters by their messages, and a single node sends none.
    fn master_or_only(&self) -> Option<usize> {
        if self.hosts.len() == 1 { Some(0) } else { self.ledger.master() }
    }

    fn awaited_master(&mut self) -> usize {
        self.poll_or_fail("Liveness: there is no master", |world| world.master_or_only().is_some());
        self.master_or_only().expect("just seen")
    }

    /// Requests the node's status. Returns JSON null if the node does not answer.
    pub(super) fn asked_status(&mut self, node: usize) -> Value {
        let request = self.ask(node, Verb::Status(Status::default()));
        let reply = |world: &World| world.last_reply.clone().filter(|reply| reply.id == request);
        self.until(self.now + 1_000_000, |world| reply(world).is_some());
        reply(self).and_then(|reply| serde_json::from_slice(&reply.json).ok()).unwrap_or_default()
    }

    fn master_says_healthy(&mut self) -> bool {
        self.master_or_only()
            .is_some_and(|master| self.asked_status(master)["verdict"] == "healthy")
    }

    fn status_suggests(&mut self, node: usize, command: &str) -> bool {
        let status = self.asked_status(node);
        let mut next = status["next"].as_array().into_iter().flatten().filter_map(Value::as_str);
        next.any(|line| line.starts_with(command))
    }

    /// Runs until `is_done`, which is polled ten times a second. Panics with the node's status on a timeout.
    pub(super) fn poll_or_fail(
        &mut self,
        violated: &str,
        mut is_done: impl FnMut(&mut World) -> bool,
    ) {
        let end = self.now + WITHIN_US + self.backlog_us();
        while !is_done(self) {
            if self.now >= end {
                let status = self
                    .running_data_nodes()
                    .first()
                    .map_or_default(|node| self.asked_status(*node));
                panic!(
                    "violated {violated}; {} {};{}",
                    status["summary"],
                    status["next"],
                    self.ledger.describe()
                );
            }
            self.until(self.now + 100_000, |_| false);
        }
    }
}
