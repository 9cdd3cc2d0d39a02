//! What clients do. They work on a small graph of objects: the root refers to counters, heads of journals, and holders.

use super::tree::TreeTask;
use super::{COUNTERS, Client, RowTask, Todo, value_of};
use crate::parse::Object;
use crate::rng::Rng;

const HEADS: usize = 2;
const HOLDERS: usize = 2;
pub(super) const FIRST_HOLDER: usize = COUNTERS + HEADS;
pub(super) const LAST_HOLDER: usize = FIRST_HOLDER + HOLDERS - 1;
/// The index of the source of the computed value among the root's references, if there is one.
pub(super) const SOURCE: usize = COUNTERS + HEADS + HOLDERS;
/// Maximum number of entries in a journal.
const ENTRIES: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Plan {
    Count { a: usize, b: Option<usize>, read: usize },
    Journal { head: usize },
    Hold { holder: usize, deep: bool },
    Move { from: usize, to: usize },
    // A stock client can store a reference to an object without loading that.
    Link { entry: u64, to: usize },
    Look,
    // Loads an object to which the client may have no reference.
    Recall { oid: u64 },
    Rows(RowTask),
    Tree(TreeTask),
    Read { counter: usize },
    // Changes a counter, depending on the computed value.
    UseComputed { counter: usize },
    ChangeSource { invalidates: bool },
}

pub(super) enum PlanPrerequisite {
    Load(u64),
    Bulk(Vec<u64>),
    Oids,
}

impl Client {
    pub(super) fn choose(&self, rng: &mut Rng) -> Plan {
        if let Some(counter) = self.only_counter {
            if self.only_reads {
                return Plan::Read { counter };
            }
            return Plan::Count { a: counter, b: None, read: counter };
        }
        if self.works_on_tree {
            return Plan::Tree(self.choose_tree_task(rng));
        }
        if !self.only_rows.is_empty() {
            return Plan::Rows(RowTask::Change(self.only_rows[rng.index(self.only_rows.len())]));
        }
        if self.probing.is_some() {
            return Plan::Count { a: rng.index(COUNTERS), b: None, read: rng.index(COUNTERS) };
        }
        if self.computes && rng.chance(700) {
            return match rng.below(8) {
                0..=4 => Plan::UseComputed { counter: rng.index(COUNTERS) },
                nth => Plan::ChangeSource { invalidates: nth == 5 },
            };
        }
        match rng.below(12) {
            0..=3 => {
                let b = rng.chance(400).then(|| rng.index(COUNTERS));
                Plan::Count { a: rng.index(COUNTERS), b, read: rng.index(COUNTERS) }
            }
            4..=6 => Plan::Journal { head: rng.index(HEADS) },
            7..=8 => Plan::Hold { holder: rng.index(HOLDERS), deep: rng.chance(500) },
            9..=10 => Plan::Move { from: rng.index(HEADS), to: rng.index(HEADS) },
            _ => Plan::Look,
        }
    }

    pub(super) fn get(&mut self, oid: u64) -> Result<Object, PlanPrerequisite> {
        let (tag, object) = self.cache.get(&oid).ok_or(PlanPrerequisite::Load(oid))?;
        self.reads.insert(oid, *tag);
        Ok(object.clone())
    }

    pub(super) fn put(&mut self, oid: u64, value: u64, refs: Vec<u64>) {
        self.writes.retain(|(other, _)| *other != oid);
        self.writes.push((oid, Object { data: value.to_be_bytes().to_vec(), refs }));
    }

    /// The `nth` unused oid. Oids are removed from the pool when their commit succeeds.
    pub(super) fn new_oid(&self, nth: usize) -> Result<u64, PlanPrerequisite> {
        let unused = |oid: &&u64| !self.writes.iter().any(|(other, _)| other == *oid);
        self.pool.iter().filter(unused).nth(nth).copied().ok_or(PlanPrerequisite::Oids)
    }

