//! Decides whether reverting a transaction leaves Durus's `BTree`s valid. Durus's other containers are one object each.
//!
//! The nodes of a tree depend on each other: the keys of a parent bound the keys below it. Keys cannot be compared
//! here, so this uses the shape alone. A change elsewhere in a tree can widen the range of a subtree, but never narrows
//! it without changing one of its nodes. So the earlier version of a node fits if nothing below it has changed since,
//! and if it is still in its tree. A merge copies a node's keys to its neighbour, and drops the node without changing
//! it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use bytes::Bytes;
use packmaster_core::admin::listings::top::class_of;
use packmaster_core::pack::layout::ObjectLocations;
use packmaster_core::shelf::refs;
use packmaster_core::types::{Oid, Seq};
use packmaster_server::errln;

use super::plan::{Conflict, Plan, Step};
use super::timeline::Timeline;
use crate::tools::progress_bar_callback;
use crate::tools::shelf::past::scan_objects;

/// From this length of the file on, the operator is told why the command takes a while.
const ANNOUNCED_BYTES_MIN: u64 = 64 << 20;

/// Whether this is a `BNode`. A subclass with another name is recognised by the names of its attributes.
pub(super) fn is_btree_node(record: &[u8]) -> bool {
    let class = class_of(record).unwrap_or_default();
    if class.starts_with("durus.") {
        return class.starts_with("durus.btree.BNode");
    }
    let unpickle = |data| packmaster_server::pickle::Reader::default().read(data);
    let Some((_, state)) = record.get(12..).and_then(unpickle) else { return false };
    let unpacked = miniz_oxide::inflate::decompress_to_vec_zlib(state);
    let state = unpacked.as_deref().unwrap_or(state);
    // Python 3 puts four bytes of length before a name, and Python 2 one.
    let has = |name: &[u8]| {
        let mut texts = state.windows(name.len() + 1);
        texts.any(|text| matches!(text[0], 0 | 5) && text[1..] == *name)
    };
    has(b"items") && has(b"nodes")
}

/// Checks the steps of an undo, newest first. It reads all objects at the first step that has stored a node.
pub(super) struct Trees {
    /// Their places in the timeline.
    node_classes: BTreeSet<usize>,
    shape: Option<Shape>,
}

/// The BTree nodes and the objects that refer to them, garbage included, after the steps so far.
struct Shape {
    present: ObjectLocations,
    children_by_node: BTreeMap<Oid, Vec<Oid>>,
    parents_by_child: BTreeMap<Oid, Vec<Oid>>,
}

impl Shape {
    fn read(classes: &BTreeSet<usize>, plan: &Plan, timeline: &mut Timeline<'_>) -> Result<Shape> {
        let file = timeline.newest_file();
        if file.len >= ANNOUNCED_BYTES_MIN {
            errln!("reading all objects, to check the shape of a BTree");
        }
        let names = BTreeSet::from_iter(classes.iter().map(|class| &timeline.classes[*class].name));
        let present = scan_objects(file.file.clone(), None)?;
        let mut shape =
            Shape { present, children_by_node: BTreeMap::new(), parents_by_child: BTreeMap::new() };
        // Sorted in the order of the file, which is read over the network.
        let mut places =
            Vec::from_iter(shape.present.oids().map(|oid| (shape.present.record_offset(oid), oid)));
        places.sort_unstable();
        let mut progress = progress_bar_callback();
        for (offset, oid) in &places {
            progress(offset.unwrap_or(0), 2 * file.len);
            if shape
                .present
                .record(*oid)?
                .and_then(class_of)
                .is_some_and(|class| names.contains(&class))
            {
                shape.children_by_node.insert(*oid, Vec::new());
            }
        }
        for (offset, oid) in places {
            progress(file.len + offset.unwrap_or(0), 2 * file.len);
            let earlier = plan.objects.get(&oid).and_then(|object| object.earlier.as_deref());
            let record = if earlier.is_some() { earlier } else { shape.present.record(oid)? };
            let referred = Vec::from_iter(refs(record.unwrap_or_default())?);
            shape.add_references(oid, referred);
        }
        progress(1, 1);
        let changed_nodes = timeline.changed_oids().filter(|oid| shape.is_node(oid)).collect();
        timeline.prepare(&changed_nodes, 0)?;
        Ok(shape)
    }

