//! Tests whether the simulator notices that a rule is broken: runs one seed after the other with the rule's mutant
//! switched on, until a run reports a violation.
//!
//! A violation *kills* the mutant if the same seed without the mutant shows none. The best result is a property that a
//! checker of the simulator names. Failed assertions in the node's own core or in raft-rs count too. The place of the
//! panic tells them apart. Other panics of the simulator or of a story kill nothing, and neither does a story that
//! misses its situation.

mod circumstances;
pub mod pins;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Once, OnceLock, PoisonError};
use std::time::Instant;

pub use circumstances::options_for;
use packmaster_core::mutants;
use packmaster_core::mutants::Mutant;

use crate::scenario::{Setup, Story};
use crate::{Options, crash, run};

pub fn named(name: &str) -> Option<Mutant> {
    Mutant::ALL.iter().copied().find(|mutant| mutant.name() == name)
}

/// What runs with and without a mutant.
#[derive(Debug)]
enum Trial {
    RandomFaults(Box<Options>),
    Story(Story),
    /// The crashes of the disk operation with this name. They depend on no seed.
    Crashes(&'static str),
}

impl Trial {
    /// Runs one seed. Returns the violation, if any.
    fn run(&self, seed: u64) -> Option<String> {
        match self {
            Trial::RandomFaults(options) => run(seed, options).violation,
            Trial::Story(story) => Setup::new(seed).run(*story).report.violation,
            Trial::Crashes(name) => crash::lies_are_noticed(&crash::operation(name), &[])
                .map(|why| format!("violated RecoveredStays: {name}: {why}")),
        }
    }

    /// Like `run`, with all rules kept. Many mutants have the same trial and seed, so they share that run.
    fn run_without_mutant(&self, seed: u64) -> Option<String> {
        type SharedResult = Arc<OnceLock<Option<String>>>;
        static RESULTS: Mutex<BTreeMap<String, SharedResult>> = Mutex::new(BTreeMap::new());
        let mut results = RESULTS.lock().unwrap_or_else(PoisonError::into_inner);
        let result = results.entry(format!("{seed} {self:?}")).or_default().clone();
        drop(results);
        result.get_or_init(|| noting_panics(|| self.run(seed)).0).clone()
    }
}

/// The run that noticed the mutant.
pub struct Kill {
    pub seed: u64,
    /// The violated property, or the failed assertion.
    pub property: String,
    pub violation: String,
}

/// The result of a hunt.
pub struct Verdict {
    pub mutant: Mutant,
    pub seeds: u64,
    pub seconds: f64,
    /// How often the code of the rule was reached, in all seeds.
    pub reached: u64,
    pub kill: Option<Kill>,
    /// Seeds that show a violation without the mutant too. These are bugs of packmaster or of the simulator.
    pub found: Vec<(u64, String)>,
}

/// Does the work for each mutant, on all processor cores. The results are in the order of `mutants`.
pub fn for_each<T: Send>(mutants: &[Mutant], work: impl Fn(Mutant) -> T + Sync) -> Vec<T> {
    let next = AtomicUsize::new(0);
    let results: Mutex<Vec<(usize, T)>> = Mutex::default();
    let threads = std::thread::available_parallelism().map_or(2, |cores| cores.get());
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let at = next.fetch_add(1, Ordering::Relaxed)
                    && let Some(mutant) = mutants.get(at)
                {
                    let result = work(*mutant);
                    results.lock().unwrap_or_else(PoisonError::into_inner).push((at, result));
                }
            });
        }
    });
    let mut results = results.into_inner().unwrap_or_else(PoisonError::into_inner);
    results.sort_by_key(|(at, _)| *at);
    results.into_iter().map(|(_, result)| result).collect()
}

/// Tries these seeds until one kills the mutant: in the story, or else in the mutant's usual circumstances.
pub fn hunt(mutant: Mutant, story: Option<Story>, seeds: &mut dyn Iterator<Item = u64>) -> Verdict {
    let trial = match (story, circumstances::operation_for(mutant)) {
        (Some(story), _) => Trial::Story(story),
        (None, Some(name)) => Trial::Crashes(name),
        (None, None) => Trial::RandomFaults(Box::new(options_for(mutant))),
    };
    let began = Instant::now();
    let mut verdict =
        Verdict { mutant, seeds: 0, seconds: 0.0, reached: 0, kill: None, found: Vec::new() };
    for seed in seeds {
        let ((violation, at), reached) =
            mutants::with(mutant, || noting_panics(|| trial.run(seed)));
        verdict.seeds += 1;
        verdict.reached += reached;
        if let Some(violation) = violation {
            if let Some(found) = trial.run_without_mutant(seed) {
                verdict.found.push((seed, found));
            } else if let Some(property) = property(&violation, &at) {
                verdict.kill = Some(Kill { seed, property, violation });
            }
        }
        if verdict.kill.is_some() || matches!(trial, Trial::Crashes(_)) {
            break;
        }
    }
    verdict.seconds = began.elapsed().as_secs_f64();
    verdict
}

/// Panics with the verdicts of all mutants that have survived, if there are any.
pub fn assert_all_killed(verdicts: &[Verdict]) {
    let survivors = verdicts.iter().filter(|verdict| verdict.kill.is_none());
    let survivors = Vec::from_iter(survivors.map(Verdict::to_string));
    assert!(
        survivors.is_empty(),
        "{}\nTo search longer and pin the result: cargo run -p packmaster-sim --example mutants -- 600 NAME...",
        survivors.join("\n")
    );
}

/// The property that a checker's panic names after the word "violated", or else a description of the node's assertion.
/// `at` is the source file of the panic.
fn property(violation: &str, at: &str) -> Option<String> {
    let first = violation.lines().next().unwrap_or_default();
    match first.split_once("violated ") {
        Some((_, rest)) => rest.split(": ").next().map(str::to_owned),
        _ if first.starts_with("violated:") => Some(clip(first)),
        _ if at.contains("cluster-tests/") => None,
        _ if at.contains("/raft-") => Some(format!("assertion in raft-rs: {}", clip(first))),
        _ => Some(format!("assertion in the core: {}", clip(first))),
    }
}

fn clip(text: &str) -> String {
    String::from_iter(text.chars().take(40)).trim_end().to_owned()
}

thread_local! {
    static NOTING: Cell<bool> = const { Cell::new(false) };
    static PANICKED_AT: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Runs something that catches its own panics, without printing them. Also returns the source file of the last panic.
fn noting_panics<T>(run: impl FnOnce() -> T) -> (T, String) {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if !NOTING.get() {
                return before(info);
            }
            let at = info.location().map_or_default(|at| at.file().to_string());
            PANICKED_AT.set(at);
        }));
    });
    PANICKED_AT.take();
    NOTING.set(true);
    let result = run();
    NOTING.set(false);
    (result, PANICKED_AT.take())
}

/// One readable line: the mutant, what noticed it, and after how many seeds.
impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Verdict { mutant, seeds, seconds, reached, kill, found } = self;
        write!(f, "{:<24}{seeds:>5} seeds{seconds:>7.1} s  ", mutant.name())?;
        match kill {
            Some(kill) => write!(f, "killed by seed {}: {}", kill.seed, kill.property)?,
            None => write!(f, "SURVIVES, reached {reached} times: {}", mutant.rule())?,
        }
        for (seed, violation) in found {
            write!(f, "\n    seed {seed} fails with every rule kept: {violation}")?;
        }
        Ok(())
    }
}
