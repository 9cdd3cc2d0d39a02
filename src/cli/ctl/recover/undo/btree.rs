//! Decides whether reverting a transaction leaves Durus's `BTree`s valid. Durus's other containers are one object each.
//!
//! The nodes of a tree depend on each other: the keys of a parent bound the keys below it. Keys cannot be compared
//! here, so this uses the shape alone. A change elsewhere in a tree can widen the range of a subtree, but never narrows
//! it without changing one of its nodes. So the earlier version of a node fits if nothing below it has changed since,
//! and if it is still in its tree. A merge copies a node's keys to its neighbour, and drops the node without changing
//! it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use packmaster_core::admin::listings::top::class_of;
use packmaster_core::pack::layout::ObjectLocations;
use packmaster_core::shelf::refs;
use packmaster_core::types::Oid;

use super::search::UndoAnalysis;

/// Whether this is a `BNode`. A subclass with another name is recognised by the names of its attributes.
fn is_btree_node(record: &[u8]) -> bool {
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

pub(super) fn btree_classes_in_commit(undo: &UndoAnalysis) -> BTreeSet<String> {
    let nodes = undo.objects.values().filter(|object| is_btree_node(&object.record_after));
    nodes.map(|object| object.class()).collect()
}

/// The BTree nodes of the present state and the objects that refer to them, garbage included.
#[derive(Default)]
struct BTreeParentGraph {
    nodes: BTreeSet<Oid>,
    parents_by_child: BTreeMap<Oid, Vec<Oid>>,
}

impl BTreeParentGraph {
    fn from_objects(present: &mut ObjectLocations, classes: &BTreeSet<String>) -> Result<Self> {
        // Sorted in the order of the file, which is read over the network.
        let mut oids = Vec::from_iter(present.oids());
        oids.sort_by_cached_key(|oid| present.record_offset(*oid));
        let mut shape = BTreeParentGraph::default();
        for oid in &oids {
            let class = present.record(*oid)?.and_then(class_of);
            if class.is_some_and(|class| classes.contains(&class)) {
                shape.nodes.insert(*oid);
            }
        }
        for oid in oids {
            let Some(record) = present.record(oid)? else { continue };
            for child in refs(record)?.filter(|child| shape.nodes.contains(child)) {
                shape.parents_by_child.entry(child).or_default().push(oid);
            }
        }
        Ok(shape)
    }

    /// The BTree nodes above `node`, up to the root. `None` if it is in no tree.
    fn ancestors(&self, node: Oid, seen: &mut BTreeSet<Oid>) -> Option<Vec<Oid>> {
        self.parents_by_child.get(&node)?.iter().find_map(|parent| {
            if !self.nodes.contains(parent) {
                return Some(Vec::new());
            }
            let mut above = seen.insert(*parent).then(|| self.ancestors(*parent, seen))??;
            above.push(*parent);
            Some(above)
        })
    }
}

/// Adds the obstacles in trees, and the nodes that must not change until the commit. `earlier` is the state before the
/// transaction.
pub(super) fn add_btree_obstacles(
    undo: &mut UndoAnalysis,
    classes: &BTreeSet<String>,
    earlier: &mut ObjectLocations,
    present: &mut ObjectLocations,
) -> Result<()> {
    let shape = BTreeParentGraph::from_objects(present, classes)?;
    let mut pending =
        Vec::from_iter(undo.objects.keys().copied().filter(|oid| shape.nodes.contains(oid)));
    let mut relied_on = BTreeSet::new();
    for node in &pending {
        // A node that the transaction itself has dropped comes back with its parent.
        let may_be_dropped =
            undo.objects[node].record_before.is_none() || undo.referrer_by_oid.contains_key(node);
        match shape.ancestors(*node, &mut BTreeSet::new()) {
            Some(ancestors) => relied_on.extend(ancestors),
            None if may_be_dropped || undo.later_transactions.is_empty() => {}
            None => {
                let why = format!("oid {node} is no longer a node of its BTree");
                undo.obstacle_by_oid.insert(*node, why);
            }
        }
    }
    let mut seen = BTreeSet::from_iter(pending.iter().copied());
    while let Some(node) = pending.pop() {
        let Some(record) = present.record(node)? else { continue };
        let children = Vec::from_iter(refs(record)?.filter(|child| shape.nodes.contains(child)));
        for child in children {
            if !seen.insert(child) {
                continue;
            }
            if present.record(child)? == earlier.record(child)? {
                relied_on.insert(child);
                pending.push(child);
            } else {
                let why = format!(
                    "oid {child}, a BTree node below oid {node}, has changed since, so the tree could lose keys"
                );
                undo.obstacle_by_oid.insert(child, why);
            }
        }
    }
    for node in relied_on {
        undo.relied_on.extend(present.record(node)?.map(|record| (node, record.to_vec())));
    }
    Ok(())
}
