//! Oids that were never used, or are not used any more, in the order in which they are given out.

use std::collections::VecDeque;

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::oids::FileOidBounds;
use crate::types::Oid;

/// Holes in the order in which stock Durus gives them out: descending, but the greatest one last.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct OidHoles {
    descending: RoaringTreemap,
    last: Option<u64>,
}

impl OidHoles {
    pub fn new(mut unused: RoaringTreemap) -> OidHoles {
        let last = unused.max().inspect(|last| _ = unused.remove(*last));
        OidHoles { descending: unused, last }
    }

    pub fn count(&self) -> u64 {
        self.descending.len() + u64::from(self.last.is_some())
    }

    pub fn give_back(&mut self, oids: RoaringTreemap) {
        self.descending |= oids;
    }

    pub fn take(&mut self) -> Option<Oid> {
        let next = self.descending.max();
        if let Some(oid) = next {
            self.descending.remove(oid);
        }
        next.or_else(|| self.last.take()).map(Oid)
    }
}

/// Ranges of oids, each as its first oid and the one after its last. Ranges without any object come first.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct UnusedOidRanges(VecDeque<(Oid, Oid)>);

impl UnusedOidRanges {
    /// The oids in `from..below` that are above the base's offset map.
    pub fn new(base: &FileOidBounds, from: Oid, below: Oid) -> UnusedOidRanges {
        let objects_end = base.objects_end.max(base.map_end);
        let all =
            [(objects_end.max(from), below), (base.map_end.max(from), objects_end.min(below))];
        UnusedOidRanges(all.into_iter().filter(|(from, below)| from < below).collect())
    }

    pub fn take(&mut self) -> Option<Oid> {
        while self.0.pop_front_if(|(from, below)| from >= below).is_some() {}
        let (from, _) = self.0.front_mut()?;
        let oid = *from;
        *from = oid.next();
        Some(oid)
    }

    /// Removes all oids from `from` upwards.
    pub fn end_at(&mut self, from: Oid) {
        self.0.iter_mut().for_each(|(_, end)| *end = from.min(*end));
    }

    /// Number of oids in the ranges that begin at `objects_end` or after it.
    pub fn len_above(&self, objects_end: Oid) -> u64 {
        let above = self.0.iter().filter(|(from, _)| *from >= objects_end);
        above.map(|(from, below)| below.0.saturating_sub(from.0)).sum()
    }
}
