//! The end of a run with pulses and without faults: the master's process is stopped for some time.

use super::{Event, World};

/// Time in which the cluster comes to rest, and pulses are measured, in microseconds.
const CALM_US: u64 = 1_500_000;
/// A master that was punctual is fenced within this time, in microseconds.
const NOTICED_US: u64 = 250_000;
/// A stall that is too short for an election, and one that only a master with punctual pulses is replaced for.
const STALLS_US: [u64; 2] = [120_000, 300_000];

impl World {
    pub(super) fn last_stalls(&mut self) {
        if !self.options.pulses || self.options.faults {
            return;
        }
        self.until(self.now + CALM_US, |_| false);
        let master = self.ledger.master().expect("a healthy cluster has a master");
        let before = self.fences.len();
        if self.rng.chance(500) {
            self.stall(master, CALM_US);
            assert!(
                self.until(self.now + NOTICED_US, |world| world.fences.len() > before),
                "violated SilenceAdapts: a punctual master is not replaced {NOTICED_US} us after it has stopped"
            );
            self.until(self.now + 2 * CALM_US, |_| false);
        } else {
            for us in STALLS_US {
                self.stall(master, us);
                self.until(self.now + CALM_US, |_| false);
            }
            assert!(
                self.fences.len() == before,
                "violated SilenceAdapts: a master that had stalled before was replaced for a short stall"
            );
            self.count("stalls tolerated");
        }
        self.rest_equal();
    }

    fn stall(&mut self, node: usize, us: u64) {
        self.hosts[node].stalled = true;
        self.at(us, Event::Resume { node });
    }
}
