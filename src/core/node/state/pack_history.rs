//! What a node remembers of the files that packs have replaced: the oids that they removed, and when epochs began.
//!
//! The master holds oids back by it (`durus::Removals`), and any node tells a client which of its objects are gone
//! (`durus::ClientPosition`). A node that has joined later, or has lost the file `removed-oids`, assumes the worst of
//! the packs before: the last of them has removed every oid that is unused, and no client can rely on its objects.

use packmaster_proto::control::{PackRemoval, StoredPackHistory, TransactionEnd};
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use crate::durus::{ClientPosition, Removals, TxStamp};
use crate::node::state::{Context, DiskTaskPurpose};
use crate::replication::requests::{decode_oid_set, encode_oid_set};
use crate::replication::wire::put_chain;
use crate::shelf::missing::last_transaction;
use crate::shelf::{MAP_SLOTS_MAX, Shelf, ShelfError};
use crate::storage::task::DiskTask;
use crate::storage::{Disk, removed_oids};
use crate::types::{Generation, Oid, Seq};

const EPOCH_STARTS_MAX: usize = 256;

#[derive(Serialize, Deserialize)]
pub struct PackHistory {
    /// This node has seen every pack since this generation began.
    complete_since: Generation,
    /// Empty until this node has seen a pack. From then on, the first set covers the packs that it has not seen.
    removals: Removals,
    /// The first known transaction of each epoch before the current file's cut, oldest first.
    epoch_starts: Vec<TxStamp>,
}

impl PackHistory {
    fn beginning_with(generation: Generation) -> PackHistory {
        PackHistory {
            complete_since: generation,
            removals: Removals::default(),
            epoch_starts: Vec::new(),
        }
    }

    pub fn read(disk: &dyn Disk, shelf: &Shelf) -> PackHistory {
        let stored =
            removed_oids::read(disk).filter(|it| it.base_hash == put_chain(shelf.base_hash()));
        stored
            .and_then(PackHistory::decode)
            .unwrap_or_else(|| PackHistory::beginning_with(shelf.generation()))
    }

    fn decode(stored: StoredPackHistory) -> Option<PackHistory> {
        let removal = |pack: &PackRemoval| {
            Some((Generation(pack.generation), decode_oid_set(&pack.oids).ok()?))
        };
        Some(PackHistory {
            complete_since: Generation(stored.complete_since),
            removals: Removals(stored.removals.iter().map(removal).collect::<Option<_>>()?),
            epoch_starts: stored.epoch_starts.iter().map(TxStamp::from).collect(),
        })
    }

    fn encode(&self, shelf: &Shelf) -> StoredPackHistory {
        let removal = |(generation, oids): &(Generation, RoaringTreemap)| PackRemoval {
            generation: generation.0,
            oids: encode_oid_set(oids),
        };
        let start = |stamp: &TxStamp| TransactionEnd {
            epoch: stamp.epoch.0,
            seq: stamp.seq.0,
            time_us: stamp.time_us,
            ..TransactionEnd::default()
        };
        StoredPackHistory {
            base_hash: put_chain(shelf.base_hash()),
            complete_since: self.complete_since.0,
            removals: self.removals.0.iter().map(removal).collect(),
            epoch_starts: self.epoch_starts.iter().map(start).collect(),
        }
    }

    /// All that packs may have removed up to the current file. No removed oid is `packed_oids_end` or greater.
    pub fn removals(&self, shelf: &Shelf, packed_oids_end: Oid) -> Removals {
        let mut removals = self.removals.clone();
        let has_missed_packs = removals.0.is_empty()
            && shelf.generation().0 > 1
            && !mutant!(UnseenPacksRemovedNothing);
        // A node may get the commits that a restore discards only afterwards, without their objects.
        if has_missed_packs || (shelf.is_restored() && !mutant!(RestoreRemovedOnlySeenOids)) {
            let mut unused = shelf.base_unused().cloned().unwrap_or_default();
            unused.insert_range(shelf.map_end().0..packed_oids_end.0.min(MAP_SLOTS_MAX));
            removals.add(shelf.generation(), unused);
        }
        removals
    }

