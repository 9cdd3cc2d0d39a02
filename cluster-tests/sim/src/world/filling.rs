//! The end of a run without faults: all disks become small, and clients write several times their size while nodes
//! restart. Nobody asks for a pack. The cluster must make room by itself, and must not pack when that frees little.

use packmaster_core::disk_space::FREE_BYTES_MIN;

use super::World;

/// A pack must free this many bytes, in proportion to the small files of a simulation.
pub(super) const GAIN_BYTES_MIN: u64 = 8 << 10;
/// The space that is left on each disk for more data, in bytes.
const ROOM_BYTES: u64 = 256 << 10;
/// The clients write until the nodes have packed this often.
const PACKS: u64 = 3;
/// The clients wait while they are faster than this. Jobs are slow in a simulation, and a pack takes several seconds.
const COMMITS_PER_S: u64 = 40;
const PACKS_WITHIN_US: u64 = 300_000_000;
const CHECK_EVERY_US: u64 = 50_000;
/// Time in which a pack that was due when the last client left has ended.
const REST_US: u64 = 5_000_000;

impl World {
    pub(super) fn last_filling(&mut self) {
        if !self.options.fills_disks {
            return;
        }
        for host in &self.hosts {
            let mut disk = host.medium.lock();
            let stored_bytes = disk.stored_bytes();
            disk.set_capacity(Some(stored_bytes + FREE_BYTES_MIN + ROOM_BYTES));
        }
        self.clients.iter_mut().for_each(|client| client.packs = false);
        for _ in 0..PACKS {
            self.write_until_packed();
            let node = self.rng.index(self.hosts.len());
            if self.rng.chance(500) && self.hosts[node].process.is_some() {
                let down_us = self.rng.between(10_000, 1_000_000);
                self.dies(node, false, down_us);
                self.count("restart while the disks fill");
            }
        }
        self.rest_equal();
        self.stay_low_without_garbage();
        self.give_up_older_files();
        self.hosts.iter().for_each(|host| host.medium.lock().set_capacity(None));
        self.rest_equal();
    }

    pub(super) fn newest_generation(&self) -> u64 {
        let files = (0..self.hosts.len()).filter_map(|node| self.ledger.current(node));
        files.map(|(generation, _)| generation).max().unwrap_or(0)
    }

    pub(super) fn let_clients_write(&mut self, may_write: bool) {
        for client in 0..self.clients.len() {
            let was_quiet = std::mem::replace(&mut self.clients[client].quiet, !may_write);
            if was_quiet && may_write {
                self.turn(client, 1000);
            }
        }
    }

    fn write_until_packed(&mut self) {
        let before = self.newest_generation();
        let deadline = self.now + PACKS_WITHIN_US;
        let began_us = self.now;
        let acked_before = self.book.acked;
        while self.newest_generation() == before {
            let allowed = (self.now - began_us) * COMMITS_PER_S / 1_000_000;
            self.let_clients_write(self.book.acked - acked_before <= allowed);
            assert!(self.now < deadline, "violated PackSucceeds: the disks do not fill");
            self.until(self.now + CHECK_EVERY_US, |_| false);
            // A node may use its last bytes until it has released a file, but never a majority of them.
            let left = self.hosts.iter().filter_map(|host| host.medium.lock().capacity_left());
            let full = left.filter(|bytes| *bytes < FREE_BYTES_MIN).count();
            assert!(
                2 * full < self.options.data_nodes(),
                "violated GarbageNeverFillsDisks: {full} disks are full in generation {before}"
            );
        }
        self.count("pack for low space");
    }

    /// Another program takes all the room. A node must then not keep the file of an older generation.
    fn give_up_older_files(&mut self) {
        self.hosts.iter().for_each(|host| host.medium.lock().fill(FREE_BYTES_MIN));
        self.until(self.now + REST_US, |_| false);
        for host in &self.hosts {
            let disk = host.medium.lock();
            let names = disk.durable_names().keys();
            let files = Vec::from_iter(
                names.filter(|name| name.starts_with('g') && name.ends_with(".durus")),
            );
            assert!(
                files.len() <= 1,
                "violated GarbageNeverFillsDisks: a disk without room has {files:?}"
            );
        }
    }

    /// Another program takes most of the room. One more pack may help, but no second one can.
    fn stay_low_without_garbage(&mut self) {
        self.until(self.now + REST_US, |_| false);
        for host in &self.hosts {
            host.medium.lock().fill(FREE_BYTES_MIN + GAIN_BYTES_MIN);
        }
        let before = self.newest_generation();
        self.until(self.now + REST_US, |_| false);
        let node = self.rng.index(self.hosts.len());
        self.dies(node, false, 1_000_000);
        self.until(self.now + REST_US, |_| false);
        let packs = self.newest_generation() - before;
        assert!(packs <= 1, "violated NoUselessPack: {packs} packs, although nobody has committed");
    }
}
