//! Searches a node's files for a transaction, the earlier versions of its objects, and what has happened to them since.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use anyhow::{Result, anyhow, bail, ensure};
use packmaster_core::replica::{SharedSource, Source, seal_of};
use packmaster_core::shelf::{Moment, Scan, ScanItem, refs};
use packmaster_core::storage::DiskFile;
use packmaster_core::types::{Oid, Seq};
use packmaster_server::system::lock;

use super::btree;
use crate::client::Client;
use crate::tools::replicate::nodes::ClusterSource;
use crate::tools::shelf::past::{class_of, objects};
use crate::tools::source_file;

/// An object that the transaction has stored. Records begin with the oid.
pub(super) struct ObjectBeforeAndAfter {
    /// The record before the transaction. `None` if the transaction has created the object.
    pub before: Option<Vec<u8>>,
    pub after: Vec<u8>,
}

/// What reverting a transaction would change, and what prevents it.
#[derive(Default)]
pub(super) struct UndoAnalysis {
    pub time_us: u64,
    /// The objects that the transaction has stored, except new ones that a pack has removed since.
    pub objects: BTreeMap<Oid, ObjectBeforeAndAfter>,
    /// For each oid that the earlier versions refer to: one object that has such a reference.
    pub referred: BTreeMap<Oid, Oid>,
    /// Why the transaction cannot be reverted, by object.
    pub obstacles: BTreeMap<Oid, String>,
    /// The first later transaction that has stored each object.
    changed_by: BTreeMap<Oid, Seq>,
    /// The later transactions with objects, without those that a restore has discarded.
    pub later: BTreeSet<Seq>,
    /// Other objects that must stay as they are until the commit, with their records.
    pub relied_on: BTreeMap<Oid, Vec<u8>>,
    pub generation: u64,
}

impl ObjectBeforeAndAfter {
    pub fn class(&self) -> String {
        class_of(&self.after).unwrap_or_default()
    }
}

pub(super) fn packed_away(oid: Oid, from: Oid) -> String {
    format!("oid {oid}, to which oid {from} would refer, was removed by a pack")
}

pub(super) fn search(client: &Client, seq: Seq) -> Result<UndoAnalysis> {
    let (mut files, generation) = files_from(client, seq)?;
    let newest = files[0].clone();
    let first = files.pop().expect("a file has the transaction");
    let mut undo = UndoAnalysis { generation, ..UndoAnalysis::default() };
    let mut last = Seq(0);
    Scan::up_to(first.clone(), first.len()?).skipping_base().finish(&mut |found| {
        undo.note_changes(&found, seq);
        if let ScanItem::Chained { bytes, records, meta, .. } = found {
            last = meta.seq;
            if meta.seq == seq {
                undo.time_us = meta.time_us;
                for at in records.iter() {
                    let after = record_at(bytes, at.offset as usize);
                    undo.objects.insert(at.oid, ObjectBeforeAndAfter { before: None, after });
                }
            }
        }
    })?;
    ensure!(seq <= last, "there is no seq {seq} yet");
    ensure!(
        !undo.objects.is_empty(),
        "seq {seq} has stored no object: it is the start of an epoch, or a restore has discarded it"
    );
    let mut earlier = objects(first, Some(Moment::Seq(Seq(seq.0 - 1))))?;
    for (oid, object) in &mut undo.objects {
        object.before = earlier.record(*oid)?.map(<[u8]>::to_vec);
        if let Some(record) = &object.before {
            undo.referred.extend(refs(record)?.map(|to| (to, *oid)));
        }
    }
    ensure!(
        undo.objects.values().any(|object| object.before.is_some()),
        "seq {seq} has only created objects, so they have no earlier state"
    );
    files.into_iter().rev().try_for_each(|file| undo.follow_pack(file, seq))?;
    for (oid, object) in &undo.objects {
        if let Some(by) = undo.changed_by.get(oid) {
            let why = format!("oid {oid}, {}, was changed by seq {by}", object.class());
            undo.obstacles.entry(*oid).or_insert(why);
        }
    }
    let classes = btree::node_classes(&undo);
    if undo.obstacles.is_empty() && !classes.is_empty() {
        btree::check(&mut undo, &classes, &mut earlier, &mut objects(newest, None)?)?;
    }
    Ok(undo)
}

