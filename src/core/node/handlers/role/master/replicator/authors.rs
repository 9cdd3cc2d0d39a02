//! The names of the clients that have made the master's newest transactions. They travel with the appends, so that the
//! shell of each node can keep them. No decision depends on them.

use std::collections::VecDeque;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::Seq;

/// A slave that lags by more transactions than this does not get their authors.
const KEPT_MAX: usize = 4096;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct UnsentAuthors {
    /// Of consecutive transactions. Empty for one without a client.
    names: VecDeque<Bytes>,
    newest_seq: Seq,
}

impl UnsentAuthors {
    /// Adds the next transaction, and forgets those up to `stored_seq`, which all slaves have.
    pub fn add(&mut self, seq: Seq, name: Bytes, stored_seq: Seq) {
        self.names.push_back(name);
        self.newest_seq = seq;
        let needed = seq.0.saturating_sub(stored_seq.0).min(KEPT_MAX as u64) as usize;
        self.names.drain(..self.names.len().saturating_sub(needed));
    }

    /// The authors of the transactions after `prev`, up to `last`. Nothing if none of them is known.
    pub fn between(&self, prev: Seq, last: Seq) -> Vec<Bytes> {
        let name =
            |seq: u64| self.names.iter().nth_back(self.newest_seq.0.checked_sub(seq)? as usize);
        if name(last.0).is_none() {
            return Vec::new();
        }
        (prev.0 + 1..=last.0).map(|seq| name(seq).cloned().unwrap_or_default()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_name_stays_at_its_seq_until_all_slaves_have_it() {
        let mut authors = UnsentAuthors::default();
        for (seq, stored) in [(5, 0), (6, 0), (7, 5)] {
            authors.add(Seq(seq), seq.to_string().into(), Seq(stored));
        }
        assert_eq!(authors.between(Seq(3), Seq(7)), ["", "", "6", "7"]);
        assert!(
            authors.between(Seq(3), Seq(5)).is_empty()
                && authors.between(Seq(7), Seq(7)).is_empty()
        );
        (8..9000).for_each(|seq| authors.add(Seq(seq), Bytes::new(), Seq(0)));
        assert_eq!(authors.names.len(), KEPT_MAX);
    }
}
