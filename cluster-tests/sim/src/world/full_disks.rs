//! Another program fills disks to the last byte while clients work.
//!
//! No process may end by itself (`StaysUp`). With one full disk commits continue. With all disks full they are refused,
//! while a client of every node still reads, also after a failover and after restarts (`ReadsWhenFull`). The history
//! shows at the end whether a refused commit was stored, and the check of liveness whether commits resume.

use packmaster_core::storage::reserve::{self, RESERVE_BYTES};

use super::World;
use crate::client::Client;

/// Time within which the cluster must do what a step of the scenario waits for, in microseconds.
const WITHIN_US: u64 = 30_000_000;
/// Time within which the nodes have noticed a change of their disks, and have answered the commits before it.
const NOTICED_US: u64 = 500_000;
/// Time within which an election is over, in microseconds.
const ELECTION_US: u64 = 3_000_000;
/// For how long the slaves stop: longer than a commit waits for space, and shorter than its client waits.
const STALL_US: u64 = 4_500_000;
/// The commits that show that commits work.
const COMMITS: u64 = 8;

impl World {
    pub(super) fn fill_disks(&mut self) {
        self.clients.iter_mut().for_each(|client| client.packs = false);
        for witness in &mut self.hosts[self.options.data_nodes()..] {
            witness.out = Some("it is a witness".into());
        }
        self.await_commits("before a disk is full");
        if self.options.data_nodes() > 1 {
            self.fill_one_disk();
        }
        // Beside a witness, the stalled slave would be dropped from the voters.
        if self.options.data_nodes() > 2 {
            self.fill_under_appended_commits();
        }
        self.fill_all_disks();
    }

    fn fill_one_disk(&mut self) {
        let lives = self.lives();
        let node = self.rng.index(self.options.data_nodes());
        // The other program also gets what the node gives up, until little of the reserve is left.
        for reserve_bytes in [RESERVE_BYTES, RESERVE_BYTES / 2, RESERVE_BYTES / 8] {
            let disk = self.hosts[node].disk.clone().expect("the node runs");
            reserve::release_space(&*disk, RESERVE_BYTES, reserve_bytes);
            self.fill(node);
            self.until(self.now + NOTICED_US, |_| false);
            self.await_commits("with one full disk");
            self.check_stayed_up(&lives);
        }
        self.count("commits beside a full disk");
        self.free_disks();
    }

    /// The disks fill up while appended commits wait for the slaves. Their nodes repeat them meanwhile.
    fn fill_under_appended_commits(&mut self) {
        let lives = self.lives();
        let master = self.ledger.master().expect("commits need a master");
        let others = Vec::from_iter((0..self.hosts.len()).filter(|node| *node != master));
        let writer = self.add_probe(master);
        self.until(self.now + WITHIN_US, |world| world.clients[writer].awaits_outcome());
        others.iter().for_each(|node| self.hosts[*node].stalled = true);
        self.until(self.now + 100_000, |_| false);
        (0..self.hosts.len()).for_each(|node| self.fill(node));
        self.until(self.now + STALL_US, |_| false);
        others.into_iter().for_each(|node| self.resume(node));
        self.until(self.now + NOTICED_US, |_| false);
        self.clients[writer].quiet = true;
        self.check_stayed_up(&lives);
        self.free_disks();
    }

    fn fill_all_disks(&mut self) {
        let nodes = self.hosts.len();
        (0..nodes).for_each(|node| self.fill(node));
        self.check_only_reads("on full disks");
        // The ledger knows a master from its appends, which a single node does not send.
        let master = self.ledger.master().unwrap_or(0);
        self.dies(master, false, ELECTION_US);
        self.check_only_reads("after a failover on full disks");
        for node in 0..nodes {
            let power = self.rng.chance(500);
            self.dies(node, power, 100_000);
            self.fill(node);
        }
        self.check_only_reads("after restarts on full disks");
        self.free_disks();
    }

    /// Checks that a client of every node and proxy gets as far as a commit again and again, and that none is stored.
    fn check_only_reads(&mut self, when: &str) {
        let all_run = |world: &mut World| world.hosts.iter().all(|host| host.process.is_some());
        assert!(
            self.until(self.now + WITHIN_US, all_run),
            "violated StaysUp: a node does not start {when}"
        );
        let lives = self.lives();
        self.until(self.now + NOTICED_US, |_| false);
        let nodes = self.hosts.len();
        let homes = (0..self.options.data_nodes()).chain(nodes..nodes + self.options.proxies);
        let readers = Vec::from_iter(homes.map(|home| self.add_probe(home)));
        let refused = self.book.refused;
        let have_read = self.until(self.now + WITHIN_US, |world| {
            readers.iter().all(|reader| world.clients[*reader].commits_begun() >= 3)
        });
        assert!(
            have_read,
            "violated ReadsWhenFull: a client cannot read {when};{}",
            self.ledger.describe()
        );
        let is_stored = readers.iter().any(|reader| self.clients[*reader].commits_here > 0);
        assert!(
            !is_stored && self.book.refused > refused,
            "violated ReadsWhenFull: commits are not refused {when}"
        );
        readers.into_iter().for_each(|reader| self.clients[reader].quiet = true);
        self.check_stayed_up(&lives);
        self.count("commits refused on full disks");
    }

    pub(super) fn fill(&mut self, node: usize) {
        self.trace.line(format_args!("FAULT another program fills the disk of n{}", node + 1));
        self.hosts[node].medium.lock().fill(0);
    }

    /// Frees all disks, and waits until every node has caught up and is a voter.
    fn free_disks(&mut self) {
        self.trace.line(format_args!("the other program removes its files"));
        self.hosts.iter().for_each(|host| host.medium.lock().remove_foreign_files());
        self.rest_equal();
        self.until(self.now + ELECTION_US, |_| false);
        let writers =
            Vec::from_iter((0..self.options.data_nodes()).map(|node| self.add_probe(node)));
        self.await_commits("when there is space again");
        writers.into_iter().for_each(|writer| self.clients[writer].quiet = true);
    }

    fn await_commits(&mut self, when: &str) {
        let acked = self.book.acked;
        let has_committed =
            self.until(self.now + WITHIN_US, |world| world.book.acked >= acked + COMMITS);
        assert!(
            has_committed,
            "violated Liveness: too few commits {when};{}",
            self.ledger.describe()
        );
    }

    /// Adds a client that uses only this node or proxy, and returns its index.
    pub(super) fn add_probe(&mut self, home: usize) -> usize {
        let index = self.clients.len();
        let mut client = Client::new(7000 + index as u64);
        client.probing = Some(home);
        self.clients.push(client);
        self.turn(index, 1000);
        index
    }

    fn lives(&self) -> Vec<u64> {
        self.hosts.iter().map(|host| host.life).collect()
    }

    fn check_stayed_up(&self, lives: &[u64]) {
        assert!(self.lives() == lives, "violated StaysUp: a process has ended on a full disk");
    }
}
