//! The long simulation: one seed after the other, for hours, until one fails.
//!
//!     cargo run -p packmaster-sim --example soak -- --hours 1
//!     cargo run -p packmaster-sim --example soak -- --first 1000000 --seeds 1000000 --hours 2 --keep-going
//!     cargo run -p packmaster-sim --example soak -- --seed 615        # one seed again, with its whole trace
//!
//! The seed alone determines a run, also the kind of its world. The first failure ends the soak. It prints the seed,
//! the commit of the source, the violation and the end of the trace, and writes the whole trace to a file. With
//! `--keep-going` it continues with the next seed, and still ends with status 1. With both `--seeds` and `--hours`, the
//! limit that comes first ends it.
//!
//! `--mutant NAME` breaks a rule on purpose, to show what a failure looks like.
//!
//! The last lines have the number of seeds, the seeds per second, and all failures. Ctrl-C ends the soak without them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use packmaster_sim::{Options, Report, soak};

/// Time between two lines of progress.
const TELL_EVERY: Duration = Duration::from_secs(30);
/// Lines of the trace that a failure prints.
const TAIL_LINES: usize = 80;
/// Failures whose whole trace is written to a file. A trace may have megabytes, and one bug may fail many seeds.
const TRACES_MAX: usize = 20;
const USAGE: &str = "\
usage: soak [--hours H | --seconds S] [--seeds N] [--first SEED] [--threads N] [--keep-going] [--mutant NAME]
       soak --seed SEED [--mutant NAME]";

struct Args {
    first: u64,
    seeds: Option<u64>,
    hours: Option<f64>,
    threads: usize,
    keep_going: bool,
    one: Option<u64>,
    mutant: Option<String>,
}

impl Args {
    fn run(&self, seed: u64, options: &Options) -> Report {
        let run = || packmaster_sim::run(seed, options);
        #[cfg(debug_assertions)]
        if let Some(mutant) = self.mutant.as_deref().and_then(packmaster_sim::mutants::named) {
            return packmaster_core::mutants::with(mutant, run).0;
        }
        run()
    }

    fn print_command_to_repeat(&self, seed: u64) {
        let mutant = self.mutant.as_ref().map_or(String::new(), |name| format!(" --mutant {name}"));
        let command = "cargo run -p packmaster-sim --example soak";
        println!("  run it again: {command} -- --seed {seed}{mutant}");
    }
}

