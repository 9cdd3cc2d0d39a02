//! The end of a run with pulses and without faults: the master's process is stopped for some time.

use super::{Event, World};

/// Time for the cluster to settle and for pulses to be measured, in microseconds.
const CALM_US: u64 = 1_500_000;
/// Time for a pack that a client has begun, in microseconds.
const PACKED_US: u64 = 60_000_000;

/// In microseconds: the time until nodes forget a stall, the time until a stalled master that is probed is fenced
/// (`ASKED_US`), and a stall that is slightly longer than that (`SHORT_STALL_US`).
const FORGOTTEN_US: u64 = 10_000_000;
const ASKED_US: u64 = 120_000;
const SHORT_STALL_US: u64 = 125_000;
/// A stall that causes an election only if the pulses before it were punctual.
const TOLERATED_STALL_US: u64 = 300_000;
/// After this many short stalls, further ones must cause no election.
const SHORT_STALLS: usize = 12;

impl World {
    pub(super) fn last_stalls(&mut self) {
        let has_faults = self.options.faults || self.options.switches.is_some();
        if !self.options.pulses || has_faults || self.options.hindrance.is_some() {
            return;
        }
        // No other node can notice the stall of a single node, or replace that node.
        if self.options.nodes == 1 {
            return;
        }
        // The election that ends a pack would be taken for a replacement of the master.
        let is_packed = self.until(self.now + PACKED_US, |world| !world.ledger.is_packing());
        assert!(is_packed, "violated Liveness: a pack does not end in a run without faults");
        if self.options.ends_idle {
            return self.last_idleness();
        }
        // Stalls the master, and returns whether it is fenced within `us`.
        let stall = |world: &mut World, for_us, us| {
            world.until(world.now + FORGOTTEN_US, |_| false);
            let (master, before) = (
                world.ledger.master().expect("a healthy cluster has a master"),
                world.fences.len(),
            );
            world.stall(master, for_us);
            world.until(world.now + us, |world| world.fences.len() > before)
        };
        if self.rng.chance(500) {
            let is_noticed = (0..3).all(|_| stall(self, CALM_US, ASKED_US));
            assert!(
                is_noticed,
                "violated SilenceAdapts: a master that is asked is not replaced {ASKED_US} us after it has stopped"
            );
            self.count("silent master asked");
        } else {
            let elections =
                Vec::from_iter((0..SHORT_STALLS + 3).map(|_| stall(self, SHORT_STALL_US, CALM_US)));
            assert!(
                !elections[SHORT_STALLS..].contains(&true),
                "violated SilenceAdapts: short stalls go on causing elections: {elections:?}"
            );
            self.count("stalls tolerated");
        }
        self.stall_after_a_stall_of_all();
        self.rest_equal();
    }

    /// The nodes have just seen each other late, so the master may stall as long again.
    fn stall_after_a_stall_of_all(&mut self) {
        self.until(self.now + FORGOTTEN_US, |_| false);
        (0..self.hosts.len()).for_each(|node| self.stall(node, TOLERATED_STALL_US));
        self.until(self.now + CALM_US, |_| false);
        let master = self.ledger.master().expect("a healthy cluster has a master");
        let before = self.fences.len();
        self.stall(master, TOLERATED_STALL_US);
        assert!(
            !self.until(self.now + 2 * CALM_US, |world| world.fences.len() > before),
            "violated SilenceAdapts: a master that had stalled before was replaced for a short stall"
        );
    }

    pub(super) fn stall(&mut self, node: usize, us: u64) {
        self.hosts[node].stalled = true;
        self.at(us, Event::Resume { node });
    }
}
