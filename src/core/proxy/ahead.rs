//! Chooses what a proxy fetches into its cache before a client asks for it.
//!
//! A record lists the objects that it refers to. If a client misses one of them, the others are fetched in the same
//! request. Sessions know nothing of that, so it changes no answer and causes no conflict.
//!
//! A client may load thousands of records before it uses the objects that they refer to, as `BTree.values()` does. So
//! the references of older records go into one set, and a miss among those fetches the next oids of that set.
//!
//! A budget bounds the waste. Each record fetched ahead is charged to it, and a record that is then used earns the cost
//! of several. Every miss earns a little, so that a traversal is noticed after random lookups have used the budget up.

use std::collections::VecDeque;

use roaring::RoaringTreemap;

use crate::durus::OIDS_PER_WORK_SHARE;
use crate::shelf;
use crate::types::Oid;

/// Limits for the number of records whose references are remembered, and for the references of each.
const REMEMBERED_PARENTS_MAX: usize = 64;
const REFERENCES_MAX: usize = 128 << 10;
/// The set of older references starts over after this many, which need at most about 8 MB.
const OLDER_REFERENCES_MAX: usize = 4 << 20;
/// Fetching fewer records ahead than this is not worthwhile.
const FETCH_AHEAD_RECORDS_MIN: usize = 4;
/// A miss looks at this many references for objects that are not cached.
const CANDIDATES_MAX: usize = 4 * OIDS_PER_WORK_SHARE;

/// The cost of one record. The unit of the budget is what one miss earns.
const RECORD_COST: i64 = 8;
const BYTES_PER_COST: usize = 256;
const USE_EARNS: i64 = 8 * RECORD_COST;
const INITIAL_BUDGET: i64 = 32 * RECORD_COST;
const BUDGET_MAX: i64 = 1024 * RECORD_COST;

/// Chooses the objects to fetch ahead, from the references of recent records.
pub struct FetchAheadPlanner {
    /// The references of recent records, newest first. Lookups rely on the ascending order in which Durus writes them.
    recent_reference_lists: VecDeque<Vec<Oid>>,
    /// The references of older records, and how many were added.
    older_references: RoaringTreemap,
    older_reference_count: usize,
    budget: i64,
}

impl Default for FetchAheadPlanner {
    fn default() -> FetchAheadPlanner {
        FetchAheadPlanner {
            recent_reference_lists: VecDeque::new(),
            older_references: RoaringTreemap::new(),
            older_reference_count: 0,
            budget: INITIAL_BUDGET,
        }
    }
}

impl FetchAheadPlanner {
    /// Notes the first use of a record by a client since it came from a node.
    pub fn on_record_first_used(&mut self, record: &[u8], was_ahead: bool) {
        self.budget = (self.budget + if was_ahead { USE_EARNS } else { 1 }).min(BUDGET_MAX);
        let references =
            Vec::from_iter(shelf::refs(record).into_iter().flatten().take(REFERENCES_MAX));
        if references.len() > FETCH_AHEAD_RECORDS_MIN {
            self.recent_reference_lists.push_front(references);
        }
        if self.recent_reference_lists.len() > REMEMBERED_PARENTS_MAX
            && let Some(oldest) = self.recent_reference_lists.pop_back()
        {
            self.add_older_references(&oldest);
        }
    }

    fn add_older_references(&mut self, references: &[Oid]) {
        if self.older_reference_count > OLDER_REFERENCES_MAX {
            self.older_references.clear();
            self.older_reference_count = 0;
        }
        self.older_reference_count += references.len();
        self.older_references.extend(references.iter().map(|oid| oid.0));
    }

    /// Charges the budget for the size of a record that was fetched ahead.
    pub fn charge_for_fetched_record(&mut self, record: &[u8]) {
        self.budget = (self.budget - (record.len() / BYTES_PER_COST) as i64).max(-BUDGET_MAX);
    }

