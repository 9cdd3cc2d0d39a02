//! Finds earlier versions of objects, for clients that still read an earlier state. The versions themselves are in the
//! file.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::types::{Oid, Seq};

/// Greatest number of record offsets that are kept. Beyond it, the oldest states cannot be read any more.
const KEPT_OFFSETS_MAX: usize = 1_000_000;
const DROPPED_PER_CALL_MAX: usize = 4096;

/// The offsets of replaced versions of objects, for clients that still read an earlier state.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::shelf) struct EarlierVersions {
    oldest_readable_seq: Seq,
    /// By object and the transaction that replaced it: the object's offset before that. None: the offset is on the disk
    /// (in the saved index, or else the base), or the object did not exist.
    replaced_offsets: BTreeMap<(Oid, Seq), Option<u64>>,
    insertion_order: VecDeque<(Seq, Oid)>,
}

impl EarlierVersions {
    pub fn new(oldest_readable_seq: Seq) -> EarlierVersions {
        EarlierVersions { oldest_readable_seq, ..EarlierVersions::default() }
    }

    /// Notes that transaction `seq` has stored an object whose previous version was at `place`.
    pub fn record_replaced_offset(&mut self, oid: Oid, seq: Seq, place: Option<u64>) {
        if self.insertion_order.len() == KEPT_OFFSETS_MAX {
            self.forget_oldest_entry();
        }
        // A transaction with very many objects has made the state before itself unreadable.
        if seq > self.oldest_readable_seq {
            self.replaced_offsets.insert((oid, seq), place);
            self.insertion_order.push_back((seq, oid));
        }
    }

    /// Gradually drops the states before the one after transaction `seq`, which are not needed any more.
    pub fn forget_states_before(&mut self, seq: Seq) {
        for _ in 0..DROPPED_PER_CALL_MAX {
            if !self.has_state_before(seq.max(self.oldest_readable_seq)) {
                break;
            }
            self.forget_oldest_entry();
        }
    }

    fn forget_oldest_entry(&mut self) {
        if let Some((stored, oid)) = self.insertion_order.pop_front() {
            self.oldest_readable_seq = self.oldest_readable_seq.max(stored);
            self.replaced_offsets.remove(&(oid, stored));
        }
    }

    /// Whether a state older than the one after `seq`, and different from it, can still be read.
    pub fn has_state_before(&self, seq: Seq) -> bool {
        self.insertion_order.front().is_some_and(|(stored, _)| *stored <= seq)
    }

    pub fn oldest_readable_seq(&self) -> Seq {
        self.oldest_readable_seq
    }

    pub fn can_read_state_at(&self, seq: Seq) -> bool {
        seq >= self.oldest_readable_seq
    }

    /// The offset of the object as of transaction `seq`, if a later transaction has stored it again.
    pub fn replaced_offset_as_of(&self, oid: Oid, seq: Seq) -> Option<Option<u64>> {
        let mut later = self.replaced_offsets.range((oid, seq.next())..=(oid, Seq(u64::MAX)));
        later.next().map(|(_, place)| *place)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_places_are_found_by_seq() {
        let mut before = EarlierVersions::new(Seq(5));
        before.record_replaced_offset(Oid(1), Seq(6), None);
        before.record_replaced_offset(Oid(1), Seq(8), Some(600));
        before.record_replaced_offset(Oid(2), Seq(7), Some(70));
        assert!(before.can_read_state_at(Seq(5)) && !before.can_read_state_at(Seq(4)));
        let places = |seq| [1, 2, 3].map(|oid| before.replaced_offset_as_of(Oid(oid), Seq(seq)));
        assert_eq!(places(5), [Some(None), Some(Some(70)), None]);
        assert_eq!(places(6), [Some(Some(600)), Some(Some(70)), None]);
        assert_eq!(places(7), [Some(Some(600)), None, None]);
        assert_eq!(places(8), [None; 3]);
    }

    #[test]
    fn unneeded_places_are_dropped() {
        let mut before = EarlierVersions::new(Seq(5));
        for seq in 6..=9 {
            before.record_replaced_offset(Oid(1), Seq(seq), Some(100 * (seq - 1)));
            before.record_replaced_offset(Oid(seq), Seq(seq), None);
        }
        before.forget_states_before(Seq(7));
        assert!(!before.can_read_state_at(Seq(6)) && before.can_read_state_at(Seq(7)));
        assert_eq!(before.replaced_offset_as_of(Oid(1), Seq(7)), Some(Some(700)));
        assert_eq!(before.replaced_offset_as_of(Oid(7), Seq(7)), None);
        assert_eq!(before.replaced_offset_as_of(Oid(8), Seq(7)), Some(None));
        assert_eq!((before.replaced_offsets.len(), before.insertion_order.len()), (4, 4));
        before.forget_states_before(Seq(20));
        assert!(
            before.replaced_offsets.is_empty()
                && before.insertion_order.is_empty()
                && before.can_read_state_at(Seq(9))
        );
    }

    #[test]
    fn the_number_of_places_is_bounded() {
        let mut before = EarlierVersions::new(Seq(0));
        (0..KEPT_OFFSETS_MAX as u64)
            .for_each(|oid| before.record_replaced_offset(Oid(oid), Seq(1), None));
        assert!(
            before.can_read_state_at(Seq(0)) && before.insertion_order.len() == KEPT_OFFSETS_MAX
        );
        before.record_replaced_offset(Oid(0), Seq(2), Some(1));
        before.record_replaced_offset(Oid(1), Seq(2), Some(1));
        assert!(
            !before.can_read_state_at(Seq(0)) && before.can_read_state_at(Seq(1)),
            "only the oldest state is lost"
        );
        assert_eq!(
            (before.insertion_order.len(), before.replaced_offsets.len()),
            (KEPT_OFFSETS_MAX, KEPT_OFFSETS_MAX)
        );
        assert_eq!(before.replaced_offset_as_of(Oid(0), Seq(1)), Some(Some(1)));
        before.forget_states_before(Seq(0));
        assert!(
            before.insertion_order.len() < KEPT_OFFSETS_MAX,
            "the rest of the lost state is dropped"
        );
    }
}