fn main() -> ExitCode {
    let args = match parse(std::env::args().skip(1)) {
        Ok(args) => args,
        Err(why) => {
            eprintln!("soak: {why}\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    match args.one {
        Some(seed) => one(&args, seed),
        None => many(&args),
    }
}

fn parse(mut words: impl Iterator<Item = String>) -> Result<Args, String> {
    let cores = std::thread::available_parallelism().map_or(2, |cores| cores.get());
    let mut args = Args {
        first: 0,
        seeds: None,
        hours: None,
        threads: cores,
        keep_going: false,
        one: None,
        mutant: None,
    };
    while let Some(flag) = words.next() {
        if flag == "--keep-going" {
            args.keep_going = true;
            continue;
        }
        let value = words.next().ok_or(format!("{flag} needs a value"))?;
        let number = || value.parse::<u64>().map_err(|_| format!("{flag} {value}: not a number"));
        match flag.as_str() {
            "--first" => args.first = number()?,
            "--seeds" => args.seeds = Some(number()?),
            "--seed" => args.one = Some(number()?),
            "--threads" => args.threads = number()?.max(1) as usize,
            "--hours" | "--seconds" => {
                let time = value.parse::<f64>().ok().filter(|time| *time > 0.0);
                let time = time.ok_or(format!("{flag} {value}: not a positive number"))?;
                args.hours = Some(if flag == "--hours" { time } else { time / 3600.0 });
            }
            #[cfg(debug_assertions)]
            "--mutant" => {
                packmaster_sim::mutants::named(&value)
                    .ok_or(format!("there is no mutant {value}"))?;
                args.mutant = Some(value);
            }
            _ => return Err(format!("unknown option {flag}")),
        }
    }
    Ok(args)
}

/// Runs one seed, and prints every event as it happens.
fn one(args: &Args, seed: u64) -> ExitCode {
    let options = Options { echo: true, ..soak::options_of(seed) };
    let report = args.run(seed, &options);
    println!("{}", report.story(0));
    println!("faults {:#?}\nsometimes {:#?}", report.faults, report.sometimes);
    println!(
        "seed {seed}, {options:?}, trace hash {:016x} over {} words",
        report.hash.0, report.hash.1
    );
    match report.violation {
        None => ExitCode::SUCCESS,
        Some(violation) => {
            println!("FAILED: {violation}");
            ExitCode::FAILURE
        }
    }
}

#[derive(Default)]
struct Total {
    seeds: u64,
    by_nodes: BTreeMap<usize, u64>,
    simulated_ms: u64,
    commits: u64,
    elections: u64,
    packs: u64,
    faults: BTreeMap<&'static str, u64>,
    sometimes: BTreeMap<&'static str, u64>,
    /// The first line of the violation, by seed.
    failed: BTreeMap<u64, String>,
}

impl Total {
    fn add(&mut self, report: &Report) {
        self.simulated_ms += report.simulated_ms;
        self.commits += report.commits;
        self.elections += report.elections;
        self.packs += report.packs;
        for (what, count) in &report.faults {
            *self.faults.entry(what).or_default() += count;
        }
        for (what, count) in &report.sometimes {
            *self.sometimes.entry(what).or_default() += count;
        }
    }
}

/// A poisoned lock does no harm: a thread that panicked has added whole reports only.
fn lock(total: &Mutex<Total>) -> MutexGuard<'_, Total> {
    total.lock().unwrap_or_else(PoisonError::into_inner)
}

fn many(args: &Args) -> ExitCode {
    let began = Instant::now();
    let until = args.hours.map(|hours| began + Duration::from_secs_f64(hours * 3600.0));
    // Without a limit, the soak takes an hour.
    let until = until.or(args.seeds.is_none().then(|| began + Duration::from_secs(3600)));
    let end = args.seeds.map_or(u64::MAX, |seeds| args.first.saturating_add(seeds));
    println!("soak of {}, seeds from {}, {} threads", commit(), args.first, args.threads);
    let next = AtomicU64::new(args.first);
    let stop = AtomicBool::new(false);
    let total = Mutex::new(Total::default());
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..args.threads)
            .map(|_| scope.spawn(|| work(args, &next, end, until, &stop, &total)))
            .collect();
        let mut told = Instant::now();
        while !workers.iter().all(|worker| worker.is_finished()) {
            std::thread::sleep(Duration::from_millis(200));
            if told.elapsed() >= TELL_EVERY {
                told = Instant::now();
                tell(&lock(&total), began);
            }
        }
    });
    let total = lock(&total);
    println!("clusters by size: {:?}", total.by_nodes);
    for (title, counts) in [("faults", &total.faults), ("sometimes", &total.sometimes)] {
        println!("{title}:");
        for (what, count) in counts {
            println!("{count:>14}  {what}");
        }
    }
    for (seed, violation) in &total.failed {
        println!("FAILED {seed}: {violation}");
        args.print_command_to_repeat(*seed);
    }
    tell(&total, began);
    if total.failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn work(
    args: &Args,
    next: &AtomicU64,
    end: u64,
    until: Option<Instant>,
    stop: &AtomicBool,
    total: &Mutex<Total>,
) {
    loop {
        let over = until.is_some_and(|until| Instant::now() >= until);
        if over || stop.load(Ordering::Relaxed) {
            return;
        }
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if seed >= end {
            return;
        }
        let options = soak::options_of(seed);
        let report = args.run(seed, &options);
        let mut total = lock(total);
        total.seeds += 1;
        *total.by_nodes.entry(options.nodes).or_default() += 1;
        total.add(&report);
        if let Some(violation) = &report.violation {
            let first = violation.lines().next().unwrap_or_default();
            total.failed.insert(seed, first.to_string());
            if !args.keep_going {
                stop.store(true, Ordering::Relaxed);
            }
            failed(&report, args.keep_going, total.failed.len() <= TRACES_MAX);
            args.print_command_to_repeat(seed);
        }
    }
}

fn failed(report: &Report, short: bool, keep_trace: bool) {
    let violation = report.violation.as_deref().unwrap_or_default();
    if !short {
        println!("{}", report.story(TAIL_LINES));
    }
    println!("FAILED: seed {} of {}: {violation}", report.seed, commit());
    if keep_trace {
        write_trace(report);
    }
}

fn write_trace(report: &Report) {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join(format!("../../target/soak/seed-{}.trace", report.seed));
    let made = path.parent().map_or(Ok(()), std::fs::create_dir_all);
    match made.and_then(|()| std::fs::write(&path, report.story(usize::MAX))) {
        Ok(()) => println!("  trace: {}", path.display()),
        Err(error) => println!("  cannot write the trace to {}: {error}", path.display()),
    }
}

fn tell(total: &Total, began: Instant) {
    let seconds = began.elapsed().as_secs_f64();
    println!(
        "{:>6.0} s: {} seeds, {:.1} per second; {:.1} simulated hours, {} commits, {} elections, {} packs; {} failed",
        seconds,
        total.seeds,
        total.seeds as f64 / seconds.max(0.001),
        total.simulated_ms as f64 / 3.6e6,
        total.commits,
        total.elections,
        total.packs,
        total.failed.len()
    );
}

/// The commit of this source tree, and whether the tree has changes. It is read once at the start, since people may
/// continue to work while a soak runs.
fn commit() -> &'static str {
    static COMMIT: OnceLock<String> = OnceLock::new();
    COMMIT.get_or_init(read_commit)
}

#[expect(clippy::disallowed_methods, reason = "the limits are in a crate that depends on this one")]
fn read_commit() -> String {
    let git = |args: &[&str]| {
        let output = std::process::Command::new("git")
            .current_dir(env!("CARGO_MANIFEST_DIR"))
            .args(args)
            .output()
            .ok()
            .filter(|output| output.status.success())?;
        Some(String::from_utf8_lossy(&output.stdout).trim().to_string())
    };
    let Some(head) = git(&["rev-parse", "--short=12", "HEAD"]) else {
        return "a source without git history".into();
    };
    match git(&["status", "--porcelain", "-uno"]) {
        Some(changes) if changes.is_empty() => format!("commit {head}"),
        _ => format!("commit {head} with changes"),
    }
}
