//! The oids that one session was given and has not used.
//!
//! When a commit is refused, a stock client forgets the new oids in it and takes others for the same objects. The
//! session keeps the forgotten ones, because a client that uses the storage interface directly may send the same commit
//! again. If another session had been given these oids in the meantime, that commit would overwrite its objects.
//!
//! A client that works correctly can have hundreds of thousands of conflicts, and must not reach `unused_oids_max` by
//! them. So a session that would exceed this limit is given its forgotten oids again. An oid is forgotten if the commit
//! after the refused one does not contain it. Stock clients also reuse oids in this way, after conflicts that they
//! detect themselves.
//!
//! The master does not know which oids are forgotten; for it, the session holds all of them.

use bytes::Bytes;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use crate::types::Oid;

/// The oids that one session was given and has not used in a stored commit.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::durus) struct UnusedOids {
    all_oids: RoaringTreemap,
    /// Subset of `all_oids`: new oids of the newest commit with data, if it was refused.
    in_last_refused_commit: RoaringTreemap,
    /// Subset of `all_oids`: new oids of earlier refused commits, without those that a later commit contained.
    forgotten: RoaringTreemap,
}

impl UnusedOids {
    pub fn save(&self) -> [RoaringTreemap; 3] {
        [&self.all_oids, &self.in_last_refused_commit, &self.forgotten].map(Clone::clone)
    }

    pub fn restore(saved: [RoaringTreemap; 3]) -> UnusedOids {
        let [all_oids, in_last_refused_commit, forgotten] = saved;
        UnusedOids { all_oids, in_last_refused_commit, forgotten }
    }

    pub fn len(&self) -> u64 {
        self.all_oids.len()
    }

    pub fn is_empty(&self) -> bool {
        self.all_oids.is_empty()
    }

    pub fn contains(&self, oid: Oid) -> bool {
        self.all_oids.contains(oid.0)
    }

    pub fn iter(&self) -> impl Iterator<Item = Oid> {
        self.all_oids.iter().map(Oid)
    }

    pub fn oids(&self) -> &RoaringTreemap {
        &self.all_oids
    }

    pub fn add_granted(&mut self, oids: &[Oid]) {
        self.all_oids.extend(oids.iter().map(|oid| oid.0));
    }

    pub fn on_commit_sent(&mut self, records: &[(Oid, Bytes)]) {
        self.forgotten |= std::mem::take(&mut self.in_last_refused_commit);
        for (oid, _) in records {
            self.forgotten.remove(oid.0);
        }
    }

    pub fn on_commit_stored(&mut self, records: &[(Oid, Bytes)]) {
        for (oid, _) in records {
            self.all_oids.remove(oid.0);
        }
    }

    pub fn on_commit_refused(&mut self, records: &[(Oid, Bytes)]) {
        let oids = records.iter().map(|(oid, _)| *oid);
        // The root's oid is not forgotten: a client that asks for any oid must not get it.
        let own = oids.filter(|oid| *oid != Oid::ROOT && self.all_oids.contains(oid.0));
        self.in_last_refused_commit = own.map(|oid| oid.0).collect();
    }

    /// Takes `count` forgotten oids, to give them to the client again; None if there are fewer.
    pub fn take_abandoned(&mut self, count: u32) -> Option<Vec<Oid>> {
        if self.forgotten.len() < u64::from(count) {
            return None;
        }
        let oids: Vec<Oid> = self.forgotten.iter().take(count as usize).map(Oid).collect();
        oids.iter().for_each(|oid| _ = self.forgotten.remove(oid.0));
        Some(oids)
    }
}
