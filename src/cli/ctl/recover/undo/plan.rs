//! Works out what taking some transactions back would store, and what prevents it.
//!
//! Each transaction is checked, newest first, against the state that taking back the later ones leaves. One that has a
//! conflict stays. So the transactions without a conflict can be taken back by themselves.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use bytes::Bytes;
use packmaster_core::shelf::refs;
use packmaster_core::types::{Oid, Seq};

use super::btree::Trees;
use super::timeline::Timeline;

/// Why a transaction cannot be taken back.
pub(super) struct Conflict {
    pub seq: Seq,
    /// A sentence about one object. If there is a cause, the sentence continues with "by seq N".
    pub why: String,
    pub cause: Option<Seq>,
}

/// One transaction to take back.
pub(super) struct Step {
    pub seq: Seq,
    pub file: usize,
    /// Without new objects that a pack has removed since.
    pub objects: BTreeMap<Oid, ObjectVersions>,
    /// If a pack has followed: each oid that the earlier versions refer to, with one object that does.
    referrer_by_oid: BTreeMap<Oid, Oid>,
}

/// Records begin with the oid.
pub(super) struct ObjectVersions {
    /// The place of its class in the timeline.
    pub class: usize,
    /// None if the transaction has created the object.
    pub before: Option<Bytes>,
    pub after: Bytes,
}

/// What the undo does to one object.
pub(super) struct UndoneObject {
    pub class: String,
    pub present: Bytes,
    /// The record to store, if any.
    pub earlier: Option<Bytes>,
    pub was_new: bool,
    /// The oldest of the transactions that have stored it, and are taken back.
    pub oldest_seq: Seq,
}

#[derive(Default)]
pub(super) struct Plan {
    /// The transactions without a conflict.
    pub seqs: BTreeSet<Seq>,
    /// Newest first.
    pub conflicts: Vec<Conflict>,
    pub objects: BTreeMap<Oid, UndoneObject>,
    /// For each oid that the records to store refer to: one object that has such a reference.
    pub referrer_by_oid: BTreeMap<Oid, Oid>,
    /// Other objects that must stay as they are until the commit, with their records.
    pub relied_on: BTreeMap<Oid, Bytes>,
    /// The number of the transactions that stay, and follow one that is taken back.
    pub later_count: usize,
}

pub(super) fn removed_by_pack_message(oid: Oid, from: Oid) -> String {
    format!("oid {oid}, to which oid {from} would refer, was removed by a pack")
}

impl Plan {
    /// `selected` are commits of the timeline's span.
    pub fn of(timeline: &mut Timeline<'_>, selected: &BTreeSet<Seq>) -> Result<Plan> {
        let mut steps = read_steps(timeline, selected)?;
        let is_node = |class: &usize| timeline.classes[*class].is_btree_node;
        let classes =
            steps.iter().flat_map(|step| step.objects.values().map(|object| object.class));
        let node_classes = BTreeSet::from_iter(classes.filter(is_node));
        let mut trees = Trees::new(node_classes);
        let mut plan = Plan::default();
        let (mut stay_count, mut unseen) = (0, timeline.commits.len());
        while let Some(mut step) = steps.pop() {
            let place = timeline.commits.partition_point(|commit| commit.seq <= step.seq);
            let between = timeline.commits[place..unseen].iter();
            stay_count += between.filter(|commit| !timeline.is_discarded(commit.seq)).count();
            unseen = place - 1;
            let mut conflicts = plan.check_objects(&mut step, timeline)?;
            if conflicts.is_empty() {
                conflicts = trees.check(&step, stay_count > 0, &mut plan, timeline)?;
            }
            if conflicts.is_empty() {
                trees.apply(&step)?;
                plan.apply(step, timeline);
                plan.later_count = stay_count;
            } else {
                plan.conflicts.append(&mut conflicts);
                stay_count += 1;
            }
        }
        for (oid, earlier) in
            plan.objects.iter().filter_map(|(oid, it)| Some((oid, it.earlier.as_ref()?)))
        {
            plan.referrer_by_oid.extend(refs(earlier)?.map(|to| (to, *oid)));
        }
        Ok(plan)
    }

