//! Lends a job a second thread while the host has processors to spare.
//!
//! That thread must not take a processor that others need. So a job gets it only after running undisturbed for a
//! while, and loses it when a step waits for more than half as long as it works. No job gets it under a quota that
//! limits the node's processors: if the job used up the quota, Linux would stop the whole node until the next period.
//!
//! Each step starts its own thread. A lasting one, as in `HashBehind`, could not follow the job to a higher priority.

use std::sync::LazyLock;
use std::thread::{self, Builder};
use std::time::Duration;

use super::share::ThreadCpuSample;

const UNDISTURBED_TIME_MIN: Duration = Duration::from_millis(10);

/// Whether this process may use all of several processors. `available_parallelism` is lower under a quota.
static HAS_SEVERAL_WHOLE_PROCESSORS: LazyLock<bool> = LazyLock::new(|| {
    let usable = thread::available_parallelism().map_or(1, usize::from);
    let allowed = rustix::thread::sched_getaffinity(None);
    allowed.is_ok_and(|allowed| has_several_whole_processors(allowed.count() as usize, usable))
});

fn has_several_whole_processors(allowed: usize, within_quota: usize) -> bool {
    allowed > 1 && within_quota >= allowed
}

/// Decides for each step of one job whether it may use a second thread.
pub struct SecondThread {
    last_sample: ThreadCpuSample,
    undisturbed_time: Duration,
}

impl SecondThread {
    pub fn new() -> SecondThread {
        SecondThread { last_sample: ThreadCpuSample::now(), undisturbed_time: Duration::ZERO }
    }

    /// To be called by the job's thread before each step.
    pub fn poll_is_allowed(&mut self) -> bool {
        let before = std::mem::replace(&mut self.last_sample, ThreadCpuSample::now());
        let (worked, waited) = self.last_sample.worked_and_waited_since(before);
        self.note_step(worked, waited);
        self.is_undisturbed() && *HAS_SEVERAL_WHOLE_PROCESSORS
    }

    /// A step on two threads always waits a little, since the second thread starts later.
    fn note_step(&mut self, worked: Duration, waited: Duration) {
        self.undisturbed_time =
            if waited > worked / 2 { Duration::ZERO } else { self.undisturbed_time + worked };
    }

    fn is_undisturbed(&self) -> bool {
        self.undisturbed_time >= UNDISTURBED_TIME_MIN
    }
}

/// Runs `there` on a new thread, which inherits the caller's priority, and `here` on this one. If no thread can be
/// started, both run here.
pub fn run_both(there: &mut (dyn FnMut() + Send), here: &mut dyn FnMut()) {
    let has_started = thread::scope(|scope| {
        let has_started = Builder::new().spawn_scoped(scope, &mut *there).is_ok();
        here();
        has_started
    });
    if !has_started {
        there();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn one_step_that_has_waited_takes_the_second_thread_away_for_a_while() {
        let mut second = SecondThread::new();
        for _ in 0..3 {
            for _ in 0..10 {
                assert!(!second.is_undisturbed());
                second.note_step(MS, MS / 5);
            }
            assert!(second.is_undisturbed());
            // Both threads have shared one processor.
            second.note_step(MS, MS);
        }
    }

    #[test]
    fn a_quota_or_a_single_processor_rules_the_second_thread_out() {
        assert!(has_several_whole_processors(2, 2));
        assert!(!has_several_whole_processors(8, 4));
        assert!(!has_several_whole_processors(1, 1));
    }

    #[test]
    fn both_run_once_and_at_the_same_time() {
        let meeting = std::sync::Barrier::new(2);
        let (mut there, mut here) = (Vec::new(), Vec::new());
        run_both(&mut || there.push(meeting.wait()), &mut || here.push(meeting.wait()));
        assert_eq!((there.len(), here.len()), (1, 1));
    }
}
