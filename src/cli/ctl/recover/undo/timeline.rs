//! The commits from the first one that an undo may select on, and the versions of their objects.
//!
//! A version is found within one file: in its transactions, or else in the state in which the reading of that file has
//! begun. So an oid that a pack has freed, and another object has got, is never taken for the same object.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use packmaster_core::admin::listings::top::class_of;
use packmaster_core::shelf::{Moment, Scan, ScanItem, TxMeta, TxRecordLocation};
use packmaster_core::types::{CommitId, Oid, Seq, Tip};
use packmaster_server::false_times::find_untrusted_times;
use packmaster_server::node::admin::restore::commits::EarlierRestoreSeqs;
use packmaster_server::past_objects::{AskIndex, PastState, finish_with_progress};

use super::btree::is_btree_node;
use super::files::DataFile;
use crate::tools::progress_bar_callback;

/// The transactions that an undo may select are those after one state, up to another.
#[derive(Clone, Copy)]
pub(super) struct Span {
    pub after: Moment,
    pub until: Option<Moment>,
    /// The cluster's time, if the states are named by times.
    pub now_us: u64,
}

/// A transaction that has stored objects.
pub(super) struct Commit {
    pub seq: Seq,
    pub time_us: u64,
    pub id: CommitId,
    /// Its place in `Timeline::files`.
    pub file: usize,
    /// Its objects, each with the place of its class in `Timeline::classes`. Empty after the span.
    pub objects: BTreeMap<Oid, usize>,
}

pub(super) struct Class {
    pub name: String,
    pub is_btree_node: bool,
}

#[derive(Clone, Copy)]
struct Change {
    file: usize,
    seq: Seq,
    offset: u64,
}

pub(super) struct Timeline<'a> {
    /// Oldest first, like the commits.
    files: Vec<DataFile>,
    pub commits: Vec<Commit>,
    pub classes: Vec<Class>,
    class_places: HashMap<String, usize>,
    pub newest_seq: Seq,
    restores: EarlierRestoreSeqs,
    /// Of the objects of the span, and of the nodes of its `BTree` classes.
    changes: HashMap<Oid, Vec<Change>>,
    /// For each file: the state before the first transaction that was read, and the objects that were looked up in it.
    starts: Vec<(Tip, HashMap<Oid, Option<u64>>)>,
    ask_index: AskIndex<'a>,
}

