//! Power failures in the middle of commits, and damage that looks like one.

use std::ops::Range;
use std::time::Duration;

use packmaster_core::delays::FILE_CHECK_EVERY_MS;
use packmaster_core::storage::synced;
use packmaster_core::storage::task::{CURRENT, DiskTask};
use packmaster_core::types::Generation;

use super::{INDEFINITELY, PATIENCE, Scenario, as_us, millis};
use crate::disk::SECTOR;
use crate::ledger::DiskCondition;
use crate::parse;

/// What a power failure leaves of the appends that a node has not synced.
#[derive(Clone, Copy, Debug)]
pub enum Unsynced {
    Lost,
    Kept,
    /// Everything but the sector that has this byte, counted from the first of the appends.
    HoleAt(usize),
    /// Everything but what the second write has added to its first sector.
    HoleAfterFirstWrite,
}

impl Scenario {
    /// Waits until the nodes have checked their files, so that no such task comes between the next appends.
    pub fn pass_file_check(&mut self) {
        let period_us = FILE_CHECK_EVERY_MS * 1000;
        self.pass(Duration::from_micros(period_us - self.world.now % period_us) + millis(10));
    }

    /// No append is synced from now on, until [`Scenario::cut_power`].
    pub fn hang_syncs(&mut self) {
        self.world.syncs_hang_until = self.world.now + as_us(PATIENCE);
    }

    /// Waits until appends of at least so many bytes are next in the queue of each of these nodes.
    pub fn wait_for_unsynced(&mut self, nodes: &[usize], bytes_min: usize) {
        let has_enough = |cluster: &Scenario, node: usize| {
            cluster.unsynced_appends(node).map(|append| append.len()).sum::<usize>() >= bytes_min
        };
        self.wait_until("the nodes write without a sync", |cluster| {
            nodes.iter().all(|node| has_enough(cluster, *node))
        });
    }

    /// The power of these nodes fails. They stay down until [`Scenario::bring_back`].
    pub fn cut_power(&mut self, outcomes: &[(usize, Unsynced)]) {
        self.world.syncs_hang_until = 0;
        for &(node, unsynced) in outcomes {
            let first = self.unsynced_appends(node).next();
            let hole = match unsynced {
                Unsynced::HoleAt(byte) => first.map(|first| sector_start(first.start + byte)),
                Unsynced::HoleAfterFirstWrite => first.map(|first| first.end),
                Unsynced::Lost | Unsynced::Kept => None,
            };
            if !matches!(unsynced, Unsynced::Lost) {
                self.world.write_without_sync(node);
                self.world.hosts[node].medium.lock().write_back_current(hole);
            }
            self.absent.insert(node);
            self.power_off_for(node, INDEFINITELY);
        }
    }

    /// Zeros replace a sector of a node that is down: the one with this byte of the last durable transaction.
    pub fn zero_synced_sector(&mut self, node: usize, byte: usize) {
        let at = sector_start(self.last_transaction_offset(node) + byte);
        self.world.ledger.disk_damaged(node, DiskCondition::Damaged);
        self.world.hosts[node].medium.lock().write_back_current(Some(at));
        self.world.hosts[node].damaged = true;
        self.world.look(node);
    }

    /// A node that is down loses the note that its last transaction is synced, as a power failure may do.
    pub fn lose_last_note(&mut self, node: usize) {
        let offset = self.last_transaction_offset(node) as u64;
        let disk = self.world.hosts[node].medium.mount();
        synced::begin(&*disk, Generation(self.generation()), offset).expect("a sound disk");
    }

    /// The places of the appends that are next in the node's queue.
    fn unsynced_appends(&self, node: usize) -> impl Iterator<Item = Range<usize>> {
        let tasks = self.world.hosts[node].process.iter().flat_map(|process| &process.tasks);
        tasks.map_while(|(_, task)| {
            let DiskTask::Append { offset, bytes, .. } = task else { return None };
            Some(*offset as usize..*offset as usize + bytes.len())
        })
    }

    pub(super) fn last_transaction_offset(&self, node: usize) -> usize {
        let disk = self.world.hosts[node].medium.lock();
        let bytes = disk.durable_file(CURRENT).expect("a data file").durable();
        let next = |at: &usize| Some(at + 8 + parse::be64(bytes, *at)? as usize);
        let starts = std::iter::successors(Some(8), next).take_while(|at| *at < bytes.len());
        starts.last().expect("a base")
    }
}

fn sector_start(offset: usize) -> usize {
    offset - offset % SECTOR
}
