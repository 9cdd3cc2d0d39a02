//! Counts and lists the commits in this node's files that follow an earlier state.

use std::collections::{BTreeSet, VecDeque};

use anyhow::Result;
use packmaster_core::replica::seal_of;
use packmaster_core::shelf::{Moment, Scan, ScanItem, TransactionKind, TxMeta};
use packmaster_core::types::{CommitId, Seq};
use serde::{Deserialize, Serialize};

use super::class_name_of;
use crate::archive::TransactionRef;
use crate::node::admin::files::CommittedDataFiles;

/// Greatest number of commits that are listed, and of classes that are listed for each commit.
const LISTED_COMMITS_MAX: usize = 1000;
const CLASSES_PER_COMMIT_MAX: usize = 4;
/// Unless an exact count is needed, no more commits than this are read.
const COUNTED_COMMITS_MAX: usize = 10_000;

/// The number of commits in a range, the first and the last of them, and optionally a list.
#[derive(Default, Serialize, Deserialize)]
pub struct CommitRangeSummary {
    pub count: u64,
    pub first: Option<TransactionRef>,
    pub last: Option<TransactionRef>,
    /// The newest commits, if a list was requested.
    pub listed: VecDeque<ListedCommit>,
    /// The node's files do not cover the whole range, so there may be more commits.
    #[serde(default)]
    pub is_incomplete: bool,
    /// Older commits were not counted, since nobody needs that.
    #[serde(default)]
    pub is_count_cut_short: bool,
    /// How many of the commits the present state is known to descend from.
    #[serde(default)]
    pub in_present_state: Option<u64>,
}

/// One commit in a list: its seq and time, and the number and classes of its objects.
#[derive(Serialize, Deserialize)]
pub struct ListedCommit {
    #[serde(rename = "at")]
    pub seq_and_time: TransactionRef,
    #[serde(rename = "objects")]
    pub object_count: usize,
    pub classes: BTreeSet<String>,
    /// An earlier restore has discarded this commit.
    #[serde(rename = "is_given_up")]
    pub is_already_discarded: bool,
    #[serde(default)]
    pub commit_id: Option<CommitId>,
}

/// For each restore, newest first: its first transaction, and the transaction whose state it restored.
pub struct EarlierRestoreSeqs(pub Vec<(Seq, Seq)>);

impl EarlierRestoreSeqs {
    fn read_from_files(files: &CommittedDataFiles) -> Result<EarlierRestoreSeqs> {
        let mut restores = Vec::new();
        for file in &files.files_newest_first {
            let restored = seal_of(&file.file)?.and_then(|(_, seal, _)| seal.restored_seq());
            restores.extend(file.first_state_tx()?.map(|first| first.seq).zip(restored));
        }
        Ok(EarlierRestoreSeqs(restores))
    }

    /// Whether the present state does not descend from this commit. One restore may have undone another.
    pub fn is_commit_discarded(&self, seq: Seq) -> bool {
        self.is_not_in_history_of(Seq(u64::MAX), seq)
    }

    /// Whether the state after the commit `state` does not descend from the commit `seq`.
    fn is_not_in_history_of(&self, state: Seq, seq: Seq) -> bool {
        let mut newest = state;
        for (first, restored) in &self.0 {
            if (seq.next()..=newest).contains(first) {
                newest = *restored;
            }
        }
        seq > newest
    }

    /// If the state after `state` descends from an uploaded file, the first transaction of that restore; otherwise 0.
    /// The nodes do not know which commits such a file had.
    fn uploaded_origin_of(&self, state: Seq) -> Seq {
        let mut newest = state;
        for &(first, restored) in &self.0 {
            if first <= newest && restored == Seq(0) {
                return first;
            } else if first <= newest {
                newest = restored;
            }
        }
        Seq(0)
    }
}

