//! Work that takes time in proportion to its bytes: steps of the core, network links, disks, and slow readers.
//! `physics` has the rates.
//!
//! At the end of a run with speeds, one client stores a large transaction while another one stores small ones, and
//! there are no faults. The large commit must take about the time that its bytes take. The small ones must not wait
//! long, and there must be no election.

use packmaster_core::node::{Action, Input, PollTiming};
use packmaster_core::types::Now;
use packmaster_proto::control::Lane;

use super::busy::STARVED_SHARE;
use super::host::Process;
use super::{Event, World};
use crate::client::{Client, HEAP_BYTES};
use crate::physics::{LARGE_BYTES, LARGEST_BYTES, SpeedUp, TOLD_PER_S, us};
use crate::rng::Rng;
use crate::{Options, physics};

/// A round of steps that takes less time than this counts as taking none, in microseconds.
const FELT_US: u64 = 200;
/// Interval of the nodes' heartbeats, in microseconds.
const BEAT_US: u64 = 50_000;
const JOB_STEP_US_MIN: u64 = 200;
/// Number of bytes that a node reads from a client at once: half a megabyte in production.
const READ_BYTES: usize = 2048;
/// Messages longer than this count as still in flight when their connection is lost.
const SHORT_BYTES: u64 = 1000;
/// A message of at most this length has no object data, and so has its real size. A slow link does not delay it.
const ENVELOPE_BYTES: u64 = 250;
/// Of 1,000 clients, this many read slowly.
const SLOW_PERMILLE: u64 = 250;
/// Number of unreferenced new objects in the last large transaction, which the next pack removes. Sending a client
/// invalidations for all of them in one step would take too long.
const HEAP: usize = 2 * (TOLD_US_MAX * TOLD_PER_S / 1_000_000) as usize;
/// Maximum time that a step may spend on sending invalidations to clients, in microseconds.
const TOLD_US_MAX: u64 = 10_000;
/// Time that a large commit may take in addition to the time for its bytes, in microseconds.
const BESIDES_US: u64 = 2_000_000;
/// Elections that happen because the master seems to be gone.
const ELECTIONS: [&str; 5] = [
    "election: silence",
    "election: stall",
    "election: closed connections",
    "election: not opened",
    "election: the master is failing",
];

/// Creates the clients of a run.
pub(super) fn clients(options: &Options, rng: &mut Rng) -> Vec<Client> {
    let mut clients: Vec<Client> =
        (0..options.clients).map(|id| Client::new(id as u64 + 1)).collect();
    clients.iter_mut().for_each(|client| client.computes = options.computed_values);
    clients.iter_mut().for_each(|client| client.passes_oids = options.passed_oids);
    if options.tears {
        clients.iter_mut().for_each(|client| client.padding_bytes = 4 * crate::disk::SECTOR);
    }
    if options.physics.is_some() {
        clients.iter_mut().for_each(|client| client.reads_slowly = rng.chance(SLOW_PERMILLE));
    }
    clients
}

#[derive(Default)]
pub(super) struct RunningWrite {
    pub bytes: u64,
    pub left_us: u64,
}

/// What the core does in one round of steps, and how long that takes.
pub(super) struct CoreRoundTimer {
    timed: bool,
    pub took_us: u64,
    inputs: u64,
    longest_us: u64,
}

impl CoreRoundTimer {
    /// Begins a round, which takes no time unless it is `timed`.
    pub fn new(timed: bool) -> CoreRoundTimer {
        CoreRoundTimer { timed, took_us: 0, inputs: 0, longest_us: 0 }
    }

    pub fn step(
        &mut self,
        process: &mut Process,
        now: Now,
        input: Input,
        poll: PollTiming,
        out: &mut Vec<Action>,
    ) {
        let Process { recorder, core, .. } = process;
        recorder.step(core, now, input, poll, out);
        core.check_invariants();
        if !self.timed {
            return;
        }
        let step_us = physics::step_us(core.work());
        let told_us = physics::told_us(core.work());
        assert!(
            told_us <= TOLD_US_MAX,
            "violated StepBounded: one step tells clients of changes for {} ms: {:?}",
            told_us / 1000,
            core.work()
        );
        self.inputs += 1;
        self.took_us += step_us;
        self.longest_us = self.longest_us.max(step_us);
    }

    pub fn is_felt(&self) -> bool {
        self.took_us >= FELT_US
    }
}

impl World {
    /// Counts rare cases for coverage. `passed` is true if the core's deadline came during this round.
    pub(super) fn note_round(&mut self, round: &CoreRoundTimer, passed: bool) {
        if round.longest_us > BEAT_US {
            self.count("step longer than a beat");
        }
        if round.inputs > 2 && passed {
            self.count("deadline passed among several inputs");
        }
    }

