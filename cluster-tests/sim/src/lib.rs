//! The deterministic simulator: whole clusters of the production core in one thread, where one seed determines
//! everything.
//!
//! `world` runs the processes (the real `Core`), their disks (`disk`), the network, the clients (`client`) and the
//! schedule of faults. Nothing in it reads a clock, draws random numbers from anything but the seed, or iterates over
//! an unordered collection. `ledger`, `judge` and `oids` are the checkers. They read disks and messages with a parser
//! of their own (`parse`) and never look into a core. The header of `ledger` lists where each property is checked.

pub mod admin_requests;
pub mod chaincheck;
pub mod client;
mod client_log;
pub mod crash;
pub mod disk;
pub mod faults;
pub mod forge;
pub mod format;
pub mod history;
pub mod judge;
pub mod ledger;
// Mutants break protocol rules on purpose, and exist only in debug builds.
#[cfg(debug_assertions)]
pub mod mutants;
pub mod oids;
mod options;
pub mod parse;
pub mod physics;
pub mod rng;
pub mod soak;
pub mod switches;
pub mod trace;
pub mod world;

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

pub use options::{BusyWork, Crowding, MissedChanges, Options, SlowJob, StallScenario, Trouble};
use trace::Trace;
use world::World;
pub use world::scenario;

/// The result of a run.
pub struct Report {
    pub seed: u64,
    /// The violation that ended the run, if any.
    pub violation: Option<String>,
    pub hash: (u64, u64),
    /// How often each kind of fault was injected.
    pub faults: Counts,
    /// How often each rare branch was taken.
    pub sometimes: Counts,
    /// Number of commits that were acknowledged to clients.
    pub commits: u64,
    pub elections: u64,
    /// Number of new generations that became current.
    pub packs: u64,
    pub simulated_ms: u64,
    pub events: u64,
    trace: Trace,
}

pub type Counts = std::collections::BTreeMap<&'static str, u64>;

impl Report {
    /// The last lines of the trace.
    pub fn tail(&self, lines: usize) -> String {
        self.trace.last(lines).join("\n")
    }

    /// A readable failure report: the faults and elections, then the last lines of the trace, then the violation.
    pub fn story(&self, lines: usize) -> String {
        let violation = self.violation.as_deref().unwrap_or("no violation");
        let lines = self.trace.last(lines).len();
        format!(
            "seed {}: main events\n{}\n\nthe last {lines} lines of the trace\n{}\n\nseed {}: {violation}",
            self.seed,
            self.trace.headlines().join("\n"),
            self.tail(lines),
            self.seed
        )
    }
}

/// Runs one seed. Never panics because of the cluster; a violation is in the report.
pub fn run(seed: u64, options: &Options) -> Report {
    let trace = Trace::new(options.echo);
    let mut world = World::new(seed, options, trace.clone());
    let result = catch_unwind(AssertUnwindSafe(|| world.run()));
    world.report(seed, result.err().map(panic_message))
}

fn panic_message(panic: Box<dyn Any + Send>) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| text.to_string()));
    text.unwrap_or_else(|| "a panic without a message".into())
}
