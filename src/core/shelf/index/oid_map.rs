//! Maps oids to file offsets, in memory.
//!
//! Most oids are dense, so offsets are kept in pages of 256 consecutive oids, which takes about 9 bytes per object. A
//! page with few objects is a short sorted list, so that memory depends on the number of oids and not on their
//! distance. Iteration is in ascending order, so that everything made from it is the same on all nodes.
//!
//! The pages of low oids are in an array, as far as that takes little memory for each object. The others are in a tree.
//!
//! The offsets of all full pages are in one allocation. The allocator gives that back to the system when the map is
//! dropped. It would keep the memory of many small allocations: a gigabyte after a pack of 50 million objects.

use std::collections::BTreeMap;

use roaring::RoaringTreemap;

use crate::types::Oid;

const OIDS_PER_PAGE: usize = 256;
/// A page with more objects than this is an array.
const SPARSE_PAGE_OBJECTS_MAX: usize = 24;
/// The array of pages may hold `ARRAY_PAGES_MIN` pages, plus one for every `OBJECTS_PER_ARRAY_PAGE` objects.
const ARRAY_PAGES_MIN: u64 = 64;
const OBJECTS_PER_ARRAY_PAGE: u64 = 16;

/// A map from oids to numbers. A number is never 0, because no record is at offset 0.
#[derive(Default, Clone)]
pub struct OidMap {
    /// The first pages, by their number.
    low_pages: Vec<OidMapPage>,
    /// The pages beyond `low_pages`, by their number.
    high_pages: BTreeMap<u64, OidMapPage>,
    /// The content of the full pages: offsets by the low byte of the oid; 0 for none.
    dense_pages: Vec<[u64; OIDS_PER_PAGE]>,
    free_dense_page_indexes: Vec<usize>,
    len: u64,
}

/// The entries of the oids that differ only in their low byte.
#[derive(Clone)]
enum OidMapPage {
    /// The low byte of each oid and its offset, ascending.
    Few(Vec<(u8, u64)>),
    /// The page's index in `dense_pages`.
    Full(usize),
}

impl OidMapPage {
    const EMPTY: OidMapPage = OidMapPage::Few(Vec::new());
}

impl OidMap {
    /// An empty map.
    pub fn new() -> OidMap {
        OidMap::default()
    }

    /// Number of oids.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Whether the map has no oids.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The offset of this oid.
    pub fn get(&self, oid: Oid) -> Option<u64> {
        let number = oid.0 >> 8;
        match self.low_pages.get(number as usize).or_else(|| self.high_pages.get(&number))? {
            OidMapPage::Few(few) => {
                let found = few.binary_search_by_key(&(oid.0 as u8), |(low, _)| *low).ok()?;
                Some(few[found].1)
            }
            OidMapPage::Full(at) => {
                Some(self.dense_pages[*at][oid.0 as u8 as usize]).filter(|offset| *offset != 0)
            }
        }
    }

    /// Whether the map has this oid.
    pub fn contains(&self, oid: Oid) -> bool {
        self.get(oid).is_some()
    }

    /// Sets the offset of an oid. Returns the previous offset.
    pub fn insert(&mut self, oid: Oid, offset: u64) -> Option<u64> {
        assert!(offset != 0, "no record can be at offset 0: {oid:?}");
        let low = oid.0 as u8;
        let page =
            get_or_insert_page(&mut self.low_pages, &mut self.high_pages, self.len, oid.0 >> 8);
        if let OidMapPage::Few(few) = page
            && few.len() == SPARSE_PAGE_OBJECTS_MAX
        {
            let at = self.free_dense_page_indexes.pop().unwrap_or_else(|| {
                self.dense_pages.push([0; OIDS_PER_PAGE]);
                self.dense_pages.len() - 1
            });
            few.iter().for_each(|(low, offset)| self.dense_pages[at][usize::from(*low)] = *offset);
            *page = OidMapPage::Full(at);
        }
        let old = match page {
            OidMapPage::Few(few) => match few.binary_search_by_key(&low, |(low, _)| *low) {
                Ok(found) => std::mem::replace(&mut few[found].1, offset),
                Err(place) => {
                    few.insert(place, (low, offset));
                    0
                }
            },
            OidMapPage::Full(at) => {
                std::mem::replace(&mut self.dense_pages[*at][usize::from(low)], offset)
            }
        };
        self.len += u64::from(old == 0);
        Some(old).filter(|old| *old != 0)
    }

