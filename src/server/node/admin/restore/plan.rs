//! Finds an earlier state in this node's files, and compares it with the present one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use anyhow::{Context, Result, bail, ensure};
use packmaster_core::admin::listings::top::class_of;
use packmaster_core::pack::layout::ObjectLocations;
use packmaster_core::replica::seal_of;
use packmaster_core::shelf::{Moment, Scan, ScanItem};
use packmaster_core::storage::task::upload_name;
use packmaster_core::types::{Oid, Seq};
use packmaster_proto::admin::plan_restore::State;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use crate::archive::{TransactionRef, words};
use crate::disk::last::LastTransaction;
use crate::false_times;
use crate::node::admin::files::{CommittedDataFiles, CoreClient, DataFile};

/// Greatest number of commits that are listed, and of classes that are listed for each commit.
const LISTED_COMMITS_MAX: usize = 1000;
const CLASSES_PER_COMMIT_MAX: usize = 4;

/// The requested state is older than the files. An archive or a backup may still have it.
#[derive(Debug, thiserror::Error)]
#[error("the files go back only to {}{}", words::point(*.oldest_available_tx),
    if *.has_gap { " without a gap" } else { "" })]
pub(super) struct StateTooOld {
    oldest_available_tx: TransactionRef,
    has_gap: bool,
}

/// What a restore would do.
#[derive(Default, Serialize, Deserialize)]
pub struct RestorePreview {
    /// The state to restore. None for an uploaded file.
    #[serde(rename = "state")]
    pub target_state: Option<PastStateId>,
    #[serde(rename = "classes")]
    pub changes_by_class: BTreeMap<String, ObjectChangeCounts>,
    /// The commits that would be discarded. None for an uploaded file, which need not belong to this history.
    #[serde(rename = "given_up")]
    pub discarded_commits: Option<CommitRangeSummary>,
    /// The newest transaction when the plan was computed.
    pub present_seq: u64,
    /// Every object reachable in that state is unchanged today.
    #[serde(default)]
    pub is_present_state: bool,
    /// Why the present state cannot be read, so that nothing was compared.
    #[serde(default)]
    pub damage: Option<String>,
    /// The references to objects missing from the state: their number, and the source and target oids of the first.
    #[serde(default)]
    #[serde(rename = "dangling")]
    pub dangling_refs: Option<(u64, (u64, u64))>,
    /// The total length of the state's reachable records.
    #[serde(default)]
    #[serde(rename = "bytes")]
    pub reachable_bytes: u64,
}

/// A state in a file of the cluster. Hashes are hexadecimal.
#[derive(Serialize, Deserialize)]
pub struct PastStateId {
    pub generation: u64,
    pub base_hash: String,
    pub chain: String,
    #[serde(rename = "last")]
    pub last_tx: TransactionRef,
}

/// How many objects a restore would change, remove and bring back.
#[derive(Default, Serialize, Deserialize)]
pub struct ObjectChangeCounts {
    pub changed: u64,
    pub removed: u64,
    pub brought_back: u64,
}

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
}

pub(in crate::node::admin) fn compute_restore_preview(
    state: Option<State>,
    core_client: &CoreClient,
) -> Result<RestorePreview> {
    let files = CommittedDataFiles::list_and_open(core_client)?;
    let mut plan = RestorePreview::default();
    let current = &files.files_newest_first[0];
    let (mut earlier, is_current) = match state.context("the request names no state")? {
        State::CommitsSinceWallUs(since_us) => {
            let discarded_commits = Some(summarize_commits_after(&files, Moment::Time(since_us))?);
            return Ok(RestorePreview { discarded_commits, ..plan });
        }
        State::Upload(id) => {
            let file = core_client.disk.open(&upload_name(id))?;
            (ObjectLocations::found_by(Scan::of_unchanging_file(file)?, &mut |_, _| {})?, false)
        }
        State::AtSeq(seq) => find_past_state(&files, Moment::Seq(Seq(seq)), &mut plan)?,
        State::AtWallUs(time_us) => find_past_state(&files, Moment::Time(time_us), &mut plan)?,
    };
    let has_root = earlier.record_offset(Oid::ROOT).is_some();
    ensure!(has_root, "that state has no root object: the database was still empty");
    let last = LastTransaction::read(current.len, |offset, buf| current.file.read_at(offset, buf));
    plan.present_seq = last.ok().flatten().map_or(0, |last| last.seq.0);
    let mut missing = Vec::new();
    let reached = earlier.walk(&mut |from, to| missing.push((from, to)))?;
    plan.dangling_refs = missing.first().map(|(from, to)| (missing.len() as u64, (from.0, to.0)));
    for oid in &reached {
        plan.reachable_bytes += earlier.record(Oid(oid))?.map_or(0, <[u8]>::len) as u64;
    }
    let compared = locate_objects_at(current, current.len, None).and_then(|mut present| {
        let classes = &mut plan.changes_by_class;
        let is_same =
            count_changes_by_class(&mut earlier, &mut present, &reached, is_current, classes)?;
        Ok(is_same && missing.iter().all(|(_, to)| present.record_offset(*to).is_none()))
    });
    // A restore needs nothing from the present state, and may be the remedy if that state is damaged.
    plan.is_present_state = matches!(compared, Ok(true));
    plan.damage = compared.err().map(|error| error.to_string());
    Ok(plan)
}

