//! The clients of the busy world. One stores much, in commits of one size, and another makes small commits. They use
//! the master, or the proxies if there are any. A reader then shares a proxy with the bulk writer. A further client of
//! the master changes a tree of objects, and links garbage again.

use packmaster_core::control::canonicalize_user_input;
use packmaster_proto::admin::ConfigSet;
use packmaster_proto::admin::admin_request::Verb;

use super::SECOND_US;
use crate::BusyWork;
use crate::client::{COUNTERS, FILLER_BYTES_MAX, Pace};
use crate::physics::{LARGEST_BYTES, mb, us};
use crate::switches::{COMMIT_BYTES, LOAD_BYTES_PER_S};
use crate::world::World;

const BULK_COUNTER: usize = 0;
const SMALL_COUNTER: usize = 1;
/// The counters from this one on only make the database large.
const FIRST_LIVE_COUNTER: usize = 2;
/// The answers that a client waits for in one transaction, and about the time that they take without its bytes.
const ANSWERS_PER_COMMIT: u64 = 3;
const COMMIT_US: u64 = 8000;
const SMALL_WRITER_REST_US: u64 = 60_000;
const READER_REST_US: u64 = 100_000;
const TREE_WRITER_REST_US: u64 = 100_000;
/// The commits with which the tree grows before the load begins.
const FIRST_TREE_COMMITS: u64 = 150;
/// About the size of the tree's live objects at most.
const TREE_BYTES: u64 = 16_000;

#[derive(Clone, Copy)]
pub(super) struct Load {
    pub(super) bulk_writer: usize,
    pub(super) small_writer: usize,
    tree_writer: usize,
    pub(super) commit_bytes: u64,
    /// By how much the file grows in a second while nothing is slow.
    pub(super) bytes_per_s: u64,
}

impl Load {
    /// The longest commit of the bulk writer. Only on a slow part does the difference matter.
    pub(super) fn commit_bytes_max(self) -> u64 {
        self.commit_bytes + FILLER_BYTES_MAX as u64
    }
}

impl World {
    /// Returns when the load is steady.
    pub(super) fn start_load(&mut self, work: BusyWork) {
        let master = self.last_master();
        self.store_live_objects(master);
        let tree_writer = self.grow_tree(master);
        let is_slow = work == BusyWork::PackAtLowRate;
        let sizes = &COMMIT_BYTES[..if is_slow { 3 } else { 4 }];
        let commit_bytes =
            self.options.course.commit_bytes.unwrap_or_else(|| sizes[self.rng.index(sizes.len())]);
        let period_us = us(commit_bytes, LOAD_BYTES_PER_S / if is_slow { 4 } else { 1 });
        let (bulk_home, small_home) = match self.options.proxies {
            0 => (master, master),
            proxies => (self.hosts.len(), self.hosts.len() + proxies - 1),
        };
        let bulk_rest_us = period_us.saturating_sub(COMMIT_US) / ANSWERS_PER_COMMIT;
        let bulk_writer = self.add_steady_client(bulk_home, BULK_COUNTER, bulk_rest_us);
        let small_writer = self.add_steady_client(small_home, SMALL_COUNTER, SMALL_WRITER_REST_US);
        if self.options.proxies > 0 {
            self.add_reader(bulk_home);
        }
        let load = Load { bulk_writer, small_writer, tree_writer, commit_bytes, bytes_per_s: 0 };
        self.busy.load = Some(load);
        self.busy.are_processors_busy = work == BusyWork::PackOnBusyProcessors;
        if is_slow {
            let value = format!("{}B", self.busy.job_rate.insert(mb(4)));
            canonicalize_user_input("pack.rate", &value).expect("a rate that the node accepts");
            self.ask(master, Verb::ConfigSet(ConfigSet { name: "pack.rate".into(), value }));
        }
        let bytes_per_s = self.measure_load(bulk_writer, period_us);
        assert!(bytes_per_s >= mb(2), "the clients write only {bytes_per_s} bytes a second");
        self.busy.load = Some(Load { bytes_per_s, ..load });
        self.watched = Some(small_writer);
        self.trace.line(format_args!(
            "{work:?} beside {bytes_per_s} bytes a second in commits of {commit_bytes}"
        ));
    }

    pub(super) fn load(&self) -> Load {
        self.busy.load.expect("the clients write")
    }

    /// The size of this client's commits, if it is the bulk writer.
    pub(in crate::world) fn bulk_bytes_of(&self, client: usize) -> Option<u64> {
        self.busy.load.filter(|load| load.bulk_writer == client).map(|load| load.commit_bytes)
    }

    /// Adds a client that syncs and reads the small writer's object, again and again.
    pub(super) fn add_reader(&mut self, home: usize) -> usize {
        let reader = self.add_steady_client(home, SMALL_COUNTER, READER_REST_US);
        self.clients[reader].only_reads = true;
        reader
    }

    /// A writer whose node has died connects to the master, as soon as there is one.
    pub(super) fn move_writers_from_dead_node(&mut self) {
        let (load, master) = (self.load(), self.last_master());
        for writer in [load.bulk_writer, load.small_writer, load.tree_writer] {
            let client = &mut self.clients[writer];
            if client.connection.is_none() && (self.options.proxies == 0 || client.works_on_tree) {
                client.probing = Some(master);
            }
        }
    }

    pub(super) fn bytes_to_keep(&self) -> u64 {
        let counters_bytes = (COUNTERS - FIRST_LIVE_COUNTER) as u64 * self.live_object_bytes();
        counters_bytes + TREE_BYTES + self.load().commit_bytes
    }

    /// With a low rate, a large database would only make the run long.
    fn live_object_bytes(&self) -> u64 {
        LARGEST_BYTES / if self.options.busy == Some(BusyWork::PackAtLowRate) { 32 } else { 2 }
    }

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

    /// Returns the client that goes on changing the tree.
    pub(in crate::world) fn grow_tree(&mut self, home: usize) -> usize {
        let index = self.add_probe(home);
        (self.clients[index].works_on_tree, self.clients[index].pace) =
            (true, Some(Pace::default()));
        self.until(self.now + 30 * SECOND_US, |world| {
            world.clients[index].commits_here >= FIRST_TREE_COMMITS
        });
        self.clients[index].rest_us = TREE_WRITER_REST_US;
        index
    }

    fn add_steady_client(&mut self, home: usize, counter: usize, rest_us: u64) -> usize {
        let index = self.add_probe(home);
        let client = &mut self.clients[index];
        (client.only_counter, client.pace) = (Some(counter), Some(Pace::default()));
        client.rest_us = rest_us;
        index
    }

    /// Measures from one commit of the bulk writer to a later one.
    fn measure_load(&mut self, bulk_writer: usize, period_us: u64) -> u64 {
        let await_commit = |world: &mut World| {
            let commits = world.clients[bulk_writer].commits_here;
            world.until(world.now + 5 * period_us + SECOND_US, |world| {
                world.clients[bulk_writer].commits_here > commits
            });
        };
        await_commit(self);
        let (began, bytes) = (self.now, self.longest_file());
        self.until(began + 2 * SECOND_US, |_| false);
        await_commit(self);
        (self.longest_file() - bytes) * SECOND_US / (self.now - began)
    }
}
