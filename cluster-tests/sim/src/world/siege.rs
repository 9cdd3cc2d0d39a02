//! A long period of throttled network links, after all other faults are healed.
//!
//! A client stores a transaction that takes longer to send than several elections last. When the master has it on its
//! disk, the master's process is killed and restarted at once, and only a majority of the nodes is running. So no other
//! node can be elected, and the master cannot open before a slave has the whole transaction. It must open in about the
//! time that the bytes take, however often it is restarted. Waiting alone must not cause an election.

use super::World;
use crate::client::Client;

/// Rate of each lane, in bytes per second.
const BYTES_PER_S: u64 = 12_000;
/// Time that the large commit takes on such a lane, in microseconds.
const TAKES_US: u64 = 9_000_000;
/// Additional time for failure detection, elections, probes, and other messages on the link.
const BESIDES_US: u64 = 6_000_000;
/// Time between two restarts of the master: longer than an election, and shorter than the commit.
const RESTART_US: u64 = 2_500_000;
/// Additional time that each restart may cost.
const RESTART_COSTS_US: u64 = 1_500_000;
const RESTARTS_MAX: u64 = 16;
/// Number of elections that are allowed for each restart: the master's own, and others that its restart can cause.
const ELECTIONS_MAX: usize = 3;
/// Time until there must be an open master, and until it must have the commit on its disk.
const BEGINS_WITHIN_US: u64 = 20_000_000;

impl World {
    pub(super) fn siege(&mut self) {
        let nodes = self.hosts.len();
        if nodes < 3 {
            return;
        }
        self.clients.iter_mut().for_each(|client| client.quiet = true);
        let end = self.now + BEGINS_WITHIN_US;
        let ready = |world: &mut World| {
            world.open_master().is_some()
                && world.is_equal()
                && world.clients.iter().all(|client| client.connection.is_none())
        };
        // Every node is needed. Elections do not count a node that has lost something until it has recovered it, and a
        // damaged node may notice only at its next start that it cannot take part.
        let counts = |world: &World, node| world.takes_part(node) && world.ledger.says(node).counts;
        let all = |world: &World| (0..nodes).all(|node| counts(world, node));
        if !self.until(end, ready) || !all(self) {
            return;
        }
        let master = self.open_master().expect("there is an open master");
        let bytes = BYTES_PER_S * TAKES_US / 1_000_000;
        let before = self.durable_bytes(master);
        (self.narrow, self.besieged) = (Some(BYTES_PER_S), true);
        let mut client = Client::new(2000);
        client.probing = Some(master);
        client.large = bytes as usize;
        self.clients.push(client);
        let number = self.clients.len() - 1;
        self.turn(number, 1000);
        let end = self.now + BEGINS_WITHIN_US;
        let stored = |world: &mut World| {
            world.durable_bytes(master) >= before + bytes
                || world.open_master().is_some_and(|open| open != master)
        };
        let stored = self.until(end, stored) && self.open_master() == Some(master);
        self.clients[number].quiet = true;
        if stored {
            self.restart_under_siege(master);
        }
        self.besieged = false;
        self.widen();
    }

    fn restart_under_siege(&mut self, master: usize) {
        let nodes = self.hosts.len();
        let others: Vec<usize> = (0..nodes).filter(|node| *node != master).collect();
        for node in &others[..(nodes - 1) / 2] {
            self.dies(*node, false, 1 << 40);
        }
        let often = self.rng.chance(500);
        self.trace.line(format_args!("SIEGE of n{}, often {often}", master + 1));
        let began = self.now;
        let elections_before = self.fences.len();
        let mut restarts = 0;
        loop {
            self.dies(master, false, 20_000);
            restarts += 1;
            let within = if often { RESTART_US } else { TAKES_US + BESIDES_US };
            let end = self.now + within;
            // The new master may also be a slave that has the whole transaction while the old master is down.
            if self.until(end, |world| world.open_master().is_some()) {
                break;
            }
            assert!(
                often && restarts < RESTARTS_MAX,
                "violated OpensInTimeOfBytes: n{} was restarted {restarts} times, and there is no open master {} ms \
                 after the first restart; its data takes {} ms to send;{}",
                master + 1,
                (self.now - began) / 1000,
                TAKES_US / 1000,
                self.ledger.describe()
            );
        }
        let took_us = self.now - began;
        let allowed_us = TAKES_US + BESIDES_US + restarts * RESTART_COSTS_US;
        let elections = self.fences.len() - elections_before;
        self.trace.line(format_args!(
            "opened after {} ms, {restarts} restarts, {elections} elections",
            took_us / 1000
        ));
        assert!(
            took_us <= allowed_us,
            "violated OpensInTimeOfBytes: a master opened after {} ms and {restarts} restarts; {} ms are allowed",
            took_us / 1000,
            allowed_us / 1000
        );
        assert!(
            elections <= ELECTIONS_MAX * restarts as usize,
            "violated ProgressIsPatience: {elections} elections while n{} was sending, with {restarts} restarts",
            master + 1
        );
        self.count("opened by what narrow lines carry");
        if self.options.physics.is_some() {
            self.count("opened by what a line with a speed carries");
        }
    }

    /// The open master according to the last heartbeats.
    fn open_master(&self) -> Option<usize> {
        (0..self.hosts.len())
            .find(|node| self.hosts[*node].process.is_some() && self.ledger.says(*node).is_master)
    }

    fn durable_bytes(&self, node: usize) -> u64 {
        let disk_state = self.hosts[node].medium.lock();
        disk_state.durable_file("current.durus").map_or(0, |inode| inode.durable().len() as u64)
    }
}
