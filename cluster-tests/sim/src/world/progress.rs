//! The end of a run without faults: data stops while heartbeats pass (`obstacles`), or is only slow. A client of each
//! node stores commits that are longer than a packet.

use std::ops::Range;

use packmaster_core::admin::model::Verdict;
use packmaster_core::admin::status::readiness::is_ready;
use packmaster_core::delays::STALL_MS_MAX;
use packmaster_proto::control::{Beat, Lane};

use super::World;
use super::obstacles::PartialLinkFault;
use crate::client::Client;
use crate::faults::Fault;
use crate::options::StallScenario;

/// Time within which commits must resume and the status must show a stall, in microseconds.
const BOUND_US: u64 = 5_000_000;
/// The time for which the cluster is watched after that. It includes new connections in place of blocked ones.
const WATCHED_US: u64 = 6_500_000;
/// A link can really be stalled for this long after the faults: a copy of an append may arrive 3 s late, and after the
/// slave's answer to that, the master waits before it sends more.
const HEALED_US: u64 = 3_500_000 + STALL_MS_MAX * 1000;
const ASK_EVERY_US: u64 = 500_000;
const COMMIT_BYTES: usize = 3000;
/// The rate of a slow link, at which a commit takes twice `BOUND_US`.
const SLOW_BYTES_PER_S: u64 = 3000;
const SLOW_COMMIT_BYTES: usize = 30_000;
/// Length of a pause of the master, longer than the limit for silence. A pack must end within `PAUSES_MAX` pauses.
const PAUSE_US: u64 = 700_000;
const PAUSES_MAX: usize = 6;

impl World {
    pub(super) fn last_hindrance(&mut self) {
        let Some(hindrance) = self.options.hindrance else { return };
        // The settings are reset in the first seconds after the faults.
        self.until(self.now + WATCHED_US, |_| false);
        // A restart varies whether the master is also the Raft leader.
        if self.rng.chance(500) {
            let master = self.healthy_master();
            self.dies(master, false, 20_000);
            self.until(self.now + BOUND_US, |_| false);
            self.rest_equal();
        }
        let master = self.healthy_master();
        match hindrance {
            StallScenario::Master => self.obstruct_master(master),
            StallScenario::IdleMaster => (0..4).for_each(|_| self.obstruct_idle_master()),
            StallScenario::Slave => self.obstruct_slave(master),
            StallScenario::Everybody => self.obstruct_everybody(master),
            StallScenario::LocalMaster => self.obstruct_local_master(master),
            StallScenario::SlowLine => self.slow_down(master),
            StallScenario::Pauses => self.pause_during_pack(),
            StallScenario::SlowFailover => self.lose_master_in_slow_world(),
        }
        self.make_well();
        self.check_liveness_with(7200);
        self.until(self.now + BOUND_US, |_| false);
        let summary = self.status_of(master).summary;
        assert!(
            !summary.contains("does not flow"),
            "violated Liveness: after the repair, the status says: {summary}"
        );
    }

    /// In every run: some time after the faults have ended, no heartbeat may report a stalled link.
    pub(super) fn check_no_false_stall(&self, node: usize, beat: &Beat) {
        let is_healed = self.mending
            && self.now > self.repaired_at + HEALED_US
            && self.options.hindrance.is_none();
        let stalled = beat.flow.as_ref().map_or(&[][..], |flow| &flow.stalled);
        assert!(
            !is_healed || stalled.is_empty(),
            "violated ProgressIsPatience: n{} calls its working links from {stalled:?} stalled",
            node + 1
        );
    }

    pub(super) fn healthy_master(&self) -> usize {
        self.ledger.master().expect("a healthy cluster has a master")
    }

    pub(super) fn others_than(&self, node: usize) -> Vec<usize> {
        (0..self.hosts.len()).filter(|other| *other != node).collect()
    }

    /// Starts a client at each data node, and lets them work for a second.
    pub(super) fn start_writers(&mut self) -> Range<usize> {
        let first = self.clients.len();
        for node in 0..self.options.data_nodes() {
            let mut client = Client::new(7000 + node as u64);
            (client.probing, client.only_counter) = (Some(node), Some(node));
            self.clients.push(client);
            self.turn(first + node, 1000);
        }
        let writers = first..self.clients.len();
        self.write_until(&writers, 1_000_000, |_| false);
        writers
    }

