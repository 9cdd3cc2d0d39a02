//! Damage to the data files of most nodes while the whole cluster is down.
//!
//! When the nodes start, a majority of them find that their file is damaged. This module computes from the disks
//! whether it can still be proved that nothing is missing. An undamaged file counts with its end. A damaged file counts
//! too if its last transaction is valid. (A flipped bit in that transaction, or in the chain before it, leaves the end
//! unknown.) If a majority counts, and an undamaged file has the greatest of these ends, then a master must be elected.
//! Otherwise that depends on whether the nodes can reconstruct their files, which `sound` computes and checks.
//!
//! A file also counts as undamaged if the flipped bit is in a block of its base that
//! is covered by a saved checksum table. The other nodes repair that block, and the rest of the file is used.

use std::ops::Range;

use packmaster_core::storage::synced;
use packmaster_core::types::Generation;

use super::World;
use crate::disk::Entry;
use crate::parse;
use crate::parse::Kind;

/// The end of a data file.
struct DataFileEnd {
    generation: u64,
    /// Epoch and seq.
    order: (u64, u64),
    /// A flipped bit from this offset on leaves the end unknown.
    proof_at: usize,
    len: usize,
    /// A flipped bit in this range is repaired in place.
    repairable: Range<usize>,
    /// Offset of the end of the seal.
    base_end: usize,
}

/// Size of the blocks in a saved checksum table, in bytes.
const BLOCK: usize = 4096;
/// Length of a saved table's header, and the offset of the block count in that header.
const TABLE_HEAD: usize = 48;
const TABLE_BLOCKS: usize = 36;

fn end(bytes: &[u8]) -> Option<DataFileEnd> {
    let (_, seal_at) = parse::base(bytes).ok()?;
    let (seal, mut at) = parse::transaction(bytes, seal_at, None).ok()?;
    let Kind::Seal { generation, .. } = seal.kind else { return None };
    let (base_end, map_at) = (at, 16 + parse::be64(bytes, 8)? as usize);
    // This excludes the head of the file, the offset map and the seal.
    let repairable = BLOCK..map_at / BLOCK * BLOCK;
    let (mut before, mut found) = (seal.chain, None);
    while at < bytes.len() {
        let (tx, end) = parse::transaction(bytes, at, Some(before)).ok()?;
        let (order, proof_at) = ((tx.epoch, tx.seq), at - before.len());
        let (len, repairable) = (bytes.len(), repairable.clone());
        found = Some(DataFileEnd { generation, order, proof_at, len, repairable, base_end });
        (before, at) = (tx.chain, end);
    }
    found
}

impl World {
    /// Makes the power fail on all nodes, and flips a bit in the files of most of them. Returns false if that is not
    /// possible now.
    pub(super) fn damage_most(&mut self, down_us: u64) -> bool {
        let nodes = self.hosts.len();
        let sound = |world: &World| {
            let well = |node: usize| {
                let host = &world.hosts[node];
                host.out.is_none() && !host.refused && !host.damage_unseen
            };
            (0..nodes).all(well) && !world.any_recovers()
        };
        let are_enough = nodes >= 3 || self.options.rot_all;
        // A single node sends no appends, from which the ledger would learn what is committed.
        let has_begun = self.ledger.has_begun() || (nodes == 1 && !self.ledger.tags.is_empty());
        if !are_enough || self.scenario.is_some() || !has_begun || !sound(self) {
            return false;
        }
        for node in 0..nodes {
            if self.hosts[node].process.is_some() {
                if self.options.rot_all && self.rng.chance(300) {
                    self.finish(node);
                } else {
                    self.save_tables(node);
                }
                self.dies(node, true, down_us);
            } else {
                let medium = self.hosts[node].medium.clone();
                medium.lock().power_fails(&mut self.rng, self.loss);
                self.look(node);
            }
        }
        if self.options.rot_all {
            return self.damage_all();
        }
        let ends: Vec<Option<DataFileEnd>> = (0..nodes).map(|node| self.end_of(node)).collect();
        let Some(ends) = ends.into_iter().collect::<Option<Vec<DataFileEnd>>>() else {
            return false;
        };
        if ends.iter().any(|end| end.generation != ends[0].generation) {
            return false;
        }
        let Some(mut files) = self.data_files() else { return false };
        let flips = self.choose_flips(&ends);
        let provable = is_provable(&ends, &flips);
        if !provable && self.rng.chance(500) {
            return false;
        }
        self.count(if provable {
            "most files damaged, and nothing missing"
        } else {
            "most files damaged, and something may be missing"
        });
        let in_place = |(end, at): &(&DataFileEnd, &Option<usize>)| {
            at.is_some_and(|at| end.repairable.contains(&at))
        };
        if ends.iter().zip(&flips).any(|flip| in_place(&flip)) {
            self.count("most files damaged, and a base is repaired in place");
        }
        for (file, at) in files.iter_mut().zip(flips) {
            file.flips.extend(at.map(|at| (at, 1 << (at % 8))));
        }
        self.spoil(&files);
        self.expect_healing(provable || self.are_enough_restorable(&files));
        true
    }

