//! The end of a run whose clients never pause. One stores much, in commits of one size, and another makes small
//! commits. Beside them the cluster has to do one [`BusyWork`]. Nothing is broken, and all speeds and sizes have the
//! proportions that they have in production.
//!
//! * **WorkEnds:** the work ends within a bound that follows from the bytes and the speeds. The status reports a node
//!   that cannot gain on the clients, and no other one.
//! * **WorkHarmsNobody:** the work causes no election of its own accord, no node counts as down, no pack is cancelled,
//!   and a small commit waits only for what the product puts ahead of it (`small_commit_us`, `election_us`).

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AddMember, ConfigSet, Pack, PackVerb, Promote};

use super::World;
use crate::BusyWork;
use crate::client::{COUNTERS, Pace};
use crate::physics::{self, LARGEST_BYTES, SCALE, ThroughputLimits, mb, us};

/// The sizes of the bulk writer's commits in production.
const COMMIT_BYTES: [u64; 4] = [300_000, 900_000, 4_000_000, 50_000_000];
/// The objects that only make the database large. Those before them belong to the two writers.
const FIRST_LIVE_COUNTER: usize = 2;
/// The answers that a client waits for in one transaction, and about the time that they take without its bytes.
const ANSWERS_PER_COMMIT: u64 = 3;
const COMMIT_US: u64 = 8000;
const SMALL_WRITER_REST_US: u64 = 60_000;
/// A job of low priority gets this fraction of its speed where the processors are busy.
pub(super) const STARVED_SHARE: u64 = 8;
/// For the decisions of Raft, and the time that the leader leaves between two of them.
const DECISIONS_US: u64 = 10_000_000;
/// The longest random delays on the way of a commit: four messages between nodes of 3 ms, two batches of a disk of
/// 5 ms, and 5 ms to and from the client. The rest is for the steps of the cores.
const DELAYS_US: u64 = 40_000;
/// The rounds of an election, each with such delays: the fence, the reports, the decision, and the epoch start.
const ELECTION_ROUNDS: u64 = 4;
/// `Timing::report_grace_ms`: an election waits this long for a voter that the majority does not need.
const REPORT_GRACE_US: u64 = 150_000;
/// What may wait for the next file on the disk's thread (BackgroundIsBounded).
const BACKGROUND_BYTES: u64 = (1 << 20) / SCALE;
const REPORTED_WITHIN_US: u64 = 120_000_000;
/// A node has caught up if it lacks at most this many of the committed transactions.
const LAG_MAX: u64 = 20;
const LOOK_EVERY_US: u64 = 100_000;
const SECOND_US: u64 = 1_000_000;

#[derive(Default)]
pub(super) struct BusyClients {
    /// The client that stores much, and the size of its commits.
    pub(super) bulk_writer: Option<(usize, usize)>,
    /// The node whose disk is slower than the clients, and the rate of that disk.
    pub(super) slow_disk: Option<(usize, u64)>,
    pub(super) are_processors_busy: bool,
    /// The node that the scenario has stopped, or that has only just started.
    absent: Option<usize>,
    /// By how much the file grows in a second.
    bytes_per_s: u64,
    /// The setting `pack.rate`.
    job_rate: Option<u64>,
    /// The number of small commits whose time was checked.
    small_commits: u64,
}

impl World {
    pub(super) fn last_busy_work(&mut self) {
        let Some(work) = self.options.busy else { return };
        // The requests that heal the faults also reset the settings.
        self.until(self.now.max(self.repaired_at + 7 * SECOND_US), |_| false);
        let master = self.ledger.master().unwrap_or(0);
        let slave = (master + 1) % self.options.data_nodes();
        self.store_live_objects(master);
        self.start_busy_writers(work, master);
        let (fences, cancels) = (self.fences.len(), self.trace.said("pack: cancelled"));
        let elections = match work {
            BusyWork::Pack | BusyWork::PackAtLowRate | BusyWork::PackOnBusyProcessors => {
                self.pack_beside_clients(master)
            }
            BusyWork::PackBesideSlowSlave => self.pack_beside_slow_slave(master, slave),
            BusyWork::Rebase => self.rebase_beside_clients(master, slave),
            BusyWork::Join => self.join_during_pack(master),
            BusyWork::Promote => self.promote_returning_slave(master, slave),
            BusyWork::Restore => self.restore_beside_clients(master),
        };
        assert!(
            self.fences.len() - fences == elections
                && self.trace.said("pack: cancelled") == cancels,
            "violated WorkHarmsNobody: {} elections instead of {elections}, or a cancelled pack",
            self.fences.len() - fences
        );
        self.await_small_commits();
        self.count("work beside clients that never pause");
        (self.busy, self.watched) = (BusyClients::default(), None);
        self.rest_equal();
    }

