//! Keeps a frequent event from filling the log.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::system::lock;

/// Repeated events are logged at most once in this time. The line says how many were left out.
const LINE_INTERVAL: Duration = Duration::from_secs(1);

/// Allows one line in the log per second, however often something happens.
#[derive(Default)]
pub(crate) struct LogThrottle(Mutex<LastLogged>);

#[derive(Default)]
struct LastLogged {
    last_line_time: Option<Instant>,
    skipped_count: u64,
}

impl LogThrottle {
    /// Counts one more event. Returns `Some` if it should be logged, with the number of events that were not.
    pub(crate) fn admit_line(&self) -> Option<u64> {
        let mut last = lock(&self.0);
        if last.last_line_time.is_some_and(|at| at.elapsed() < LINE_INTERVAL) {
            last.skipped_count += 1;
            return None;
        }
        last.last_line_time = Some(Instant::now());
        Some(std::mem::take(&mut last.skipped_count))
    }
}