    /// All pages with their numbers, ascending.
    fn pages(&self) -> impl DoubleEndedIterator<Item = (u64, &OidMapPage)> {
        let near = self.low_pages.iter().enumerate().map(|(number, page)| (number as u64, page));
        near.chain(self.high_pages.iter().map(|(number, page)| (*number, page)))
    }

    /// Removes an oid. Returns its offset.
    pub fn remove(&mut self, oid: Oid) -> Option<u64> {
        let low = oid.0 as u8;
        let number = oid.0 >> 8;
        let low_page = self.low_pages.get_mut(number as usize);
        let page = low_page.or_else(|| self.high_pages.get_mut(&number))?;
        let old = match page {
            OidMapPage::Few(few) => {
                let found = few.binary_search_by_key(&low, |(low, _)| *low).ok()?;
                few.remove(found).1
            }
            OidMapPage::Full(at) => std::mem::take(&mut self.dense_pages[*at][usize::from(low)]),
        };
        if let OidMapPage::Full(at) = *page
            && is_sparse(&self.dense_pages[at], low)
        {
            let slots = std::mem::replace(&mut self.dense_pages[at], [0; OIDS_PER_PAGE]);
            *page = OidMapPage::Few(occupied_slots(&slots).collect());
            self.free_dense_page_indexes.push(at);
        }
        if matches!(page, OidMapPage::Few(few) if few.is_empty()) {
            *page = OidMapPage::EMPTY;
            self.high_pages.remove(&number);
        }
        self.len -= u64::from(old != 0);
        Some(old).filter(|old| *old != 0)
    }

    /// All oids with their offsets, ascending.
    pub fn iter(&self) -> impl Iterator<Item = (Oid, u64)> + '_ {
        self.pages().flat_map(|(high, page)| {
            let (few, full) = match page {
                OidMapPage::Few(few) => (few.as_slice(), [].as_slice()),
                OidMapPage::Full(at) => ([].as_slice(), self.dense_pages[*at].as_slice()),
            };
            let full = full.iter().enumerate().map(|(low, offset)| (low as u64, *offset));
            let few = few.iter().map(|(low, offset)| (u64::from(*low), *offset));
            few.chain(full)
                .filter(|(_, offset)| *offset != 0)
                .map(move |(low, offset)| (Oid(high << 8 | low), offset))
        })
    }

    /// All oids, as a set.
    pub fn oids(&self) -> RoaringTreemap {
        let mut oids = RoaringTreemap::new();
        // Long runs of oids are usual, and are added much faster than their oids one by one.
        let mut add = |run: Option<(u64, u64)>| match run {
            Some((first, last)) if last - first >= OIDS_PER_PAGE as u64 => {
                _ = oids.insert_range(first..=last);
            }
            Some((first, last)) => oids.extend(first..=last),
            None => {}
        };
        let last_run = self.iter().fold(None, |run, (Oid(oid), _)| match run {
            Some((first, last)) if oid - 1 == last => Some((first, oid)),
            ended => {
                add(ended);
                Some((oid, oid))
            }
        });
        add(last_run);
        oids
    }

    /// The greatest oid.
    pub fn last(&self) -> Option<Oid> {
        self.pages().rev().find_map(|(high, page)| {
            let last = match page {
                OidMapPage::Few(few) => few.last().copied(),
                OidMapPage::Full(at) => occupied_slots(&self.dense_pages[*at]).next_back(),
            };
            last.map(|(low, _)| Oid(high << 8 | u64::from(low)))
        })
    }
}

/// The low byte and the offset of each oid in a full page, ascending.
/// Counts from the slot `from` on. When oids are removed in ascending order, the occupied slots come right after it.
fn is_sparse(page: &[u64; OIDS_PER_PAGE], from: u8) -> bool {
    let (before, after) = page.split_at(usize::from(from));
    let mut occupied = after.iter().chain(before).filter(|offset| **offset != 0);
    occupied.nth(SPARSE_PAGE_OBJECTS_MAX / 2).is_none()
}

fn occupied_slots(page: &[u64; OIDS_PER_PAGE]) -> impl DoubleEndedIterator<Item = (u8, u64)> {
    (0..=u8::MAX).zip(page.iter().copied()).filter(|(_, offset)| *offset != 0)
}

