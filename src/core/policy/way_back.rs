//! Which files are kept so that a restore can be undone.

use std::ops::RangeInclusive;

use packmaster_proto::control::{GenerationRecord, Restore};

/// For how long after a restore the state before it is kept.
const KEPT_US: u64 = 86_400_000_000;

/// The files that have the state before one restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreRestoreFiles {
    pub restore: u64,
    pub generations: RangeInclusive<u64>,
    pub until_wall_us: u64,
}

/// The files to keep for each restore after generation `released`, oldest first. Ages count up to `ages_wall_us`.
pub fn ways_back(
    restores: &[Restore],
    record: impl Fn(u64) -> Option<GenerationRecord>,
    released: u64,
    ages_wall_us: u64,
) -> Vec<PreRestoreFiles> {
    let files_of = |restore: &Restore| {
        let number = restore.generation;
        let record = record(restore.generation)?;
        // If there were commits during the restore, only the new generation's file says which of them was the last.
        let last = if restore.opened_seq == record.cut_seq + 1 { number - 1 } else { number };
        let until_wall_us = record.since_wall_us.saturating_add(KEPT_US);
        let is_kept = number > released && ages_wall_us < until_wall_us;
        is_kept.then_some(PreRestoreFiles {
            restore: number,
            generations: number - 1..=last,
            until_wall_us,
        })
    };
    restores.iter().filter_map(files_of).collect()
}

/// The generation of the newest restore that a node reports as released by `ctl restore --release`; 0 if none. A
/// restore that the cluster does not know is ignored.
pub fn released(restores: &[Restore], reported: impl Iterator<Item = u64>) -> u64 {
    let is_known = |number: &u64| restores.iter().any(|restore| restore.generation == *number);
    reported.filter(is_known).max().unwrap_or(0)
}