/// Counts the differences by class. Returns whether all `reached` objects of the earlier state are unchanged today.
fn count_changes_by_class(
    earlier: &mut ObjectLocations,
    present: &mut ObjectLocations,
    reached: &RoaringTreemap,
    is_current: bool,
    classes: &mut BTreeMap<String, ObjectChangeCounts>,
) -> Result<bool> {
    // Objects that the root did not reach may have been packed away since, and are not restored.
    let mut oids = if is_current { RoaringTreemap::new() } else { reached.clone() };
    oids.extend(present.oids().map(|oid| oid.0));
    let mut is_same = true;
    for oid in oids.iter().map(Oid) {
        if is_current && earlier.record_offset(oid) == present.record_offset(oid) {
            continue;
        }
        let (record, count): (_, fn(&mut ObjectChangeCounts) -> &mut u64) =
            match (earlier.record(oid)?, present.record(oid)?) {
                (Some(then), Some(now)) if then != now => (then, |changes| &mut changes.changed),
                (Some(then), None) => (then, |changes| &mut changes.brought_back),
                (None, Some(now)) => (now, |changes| &mut changes.removed),
                _ => continue,
            };
        *count(classes.entry(class_name_of(record)).or_default()) += 1;
        is_same &= !reached.contains(oid.0);
    }
    Ok(is_same)
}

fn class_name_of(record: &[u8]) -> String {
    class_of(record).unwrap_or_else(|| "?".to_owned())
}

/// Finds the objects of a file at a point in time. Does not verify the chain, since the restore's build does.
fn locate_objects_at(file: &DataFile, end: u64, moment: Option<Moment>) -> Result<ObjectLocations> {
    let scan = Scan::up_to(file.file.clone(), end).believing().at_moment(moment);
    Ok(ObjectLocations::found_by(scan, &mut |_, _| {})?)
}

/// Returns the objects at a point in time, and whether they come from the current file.
fn find_past_state(
    files: &CommittedDataFiles,
    moment: Moment,
    plan: &mut RestorePreview,
) -> Result<(ObjectLocations, bool)> {
    let mut later: Option<(&DataFile, TransactionRef)> = None;
    for file in &files.files_newest_first {
        if let Some(first) = file.first_state_tx()?.filter(|first| moment.is_before(first)) {
            later = Some((file, TransactionRef { seq: first.seq.0, time_us: first.time_us }));
            continue;
        }
        let whole_file = Some((file.len, Seq(0)));
        let committed = if later.is_some() { files.committed_end_of(file)? } else { whole_file };
        let Some((end, last_seq)) = committed else { break };
        false_times::check_times_trusted(&file.file, end, Some(moment))?;
        let earlier = locate_objects_at(file, end, Some(moment))?;
        let (_, tip) = earlier.reached().sealed.context("the file has no seal")?;
        let last = TransactionRef { seq: tip.seq.0, time_us: earlier.reached().time_us };
        match (moment, later) {
            // The seal of a first generation has no time, so every time seems to be after it.
            (Moment::Time(_), _) if last.time_us == 0 => {
                bail!("this cluster was created after that time, with seq {}", last.seq)
            }
            (Moment::Seq(seq), None) => {
                ensure!(seq <= tip.seq, "there is no seq {seq} yet: the newest is {}", tip.seq)
            }
            (Moment::Seq(seq), Some(_)) if seq != tip.seq => break,
            (Moment::Time(_), Some((_, next)))
                if tip.seq == last_seq && next.seq > last_seq.0 + 1 =>
            {
                break;
            }
            _ => {}
        }
        let base_hash = file.base_hash.to_string();
        let chain = tip.chain.to_string();
        plan.target_state =
            Some(PastStateId { generation: file.generation.0, base_hash, chain, last_tx: last });
        // Later transactions may be damaged.
        plan.discarded_commits = summarize_commits_after(files, Moment::Seq(tip.seq)).ok();
        return Ok((earlier, later.is_none()));
    }
    let oldest_available_tx = later.map_or_default(|(_, first)| first);
    let has_gap = later.is_some_and(|(file, _)| {
        files.files_newest_first.last().is_some_and(|last| last.generation < file.generation)
    });
    Err(StateTooOld { oldest_available_tx, has_gap }.into())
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
fn summarize_commits_after(
    files: &CommittedDataFiles,
    after: Moment,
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
            _ if is_covered => continue,
            _ => files.committed_end_of(file)?,
        };
        covered_up_to = Some(end.map_or(Seq(0), |(_, last)| last));
        let Some((end, _)) = end else { continue };
        Scan::up_to(file.file.clone(), end).skipping_base().believing().finish(&mut |found| {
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
                });
                commits.listed.drain(..commits.listed.len().saturating_sub(LISTED_COMMITS_MAX));
            }
        })?;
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
