//! Oids that were never used, or are not used any more, in the order in which they are given out.

use std::collections::VecDeque;

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::FileOidBounds;
use super::removals::{HeldBackOids, Removals, take_lowest};
use crate::shelf::MAP_SLOTS_MAX;
use crate::types::{Generation, Oid};

/// The oids that were reserved before this mastership, and that the base does not use. Later transactions may.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::durus) struct InheritedOids {
    base_oids_end: Oid,
    holes: OidHoles,
    /// Above the offset map, up to the greatest removed oid.
    among_removed: RoaringTreemap,
    /// Above both.
    leftovers: UnusedOidRanges,
    /// These are in none of the other sets.
    held_back: HeldBackOids,
}

impl InheritedOids {
    pub fn new(base: &FileOidBounds, issued_end: Oid) -> InheritedOids {
        let holes = base.base_holes.clone().unwrap_or_default();
        let removed = base.removals.after(Generation(0));
        let removed_end = removed.max().map_or(0, |oid| oid + 1).min(MAP_SLOTS_MAX);
        let removed_end = Oid(removed_end).min(issued_end).max(base.base_oids_end);
        let mut above_map = RoaringTreemap::new();
        above_map.insert_range(base.base_oids_end.0..removed_end.0);
        let unused = &holes | &above_map;
        let held = base.removals.0.iter().map(|(generation, oids)| (*generation, oids & &unused));
        InheritedOids {
            base_oids_end: base.base_oids_end,
            holes: OidHoles::new(holes - &removed),
            among_removed: above_map - &removed,
            leftovers: UnusedOidRanges::new(base, removed_end, issued_end),
            held_back: HeldBackOids::new(Removals(held.collect())),
        }
    }

    /// Frees the oids that the packs up to this generation have removed.
    pub fn release_removals_up_to(&mut self, generation: Generation) {
        let mut released = self.held_back.release_up_to(generation);
        let mut holes = released.clone();
        holes.remove_range(self.base_oids_end.0..);
        released.remove_range(..self.base_oids_end.0);
        self.holes.remaining_holes |= holes;
        self.among_removed |= released;
    }

    pub fn leave_out_held_back(&self, oids: &mut RoaringTreemap) {
        self.held_back.sets().for_each(|held| *oids -= held);
    }

    pub fn take_hole(&mut self) -> Option<Oid> {
        self.holes.take_next_hole()
    }

    /// The oids above all that were ever used come last, since they make the offset map grow.
    pub fn take_other(&mut self) -> Option<Oid> {
        take_lowest(&mut self.among_removed)
            .or_else(|| self.held_back.take_surplus())
            .or_else(|| self.leftovers.take_next_oid())
    }

    /// Removes all leftovers from `from` upwards.
    pub fn remove_oids_from(&mut self, from: Oid) {
        self.leftovers.0.iter_mut().for_each(|(_, end)| *end = from.min(*end));
    }

    /// Number of oids from `objects_end` on that are not held back.
    pub fn count_oids_from(&self, objects_end: Oid) -> u64 {
        let above = self.leftovers.0.iter().filter(|(from, _)| *from >= objects_end);
        above.map(|(from, below)| below.0.saturating_sub(from.0)).sum::<u64>()
            + self.among_removed.range_cardinality(objects_end.0..)
    }
}

/// Holes in the order in which stock Durus gives them out: descending, but the greatest one last.
#[derive(Default, Serialize, Deserialize)]
struct OidHoles {
    remaining_holes: RoaringTreemap,
    greatest_hole: Option<u64>,
}

impl OidHoles {
    fn new(mut unused: RoaringTreemap) -> OidHoles {
        let last = unused.max().inspect(|last| _ = unused.remove(*last));
        OidHoles { remaining_holes: unused, greatest_hole: last }
    }

    fn take_next_hole(&mut self) -> Option<Oid> {
        let next = self.remaining_holes.max();
        if let Some(oid) = next {
            self.remaining_holes.remove(oid);
        }
        next.or_else(|| self.greatest_hole.take()).map(Oid)
    }
}

/// Ranges of oids, each as its first oid and the one after its last. Ranges without any object come first.
#[derive(Default, Serialize, Deserialize)]
struct UnusedOidRanges(VecDeque<(Oid, Oid)>);

impl UnusedOidRanges {
    /// The oids in `from..below` that are above the base's offset map.
    fn new(base: &FileOidBounds, from: Oid, below: Oid) -> UnusedOidRanges {
        let objects_end = base.file_oids_end.max(base.base_oids_end);
        let above_objects = (objects_end.max(from), below);
        let among_objects = (base.base_oids_end.max(from), objects_end.min(below));
        let all = [above_objects, among_objects];
        UnusedOidRanges(all.into_iter().filter(|(from, below)| from < below).collect())
    }

    fn take_next_oid(&mut self) -> Option<Oid> {
        while self.0.pop_front_if(|(from, below)| from >= below).is_some() {}
        let (from, _) = self.0.front_mut()?;
        let oid = *from;
        *from = oid.next();
        Some(oid)
    }
}
