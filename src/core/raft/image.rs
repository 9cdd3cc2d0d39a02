//! The content of a log: the newest hard state, the newest snapshot, and the entries after it.
//!
//! A log is a sequence of records that are applied to an image. A compacted log is an image that was written as one
//! record.

use std::collections::VecDeque;

use packmaster_proto::control::{RaftEntry, RaftHardState, RaftRecord, RaftSnapshot};

/// Greater indexes and terms are refused, since Raft increments both.
const TERM_AND_INDEX_MAX: u64 = 1 << 62;

/// A record that cannot follow the earlier ones.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImageError {
    #[error(
        "entry {entry_index} neither follows nor replaces uncommitted entries of {first} to {last}"
    )]
    Gap { entry_index: u64, first: u64, last: u64 },
    #[error("entry {index} of term {term} follows one of term {previous}")]
    TermFell { index: u64, term: u64, previous: u64 },
    #[error("snapshot at {offered_index} is older than the one at {current_index}")]
    OldSnapshot { offered_index: u64, current_index: u64 },
    #[error("commit {commit} is beyond the last entry {last}")]
    CommitBeyond { commit: u64, last: u64 },
    #[error("term or commit went back: {0}")]
    WentBack(&'static str),
    #[error("index or term {0} is impossibly large")]
    Bounds(u64),
}

/// The content of a log after the records that were applied so far.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LogImage {
    pub hard_state: RaftHardState,
    pub snapshot: Option<RaftSnapshot>,
    /// The entries, without gaps. The first entry follows the snapshot, or has index 1.
    pub entries: VecDeque<RaftEntry>,
}

impl LogImage {
    /// Index of the last entry that the snapshot covers; 0 without a snapshot.
    pub fn snapshot_index(&self) -> u64 {
        self.snapshot.as_ref().map_or(0, |snapshot| snapshot.index)
    }

    /// Index of the last entry in the log, or of the last one that the snapshot covers.
    pub fn last_index(&self) -> u64 {
        self.entries.back().map_or(self.snapshot_index(), |entry| entry.index)
    }

    /// The term of an entry in the log or of the snapshot's last entry; None for other indexes.
    fn term_at_index(&self, index: u64) -> Option<u64> {
        if index == self.snapshot_index() {
            return Some(self.snapshot.as_ref().map_or(0, |snapshot| snapshot.term));
        }
        let at = index.checked_sub(self.snapshot_index() + 1)?;
        Some(self.entries.get(usize::try_from(at).ok()?)?.term)
    }

    /// Applies a record. After an error the image is unusable.
    pub fn apply(&mut self, record: &RaftRecord) -> Result<(), ImageError> {
        if let Some(snapshot) = &record.snapshot {
            self.apply_snapshot(snapshot)?;
        }
        if !record.entries.is_empty() {
            self.apply_entries(&record.entries)?;
        }
        if let Some(hard_state) = &record.hard_state {
            if hard_state.term >= TERM_AND_INDEX_MAX {
                return Err(ImageError::Bounds(hard_state.term));
            }
            if hard_state.term < self.hard_state.term {
                return Err(ImageError::WentBack("term"));
            }
            if hard_state.commit < self.hard_state.commit {
                return Err(ImageError::WentBack("commit"));
            }
            self.hard_state = *hard_state;
        }
        // A snapshot contains only committed entries, even if a later hard state is the first to say so.
        self.hard_state.commit = self.hard_state.commit.max(self.snapshot_index());
        if self.hard_state.commit > self.last_index() {
            let commit = self.hard_state.commit;
            let last = self.last_index();
            return Err(ImageError::CommitBeyond { commit, last });
        }
        Ok(())
    }

    /// Raft's rule: entries after the snapshot stay only if the log has the snapshot's last entry.
    fn apply_snapshot(&mut self, snapshot: &RaftSnapshot) -> Result<(), ImageError> {
        let present = self.snapshot_index();
        if snapshot.index.max(snapshot.term) >= TERM_AND_INDEX_MAX {
            return Err(ImageError::Bounds(snapshot.index.max(snapshot.term)));
        }
        if snapshot.index < present {
            return Err(ImageError::OldSnapshot {
                offered_index: snapshot.index,
                current_index: present,
            });
        }
        if self.term_at_index(snapshot.index) == Some(snapshot.term) {
            let covered = usize::try_from(snapshot.index - present).expect("entries are in memory");
            self.entries.drain(..covered);
        } else {
            self.entries.clear();
        }
        self.snapshot = Some(snapshot.clone());
        Ok(())
    }

