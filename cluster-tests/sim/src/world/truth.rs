//! What the cluster can do, by the simulator's own records of processes, links, disks and messages.
//!
//! Between working and failed lie states such as a slow disk. So there are two bounds: `may_` is false only if
//! something is impossible, and `surely_` is true only if nothing at all is in its way. Nothing here reads a status.

use std::collections::BTreeSet;

use super::World;

/// A disk with less free space may count as failing.
const AMPLE_FREE_BYTES: u64 = 128 << 20;
/// A node that lacks more transactions is catching up.
const IN_FLIGHT_TRANSACTIONS_MAX: u64 = 20;

impl World {
    pub(super) fn is_awake(&self, node: usize) -> bool {
        self.hosts[node].process.is_some() && !self.hosts[node].stalled
    }

    pub(super) fn may_vote(&self, node: usize) -> bool {
        self.is_awake(node) && !self.ledger.has_forgotten_votes(node)
    }

    /// Whether this master reaches the voters that a commit needs, with disk space and without a later promise.
    pub(super) fn may_commit(&self, master: usize, epoch: u64) -> bool {
        let count = self.hosts.len();
        let stores = |node: &&usize| {
            self.may_vote(**node)
                && !self.links[master * count + **node].cut
                && !self.links[**node * count + master].cut
                && self.ledger.promise(**node) <= epoch
                && self.hosts[**node].medium.lock().free_bytes() > 0
        };
        let are_enough = |voters: &BTreeSet<usize>| {
            let needed = if self.all_since.is_some() { voters.len() } else { voters.len() / 2 + 1 };
            voters.iter().filter(stores).count() >= needed
        };
        stores(&&master) && self.ledger.possible_voters().any(are_enough)
    }

    pub(super) fn may_survive(&self, failures: usize) -> bool {
        let suffice =
            |voters| self.spare_voters(voters, |node| self.may_vote(node)) >= Some(failures);
        self.all_since.is_none() && self.ledger.possible_voters().any(suffice)
    }

    pub(super) fn may_take_over(&self, winner: usize, master: Option<usize>) -> bool {
        let is_left = |node| Some(node) != master && self.may_vote(node);
        let can_elect = |voters: &BTreeSet<usize>| {
            voters.contains(&winner) && self.spare_voters(voters, is_left).is_some()
        };
        is_left(winner) && self.ledger.possible_voters().any(can_elect)
    }

    /// The failures that the cluster survives if its settings allow a failover, and if `observer` can see that.
    pub(super) fn surely_survived_failures(&self, observer: usize) -> usize {
        let members = self.ledger.members();
        let runs = |node: usize| self.hosts[node].process.is_some();
        let mut running =
            Vec::from_iter(members.raft_voters.iter().copied().filter(|node| runs(*node)));
        running.push(observer);
        let is_calm = running.iter().all(|node| self.surely_works(*node))
            && running.iter().any(|node| self.ledger.says(*node).leads)
            && running.iter().any(|node| self.ledger.says(*node).is_master)
            && self.are_surely_connected(&running);
        let spare = self.ledger.possible_voters().map(|voters| self.spare_voters(voters, runs));
        spare.min().flatten().filter(|_| is_calm).unwrap_or(0)
    }

    /// How many more working nodes there are than Raft and an election among `voters` need.
    fn spare_voters(
        &self,
        voters: &BTreeSet<usize>,
        works: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let working = |nodes: &BTreeSet<usize>| nodes.iter().filter(|node| works(**node)).count();
        let in_raft = &self.ledger.members().raft_voters;
        let has_witness = in_raft.iter().any(|node| self.ledger.is_witness(*node));
        let needed = if has_witness { voters.len().div_ceil(2) } else { voters.len() / 2 + 1 };
        working(voters).checked_sub(needed).min(working(in_raft).checked_sub(in_raft.len() / 2 + 1))
    }

    fn surely_works(&self, node: usize) -> bool {
        let host = &self.hosts[node];
        let is_disk_fine = {
            let disk = host.medium.lock();
            disk.hurt().is_none()
                && !disk.is_current_rotten()
                && disk.free_bytes() >= AMPLE_FREE_BYTES
        };
        let is_fast = host.slow == 1 && host.sync_us == 0 && host.slow_syncs_end_us <= self.now;
        let may_lag = self.may_lag(node);
        let has_data = self.ledger.master().is_some_and(|master| {
            let has_nearly_all = self.ledger.last_seq(node) + IN_FLIGHT_TRANSACTIONS_MAX
                >= self.ledger.last_seq(master);
            let generation = |node| self.ledger.current(node).map(|(generation, _)| generation);
            generation(node) == generation(master)
                && (has_nearly_all || may_lag.is_some())
                && self.ledger.has_acknowledged_to_master(node)
        });
        self.may_vote(node)
            && self.is_whole(node)
            && self.ledger.says(node).votes
            && !host.stopping
            && host.forge == 0
            && is_disk_fine
            && !self.is_still_spoiled(node)
            && is_fast
            && may_lag != Some(true)
            && (has_data || self.ledger.is_witness(node))
    }

    fn are_surely_connected(&self, nodes: &[usize]) -> bool {
        let is_open = |from: usize, to: usize| {
            let link = &self.links[from * self.hosts.len() + to];
            from == to || (link.up && !link.cut && link.obstacle.is_none())
        };
        let is_prompt = self.loss_permille == 0
            && self.lag_us + self.round_trip_us == 0
            && self.narrow.is_none();
        let intercepts = self.withheld_log.is_some()
            || self.scenario.as_ref().is_some_and(|hooks| hooks.messages.is_in_the_way());
        is_prompt
            && !intercepts
            && nodes.iter().all(|from| nodes.iter().all(|to| is_open(*from, *to)))
    }
}
