//! The committed order, put together from all generations that any node has kept.
//!
//! A parser that shares no code with the nodes reads the files. Transactions are identified by their chains. So it does
//! not matter which node has kept which file, or that a node which fetched a base has no earlier transactions.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::Path;

use super::{Oid, Step};
use crate::parse;
use crate::parse::{Hash, Kind, Object, Tx};

/// Everything that was found in files, by chain.
#[derive(Default)]
pub struct Files {
    txs: HashMap<Hash, Tx>,
    /// The objects at the beginning of each generation, by the chain of its seal.
    bases: HashMap<Hash, BTreeMap<Oid, Object>>,
}

impl Files {
    /// Reads all generations in a node's data directory.
    pub fn read(&mut self, data: &Path) {
        let list = fs::read_dir(data).unwrap_or_else(|e| panic!("list {}: {e}", data.display()));
        for entry in list {
            let path = entry.expect("list a data directory").path();
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            if name.ends_with(".durus") && !path.is_symlink() {
                let bytes = fs::read(&path).unwrap_or_else(|e| panic!("read {name}: {e}"));
                self.take(&bytes);
            }
        }
    }

    /// Reads one file up to its last complete transaction, and returns that transaction's chain.
    pub fn take(&mut self, bytes: &[u8]) -> Option<Hash> {
        let (objects, at) = parse::base(bytes).ok()?;
        let (seal, mut at) = parse::transaction(bytes, at, None).ok()?;
        let mut tip = seal.chain;
        self.bases.entry(seal.chain).or_insert(objects);
        self.txs.entry(seal.chain).or_insert(seal);
        while let Ok((tx, end)) = parse::transaction(bytes, at, Some(tip)) {
            (tip, at) = (tx.chain, end);
            self.txs.entry(tx.chain).or_insert(tx);
        }
        Some(tip)
    }

    /// The first objects, and every step from there to the transaction with the chain `tip`.
    ///
    /// # Panics
    /// If no node has kept one of the generations in between.
    pub fn order(&self, tip: Hash) -> (BTreeMap<Oid, Object>, Vec<Step<'_>>) {
        let mut order = Vec::new();
        let mut at = tip;
        loop {
            let tx = self.txs.get(&at).expect("some node has kept every generation");
            let Kind::Seal { generation, previous, .. } = tx.kind else {
                order.push(Step::Transaction { seq: tx.seq, objects: &tx.objects });
                at = tx.prev;
                continue;
            };
            let base = &self.bases[&at];
            if tx.seq == 0 {
                order.reverse();
                return (base.clone(), order);
            }
            // The file of the previous generation may be gone from every disk, so the switch is not known.
            order.push(Step::Pack { generation, base, switch: None });
            at = previous;
        }
    }
}
