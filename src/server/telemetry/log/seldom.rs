//! Keeps a frequent event from filling the log.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::system::lock;

/// Repeated events are logged at most once in this time. The line says how many were left out.
const LINE_EVERY: Duration = Duration::from_secs(1);

/// Allows one line in the log per second, however often something happens.
#[derive(Default)]
pub struct LogThrottle(Mutex<LastLogged>);

#[derive(Default)]
struct LastLogged {
    at: Option<Instant>,
    left_out: u64,
}

impl LogThrottle {
    /// Counts one more event. Returns `Some` if it should be logged, with the number of events that were not.
    pub fn line(&self) -> Option<u64> {
        let mut last = lock(&self.0);
        if last.at.is_some_and(|at| at.elapsed() < LINE_EVERY) {
            last.left_out += 1;
            return None;
        }
        last.at = Some(Instant::now());
        Some(std::mem::take(&mut last.left_out))
    }
}
