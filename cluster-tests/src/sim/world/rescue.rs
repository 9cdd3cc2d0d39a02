//! A majority of the disks is lost at a random moment, and a new cluster begins with the one that has most.
//!
//! That disk has every commit, so all properties must hold across the rescue. Other nodes come back with empty disks, or with
//! their old ones. The faults continue meanwhile, also during the start that carries the rescue out.
//!
//! With `Options::gives_up`, the disk is behind. Then exactly the commits that it lacks may be lost. Earlier sessions are checked against
//! the old history, and later ones against the new one.

use packmaster::node::{prepare, rescue};
use packmaster::proto::admin::Promote;
use packmaster::proto::admin::admin_request::Verb;
use packmaster::proto::control::Rescue;
use packmaster::storage::Disk;
use packmaster::storage::task::CURRENT;
use packmaster::types::NodeId;

use super::World;
use crate::sim::faults::Fault;

/// Above every epoch that a run reaches before.
const EPOCH: u64 = 1000;
/// Each oid takes space in later bases, which are fetched in very small blocks here.
const OID_LIMIT: u64 = 1 << 14;

impl World {
    /// Lets `node` fall behind.
    fn cut_off(&mut self, node: usize, from: std::ops::Range<usize>) {
        let ways = from.filter(|it| *it != node).flat_map(|it| [(it, node), (node, it)]).collect();
        self.inject(&Fault::Cut { ways, us: 2_500_000 });
        self.until(self.now + 2_000_000, |_| false);
    }

    fn give_up_what_lacks(&mut self, node: usize, has_all: usize) {
        let (_, old) = self.ledger.current(has_all).expect("it has a file");
        self.judge_copies(old);
        let kept = self.ledger.give_up_what_lacks(node, old);
        let (remaining, _) =
            self.ledger.history(self.ledger.current(node).expect("it has a file").1);
        let is_in_tail = |place: &_| {
            remaining.iter().any(|tx| tx.seq > kept && (tx.seq, tx.data_hash) == *place)
        };
        let lost = self.book.give_up_after(kept, old, |tag| {
            self.ledger.tags.get(tag).into_iter().flatten().any(is_in_tail)
        });
        World::add(&mut self.sometimes, "acknowledged commit given up", lost);
    }

    /// Beside a witness: the master continues alone, and fails. Its disk returns after the other data node has taken over.
    pub(super) fn lose_master_and_accept(&mut self) {
        self.cut_off(0, 0..2);
        let Some(lost) = self.ledger.master().filter(|_| self.ledger.has_begun()) else { return };
        let (heir, deadline) = (1 - lost, self.now + 60_000_000);
        self.hosts[lost].refused = true;
        self.dies(lost, true, 1000);
        self.until(self.now + 2_000_000, |_| false);
        if self.ledger.is_alone(lost)
            && self.ledger.current(lost).map(|it| it.0) == self.ledger.current(heir).map(|it| it.0)
        {
            self.give_up_what_lacks(heir, lost);
            self.ledger.is_given_up(lost);
            self.hosts[lost].damaged = true;
            while self.ledger.master() != Some(heir) {
                assert!(
                    self.now < deadline,
                    "violated NothingForever: the loss cannot be accepted"
                );
                let promote = Promote {
                    node: format!("n{}", heir + 1),
                    accept_loss: true,
                    force: true,
                    ..Promote::default()
                };
                let by = [heir, 2][self.rng.index(2)];
                self.ask(by, Verb::Promote(promote));
                self.until(self.now + 500_000, |_| false);
            }
        }
        self.hosts[lost].refused = false;
        self.start(lost);
    }

    pub(super) fn lose_most_and_rescue(&mut self) {
        if !self.ledger.has_begun() {
            return;
        }
        let nodes = self.hosts.len();
        let behind = self.options.gives_up.then(|| self.rng.index(nodes));
        if let Some(node) = behind {
            self.cut_off(node, 0..nodes);
        }
        for node in 0..nodes {
            let down_us = self.rng.between(1000, 1_000_000);
            self.dies(node, true, down_us);
            self.hosts[node].medium.lock().disarm();
        }
        let position = |node: &usize| {
            let (generation, tip) = self.ledger.current(*node)?;
            Some((self.ledger.txs[&tip].epoch, self.ledger.txs[&tip].seq, generation))
        };
        let has_all = (0..nodes).max_by_key(position).expect("there are nodes");
        let best = behind.unwrap_or(has_all);
        if self.options.gives_up {
            self.give_up_what_lacks(best, has_all);
        }
        self.trace.line(format_args!("FAULT most disks are lost; n{} is rescued", best + 1));
        let mut old_disks = self.rng.index(nodes.div_ceil(2));
        for node in (0..nodes).filter(|node| *node != best) {
            if old_disks > 0 {
                old_disks -= 1;
                self.ledger.is_given_up(node);
                self.count("old disk after a rescue");
            } else {
                self.wipe(node);
            }
            self.hosts[node].damaged = true;
            self.look(node);
        }
        let host = &mut self.hosts[best];
        host.disk_uuid[..8].copy_from_slice(&self.rng.number().to_be_bytes());
        let disk = host.medium.mount();
        // Without this file, a Raft log without a snapshot cannot be read, and the rescue has only the data file.
        if self.rng.chance(600) {
            let founders: Vec<NodeId> = (1..=nodes as u64).map(NodeId).collect();
            prepare::write_founders(&*disk, &founders).expect("a sound disk");
        }
        let decision = Rescue {
            id: host.disk_uuid.to_vec().into(),
            epoch: EPOCH,
            oid_limit: OID_LIMIT,
            last_node: nodes as u64,
            file: disk.read_link(CURRENT).expect("a sound disk").expect("it has a data file"),
            ..Rescue::default()
        };
        rescue::decide(&*disk, &decision).expect("a sound disk");
        host.medium.lock().unmount();
        self.ledger.on_rescue(best, EPOCH);
        self.askers.on_rescue();
        self.count("rescue");
    }
}