    pub(super) fn write_until(
        &mut self,
        writers: &Range<usize>,
        us: u64,
        done: impl Fn(&World) -> bool,
    ) -> bool {
        // The simulator's windows and chunks hold one such commit, so a slow disk would never catch up.
        let is_slow = matches!(self.options.hindrance, Some(StallScenario::SlowFailover));
        let bytes = if is_slow { 0 } else { COMMIT_BYTES };
        self.until(self.now + us, |world| {
            world.clients[writers.clone()]
                .iter_mut()
                .for_each(|client| client.large_commit = bytes);
            done(world)
        })
    }

    /// Whether the writer of each of these nodes stores two more commits in time. The first may have been in flight.
    pub(super) fn commits_within(
        &mut self,
        writers: &Range<usize>,
        nodes: &[usize],
        us: u64,
    ) -> bool {
        let counts = |world: &World| {
            let clients = nodes.iter().filter_map(|node| world.clients[writers.clone()].get(*node));
            Vec::from_iter(clients.map(|client| client.commits_here))
        };
        let before = counts(self);
        self.write_until(writers, us, |world| {
            counts(world).iter().zip(&before).all(|(now, then)| *now >= then + 2)
        })
    }

    fn stall_elections(&self) -> u64 {
        self.sometimes.get("election: stall").copied().unwrap_or(0)
    }

    /// Checks for some seconds that the node reports itself as neither in sync nor ready, and that the master agrees.
    fn check_not_in_step(&mut self, writers: &Range<usize>, node: usize) {
        for _ in 0..WATCHED_US / ASK_EVERY_US {
            let (own, masters) = (self.status_of(node), self.status_of(self.healthy_master()));
            // An old master that hears nothing cannot know that it was replaced.
            let claims_progress = if own.master == Some(own.answered_by.clone()) {
                own.verdict != Verdict::Unavailable
            } else {
                own.nodes[node].in_step
            };
            assert!(
                !claims_progress && !masters.nodes[node].in_step && is_ready(&own).is_err(),
                "violated InStepMakesProgress: n{} gets no data, and says: {}",
                node + 1,
                own.summary
            );
            self.write_until(writers, ASK_EVERY_US, |_| false);
        }
    }

    fn obstruct_master(&mut self, master: usize) {
        let (writers, others, obstacle) =
            (self.start_writers(), self.others_than(master), self.any_obstacle());
        if self.ledger.says(master).leads {
            self.count("the stalled master leads Raft");
        }
        let ways = self.ways_around(master, &others, obstacle);
        self.obstruct(&ways, obstacle);
        assert!(
            self.commits_within(&writers, &others, BOUND_US),
            "violated CommitsResume: {obstacle:?} on {ways:?}, and the other nodes do not take over;{}",
            self.ledger.describe()
        );
        self.write_until(&writers, BOUND_US, |_| false);
        self.check_not_in_step(&writers, master);
        // The next election must pass the old master over, whatever its priority.
        self.dies(self.healthy_master(), false, 20_000);
        self.write_until(&writers, BOUND_US, |_| false);
        assert!(
            self.commits_within(&writers, &others, BOUND_US) && self.healthy_master() != master,
            "violated CommitsResume: no commits after a restart of the new master;{}",
            self.ledger.describe()
        );
        self.count("stalled master replaced");
    }

    /// Checks that an idle, stalled master is replaced, so the next client need not wait. Then heals all links.
    fn obstruct_idle_master(&mut self) {
        let master = self.healthy_master();
        let obstacle = [PartialLinkFault::OneWay, PartialLinkFault::Unusable][self.rng.index(2)];
        let ways = self.ways_around(master, &self.others_than(master), obstacle);
        self.obstruct(&ways, obstacle);
        assert!(
            self.until(self.now + BOUND_US, |world| world
                .ledger
                .master()
                .is_some_and(|new| new != master)),
            "violated CommitsResume: {obstacle:?} on {ways:?}, and the idle master stays"
        );
        self.count("idle master replaced");
        self.make_well();
        self.until(self.now + BOUND_US / 2, |_| false);
    }

