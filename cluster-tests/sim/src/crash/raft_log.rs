//! Operations on the Raft log: creation, appends, compaction by a snapshot, rewriting when it has grown, and repair
//! from its second copy.
//!
//! The acknowledged number is a number of records. After a crash, the log must have the state that results from its
//! first n records, where n is at least the number of acknowledged records. This module computes these states by Raft's
//! rules, without any code of the log.

use std::cell::RefCell;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use packmaster_core::raft::{OpenedLogContent, RaftLog};
use packmaster_core::storage::Disk;
use packmaster_proto::control::{RaftEntry, RaftHardState, RaftRecord, RaftSnapshot};

use super::content::{put, read};
use super::{Crash, Operation};

const A: &str = "raft-a.log";
const B: &str = "raft-b.log";

pub fn operations() -> Vec<Operation> {
    vec![
        log("raft log: made, and three records", 0, records(3, 40), |_| Ok(())),
        log("raft log: records longer than sectors", 2, records(4, 1500), |_| Ok(())),
        log("raft log: entries replaced", 3, replaced(), |_| Ok(())),
        log("raft log: compaction by a snapshot", 4, compacted(), |_| Ok(())),
        rewritten(),
        lost_later(),
        log("raft log: repair, a is missing", 3, records(4, 40), |disk| Ok(disk.remove(A)?)),
        log("raft log: repair, b is missing", 3, records(4, 40), |disk| Ok(disk.remove(B)?)),
        log("raft log: repair, a bit of a is flipped", 3, records(4, 40), |disk| flip(disk, A)),
        log("raft log: repair, a bit of b is flipped", 3, records(4, 40), |disk| flip(disk, B)),
        log("raft log: repair, b is torn", 3, records(4, 40), |disk| {
            let file = disk.open(B)?;
            Ok(file.truncate(file.len()? - 7)?)
        }),
        log("raft log: repair, an unfinished rewrite", 3, records(4, 40), |disk| {
            put(disk, "raft-a.tmp", b"PMRAFT1")
        }),
    ]
}

/// Flips a bit after two thirds of the file, which is inside a record and not in the file's header.
fn flip(disk: &dyn Disk, name: &str) -> anyhow::Result<()> {
    let mut bytes = read(disk, name)?;
    let at = bytes.len() * 2 / 3;
    bytes[at] ^= 4;
    Ok(disk.open(name)?.write_at(0, &bytes)?)
}

fn entry(index: u64, term: u64, len: usize) -> RaftEntry {
    RaftEntry { index, term, data: Bytes::from(vec![index as u8; len]), ..RaftEntry::default() }
}

fn hard_state(term: u64, commit: u64) -> Option<RaftHardState> {
    Some(RaftHardState { term, vote: 1, commit })
}

/// Records that each contain a vote, an entry, and the commit of the previous entry.
fn records(count: u64, len: usize) -> Vec<RaftRecord> {
    (1..=count)
        .map(|n| RaftRecord {
            hard_state: hard_state(n, n - 1),
            entries: vec![entry(n, n, len)],
            snapshot: None,
        })
        .collect()
}

/// A new leader's entries replace two that were not committed.
fn replaced() -> Vec<RaftRecord> {
    let mut all = records(1, 40);
    let entries = (2..=4).map(|index| entry(index, 1, 100)).collect();
    all.push(RaftRecord { entries, ..RaftRecord::default() });
    all.push(RaftRecord { hard_state: hard_state(2, 2), ..RaftRecord::default() });
    let entries = vec![entry(3, 2, 100), entry(4, 2, 100)];
    all.push(RaftRecord { hard_state: hard_state(2, 3), entries, snapshot: None });
    all
}

/// One entry makes the file long enough to be rewritten. Then a short entry replaces it.
fn long() -> Vec<RaftRecord> {
    let mut all = records(1, 40);
    let entries = vec![entry(2, 1, 1_100_000)];
    all.push(RaftRecord { entries, ..RaftRecord::default() });
    for index in 2..=3 {
        let entries = vec![entry(index, 2, 100)];
        all.push(RaftRecord { hard_state: hard_state(2, index - 1), entries, snapshot: None });
    }
    all
}

/// A snapshot in the middle of the log, entries after it, and a snapshot from another node beyond the end of the log.
fn compacted() -> Vec<RaftRecord> {
    let snapshot = |index: u64, term: u64| {
        let data = Bytes::from(vec![index as u8; 700]);
        Some(RaftSnapshot { index, term, data, conf_state: None })
    };
    let mut all = records(4, 40);
    all.push(RaftRecord { snapshot: snapshot(3, 3), ..RaftRecord::default() });
    all.push(RaftRecord {
        hard_state: hard_state(5, 4),
        entries: vec![entry(5, 5, 40)],
        snapshot: None,
    });
    all.push(RaftRecord { snapshot: snapshot(20, 6), ..RaftRecord::default() });
    all
}

