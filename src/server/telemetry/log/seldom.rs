//! Keeps a frequent event from filling the log.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::system::lock;

/// Repeated events are logged at most once in this time. The line says how many were left out.
const LINE_EVERY: Duration = Duration::from_secs(1);

/// Allows one line in the log per second, however often something happens.
#[derive(Default)]
pub struct LogThrottle(Mutex<LastLogged>);

/// The time of a throttle's last line, and the number of events since then.
#[derive(Default)]
struct LastLogged {
    at: Option<Instant>,
    /// How often the event has happened since the last line.
    left_out: u64,
}

impl LogThrottle {
    /// Counts one more event. Returns `Some` if it should be logged, with the number of events that were not.
    pub fn line(&self) -> Option<u64> {
        let mut said = lock(&self.0);
        if said.at.is_some_and(|at| at.elapsed() < LINE_EVERY) {
            said.left_out += 1;
            return None;
        }
        said.at = Some(Instant::now());
        Some(std::mem::take(&mut said.left_out))
    }
}
