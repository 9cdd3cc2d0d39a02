//! The end of a run whose clients never pause (`load`). Meanwhile the cluster has to do one piece of `work`, while
//! parts become slow and processes end (`hardships`). `switches` draws all that for a seed. All speeds and sizes have
//! the proportions that they have in production.
//!
//! `bounds` has the properties WorkEnds and WorkHarmsNobody, and what a hardship excuses. `catch_up` compares what the
//! status says about lag with the truth in `lag`. `packs` checks that a pack wastes neither its work nor space.

mod bounds;
mod catch_up;
mod copies;
mod hardships;
mod lag;
mod load;
mod packs;
mod work;

pub(super) use copies::LIST_REQUEST;
pub(super) use hardships::HardshipEvent;

use super::{Event, World};
use crate::Options;
use crate::physics::ThroughputLimits;

/// A job of low priority gets this fraction of its speed where the processors are busy.
pub(super) const STARVED_SHARE: u64 = 8;
const LOOK_EVERY_US: u64 = 100_000;
const SECOND_US: u64 = 1_000_000;

#[derive(Default)]
pub(super) struct BusyWorld {
    /// Present while the clients write.
    load: Option<load::Load>,
    hardships: hardships::Hardships,
    excuses: bounds::Excuses,
    copies: copies::BusyCopies,
    lags: lag::Lags,
    catch_up: catch_up::CatchUpChecker,
    packs: packs::PackChecker,
    pub(super) are_processors_busy: bool,
    /// The setting `pack.rate`.
    job_rate: Option<u64>,
}

impl World {
    pub(super) fn last_busy_work(&mut self) {
        let Some(work) = self.options.busy else { return };
        // The requests that heal the faults also reset the settings.
        self.until(self.now.max(self.repaired_at + 7 * SECOND_US), |_| false);
        let Options { nodes, witness, proxies, archives, physics, course, .. } = &self.options;
        self.trace.line(format_args!(
            "FAULT plan: {work:?} on {nodes} nodes (witness: {witness}, proxies: {proxies}, archive: {archives}, \
             disks: {:?}): {course:?}",
            physics.map(|physics| physics.disk)
        ));
        self.start_load(work);
        if self.options.switches.is_some() {
            self.add_readers_at_nodes();
        }
        let before = self.count_upheavals();
        self.schedule_hardships();
        self.look_at_busy_world();
        self.watch_for(self.options.course.work_begins_us);
        let elections = self.do_work(work);
        self.outlast_hardships();
        self.check_upheavals(before, elections);
        self.await_small_commits();
        self.count("work beside clients that never pause");
        self.end_slowdowns();
        (self.busy, self.watched) = (BusyWorld::default(), None);
        self.rest_equal();
    }

    /// Runs ten times a second while the clients write.
    pub(super) fn look_at_busy_world(&mut self) {
        if self.busy.load.is_none() {
            return;
        }
        self.at(LOOK_EVERY_US, Event::BusyLook);
        self.restart_nodes_in_their_phases();
        self.note_hindered_nodes();
        self.move_writers_from_dead_node();
        self.note_excuses();
        self.look_at_copies();
        self.note_lags();
        self.check_files_have_owners();
        let members = (0..self.hosts.len())
            .filter(|node| *node < self.options.nodes || self.ledger.is_voter(*node));
        let reports =
            Vec::from_iter(members.filter_map(|node| Some((node, self.read_status(node)?))));
        reports.iter().for_each(|(node, report)| self.check_nobody_is_accused(*node, report));
        self.check_catch_up(&reports);
    }

    /// Lets the time pass.
    fn watch_for(&mut self, us: u64) {
        self.until(self.now + us, |_| false);
    }

    /// The nodes and spares that keep data.
    fn data_hosts(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|node| !self.ledger.is_witness(*node)).collect()
    }

    /// Whether these nodes are a majority of each set of voters that may be in force.
    fn is_majority(&self, is_counted: impl Fn(usize) -> bool) -> bool {
        self.ledger.possible_voters().all(|voters| {
            2 * voters.iter().filter(|node| is_counted(**node)).count() > voters.len()
        })
    }

    /// The speeds of all parts that are not slow.
    fn usual_speeds(&self) -> ThroughputLimits {
        self.options.physics.expect("the machines have a speed")
    }

    /// The node that was elected last. It may be down.
    fn last_master(&self) -> usize {
        self.ledger.master().unwrap_or(0)
    }

    fn generation_of(&self, node: usize) -> u64 {
        self.ledger.current(node).map_or(0, |(generation, _)| generation)
    }

    fn committed_seq(&self) -> u64 {
        self.ledger.committed_top.map_or(0, |(seq, _)| seq)
    }

    /// Whether the node's disk has the master's generation up to this transaction.
    fn has_reached(&self, node: usize, seq: u64) -> bool {
        self.generation_of(node) == self.generation_of(self.last_master())
            && self.ledger.last_seq(node) >= seq
    }
}