    // ---- network links ----

    pub(super) fn note_line(&mut self, takes_us: u64) {
        if self.options.physics.is_some() && takes_us > BEAT_US {
            self.count("line busy with one message for longer than a beat");
        }
    }

    /// How long a message occupies its lane, in microseconds.
    pub(super) fn lane_us(
        &self,
        way: (usize, usize),
        lane: Lane,
        bytes: impl FnOnce() -> u64,
    ) -> u64 {
        // Heartbeats have their real size here, while transactions are much smaller. They would fill slow links.
        if !physics::carries_data(lane) {
            return 0;
        }
        if self.options.physics.is_none() && self.narrow.is_none() {
            return 0;
        }
        let bytes = bytes();
        self.line_us(way, bytes).max(self.narrow.map_or(0, |narrow| us(bytes, narrow)))
    }

    /// How long a message takes from one node or proxy to another, in microseconds.
    pub(super) fn line_us(&self, way: (usize, usize), bytes: u64) -> u64 {
        let Some(physics) = self.options.physics else { return 0 };
        us(bytes, if bytes > ENVELOPE_BYTES { self.link_rate(way) } else { physics.line })
    }

    /// Lets the messages that are under way continue at the link's present rate.
    pub(super) fn speed_up_link(&mut self, way: (usize, usize), old_bytes_per_s: u64) {
        let new_bytes_per_s = self.link_rate(way);
        let speed_up = SpeedUp { at_us: self.now, old_bytes_per_s, new_bytes_per_s };
        if new_bytes_per_s == old_bytes_per_s {
            return;
        }
        if way.0.max(way.1) < self.hosts.len() {
            self.speed_up_lanes(way, speed_up);
        } else {
            self.speed_up_proxy_links(way, speed_up);
        }
    }

    /// Whether a message was lost with the connection that carried it.
    pub(super) fn is_lost_with_connection(&self, bytes: impl FnOnce() -> u64) -> bool {
        self.narrow.is_some() || self.options.physics.is_some() && bytes() > SHORT_BYTES
    }

    // ---- clients ----

    /// The rate at which this client reads, in bytes per second. `None`: unlimited.
    fn takes(&self, client: usize) -> Option<u64> {
        let physics = self.options.physics?;
        Some(if self.clients[client].reads_slowly { physics.slow_reader } else { physics.client })
    }

    /// How long a client needs to read an answer after all earlier ones.
    pub(super) fn taken_us(&mut self, client: usize, bytes: usize) -> u64 {
        let Some(rate) = self.takes(client) else { return 0 };
        let takes_us = us(bytes as u64, rate);
        if takes_us > BEAT_US && self.clients[client].reads_slowly {
            World::add(&mut self.faults, "client reads slowly", 1);
        }
        self.clients[client].until_free(self.now) + takes_us
    }

    /// The time until a client has read everything that was sent to it.
    pub(super) fn until_taken(&mut self, node: usize, conn: u64) -> u64 {
        let Some(&client) = self.process(node).conns.get(&conn) else { return 0 };
        match self.options.physics {
            Some(_) => self.clients[client].until_free(self.now),
            None => 0,
        }
    }

    /// Splits what a client sends into the parts that its node reads, each with the time until it arrives.
    pub(super) fn parts(&self, bytes: Vec<u8>) -> Vec<(u64, Vec<u8>)> {
        let Some(physics) = self.options.physics.filter(|_| bytes.len() > READ_BYTES) else {
            return vec![(0, bytes)];
        };
        let mut sent = 0;
        let part = |part: &[u8]| {
            sent += part.len() as u64;
            (us(sent, physics.client), part.to_vec())
        };
        bytes.chunks(READ_BYTES).map(part).collect()
    }

    /// Pauses or resumes a node's reading from a client.
    pub(super) fn read_client(&mut self, node: usize, conn: u64, on: bool) {
        // If speeds are not simulated, no client sends enough for a pause to matter.
        if self.options.physics.is_none() {
            return;
        }
        if !on {
            self.process(node).unread.entry(conn).or_default();
            return self.count("client that is not read for a while");
        }
        let life = self.hosts[node].life;
        for bytes in self.process(node).unread.remove(&conn).unwrap_or_default() {
            self.arrive_at_node(node, life, conn, bytes);
        }
    }

    /// Checks that a client was not disconnected for exceeding a limit other than a timeout, since the simulated
    /// clients never exceed one.
    pub(super) fn is_fair_close(&self, client: usize, reason: &str, limit: Option<&'static str>) {
        let of_time = ["wait_max", "command_max"];
        assert!(
            limit.is_none_or(|limit| of_time.contains(&limit)) || self.is_commit_oversized(client),
            "violated FairLimits: c{} was disconnected, but has exceeded no limit: {reason}",
            self.clients[client].id
        );
    }

