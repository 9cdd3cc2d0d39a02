//! Plans the restore of a recent state from the objects that were stored since, without reading the others.
//!
//! Whatever is unusual is left to the plan that reads all objects: damage, a reference to a missing object, and a
//! restore that seems to change nothing.

use std::collections::{BTreeMap, BTreeSet};

use packmaster_core::shelf::{Moment, Scan, ScanItem, refs};
use packmaster_core::types::Oid;

use super::commits::summarize_commits_after;
use super::plan::{PastStateId, RestorePreview, ShowPermille, count_change};
use crate::archive::TransactionRef;
use crate::false_times;
use crate::node::admin::files::{CommittedDataFiles, CoreClient};
use crate::past_objects::{PastState, read_record};

/// For more objects, reading the file in order is as fast.
const CHANGED_OBJECTS_MAX: usize = 100_000;

pub(super) fn preview(
    files: &CommittedDataFiles,
    moment: Moment,
    core_client: &CoreClient,
    show: ShowPermille<'_>,
) -> Option<RestorePreview> {
    let current = &files.files_newest_first[0];
    let (file, len) = (&current.file, current.len);
    if current.first_state_tx().ok()?.is_some_and(|first| moment.is_before(&first)) {
        return None;
    }
    let mut scan = Scan::of_recent(file, len, |meta| !moment.is_before(meta)).believing();
    let (tip, time_us) = (scan.sealed()?.1, scan.time_us());
    let is_that_state = match moment {
        Moment::Seq(seq) => seq == tip.seq,
        Moment::Time(wanted_us) => (1..=wanted_us).contains(&time_us),
    };
    is_that_state.then(|| false_times::check_times_trusted(file, len, Some(moment)).ok())??;
    let mut present = BTreeMap::new();
    let mut note_records = |item: ScanItem<'_>| {
        if let ScanItem::Chained { offset, records, .. } = item
            && present.len() <= CHANGED_OBJECTS_MAX
        {
            present.extend(records.iter().map(|record| (record.oid, offset + record.offset)));
        }
    };
    scan.finish(&mut note_records).ok().filter(|_| present.len() <= CHANGED_OBJECTS_MAX)?;

    let state = PastState { file: file.clone(), generation: current.generation, tip };
    let ask_index = |verb| Some(core_client.request_blocking(verb).ok()?.data);
    let locate = |oids: &BTreeSet<Oid>| {
        state.locate(oids, &ask_index, &mut |done, all| show(1000 * done / all.max(1))).ok()
    };
    let read = |oid, offset| read_record((oid, offset), len, |at, bytes| file.read_at(at, bytes));
    let earlier = locate(&present.keys().copied().collect())?;
    let (mut changes_by_class, mut needed) = (BTreeMap::new(), BTreeSet::new());
    for (&oid, &offset) in &present {
        let then = earlier.get(&oid).map(|offset| read(oid, *offset)).transpose().ok()?;
        let now = read(oid, offset).ok()?;
        count_change((then.as_deref(), Some(&now)), &mut changes_by_class);
        // What both versions refer to is missing only if it is missing today too, or was stored since.
        let kept = BTreeSet::from_iter(refs(&now).ok()?.filter(|to| !present.contains_key(to)));
        let referred = then.as_deref().map(refs).transpose().ok()?.into_iter().flatten();
        needed.extend(referred.filter(|to| !kept.contains(to) && !earlier.contains_key(to)));
    }
    let lacks_root = present.contains_key(&Oid::ROOT) && !earlier.contains_key(&Oid::ROOT);
    let is_changed = changes_by_class.values().any(|counts| counts.changed > 0);
    if lacks_root || !is_changed || locate(&needed)?.len() < needed.len() {
        return None;
    }
    Some(RestorePreview {
        target_state: Some(PastStateId {
            generation: current.generation.0,
            base_hash: current.base_hash.to_string(),
            chain: tip.chain.to_string(),
            last_tx: TransactionRef { seq: tip.seq.0, time_us },
        }),
        changes_by_class,
        discarded_commits: summarize_commits_after(files, Moment::Seq(tip.seq), true).ok(),
        present_seq: scan.sealed()?.1.seq.0,
        reachable_bytes: tip.offset,
        is_size_bound: true,
        ..RestorePreview::default()
    })
}
