//! Pruning for a writer that has only its own clock, which is trusted as far as the archive and the commits confirm it.

use std::sync::Arc;
use std::time::Instant;

use packmaster_core::clock::{ClockJumpFilter, START_GRACE_US};
use packmaster_core::replica::ReplicaError;
use packmaster_core::types::Now;

use super::Writer;
use crate::archive::prune::{has_expired_folder, prune};
use crate::archive::store::Store;
use crate::archive::words;
use crate::system::wall_us;

/// Removes what no restore within `keep_us` needs. Any thread may run it.
pub struct PruneJob {
    keep_us: u64,
    clock_us: u64,
    /// Ages are measured up to this time.
    confirmed_us: u64,
}

impl Writer {
    /// `last_us` is the time of the newest commit.
    pub fn plan_pruning(&mut self, keep_us: u64, last_us: u64) -> PruneJob {
        let mut now = Now { mono_us: 0, wall_us: wall_us() };
        let first_seen_us = self.archive_end_at_start_us.unwrap_or(0);
        let (filter, zero) = self.prune_clock.get_or_insert_with(|| {
            (ClockJumpFilter::at_process_start(now, first_seen_us), Instant::now())
        });
        now.mono_us = zero.elapsed().as_micros() as u64;
        filter.observe(now);
        let confirmed_us = filter.wall_us_for_ages(now).min(last_us.saturating_add(START_GRACE_US));
        PruneJob { keep_us, clock_us: now.wall_us, confirmed_us }
    }
}

impl PruneJob {
    /// Returns messages for the user. `store` comes from `Writer::confine_to_own_archive`.
    pub fn run(&self, store: &Arc<dyn Store>) -> Result<Vec<String>, ReplicaError> {
        let mut messages = Vec::new();
        let removed = prune(store, self.confirmed_us.saturating_sub(self.keep_us))?;
        if self.confirmed_us < self.clock_us
            && has_expired_folder(store, self.clock_us.saturating_sub(self.keep_us))?
        {
            messages.push(format!(
                "some folders stay for now: only this host's clock shows them as expired, and no commit or earlier \
                 update confirms a time after {}",
                words::format_time(self.confirmed_us)
            ));
        }
        if let Some((folders, first)) = removed {
            let first = words::point(first);
            messages.push(format!("removed old folders: {folders}; it now begins with {first}"));
        }
        Ok(messages)
    }
}
