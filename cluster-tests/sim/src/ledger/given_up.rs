//! Checks a node that replaces its outdated file by a blank one: OthersHoldAll and NothingErased.

use super::file::is_kept;
use super::{DiskCondition, Ledger};
use crate::disk::{DiskState, Entry};

impl Ledger {
    /// To be called before the ledger follows a change of the node's names.
    pub(super) fn check_if_file_is_given_up(&mut self, node: usize, disk_state: &DiskState) {
        let view = &self.disks[node];
        let link = disk_state.durable_names().get("current.durus");
        let is_emptied = matches!(link, Some(Entry::Link(target)) if target.contains("emptied"));
        let old = view.current.and_then(|number| view.files.get(&number));
        let Some(old) = old.filter(|old| is_emptied && old.txs.len() as u64 + old.cut > 0) else {
            return;
        };
        let has_later_epoch = |other: usize| {
            self.current(other).is_some_and(|(generation, tip)| {
                generation > old.generation && self.txs[&tip].epoch > view.acknowledged.0
            })
        };
        assert!(
            self.most_are(u64::MAX, |other| other != node && has_later_epoch(other)),
            "violated OthersHoldAll: node {} gives up its file before a majority without it has a later epoch;{}",
            node + 1,
            self.describe()
        );
        for (seq, _, chain) in &old.txs {
            let is_committed = self.committed.get(seq) == Some(&self.txs[chain].data_hash);
            assert!(
                is_committed || is_kept(disk_state, chain) || view.fate != DiskCondition::Sound,
                "violated NothingErased: node {} gives up seq {seq} with its file, but no orphan has it",
                node + 1
            );
        }
        self.disks[node].held = 0;
        *self.sometimes.entry("outdated file given up").or_default() += 1;
    }
}
