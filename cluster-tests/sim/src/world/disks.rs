//! The disk work of nodes: disk tasks, records of the Raft log, and steps of jobs. The production code performs each
//! operation after a simulated delay.

use std::ops::Range;

use packmaster_core::node::Input;
use packmaster_core::pack::{Job, JobStepResult};
use packmaster_core::storage::DiskError;
use packmaster_core::storage::task::{DiskTask, DiskTaskResult, generation_of};

use super::crowded::STARVED_STEP_US;
use super::{Event, World};

/// A job that is throttled by its rate limit checks again after this time, since the limit may have changed.
const WAIT_US_MAX: u64 = 100_000;
const JOB_REPORT_EVERY_US: u64 = 250_000;
/// `Setup::follow_bytes` times this is 1 MiB in production.
const BACKGROUND_FOLLOW_STEPS: u64 = 16;

impl World {
    pub(super) fn disk_next(&mut self, node: usize) {
        let life = self.hosts[node].life;
        let slow = self.hosts[node].slow;
        let now = self.now;
        let process = self.process(node);
        if process.disk_busy || process.tasks.is_empty() {
            return;
        }
        process.disk_busy = true;
        process.batch = process.batch_limit.begin_batch(&process.tasks);
        process.batch_start = (now, process.batch == process.tasks.len());
        let after = self.rng.delay(20, 2000) * slow + self.write_waiting_us(node);
        self.at(after, Event::DiskRun { node, life });
    }

    pub(super) fn next_append_offset(&self, node: usize) -> Option<u64> {
        let (_, task) = self.hosts[node].process.as_ref()?.tasks.first()?;
        if let DiskTask::Append { offset, .. } = task { Some(*offset) } else { None }
    }

    /// Checks how much waits on the disk's thread for the file of a later generation. A step has hashed what it queues
    /// there, so this bounds the steps too.
    pub(super) fn check_background_is_bounded(&mut self, node: usize) {
        let bytes_max = BACKGROUND_FOLLOW_STEPS * self.follow_bytes();
        let process = self.process(node);
        let current = process.core.generation();
        let background_bytes = |(_, task): &(u64, DiskTask)| match task {
            DiskTask::Append { file, bytes, .. } if generation_of(file.name()) > Some(current) => {
                bytes.len() as u64
            }
            _ => 0,
        };
        let bytes: u64 = process.tasks.iter().map(background_bytes).sum();
        assert!(
            bytes <= bytes_max,
            "violated BackgroundIsBounded: {bytes} bytes for the next file of n{} wait ahead of its commits; \
             {bytes_max} are allowed",
            node + 1
        );
    }

    /// Limits the number of further changes on the disk, if the node must crash during its next operation.
    pub(super) fn light_fuse(&mut self, node: usize) {
        if let Some(hooks) = &self.scenario {
            return self.hosts[node].medium.lock().set_fuse(Some(hooks.crash_point.fuse(node)));
        }
        if let Some((changes, ..)) = self.hosts[node].planned_crash {
            self.hosts[node].medium.lock().set_fuse(Some(changes));
        }
    }

    /// Crashes the node if it has reached the limit that `light_fuse` set. Returns whether it has crashed.
    pub(super) fn fuse_burnt(&mut self, node: usize) -> bool {
        if self.scenario.is_some() {
            return self.crashes_at_point(node);
        }
        let broken = self.hosts[node].medium.lock().is_broken();
        self.hosts[node].medium.lock().set_fuse(None);
        if broken {
            let (_, power, down_us) =
                self.hosts[node].planned_crash.take().expect("a fuse was set for a crash");
            self.count("crash in a disk operation");
            self.dies(node, power, down_us);
        }
        broken
    }

