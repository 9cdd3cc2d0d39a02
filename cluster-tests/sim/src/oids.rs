//! Checks OidUnique: while an object exists, no client may create another object under its oid. And NoObjectMistaken: a
//! client that has stored an object commits nothing after a restore has given that oid to another object.

use std::collections::BTreeMap;

use super::client_log::ClientLog;
use super::ledger::{Ledger, tag_of, tag_text};
use super::parse::{Hash, Tx};
use crate::history::SessionEventKind;

/// The seq at which each existing object was created.
type CreationSeqs = BTreeMap<u64, u64>;

/// Walks through the history that ends in `tip`. A pack frees the oids of the objects that it removes.
///
/// # Panics
/// If one of the rules is broken.
pub fn judge(ledger: &Ledger, book: &ClientLog, tip: Hash) {
    let (transactions, seals) = ledger.history(tip);
    let cuts: BTreeMap<u64, &Tx> =
        seals.iter().map(|seal| (ledger.txs[seal].seq, &ledger.txs[seal])).collect();
    let mut earlier: BTreeMap<u64, CreationSeqs> =
        cuts.values().filter_map(|seal| Some((seal.restores()?, CreationSeqs::new()))).collect();
    let (mut there, mut restore) = (CreationSeqs::new(), None::<&Tx>);
    for tx in transactions {
        if let Some(seal) = restore.take_if(|seal| tx.epoch > seal.epoch) {
            let mut restored = earlier[&seal.restores().unwrap_or_default()].clone();
            restored.retain(|oid, _| ledger.bases[&seal.chain].contains_key(oid));
            for (oid, born) in there
                .iter()
                .filter(|(oid, born)| restored.get(oid).is_some_and(|other| other != *born))
            {
                check_holders_are_gone(book, *oid, *born..tx.seq);
            }
            there = restored;
        }
        let tag = tx.objects.iter().find_map(|(_, object)| tag_of(&object.data));
        for oid in tag.and_then(|tag| book.made.get(&tag)).into_iter().flatten() {
            assert!(
                !there.contains_key(oid),
                "violated OidUnique: {} at seq {} creates an object under oid {oid}, which another object has",
                tag_text(&tag.expect("a transaction that creates objects has a tag")),
                tx.seq
            );
        }
        tx.objects.iter().for_each(|(oid, _)| _ = there.entry(*oid).or_insert(tx.seq));
        earlier.entry(tx.seq).and_modify(|state| state.clone_from(&there));
        match cuts.get(&tx.seq) {
            Some(seal) if seal.restores().is_some() => restore = Some(seal),
            Some(seal) => there.retain(|oid, _| ledger.bases[&seal.chain].contains_key(oid)),
            None => {}
        }
    }
}

/// Checks NoObjectMistaken. `life`: the seqs from the object's creation to the restore that has reassigned its oid.
fn check_holders_are_gone(book: &ClientLog, oid: u64, life: std::ops::Range<u64>) {
    let seq_of = |tag| book.sent.get(tag).filter(|sent| !sent.alone).map_or(0, |sent| sent.seq);
    for session in &book.sessions {
        let commits = || {
            session.events.iter().filter_map(|event| {
                if let SessionEventKind::Commit(commit) = &event.what { Some(commit) } else { None }
            })
        };
        let has_held = commits()
            .any(|commit| commit.writes.contains(&oid) && life.contains(&seq_of(&commit.tag)));
        assert!(
            !has_held || commits().all(|commit| seq_of(&commit.tag) < life.end),
            "violated NoObjectMistaken: {} goes on after the restore at seq {} has given oid {oid} to another object",
            session.name,
            life.end
        );
    }
}