    fn obstruct_slave(&mut self, master: usize) {
        let slave = (master + 1) % self.options.data_nodes();
        let (writers, obstacle) = (self.start_writers(), self.any_obstacle());
        let others = if self.rng.chance(500) { vec![master] } else { self.others_than(slave) };
        let ways = self.ways_around(slave, &others, obstacle);
        self.obstruct(&ways, obstacle);
        self.write_until(&writers, BOUND_US, |_| false);
        self.check_not_in_step(&writers, slave);
        assert!(
            self.commits_within(&writers, &[master], BOUND_US) && self.stall_elections() == 0,
            "violated ProgressIsPatience: the master does not continue without n{}: {obstacle:?} on {ways:?}",
            slave + 1
        );
        self.count("stalled slave not in step");
    }

    fn obstruct_everybody(&mut self, master: usize) {
        let writers = self.start_writers();
        let ways = (0..self.hosts.len())
            .flat_map(|from| self.others_than(from).into_iter().map(move |to| (from, to)));
        self.obstruct(&Vec::from_iter(ways), PartialLinkFault::Mtu);
        self.write_until(&writers, BOUND_US + WATCHED_US, |_| false);
        assert!(
            self.stall_elections() == 0,
            "violated ProgressIsPatience: an election that cannot help"
        );
        let status = self.status_of(master);
        assert!(
            status.verdict == Verdict::Unavailable
                && status.summary.contains("not flow between n1 and n2"),
            "violated InStepMakesProgress: no data flows, and the status says: {}",
            status.summary
        );
        self.count("no election that cannot help");
    }

    fn obstruct_local_master(&mut self, master: usize) {
        self.inject(&Fault::Setting {
            by: master,
            settings: vec![("durability", "local".to_owned())],
        });
        let writers = self.start_writers();
        let ways =
            Vec::from_iter(self.others_than(master).into_iter().map(|other| (master, other)));
        self.obstruct(&ways, PartialLinkFault::Lane(Lane::Live));
        self.write_until(&writers, BOUND_US + WATCHED_US, |_| false);
        assert!(
            self.stall_elections() == 0 && self.commits_within(&writers, &[master], BOUND_US),
            "violated ProgressIsPatience: a master is replaced while it acknowledges commits"
        );
        let status = self.status_of(master);
        assert!(
            status.verdict == Verdict::Degraded,
            "violated InStepMakesProgress: {}",
            status.summary
        );
        self.clients[writers.start + master].quiet = true;
        let others = self.others_than(master);
        assert!(
            self.commits_within(&writers, &others, BOUND_US),
            "violated CommitsResume: the master acknowledges nothing, and the other nodes do not take over"
        );
        self.inject(&Fault::Setting {
            by: others[0],
            settings: vec![("durability", "default".to_owned())],
        });
        self.count("local master kept while it acknowledges");
    }

    fn slow_down(&mut self, master: usize) {
        let (before, mut client) = (self.fences.len(), Client::new(7100));
        (client.probing, client.large_commit) =
            (Some(self.rng.index(self.options.data_nodes())), SLOW_COMMIT_BYTES);
        self.clients.push(client);
        let writer = self.clients.len() - 1;
        (self.narrow, self.besieged) = (Some(SLOW_BYTES_PER_S), true);
        self.turn(writer, 1000);
        for _ in 0..4 * BOUND_US / ASK_EVERY_US {
            self.until(self.now + ASK_EVERY_US, |_| false);
            let status = self.status_of(master);
            assert!(
                status.broken_links.is_empty() && self.fences.len() == before,
                "violated ProgressIsPatience: a slow line counts as a fault: {}",
                status.summary
            );
        }
        self.besieged = false;
        self.count("slow line tolerated");
    }

    /// Pauses the master whenever a pack has begun, and checks that a pack completes anyway.
    fn pause_during_pack(&mut self) {
        let generation = |world: &World| world.ledger.current(0).map(|(generation, _)| generation);
        let started = |world: &World| world.sometimes.get("pack started").copied().unwrap_or(0);
        let (before, mut paused_in) = (generation(self), started(self));
        self.inject(&Fault::Pack { by: 0 });
        for _ in 0..PAUSES_MAX {
            self.until(self.now + 4 * BOUND_US, |world| {
                generation(world) > before
                    || started(world) > paused_in && world.ledger.is_packing()
            });
            if generation(self) > before {
                return self.count("pack ends in spite of pauses");
            }
            paused_in = started(self);
            self.stall(self.healthy_master(), PAUSE_US);
        }
        panic!(
            "violated PackSucceeds: {PAUSES_MAX} pauses of the master have each cancelled the pack"
        );
    }
}
