//! The end of a run on crowded disks. Clients write large objects as fast as they can, the disks differ, another
//! program takes and frees space, and jobs of low priority starve. Nobody asks for a pack.
//!
//! A majority of the disks has the size that the guide asks for. On these, commits must always leave the room for a
//! pack. Each [`Crowding`] adds one hardship.

use std::collections::{BTreeMap, BTreeSet};

use packmaster_core::storage::reserve::RESERVE_BYTES;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AddMember, ConfigSet, Pack, PackVerb, SetPause};

use super::World;
use crate::Crowding;

const MIB: u64 = 1 << 20;
/// The length of each object that the clients store.
const OBJECT_BYTES: usize = 96 << 10;
/// More than the clients' graph can have of such objects.
const LIVE_BYTES_MAX: u64 = 3 * MIB;
/// The guide's rule for the size of a disk.
const GUIDE_BYTES: u64 = 4 * LIVE_BYTES_MAX + 32 * MIB;
/// A disk that holds the packed file, but far less garbage than the others.
const SMALL_BYTES: u64 = RESERVE_BYTES + LIVE_BYTES_MAX + 9 * MIB;
/// No pack is possible with less than this beside its new file.
const PACK_MARGIN_BYTES: u64 = 4 * MIB;
/// The time between two steps of a job that starves.
pub(super) const STARVED_STEP_US: u64 = 2_000_000;
/// What the master logs when commits have waited for a pack in vain.
const REFUSED_FOR_SPACE: &str = "commits are refused until a pack has freed disk space";
const CHECK_EVERY_US: u64 = 10_000;
/// Time within which the cluster must do what a step of the scenario waits for.
const WITHIN_US: u64 = 120_000_000;
/// Time within which the nodes have noticed a change of their disks.
const NOTICED_US: u64 = 3_000_000;

/// The disks of this scenario.
#[derive(Default)]
pub(super) struct CrowdedDisks {
    /// By node: the size of its disk, less what the other program has.
    usable_bytes: Vec<u64>,
    /// The nodes on whose disks the other program takes and frees whatever exceeds the guide's size.
    shared: BTreeSet<usize>,
    pub(super) do_jobs_starve: bool,
    /// One of the exceptions applies under which commits may take the room for a pack.
    may_lose_room: bool,
}

impl World {
    pub(super) fn last_crowding(&mut self) {
        let Some(crowding) = self.options.crowding else { return };
        self.clients.iter_mut().for_each(|client| client.packs = false);
        // The requests that heal the faults also reset settings and pauses.
        self.let_clients_write(false);
        self.until(self.now + 3 * NOTICED_US, |_| false);
        self.crowded.usable_bytes = vec![0; self.hosts.len()];
        self.crowded.do_jobs_starve = crowding == Crowding::Bursts;
        for node in 0..self.hosts.len() {
            self.resize(node, GUIDE_BYTES);
            self.crowded.shared.insert(node);
        }
        let master = self.ledger.master().unwrap_or(0);
        let slave = (master + 1) % self.options.nodes;
        match crowding {
            Crowding::Bursts => self.write_through_packs(2),
            Crowding::SmallSlave => self.outgrow_small_disk(slave),
            Crowding::SmallMaster => self.take_room_of_master(master),
            Crowding::Return => self.return_to_much_garbage(slave),
            Crowding::Join => self.join_beside_much_garbage(),
            Crowding::Orphans => self.return_with_orphans(master),
            Crowding::LostVoter => self.find_room_beside_lost_voter(slave),
            Crowding::Enlargement => self.enlarge_during_pack(),
            Crowding::History => self.keep_history_while_it_fits(),
            Crowding::Pause => self.cross_the_line_while_paused(),
            Crowding::NoGarbage => self.cross_the_line_without_garbage(),
        }
        self.crowded.do_jobs_starve = false;
        self.hosts.iter().for_each(|host| host.medium.lock().set_capacity(None));
        self.rest_equal();
    }

    // ---- the hardships ----

    /// A slave's disk fills long before the others are low, so its own file is in the way of the packed one.
    fn outgrow_small_disk(&mut self, small: usize) {
        self.resize(small, SMALL_BYTES);
        // The third node is late with the epoch start after the switch.
        let third = (small + 1) % self.options.nodes;
        self.hosts[third].sync_us = 50_000;
        self.write_through_packs(1);
        self.hosts[third].sync_us = 0;
        self.hosts[third].stalled = true;
        self.until(self.now + NOTICED_US, |_| false);
        self.resume(third);
        self.await_equal_files("the node with the small disk");
    }

