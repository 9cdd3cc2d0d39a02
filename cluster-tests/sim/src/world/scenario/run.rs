//! How the run of a story begins and ends.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use super::{CrashAt, Hooks, Scenario};
use crate::trace::Trace;
use crate::world::{Event, World, first_files};
use crate::{Options, Report, panic_message};

/// Lines of the trace that a failed test prints.
const TAIL_LINES: usize = 150;

pub type Story = fn(&mut Setup);

/// Runs the story with so many seeds. `SIM_SEED` selects a single one instead, and `SIM_ECHO` prints every event.
///
/// # Panics
/// If a run fails, or if more than `may_miss` runs miss their situation.
pub fn check(story: Story, seeds: u64, may_miss: usize) {
    let (seeds, may_miss) = match std::env::var("SIM_SEED") {
        Ok(seed) => (vec![seed.parse().expect("SIM_SEED is a number")], 0),
        Err(_) => (Vec::from_iter(0..seeds), may_miss),
    };
    assert!(may_miss < seeds.len(), "at least one seed must reach the situation");
    let mut misses = Vec::new();
    for seed in seeds {
        let Outcome { report, missed, .. } = Setup::new(seed).run(story);
        assert!(report.violation.is_none(), "{}", report.story(TAIL_LINES));
        if !missed.is_empty() {
            misses.push(format!("seed {seed} misses {missed:?}"));
        }
    }
    assert!(
        misses.len() <= may_miss,
        "{}\nFor the trace of a seed, run this test with SIM_SEED=NUMBER SIM_ECHO=1",
        misses.join("\n")
    );
}

/// A run before its cluster starts. A test chooses the seed and the crash, and the story chooses the cluster.
pub struct Setup {
    seed: u64,
    pub(super) options: Options,
    pub(super) hooks: Hooks,
    /// Kept here, so that its trace outlives a panic of the story.
    cluster: Option<Scenario>,
}

/// The result of a run.
pub struct Outcome {
    pub report: Report,
    /// The situations and branches that the story expects, and that the run has not reached.
    pub missed: Vec<&'static str>,
    /// The number of changes of each node's disk since [`Scenario::begin_crash_points`].
    pub changes: Vec<u32>,
    /// Whether the crash happened, and its outcome differed from those of the other fates.
    pub has_crashed: bool,
}

/// The payload with which a run unwinds if it would only repeat another run.
pub(super) struct Abandoned;

impl Setup {
    pub fn new(seed: u64) -> Setup {
        let options = Options { faults: false, ..Options::default() };
        Setup { seed, options, hooks: Hooks::default(), cluster: None }
    }

    pub fn with_crash(mut self, crash: CrashAt) -> Setup {
        self.hooks.crash_point.crash = Some(crash);
        self
    }

    /// From the first crash point on, the disks report every sync as done, but sync no file.
    pub fn with_lying_disks(mut self) -> Setup {
        self.hooks.crash_point.has_lying_disks = true;
        self
    }

    /// Runs the story and the final checks. Never panics because of the cluster; a violation is in the report.
    pub fn run(mut self, story: Story) -> Outcome {
        let result = catch_unwind(AssertUnwindSafe(|| {
            story(&mut self);
            self.cluster.iter_mut().for_each(Scenario::finish);
        }));
        let panic = result.err().filter(|panic| !panic.is::<Abandoned>());
        let mut cluster = self.cluster.expect("a story starts a cluster");
        let crash_point = std::mem::take(&mut cluster.hooks().crash_point);
        let Scenario { world, expected_branches, mut missed, .. } = cluster;
        let report = world.report(self.seed, panic.map(panic_message));
        missed
            .extend(expected_branches.iter().filter(|name| !report.sometimes.contains_key(*name)));
        let has_crashed = crash_point.has_happened && !crash_point.is_moot;
        Outcome { report, missed, changes: crash_point.changes, has_crashed }
    }

    // ---- for stories ----

    /// For a story that makes random choices of its own.
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// Adds a spare host, and makes the checkers expect that members change.
    pub fn changing_members(&mut self) -> &mut Setup {
        self.options.spares = 1;
        self
    }

    /// The configuration says that this node may never be master.
    pub fn never_master(&mut self, node: usize) -> &mut Setup {
        self.hooks.never_master = Some(node);
        self
    }

    /// The disks have a size, and the nodes have reserves on them.
    pub fn with_reserves(&mut self) -> &mut Setup {
        self.options.disk_bytes = Options::with_full_disks().disk_bytes;
        self.options.has_reserves = true;
        self
    }

