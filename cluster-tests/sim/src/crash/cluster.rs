//! Enumerates crashes in whole clusters: while a story runs, each node crashes at every change of its disk.
//!
//! The story first runs without a crash, must reach the branches that it is written for, and counts the changes of
//! each disk. Then it runs again for every node and every change, with a crash there. The node restarts at once, or
//! after the others had time to elect a new master, and the story continues. All checkers of the simulator watch the
//! run: the properties of the ledger after every step, and at the end a commit on every node, equal files, and the
//! history.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use crate::disk::crash::CrashOutcome;
use crate::scenario::{CrashAt, Outcome, Setup, Story};

/// Timing decides whether a story reaches what it is written for. A suitable seed is searched below this number.
const SEEDS_MAX: u64 = 60;
/// How long a crashed node is down: too short for an election, or long enough for one. Successive changes alternate.
const DOWN_US: [u64; 2] = [5_000, 600_000];

/// A kill, and the loss of everything that was not synced.
pub const USUAL_FATES: [CrashOutcome; 2] = [CrashOutcome::Kill, CrashOutcome::LoseAll];
/// All other crash outcomes.
pub const OTHER_FATES: [CrashOutcome; 7] = [
    CrashOutcome::Cached,
    CrashOutcome::FilesOnly,
    CrashOutcome::NamesOnly,
    CrashOutcome::TornMiddle,
    CrashOutcome::TornHead,
    CrashOutcome::Hollow,
    CrashOutcome::HollowTail,
];

/// A story that calls `begin_crash_points`. After a crash it may miss its situation, for example because a pack is
/// cancelled.
pub struct CrashStory {
    pub name: &'static str,
    pub story: Story,
}

/// The number of cases that were enumerated for one story.
#[derive(Clone, Default, Debug)]
pub struct Tally {
    /// The number of changes of each node's disk.
    pub changes: Vec<u32>,
    pub runs: u64,
    /// Runs that were abandoned at the crash, because their crash outcome leaves the same disk as another one.
    pub moot: u64,
    /// Runs in which the fetch of a base was continued after the crash.
    pub resumed: u64,
    pub millis: u64,
}

struct ClusterCrashCase {
    story: usize,
    seed: u64,
    crash: CrashAt,
}

/// Which crash outcomes are tried at each change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CrashOutcomeSelection {
    /// Every outcome at every change.
    Each,
    /// One outcome per change, in rotation.
    InTurn,
    /// Like `InTurn`, but only at one of so many changes.
    Sample { one_in: usize },
}

/// Enumerates every change of every story, on `threads` threads.
pub fn enumerate(
    stories: &[CrashStory],
    fates: &[CrashOutcome],
    tried: CrashOutcomeSelection,
    threads: usize,
) -> Vec<Result<Tally, String>> {
    let first: Vec<Result<(u64, Outcome), String>> =
        stories.iter().map(|named| without_crash(named.story)).collect();
    let mut points = Vec::new();
    for (story, first) in first.iter().enumerate() {
        let Ok((seed, first)) = first else { continue };
        for (node, changes) in first.changes.iter().enumerate() {
            for change in 0..*changes {
                let nth = change as usize;
                let down_us = DOWN_US[nth % DOWN_US.len()];
                let turn = nth / DOWN_US.len() % fates.len();
                let fates =
                    if tried == CrashOutcomeSelection::Each { fates } else { &fates[turn..=turn] };
                points.extend(fates.iter().map(|fate| ClusterCrashCase {
                    story,
                    seed: *seed,
                    crash: CrashAt { node, change, fate: *fate, down_us },
                }));
            }
        }
    }
    if let CrashOutcomeSelection::Sample { one_in } = tried {
        points = points.into_iter().step_by(one_in).collect();
    }
    let tallies = first
        .into_iter()
        .map(|first| first.map(|(_, first)| Tally { changes: first.changes, ..Tally::default() }));
    let tallies = Mutex::new(tallies.collect::<Vec<_>>());
    let next = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(point) = points.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let begun = Instant::now();
                    let outcome = Setup::new(point.seed)
                        .with_crash(point.crash)
                        .run(stories[point.story].story);
                    let mut tallies = tallies.lock().unwrap_or_else(PoisonError::into_inner);
                    let Ok(tally) = &mut tallies[point.story] else { continue };
                    tally.runs += u64::from(outcome.has_crashed);
                    tally.moot += u64::from(!outcome.has_crashed);
                    let resumed =
                        outcome.report.sometimes.contains_key("fetch resumed after a crash");
                    tally.resumed += u64::from(resumed);
                    tally.millis += begun.elapsed().as_millis() as u64;
                    if let Some(why) = &outcome.report.violation {
                        let (seed, crash) = (point.seed, point.crash);
                        let tail = outcome.report.tail(150);
                        tallies[point.story] =
                            Err(format!("seed {seed}, {crash:?}: {why}\n{tail}"));
                    }
                }
            });
        }
    });
    tallies.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Finds the first seed with which the story reaches what it is written for. Returns that seed and run.
fn without_crash(story: Story) -> Result<(u64, Outcome), String> {
    let mut missing = Vec::new();
    for seed in 0..SEEDS_MAX {
        let outcome = Setup::new(seed).run(story);
        if let Some(why) = &outcome.report.violation {
            return Err(format!(
                "without a crash, with seed {seed}: {why}\n{}",
                outcome.report.tail(150)
            ));
        }
        if outcome.missed.is_empty() {
            return Ok((seed, outcome));
        }
        missing = outcome.missed;
    }
    Err(format!("no seed below {SEEDS_MAX} reaches all it should; the last one missed {missing:?}"))
}