    pub(super) fn disk_run(&mut self, node: usize) {
        if self.postpone_if_sync_hangs(node) {
            return;
        }
        let life = self.hosts[node].life;
        let slow = self.hosts[node].slow;
        let process = self.process(node);
        let later = process.tasks.split_off(process.batch);
        let tasks = std::mem::replace(&mut process.tasks, later);
        let disk = self.hosts[node].disk.clone().expect("a running node has a disk");
        self.light_fuse(node);
        if tasks.iter().any(|(_, task)| matches!(task, DiskTask::CutBack { .. })) {
            self.note_cut_back(node);
        }
        let repairs = tasks.iter().filter(|(_, task)| matches!(task, DiskTask::Mend(_))).count();
        if repairs > 0 {
            World::add(&mut self.sometimes, "damage repaired while running", repairs as u64);
        }
        let syncs = self.hosts[node].medium.lock().syncs;
        let results = self.process(node).performer.perform(&*disk, tasks);
        let syncs_us = self.syncs_us(node, syncs);
        if self.fuse_burnt(node) {
            return;
        }
        self.look(node);
        if self.scenario.is_none() && self.rng.chance(150) {
            self.save_tables(node);
        }
        let after = self.rng.delay(20, 3000) * slow + syncs_us;
        self.at(after, Event::DiskDone { node, life, results });
    }

    /// The time that a slow disk has needed for its syncs since their count was `before`.
    fn syncs_us(&mut self, node: usize, before: u64) -> u64 {
        let host = &mut self.hosts[node];
        let syncs_us = (host.medium.lock().syncs - before) * host.sync_us;
        host.slow_syncs_end_us = host.slow_syncs_end_us.max(self.now + syncs_us);
        syncs_us
    }

    pub(super) fn disk_done(
        &mut self,
        node: usize,
        results: Vec<(u64, Result<DiskTaskResult, DiskError>)>,
    ) {
        let now = self.now;
        let process = self.process(node);
        process.disk_busy = false;
        let (began, has_kept_up) = process.batch_start;
        process.batch_limit.end_batch(now - began, has_kept_up);
        for (task, result) in results {
            if let Err(error) = &result {
                self.was_hurt(node, error);
            }
            self.put(node, Input::DiskDone { task, result });
        }
        self.disk_next(node);
    }

    pub(super) fn raft_next(&mut self, node: usize) {
        let life = self.hosts[node].life;
        let slow = self.hosts[node].slow;
        let process = self.process(node);
        if process.raft_busy || process.records.is_empty() {
            return;
        }
        process.raft_busy = true;
        let after = self.rng.delay(20, 3000) * slow;
        self.at(after, Event::RaftRun { node, life });
    }

    pub(super) fn raft_run(&mut self, node: usize) {
        let life = self.hosts[node].life;
        self.light_fuse(node);
        let process = self.process(node);
        let (number, record) = process.records.pop_front().expect("a record is waiting");
        self.ledger.on_raft_write(node, &record);
        let syncs = self.hosts[node].medium.lock().syncs;
        let result = self.process(node).raft_log.append(&record);
        // After a failed append, the content of the log on the disk is unknown.
        if result.is_ok() {
            self.ledger.on_raft_record(node, &record)
        } else {
            self.ledger.raft_log_lost(node)
        }
        if self.fuse_burnt(node) {
            return;
        }
        let failed = result.err().map(|error| {
            self.was_hurt(node, &error);
            error.to_string()
        });
        let after = self.rng.delay(20, 500) + self.syncs_us(node, syncs);
        self.at(after, Event::RaftDone { node, life, number, failed });
    }

    pub(super) fn raft_look(&mut self, node: usize) {
        self.light_fuse(node);
        let result = self.process(node).raft_log.repair_files_if_needed();
        if self.fuse_burnt(node) {
            return;
        }
        if let Err(error) = &result {
            self.was_hurt(node, error);
            self.ledger.raft_log_lost(node);
        }
        let result = result.map_err(|error| {
            let (verb, name) = ("append to".into(), "the Raft log".to_string());
            DiskError::Io { verb, name, source: std::io::Error::other(error.to_string()) }
        });
        self.put(node, Input::RaftLooked { result });
    }

