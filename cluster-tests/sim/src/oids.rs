//! Checks OidUnique: while an object exists, no client may create another object under its oid.

use std::collections::{BTreeMap, BTreeSet};

use super::book::Book;
use super::ledger::{Ledger, tag_of, tag_text};
use super::parse::{Hash, Kind};

/// Walks through the history that ends in `tip`. A pack frees the oids of the objects that it removes.
///
/// # Panics
/// If a transaction creates an object under the oid of another existing one.
pub fn judge(ledger: &Ledger, book: &Book, tip: Hash) {
    let (transactions, seals) = ledger.history(tip);
    let cuts: BTreeMap<u64, Hash> =
        seals.iter().map(|seal| (ledger.txs[seal].seq, *seal)).collect();
    let mut there: BTreeSet<u64> = BTreeSet::new();
    for tx in transactions {
        let tag = tx.objects.iter().find_map(|(_, object)| tag_of(&object.data));
        for oid in tag.and_then(|tag| book.made.get(&tag)).into_iter().flatten() {
            assert!(
                !there.contains(oid),
                "violated OidUnique: {} at seq {} creates an object under oid {oid}, which another object has",
                tag_text(&tag.expect("a transaction that creates objects has a tag")),
                tx.seq
            );
        }
        there.extend(tx.objects.iter().map(|(oid, _)| *oid));
        if let Some(seal) = cuts.get(&tx.seq) {
            debug_assert!(matches!(ledger.txs[seal].kind, Kind::Seal { .. }));
            there = ledger.bases[seal].keys().copied().collect();
        }
    }
}