/// The page with this number in a map of `len` objects. It is added if necessary.
fn get_or_insert_page<'a>(
    near: &'a mut Vec<OidMapPage>,
    far: &'a mut BTreeMap<u64, OidMapPage>,
    len: u64,
    number: u64,
) -> &'a mut OidMapPage {
    let first_far = near.len() as u64;
    if number >= first_far {
        if number >= ARRAY_PAGES_MIN + len / OBJECTS_PER_ARRAY_PAGE {
            return far.entry(number).or_insert(OidMapPage::EMPTY);
        }
        let take_far = |number| far.remove(&number).unwrap_or(OidMapPage::EMPTY);
        near.extend((first_far..=number).map(take_far));
    }
    &mut near[number as usize]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Repeatable pseudo-random numbers.
    fn scrambled(n: u64) -> u64 {
        n.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(17) ^ n
    }

    #[test]
    fn removed_oids_free_their_memory() {
        let mut map = OidMap::new();
        let (kept, oids) =
            ([255, (1 << 40) + 999], (0..1000).flat_map(|oid| [oid, (1 << 40) + oid]));
        oids.clone().for_each(|oid| _ = map.insert(Oid(oid), oid + 1));
        for oid in oids.filter(|oid| !kept.contains(oid)) {
            assert_eq!(map.remove(Oid(oid)), Some(oid + 1));
        }
        assert!(map.iter().eq(kept.map(|oid| (Oid(oid), oid + 1))));
        assert!(
            map.high_pages.len() == 1
                && map.pages().all(|(_, it)| matches!(it, OidMapPage::Few(_)))
        );
        // Other oids get the same arrays, and find nothing of the removed ones in them.
        let (arrays, others) = (map.dense_pages.len(), (4096..6144).step_by(2));
        others.clone().for_each(|oid| assert_eq!(map.insert(Oid(oid), 5), None));
        assert_eq!(
            (map.dense_pages.len(), map.iter().count()),
            (arrays, others.count() + kept.len())
        );
    }

    #[test]
    fn behaves_as_a_map() {
        let (mut map, mut model) = (OidMap::new(), BTreeMap::new());
        for n in 0..20_000 {
            // Dense low oids, some oids spread over the whole range, and some at both ends.
            let oid = match n % 4 {
                0 | 1 => scrambled(n) % 3000,
                2 => scrambled(n % 500),
                _ => u64::MAX - scrambled(n) % 40,
            };
            if scrambled(n + 7).is_multiple_of(5) {
                assert_eq!(map.remove(Oid(oid)), model.remove(&oid));
            } else {
                assert_eq!(map.insert(Oid(oid), n + 1), model.insert(oid, n + 1));
            }
            assert_eq!(map.len(), model.len() as u64);
            assert_eq!(map.get(Oid(oid)), model.get(&oid).copied());
        }
        let all: Vec<_> = map.iter().map(|(oid, offset)| (oid.0, offset)).collect();
        assert_eq!(all, model.iter().map(|(oid, offset)| (*oid, *offset)).collect::<Vec<_>>());
        assert_eq!(map.last().map(|oid| oid.0), model.keys().last().copied());
        assert_eq!(map.get(Oid(4000)), None);
        assert!(map.oids().iter().eq(model.keys().copied()));
    }

    #[test]
    fn pages_move_into_the_array_when_there_are_enough_objects() {
        let mut map = OidMap::new();
        let early = [30_000, 70_001, 1 << 40, u64::MAX];
        early.iter().for_each(|oid| assert_eq!(map.insert(Oid(*oid), 7), None));
        assert_eq!((map.low_pages.len(), map.high_pages.len()), (0, 4));
        let later = (0..20_000).chain([20_001, 70_000]);
        later.clone().for_each(|oid| assert_eq!(map.insert(Oid(oid), 9), None));
        assert_eq!((map.low_pages.len(), map.high_pages.len()), (70_000 / OIDS_PER_PAGE + 1, 2));
        early.iter().for_each(|oid| assert_eq!(map.get(Oid(*oid)), Some(7)));
        let all: std::collections::BTreeSet<u64> = later.chain(early).collect();
        assert!(map.oids().iter().eq(all.iter().copied()));
        assert_eq!(map.remove(Oid(30_000)), Some(7));
    }

    #[test]
    fn last_skips_pages_that_were_emptied() {
        let mut map = OidMap::new();
        (0..600).for_each(|oid| assert_eq!(map.insert(Oid(oid), 1), None));
        (10..600).for_each(|oid| assert_eq!(map.remove(Oid(oid)), Some(1)));
        assert_eq!(map.last(), Some(Oid(9)));
        assert_eq!(map.remove(Oid(599)), None);
        (0..10).for_each(|oid| assert_eq!(map.remove(Oid(oid)), Some(1)));
        assert_eq!(map.last(), None);
        assert!(map.is_empty());
    }
}