    /// The other program leaves the master too little for a pack, but enough for commits until the others are low.
    fn take_room_of_master(&mut self, master: usize) {
        self.set_paused(true);
        self.write_until_file_has(12 * MIB);
        let file_bytes = self.file_bytes();
        (0..self.hosts.len()).for_each(|node| self.resize(node, file_bytes + 22 * MIB));
        self.resize(master, file_bytes + RESERVE_BYTES + PACK_MARGIN_BYTES);
        self.set_paused(false);
        self.write_through_packs(1);
        self.await_equal_files("the former master");
    }

    fn return_to_much_garbage(&mut self, small: usize) {
        self.dies(small, false, u64::MAX / 2);
        self.resize(small, SMALL_BYTES);
        self.write_garbage_on_large_disks(small);
        self.start(small);
        self.await_sync_without_filling(small);
    }

    fn join_beside_much_garbage(&mut self) {
        let small = self.options.nodes;
        self.resize(small, SMALL_BYTES);
        self.write_garbage_on_large_disks(small);
        let node = format!("n{}", small + 1);
        self.ask(0, Verb::AddMember(AddMember { node, ..AddMember::default() }));
        self.hosts[small].out = None;
        self.await_sync_without_filling(small);
    }

    /// The master dies with transactions that no other node has. It returns after a pack, to a nearly full disk.
    fn return_with_orphans(&mut self, master: usize) {
        self.set_paused(true);
        self.write_until_file_has(8 * MIB);
        self.set_paused(false);
        self.await_equal_files("the master");
        let writer = self.add_probe(master);
        self.until(self.now + WITHIN_US, |world| world.clients[writer].awaits_outcome());
        for other in (0..self.hosts.len()).filter(|other| *other != master) {
            self.cut((master, other), NOTICED_US);
        }
        self.until(self.now + 200_000, |_| false);
        self.clients[writer].quiet = true;
        self.dies(master, false, u64::MAX / 2);
        let stored_bytes = self.hosts[master].medium.lock().stored_bytes();
        self.resize(master, stored_bytes + 3 * MIB);
        // The others may lack the old file by the time that the node returns.
        if self.rng.chance(500) {
            self.set((master + 1) % self.options.nodes, "keep.bytes", "1B");
        }
        self.write_through_packs(1);
        self.start(master);
        self.await_equal_files("the node with orphans");
    }

    /// A node waits, because the current file is too long for it. It gets more space when the third node is gone.
    fn find_room_beside_lost_voter(&mut self, small: usize) {
        let third = (small + 1) % self.options.nodes;
        self.set(0, "pack.on_low_space", "off");
        self.write_until_file_has(10 * MIB);
        self.await_equal_files("every node");
        self.dies(small, false, u64::MAX / 2);
        self.until(self.now + NOTICED_US, |_| false);
        self.ask(third, Verb::Pack(Pack { verb: PackVerb::Start.into() }));
        self.until(self.now + 5 * NOTICED_US, |_| false);
        self.write_until_file_has(8 * MIB);
        let stored_bytes = self.hosts[small].medium.lock().stored_bytes();
        self.resize(small, stored_bytes + MIB / 2);
        self.start(small);
        self.until(self.now + NOTICED_US, |_| false);
        self.dies(third, false, u64::MAX / 2);
        self.until(self.now + NOTICED_US, |_| false);
        self.resize(small, stored_bytes + PACK_MARGIN_BYTES);
        self.until(self.now + 2 * NOTICED_US, |_| false);
        assert!(
            self.hosts[small].medium.lock().stored_bytes() >= stored_bytes,
            "violated OthersHoldAll: n{} has given up its file beside a single copy",
            small + 1
        );
        self.start(third);
        self.await_equal_files("the node with the small disk");
    }

    /// Only a pack that an administrator has asked for keeps to its rate while commits wait.
    fn enlarge_during_pack(&mut self) {
        self.set(0, "pack.on_low_space", "off");
        self.write_until_file_has(8 * MIB);
        self.set(0, "pack.rate", "1KiB");
        self.ask(0, Verb::Pack(Pack { verb: PackVerb::Start.into() }));
        let refused = self.trace.said(REFUSED_FOR_SPACE);
        self.write_large_until("GarbageNeverFillsDisks: commits wait for a slow pack", |world| {
            world.trace.said(REFUSED_FOR_SPACE) > refused
        });
        (0..self.hosts.len()).for_each(|node| self.resize(node, 4 * GUIDE_BYTES));
        self.write_until_file_has(self.file_bytes() + MIB);
        self.set(0, "pack.rate", "default");
    }

