//! Counts the work of a step of the core, so that tests can bound it without a clock.
//!
//! A node does nothing else during a step. The duration of a step depends on the machine, but the amount of work does
//! not. So the places where work grows with the input of clients and peers add it to a counter of the thread. Tests
//! limit it for the largest allowed input, and in the simulator a step takes as long as its work would.
//!
//! Work of other threads (disks, jobs) is counted in their own counters, which nothing reads.

use std::cell::Cell;

use serde::{Deserialize, Serialize};

/// The work of one step. Only costs that grow with the input are counted.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StepCostCounters {
    /// Bytes hashed with SHA-1.
    pub hashed_bytes: u64,
    /// Bytes copied or written in memory.
    pub copied_bytes: u64,
    /// Records parsed, checked, compared or indexed, counted each time.
    pub records: u64,
    /// Oids in answers to clients.
    pub told_oids: u64,
    /// Number of reads from data files.
    pub reads: u64,
    /// Bytes of these reads.
    pub read_bytes: u64,
}

thread_local! {
    static DONE: Cell<StepCostCounters> = const { Cell::new(StepCostCounters {
        hashed_bytes: 0,
        copied_bytes: 0,
        records: 0,
        told_oids: 0,
        reads: 0,
        read_bytes: 0,
    }) };
}

fn update_counters(what: impl FnOnce(&mut StepCostCounters)) {
    let mut done = DONE.get();
    what(&mut done);
    DONE.set(done);
}

/// Returns and resets the work of this thread.
pub(crate) fn take_step_cost() -> StepCostCounters {
    DONE.take()
}

pub(crate) fn count_hashed_bytes(bytes: usize) {
    update_counters(|work| work.hashed_bytes += bytes as u64);
}

pub(crate) fn count_copied_bytes(bytes: usize) {
    update_counters(|work| work.copied_bytes += bytes as u64);
}

pub(crate) fn count_records(count: usize) {
    update_counters(|work| work.records += count as u64);
}

pub(crate) fn count_oids_sent(oids: u64) {
    update_counters(|work| work.told_oids += oids);
}

pub(crate) fn count_file_read(bytes: usize) {
    update_counters(|work| {
        work.reads += 1;
        work.read_bytes += bytes as u64;
    });
}
