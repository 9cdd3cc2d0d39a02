//! The report of a run.

use std::collections::BTreeSet;

use super::World;
use crate::{Counts, Report};

/// Rare branches of the nodes, each with the beginning of the message that a node logs when it takes that branch.
const SAID: [(&str, &str); 51] = [
    ("gap in a proxy's feed", "the node does not remember all changes"),
    (
        "proxy's position disproved",
        "a proxy has seen a transaction that this cluster does not have",
    ),
    ("proxy's position not proved", "a proxy cannot prove its position"),
    ("proxy ahead of the master, or with lost oids", "forgetting a proxy of another history"),
    ("proxy finds an earlier epoch", "the cluster was put back to an earlier epoch"),
    ("saved index made again", "the saved index cannot be read"),
    ("torn tail cut", "the file ends inside its last transaction"),
    ("hole in unsynced data", "the end of the file is not recorded as synced"),
    ("orphan made", "cut back to the common point"),
    ("local rebuild", "rebasing: building the generation from our own file"),
    ("tail fetch", "rebasing: fetching what our generation lacks"),
    ("base fetch", "rebasing: fetching the base"),
    ("fetch resumed after a crash", "fetch: continues where an earlier process stopped"),
    ("fetch resumed", "fetch: continues where it stopped"),
    ("bad block refused", "fetch: a peer sent a bad block"),
    ("block asked of another peer", "fetch: a block is asked of another peer"),
    ("bad block list refused", "fetch: a peer's list of blocks"),
    ("unfinished base removed", "an unfinished base that nobody wants"),
    ("rebased", "rebased"),
    ("no peer had the base", "rebase: tried every peer"),
    ("floor fetched by the elected", "fetching what the election's greatest position has"),
    ("pack marked", "pack: marked"),
    ("commits held to hand over", "pack: commits are held, to hand over"),
    ("pack cancelled by an election", "pack: an election cancelled it"),
    ("pack cancelled by the master", "pack: cancelled"),
    ("pack could not be built", "pack: this node can't build"),
    ("another base than agreed noticed", "pack: this node built another base"),
    ("wrong base outvoted", "pack: two equal bases have outvoted the first"),
    ("own wrong base discarded", "this node has built a wrong base"),
    ("node's base outvoted", "pack: this node's base was outvoted"),
    ("another base noticed by a rebase", "rebase: our build differs"),
    ("pack due and waiting", "a pack is due and can't begin"),
    ("pack's leftovers removed", "removing what a pack has left"),
    ("older generation removed", "removing older generations"),
    ("flipped to a new generation", "changed to a new generation"),
    ("master opened", "open: serving as master"),
    ("master fenced", "no longer master"),
    ("raft log copy repaired", "the Raft log was repaired"),
    ("damaged range repair", "the file is damaged: what is proved"),
    ("damaged base repair", "the file's base is damaged"),
    ("recovered", "recovered: this node votes"),
    ("amnesia noticed", "this node has forgotten what it promised"),
    ("lost memory noticed at a start", "this node's disk has lost its memory"),
    ("lost data file noticed at a start", "the data file is gone"),
    ("number not believed", "a peer sends what can't be true"),
    ("raft amnesia noticed", "this node has forgotten what it acknowledged;"),
    ("strange disk not believed", "a node comes with another disk"),
    ("no pack now", "no pack now"),
    (
        "clients held for what a majority may lack",
        "mastership ended with transactions that were acknowledged",
    ),
    ("clients of what was lost disconnected", "transactions that were acknowledged here are lost"),
    ("older generation could not be opened", "an older generation can't be served"),
];

impl World {
    pub fn report(mut self, seed: u64, violation: Option<String>) -> Report {
        for (what, start) in SAID {
            self.sometimes.insert(what, self.trace.said(start));
        }
        let heard = std::mem::take(&mut self.ledger.sometimes);
        for (what, count) in heard {
            *self.sometimes.entry(what).or_default() += count;
        }
        let book = &self.book;
        let clients = [
            ("commit refused", book.refused),
            ("commit in doubt", book.unknown),
            ("commit given up by its client", book.aborted),
            ("load of an invalid object", book.invalid_loads),
            ("load of a missing object", book.missing_loads),
            (
                "computed value used without its source",
                self.clients.iter().map(|client| client.uses_without_source).sum(),
            ),
        ];
        self.sometimes.extend(clients);
        self.sometimes.retain(|_, count| *count > 0);
        let commits = self.book.acked;
        let elections: BTreeSet<u64> = self.elections.iter().copied().collect();
        let packs = self.sometimes.get("generation switch").copied().unwrap_or(0);
        Report {
            seed,
            violation,
            hash: self.trace.hash(),
            faults: std::mem::take(&mut self.faults),
            sometimes: std::mem::take(&mut self.sometimes),
            commits,
            elections: elections.len() as u64,
            packs,
            simulated_ms: self.now / 1000,
            events: self.events,
            trace: self.trace,
        }
    }

    pub(super) fn count(&mut self, what: &'static str) {
        *self.sometimes.entry(what).or_default() += 1;
    }

    pub(super) fn add(counts: &mut Counts, what: &'static str, count: u64) {
        *counts.entry(what).or_default() += count;
    }
}
