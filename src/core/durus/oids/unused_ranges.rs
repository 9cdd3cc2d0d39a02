//! Oids that were never used, or are not used any more, in the order in which they are given out.

use std::collections::VecDeque;

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::FileOidBounds;
use crate::types::Oid;

/// Holes in the order in which stock Durus gives them out: descending, but the greatest one last.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::durus) struct OidHoles {
    remaining_holes: RoaringTreemap,
    greatest_hole: Option<u64>,
}

impl OidHoles {
    pub fn new(mut unused: RoaringTreemap) -> OidHoles {
        let last = unused.max().inspect(|last| _ = unused.remove(*last));
        OidHoles { remaining_holes: unused, greatest_hole: last }
    }

    pub fn count(&self) -> u64 {
        self.remaining_holes.len() + u64::from(self.greatest_hole.is_some())
    }

    pub fn give_back(&mut self, oids: RoaringTreemap) {
        self.remaining_holes |= oids;
    }

    pub fn take_next_hole(&mut self) -> Option<Oid> {
        let next = self.remaining_holes.max();
        if let Some(oid) = next {
            self.remaining_holes.remove(oid);
        }
        next.or_else(|| self.greatest_hole.take()).map(Oid)
    }
}

/// Ranges of oids, each as its first oid and the one after its last. Ranges without any object come first.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::durus) struct UnusedOidRanges(VecDeque<(Oid, Oid)>);

impl UnusedOidRanges {
    /// The oids in `from..below` that are above the base's offset map.
    pub fn new(base: &FileOidBounds, from: Oid, below: Oid) -> UnusedOidRanges {
        let objects_end = base.file_oids_end.max(base.base_oids_end);
        let above_objects = (objects_end.max(from), below);
        let among_objects = (base.base_oids_end.max(from), objects_end.min(below));
        let all = [above_objects, among_objects];
        UnusedOidRanges(all.into_iter().filter(|(from, below)| from < below).collect())
    }

    pub fn take_next_oid(&mut self) -> Option<Oid> {
        while self.0.pop_front_if(|(from, below)| from >= below).is_some() {}
        let (from, _) = self.0.front_mut()?;
        let oid = *from;
        *from = oid.next();
        Some(oid)
    }

    /// Removes all oids from `from` upwards.
    pub fn remove_oids_from(&mut self, from: Oid) {
        self.0.iter_mut().for_each(|(_, end)| *end = from.min(*end));
    }

    /// Number of oids in the ranges that begin at `objects_end` or after it.
    pub fn count_oids_above(&self, objects_end: Oid) -> u64 {
        let above = self.0.iter().filter(|(from, _)| *from >= objects_end);
        above.map(|(from, below)| below.0.saturating_sub(from.0)).sum()
    }
}
