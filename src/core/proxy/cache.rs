//! The state that a proxy's sessions read: records as of its position.
//!
//! The cache has only records that are current at that position, and loses each one in the step in which the sessions
//! learn of its change. So it answers exactly like a node's file at the same position. Earlier versions are used by one
//! load and not kept.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use bytes::Bytes;
use lru::LruCache;
use packmaster_proto::proxy::Version;
use roaring::RoaringTreemap;

use super::CacheStatus;
use super::ahead::FetchAheadPlanner;
use crate::durus::{CommittedStateView, ReadError, UncommittedTail};
use crate::types::{Chain, CommitId, Generation, Oid, Seq};

/// Memory overhead of one cache entry in bytes, in addition to its record.
const ENTRY_BYTES: u64 = 128;
/// One record may take at most 1/`SHARE_MAX` of the cache, so that it does not displace all others.
const SHARE_MAX: u64 = 8;

/// How far the feed has come.
#[derive(Clone, Copy, Default)]
pub struct FeedPosition {
    pub seq: Seq,
    pub generation: Generation,
    pub acknowledged: Seq,
    pub has_root: bool,
    /// The chain and commit id of transaction `seq`, if a node has sent them. When the proxy changes its node, the new
    /// node uses them to verify this position.
    pub chain: Option<Chain>,
    pub commit_id: Option<CommitId>,
    /// Earlier positions were not verified, so no commit may be based on them.
    pub proved_from: Seq,
}

/// The answer to one load.
pub struct LoadAnswer {
    pub as_of: Seq,
    pub objects: BTreeMap<Oid, Version>,
    /// The object that cannot be read, and why.
    pub failed: Option<(Oid, String)>,
    /// The only object that was asked for, if the others are fetched ahead.
    pub only: Option<Oid>,
}

/// An LRU cache of object records, limited in bytes.
pub struct ProxyRecordCache {
    /// The records, each with a flag that it was fetched ahead and not used yet. A read changes the LRU order.
    records: RefCell<LruCache<Oid, (Bytes, bool)>>,
    /// None: nothing is fetched ahead.
    ahead: Option<RefCell<FetchAheadPlanner>>,
    bytes: u64,
    bytes_max: u64,
    hits: Cell<u64>,
    misses: Cell<u64>,
}

fn memory(record: &Bytes) -> u64 {
    record.len() as u64 + ENTRY_BYTES
}

impl ProxyRecordCache {
    pub fn new(bytes_max: u64, fetches_ahead: bool) -> ProxyRecordCache {
        ProxyRecordCache {
            ahead: (fetches_ahead && bytes_max > 0).then(RefCell::default),
            records: RefCell::new(LruCache::unbounded()),
            bytes: 0,
            bytes_max,
            hits: Cell::new(0),
            misses: Cell::new(0),
        }
    }

    pub fn contains(&self, oid: Oid) -> bool {
        self.records.borrow().contains(&oid)
    }

    /// The objects to fetch together with `oid`.
    pub fn siblings(&self, oid: Oid) -> Vec<Oid> {
        let Some(ahead) = &self.ahead else { return Vec::new() };
        ahead.borrow_mut().siblings(oid, |oid| self.contains(oid))
    }

    fn note_use(&self, record: &[u8], was_ahead: bool) {
        self.ahead.iter().for_each(|ahead| ahead.borrow_mut().on_used(record, was_ahead));
    }

    pub fn keep(&mut self, arrived: &LoadAnswer) {
        for (oid, Version { record, current }) in &arrived.objects {
            let is_ahead = arrived.only.is_some_and(|only| only != *oid);
            if is_ahead && let Some(ahead) = &mut self.ahead {
                ahead.get_mut().on_fetched(record);
            }
            let current = *current || mutant!(CacheTakesReplaced);
            if current && !record.is_empty() && memory(record) <= self.bytes_max / SHARE_MAX {
                self.bytes += memory(record);
                // A copy, since the record is a part of the link's buffer and would keep all of it.
                let before =
                    self.records.get_mut().put(*oid, (Bytes::copy_from_slice(record), is_ahead));
                self.bytes -= before.map_or(0, |(record, _)| memory(&record));
            }
        }
        while self.bytes > self.bytes_max {
            let oldest = self.records.get_mut().pop_lru();
            let (_, (record, _)) = oldest.expect("the bytes are those of records");
            self.bytes -= memory(&record);
        }
    }