/// The commits in this node's files that a restore to a seq would discard, or a list of the commits after a time.
pub(super) fn summarize_commits_after(
    files: &CommittedDataFiles,
    after: Moment,
    needs_count: bool,
) -> Result<CommitRangeSummary> {
    let mut commits = CommitRangeSummary::default();
    let restores = EarlierRestoreSeqs::read_from_files(files)?;
    let state = if let Moment::Seq(seq) = after { Some(seq) } else { None };
    // If an earlier restore discarded the target state, that state may also lack present commits with lower seqs.
    let is_state_discarded = state.is_some_and(|seq| restores.is_commit_discarded(seq));
    let after = if is_state_discarded { Moment::Seq(Seq(0)) } else { after };
    let origin = state.map(|state| restores.uploaded_origin_of(state));
    let is_unaffected = |seq| {
        state.is_some_and(|state| {
            restores.is_commit_discarded(seq)
                || !restores.is_not_in_history_of(state, seq)
                || origin.is_some_and(|origin| seq < origin)
        })
    };
    let newest_first = &files.files_newest_first;
    if let Some(oldest) = newest_first[newest_first.len() - 1].first_state_tx()? {
        let leads_further_back = restores.0.iter().any(|(_, restored)| *restored < oldest.seq);
        commits.is_incomplete = after.is_before(&oldest) && (state.is_none() || leads_further_back);
    }
    commits.is_incomplete |=
        origin.is_some_and(|origin| origin != restores.uploaded_origin_of(Seq(u64::MAX)));
    let mut seen = 0;
    let is_early = |meta: &TxMeta| {
        seen += usize::from(meta.kind == TransactionKind::Commit && !needs_count);
        !after.is_before(meta) || seen > COUNTED_COMMITS_MAX
    };
    let mut newest_scan =
        Some(Scan::of_recent(&newest_first[0].file, newest_first[0].len, is_early));
    commits.is_count_cut_short = seen > COUNTED_COMMITS_MAX;
    let mut in_present_state = 0;
    let mut covered_up_to = None;
    for (nth, file) in newest_first.iter().enumerate().rev() {
        let first = file.first_state_tx()?.map_or(Seq(0), |first| first.seq);
        let is_gap = |last: Seq| {
            first > last.next() || newest_first[nth + 1].generation.next() != file.generation
        };
        if covered_up_to.take().is_some_and(is_gap) {
            // A restore in the missing files may have discarded the earlier commits.
            commits.is_incomplete = true;
            in_present_state = 0;
        }
        let is_covered = nth > 0
            && newest_first[nth - 1].first_state_tx()?.is_none_or(|first| !after.is_before(&first));
        let end = match nth {
            0 => Some((file.len, Seq(0))),
            _ if is_covered || commits.is_count_cut_short => continue,
            _ => files.committed_end_of(file)?,
        };
        covered_up_to = Some(end.map_or(Seq(0), |(_, last)| last));
        let Some((end, _)) = end else { continue };
        let older_scan = || Scan::of_recent(&file.file, end, |meta| !after.is_before(meta));
        newest_scan.take_if(|_| nth == 0).unwrap_or_else(older_scan).believing().finish(
            &mut |found| {
                let ScanItem::Chained { bytes, records, meta, .. } = found else { return };
                if records.is_empty()
                    || !after.is_before(&meta)
                    || commits.last.is_some_and(|last| last.seq >= meta.seq.0)
                    || is_unaffected(meta.seq)
                {
                    return;
                }
                let at = TransactionRef { seq: meta.seq.0, time_us: meta.time_us };
                commits.count += 1;
                in_present_state += u64::from(!restores.is_commit_discarded(meta.seq));
                commits.first.get_or_insert(at);
                commits.last = Some(at);
                if state.is_none() {
                    let classes: BTreeSet<String> =
                        records.iter().map(|record| class_name_of(record.record(bytes))).collect();
                    let classes = classes.into_iter().take(CLASSES_PER_COMMIT_MAX).collect();
                    let object_count = records.len();
                    let is_already_discarded = restores.is_commit_discarded(meta.seq);
                    commits.listed.push_back(ListedCommit {
                        seq_and_time: at,
                        object_count,
                        classes,
                        is_already_discarded,
                        commit_id: Some(meta.commit_id),
                    });
                    commits.listed.drain(..commits.listed.len().saturating_sub(LISTED_COMMITS_MAX));
                }
            },
        )?;
    }
    Ok(CommitRangeSummary { in_present_state: Some(in_present_state), ..commits })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_that_is_taken_back_gives_up_what_came_after_it() {
        let given_up = |restores: &[(u64, u64)]| {
            let restores = EarlierRestoreSeqs(
                restores.iter().map(|(first, of)| (Seq(*first), Seq(*of))).collect(),
            );
            Vec::from_iter((1..10).filter(|seq| restores.is_commit_discarded(Seq(*seq))))
        };
        assert_eq!(given_up(&[(5, 2)]), [3, 4]);
        assert_eq!(given_up(&[(8, 4), (5, 2)]), [5, 6, 7]);
        assert_eq!(given_up(&[(8, 6), (5, 2)]), [3, 4, 7]);
    }

    #[test]
    fn a_state_descends_from_a_restored_file_unless_that_restore_was_taken_back() {
        let restores =
            EarlierRestoreSeqs(vec![(Seq(11), Seq(6)), (Seq(8), Seq(4)), (Seq(5), Seq(0))]);
        let origins = [4, 5, 7, 8, 10, 11].map(|state| restores.uploaded_origin_of(Seq(state)).0);
        assert_eq!(origins, [0, 5, 5, 0, 0, 5]);
    }
}
