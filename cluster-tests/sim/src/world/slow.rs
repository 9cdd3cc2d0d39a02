//! The end of a run without faults: syncs or round trips become slow, and the master fails. The time until the next
//! master serves is bounded in syncs and round trips. `src/ARCHITECTURE.md` lists those steps.

use std::ops::Range;

use super::World;
use crate::faults::Fault;

const SYNC_US: [u64; 7] = [0, 10_000, 50_000, 300_000, 500_000, 2_000_000, 2_000_000];
const ROUND_TRIP_US: [u64; 4] = [0, 0, 150_000, 300_000];
const CLIENT_REST_US: u64 = 30_000;

/// A number of syncs and round trips, and a time for everything else.
#[derive(Clone, Copy)]
struct Bound {
    syncs: u64,
    half_round_trips: u64,
    besides_us: u64,
}

/// From the end of the master's process until another master serves, if the Raft leader lives. One sync may be in
/// progress at the failure.
const FAILOVER: Bound = Bound { syncs: 7, half_round_trips: 11, besides_us: 100_000 };
/// The same if the master was also the Raft leader.
const FAILOVER_WITH_LEADER: Bound = Bound { syncs: 11, half_round_trips: 16, besides_us: 150_000 };
/// The additional time until the others notice that a machine has lost its power.
const SILENCE_US: u64 = 700_000;
/// A failover of a cluster that is unprepared for its speed, or has more or fewer than three data nodes.
const ANY_FAILOVER: Bound = Bound { syncs: 30, half_round_trips: 40, besides_us: 6_000_000 };
/// Two commits of each writer, with the Raft command for new oids.
const COMMITS: Bound = Bound { syncs: 24, half_round_trips: 40, besides_us: 2_000_000 };
const PACK: Bound = Bound { syncs: 100, half_round_trips: 100, besides_us: 20_000_000 };

/// The longest sync and round trip that a run has had, in microseconds.
#[derive(Clone, Copy, Debug, Default)]
struct Slowest {
    sync_us: u64,
    round_trip_us: u64,
}

impl Slowest {
    fn us_for(self, bound: Bound) -> u64 {
        bound.syncs * self.sync_us
            + bound.half_round_trips * self.round_trip_us / 2
            + bound.besides_us
    }
}

impl World {
    pub(super) fn lose_master_in_slow_world(&mut self) {
        let writers = self.start_writers();
        let mut slowest = Slowest::default();
        let is_steady = self.rng.chance(600);
        if is_steady || self.rng.chance(500) {
            self.change_speed(&mut slowest);
            self.settle_in(&writers, slowest);
        }
        self.fail_master(writers, slowest, is_steady);
    }

    /// For a story, which has its own clients and has chosen the round trip.
    pub(super) fn fail_master_at_present_speed(&mut self) {
        let slowest = Slowest { sync_us: 0, round_trip_us: self.round_trip_us };
        self.time_failover(&(0..0), slowest, true);
    }

    fn fail_master(&mut self, writers: Range<usize>, slowest: Slowest, is_steady: bool) {
        let master = self.healthy_master();
        let (others, leads_raft) = (self.others_than(master), self.ledger.says(master).leads);
        let slowest = self.time_failover(&writers, slowest, is_steady);
        self.assert_commits(&writers, &others, slowest);
        self.count(if leads_raft { "slow failover with the Raft leader" } else { "slow failover" });
    }

