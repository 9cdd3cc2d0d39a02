//! Which files are kept so that a restore can be undone.

use std::ops::RangeInclusive;

use packmaster_proto::control::Restore;

use crate::control::State;
use crate::types::Generation;

/// For how long after a restore the state before it is kept.
const PRE_RESTORE_RETENTION_US: u64 = 86_400_000_000;

/// The files that have the state before one restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreRestoreFiles {
    pub restore_generation: u64,
    pub generations: RangeInclusive<u64>,
    pub keep_until_wall_us: u64,
}

/// The files to keep for each restore after generation `released`, oldest first. Ages count up to `ages_wall_us`.
pub fn pre_restore_files_to_keep(
    state: &State,
    released: u64,
    ages_wall_us: u64,
) -> Vec<PreRestoreFiles> {
    let files_of = |restore: &Restore| {
        let number = restore.generation;
        let record = state.generation_record(Generation(number))?;
        // If there were commits during the restore, only the new generation's file says which of them was the last.
        let last = if restore.opened_seq == record.cut_seq.0 + 1 { number - 1 } else { number };
        let keep_until_wall_us = record.since_wall_us.saturating_add(PRE_RESTORE_RETENTION_US);
        let is_kept = number > released && ages_wall_us < keep_until_wall_us;
        is_kept.then_some(PreRestoreFiles {
            restore_generation: number,
            generations: number - 1..=last,
            keep_until_wall_us,
        })
    };
    state.finished_restores().iter().filter_map(files_of).collect()
}

/// The generation of the newest restore that a node reports as released by `ctl restore --release`; 0 if none. A
/// restore that the cluster does not know is ignored.
pub fn newest_released_restore(restores: &[Restore], reported: impl Iterator<Item = u64>) -> u64 {
    let is_known = |number: &u64| restores.iter().any(|restore| restore.generation == *number);
    reported.filter(is_known).max().unwrap_or(0)
}
