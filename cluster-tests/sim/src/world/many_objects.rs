//! Slow jobs (`slow_jobs`) with many objects: in the cache, where a turn must leave them alone, or in one transaction,
//! where a turn must widen and grow.

use super::World;
use super::slow_jobs::{HOT, Retry, UNRELATED};
use crate::client::{Order, RowTask};

pub(super) const ROWS: usize = 100;
/// How long the job works on each row, in microseconds.
const ROW_WORK_US: u64 = 15_000;
/// What the guide asks for: so many tries while the share lasts, and otherwise this multiple of an attempt's time.
const TRIES_MAX: usize = 10;
const TRYING_US_MAX: u64 = 20 * ROWS as u64 * ROW_WORK_US;
/// A job that rests this many times as long as it has worked leaves the share of turns unspent.
const REST_TO_WORK_RATIO: u64 = 5;
const MINUTE_US: u64 = 60_000_000;
/// Longer than an attempt, and so than any turn.
const TURN_US_MAX: u64 = 3_000_000;

impl World {
    /// The job has once read all rows, and now competes for a counter. Another client changes rows.
    pub(super) fn check_cached_objects_stay_free(&mut self) {
        self.create_rows();
        let job = self.new_job(HOT);
        (0..ROWS).for_each(|row| _ = self.carry_out(job, Order::Rows(RowTask::Read(row))));
        let editor = self.row_writer(0..ROWS);
        self.get_through(job, Retry::OneSync, Order::Change(HOT));
        self.idle(TURN_US_MAX / 10);
        let stalls = self.take_stalls(editor);
        assert!(
            stalls.is_empty(),
            "violated NoNeedlessWait: a client without rivals has waited {stalls:?} us"
        );
    }

    /// The job first rests between its attempts, and is then repeated without a pause for a minute. Each run must get
    /// through, the job must wait for nothing, and the writers must keep most of the time.
    pub(super) fn check_job_over_many_objects(&mut self) {
        let job = self.create_rows();
        let writers = [0, 1].map(|first| self.row_writer((first..ROWS).step_by(2)));
        self.idle(TURN_US_MAX / 10);
        for _ in 0..2 {
            let is_through = (0..TRIES_MAX).any(|_| {
                let began = self.now;
                let is_through = self.attempt_all_rows(job);
                self.idle(REST_TO_WORK_RATIO * (self.now - began));
                is_through
            });
            assert!(
                is_through,
                "violated NoneStarves: a job over {ROWS} objects has failed {TRIES_MAX} times"
            );
        }
        writers.iter().for_each(|writer| _ = self.take_stalls(*writer));
        let began = self.now;
        while self.now < began + MINUTE_US {
            let end_us = self.now + TRYING_US_MAX;
            while !self.attempt_all_rows(job) {
                assert!(
                    self.now < end_us,
                    "violated NoneStarves: a job over {ROWS} objects has failed for {TRYING_US_MAX} us"
                );
            }
        }
        let stalls = self.take_stalls(job);
        assert!(
            stalls.is_empty(),
            "violated WaitsHaveCauses: the only job has waited {stalls:?} us"
        );
        writers.into_iter().for_each(|writer| self.check_share(writer, began, TURN_US_MAX));
    }

    /// Any invalid load ends the attempt, although a stock client may continue after some.
    fn attempt_all_rows(&mut self, job: usize) -> bool {
        self.carry_out(job, Order::Sync);
        let has_read_all = (0..ROWS).all(|row| {
            self.idle(ROW_WORK_US);
            self.carry_out(job, Order::Rows(RowTask::Read(row)))
        });
        has_read_all && self.carry_out(job, Order::Rows(RowTask::Change(0)))
    }

    /// Returns the client that has created them.
    pub(super) fn create_rows(&mut self) -> usize {
        let creator = self.new_job(UNRELATED);
        (0..ROWS).for_each(|_| _ = self.carry_out(creator, Order::Rows(RowTask::Add { bytes: 0 })));
        creator
    }

    pub(super) fn row_writer(&mut self, rows: impl Iterator<Item = usize>) -> usize {
        let writer = self.fast_writer(UNRELATED);
        self.clients[writer].only_counter = None;
        self.clients[writer].only_rows = rows.collect();
        writer
    }
}