impl<'a> Timeline<'a> {
    /// The first of the `files` has all transactions of the span.
    pub fn read(files: Vec<DataFile>, span: Span, ask_index: AskIndex<'a>) -> Result<Timeline<'a>> {
        for moment in [Some(span.after), span.until].into_iter().flatten() {
            if let Moment::Time(time_us) = moment
                && let Some(data) = files.iter().rfind(|file| file.has_all_after(moment))
                && let Some(found) =
                    find_untrusted_times(&data.file, data.len, time_us, span.now_us)
            {
                bail!(
                    "the commits after seq {} have times from a wrong clock, so select them by their numbers. \
                     `packmaster ctl history --commits` lists those",
                    found.first_seq
                );
            }
        }
        let mut timeline = Timeline {
            restores: EarlierRestoreSeqs(
                files.iter().rev().filter_map(|file| file.restore).collect(),
            ),
            files,
            commits: Vec::new(),
            classes: Vec::new(),
            class_places: HashMap::new(),
            newest_seq: Seq(0),
            changes: HashMap::new(),
            starts: Vec::new(),
            ask_index,
        };
        (0..timeline.files.len()).try_for_each(|file| timeline.read_file(file, span))?;
        Ok(timeline)
    }

    fn read_file(&mut self, file: usize, span: Span) -> Result<()> {
        let (data, next) = (&self.files[file], self.files.get(file + 1));
        let cut = next.map(|next| (next.cut, next.cut_chain));
        // While a restore runs, only the old file gets the objects of commits. Another restore may bring them back.
        let last = next.map(|next| next.restore.map_or(next.cut, |(first, _)| Seq(first.0 - 1)));
        let scan =
            Scan::of_recent(&data.file, data.len, |meta| file == 0 && !span.after.is_before(meta));
        let mut scan = scan.at_moment(last.map(Moment::Seq));
        let mut start = scan.sealed().map_or_default(|(_, tip)| tip);
        let mut has_cut = cut == Some((start.seq, start.chain));
        finish_with_progress(&mut scan, &mut *progress_bar_callback(), &mut |item| {
            let (ScanItem::Seal { tip, .. } | ScanItem::Chained { tip, .. }) = item else { return };
            has_cut |= cut == Some((tip.seq, tip.chain));
            match item {
                ScanItem::Chained { offset, bytes, records, meta, .. }
                    if span.after.is_before(&meta) =>
                {
                    let is_in_span = span.until.is_none_or(|until| !until.is_before(&meta));
                    self.add_commit(file, &meta, (offset, bytes, records), is_in_span)
                }
                _ => start = tip,
            }
        })?;
        let generation = self.files[file].generation;
        ensure!(
            has_cut || cut.is_none(),
            "the node's file of generation {generation} is incomplete"
        );
        self.newest_seq = scan.sealed().map_or_default(|(_, tip)| tip.seq);
        self.starts.push((start, HashMap::new()));
        Ok(())
    }

    fn add_commit(
        &mut self,
        file: usize,
        &TxMeta { seq, time_us, commit_id: id, .. }: &TxMeta,
        (offset, bytes, records): (u64, &[u8], &[TxRecordLocation]),
        is_in_span: bool,
    ) {
        let mut objects = BTreeMap::new();
        for at in records {
            let record = at.record(bytes);
            let name = || class_of(record).unwrap_or_else(|| "?".to_owned());
            let is_node = |place: &usize| self.classes[*place].is_btree_node;
            if is_in_span {
                let place = *self.class_places.entry(name()).or_insert_with_key(|name| {
                    self.classes
                        .push(Class { name: name.clone(), is_btree_node: is_btree_node(record) });
                    self.classes.len() - 1
                });
                objects.insert(at.oid, place);
            } else if !self.changes.contains_key(&at.oid)
                && !self.class_places.get(&name()).is_some_and(is_node)
            {
                continue;
            }
            self.changes.entry(at.oid).or_default().push(Change {
                file,
                seq,
                offset: offset + at.offset,
            });
        }
        if !records.is_empty() {
            self.commits.push(Commit { seq, time_us, id, file, objects });
        }
    }

    pub fn newest_file(&self) -> &DataFile {
        self.files.last().expect("there is a file")
    }

    pub fn has_file_after(&self, file: usize) -> bool {
        file + 1 < self.files.len()
    }

    pub fn commit(&self, seq: Seq) -> Option<&Commit> {
        Some(&self.commits[self.commits.binary_search_by_key(&seq, |commit| commit.seq).ok()?])
    }

    /// Whether the present state does not descend from this transaction.
    pub fn is_discarded(&self, seq: Seq) -> bool {
        self.restores.is_commit_discarded(seq)
    }

    /// The objects whose changes are known.
    pub fn changed_oids(&self) -> impl Iterator<Item = Oid> {
        self.changes.keys().copied()
    }

    pub fn is_changed_after(&self, oid: Oid, seq: Seq) -> bool {
        self.changes.get(&oid).and_then(|all| all.last()).is_some_and(|last| last.seq > seq)
    }

    /// The newest transaction between these two that has stored the object, and that the present state descends from.
    pub fn last_change_between(&self, oid: Oid, after: Seq, before: Seq) -> Option<Seq> {
        let all = self.changes.get(&oid)?;
        let earlier = all[..all.partition_point(|change| change.seq < before)].iter().rev();
        earlier
            .map(|change| change.seq)
            .take_while(|seq| *seq > after)
            .find(|seq| !self.is_discarded(*seq))
    }

    /// Looks these objects up in the files from `first_file` on. The functions below would do that one at a time.
    pub fn prepare(&mut self, oids: &BTreeSet<Oid>, first_file: usize) -> Result<()> {
        (first_file..self.files.len()).try_for_each(|file| self.look_up(file, oids.iter().copied()))
    }

    fn look_up(&mut self, file: usize, oids: impl Iterator<Item = Oid>) -> Result<()> {
        let (data, (tip, known)) = (&self.files[file], &mut self.starts[file]);
        let new = BTreeSet::from_iter(oids.filter(|oid| !known.contains_key(oid)));
        if !new.is_empty() {
            let state =
                PastState { file: data.file.clone(), generation: data.generation, tip: *tip };
            let found = state.locate(&new, self.ask_index, &mut *progress_bar_callback())?;
            known.extend(new.into_iter().map(|oid| (oid, found.get(&oid).copied())));
        }
        Ok(())
    }

    fn offset_at_start(&mut self, file: usize, oid: Oid) -> Result<Option<u64>> {
        self.look_up(file, [oid].into_iter())?;
        Ok(self.starts[file].1[&oid])
    }

    /// The file from which the base of this one was taken. For a restore, that need not be the previous one.
    fn parent_of(&self, file: usize) -> usize {
        let Some((_, restored)) = self.files[file].restore else { return file - 1 };
        let has_state =
            |data: &DataFile| data.restore.map_or(data.cut, |(first, _)| first) <= restored;
        self.files[..file].iter().rposition(has_state).unwrap_or(0)
    }

    /// Whether a pack or a restore has removed the object that had this oid in `file`, on the way to the present state.
    pub fn is_removed_after(&mut self, file: usize, oid: Oid) -> Result<bool> {
        let mut later = self.files.len() - 1;
        while later > file {
            if self.offset_at_start(later, oid)?.is_none() {
                return Ok(true);
            }
            later = self.parent_of(later);
        }
        Ok(false)
    }

    /// The record of an object after transaction `seq` of `file`; None if it did not exist.
    pub fn version(&mut self, oid: Oid, file: usize, seq: Seq) -> Result<Option<Bytes>> {
        let all = self.changes.get(&oid).map_or(&[][..], Vec::as_slice);
        let last =
            all[..all.partition_point(|change| (change.file, change.seq) <= (file, seq))].last();
        let offset = match last.filter(|change| change.file == file) {
            Some(change) => Some(change.offset),
            None => self.offset_at_start(file, oid)?,
        };
        offset.map(|offset| self.files[file].record(oid, offset)).transpose()
    }

    pub fn present_version(&mut self, oid: Oid) -> Result<Option<Bytes>> {
        self.version(oid, self.files.len() - 1, self.newest_seq)
    }
}
