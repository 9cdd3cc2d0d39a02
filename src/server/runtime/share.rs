//! Gives a job a minimum share of a processor.
//!
//! A job runs at low priority. Where all processors are busy, Linux then gives it about one percent of one, and a pack
//! or a rebase takes a hundred times as long. So a job that has been starved for a second gets a turn at normal
//! priority.

use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

const STARVATION_WINDOW: Duration = Duration::from_secs(1);
/// A job is starved if it has had less processor time than this within one `STARVATION_WINDOW`.
const STARVED_BELOW_CPU_TIME: Duration = Duration::from_millis(100);
/// A turn at normal priority ends after this much processor time, or after one window.
const NORMAL_PRIORITY_CPU_TIME: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    Low,
    Normal,
}

/// The time that has passed, and the processor time that the calling thread has used.
#[derive(Clone, Copy)]
pub struct ThreadCpuSample {
    sample_time: Instant,
    cpu_time_used: Duration,
}

impl ThreadCpuSample {
    pub fn now() -> ThreadCpuSample {
        let cpu_time_used = clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default();
        ThreadCpuSample { sample_time: Instant::now(), cpu_time_used }
    }

    /// How long the thread has run since `earlier`, and how long it has not.
    pub fn worked_and_waited_since(self, earlier: ThreadCpuSample) -> (Duration, Duration) {
        let worked = self.cpu_time_used - earlier.cpu_time_used;
        (worked, (self.sample_time - earlier.sample_time).saturating_sub(worked))
    }

    /// Whether a job that has run at `priority` since `self` should switch priority. Starts the next window when due.
    pub fn poll_priority_switch(
        &mut self,
        priority: Priority,
        now: impl FnOnce() -> ThreadCpuSample,
    ) -> bool {
        // Reading the processor time takes a system call.
        if priority == Priority::Low && self.sample_time.elapsed() < STARVATION_WINDOW {
            return false;
        }
        let now = now();
        let used = now.cpu_time_used - self.cpu_time_used;
        match priority {
            Priority::Low => {
                *self = now;
                used < STARVED_BELOW_CPU_TIME
            }
            Priority::Normal => {
                used >= NORMAL_PRIORITY_CPU_TIME
                    || now.sample_time - self.sample_time >= STARVATION_WINDOW
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(priority: Priority, passed_ms: u64, used_ms: u64) -> bool {
        let now = ThreadCpuSample {
            sample_time: Instant::now(),
            cpu_time_used: Duration::from_millis(used_ms),
        };
        let sample_time = now.sample_time - Duration::from_millis(passed_ms);
        ThreadCpuSample { sample_time, cpu_time_used: Duration::ZERO }
            .poll_priority_switch(priority, || now)
    }

    #[test]
    fn a_starved_job_gets_a_limited_turn() {
        assert!(changes(Priority::Low, 1000, 15));
        assert!(!changes(Priority::Low, 1000, 150));
        assert!(!changes(Priority::Normal, 500, 150));
        assert!(changes(Priority::Normal, 500, 200));
        assert!(changes(Priority::Normal, 1000, 20), "it waits for its disk");
    }
}