/// Returns the node's files from the newest back to the one that has transaction `seq`, and the newest generation.
fn files_from(client: &Client, seq: Seq) -> Result<(Vec<Arc<dyn DiskFile>>, u64)> {
    let nodes = ClusterSource::new(client.nodes().to_vec(), client.credentials().clone(), false);
    let nodes = Arc::new(Mutex::new(nodes));
    let offers = lock(&nodes)
        .list()
        .map_err(|why| anyhow!("no node has a file that a majority confirms as current ({why})"))?;
    let bases = lock(&nodes).provenance().unwrap_or_default().bases;
    let newest = offers.first().map_or(0, |offer| u64::from(offer.id));
    let source: SharedSource = nodes;
    let mut files = Vec::new();
    let mut oldest = Seq(0);
    for (offer, generation) in offers.iter().zip((1..=newest).rev()) {
        if u64::from(offer.id) != generation {
            break;
        }
        let file = source_file::open(&source, offer);
        // In an imported file, transactions of stock Durus may lie between the base and the seal.
        oldest = match bases.iter().find(|base| base.generation.0 == generation) {
            Some(base) => base.cut,
            None => seal_of(&file)?.map_or(Seq(0), |(seal, ..)| seal.cut),
        };
        files.push(file);
        if oldest < seq {
            return Ok((files, newest));
        }
    }
    bail!(
        "seq {seq} is from before a pack, and the node's files have only the transactions after seq {oldest}"
    )
}

/// The record at `offset` of a transaction, without the length field that precedes its oid.
fn record_at(transaction: &[u8], offset: usize) -> Vec<u8> {
    let (len, rest) =
        transaction[offset..].split_first_chunk().expect("the scan has checked the transaction");
    rest[8..u64::from_be_bytes(*len) as usize].to_vec()
}

impl UndoAnalysis {
    fn note_changes(&mut self, found: &ScanItem<'_>, seq: Seq) {
        let ScanItem::Chained { records, meta, .. } = found else { return };
        if meta.seq > seq && !records.is_empty() {
            self.later.insert(meta.seq);
        }
        for at in records.iter().filter(|at| meta.seq > seq && self.objects.contains_key(&at.oid)) {
            self.changed_by.entry(at.oid).or_insert(meta.seq);
        }
    }

    /// Follows the objects into the file after a pack. An oid that its base lacks is unused, or reused for a new
    /// object.
    fn follow_pack(&mut self, file: Arc<dyn DiskFile>, seq: Seq) -> Result<()> {
        if let Some(restored) = seal_of(&file)?.and_then(|(_, seal, _)| seal.restored_seq()) {
            ensure!(seq <= restored, "seq {seq} was discarded by a restore");
            self.changed_by.retain(|_, by| *by <= restored);
            self.later.retain(|later| *later <= restored);
        }
        let mut gone =
            BTreeSet::from_iter(self.objects.keys().chain(self.referred.keys()).copied());
        Scan::up_to(file.clone(), file.len()?).finish(&mut |found| match found {
            ScanItem::Base { oid, .. } => _ = gone.remove(&oid),
            ScanItem::Seal { .. } => {
                for oid in std::mem::take(&mut gone) {
                    let removed = self.objects.remove(&oid);
                    if let Some(object) = removed.filter(|object| object.before.is_some()) {
                        let why = format!("oid {oid}, {}, was removed by a pack", object.class());
                        self.obstacles.insert(oid, why);
                    } else if let Some(from) = self.referred.get(&oid) {
                        self.obstacles.insert(oid, packed_away(oid, *from));
                    }
                }
            }
            _ => self.note_changes(&found, seq),
        })?;
        Ok(())
    }
}