    /// Ends the master's process, and checks FailoverInSteps. Unless `is_steady`, the speed changes meanwhile.
    fn time_failover(
        &mut self,
        writers: &Range<usize>,
        mut slowest: Slowest,
        is_steady: bool,
    ) -> Slowest {
        let master = self.healthy_master();
        let others = self.others_than(master);
        let leads_raft = self.ledger.says(master).leads;
        // Without power the port stays silent. Otherwise the others find it closed.
        let loses_power = self.rng.chance(300);
        let (began, fences) = (self.now, self.fences.len());
        self.dies(master, loses_power, 1 << 40);
        let has_master =
            |world: &World| others.iter().any(|node| world.ledger.says(*node).is_master);
        if !is_steady {
            for _ in 0..3 {
                self.change_speed(&mut slowest);
                let lasts_us = self.rng.below(4 * (slowest.sync_us + slowest.round_trip_us) + 1);
                self.write_until(writers, lasts_us, has_master);
            }
            self.count("speed changes during a failover");
        }
        let is_usual = is_steady && self.hosts.len() == 3 && !self.options.witness;
        let bound = match (is_usual, leads_raft) {
            (false, _) => ANY_FAILOVER,
            (true, false) => FAILOVER,
            (true, true) => FAILOVER_WITH_LEADER,
        };
        let mut bound_us = slowest.us_for(bound) + if loses_power { SILENCE_US } else { 0 };
        if is_usual {
            // The master's last append may reach only one of the others. The new master must then send it first.
            self.write_until(writers, slowest.round_trip_us, has_master);
            if self.ledger.last_seq(others[0]) != self.ledger.last_seq(others[1]) {
                bound_us += slowest.round_trip_us;
            }
        }
        let left_us = (began + bound_us).saturating_sub(self.now);
        assert!(
            self.write_until(writers, left_us, has_master),
            "violated FailoverInSteps: no master serves {bound_us} us after the failure, with {slowest:?} (it was the \
             Raft leader: {leads_raft}; it lost its power: {loses_power});{}",
            self.ledger.describe()
        );
        self.trace
            .line(format_args!("a master serves after {} of {bound_us} us", self.now - began));
        let fences = self.fences.len() - fences;
        assert!(
            !is_usual || fences == 1,
            "violated FailoverInSteps: one failure has caused {fences} fences"
        );
        slowest
    }

    /// Gives all disks or some of them a new time for a sync, and the links a new round trip.
    fn change_speed(&mut self, slowest: &mut Slowest) {
        let sync_us = SYNC_US[self.rng.index(SYNC_US.len())];
        let is_everywhere = self.rng.chance(600);
        for node in 0..self.hosts.len() {
            self.hosts[node].sync_us =
                if is_everywhere || self.rng.chance(500) { sync_us } else { 0 };
        }
        // Beside fast disks, clients would write faster than the simulator's small windows let a slow disk follow.
        self.clients.iter_mut().for_each(|client| client.rest_us = CLIENT_REST_US + sync_us / 2);
        self.round_trip_us = ROUND_TRIP_US[self.rng.index(ROUND_TRIP_US.len())];
        slowest.sync_us = slowest.sync_us.max(sync_us);
        slowest.round_trip_us = slowest.round_trip_us.max(self.round_trip_us);
        let syncs_us = Vec::from_iter(self.hosts.iter().map(|host| host.sync_us));
        self.trace.line(format_args!(
            "FAULT syncs of {syncs_us:?} us, round trips of {} us",
            self.round_trip_us
        ));
    }

    /// Lets the cluster get used to its speed, which may take an election. From then on it must need none, and a pack
    /// must complete.
    fn settle_in(&mut self, writers: &Range<usize>, slowest: Slowest) {
        let all = Vec::from_iter(0..self.hosts.len());
        self.write_until(writers, slowest.us_for(ANY_FAILOVER), |_| false);
        if self.rng.chance(200) {
            self.pack_slowly(writers, slowest);
            self.write_until(writers, slowest.us_for(COMMITS), |_| false);
        }
        let fences = self.fences.len();
        self.assert_commits(writers, &all, slowest);
        assert!(
            self.fences.len() == fences,
            "violated ProgressIsPatience: elections go on with {slowest:?}"
        );
    }

    fn pack_slowly(&mut self, writers: &Range<usize>, slowest: Slowest) {
        let generation = |world: &World| world.ledger.current(0).map(|(generation, _)| generation);
        let before = generation(self);
        self.inject(&Fault::Pack { by: 0 });
        let within_us = slowest.us_for(PACK);
        assert!(
            self.write_until(writers, within_us, |world| generation(world) > before),
            "violated PackSucceeds: no pack has completed in {within_us} us with {slowest:?};{}",
            self.ledger.describe()
        );
        self.count("pack in a slow world");
    }

    fn assert_commits(&mut self, writers: &Range<usize>, nodes: &[usize], slowest: Slowest) {
        assert!(
            self.commits_within(writers, nodes, slowest.us_for(COMMITS)),
            "violated CommitsResume: clients do not commit with {slowest:?};{}",
            self.ledger.describe()
        );
    }
}