    /// The oids that packs have removed since a client had this position. None if any oid may name another object.
    /// The client continues at `visible`, so later transactions do not count: they may still be lost.
    pub fn removed_since(
        &self,
        position: ClientPosition,
        visible: Seq,
        shelf: &Shelf,
    ) -> Option<RoaringTreemap> {
        let is_known = (self.complete_since..=shelf.generation()).contains(&position.generation)
            && position.newest.seq <= visible;
        (is_known && self.has_transaction(position.newest, shelf))
            .then(|| self.removals.after(position.generation))
    }

    fn has_transaction(&self, stamp: TxStamp, shelf: &Shelf) -> bool {
        if stamp == TxStamp::default() {
            return true;
        }
        if stamp.seq >= shelf.cut() {
            return matches!(shelf.meta_at(stamp.seq), Ok(Some(own)) if TxStamp::from(&own) == stamp);
        }
        self.had_before_cut(stamp)
    }

    /// A history that has replaced a lost one has another epoch at that seq, or one that began later.
    fn had_before_cut(&self, stamp: TxStamp) -> bool {
        let start = self.epoch_starts.iter().rfind(|start| start.seq <= stamp.seq);
        start.is_some_and(|start| start.epoch == stamp.epoch && start.time_us <= stamp.time_us)
    }

    /// The history after a pack of `shelf` at `cut`.
    fn continued(
        &self,
        shelf: &Shelf,
        cut: Seq,
        removed: &RoaringTreemap,
        packed_oids_end: Oid,
    ) -> Result<PackHistory, ShelfError> {
        let mut removals = self.removals(shelf, packed_oids_end);
        removals.add(shelf.generation().next(), removed.clone());
        let starts = epoch_starts_up_to(cut, shelf)?;
        // If `starts` is complete, it begins with the seal, whose epoch the earlier list may have too.
        let mut epoch_starts = [&self.epoch_starts[..], &starts].concat();
        epoch_starts.drain(..epoch_starts.len().saturating_sub(EPOCH_STARTS_MAX));
        epoch_starts.dedup_by_key(|start| start.epoch);
        Ok(PackHistory { complete_since: self.complete_since, removals, epoch_starts })
    }
}

/// The file's first transaction of each of its last epochs up to `last`, oldest first. The seal counts as one.
fn epoch_starts_up_to(last: Seq, shelf: &Shelf) -> Result<Vec<TxStamp>, ShelfError> {
    let mut starts = Vec::new();
    let mut end = shelf.meta_at(last)?;
    while let Some(last) = end.filter(|_| starts.len() < EPOCH_STARTS_MAX) {
        let before = last_transaction(shelf, last.seq, |meta| meta.epoch < last.epoch)?;
        let has_earlier = before.epoch < last.epoch.0;
        let start = shelf.meta_at(Seq(before.seq + u64::from(has_earlier)))?;
        starts.extend(start.as_ref().map(TxStamp::from));
        end = if has_earlier { shelf.meta_at(Seq(before.seq))? } else { None };
    }
    starts.reverse();
    Ok(starts)
}

/// Records the pack that has made `next` of the current file. `removed` is None if `next` does not continue that file.
pub fn record_pack(next: &Shelf, removed: Option<&RoaringTreemap>, cx: &mut Context) {
    let shelf = cx.file.shelf();
    let is_next = next.generation() == shelf.generation().next()
        && !cx.control.has_reused_oids_since(shelf.generation());
    let continued = removed.filter(|_| is_next).and_then(|removed| {
        cx.pack_history.continued(shelf, next.cut(), removed, cx.control.packed_below()).ok()
    });
    cx.pack_history = continued.unwrap_or_else(|| PackHistory::beginning_with(next.generation()));
}

/// Stores the history of the current file.
pub fn store(cx: &mut Context) {
    let stored = Box::new(cx.pack_history.encode(cx.file.shelf()));
    cx.queue_task(DiskTaskPurpose::Housekeeping, DiskTask::NotePackHistory(stored));
}

#[cfg(test)]
mod tests;