    // ---- the work; each returns how many elections it needs ----

    fn pack_beside_clients(&mut self, master: usize) -> usize {
        let generation = self.request_pack(master);
        self.await_work("the pack", self.pack_us(), |world| world.all_are_past(generation));
        1
    }

    fn pack_beside_slow_slave(&mut self, master: usize, slave: usize) -> usize {
        self.busy.slow_disk = Some((slave, self.busy.bytes_per_s / 2));
        let generation = self.request_pack(master);
        let is_reported =
            |world: &World| world.subjects_of("falling_behind", master).contains(&slave);
        let mut was_reported = false;
        let within_us = REPORTED_WITHIN_US + self.pack_us();
        let reported_by_us = self.now + REPORTED_WITHIN_US;
        self.await_work("the pack beside a slow slave", within_us, |world| {
            was_reported |= is_reported(world);
            // After the switch, the slave rebases, which is a problem of its own.
            let has_switched = world.generation_of(master) > generation;
            assert!(
                was_reported || has_switched || world.now < reported_by_us,
                "violated WorkEnds: n{} cannot gain on the clients, and the status does not say so",
                slave + 1
            );
            has_switched
        });
        1
    }

    /// The slave dies when it has much more than the cut, and returns after the switch.
    fn rebase_beside_clients(&mut self, master: usize, slave: usize) -> usize {
        let generation = self.request_pack(master);
        let is_ready = |world: &World| world.ledger.says(slave).phase == "ready";
        self.await_work("the slave's build", self.pack_us(), is_ready);
        self.stop_for_a_while(slave);
        self.await_work("the pack", self.pack_us(), |world| {
            world.generation_of(master) > generation
        });
        self.start(slave);
        self.await_work("the rebase", self.pack_us(), |world| world.has_caught_up(slave, master));
        1
    }

    /// The new voter has to wait for the pack.
    fn join_during_pack(&mut self, master: usize) -> usize {
        let spare = self.options.nodes;
        let generation = self.request_pack(master);
        self.until(self.now + SECOND_US / 2, |_| false);
        self.ask(
            master,
            Verb::AddMember(AddMember { node: format!("n{}", spare + 1), ..AddMember::default() }),
        );
        self.hosts[spare].out = None;
        self.busy.absent = Some(spare);
        let fences = self.fences.len();
        self.await_work("the join", 2 * self.pack_us(), |world| {
            world.all_are_past(generation)
                && world.fences.len() >= fences + 2
                && world.has_caught_up(spare, master)
        });
        2
    }

    fn promote_returning_slave(&mut self, master: usize, slave: usize) -> usize {
        self.stop_for_a_while(slave);
        self.until(self.now + 10 * SECOND_US, |_| false);
        self.start(slave);
        let promote = Promote { node: format!("n{}", slave + 1), ..Promote::default() };
        let end = self.now + self.pack_us();
        // The request is refused until the slave takes part.
        while self.ledger.master() != Some(slave) && self.now < end {
            self.ask(master, Verb::Promote(promote.clone()));
            self.until(self.now + 2 * SECOND_US, |world| world.ledger.master() == Some(slave));
        }
        self.await_work("the promote", 0, |world| world.ledger.master() == Some(slave));
        1
    }

    fn restore_beside_clients(&mut self, master: usize) -> usize {
        let generation = self.generation_of(master);
        self.ask_for_restore(master, 5);
        self.await_work("the restore", self.pack_us(), |world| world.all_are_past(generation));
        1
    }

    // ---- the clients ----

    fn store_live_objects(&mut self, master: usize) {
        for counter in FIRST_LIVE_COUNTER..COUNTERS {
            let client = self.add_probe(master);
            self.clients[client].change_counter(counter);
            self.clients[client].large_commit = self.live_object_bytes() as usize;
            self.until(self.now + self.commit_within_us(), |world| {
                world.clients[client].commits_here > 0
            });
            self.clients[client].quiet = true;
        }
    }