    /// Sometimes makes the client's next commit a large one.
    pub(super) fn perhaps_large(&mut self, client: usize) {
        if let Some(bytes) = self.bulk_bytes_of(client) {
            self.clients[client].large_commit = bytes as usize;
        }
        let Some(physics) = self.options.physics.filter(|_| !self.mending) else { return };
        if !self.rng.chance(physics.large_permille) {
            return;
        }
        // Every power of two is equally likely, for example 32 to 64 KB and 64 to 128 KB.
        let bytes = LARGEST_BYTES >> self.rng.below(4);
        self.clients[client].large_commit = self.rng.between(bytes / 2, bytes) as usize;
    }

    pub(super) fn note_large(&mut self, client: usize) {
        if self.clients[client].sending_bytes >= LARGE_BYTES {
            self.count("large transaction acknowledged");
        }
    }

    // ---- disks ----

    /// How long the disk needs to write the tasks that wait for it.
    pub(super) fn write_waiting_us(&mut self, node: usize) -> u64 {
        if self.options.physics.is_none() {
            return 0;
        }
        let process = self.process(node);
        let batch = process.tasks[..process.batch].iter();
        let bytes = batch.map(|(_, task)| physics::disk_bytes(task)).sum();
        // A job takes half of the disk.
        let is_shared = self.options.busy.is_some() && !self.process(node).jobs.is_empty();
        let takes_us = us(bytes, self.disk_rate(node)) * if is_shared { 2 } else { 1 };
        if takes_us > BEAT_US {
            self.count("disk writes for longer than a beat");
        }
        takes_us
    }

    /// The bytes that the node has given to its disk, and that are not written yet.
    pub(super) fn unwritten_bytes(&self, node: usize) -> u64 {
        let tasks = self.hosts[node].process.iter().flat_map(|process| &process.tasks);
        tasks.map(|(_, task)| physics::disk_bytes(task)).sum()
    }

    /// The batch of tasks that the node's disk is writing.
    pub(super) fn running_write(&self, node: usize) -> RunningWrite {
        let host = &self.hosts[node];
        let is_end = |event: &Event| match event {
            Event::DiskRun { node: of, life } => (*of, *life) == (node, host.life),
            _ => false,
        };
        let end_us =
            self.queue.iter().find(|(_, event)| is_end(event)).map(|((at_us, _), _)| *at_us);
        let Some((process, end_us)) = host.process.as_ref().zip(end_us) else {
            return RunningWrite::default();
        };
        let bytes = process
            .tasks
            .iter()
            .take(process.batch)
            .map(|(_, task)| physics::disk_bytes(task))
            .sum();
        RunningWrite { bytes, left_us: end_us - self.now }
    }

    /// Lets the write and the jobs that are under way continue at the disk's present rate.
    pub(super) fn speed_up_disk(&mut self, node: usize, old_bytes_per_s: u64) {
        let new_bytes_per_s = self.disk_rate(node);
        let speed_up = SpeedUp { at_us: self.now, old_bytes_per_s, new_bytes_per_s };
        self.speed_up_events(speed_up, |event| match event {
            Event::DiskRun { node: of, .. }
            | Event::JobStep { node: of, .. }
            | Event::JobReport { node: of, .. } => *of == node,
            _ => false,
        });
    }

    /// How long a step of a job takes that reads and writes so many bytes. None if that time is random in this world.
    pub(super) fn job_step_us(&self, node: usize, bytes: u64, is_urgent: bool) -> Option<u64> {
        self.options.busy?;
        let is_starved = self.busy.are_processors_busy && !is_urgent;
        let step_us = JOB_STEP_US_MIN + physics::job_us(bytes, self.disk_rate(node));
        Some(step_us * if is_starved { STARVED_SHARE } else { 1 })
    }

    // ---- expected durations ----

    /// The time until all unanswered commits are done, and a node has fetched a whole file.
    pub(super) fn backlog_us(&self) -> u64 {
        let Some(physics) = self.options.physics else { return 0 };
        let waits = self.clients.iter().filter(|client| client.awaits_commit().is_some());
        let bytes: u64 = waits.map(|client| client.sending_bytes).sum();
        self.commit_us(bytes) + us(self.longest_file(), physics.line.min(physics.disk))
    }

    /// The time that a commit's bytes take while nothing is slow.
    pub(super) fn commit_us(&self, bytes: u64) -> u64 {
        self.options.physics.expect("the machines have a speed").commit_us(bytes)
    }

