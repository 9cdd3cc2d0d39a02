//! Clients keep objects for as long as their connections live, and pass the oids of new objects to each other.
//!
//! An object is identified by the tag of the transaction that has created it.

use super::Client;
use super::plans::Plan;
use crate::client_log::{ClientLog, Tag};
use crate::ledger::tag_text;
use crate::rng::Rng;

impl Client {
    /// Loads an object without a reference to it: the newest one of any client, or one that this client has kept.
    pub(super) fn choose_recall(&self, rng: &mut Rng, book: &ClientLog) -> Option<Plan> {
        if !self.passes_oids || !rng.chance(300) {
            return None;
        }
        let oid = if self.kept.is_empty() || rng.chance(600) {
            book.newest_object?
        } else {
            *self.kept.keys().nth(rng.index(self.kept.len()))?
        };
        Some(Plan::Recall { oid })
    }

    /// For stories: loads this oid at once, without a sync before it.
    pub fn recall(&mut self, oid: u64) {
        self.directed.get_or_insert_default().push_back(Plan::Recall { oid });
    }

    /// Notes which object each record of the present commit belongs to.
    pub(super) fn note_identities(&self, book: &mut ClientLog) {
        for (oid, _) in self.writes.iter().filter(|(oid, _)| *oid != 0) {
            let creator =
                if self.pool.contains(oid) { Some(&self.tag) } else { self.kept.get(oid) };
            book.creators.extend(creator.map(|creator| ((self.tag, *oid), *creator)));
        }
    }

    /// Keeps the object of which the client has loaded or stored the version with this tag.
    pub(super) fn keep(&mut self, oid: u64, tag: Tag, book: &ClientLog) {
        let Some(creator) = book.creators.get(&(tag, oid)) else { return };
        let kept = self.kept.entry(oid).or_insert(*creator);
        assert!(
            kept == creator,
            "violated KeptObjectStays: c{} has kept the object that {} created under oid {oid}, and gets that of {}",
            self.id,
            tag_text(kept),
            tag_text(creator)
        );
    }

    /// Whether this connection holds the oid as an unused one, or has an object with it.
    pub fn has_or_had_oid(&self, oid: u64) -> bool {
        self.pool.contains(&oid) || self.kept.contains_key(&oid)
    }

    /// An unused oid of this client under which `keeper` has kept an object.
    pub fn was_given_oid_kept_by(&self, keeper: &Client) -> Option<u64> {
        self.pool.iter().copied().find(|oid| keeper.kept.contains_key(oid))
    }
}
