//! Clients that never pause, and disks that are too slow for them. Sizes and rates are those of production.

use super::{Scenario, Setup};
use crate::client::{COUNTERS, Pace};
use crate::physics::{SCALE, ThroughputLimits, mb, us};
use crate::switches::Part;

/// The answers that a client waits for in one transaction. It rests after each.
const ANSWERS_PER_COMMIT: u64 = 3;

impl Setup {
    /// Disks, links and processors take time for their bytes.
    pub fn with_speeds(&mut self) -> &mut Setup {
        self.options.physics =
            Some(ThroughputLimits { large_permille: 0, ..ThroughputLimits::FAST });
        self.for_slow_links()
    }

    /// Sets `limits.commits_waiting_bytes_max` of the nodes, but not of the proxy.
    pub fn with_waiting_commits_of(&mut self, bytes: u64) -> &mut Setup {
        self.hooks.held_bytes_max = Some(bytes / SCALE);
        self
    }
}

impl Scenario {
    pub fn limit_disk(&mut self, node: usize, mb_per_s: u64) {
        self.world.make_slow(node, Part::Disk, mb(mb_per_s));
    }

    /// Starts a client for each counter. Together they store at most `mb_per_s`.
    pub fn start_import(&mut self, through: usize, commit_bytes: u64, mb_per_s: u64) {
        let bytes = commit_bytes / SCALE;
        let period_us = us(COUNTERS as u64 * bytes, mb(mb_per_s));
        let start = |counter| {
            let index = self.world.add_probe(through);
            let client = &mut self.world.clients[index];
            client.only_counter = Some(counter);
            client.padding_bytes = bytes as usize;
            client.rest_us = period_us / ANSWERS_PER_COMMIT;
        };
        (0..COUNTERS).for_each(start);
    }

    /// Starts a client that replaces one object again and again. Its sizes are not scaled.
    pub fn start_writer(&mut self, through: usize, commit_bytes: u64, bytes_per_s: u64) {
        let index = self.world.add_probe(through);
        let client = &mut self.world.clients[index];
        (client.only_counter, client.pace) = (Some(COUNTERS - 1), Some(Pace::default()));
        client.padding_bytes = commit_bytes as usize;
        client.rest_us = us(commit_bytes, bytes_per_s) / ANSWERS_PER_COMMIT;
    }

    /// Grows a tree of objects. Its client goes on changing it, and links garbage again.
    pub fn start_tree_writer(&mut self, through: usize) {
        self.world.grow_tree(through);
    }

    pub fn heal_disks(&mut self) {
        self.world.end_slowdowns();
    }

    /// The number of commits of the importing client that has the fewest.
    pub fn fewest_imported_commits(&self) -> u64 {
        let importers = self.world.clients.iter().filter(|client| client.padding_bytes > 0);
        importers.map(|client| client.commits_here).min().unwrap_or(0)
    }

    /// The clients leave, and the disks are fast again.
    pub fn end_import(&mut self) {
        self.heal_disks();
        self.dismiss_clients();
    }
}
