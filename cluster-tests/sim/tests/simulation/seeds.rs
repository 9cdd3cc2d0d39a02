//! Runs many seeds, and adds up what has happened in them.

use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use packmaster_sim::{Counts, Options, Report, run};

/// How many seeds of each kind the ordinary run has.
const FEW: u64 = 3;

/// Makes two tests of each function that takes a [`Length`], in a module with the function's name.
macro_rules! short_and_long {
    ($($name:ident),+ $(,)?) => {$(
        mod $name {
            #[test]
            fn in_a_few_seeds() {
                super::$name($crate::seeds::Length::Short);
            }

            #[test]
            #[ignore = "the long run"]
            fn long_run_in_all_seeds() {
                super::$name($crate::seeds::Length::Long);
            }
        }
    )+};
}
pub(crate) use short_and_long;

/// Every seed is checked for all properties. Only the long run has enough seeds to demand that rare branches are taken.
#[derive(Clone, Copy, PartialEq)]
pub enum Length {
    Short,
    Long,
}

impl Length {
    /// Runs so many seeds. `SIM_FIRST` and `SIM_COUNT` select others.
    pub fn run(self, short: u64, long: u64, options: impl Fn(u64) -> Options + Sync) -> Total {
        let (first, echo) = (number("SIM_FIRST").unwrap_or(0), std::env::var("SIM_ECHO").is_ok());
        let count = number("SIM_COUNT").unwrap_or(if self == Length::Long { long } else { short });
        let total = run_seeds(first..first + count, |seed| Options { echo, ..options(seed) });
        println!("{total:#?}");
        total
    }

    /// In the long run, each of `wanted` must have been counted.
    pub fn demand(self, total: &Total, wanted: &[&str]) {
        let never = Vec::from_iter(wanted.iter().filter(|what| !total.has(what)));
        assert!(self == Length::Short || never.is_empty(), "never happened: {never:?}");
    }

    /// The long run has this many seeds, in which each of `wanted` must be counted.
    pub fn all_happen(self, options: &Options, seeds: u64, wanted: &[&str]) {
        self.demand(&self.run(FEW.min(seeds), seeds, |_| options.clone()), wanted);
    }

    /// The long run has 5 to 20 seeds, until `what` has been counted at least once.
    pub fn happens_in(self, options: &Options, what: &str) {
        let mut total = self.run(FEW, 5, |_| options.clone());
        if self == Length::Long && !total.has(what) {
            total = run_seeds(5..20, |_| options.clone());
        }
        self.demand(&total, &[what]);
    }
}

pub fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

pub fn fail(report: &Report) -> ! {
    let violation = report.violation.as_deref().unwrap_or_default();
    eprintln!("{}", report.story(200));
    panic!("seed {}: {violation}", report.seed);
}

#[derive(Debug, Default)]
pub struct Total {
    seeds: u64,
    commits: u64,
    elections: u64,
    packs: u64,
    simulated_ms: u64,
    events: u64,
    faults: Counts,
    sometimes: Counts,
}

impl Total {
    /// Whether this branch was taken, or this fault injected.
    pub fn has(&self, what: &str) -> bool {
        [&self.sometimes, &self.faults]
            .iter()
            .any(|counts| counts.get(what).is_some_and(|count| *count > 0))
    }

    pub fn add(&mut self, report: Report) {
        self.seeds += 1;
        self.commits += report.commits;
        self.elections += report.elections;
        self.packs += report.packs;
        self.simulated_ms += report.simulated_ms;
        self.events += report.events;
        let both = [(&mut self.faults, report.faults), (&mut self.sometimes, report.sometimes)];
        for (total, counts) in both {
            counts.into_iter().for_each(|(what, count)| *total.entry(what).or_default() += count);
        }
    }
}

/// Runs the seeds on all cores, and stops at the first failure.
fn run_seeds(seeds: Range<u64>, options: impl Fn(u64) -> Options + Sync) -> Total {
    let next = AtomicU64::new(seeds.start);
    let go_on = std::env::var("SIM_GO_ON").is_ok();
    let failed: Mutex<Option<Report>> = Mutex::new(None);
    let total: Mutex<Total> = Mutex::default();
    let cores = std::thread::available_parallelism().map_or(2, |cores| cores.get());
    let threads = number("SIM_THREADS").map_or(cores, |threads| threads as usize);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end || failed.lock().unwrap().is_some() {
                        return;
                    }
                    let report = run(seed, &options(seed));
                    if let Some(violation) = &report.violation {
                        println!("FAILED {seed}: {violation}");
                        if !go_on {
                            failed.lock().unwrap().get_or_insert(report);
                            return;
                        }
                    }
                    total.lock().unwrap().add(report);
                }
            });
        }
    });
    if let Some(report) = failed.into_inner().unwrap() {
        fail(&report);
    }
    total.into_inner().unwrap()
}