    /// The object's record once the transactions so far are taken back.
    pub fn record(&self, oid: Oid, timeline: &mut Timeline<'_>) -> Result<Option<Bytes>> {
        match self.objects.get(&oid).and_then(|object| object.earlier.clone()) {
            Some(record) => Ok(Some(record)),
            None => timeline.present_version(oid),
        }
    }

    /// The transaction after `seq` that has stored that record.
    pub fn cause_of_change(&self, oid: Oid, seq: Seq, timeline: &Timeline<'_>) -> Option<Seq> {
        let before = self.objects.get(&oid).map_or(Seq(u64::MAX), |object| object.oldest_seq);
        timeline.last_change_between(oid, seq, before)
    }

    fn check_objects(&self, step: &mut Step, timeline: &mut Timeline<'_>) -> Result<Vec<Conflict>> {
        let (seq, mut conflicts, mut removed) = (step.seq, Vec::new(), BTreeSet::new());
        let mut add = |why, cause| conflicts.push(Conflict { seq, why, cause });
        for (&oid, object) in &step.objects {
            let class = timeline.classes[object.class].name.clone();
            if timeline.is_removed_after(step.file, oid)? {
                removed.insert(oid);
                if object.before.is_some() {
                    add(format!("oid {oid}, {class}, was removed by a pack"), None);
                }
            } else if self.record(oid, timeline)?.as_ref() != Some(&object.after) {
                add(
                    format!("oid {oid}, {class}, was changed"),
                    self.cause_of_change(oid, seq, timeline),
                );
            }
        }
        for (&oid, &from) in &step.referrer_by_oid {
            let is_listed = removed.contains(&oid) && step.objects[&oid].before.is_some();
            if !is_listed && timeline.is_removed_after(step.file, oid)? {
                add(removed_by_pack_message(oid, from), None);
            }
        }
        step.objects.retain(|oid, _| !removed.contains(oid));
        Ok(conflicts)
    }

    fn apply(&mut self, step: Step, timeline: &Timeline<'_>) {
        self.seqs.insert(step.seq);
        for (oid, ObjectVersions { class, before, after }) in step.objects {
            let object = self.objects.entry(oid).or_insert_with(|| UndoneObject {
                class: timeline.classes[class].name.clone(),
                present: after,
                earlier: None,
                was_new: false,
                oldest_seq: step.seq,
            });
            (object.was_new, object.oldest_seq) = (before.is_none(), step.seq);
            object.earlier = before.or(object.earlier.take());
        }
    }
}

/// Oldest first, which is the order of the files.
fn read_steps(timeline: &mut Timeline<'_>, selected: &BTreeSet<Seq>) -> Result<Vec<Step>> {
    let commits = timeline.commits.iter().filter(|commit| selected.contains(&commit.seq));
    let commits =
        Vec::from_iter(commits.map(|commit| (commit.seq, commit.file, commit.objects.clone())));
    let first_file = commits.first().map_or(0, |(_, file, _)| *file);
    timeline.prepare(
        &commits.iter().flat_map(|(.., objects)| objects.keys().copied()).collect(),
        first_file,
    )?;
    // The version after one transaction is often the one before the next, and then shares its memory.
    let mut newest: BTreeMap<Oid, Bytes> = BTreeMap::new();
    let mut steps = Vec::new();
    for (seq, file, objects) in commits {
        let mut step =
            Step { seq, file, objects: BTreeMap::new(), referrer_by_oid: BTreeMap::new() };
        for (oid, class) in objects {
            let after = timeline.version(oid, file, seq)?.expect("the commit has stored it");
            let known = newest.insert(oid, after.clone());
            let before = timeline.version(oid, file, Seq(seq.0 - 1))?;
            let before = if known == before { known } else { before };
            if let Some(before) = before.as_ref().filter(|_| timeline.has_file_after(file)) {
                step.referrer_by_oid.extend(refs(before)?.map(|to| (to, oid)));
            }
            step.objects.insert(oid, ObjectVersions { class, before, after });
        }
        steps.push(step);
    }
    let referred = steps.iter().flat_map(|step| step.referrer_by_oid.keys().copied());
    timeline.prepare(&referred.collect(), first_file + 1)?;
    Ok(steps)
}