    pub(super) fn last_large(&mut self) {
        if self.options.physics.is_none() || self.scenario.is_some() || self.options.busy.is_some()
        {
            return;
        }
        // The bound is for free lines, and the commits of clients that have left may still be on them.
        if self.queued_us() > BEAT_US {
            self.until(self.now + self.queued_us(), |_| false);
        }
        let homes: Vec<usize> =
            (0..self.hosts.len()).filter(|node| self.takes_part(*node)).collect();
        let first = self.clients.len();
        for counter in 0..2 {
            let mut client = Client::new(3000 + counter as u64);
            client.probing = Some(homes[self.rng.index(homes.len())]);
            client.only_counter = Some(counter);
            self.clients.push(client);
            self.turn(first + counter, 1000);
        }
        let (large, small) = (first, first + 1);
        let ready = |world: &mut World| {
            world.clients[first..].iter().all(|client| client.commits_here > 0 && client.is_idle())
        };
        // A pack may switch generations meanwhile.
        let end = self.now + self.commit_within_us();
        if !self.until(end, ready) {
            panic!(
                "violated Liveness: two clients cannot commit in a healthy cluster;{}",
                self.ledger.describe()
            );
        }
        let elections = |world: &World| -> u64 {
            ELECTIONS.iter().filter_map(|what| world.sometimes.get(what)).sum()
        };
        let (before, began) = (elections(self), self.now);
        self.clients[large].large_commit = LARGEST_BYTES as usize - HEAP * HEAP_BYTES;
        self.clients[large].heap = HEAP;
        self.clients[large].commits_here = 0;
        self.slowest_us = 0;
        self.watched = Some(small);
        let allowed_us = BESIDES_US + self.commit_us(LARGEST_BYTES);
        let done = |world: &mut World| world.clients[large].commits_here > 0;
        // If a pack switches to a new generation, the commit is sent again and gets its full time again.
        let mut switches = self.fences.len();
        let mut is_done = self.until(began + allowed_us, done);
        while !is_done && self.fences.len() > switches {
            switches = self.fences.len();
            is_done = self.until(self.now + allowed_us, done);
        }
        let took_us = self.now - began;
        self.trace.line(format_args!(
            "{LARGEST_BYTES} bytes were stored in {} ms; {} ms are allowed; the slowest small commit took {} ms",
            took_us / 1000,
            allowed_us / 1000,
            self.slowest_us / 1000
        ));
        assert!(
            is_done,
            "violated CommitsInTimeOfBytes: {LARGEST_BYTES} bytes are not stored after {} ms;{}",
            took_us / 1000,
            self.ledger.describe()
        );
        let elections = elections(self) - before;
        assert!(
            elections == 0,
            "violated ProgressIsPatience: {elections} elections for a large commit in a healthy cluster"
        );
        assert!(
            self.slowest_us <= allowed_us,
            "violated SmallBesideLarge: a small commit took {} ms beside a large one; {} ms are allowed",
            self.slowest_us / 1000,
            allowed_us / 1000
        );
        self.count("large transaction beside small ones");
        self.watched = None;
        self.rest_equal();
    }

    // ---- after a pack ----

    /// Connects a client to each node. These clients stay connected.
    pub(super) fn connect_observers(&mut self) -> Vec<usize> {
        if self.options.physics.is_none() {
            return Vec::new();
        }
        let first = self.clients.len();
        for node in 0..self.hosts.len() {
            let mut client = Client::new(4000 + node as u64);
            client.probing = Some(node);
            self.clients.push(client);
        }
        let observers: Vec<usize> = (first..self.clients.len()).collect();
        self.go_on(&observers);
        observers.iter().for_each(|client| self.clients[*client].told_most = 0);
        observers
    }

    /// Lets each of these clients learn what the pack has removed, and commit.
    pub(super) fn go_on_after_pack(&mut self, observers: &[usize]) {
        if observers.is_empty() {
            return;
        }
        self.go_on(observers);
        let told = observers.iter().map(|client| self.clients[*client].told_most).max();
        assert!(
            told.is_none_or(|told| told < HEAP / 2),
            "violated ToldWhatItMayHave: after a pack a client was told of {told:?} objects, most of which it never had"
        );
        self.count("clients that stayed over a pack");
        self.rest_equal();
    }

    fn go_on(&mut self, clients: &[usize]) {
        for client in clients {
            self.clients[*client].change();
            self.turn(*client, 1000);
        }
        let done = |world: &mut World| {
            clients.iter().all(|client| world.clients[*client].plans_are_done())
        };
        let end = self.now + BESIDES_US + self.backlog_us();
        let is_done = self.until(end, done);
        assert!(
            is_done,
            "violated Liveness: clients cannot commit before or after a pack;{}",
            self.ledger.describe()
        );
    }
}