/// The expected state after each number of records.
fn states(records: &[RaftRecord]) -> Vec<OpenedLogContent> {
    let mut states = vec![OpenedLogContent::default()];
    for record in records {
        let mut state = states.last().cloned().unwrap_or_default();
        if let Some(snapshot) = &record.snapshot {
            let agrees = state
                .entries
                .iter()
                .any(|entry| entry.index == snapshot.index && entry.term == snapshot.term);
            state.entries.retain(|entry| agrees && entry.index > snapshot.index);
            state.snapshot = Some(snapshot.clone());
        }
        if let Some(first) = record.entries.first() {
            state.entries.retain(|entry| entry.index < first.index);
            state.entries.extend(record.entries.iter().cloned());
        }
        state.hard_state = record.hard_state.unwrap_or(state.hard_state);
        let covered = state.snapshot.as_ref().map_or(0, |snapshot| snapshot.index);
        state.hard_state.commit = state.hard_state.commit.max(covered);
        states.push(state);
    }
    states
}

thread_local! {
    /// The log that `before` opened. `act` must continue with the same instance, since only that instance knows the
    /// initial length of the file.
    static OPEN: RefCell<Option<RaftLog>> = const { RefCell::new(None) };
}

fn rewritten() -> Operation {
    const BEFORE: usize = 2;
    let records = long();
    let states = states(&records);
    let (first, rest) = (records[..BEFORE].to_vec(), records[BEFORE..].to_vec());
    Operation {
        name: "raft log: rewritten for its length",
        before: Box::new(move |disk| {
            let (mut log, _) = RaftLog::open(disk.clone())?;
            for record in &first {
                log.append(record)?;
            }
            OPEN.set(Some(log));
            Ok(())
        }),
        act: Box::new(move |_, acked| {
            let mut log = OPEN.take().context("the log was opened before")?;
            *acked = BEFORE as u64;
            for record in &rest {
                log.append(record)?;
                *acked += 1;
            }
            Ok(())
        }),
        check: Box::new(move |disk, crash| check(disk, crash, BEFORE as u64, &states)),
    }
}

/// A start must make both copies durable before it relies on them, even if the sync of one copy had failed earlier.
/// Otherwise a record that it read from the page cache could be missing in one copy. Afterwards either copy alone
/// suffices after a power failure.
fn lost_later() -> Operation {
    const BEFORE: usize = 2;
    const BELIEVED: &str = "believed";
    let records = records(4, 40);
    let states = states(&records);
    let operation = log("raft log: a is lost after a start", BEFORE, records, |_| Ok(()));
    let Operation { name, before, act, .. } = operation;
    let check = move |disk: &Arc<dyn Disk>, crash: &Crash| {
        // A start was completed here, so either copy must suffice. Remove one.
        if disk.exists(BELIEVED)? && disk.exists(A)? {
            disk.remove(A)?;
            disk.sync_dir()?;
        }
        let said = check(disk, crash, BEFORE as u64, &states)?;
        disk.create(BELIEVED)?.sync()?;
        disk.sync_dir()?;
        Ok(said)
    };
    Operation { name, before, act, check: Box::new(check) }
}

/// Writes the first `before` records, then calls `spoil`. The operation opens the log again and appends the rest.
fn log(
    name: &'static str,
    before: usize,
    records: Vec<RaftRecord>,
    spoil: fn(&dyn Disk) -> anyhow::Result<()>,
) -> Operation {
    let (first, rest) = (records[..before].to_vec(), records[before..].to_vec());
    let states = states(&records);
    Operation {
        name,
        before: Box::new(move |disk| {
            if first.is_empty() {
                return Ok(());
            }
            let (mut log, _) = RaftLog::open(disk.clone())?;
            for record in &first {
                log.append(record)?;
            }
            spoil(&**disk)
        }),
        act: Box::new(move |disk, acked| {
            let (mut log, _) = RaftLog::open(disk.clone())?;
            *acked = before as u64;
            for record in &rest {
                log.append(record)?;
                *acked += 1;
            }
            Ok(())
        }),
        check: Box::new(move |disk, crash| check(disk, crash, before as u64, &states)),
    }
}

fn check(
    disk: &Arc<dyn Disk>,
    crash: &Crash,
    before: u64,
    states: &[OpenedLogContent],
) -> anyhow::Result<u64> {
    let (_, recovered) = RaftLog::open(disk.clone())?;
    let least = crash.acked.max(before);
    ensure!(!recovered.fresh || least == 0, "the log had {least} records, but starts empty");
    let found = OpenedLogContent { repaired: None, fresh: false, ..recovered };
    // If two numbers of records lead to the same state, the greater one counts.
    let Some(number) = states.iter().rposition(|state| *state == found) else {
        bail!("the log has a state that was never written: {found:?}");
    };
    ensure!(number as u64 >= least, "the log had {least} records, but only {number} came back");
    // The repair is complete: both copies are equal, and the next start repairs nothing.
    let (_, again) = RaftLog::open(disk.clone())?;
    ensure!(again.repaired.is_none(), "the log was repaired a second time: {:?}", again.repaired);
    ensure!(
        again == OpenedLogContent { fresh: false, ..found },
        "the second start read another state"
    );
    ensure!(read(&**disk, A)? == read(&**disk, B)?, "the copies differ");
    Ok(number as u64)
}
