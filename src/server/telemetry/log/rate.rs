//! Limits the lines of each kind, so that one repeated event neither fills the disk nor hides other events.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use slog::Level;

/// The burst allowance: a kind that was quiet may log at once as many lines as its rate allows in this time.
const BURST_WINDOW: Duration = Duration::from_secs(20);
const LINE_INTERVAL: Duration = Duration::from_millis(100);
/// The interval for debug lines is shorter, since somebody has asked to see them.
const DEBUG_LINE_INTERVAL: Duration = Duration::from_millis(1);

/// The file and the line of the statement that logs. So the number of kinds is fixed.
type Kind = (&'static str, u32);

/// Limits the rate of lines from each logging statement, and counts the dropped lines.
#[derive(Default)]
pub(super) struct LogRateLimiter {
    /// For each kind: the time up to which its rate is used up, and how many lines were dropped since the last one.
    usage_by_statement: HashMap<Kind, (Instant, u64)>,
    pub suppressed_line_count: u64,
}

impl LogRateLimiter {
    /// None if the line must be dropped; otherwise how many of its kind were dropped before it.
    pub fn admit_line(&mut self, kind: Kind, level: Level, now: Instant) -> Option<u64> {
        let (used, dropped) = self.usage_by_statement.entry(kind).or_insert((now, 0));
        if *used >= now + BURST_WINDOW {
            *dropped += 1;
            self.suppressed_line_count += 1;
            return None;
        }
        *used = now.max(*used)
            + if level.is_at_least(Level::Info) { LINE_INTERVAL } else { DEBUG_LINE_INTERVAL };
        Some(std::mem::take(dropped))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_passes_and_the_next_line_counts_the_rest() {
        let (mut rates, start) = (LogRateLimiter::default(), Instant::now());
        let mut flood = |seconds| -> Vec<u64> {
            let now = start + Duration::from_secs(seconds);
            (0..1000).filter_map(|_| rates.admit_line(("a.rs", 1), Level::Warning, now)).collect()
        };
        assert_eq!(flood(0), [0; 200]);
        assert_eq!(flood(1), [800, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(flood(3600).len(), 200);
    }
}
