//! A majority of the disks is lost at a random time, and a new cluster is created from the most advanced disk.
//!
//! The choice of that disk, the loss and the decision are computed as in `ctl rescue`. The disk has every commit, so
//! all properties must hold across the rescue. Other nodes come back with empty disks, or with their old ones. The
//! faults continue meanwhile, also during the start that carries the rescue out.
//!
//! With `Options::gives_up`, the disk is behind. Then exactly the commits missing from it may be lost. Earlier sessions
//! are checked against the old history, and later ones against the new history.

use packmaster_core::datadir::survivor::Survivor;
use packmaster_core::datadir::survivors::{RescueConsent, Survivors};
use packmaster_core::datadir::{founders, rescue};
use packmaster_core::types::NodeId;
use packmaster_proto::admin::Promote;
use packmaster_proto::admin::admin_request::Verb;

use super::World;
use crate::faults::Fault;

/// Number of oids that a rescue skips. It is less than in `ctl rescue`: each oid takes space in later bases, which are
/// fetched in very small blocks here.
const OIDS_AHEAD: u64 = 1 << 14;

impl World {
    /// Lets `node` fall behind.
    fn cut_off(&mut self, node: usize, from: std::ops::Range<usize>) {
        let ways = from.filter(|it| *it != node).flat_map(|it| [(it, node), (node, it)]).collect();
        self.inject(&Fault::Cut { ways, us: 2_500_000 });
        self.until(self.now + 2_000_000, |_| false);
    }

    /// Discards the commits that `node` is missing from the checkers' history. Returns how many were acknowledged.
    fn give_up_what_lacks(&mut self, node: usize, has_all: usize) -> u64 {
        let (_, old) = self.ledger.current(has_all).expect("it has a file");
        self.judge_copies(old);
        self.claims.excuse_earlier_commits();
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
        lost
    }

    /// What `ctl rescue` reads from the disks of these stopped nodes.
    fn remains(&self, nodes: impl Iterator<Item = usize>) -> Survivors {
        let read = |node: usize| {
            let disk = self.hosts[node].medium.mount();
            Survivor::read_from_disk(&node.to_string(), &*disk).expect("a readable disk")
        };
        Survivors::new(nodes.map(read).collect())
    }

    /// With a witness: the master continues alone, and fails. Its disk returns after the other data node took over.
    pub(super) fn lose_master_and_accept(&mut self) {
        self.cut_off(0, 0..2);
        let Some(lost) = self.ledger.master().filter(|_| self.ledger.has_begun()) else { return };
        let (transfer_target, deadline) = (1 - lost, self.now + 60_000_000);
        self.hosts[lost].refused = true;
        self.dies(lost, true, 1000);
        self.until(self.now + 2_000_000, |_| false);
        if self.ledger.is_alone(lost)
            && self.ledger.current(lost).map(|current| current.0)
                == self.ledger.current(transfer_target).map(|current| current.0)
        {
            self.give_up_what_lacks(transfer_target, lost);
            self.ledger.is_given_up(lost);
            self.hosts[lost].damaged = true;
            while self.ledger.master() != Some(transfer_target) {
                assert!(
                    self.now < deadline,
                    "violated NothingForever: the loss cannot be accepted"
                );
                let promote = Promote {
                    node: format!("n{}", transfer_target + 1),
                    accept_loss: true,
                    force: true,
                    ..Promote::default()
                };
                let by = [transfer_target, 2][self.rng.index(2)];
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
        // Without this file, a Raft log without a snapshot cannot be read, and the rescue has only the data file.
        if self.rng.chance(600) {
            let founders: Vec<NodeId> = (1..=nodes as u64).map(NodeId).collect();
            for host in &self.hosts {
                founders::write_founders(&*host.medium.mount(), &founders).expect("a sound disk");
            }
        }
        if let Some(has_most) = self.remains(0..nodes).newest_data_survivor() {
            let has_most = has_most.location.parse().expect("the number of a node");
            self.rescue(behind.unwrap_or(has_most), has_most);
        }
        self.hosts.iter().for_each(|host| host.medium.lock().unmount());
    }

    /// Simulates `ctl rescue apply` on the disk of `chosen`. Of the other disks, a minority is left.
    fn rescue(&mut self, chosen: usize, has_most: usize) {
        let nodes = self.hosts.len();
        let others: Vec<usize> = (0..nodes).filter(|node| *node != chosen).collect();
        let (old, wiped) = others.split_at(self.rng.index(nodes.div_ceil(2)));
        // The administrator may not have all old disks at hand.
        let compared = &old[..self.rng.index(old.len() + 1)];
        let remains = self.remains([chosen].into_iter().chain(compared.iter().copied()));
        let survivor = &remains.survivors[0];
        // The command refuses a file without objects.
        let Some(tip) = survivor.tip else { return };
        let figure =
            remains.loss_if_chosen(survivor, tip).expect("readable disks").accept_loss_text();
        self.trace.line(format_args!(
            "FAULT most disks are lost; n{} is rescued, accepted loss: {figure}",
            chosen + 1
        ));
        if self.options.gives_up {
            let lost = self.give_up_what_lacks(chosen, has_most);
            // If the figure for `--accept-loss` is not a plain number, more commits may be lost.
            if let Ok(typed) = figure.parse::<u64>() {
                assert!(
                    lost <= typed,
                    "violated AbandonedIsTyped: {lost} acknowledged commits are lost, and {typed} were accepted"
                );
                self.count("rescue with an exact loss");
            }
        }
        let id = &mut self.hosts[chosen].disk_uuid;
        id[..8].copy_from_slice(&self.rng.number().to_be_bytes());
        let consent =
            RescueConsent { new_cluster_id: *id, accepted_loss: figure, asked_by: String::new() };
        let decision =
            remains.build_rescue_decision(survivor, consent, OIDS_AHEAD).expect("a usable file");
        for &node in old {
            self.ledger.is_given_up(node);
            self.count("old disk after a rescue");
        }
        wiped.iter().for_each(|node| self.wipe(*node));
        for &node in &others {
            self.hosts[node].damaged = true;
            self.look(node);
        }
        rescue::write_decision(&*self.hosts[chosen].medium.mount(), &decision)
            .expect("a sound disk");
        self.ledger.on_rescue(chosen, decision.epoch);
        self.askers.on_rescue();
        self.count("rescue");
    }
}