    pub(super) fn job_step(&mut self, node: usize, job: u64) {
        let life = self.hosts[node].life;
        let disk = self.hosts[node].disk.clone().expect("a running node has a disk");
        let now_us = self.now;
        let process = self.process(node);
        let Some((mut work, mut pace)) = process.jobs.remove(&job) else { return };
        let wait_us = pace.wait_us(now_us, work.paced_bytes(), work.rate(&process.job_rates));
        if wait_us > 0 {
            process.jobs.insert(job, (work, pace));
            self.count("job kept to its rate");
            return self.at(wait_us.min(WAIT_US_MAX), Event::JobStep { node, life, job });
        }
        self.light_fuse(node);
        if let Job::Read(_) = work {
            self.hosts[node].medium.lock().reads_for_peer();
        }
        self.show_build_defect_to_sole_voter(node);
        let moved_before = work.moved();
        let step = work.step(&*disk);
        if self.fuse_burnt(node) {
            return;
        }
        self.look(node);
        let is_urgent = self.process(node).core.urgent_jobs().contains(&job);
        let step_us = self.job_step_us(node, work.moved().saturating_sub(moved_before), is_urgent);
        let result = match step {
            Ok(JobStepResult::More { permille }) => {
                let moved = work.moved();
                match step_us {
                    Some(us) => self.report_gradually(node, job, permille, moved_before..moved, us),
                    None => self.put(node, Input::JobProgress { job, permille, moved }),
                }
                self.process(node).jobs.insert(job, (work, pace));
                let after = step_us.unwrap_or_else(|| self.rng.delay(200, 60_000));
                let is_starved = self.crowded.do_jobs_starve && !is_urgent;
                let after = if is_starved { STARVED_STEP_US } else { after };
                self.at(after, Event::JobStep { node, life, job });
                return;
            }
            Ok(JobStepResult::Done(outcome)) => Ok(outcome),
            Err(error) => {
                self.trace.line(format_args!("n{} job {job} failed: {error}", node + 1));
                work.abandon(&*disk);
                self.look(node);
                Err(error)
            }
        };
        match step_us {
            Some(after) => {
                let input = Box::new(Input::JobDone { job, result });
                self.at(after, Event::JobReport { node, life, input })
            }
            None => self.put(node, Input::JobDone { job, result }),
        }
    }

    /// A step has the same size as in production, but the machine is slower. So it stands for many steps.
    fn report_gradually(
        &mut self,
        node: usize,
        job: u64,
        permille: u32,
        moved: Range<u64>,
        step_us: u64,
    ) {
        let life = self.hosts[node].life;
        let reports = step_us.div_ceil(JOB_REPORT_EVERY_US).max(1);
        for report in 1..=reports {
            let moved = moved.start + moved.end.saturating_sub(moved.start) * report / reports;
            let input = Box::new(Input::JobProgress { job, permille, moved });
            self.at(step_us * report / reports, Event::JobReport { node, life, input });
        }
    }

    pub(super) fn raft_done(&mut self, node: usize, number: u64, failed: Option<String>) {
        self.process(node).raft_busy = false;
        let result = failed.map_or(Ok(()), |why| {
            let (verb, name) = ("append to".into(), "the Raft log".to_string());
            Err(DiskError::Io { verb, name, source: std::io::Error::other(why) })
        });
        self.put(node, Input::RaftDone { number, result });
        self.raft_next(node);
    }

    /// Checks that an error on this node's disk was injected.
    pub(super) fn was_hurt(&self, node: usize, error: &dyn std::fmt::Display) {
        let hurt = self.hosts[node].medium.lock().hurt();
        assert!(hurt.is_some(), "violated: node {} fails on a sound disk: {error}", node + 1);
        let hurt = hurt.expect("checked above");
        self.trace.line(format_args!("n{} disk error ({hurt}): {error}", node + 1));
    }
}