    pub fn remove(&mut self, oid: Oid) {
        self.bytes -= self.records.get_mut().pop(&oid).map_or(0, |(record, _)| memory(&record));
    }

    pub fn remove_all(&mut self, oids: &RoaringTreemap) {
        let cached = self.records.get_mut().iter().map(|(oid, _)| *oid);
        let gone: Vec<Oid> = cached.filter(|oid| oids.contains(oid.0)).collect();
        gone.into_iter().for_each(|oid| self.remove(oid));
    }

    pub fn clear(&mut self) {
        self.records.get_mut().clear();
        self.bytes = 0;
    }

    pub fn status(&self) -> CacheStatus {
        let objects = self.records.borrow().len() as u64;
        let hits = self.hits.get();
        let misses = self.misses.get();
        CacheStatus { objects, bytes: self.bytes, bytes_max: self.bytes_max, hits, misses }
    }
}

/// The state that a session reads: the proxy's position, its cache, and the answer to a load that has just arrived.
pub struct SessionCacheView<'a> {
    pub position: FeedPosition,
    pub cache: &'a ProxyRecordCache,
    pub arrived: Option<&'a LoadAnswer>,
    pub allows_local_sync: bool,
}

impl SessionCacheView<'_> {
    fn arrived(
        &self,
        oid: Oid,
        fits: impl Fn(&Version) -> bool,
    ) -> Result<Option<Bytes>, ReadError> {
        let arrived = self.arrived.ok_or(ReadError::NotCached)?;
        if let Some((_, why)) = arrived.failed.as_ref().filter(|(of, _)| *of == oid) {
            return Err(ReadError::Failed(why.clone()));
        }
        let version = arrived.objects.get(&oid).filter(|version| fits(version));
        let version = version.ok_or(ReadError::NotCached)?;
        self.cache.misses.update(|count| count + 1);
        // A bulk load names all the objects that it wants, so it does not feed fetching ahead.
        if arrived.only.is_some() || arrived.objects.len() == 1 {
            self.cache.note_use(&version.record, false);
        }
        Ok(Some(version.record.clone()).filter(|record| !record.is_empty()))
    }
}

impl CommittedStateView for SessionCacheView<'_> {
    fn load(&self, oid: Oid) -> Result<Option<Bytes>, ReadError> {
        self.arrived(oid, |version| version.current).or_else(|unread| {
            let take =
                |(record, is_ahead): &mut (Bytes, bool)| (record.clone(), std::mem::take(is_ahead));
            let (record, was_ahead) =
                self.cache.records.borrow_mut().get_mut(&oid).map(take).ok_or(unread)?;
            if was_ahead {
                self.cache.note_use(&record, true);
            }
            self.cache.hits.update(|count| count + 1);
            Ok(Some(record))
        })
    }

    fn load_before(&self, oid: Oid, seq: Seq) -> Result<Option<Option<Bytes>>, ReadError> {
        if self.arrived.is_some_and(|answer| answer.as_of != seq) {
            Ok(None)
        } else {
            self.arrived(oid, |_| true).map(Some)
        }
    }

    fn applied(&self) -> Seq {
        self.position.seq
    }

    fn acknowledged(&self) -> Seq {
        self.position.acknowledged
    }

    fn has_root(&self) -> bool {
        self.position.has_root
    }

    fn ahead(&self) -> Option<UncommittedTail> {
        None
    }

    fn allows_local_sync(&self) -> bool {
        self.allows_local_sync
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_read_record_makes_space_and_a_large_one_is_not_kept() {
        let mut cache = ProxyRecordCache::new(8 * (ENTRY_BYTES + 100), false);
        let keep = |cache: &mut ProxyRecordCache, oid, len| {
            let objects =
                [(Oid(oid), Version { record: vec![1; len].into(), current: true })].into();
            cache.keep(&LoadAnswer { as_of: Seq(1), objects, failed: None, only: None });
        };
        [0, 1, 2, 3, 4, 5, 6, 7, 7].into_iter().for_each(|oid| keep(&mut cache, oid, 100));
        SessionCacheView {
            position: FeedPosition::default(),
            cache: &cache,
            arrived: None,
            allows_local_sync: false,
        }
        .load(Oid(0))
        .unwrap();
        keep(&mut cache, 8, 100);
        keep(&mut cache, 9, 101);
        assert_eq!(Vec::from_iter((0..10).filter(|oid| !cache.contains(Oid(*oid)))), [1, 9]);
        assert_eq!(cache.status().bytes, cache.bytes_max);
    }
}