    fn is_node(&self, oid: &Oid) -> bool {
        self.children_by_node.contains_key(oid)
    }

    fn add_references(&mut self, parent: Oid, mut referred: Vec<Oid>) {
        referred.retain(|oid| self.is_node(oid));
        referred
            .iter()
            .for_each(|child| self.parents_by_child.entry(*child).or_default().push(parent));
        self.children_by_node.entry(parent).and_modify(|children| *children = referred);
    }

    /// The BTree nodes above `node`, up to the root. `None` if it is in no tree.
    fn ancestors(&self, node: Oid, seen: &mut BTreeSet<Oid>) -> Option<Vec<Oid>> {
        self.parents_by_child.get(&node)?.iter().find_map(|parent| {
            if !self.is_node(parent) {
                return Some(Vec::new());
            }
            let mut above = seen.insert(*parent).then(|| self.ancestors(*parent, seen))??;
            above.push(*parent);
            Some(above)
        })
    }
}

impl Trees {
    pub fn new(node_classes: BTreeSet<usize>) -> Trees {
        Trees { node_classes, shape: None }
    }

    /// Returns the conflicts in trees. Without any, adds the nodes that must not change until the commit to the plan.
    /// `has_later`: a later transaction stays.
    pub fn check(
        &mut self,
        step: &Step,
        has_later: bool,
        plan: &mut Plan,
        timeline: &mut Timeline<'_>,
    ) -> Result<Vec<Conflict>> {
        let nodes =
            step.objects.iter().filter(|(_, object)| self.node_classes.contains(&object.class));
        let mut pending = Vec::from_iter(nodes.map(|(oid, _)| *oid));
        let shape = match &mut self.shape {
            _ if pending.is_empty() => return Ok(Vec::new()),
            Some(shape) => shape,
            none => none.insert(Shape::read(&self.node_classes, plan, timeline)?),
        };
        let (seq, mut conflicts, mut relied_on) = (step.seq, Vec::new(), BTreeSet::new());
        for node in &pending {
            // A node that the transaction itself has dropped comes back with its parent.
            let refers =
                |record: &Bytes| refs(record).is_ok_and(|mut all| all.any(|oid| oid == *node));
            let may_be_dropped = || {
                step.objects[node].before.is_none()
                    || step.objects.values().flat_map(|it| &it.before).any(refers)
            };
            match shape.ancestors(*node, &mut BTreeSet::new()) {
                Some(ancestors) => relied_on.extend(ancestors),
                None if !has_later || may_be_dropped() => {}
                None => {
                    let why = format!("oid {node} is no longer a node of its BTree");
                    conflicts.push(Conflict { seq, why, cause: None });
                }
            }
        }
        let mut seen = BTreeSet::from_iter(pending.iter().copied());
        while let Some(node) = pending.pop() {
            for &child in shape
                .children_by_node
                .get(&node)
                .into_iter()
                .flatten()
                .filter(|it| seen.insert(**it))
            {
                if timeline.is_changed_after(child, seq)
                    && plan.record(child, timeline)?
                        != timeline.version(child, step.file, Seq(seq.0 - 1))?
                {
                    let why = format!(
                        "the tree could lose keys, since oid {child}, a BTree node below oid {node}, was changed"
                    );
                    conflicts.push(Conflict {
                        seq,
                        why,
                        cause: plan.cause_of_change(child, seq, timeline),
                    });
                } else {
                    relied_on.insert(child);
                    pending.push(child);
                }
            }
        }
        relied_on.retain(|node| conflicts.is_empty() && !plan.relied_on.contains_key(node));
        for node in relied_on {
            plan.relied_on.extend(
                shape.present.record(node)?.map(|record| (node, Bytes::copy_from_slice(record))),
            );
        }
        Ok(conflicts)
    }

    /// Gives the objects of a step without conflicts their earlier references.
    pub fn apply(&mut self, step: &Step) -> Result<()> {
        let Some(shape) = &mut self.shape else { return Ok(()) };
        for (oid, object) in &step.objects {
            let Some(before) = &object.before else { continue };
            for child in refs(&object.after)? {
                shape
                    .parents_by_child
                    .entry(child)
                    .and_modify(|parents| parents.retain(|it| it != oid));
            }
            shape.add_references(*oid, refs(before)?.collect());
        }
        Ok(())
    }
}
