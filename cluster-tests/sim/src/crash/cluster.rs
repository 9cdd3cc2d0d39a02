//! Enumerates crashes in whole clusters: while a script runs, each node crashes at every change of its disk.
//!
//! The script first runs without a crash, must reach the branches that it is written for, and counts the changes of
//! each disk. Then it runs again for every node and every change, with a crash there. The node restarts at once, or
//! after the others had time to elect a new master, and the script continues. All checkers of the simulator watch the
//! run: the properties of the ledger after every step, and at the end a commit on every node, equal files, and the
//! history.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use crate::disk::crash::CrashOutcome;
use crate::world::script::{
    COMPACT_EVERY, CrashAt, Script, ScriptRunResult, ScriptTargetNode, Step, run,
};

/// Timing decides whether a script reaches what it is written for. A suitable seed is searched below this number.
const SEEDS_MAX: u64 = 60;
/// How long a crashed node is down: too short for an election, or long enough for one. Successive changes alternate.
const DOWN_US: [u64; 2] = [5_000, 600_000];

/// All crash outcomes but the two that the normal test uses: a kill, and the loss of everything that was not synced.
pub const OTHER_FATES: [CrashOutcome; 7] = [
    CrashOutcome::Cached,
    CrashOutcome::FilesOnly,
    CrashOutcome::NamesOnly,
    CrashOutcome::TornMiddle,
    CrashOutcome::TornHead,
    CrashOutcome::Hollow,
    CrashOutcome::HollowTail,
];

pub const SCRIPTS: &[Script] = {
    use Step::*;
    &[
        Script {
            name: "start, adopt an import, commit",
            steps: &[Import, Commits(3), Equal],
            reaches: &["commit acknowledged"],
        },
        Script {
            name: "commits",
            steps: &[Commits(4), Arm, Commits(6), Equal],
            reaches: &["commit acknowledged"],
        },
        Script {
            name: "divergent tail, cut back",
            steps: &[
                Commits(4),
                Busy(3),
                Arm,
                CutOff(ScriptTargetNode::Master),
                Busy(4),
                Rest,
                Back,
                Equal,
            ],
            reaches: &["orphan made"],
        },
        Script {
            name: "promote",
            steps: &[Commits(4), Arm, Promote, Commits(2), Equal],
            reaches: &["election: promote"],
        },
        Script {
            name: "pack, switch, flip",
            steps: &[Commits(6), Arm, Pack, Switched, Commits(2), Equal],
            reaches: &["generation switch"],
        },
        Script {
            name: "away during a pack, tip after the cut: local rebuild",
            steps: &[
                Commits(6),
                Pack,
                PackSealed,
                Down(ScriptTargetNode::Slave),
                Switched,
                Commits(2),
                Arm,
                Back,
                Equal,
            ],
            reaches: &["local rebuild"],
        },
        Script {
            name: "away before the cut: tail fetch, rebuild",
            steps: &[
                Commits(6),
                Down(ScriptTargetNode::Slave),
                Commits(3),
                Pack,
                Switched,
                Commits(2),
                Arm,
                Back,
                Equal,
            ],
            reaches: &["tail fetch", "local rebuild"],
        },
        Script {
            name: "away over two packs: base fetch",
            steps: &[
                Commits(6),
                Down(ScriptTargetNode::Slave),
                Commits(3),
                Pack,
                Switched,
                Commits(2),
                Pack,
                Switched,
                ForgetFirst,
                Commits(2),
                Arm,
                Back,
                Equal,
            ],
            reaches: &["base fetch"],
        },
        Script {
            name: "Raft log compaction",
            steps: &[
                Commits(4),
                RaftIndex(COMPACT_EVERY - 4),
                Arm,
                RaftIndex(COMPACT_EVERY + 2),
                Compacted,
                Commits(2),
                Equal,
            ],
            reaches: &["raft logs compacted"],
        },
    ]
};

/// The number of cases that were enumerated for one script.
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
    script: usize,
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
}

/// Enumerates every change of every script, on `threads` threads.
pub fn enumerate(
    fates: &[CrashOutcome],
    tried: CrashOutcomeSelection,
    threads: usize,
) -> Vec<Result<Tally, String>> {
    let first: Vec<Result<(u64, ScriptRunResult), String>> =
        SCRIPTS.iter().map(without_crash).collect();
    let mut points = Vec::new();
    for (script, first) in first.iter().enumerate() {
        let Ok((seed, first)) = first else { continue };
        for (node, changes) in first.changes.iter().enumerate() {
            for change in 0..*changes {
                let nth = change as usize;
                let down_us = DOWN_US[nth % DOWN_US.len()];
                let turn = nth / DOWN_US.len() % fates.len();
                let fates =
                    if tried == CrashOutcomeSelection::Each { fates } else { &fates[turn..=turn] };
                points.extend(fates.iter().map(|fate| ClusterCrashCase {
                    script,
                    seed: *seed,
                    crash: CrashAt { node, change, fate: *fate, down_us },
                }));
            }
        }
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
                    let scripted = run(&SCRIPTS[point.script], point.seed, Some(point.crash));
                    let mut tallies = tallies.lock().unwrap_or_else(PoisonError::into_inner);
                    let Ok(tally) = &mut tallies[point.script] else { continue };
                    tally.runs += u64::from(scripted.crashed);
                    tally.moot += u64::from(!scripted.crashed);
                    let resumed = scripted.counts.contains_key("fetch resumed after a crash");
                    tally.resumed += u64::from(resumed);
                    tally.millis += begun.elapsed().as_millis() as u64;
                    if let Some(why) = &scripted.violation {
                        let (seed, crash) = (point.seed, point.crash);
                        let tail = scripted.tail(150);
                        tallies[point.script] =
                            Err(format!("seed {seed}, {crash:?}: {why}\n{tail}"));
                    }
                }
            });
        }
    });
    tallies.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Finds the first seed with which the script reaches what it is written for. Returns that seed and run.
fn without_crash(script: &Script) -> Result<(u64, ScriptRunResult), String> {
    let mut missing = Vec::new();
    for seed in 0..SEEDS_MAX {
        let scripted = run(script, seed, None);
        if let Some(why) = &scripted.violation {
            return Err(format!(
                "without a crash, with seed {seed}: {why}\n{}",
                scripted.tail(150)
            ));
        }
        let count = |what: &&str| scripted.counts.get(what).copied().unwrap_or(0);
        missing = script.reaches.iter().copied().filter(|what| count(what) == 0).collect();
        if missing.is_empty() {
            return Ok((seed, scripted));
        }
    }
    Err(format!("no seed below {SEEDS_MAX} reaches all it should; the last one missed {missing:?}"))
}
