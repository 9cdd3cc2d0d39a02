//! Runs many seeds, and adds up what has happened in them.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use packmaster_sim::{Counts, Options, Report, run};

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
    pub faults: Counts,
    pub sometimes: Counts,
}

impl Total {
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
pub fn run_seeds(seeds: std::ops::Range<u64>, options: impl Fn(u64) -> Options + Sync) -> Total {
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

/// Runs this many seeds, in which each of `wanted` must be counted. `SIM_FIRST` and `SIM_COUNT` select other seeds.
pub fn all_happen(options: &Options, seeds: u64, wanted: &[&str]) {
    let echo = std::env::var("SIM_ECHO").is_ok();
    let first = number("SIM_FIRST").unwrap_or(0);
    let seeds = first..first + number("SIM_COUNT").unwrap_or(seeds);
    let total = run_seeds(seeds, |_| Options { echo, ..options.clone() });
    println!("{total:#?}");
    for what in wanted {
        let count = total.sometimes.get(what).or(total.faults.get(what));
        assert!(count.is_some_and(|count| *count > 0), "never: {what}");
    }
}

/// Runs 5 to 20 seeds, until `what` has been counted at least once.
pub fn happens_in(options: &Options, what: &str) {
    let options = &Options { echo: std::env::var("SIM_ECHO").is_ok(), ..options.clone() };
    let mut count = 0;
    for seed in 0..20 {
        if count > 0 && seed >= 5 {
            break;
        }
        let report = run(seed, options);
        if report.violation.is_some() {
            fail(&report);
        }
        count += report.sometimes.get(what).copied().unwrap_or(0);
    }
    assert!(count > 0, "never happened: {what}");
}
