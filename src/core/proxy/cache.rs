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
use crate::durus::{
    ClientPosition, CommittedStateView, REMOVAL_MARKER_OID, ReadError, UncommittedTail,
};
use crate::types::{Chain, CommitId, Generation, Oid, Seq};

/// Memory overhead of one cache entry in bytes, in addition to its record.
const ENTRY_OVERHEAD_BYTES: u64 = 128;
/// One record may take at most 1/`CACHE_TO_RECORD_RATIO_MIN` of the cache, so that it does not displace all others.
const CACHE_TO_RECORD_RATIO_MIN: u64 = 8;

/// How far the feed has come.
#[derive(Clone, Copy, Default)]
pub struct FeedPosition {
    pub seq: Seq,
    pub generation: Generation,
    pub acknowledgeable_seq: Seq,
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
    pub as_of_seq: Seq,
    pub objects: BTreeMap<Oid, Version>,
    /// The object that cannot be read, and why.
    pub unreadable_object: Option<(Oid, String)>,
    /// The only object that was asked for, if the others are fetched ahead.
    pub sole_requested_oid: Option<Oid>,
}

/// An LRU cache of object records, limited in bytes.
pub struct ProxyRecordCache {
    /// The records, each with a flag that it was fetched ahead and not used yet. A read changes the LRU order.
    records: RefCell<LruCache<Oid, (Bytes, bool)>>,
    /// None: nothing is fetched ahead.
    fetch_ahead_planner: Option<RefCell<FetchAheadPlanner>>,
    used_bytes: u64,
    bytes_max: u64,
    hits: Cell<u64>,
    misses: Cell<u64>,
}

fn entry_memory_bytes(record: &Bytes) -> u64 {
    record.len() as u64 + ENTRY_OVERHEAD_BYTES
}

impl ProxyRecordCache {
    pub fn new(bytes_max: u64) -> ProxyRecordCache {
        ProxyRecordCache {
            fetch_ahead_planner: (bytes_max > 0).then(RefCell::default),
            records: RefCell::new(LruCache::unbounded()),
            used_bytes: 0,
            bytes_max,
            hits: Cell::new(0),
            misses: Cell::new(0),
        }
    }

    pub fn contains(&self, oid: Oid) -> bool {
        self.records.borrow().contains(&oid)
    }

    /// The objects to fetch together with `oid`.
    pub fn oids_to_fetch_ahead_with(&self, oid: Oid) -> Vec<Oid> {
        let Some(ahead) = &self.fetch_ahead_planner else { return Vec::new() };
        ahead.borrow_mut().choose_oids_to_fetch_with(oid, |oid| self.contains(oid))
    }

    fn report_use_to_planner(&self, record: &[u8], was_ahead: bool) {
        let Some(planner) = &self.fetch_ahead_planner else { return };
        planner.borrow_mut().on_record_first_used(record, was_ahead);
    }

    pub fn insert_loaded_records(&mut self, arrived: &LoadAnswer) {
        for (oid, Version { record, current }) in &arrived.objects {
            let is_ahead = arrived.sole_requested_oid.is_some_and(|only| only != *oid);
            if is_ahead && let Some(ahead) = &mut self.fetch_ahead_planner {
                ahead.get_mut().charge_for_fetched_record(record);
            }
            let current = *current || mutant!(CacheTakesReplaced);
            let bytes = entry_memory_bytes(record);
            let fits = bytes <= self.bytes_max / CACHE_TO_RECORD_RATIO_MIN;
            if current && fits && !record.is_empty() && *oid != REMOVAL_MARKER_OID {
                self.used_bytes += bytes;
                // A copy, since the record is a part of the link's buffer and would keep all of it.
                let before =
                    self.records.get_mut().put(*oid, (Bytes::copy_from_slice(record), is_ahead));
                self.used_bytes -= before.map_or(0, |(record, _)| entry_memory_bytes(&record));
            }
        }
        while self.used_bytes > self.bytes_max {
            let oldest = self.records.get_mut().pop_lru();
            let (_, (record, _)) = oldest.expect("the bytes are those of records");
            self.used_bytes -= entry_memory_bytes(&record);
        }
    }

    pub fn remove(&mut self, oid: Oid) {
        self.used_bytes -=
            self.records.get_mut().pop(&oid).map_or(0, |(record, _)| entry_memory_bytes(&record));
    }