    fn start_busy_writers(&mut self, work: BusyWork, master: usize) {
        let is_slow = work == BusyWork::PackAtLowRate;
        let sizes = &COMMIT_BYTES[..if is_slow { 3 } else { 4 }];
        let commit_bytes = sizes[self.rng.index(sizes.len())] / SCALE;
        let period_us = us(commit_bytes, if is_slow { mb(5) / 2 } else { mb(10) });
        let rests_us =
            [period_us.saturating_sub(COMMIT_US) / ANSWERS_PER_COMMIT, SMALL_WRITER_REST_US];
        let [bulk, small] = [0, 1].map(|counter| {
            let index = self.add_probe(master);
            let client = &mut self.clients[index];
            (client.only_counter, client.pace) = (Some(counter), Some(Pace::default()));
            client.rest_us = rests_us[counter];
            index
        });
        self.busy.bulk_writer = Some((bulk, commit_bytes as usize));
        self.busy.are_processors_busy = work == BusyWork::PackOnBusyProcessors;
        if is_slow {
            let rate = *self.busy.job_rate.insert(mb(4));
            self.ask(
                master,
                Verb::ConfigSet(ConfigSet { name: "pack.rate".into(), value: rate.to_string() }),
            );
        }
        // The rate is measured from one commit of the bulk writer to a later one.
        self.until(self.now + 5 * period_us + SECOND_US, |world| {
            world.clients[bulk].commits_here > 0
        });
        let (began, bytes) = (self.now, self.longest_file());
        self.until(began + 2 * SECOND_US, |_| false);
        let commits = self.clients[bulk].commits_here;
        self.until(self.now + 5 * period_us + SECOND_US, |world| {
            world.clients[bulk].commits_here > commits
        });
        self.busy.bytes_per_s = (self.longest_file() - bytes) * SECOND_US / (self.now - began);
        assert!(
            self.busy.bytes_per_s >= mb(2),
            "the clients write only {} bytes a second",
            self.busy.bytes_per_s
        );
        self.watched = Some(small);
        self.trace.line(format_args!(
            "{work:?} beside {} bytes a second in commits of {commit_bytes}",
            self.busy.bytes_per_s
        ));
    }

    // ---- the bounds ----

    fn speeds(&self) -> ThroughputLimits {
        self.options.physics.expect("the machines have a speed")
    }

    /// Twice the time in which one node after the other can build, and then gain on what the clients have added.
    fn pack_us(&self) -> u64 {
        let (clients, limit) = (self.busy.bytes_per_s, self.busy.job_rate.unwrap_or(u64::MAX));
        let full_speed = SECOND_US * SECOND_US / physics::job_us(SECOND_US, self.speeds().disk);
        let share = if self.busy.are_processors_busy { STARVED_SHARE } else { 1 };
        let speed = limit.min(full_speed / share);
        // Each byte is read and written.
        let gain = (limit / 2).min(full_speed / 2 - clients);
        let live_bytes =
            (COUNTERS - FIRST_LIVE_COUNTER) as u64 * self.live_object_bytes() + self.bulk_bytes();
        let mut took_us = us(self.longest_file() + live_bytes, speed);
        for _ in 0..self.options.data_nodes() {
            took_us += us(self.longest_file() + 5 * live_bytes, speed);
            took_us += us(took_us * clients / SECOND_US, gain);
        }
        2 * took_us + DECISIONS_US
    }

    /// With a low rate, a large database would only make the run long.
    fn live_object_bytes(&self) -> u64 {
        LARGEST_BYTES / if self.options.busy == Some(BusyWork::PackAtLowRate) { 32 } else { 2 }
    }

    fn bulk_bytes(&self) -> u64 {
        self.busy.bulk_writer.map_or(0, |(_, bytes)| bytes as u64)
    }

    /// A small commit may wait for a large one, and for two batches of a disk: the running one and its own. Each batch
    /// may have bytes for the next file.
    fn small_commit_us(&self) -> u64 {
        DELAYS_US + self.commit_us(self.bulk_bytes()) + 2 * self.rechain_us(BACKGROUND_BYTES)
    }

    /// What an election adds to that. It waits until a large commit is durable and has reached the new file.
    fn election_us(&self) -> u64 {
        let bytes = self.bulk_bytes();
        let rounds_us = ELECTION_ROUNDS * DELAYS_US + REPORT_GRACE_US;
        rounds_us + self.commit_us(bytes) + self.rechain_us(bytes)
    }

