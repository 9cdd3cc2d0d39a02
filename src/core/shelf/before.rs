//! Finds earlier versions of objects, for clients that still read an earlier state. The versions themselves are in the
//! file.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::types::{Oid, Seq};

/// Greatest number of record offsets that are kept. Beyond it, the oldest states cannot be read any more.
const PLACES_MAX: usize = 1_000_000;
const FORGOTTEN_MAX: usize = 4096;

/// The offsets of replaced versions of objects, for clients that still read an earlier state.
#[derive(Serialize, Deserialize)]
pub(super) struct EarlierVersions {
    since: Seq,
    /// By object and the transaction that replaced it: the object's offset before that. None: the offset is on the disk
    /// (in the saved index, or else the base), or the object did not exist.
    places: BTreeMap<(Oid, Seq), Option<u64>>,
    noted: VecDeque<(Seq, Oid)>,
}

impl EarlierVersions {
    pub fn new(since: Seq) -> EarlierVersions {
        EarlierVersions { since, places: BTreeMap::new(), noted: VecDeque::new() }
    }

    /// Notes that transaction `seq` has stored an object whose previous version was at `place`.
    pub fn note(&mut self, oid: Oid, seq: Seq, place: Option<u64>) {
        if self.noted.len() == PLACES_MAX {
            self.forget_oldest();
        }
        // A transaction with very many objects has made the state before itself unreadable.
        if seq > self.since {
            self.places.insert((oid, seq), place);
            self.noted.push_back((seq, oid));
        }
    }

    /// Gradually drops the states before the one after transaction `seq`, which are not needed any more.
    pub fn forget(&mut self, seq: Seq) {
        for _ in 0..FORGOTTEN_MAX {
            if !self.reaches_before(seq.max(self.since)) {
                break;
            }
            self.forget_oldest();
        }
    }

    fn forget_oldest(&mut self) {
        if let Some((stored, oid)) = self.noted.pop_front() {
            self.since = self.since.max(stored);
            self.places.remove(&(oid, stored));
        }
    }

    /// Whether a state older than the one after `seq`, and different from it, can still be read.
    pub fn reaches_before(&self, seq: Seq) -> bool {
        self.noted.front().is_some_and(|(stored, _)| *stored <= seq)
    }

    pub fn knows(&self, seq: Seq) -> bool {
        seq >= self.since
    }

    /// The offset of the object as of transaction `seq`, if a later transaction has stored it again.
    pub fn place(&self, oid: Oid, seq: Seq) -> Option<Option<u64>> {
        let mut later = self.places.range((oid, seq.next())..=(oid, Seq(u64::MAX)));
        later.next().map(|(_, place)| *place)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_places_are_found_by_seq() {
        let mut before = EarlierVersions::new(Seq(5));
        before.note(Oid(1), Seq(6), None);
        before.note(Oid(1), Seq(8), Some(600));
        before.note(Oid(2), Seq(7), Some(70));
        assert!(before.knows(Seq(5)) && !before.knows(Seq(4)));
        let places = |seq| [1, 2, 3].map(|oid| before.place(Oid(oid), Seq(seq)));
        assert_eq!(places(5), [Some(None), Some(Some(70)), None]);
        assert_eq!(places(6), [Some(Some(600)), Some(Some(70)), None]);
        assert_eq!(places(7), [Some(Some(600)), None, None]);
        assert_eq!(places(8), [None; 3]);
    }

    #[test]
    fn unneeded_places_are_dropped() {
        let mut before = EarlierVersions::new(Seq(5));
        for seq in 6..=9 {
            before.note(Oid(1), Seq(seq), Some(100 * (seq - 1)));
            before.note(Oid(seq), Seq(seq), None);
        }
        before.forget(Seq(7));
        assert!(!before.knows(Seq(6)) && before.knows(Seq(7)));
        assert_eq!(before.place(Oid(1), Seq(7)), Some(Some(700)));
        assert_eq!(before.place(Oid(7), Seq(7)), None);
        assert_eq!(before.place(Oid(8), Seq(7)), Some(None));
        assert_eq!((before.places.len(), before.noted.len()), (4, 4));
        before.forget(Seq(20));
        assert!(before.places.is_empty() && before.noted.is_empty() && before.knows(Seq(9)));
    }

    #[test]
    fn the_number_of_places_is_bounded() {
        let mut before = EarlierVersions::new(Seq(0));
        (0..PLACES_MAX as u64).for_each(|oid| before.note(Oid(oid), Seq(1), None));
        assert!(before.knows(Seq(0)) && before.noted.len() == PLACES_MAX);
        before.note(Oid(0), Seq(2), Some(1));
        before.note(Oid(1), Seq(2), Some(1));
        assert!(!before.knows(Seq(0)) && before.knows(Seq(1)), "only the oldest state is lost");
        assert_eq!((before.noted.len(), before.places.len()), (PLACES_MAX, PLACES_MAX));
        assert_eq!(before.place(Oid(0), Seq(1)), Some(Some(1)));
        before.forget(Seq(0));
        assert!(before.noted.len() < PLACES_MAX, "the rest of the lost state is dropped");
    }
}
