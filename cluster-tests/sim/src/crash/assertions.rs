//! Assertions that tests make about a list of operations.

use std::collections::BTreeMap;

use super::{Operation, Tally, changes, enumerate, lies_are_noticed};

/// Stands for the name of any operation.
pub const ALL: &str = "";

/// The number of threads to use: one per processor, at most two.
pub fn threads() -> usize {
    std::thread::available_parallelism().map_or(2, |cores| cores.get().min(2))
}

/// Prints one line of the table of results.
pub fn line(name: &str, tally: &Tally) {
    let Tally { points, crashes, in_recovery, millis } = tally;
    let seconds = *millis as f64 / 1000.0;
    println!("{name:<50} {points:>6} {crashes:>8} {in_recovery:>12} {seconds:>8.1}");
}

/// Asserts that each operation survives a crash before each change of the disk.
pub fn all_survive(operations: &[Operation]) {
    let tallies = enumerate(operations, threads());
    println!(
        "{:<50} {:>6} {:>8} {:>12} {:>8}",
        "operation", "points", "crashes", "in recovery", "s"
    );
    let mut sum = Tally::default();
    let mut failed = Vec::new();
    for (operation, tally) in operations.iter().zip(tallies) {
        match tally {
            Ok(tally) => {
                line(operation.name, &tally);
                sum.points += tally.points;
                sum.crashes += tally.crashes;
                sum.in_recovery += tally.in_recovery;
                sum.millis += tally.millis;
            }
            Err(why) => failed.push(format!("{}: {why}", operation.name)),
        }
    }
    line("total", &sum);
    assert!(failed.is_empty(), "{failed:#?}");
}

/// Operations that sync the same data more than once, because it may not be durable after a kill, or that keep two
/// copies of it. In all other operations, skipping any single sync must be noticed.
const SYNC_AGAIN: &[&str] =
    &["first start", "start:", "pack", "fetch", "raft log", "replica", "tool"];

/// The syncs to skip at once: all syncs of a file, or of the directory. The two copies of the Raft log count as one
/// file. For some operations also each single sync.
fn lies(operation: &str, changes: &[String]) -> BTreeMap<String, Vec<usize>> {
    let mut lies: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for (at, change) in changes.iter().enumerate() {
        let Some(name) = change.strip_prefix("sync ") else { continue };
        lies.entry(name.replace("-b.", "-a.")).or_default().push(at);
        if !SYNC_AGAIN.iter().any(|start| operation.starts_with(start)) {
            lies.insert(format!("{name}, change {at}"), vec![at]);
        }
    }
    lies
}

/// Asserts that the crash enumeration notices syncs which the disk skips but reports as done. `not_missed` lists the
/// exceptions, each with an operation or [`ALL`], what is synced, and the reason.
pub fn skipped_syncs_are_noticed(operations: &[Operation], not_missed: &[(&str, &str, &str)]) {
    let mut noticed = 0;
    let mut unnoticed = Vec::new();
    for operation in operations {
        let changes = changes(operation, &[]).expect("run the operation without a crash");
        for (what, lies) in lies(operation.name, &changes) {
            let known = not_missed
                .iter()
                .any(|entry| [ALL, operation.name].contains(&entry.0) && entry.1 == what);
            match lies_are_noticed(operation, &lies) {
                Some(_) if known => {
                    unnoticed.push(format!("{}: {what} is noticed now", operation.name))
                }
                Some(_) => noticed += 1,
                None if known => {}
                None => unnoticed.push(format!("{}: {what} {lies:?}", operation.name)),
            }
        }
    }
    println!(
        "{noticed} skipped syncs were noticed; {} need not be, for known reasons",
        not_missed.len()
    );
    assert!(unnoticed.is_empty(), "skipped without being noticed: {unnoticed:#?}");
}
