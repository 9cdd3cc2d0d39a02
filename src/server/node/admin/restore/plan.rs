//! Finds an earlier state in this node's files, and compares it with the present one.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use packmaster_core::pack::layout::ObjectLocations;
use packmaster_core::shelf::{Moment, Scan};
use packmaster_core::storage::task::upload_name;
use packmaster_core::types::{Oid, Seq};
use packmaster_proto::admin::PlanRestore;
use packmaster_proto::admin::plan_restore::State;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::commits::{CommitRangeSummary, summarize_commits_after};
use super::{class_name_of, recent};
use crate::archive::{TransactionRef, words};
use crate::disk::last::LastTransaction;
use crate::false_times;
use crate::node::admin::files::{CommittedDataFiles, CoreClient, DataFile};

/// Is told how far the reading of whole files is, in thousandths.
pub(super) type ShowPermille<'a> = &'a dyn Fn(u64);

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
    /// `reachable_bytes` is only an upper bound.
    #[serde(default)]
    pub is_size_bound: bool,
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

/// Adds an object to the counts, unless its records are equal. Returns whether they differ.
pub(super) fn count_change(
    (earlier, present): (Option<&[u8]>, Option<&[u8]>),
    classes: &mut BTreeMap<String, ObjectChangeCounts>,
) -> bool {
    let (record, count): (_, fn(&mut ObjectChangeCounts) -> &mut u64) = match (earlier, present) {
        (Some(then), Some(now)) if then != now => (then, |changes| &mut changes.changed),
        (Some(then), None) => (then, |changes| &mut changes.brought_back),
        (None, Some(now)) => (now, |changes| &mut changes.removed),
        _ => return false,
    };
    *count(classes.entry(class_name_of(record)).or_default()) += 1;
    true
}

pub(super) fn compute_restore_preview(
    request: PlanRestore,
    core_client: &CoreClient,
    show: ShowPermille<'_>,
) -> Result<RestorePreview> {
    let files = CommittedDataFiles::list_and_open(core_client)?;
    let mut plan = RestorePreview::default();
    let moment = match request.state.context("the request names no state")? {
        State::CommitsSinceWallUs(since_us) => {
            let commits =
                summarize_commits_after(&files, Moment::Time(since_us), !request.needs_no_count)?;
            return Ok(RestorePreview { discarded_commits: Some(commits), ..plan });
        }
        State::Upload(id) => {
            let scan = Scan::of_unchanging_file(core_client.disk.open(&upload_name(id))?)?;
            return compare_all_objects(
                (locate_objects(scan, 0, show)?, false),
                &files,
                plan,
                show,
            );
        }
        State::AtSeq(seq) => Moment::Seq(Seq(seq)),
        State::AtWallUs(time_us) => Moment::Time(time_us),
    };
    if !request.needs_size
        && let Some(plan) = recent::preview(&files, moment, core_client, show)
    {
        return Ok(plan);
    }
    let earlier = find_past_state(&files, moment, &mut plan, show)?;
    compare_all_objects(earlier, &files, plan, show)
}

/// `is_current`: the earlier objects come from the current file.
fn compare_all_objects(
    (mut earlier, is_current): (ObjectLocations, bool),
    files: &CommittedDataFiles,
    mut plan: RestorePreview,
    show: ShowPermille<'_>,
) -> Result<RestorePreview> {
    let current = &files.files_newest_first[0];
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
    let scan = Scan::up_to(current.file.clone(), current.len).believing();
    let compared = locate_objects(scan, 600, show).and_then(|mut present| {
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
        if count_change((earlier.record(oid)?, present.record(oid)?), classes) {
            is_same &= !reached.contains(oid.0);
        }
    }
    Ok(is_same)
}

/// A scan is about 30 % of a plan's work.
fn locate_objects(
    scan: Scan,
    done_permille: u64,
    show: ShowPermille<'_>,
) -> Result<ObjectLocations> {
    Ok(ObjectLocations::found_by(scan, &mut |done, all| {
        show(done_permille + 300 * done / all.max(1))
    })?)
}

/// Returns the objects at a point in time, and whether they come from the current file.
fn find_past_state(
    files: &CommittedDataFiles,
    moment: Moment,
    plan: &mut RestorePreview,
    show: ShowPermille<'_>,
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
        // The restore's build verifies the chain.
        let scan = Scan::up_to(file.file.clone(), end).believing().at_moment(Some(moment));
        let earlier = locate_objects(scan, 0, show)?;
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
        plan.discarded_commits = summarize_commits_after(files, Moment::Seq(tip.seq), true).ok();
        return Ok((earlier, later.is_none()));
    }
    let oldest_available_tx = later.map_or_default(|(_, first)| first);
    let has_gap = later.is_some_and(|(file, _)| {
        files.files_newest_first.last().is_some_and(|last| last.generation < file.generation)
    });
    Err(StateTooOld { oldest_available_tx, has_gap }.into())
}