    pub fn remove_oids(&mut self, oids: &RoaringTreemap) {
        let cached = self.records.get_mut().iter().map(|(oid, _)| *oid);
        let gone: Vec<Oid> = cached.filter(|oid| oids.contains(oid.0)).collect();
        gone.into_iter().for_each(|oid| self.remove(oid));
    }

    pub fn clear(&mut self) {
        self.records.get_mut().clear();
        self.used_bytes = 0;
    }

    pub fn status(&self) -> CacheStatus {
        let objects = self.records.borrow().len() as u64;
        let hits = self.hits.get();
        let misses = self.misses.get();
        CacheStatus { objects, bytes: self.used_bytes, bytes_max: self.bytes_max, hits, misses }
    }
}

/// The state that a session reads: the proxy's position, its cache, and the answer to a load that has just arrived.
pub struct SessionCacheView<'a> {
    pub position: FeedPosition,
    pub cache: &'a ProxyRecordCache,
    pub load_answer: Option<&'a LoadAnswer>,
    pub allows_local_sync: bool,
}

impl SessionCacheView<'_> {
    fn record_from_load_answer(
        &self,
        oid: Oid,
        fits: impl Fn(&Version) -> bool,
    ) -> Result<Option<Bytes>, ReadError> {
        let arrived = self.load_answer.ok_or(ReadError::NotCached)?;
        if let Some((_, why)) = arrived.unreadable_object.as_ref().filter(|(of, _)| *of == oid) {
            return Err(ReadError::Failed(why.clone()));
        }
        let version = arrived.objects.get(&oid).filter(|version| fits(version));
        let version = version.ok_or(ReadError::NotCached)?;
        self.cache.misses.update(|count| count + 1);
        // A bulk load names all the objects that it wants, so it does not feed fetching ahead.
        if arrived.sole_requested_oid.is_some() || arrived.objects.len() == 1 {
            self.cache.report_use_to_planner(&version.record, false);
        }
        Ok(Some(version.record.clone()).filter(|record| !record.is_empty()))
    }
}

impl CommittedStateView for SessionCacheView<'_> {
    fn load(&self, oid: Oid) -> Result<Option<Bytes>, ReadError> {
        self.record_from_load_answer(oid, |version| version.current).or_else(|unread| {
            let take =
                |(record, is_ahead): &mut (Bytes, bool)| (record.clone(), std::mem::take(is_ahead));
            let (record, was_ahead) =
                self.cache.records.borrow_mut().get_mut(&oid).map(take).ok_or(unread)?;
            if was_ahead {
                self.cache.report_use_to_planner(&record, true);
            }
            self.cache.hits.update(|count| count + 1);
            Ok(Some(record))
        })
    }

    fn load_as_of_seq(&self, oid: Oid, seq: Seq) -> Result<Option<Option<Bytes>>, ReadError> {
        if self.load_answer.is_some_and(|answer| answer.as_of_seq != seq) {
            Ok(None)
        } else {
            self.record_from_load_answer(oid, |_| true).map(Some)
        }
    }

    fn load_removals_since(&self, _: ClientPosition) -> Result<Option<Bytes>, ReadError> {
        let answer = self.load_answer.and_then(|answer| answer.objects.get(&REMOVAL_MARKER_OID));
        let record = &answer.ok_or(ReadError::NotCached)?.record;
        Ok((!record.is_empty()).then(|| record.clone()))
    }

    fn visible_seq(&self) -> Seq {
        self.position.seq
    }

    fn acknowledgeable_seq(&self) -> Seq {
        self.position.acknowledgeable_seq
    }

    fn has_root(&self) -> bool {
        self.position.has_root
    }

    fn uncommitted_tail(&self) -> Option<UncommittedTail> {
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
        let mut cache = ProxyRecordCache::new(8 * (ENTRY_OVERHEAD_BYTES + 100));
        let keep = |cache: &mut ProxyRecordCache, oid, len| {
            let objects =
                [(Oid(oid), Version { record: vec![1; len].into(), current: true })].into();
            cache.insert_loaded_records(&LoadAnswer {
                as_of_seq: Seq(1),
                objects,
                unreadable_object: None,
                sole_requested_oid: None,
            });
        };
        [0, 1, 2, 3, 4, 5, 6, 7, 7].into_iter().for_each(|oid| keep(&mut cache, oid, 100));
        SessionCacheView {
            position: FeedPosition::default(),
            cache: &cache,
            load_answer: None,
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