    /// Each byte is read and written.
    fn rechain_us(&self, bytes: u64) -> u64 {
        physics::job_us(2 * bytes, self.speeds().disk)
    }

    /// Checks the time of a commit of the small writer, which is acknowledged now.
    pub(super) fn check_small_commit(&mut self, sent_at: u64) {
        if self.options.busy.is_none() {
            return;
        }
        self.busy.small_commits += 1;
        let election_us = self.election_us();
        let meets_election = self.fences.last().is_some_and(|(at, _)| sent_at < at + election_us);
        let allowed_us = self.small_commit_us() + if meets_election { election_us } else { 0 };
        assert!(
            self.now - sent_at <= allowed_us,
            "violated WorkHarmsNobody: a small commit took {} ms beside the work; {} ms are allowed",
            (self.now - sent_at) / 1000,
            allowed_us / 1000
        );
    }

    /// Most work ends with an election, so the commit that has waited for it is acknowledged only after the work.
    fn await_small_commits(&mut self) {
        let wanted = self.busy.small_commits + 2;
        let end = self.now + self.commit_within_us();
        assert!(
            self.until(end, |world| world.busy.small_commits >= wanted),
            "violated WorkHarmsNobody: small commits do not continue after the work;{}",
            self.ledger.describe()
        );
    }

    /// Waits until the work is done, and reads the status of every node meanwhile.
    fn await_work(&mut self, what: &str, within_us: u64, mut is_done: impl FnMut(&World) -> bool) {
        let began = self.now;
        while !is_done(self) {
            assert!(
                self.now < began + within_us,
                "violated WorkEnds: {what} has not ended after {} s;{}",
                within_us / SECOND_US,
                self.ledger.describe()
            );
            self.until(self.now + LOOK_EVERY_US, |_| false);
            (0..self.options.nodes).for_each(|node| self.check_nobody_is_accused(node));
        }
        self.trace.line(format_args!(
            "{what} took {} of {} ms",
            (self.now - began) / 1000,
            within_us / 1000
        ));
    }

    fn check_nobody_is_accused(&self, asked: usize) {
        if Some(asked) == self.busy.absent {
            return;
        }
        let down = self.subjects_of("node_down", asked);
        assert!(
            down.iter().all(|node| Some(*node) == self.busy.absent),
            "violated WorkHarmsNobody: n{} takes the nodes {down:?} for down (counted from 0)",
            asked + 1
        );
        let behind = self.subjects_of("falling_behind", asked);
        assert!(
            behind.iter().all(|node| self.busy.slow_disk.is_some_and(|(slow, _)| slow == *node)),
            "violated WorkEnds: n{} says that the nodes {behind:?} (counted from 0) cannot gain, although they can",
            asked + 1
        );
    }

    // ---- looking and asking ----

    /// The nodes that have this problem in the status of the node `asked`.
    fn subjects_of(&self, code: &str, asked: usize) -> Vec<usize> {
        let problems =
            self.read_status(asked).into_iter().flat_map(|report| report.status.problems);
        let names =
            problems.filter(|problem| problem.code == code).filter_map(|problem| problem.subject);
        names.filter_map(|name| Some(name.strip_prefix('n')?.parse::<usize>().ok()? - 1)).collect()
    }

    /// Returns the present generation.
    fn request_pack(&mut self, master: usize) -> u64 {
        self.ask(master, Verb::Pack(Pack { verb: PackVerb::Start.into() }));
        self.generation_of(master)
    }

    fn stop_for_a_while(&mut self, node: usize) {
        self.busy.absent = Some(node);
        self.dies(node, false, u64::MAX / 2);
    }

    fn generation_of(&self, node: usize) -> u64 {
        self.ledger.current(node).map_or(0, |(generation, _)| generation)
    }

    fn all_are_past(&self, generation: u64) -> bool {
        (0..self.options.data_nodes()).all(|node| self.generation_of(node) > generation)
    }

    fn has_caught_up(&self, node: usize, master: usize) -> bool {
        let seq = self.ledger.current(node).map_or(0, |(_, tip)| self.ledger.txs[&tip].seq);
        let committed = self.ledger.committed_top.map_or(0, |(seq, _)| seq);
        self.generation_of(node) == self.generation_of(master) && seq + LAG_MAX >= committed
    }
}
