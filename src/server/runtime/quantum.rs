//! Decides when a job's thread yields its processor.
//!
//! Even a thread of low priority keeps its processor for milliseconds once it has it, so a job yields between its
//! steps. But Linux may charge a whole time slice for each yield, of which a step uses a small part. Where all
//! processors are busy, the job would lose most of its already small share. So after a long wait, it runs several steps
//! in a row.

use std::time::{Duration, Instant};

const WAIT_TO_SLICE_RATIO: u32 = 16;
/// The longest quantum. A commit may have to wait this long, plus one step of the job.
const TIME_SLICE_MAX: Duration = Duration::from_millis(1);

/// The time for which a job works without yielding.
pub struct JobTimeSlice {
    end_time: Instant,
}

impl JobTimeSlice {
    /// A quantum that begins `now`, after other threads have had the processor for `waited`.
    pub fn after_waiting(waited: Duration, now: Instant) -> JobTimeSlice {
        JobTimeSlice { end_time: now + (waited / WAIT_TO_SLICE_RATIO).min(TIME_SLICE_MAX) }
    }

    fn is_over(&self, now: Instant) -> bool {
        now >= self.end_time
    }

    /// To be called after each step.
    pub fn yield_if_over(&mut self) {
        let before = Instant::now();
        if self.is_over(before) {
            std::thread::yield_now();
            let now = Instant::now();
            *self = JobTimeSlice::after_waiting(now - before, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Steps of 0.1 ms in the quantum after a wait.
    fn steps_after(waited: Duration) -> u32 {
        let (began, step) = (Instant::now(), Duration::from_micros(100));
        let quantum = JobTimeSlice::after_waiting(waited, began);
        (1..).find(|steps| quantum.is_over(began + step * *steps)).unwrap()
    }

    #[test]
    fn beside_short_work_a_job_yields_after_each_step() {
        assert_eq!(steps_after(Duration::ZERO), 1);
        assert_eq!(steps_after(Duration::from_millis(1)), 1);
    }

    #[test]
    fn a_long_wait_earns_more_steps_up_to_a_limit() {
        assert_eq!(steps_after(Duration::from_millis(8)), 5);
        assert_eq!(steps_after(Duration::from_millis(100)), 10);
        assert_eq!(steps_after(Duration::from_secs(60)), 10);
    }
}