    /// The disks have this size, and the nodes watch their space as shipped.
    pub fn with_disks_of_mib(&mut self, mib: u64) -> &mut Setup {
        self.options.disk_bytes = Some(mib << 20);
        self.options.has_real_sizes = true;
        self.with_shipped_wait_limit()
    }

    /// A client may wait for a minute before its node disconnects it.
    pub fn with_shipped_wait_limit(&mut self) -> &mut Setup {
        self.options.wait_max_ms = 60_000;
        self
    }

    pub fn with_wait_limit(&mut self, limit: Duration) -> &mut Setup {
        self.options.wait_max_ms = limit.as_millis() as u64;
        self.options.proxy_wait_max_ms = self.options.wait_max_ms;
        self
    }

    /// Nodes look for stalled links. They send pulses, so they are heard even while their heartbeats do not arrive.
    pub fn detecting_stalls(&mut self) -> &mut Setup {
        self.options.pulses = true;
        self
    }

    /// The last of the nodes is a witness.
    pub fn with_witness(&mut self) -> &mut Setup {
        self.options.witness = true;
        self
    }

    /// Nodes and clients are as patient as slow links need.
    pub fn for_slow_links(&mut self) -> &mut Setup {
        self.detecting_stalls().with_shipped_wait_limit()
    }

    /// Adds a proxy. Clients reach it as the host after the last node.
    pub fn with_proxy(&mut self) -> &mut Setup {
        self.options.proxies = 1;
        self
    }

    /// The memory of each node, and then of the proxy, allows commits of this length.
    pub fn with_memory_for_commits_of(&mut self, bytes: &[u64]) -> &mut Setup {
        self.options.commit_bytes_by_host = bytes.to_vec();
        self
    }

    /// The first members import a file to which stock Durus has committed.
    pub fn importing_used_file(&mut self) -> &mut Setup {
        self.hooks.import = Some(first_files::used_plain_file());
        self
    }

    /// Raft logs are rewritten after this many entries.
    pub fn compacting_every(&mut self, entries: u64) -> &mut Setup {
        self.options.compact_every = Some(entries);
        self
    }

    /// Starts the cluster, and waits for its first master.
    pub fn start_voters(&mut self, count: usize) -> &mut Scenario {
        let cluster = self.schedule_starts(count);
        cluster.wait_until("there is a master", |cluster| cluster.ledger().master().is_some());
        cluster
    }

    /// Starts node 0 as the only member, and node 1 as a spare host. Returns before either has touched its disk.
    pub fn start_single_node(&mut self) -> &mut Scenario {
        self.changing_members().schedule_starts(1)
    }

    /// Starts node 0 as the only voter, and adds node 1 as its learner.
    pub fn start_voter_and_learner(&mut self) -> &mut Scenario {
        let cluster = self.start_single_node();
        cluster.commit(2);
        cluster.add_learner();
        cluster
    }

    /// Starts nodes that import a plain file without objects. Returns before any of them has touched its disk.
    pub fn start_importing_voters(&mut self, count: usize) -> &mut Scenario {
        self.hooks.import = Some(first_files::plain_file(1));
        self.schedule_starts(count)
    }

    fn schedule_starts(&mut self, nodes: usize) -> &mut Scenario {
        assert!(
            nodes + self.options.spares > 1,
            "a story knows the roles from messages, so it needs several nodes"
        );
        assert!(self.cluster.is_none(), "a story starts only one cluster");
        let options = Options { nodes, clients: nodes, ..self.options.clone() };
        let trace = Trace::new(std::env::var("SIM_ECHO").is_ok());
        let mut world = World::new(self.seed, &options, trace);
        world.keep_generations = 1;
        world.queues.held_bytes_max = self.hooks.held_bytes_max;
        if !options.has_real_sizes {
            // The base then has a few blocks, so that there is a crash point before each of them.
            world.block_bytes = 1024;
        }
        self.hooks.crash_point.changes = vec![0; world.hosts.len()];
        world.scenario = Some(std::mem::take(&mut self.hooks));
        for node in 0..world.hosts.len() {
            world.at(1000 * node as u64, Event::Start { node, down: 0 });
        }
        world.begin_proxies();
        world.clients.iter_mut().for_each(|client| client.quiet = true);
        self.cluster.insert(Scenario {
            world,
            absent: BTreeSet::new(),
            is_paused: false,
            expected_branches: Vec::new(),
            missed: Vec::new(),
        })
    }
}

impl Scenario {
    fn finish(&mut self) {
        self.hooks().crash_point.is_counting = false;
        let world = &mut self.world;
        world.come_to_rest();
        let do_all_take_part = (0..world.hosts.len()).all(|node| world.takes_part(node));
        assert!(
            do_all_take_part || world.options.voters_change(),
            "a node takes no part after a crash on a sound disk"
        );
    }
}