    /// The objects to fetch together with `oid`.
    pub fn choose_oids_to_fetch_with(
        &mut self,
        oid: Oid,
        is_cached: impl Fn(Oid) -> bool,
    ) -> Vec<Oid> {
        let count =
            usize::try_from(self.budget / RECORD_COST).unwrap_or(0).min(OIDS_PER_WORK_SHARE - 1);
        if count < FETCH_AHEAD_RECORDS_MIN {
            return Vec::new();
        }
        let recent = self.siblings_in_recent_parent(oid);
        let candidates = recent.unwrap_or_else(|| self.older_references_after(oid));
        let siblings =
            Vec::from_iter(candidates.into_iter().filter(|oid| !is_cached(*oid)).take(count));
        self.budget -= siblings.len() as i64 * RECORD_COST;
        siblings
    }

    /// The other references of a recent record that refers to `oid`, beginning after it.
    fn siblings_in_recent_parent(&mut self, oid: Oid) -> Option<Vec<Oid>> {
        let place =
            |(nth, parent): (usize, &Vec<Oid>)| Some((nth, parent.binary_search(&oid).ok()?));
        let (nth, at) = self.recent_reference_lists.iter().enumerate().find_map(place)?;
        let parent = self.recent_reference_lists.remove(nth)?;
        let others = parent[at + 1..].iter().chain(&parent[..at]);
        let others = Vec::from_iter(others.copied().take(CANDIDATES_MAX));
        self.recent_reference_lists.push_front(parent);
        Some(others)
    }

    /// The references of older records that follow `oid`, if it is one of them.
    fn older_references_after(&self, oid: Oid) -> Vec<Oid> {
        if !self.older_references.contains(oid.0) {
            return Vec::new();
        }
        let mut following = self.older_references.iter();
        following.advance_to(oid.0);
        following.skip(1).take(CANDIDATES_MAX).map(Oid).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Loads these of the 20 children of each of 1,000 parents. Returns the requests for children, and the records
    /// fetched in vain.
    fn walk(children: std::ops::Range<u64>) -> (usize, usize) {
        let (mut ahead, mut cached, mut requests) =
            (FetchAheadPlanner::default(), BTreeSet::new(), 0);
        for first in (0..1000u64).map(|parent| parent * 20) {
            let references = (first..first + 20).flat_map(u64::to_be_bytes);
            ahead.on_record_first_used(
                &Vec::from_iter([0; 12].into_iter().chain(references)),
                false,
            );
            for oid in children.clone().map(|nth| Oid(first + nth)) {
                let was_ahead = cached.remove(&oid);
                if !was_ahead {
                    requests += 1;
                    let siblings =
                        ahead.choose_oids_to_fetch_with(oid, |oid| cached.contains(&oid));
                    cached.extend(siblings);
                }
                ahead.on_record_first_used(&[0; 12], was_ahead);
            }
        }
        (requests, cached.len())
    }

    #[test]
    fn objects_are_fetched_ahead_long_after_their_parents_were_loaded() {
        let (mut ahead, mut cached, mut requests) =
            (FetchAheadPlanner::default(), BTreeSet::new(), 0);
        for first in (0..20_000u64).step_by(20) {
            let references = (first..first + 20).flat_map(u64::to_be_bytes);
            ahead.on_record_first_used(
                &Vec::from_iter([0; 12].into_iter().chain(references)),
                false,
            );
        }
        for oid in (0..20_000).map(Oid) {
            let was_ahead = cached.contains(&oid);
            if !was_ahead {
                requests += 1;
                let siblings = ahead.choose_oids_to_fetch_with(oid, |oid| cached.contains(&oid));
                cached.extend(siblings);
            }
            ahead.on_record_first_used(&[0; 12], was_ahead);
        }
        assert!(requests < 200, "{requests}");
    }

    #[test]
    fn a_walk_takes_one_request_for_each_parent_and_single_lookups_waste_little() {
        assert_eq!(walk(0..20), (1000, 0));
        let (requests, in_vain) = walk(7..8);
        assert!(requests == 1000 && in_vain < 300, "{in_vain}");
    }
}