    /// The free space is too little for a copy of the whole file, but nothing needs more at present.
    fn keep_history_while_it_fits(&mut self) {
        self.set(0, "keep.generations", "1");
        self.set(0, "pack.on_low_space", "off");
        (0..self.hosts.len()).for_each(|node| self.resize(node, 4 * GUIDE_BYTES));
        self.write_until_file_has(12 * MIB);
        self.await_equal_files("every node");
        self.ask(0, Verb::Pack(Pack { verb: PackVerb::Start.into() }));
        self.until(self.now + 5 * NOTICED_US, |_| false);
        self.write_until_file_has(8 * MIB);
        self.await_equal_files("every node");
        self.hosts.iter().for_each(|host| host.medium.lock().fill(23 * MIB));
        self.until(self.now + 5 * NOTICED_US, |_| false);
        for node in 0..self.hosts.len() {
            let stored_bytes = self.hosts[node].medium.lock().stored_bytes();
            let is_kept = stored_bytes > RESERVE_BYTES + self.file_bytes() + 12 * MIB;
            assert!(is_kept, "violated HistoryKept: n{} keeps no older file", node + 1);
        }
    }

    fn cross_the_line_while_paused(&mut self) {
        self.set_paused(true);
        self.crowded.may_lose_room = true;
        self.write_until_file_has(GUIDE_BYTES - 12 * MIB);
        self.set_paused(false);
    }

    /// The other program takes the room for a pack, except what the last one can do with. Small commits go on.
    fn cross_the_line_without_garbage(&mut self) {
        self.crowded.may_lose_room = true;
        self.crowded.shared.clear();
        self.hosts.iter().for_each(|host| host.medium.lock().fill(12 * MIB));
        self.until(self.now + NOTICED_US, |_| false);
        let acked = self.book.acked;
        self.let_clients_write(true);
        let has_committed = self.until(self.now + WITHIN_US, |world| world.book.acked > acked + 50);
        assert!(has_committed, "violated CommitsResume: they wait for a pack that cannot help");
    }

    // ---- steps ----

    fn resize(&mut self, node: usize, bytes: u64) {
        self.trace.line(format_args!("FAULT n{} can use {} KiB", node + 1, bytes >> 10));
        self.crowded.shared.remove(&node);
        self.set_usable_bytes(node, bytes);
    }

    fn set_usable_bytes(&mut self, node: usize, bytes: u64) {
        self.crowded.usable_bytes[node] = bytes;
        self.hosts[node].medium.lock().set_capacity(Some(bytes));
    }

    fn set(&mut self, by: usize, name: &str, value: &str) {
        self.until(self.now + NOTICED_US, |_| false);
        self.ask(by, Verb::ConfigSet(ConfigSet { name: name.into(), value: value.into() }));
        self.until(self.now + NOTICED_US, |_| false);
    }

    fn set_paused(&mut self, paused: bool) {
        self.ask(0, Verb::SetPause(SetPause { paused, ..SetPause::default() }));
        self.until(self.now + NOTICED_US / 10, |_| false);
    }

    /// Writes more than fits on the small disk, and far too little for the others to be low on space.
    fn write_garbage_on_large_disks(&mut self, small: usize) {
        for node in (0..self.hosts.len()).filter(|node| *node != small) {
            self.resize(node, 20 * GUIDE_BYTES);
        }
        self.write_until_file_has(SMALL_BYTES + 2 * MIB);
    }

    fn write_through_packs(&mut self, packs: u64) {
        let generation = self.newest_generation() + packs;
        self.write_large_until("GarbageNeverFillsDisks: a pack", |world| {
            world.newest_generation() >= generation
        });
        self.count("pack on crowded disks");
    }

    fn write_until_file_has(&mut self, bytes: u64) {
        self.write_large_until("CommitsResume: commits", |world| world.file_bytes() >= bytes);
    }

