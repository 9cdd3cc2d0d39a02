//! A majority of the disks is lost at a random moment, and a new cluster begins with the one that has most.
//!
//! That disk has every commit, so all properties must hold across the rescue. Other nodes come back with empty disks, or with
//! their old ones. The faults continue meanwhile, also during the start that carries the rescue out. Rescues that give commits up are
//! tested with real processes.

use packmaster::node::{prepare, rescue};
use packmaster::proto::control::Rescue;
use packmaster::storage::Disk;
use packmaster::storage::task::CURRENT;
use packmaster::types::NodeId;

use super::World;

/// Above every epoch that a run reaches before.
const EPOCH: u64 = 1000;
/// Each oid takes space in later bases, which are fetched in very small blocks here.
const OID_LIMIT: u64 = 1 << 14;

impl World {
    pub(super) fn lose_most_and_rescue(&mut self) {
        if !self.ledger.has_begun() {
            return;
        }
        let nodes = self.hosts.len();
        for node in 0..nodes {
            let down_us = self.rng.between(1000, 1_000_000);
            self.dies(node, true, down_us);
            self.hosts[node].medium.lock().disarm();
        }
        let position = |node: &usize| {
            let (generation, tip) = self.ledger.current(*node)?;
            Some((self.ledger.txs[&tip].epoch, self.ledger.txs[&tip].seq, generation))
        };
        let best = (0..nodes).max_by_key(position).expect("there are nodes");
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