    fn end_of(&self, node: usize) -> Option<DataFileEnd> {
        let medium = &self.hosts[node].medium;
        let mut end = end(medium.lock().durable_file("current.durus")?.durable())?;
        let noted =
            synced::recorded_offset(&*medium.mount(), Generation(end.generation)).unwrap_or(0);
        let blocks = self.blocks_in_table(node).unwrap_or(0) as usize;
        // The table may be damaged itself.
        let covered = blocks.checked_mul(BLOCK).unwrap_or(0);
        if covered < end.base_end || noted < end.base_end as u64 {
            end.repairable = 0..0;
        }
        Some(end)
    }

    /// The number of blocks of the current file that its saved table covers.
    fn blocks_in_table(&self, node: usize) -> Option<u64> {
        let disk_state = self.hosts[node].medium.lock();
        let names = disk_state.durable_names();
        let Entry::Link(current) = names.get("current.durus")? else { return None };
        let table = disk_state.durable_file(&format!("{current}.crc"))?.durable();
        parse::be64(table.get(..TABLE_HEAD)?, TABLE_BLOCKS)
    }

    /// Chooses the offset of the flipped bit for each node. In half of the runs the nodes that are behind stay
    /// undamaged, so that only damaged files have the newest transactions.
    fn choose_flips(&mut self, ends: &[DataFileEnd]) -> Vec<Option<usize>> {
        let nodes = ends.len();
        let damaged = self.rng.between(nodes as u64 / 2 + 1, nodes as u64) as usize;
        let mut order: Vec<usize> = (0..nodes).collect();
        for last in (1..nodes).rev() {
            order.swap(last, self.rng.index(last + 1));
        }
        if self.rng.chance(500) {
            order.sort_by_key(|node| std::cmp::Reverse(ends[*node].order));
        }
        let unknown = self.rng.chance(200);
        let mut flips = vec![None; nodes];
        for node in order.into_iter().take(damaged.min(nodes - 1)) {
            let DataFileEnd { proof_at, len, .. } = ends[node];
            flips[node] = Some(if unknown {
                proof_at + self.rng.index(len - proof_at)
            } else {
                self.rng.index(len)
            });
        }
        flips
    }

    /// Whether any node has yet to recover something that its disk has lost.
    pub(super) fn any_recovers(&self) -> bool {
        let recovers = |name: &str| ["recovering", "rejoining", "amnesiac"].contains(&name);
        self.hosts.iter().enumerate().any(|(node, host)| {
            let disk_state = host.medium.lock();
            let names = disk_state.durable_names();
            host.damage_unseen
                || self.ledger.has_forgotten_votes(node)
                || !names.contains_key("promise")
                || names.keys().any(|name| recovers(name))
        })
    }
}

/// Whether a majority of known ends proves that an undamaged file has everything. Of the damaged files, those with the
/// lowest ends are counted.
fn is_provable(ends: &[DataFileEnd], flips: &[Option<usize>]) -> bool {
    let all = || ends.iter().zip(flips);
    let is_whole =
        |end: &DataFileEnd, at: &Option<usize>| at.is_none_or(|at| end.repairable.contains(&at));
    let whole: Vec<_> =
        all().filter(|(end, at)| is_whole(end, at)).map(|(end, _)| end.order).collect();
    let mut bounds: Vec<_> = all()
        .filter(|(end, at)| !is_whole(end, at) && at.is_some_and(|at| at < end.proof_at))
        .map(|(end, _)| end.order)
        .collect();
    bounds.sort_unstable();
    let needed = (ends.len() / 2 + 1).saturating_sub(whole.len());
    let greatest = whole.iter().max();
    match bounds.get(..needed) {
        Some(bounds) => bounds.iter().max() <= greatest,
        None => false,
    }
}