    /// Lets the clients write until `is_done`. `awaited` names the property, and what it promises.
    fn write_large_until(&mut self, awaited: &str, mut is_done: impl FnMut(&mut World) -> bool) {
        let deadline = self.now + WITHIN_US;
        self.let_clients_write(true);
        while !is_done(self) {
            assert!(
                self.now < deadline,
                "violated {awaited}: not in time;{}",
                self.ledger.describe()
            );
            for client in 0..self.clients.len() {
                self.clients[client].large = OBJECT_BYTES;
                if self.clients[client].connection.is_some() && self.clients[client].is_idle() {
                    self.turn(client, 0);
                }
            }
            self.let_other_program_work();
            self.until(self.now + CHECK_EVERY_US, |_| false);
            self.check_room_for_pack();
        }
        self.let_clients_write(false);
        self.clients.iter_mut().for_each(|client| client.large = 0);
    }

    fn let_other_program_work(&mut self) {
        let node = self.rng.index(self.hosts.len());
        if self.crowded.shared.contains(&node) && self.rng.chance(50) {
            // It cannot take what the node has, and leaves enough for the commits that are on their way.
            let stored_bytes = self.hosts[node].medium.lock().stored_bytes();
            let least = GUIDE_BYTES.max(stored_bytes + LIVE_BYTES_MAX + 2 * PACK_MARGIN_BYTES);
            let wanted = GUIDE_BYTES + self.rng.below(8 * MIB);
            self.set_usable_bytes(node, wanted.max(least.min(self.crowded.usable_bytes[node])));
        }
    }

    fn await_equal_files(&mut self, who: &str) {
        self.await_sync(who, |_| {});
    }

    /// The node must not fetch garbage until its disk is full.
    fn await_sync_without_filling(&mut self, node: usize) {
        self.await_sync("the node with the small disk", |world| {
            let left = world.hosts[node].medium.lock().capacity_left().unwrap_or(0);
            assert!(left > MIB, "violated BackInSync: n{} has filled its disk", node + 1);
        });
    }

    fn await_sync(&mut self, who: &str, check: impl Fn(&World)) {
        let deadline = self.now + WITHIN_US;
        loop {
            self.until(self.now + 10 * CHECK_EVERY_US, |_| false);
            check(self);
            if self.clients.iter().all(|client| client.connection.is_none()) && self.is_equal() {
                return;
            }
            assert!(self.now < deadline, "violated BackInSync: {who};{}", self.ledger.describe());
        }
    }

    // ---- the checker ----

    fn newest_holder(&self) -> usize {
        let position = |node: &usize| {
            self.ledger
                .current(*node)
                .map(|(generation, tip)| (generation, self.ledger.txs[&tip].seq))
        };
        (0..self.hosts.len()).max_by_key(position).unwrap_or(0)
    }

    fn file_bytes(&self) -> u64 {
        let disk = self.hosts[self.newest_holder()].medium.lock();
        disk.durable_file("current.durus").map_or(0, |file| file.durable().len() as u64)
    }

    /// The length of the objects that the root reaches.
    fn live_bytes(&self) -> u64 {
        let Some((_, tip)) = self.ledger.current(self.newest_holder()) else { return 0 };
        let stored = self.ledger.history(tip).0.into_iter().flat_map(|tx| &tx.objects);
        let mut unvisited: BTreeMap<_, _> = stored.map(|(oid, object)| (*oid, object)).collect();
        let mut waiting = vec![0];
        let mut bytes = 0;
        while let Some(oid) = waiting.pop() {
            if let Some(object) = unvisited.remove(&oid) {
                bytes += object.data.len() as u64;
                waiting.extend(&object.refs);
            }
        }
        bytes
    }

    /// Older files count as room, and so does the file that a pack is writing.
    fn check_room_for_pack(&mut self) {
        let used_bytes = RESERVE_BYTES + self.file_bytes() + PACK_MARGIN_BYTES;
        let voters = &self.crowded.usable_bytes[..self.options.nodes];
        let has_majority_room = |live_bytes: u64| {
            2 * voters.iter().filter(|usable| **usable >= used_bytes + live_bytes).count()
                > voters.len()
        };
        assert!(
            self.crowded.may_lose_room
                || has_majority_room(LIVE_BYTES_MAX)
                || has_majority_room(self.live_bytes()),
            "violated GarbageNeverFillsDisks: no pack fits beside a file of {} KiB;{}",
            self.file_bytes() >> 10,
            self.ledger.describe()
        );
    }
}
