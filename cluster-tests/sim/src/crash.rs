//! Enumerates crashes: runs each operation on a disk again and again, with a crash before every single change of the
//! disk.
//!
//! An *operation* is something that a node does to its disk. The production code performs it on the simulated disk. A
//! first run counts the changes: writes, truncations, syncs, creations, renames, removals, links, and syncs of the
//! directory. Then the operation runs once for each change, with a crash just before it, and once with a crash after
//! the last change. Each of these *points* is combined with every *fate* of the data that was not synced
//! (`disk::crash::CrashOutcome`). After each crash the production code starts on what is left, and the operation's
//! check verifies the result. Two more properties are checked for every operation:
//!
//! * What recovery reports is durable. The power fails directly after it, and the next start must not report less.
//! * Recovery may be interrupted. After a crash before each change that recovery makes, again with every fate, the next
//!   recovery must succeed.
//!
//! An enumeration that does not notice a missing sync would be worthless. So the disk in `disk::watched` can skip syncs
//! and claim that they were done. `tests/crash_enumeration.rs` skips each sync of each operation once, and the
//! enumeration must then fail.
//!
//! A crash in the middle of a write needs no point of its own. At the next point the write is complete but not synced,
//! and some fates tear it.

pub mod assertions;
pub mod cluster;
pub mod content;
pub mod files;
pub mod generations;
pub mod index;
pub mod raft_log;
pub mod replicas;
pub mod rot;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use packmaster_core::storage::Disk;
use packmaster_core::storage::checked::CheckedDisk;

use crate::disk::Medium;
use crate::disk::crash::CrashOutcome;
use crate::disk::watched::{SkippedSyncs, WatchedDisk};
use crate::panic_message;

/// No operation makes this many changes.
const CHANGES_MAX: u32 = 100_000;

/// If the disk has more bytes than this, crashes during recovery are not enumerated. They would take long, and the size
/// of the data adds no new cases.
const LONG: usize = 1 << 20;

/// What a check knows about the crash.
#[derive(Clone, Copy, Debug)]
pub struct Crash {
    /// What the operation had reported as durable. After a recovery: what that recovery reported.
    pub acked: u64,
    /// Whether the crash kept writes in order: if it kept some data, it also kept everything written before.
    pub ordered: bool,
    /// Number of the start on this disk. The clock of a later start is ahead of that of an earlier one.
    pub start: u64,
}

type Before = dyn Fn(&Arc<dyn Disk>) -> anyhow::Result<()> + Send + Sync;
type Act = dyn Fn(&Arc<dyn Disk>, &mut u64) -> anyhow::Result<()> + Send + Sync;
type Check = dyn Fn(&Arc<dyn Disk>, &Crash) -> anyhow::Result<u64> + Send + Sync;

pub struct Operation {
    pub name: &'static str,
    /// Prepares the disk. All of this is durable.
    pub before: Box<Before>,
    /// Performs the operation, and raises the acknowledged count whenever more of it is durable.
    pub act: Box<Act>,
    /// Recovers, checks the result, and returns how much is durable.
    pub check: Box<Check>,
}

/// Every operation.
pub fn operations() -> Vec<Operation> {
    let mut all = files::operations();
    all.extend(generations::operations());
    all.extend(raft_log::operations());
    all.extend(rot::operations());
    all.extend(index::operations());
    all.extend(replicas::operations());
    all
}

/// # Panics
/// If no operation has this name.
pub fn operation(name: &str) -> Operation {
    let found = operations().into_iter().find(|operation| operation.name == name);
    found.unwrap_or_else(|| panic!("there is no operation {name}"))
}

/// The number of cases that were enumerated for one operation.
#[derive(Clone, Copy, Default, Debug)]
pub struct Tally {
    /// Crash points: one before each change, and one after the last.
    pub points: u64,
    /// Combinations of a crash point and a crash outcome.
    pub crashes: u64,
    /// Further crashes during the recovery from those crashes.
    pub in_recovery: u64,
    pub millis: u64,
}

/// Enumerates `operations` on `threads` threads. Returns a tally or a violation for each operation.
pub fn enumerate(operations: &[Operation], threads: usize) -> Vec<Result<Tally, String>> {
    let watched: Vec<Result<Vec<String>, String>> =
        operations.iter().map(|operation| changes(operation, &[])).collect();
    let mut points = Vec::new();
    for (index, changes) in watched.iter().enumerate() {
        let count = changes.as_ref().map_or(0, |changes| changes.len() + 1);
        points.extend((0..count).map(|point| (index, point)));
    }
    let results: Vec<Result<Vec<String>, String>> = watched;
    let tallies: Mutex<Vec<Result<Tally, String>>> = Mutex::new(
        results.iter().map(|changes| changes.clone().map(|_| Tally::default())).collect(),
    );
    let next = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(&(index, point)) = points.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let begun = Instant::now();
                    let done = at_point(&operations[index], point as u32, &[], Depth::All);
                    let mut tallies = tallies.lock().unwrap_or_else(PoisonError::into_inner);
                    let Ok(tally) = &mut tallies[index] else { continue };
                    match done {
                        Ok((crashes, in_recovery)) => {
                            tally.points += 1;
                            tally.crashes += crashes;
                            tally.in_recovery += in_recovery;
                            tally.millis += begun.elapsed().as_millis() as u64;
                        }
                        Err(why) => {
                            let changes = results[index].as_deref().unwrap_or_default();
                            let before = changes.get(point).map_or("the end", String::as_str);
                            tallies[index] = Err(format!("crash before {before}: {why}"));
                        }
                    }
                }
            });
        }
    });
    tallies.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Runs the operation without a crash, and returns descriptions of its changes. The syncs in `lies` are skipped.