    pub(super) fn work_out(&mut self, plan: Plan) -> Result<(), PlanPrerequisite> {
        self.writes.clear();
        let root = self.get(0)?;
        let heads = COUNTERS;
        match plan {
            Plan::Count { a, b, read } => {
                self.get(root.refs[read])?;
                for counter in std::iter::once(a).chain(b) {
                    let oid = root.refs[counter];
                    let before = self.get(oid)?;
                    self.put(oid, value_of(&before) + 1, Vec::new());
                }
            }
            Plan::Journal { head } => {
                let oid = root.refs[heads + head];
                let before = self.get(oid)?;
                let entry = self.new_oid(0)?;
                self.put(entry, value_of(&before) + 1, vec![root.refs[head]]);
                let mut refs = vec![entry];
                refs.extend(before.refs.iter().take(ENTRIES));
                self.put(oid, value_of(&before) + 1, refs);
            }
            Plan::Hold { holder, deep } => {
                let oid = root.refs[FIRST_HOLDER + holder];
                let before = self.get(oid)?;
                if let Some(inner) = before.refs.first().copied() {
                    let inner = self.get(inner)?;
                    if deep && let Some(below) = inner.refs.first().copied() {
                        self.get(below)?;
                    }
                }
                let leaf = self.new_oid(0)?;
                let middle = self.new_oid(1)?;
                self.put(leaf, 0, vec![]);
                self.put(middle, 0, vec![leaf]);
                // The object that the holder had becomes garbage. Sometimes the object below it is kept.
                let refs = match (deep, before.refs.first()) {
                    (true, Some(old)) => {
                        let old = self.get(*old)?;
                        std::iter::once(middle).chain(old.refs.first().copied()).collect()
                    }
                    _ => vec![middle],
                };
                self.put(oid, value_of(&before) + 1, refs);
            }
            Plan::Move { from, to } => match self.hand {
                None => {
                    let oid = root.refs[heads + from];
                    let before = self.get(oid)?;
                    let Some(entry) = before.refs.last().copied() else { return Ok(()) };
                    self.get(entry)?;
                    let mut refs = before.refs.clone();
                    refs.pop();
                    self.put(oid, value_of(&before) + 1, refs);
                    self.hand = Some(entry);
                }
                Some(entry) => {
                    let oid = root.refs[heads + to];
                    let before = self.get(oid)?;
                    self.get(entry)?;
                    let mut refs = vec![entry];
                    refs.extend(before.refs.iter().filter(|old| **old != entry).take(ENTRIES));
                    self.put(oid, value_of(&before) + 1, refs);
                    self.hand = None;
                }
            },
            Plan::Link { entry, to } => {
                let oid = root.refs[heads + to];
                let before = self.get(oid)?;
                self.put(oid, value_of(&before) + 1, vec![entry]);
            }
            Plan::UseComputed { counter } => {
                self.use_computed(&root)?;
                let before = self.get(root.refs[counter])?;
                self.put(root.refs[counter], value_of(&before) + 1, Vec::new());
            }
            Plan::ChangeSource { invalidates } => self.change_source(&root, invalidates)?,
            Plan::Recall { oid } => _ = self.get(oid)?,
            Plan::Read { counter } => _ = self.get(root.refs[counter])?,
            Plan::Rows(task) => self.work_out_rows(&root, task)?,
            Plan::Tree(task) => self.work_out_tree(&root, task)?,
            Plan::Look => {
                let unknown: Vec<u64> =
                    root.refs.iter().filter(|oid| !self.cache.contains_key(oid)).copied().collect();
                if !unknown.is_empty() {
                    return Err(PlanPrerequisite::Bulk(unknown));
                }
                for oid in root.refs.clone() {
                    let object = self.get(oid)?;
                    for inner in object.refs {
                        self.get(inner)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Creates the graph, since there is no root. Other clients may try the same.
    pub(super) fn begin_root(&mut self) {
        let wanted = if self.computes { SOURCE + 2 } else { SOURCE };
        if self.pool.len() < wanted {
            self.todo = Some(Todo::Oids);
            return;
        }
        self.writes.clear();
        self.reads.clear();
        let oids: Vec<u64> =
            self.pool.iter().copied().filter(|oid| *oid != 0).take(wanted).collect();
        self.put(0, 0, oids.iter().copied().take(SOURCE + 1).collect());
        for oid in &oids[..SOURCE] {
            self.put(*oid, 0, Vec::new());
        }
        if let [source, stateless] = oids[SOURCE..] {
            self.put_source(source, 0, stateless, None);
        }
        self.todo = Some(Todo::Root);
    }
}