    fn apply_entries(&mut self, entries: &[RaftEntry]) -> Result<(), ImageError> {
        let first = self.snapshot_index() + 1;
        let last = self.last_index();
        let found = entries[0].index;
        let greatest = entries.iter().map(|entry| entry.index.max(entry.term)).max().unwrap_or(0);
        if greatest >= TERM_AND_INDEX_MAX {
            return Err(ImageError::Bounds(greatest));
        }
        // Committed entries are never replaced. The commit index does not include a snapshot in the same record yet.
        if found <= self.hard_state.commit || found < first || found > last + 1 {
            return Err(ImageError::Gap { entry_index: found, first, last });
        }
        self.entries.truncate(usize::try_from(found - first).expect("entries are in memory"));
        let mut previous = self.term_at_index(found - 1).expect("just truncated to there");
        for (entry, index) in entries.iter().zip(found..) {
            if entry.index != index {
                return Err(ImageError::Gap { entry_index: entry.index, first, last: index - 1 });
            }
            if entry.term < previous {
                return Err(ImageError::TermFell { index, term: entry.term, previous });
            }
            previous = entry.term;
            self.entries.push_back(entry.clone());
        }
        Ok(())
    }

    /// The single record that turns an empty image into this one.
    pub fn to_record(&self) -> RaftRecord {
        RaftRecord {
            hard_state: Some(self.hard_state),
            entries: self.entries.iter().cloned().collect(),
            snapshot: self.snapshot.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, term: u64) -> RaftEntry {
        RaftEntry { index, term, ..Default::default() }
    }

    fn entries(of: &[(u64, u64)]) -> RaftRecord {
        let entries = of.iter().map(|&(index, term)| entry(index, term)).collect();
        RaftRecord { entries, ..Default::default() }
    }

    fn snapshot(index: u64, term: u64) -> RaftRecord {
        let snapshot = Some(RaftSnapshot { index, term, ..Default::default() });
        RaftRecord { snapshot, ..Default::default() }
    }

    fn of(records: &[RaftRecord]) -> Result<LogImage, ImageError> {
        let mut image = LogImage::default();
        records.iter().try_for_each(|record| image.apply(record))?;
        Ok(image)
    }

    #[test]
    fn later_entries_replace_from_their_first_index() {
        let image = of(&[entries(&[(1, 1), (2, 1), (3, 1)]), entries(&[(2, 2)])]).unwrap();
        assert_eq!(image.entries, [entry(1, 1), entry(2, 2)]);
    }

    #[test]
    fn snapshot_keeps_the_tail_only_if_the_log_agrees_with_it() {
        let log = entries(&[(1, 1), (2, 1), (3, 2)]);
        let image = of(&[log.clone(), snapshot(2, 1)]).unwrap();
        assert_eq!(image.entries, [entry(3, 2)]);
        assert_eq!(image.hard_state.commit, 2);
        assert!(of(&[log.clone(), snapshot(2, 2)]).unwrap().entries.is_empty());
        assert!(of(&[log, snapshot(9, 2)]).unwrap().entries.is_empty());
    }

    #[test]
    fn an_image_is_one_record() {
        let image = of(&[entries(&[(1, 1), (2, 1), (3, 2)]), snapshot(2, 1)]).unwrap();
        assert_eq!(of(&[image.to_record()]).unwrap(), image);
    }

    #[test]
    fn invalid_records_are_refused() {
        // Regression: the next election's term was counted up from the greatest possible one.
        let hard_state = RaftHardState { term: u64::MAX, ..Default::default() };
        let last = RaftRecord { hard_state: Some(hard_state), ..Default::default() };
        assert_eq!(of(&[last]).unwrap_err(), ImageError::Bounds(u64::MAX));
        assert_eq!(of(&[entries(&[(1, u64::MAX)])]).unwrap_err(), ImageError::Bounds(u64::MAX));
        // Regression: entries before the snapshot were counted from it, and the subtraction wrapped around.
        let under = RaftRecord { entries: vec![entry(3, 1)], ..snapshot(5, 1) };
        assert_eq!(
            of(&[under]).unwrap_err(),
            ImageError::Gap { entry_index: 3, first: 6, last: 5 }
        );
        assert_eq!(of(&[snapshot(u64::MAX, 1)]).unwrap_err(), ImageError::Bounds(u64::MAX));
        let gap = ImageError::Gap { entry_index: 3, first: 1, last: 1 };
        assert_eq!(of(&[entries(&[(1, 1)]), entries(&[(3, 1)])]).unwrap_err(), gap);
        let gap = ImageError::Gap { entry_index: 4, first: 1, last: 2 };
        assert_eq!(of(&[entries(&[(1, 1), (2, 1), (4, 1)])]).unwrap_err(), gap);
        let fell = ImageError::TermFell { index: 2, term: 1, previous: 2 };
        assert_eq!(of(&[entries(&[(1, 2), (2, 1)])]).unwrap_err(), fell);
        let old = ImageError::OldSnapshot { offered_index: 4, current_index: 5 };
        assert_eq!(of(&[snapshot(5, 1), snapshot(4, 1)]).unwrap_err(), old);
        let hard_state = Some(RaftHardState { term: 1, vote: 0, commit: 7 });
        let record = RaftRecord { hard_state, ..Default::default() };
        let beyond = ImageError::CommitBeyond { commit: 7, last: 0 };
        assert_eq!(of(&[record]).unwrap_err(), beyond);
    }
}