pub fn changes(operation: &Operation, lies: &[usize]) -> Result<Vec<String>, String> {
    let run = crashed(operation, CHANGES_MAX, lies)?;
    match run.result {
        Ok(()) => Ok(run.changes),
        Err(error) => Err(format!("it fails without a crash: {error:#}")),
    }
}

/// Skips the syncs with the numbers in `lies`, and returns the first violation that the enumeration finds, if any.
pub fn lies_are_noticed(operation: &Operation, lies: &[usize]) -> Option<String> {
    let count = match changes(operation, lies) {
        Ok(changes) => (changes.len() - lies.len()) as u32,
        Err(why) => return Some(why),
    };
    // After a later crash, more has been acknowledged, so a loss is noticed sooner.
    let at = |point: u32| at_point(operation, point, lies, Depth::Recovery).err();
    (0..=count).rev().find_map(at)
}

/// How far the consequences of a crash are examined.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Depth {
    /// Recovery, and a power failure directly after it.
    Recovery,
    /// Also crashes during recovery.
    All,
}

/// Tries all crash outcomes at one point. Returns the number of crashes, and of crashes during recovery.
fn at_point(
    operation: &Operation,
    point: u32,
    lies: &[usize],
    depth: Depth,
) -> Result<(u64, u64), String> {
    let Run { medium, acked, .. } = crashed(operation, point, lies)?;
    let fates = medium.lock().fates();
    let depth = if medium.lock().bytes() > LONG { Depth::Recovery } else { depth };
    let mut in_recovery = 0;
    for fate in &fates {
        let story = |why: String| format!("{fate:?}: {why}");
        let medium = medium.fork();
        medium.lock().crash(*fate);
        let crash = Crash { acked, ordered: fate.is_ordered(), start: 1 };
        in_recovery += after(operation, &medium, crash, depth).map_err(story)?;
    }
    Ok((fates.len() as u64, in_recovery))
}

/// Examines everything that can follow one crash. Returns the number of crashes during its recovery.
fn after(
    operation: &Operation,
    medium: &Medium,
    crash: Crash,
    depth: Depth,
) -> Result<u64, String> {
    let recovered = medium.fork();
    let (said, changes) = recover(operation, &recovered, crash, None)?;
    let said = said.ok_or("recovery ended without a result")?;
    // The next start must report at least as much.
    recovered.lock().crash(CrashOutcome::LoseAll);
    let (again, _) = recover(operation, &recovered, Crash { acked: said, start: 2, ..crash }, None)
        .map_err(|why| format!("power failure after the recovery: {why}"))?;
    if again.is_none_or(|again| again < said) {
        return Err(format!("recovery reported {said}, but after a power failure {again:?}"));
    }
    let mut crashes = 0;
    let changes = if depth == Depth::All { changes } else { 0 };
    for change in 0..changes {
        let interrupted = medium.fork();
        recover(operation, &interrupted, crash, Some(change))
            .map_err(|why| format!("crash before change {change} of recovery: {why}"))?;
        let fates = interrupted.lock().fates();
        for second in fates {
            let medium = interrupted.fork();
            medium.lock().crash(second);
            let ordered = crash.ordered && second.is_ordered();
            recover(operation, &medium, Crash { ordered, start: 2, ..crash }, None)
                .map_err(|why| format!("{second:?} before change {change} of recovery: {why}"))?;
            crashes += 1;
        }
    }
    Ok(crashes)
}

/// Starts on what is left. With a `fuse`, the disk fails before that change, and recovery need not complete. Otherwise
/// it must succeed. Returns what it reported, if it completed, and how many changes it made.
fn recover(
    operation: &Operation,
    medium: &Medium,
    crash: Crash,
    fuse: Option<u32>,
) -> Result<(Option<u64>, u32), String> {
    let disk: Arc<dyn Disk> = Arc::new(CheckedDisk::new(medium.mount()));
    medium.lock().set_fuse(Some(fuse.unwrap_or(CHANGES_MAX)));
    let checked = no_panic(|| (operation.check)(&disk, &crash));
    let disk_state = medium.lock();
    let made = CHANGES_MAX - disk_state.fuse_left().unwrap_or_default().min(CHANGES_MAX);
    match checked {
        _ if disk_state.is_broken() && fuse.is_some() => Ok((None, made)),
        Ok(Ok(said)) => Ok((Some(said), made)),
        Ok(Err(why)) => Err(format!("{why:#}")),
        Err(panic) => Err(panic),
    }
}

struct Run {
    medium: Medium,
    acked: u64,
    result: anyhow::Result<()>,
    changes: Vec<String>,
}

/// Runs the operation up to the crash. The caller decides what happens to unsynced data.
fn crashed(operation: &Operation, point: u32, lies: &[usize]) -> Result<Run, String> {
    let medium = Medium::new(0);
    let watched = WatchedDisk::new(medium.mount());
    let disk: Arc<dyn Disk> = Arc::new(CheckedDisk::new(watched.clone()));
    (operation.before)(&disk).map_err(|error| format!("cannot prepare the disk: {error:#}"))?;
    medium.lock().settle();
    medium.lock().set_fuse(Some(point));
    watched.begin(SkippedSyncs::About(lies.to_vec()));
    let mut acked = 0;
    let result = no_panic(|| (operation.act)(&disk, &mut acked))?;
    if !medium.lock().is_broken() {
        result.as_ref().map_err(|error| format!("it fails without a crash: {error:#}"))?;
    }
    Ok(Run { medium, acked, result, changes: watched.changes() })
}

fn no_panic<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| format!("panic: {}", panic_message(panic)))
}
