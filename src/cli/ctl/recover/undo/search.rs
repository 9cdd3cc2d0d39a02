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
use crate::tools::shelf::past::{class_name, scan_objects};
use crate::tools::source_file;

/// An object that the transaction has stored. Records begin with the oid.
pub(super) struct ObjectBeforeAndAfter {
    /// The record before the transaction. `None` if the transaction has created the object.
    pub record_before: Option<Vec<u8>>,
    pub record_after: Vec<u8>,
}

/// What reverting a transaction would change, and what prevents it.
#[derive(Default)]
pub(super) struct UndoAnalysis {
    pub transaction_time_us: u64,
    /// The objects that the transaction has stored, except new ones that a pack has removed since.
    pub objects: BTreeMap<Oid, ObjectBeforeAndAfter>,
    /// For each oid that the earlier versions refer to: one object that has such a reference.
    pub referrer_by_oid: BTreeMap<Oid, Oid>,
    /// Why the transaction cannot be reverted, by object.
    pub obstacle_by_oid: BTreeMap<Oid, String>,
    /// The first later transaction that has stored each object.
    first_later_change_by_oid: BTreeMap<Oid, Seq>,
    /// The later transactions with objects, without those that a restore has discarded.
    pub later_transactions: BTreeSet<Seq>,
    /// Other objects that must stay as they are until the commit, with their records.
    pub relied_on: BTreeMap<Oid, Vec<u8>>,
    pub newest_generation: u64,
}

impl ObjectBeforeAndAfter {
    pub fn class(&self) -> String {
        class_name(&self.record_after).unwrap_or_default()
    }
}

pub(super) fn removed_by_pack_message(oid: Oid, from: Oid) -> String {
    format!("oid {oid}, to which oid {from} would refer, was removed by a pack")
}

pub(super) fn analyse_undo(client: &Client, seq: Seq) -> Result<UndoAnalysis> {
    let (mut files, newest_generation) = open_files_back_to_seq(client, seq)?;
    let newest = files[0].clone();
    let first = files.pop().expect("a file has the transaction");
    let mut undo = UndoAnalysis { newest_generation, ..UndoAnalysis::default() };
    let mut last = Seq(0);
    Scan::up_to(first.clone(), first.len()?).skipping_base().finish(&mut |found| {
        undo.record_later_changes(&found, seq);
        if let ScanItem::Chained { bytes, records, meta, .. } = found {
            last = meta.seq;
            if meta.seq == seq {
                undo.transaction_time_us = meta.time_us;
                for at in records.iter() {
                    let record_after = record_at(bytes, at.offset as usize);
                    let object = ObjectBeforeAndAfter { record_before: None, record_after };
                    undo.objects.insert(at.oid, object);
                }
            }
        }
    })?;
    ensure!(seq <= last, "there is no seq {seq} yet");
    ensure!(
        !undo.objects.is_empty(),
        "seq {seq} has stored no object: it is the start of an epoch, or a restore has discarded it"
    );
    let mut earlier = scan_objects(first, Some(Moment::Seq(Seq(seq.0 - 1))))?;
    for (oid, object) in &mut undo.objects {
        object.record_before = earlier.record(*oid)?.map(<[u8]>::to_vec);
        if let Some(record) = &object.record_before {
            undo.referrer_by_oid.extend(refs(record)?.map(|to| (to, *oid)));
        }
    }
    ensure!(
        undo.objects.values().any(|object| object.record_before.is_some()),
        "seq {seq} has only created objects, so they have no earlier state"
    );
    files.into_iter().rev().try_for_each(|file| undo.scan_next_generation(file, seq))?;
    for (oid, object) in &undo.objects {
        if let Some(by) = undo.first_later_change_by_oid.get(oid) {
            let why = format!("oid {oid}, {}, was changed by seq {by}", object.class());
            undo.obstacle_by_oid.entry(*oid).or_insert(why);
        }
    }
    let classes = btree::btree_classes_in_commit(&undo);
    if undo.obstacle_by_oid.is_empty() && !classes.is_empty() {
        let mut present = scan_objects(newest, None)?;
        btree::add_btree_obstacles(&mut undo, &classes, &mut earlier, &mut present)?;
    }
    Ok(undo)
}

/// Returns the node's files from the newest back to the one that has transaction `seq`, and the newest generation.
fn open_files_back_to_seq(client: &Client, seq: Seq) -> Result<(Vec<Arc<dyn DiskFile>>, u64)> {
    let nodes = ClusterSource::new(client.clone(), false);
    let nodes = Arc::new(Mutex::new(nodes));
    let offers = lock(&nodes)
        .list_files_of_usable_node()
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
        let file = source_file::open_offered_file(&source, offer);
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
    fn record_later_changes(&mut self, found: &ScanItem<'_>, seq: Seq) {
        let ScanItem::Chained { records, meta, .. } = found else { return };
        if meta.seq > seq && !records.is_empty() {
            self.later_transactions.insert(meta.seq);
        }
        for at in records.iter().filter(|at| meta.seq > seq && self.objects.contains_key(&at.oid)) {
            self.first_later_change_by_oid.entry(at.oid).or_insert(meta.seq);
        }
    }

    /// Follows the objects into the file after a pack. An oid that its base lacks is unused, or reused for a new
    /// object.
    fn scan_next_generation(&mut self, file: Arc<dyn DiskFile>, seq: Seq) -> Result<()> {
        if let Some(restored) = seal_of(&file)?.and_then(|(_, seal, _)| seal.restored_seq()) {
            ensure!(seq <= restored, "seq {seq} was discarded by a restore");
            self.first_later_change_by_oid.retain(|_, by| *by <= restored);
            self.later_transactions.retain(|later| *later <= restored);
        }
        let mut gone =
            BTreeSet::from_iter(self.objects.keys().chain(self.referrer_by_oid.keys()).copied());
        Scan::up_to(file.clone(), file.len()?).finish(&mut |found| match found {
            ScanItem::Base { oid, .. } => _ = gone.remove(&oid),
            ScanItem::Seal { .. } => {
                for oid in std::mem::take(&mut gone) {
                    let removed = self.objects.remove(&oid);
                    if let Some(object) = removed.filter(|object| object.record_before.is_some()) {
                        let why = format!("oid {oid}, {}, was removed by a pack", object.class());
                        self.obstacle_by_oid.insert(oid, why);
                    } else if let Some(from) = self.referrer_by_oid.get(&oid) {
                        self.obstacle_by_oid.insert(oid, removed_by_pack_message(oid, *from));
                    }
                }
            }
            _ => self.record_later_changes(&found, seq),
        })?;
        Ok(())
    }
}
