//! Finds out whether the master's own disk keeps delaying commits. One large commit or a short burst does not count.
//! The master only reports this; the Raft leader decides on a handover (`failover::slow_master`).

use serde::{Deserialize, Serialize};

use super::OpenMaster;
use crate::node::state::{Context, memory};
use crate::types::Now;

/// The finding begins when commits have waited for so long in all, and ends when half of that is forgiven.
const WAITED_US_MIN: u64 = 8_000_000;
/// This fraction of the time without a wait is forgiven. Rarer waits never add up.
const FORGIVEN_FRACTION: u64 = 10;
/// After this time without a wait, all is forgiven.
const QUIET_MS: u64 = 5000;
/// A disk that is not behind the majority counts only if a write waits for this long.
const SLOW_WRITE_MS: u64 = 500;

#[derive(Default, Serialize, Deserialize)]
pub struct DiskDelays {
    waited_us: u64,
    observed_at: Now,
    is_waiting: bool,
    last_waited_at: Now,
    is_lasting: bool,
}

impl DiskDelays {
    /// Whether the disk keeps delaying commits.
    pub fn is_lasting(&self) -> bool {
        self.is_lasting
    }

    /// Counts the time since the last call. `is_waiting`: commits wait from now on.
    fn observe(&mut self, is_waiting: bool, now: Now) {
        let elapsed_us = now.mono_us.saturating_sub(self.observed_at.mono_us);
        if self.is_waiting {
            self.waited_us = (self.waited_us + elapsed_us).min(WAITED_US_MIN);
            self.last_waited_at = now;
        } else if now.since_ms(self.last_waited_at) < QUIET_MS {
            self.waited_us = self.waited_us.saturating_sub(elapsed_us / FORGIVEN_FRACTION);
        } else {
            self.waited_us = 0;
        }
        let needed_us = if self.is_lasting { WAITED_US_MIN / 2 } else { WAITED_US_MIN };
        self.is_lasting = self.waited_us >= needed_us;
        (self.is_waiting, self.observed_at) = (is_waiting, now);
    }
}

impl OpenMaster {
    pub(super) fn observe_disk_delays(&mut self, cx: &mut Context) {
        let was_lasting = self.disk_delays.is_lasting;
        self.disk_delays.observe(self.do_commits_wait_for_slow_disk(cx), cx.now);
        if self.disk_delays.is_lasting == was_lasting {
            return;
        }
        if was_lasting {
            slog::info!(cx.log, "commits no longer wait for this node's disk");
        } else {
            slog::warn!(cx.log, "commits keep waiting for this node's disk");
        }
        cx.request_heartbeat();
    }

    fn do_commits_wait_for_slow_disk(&self, cx: &Context) -> bool {
        // An announced commit keeps its room until it is on this disk.
        let do_commits_wait = (self.held.count() > 0 && memory::is_disk_queue_full(cx))
            || self.announced.is_any_waiting();
        do_commits_wait
            && (cx.file.durable().seq < cx.file.committed()
                || cx.tasks.oldest_task_age_ms(cx.now) >= SLOW_WRITE_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds at which the finding changes, if commits wait in these tenths of a second.
    fn changes(is_waiting: impl Fn(u64) -> bool) -> Vec<u64> {
        let mut delays = DiskDelays::default();
        let changed = (0..3000).filter(|tenth| {
            let was_lasting = delays.is_lasting();
            delays.observe(is_waiting(*tenth), Now { mono_us: tenth * 100_000, wall_us: 0 });
            delays.is_lasting() != was_lasting
        });
        changed.map(|tenth| tenth / 10).collect()
    }

    #[test]
    fn bursts_and_rare_waits_do_not_count() {
        assert_eq!(changes(|tenth| tenth % 150 < 70), [0; 0]);
        assert_eq!(changes(|tenth| tenth % 20 == 0), [0; 0]);
    }

    #[test]
    fn frequent_waits_count_until_they_end() {
        assert_eq!(changes(|tenth| tenth < 600), [8, 65]);
        assert_eq!(changes(|tenth| tenth < 600 && tenth % 10 < 5), [17, 64]);
    }
}
