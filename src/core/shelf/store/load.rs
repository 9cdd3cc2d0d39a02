//! Loads objects, from the file, from memory, or from what another thread has read for this step.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::Shelf;
use crate::replay_log::{self, record_or_replay};
use crate::shelf::ShelfError;
use crate::shelf::index::before::EarlierVersions;
use crate::shelf::store::prefetch::{RecordLocation, UncachedReadRequest, UncachedReadResult};
use crate::shelf::store::record_cache::RecordCache;
use crate::shelf::store::step_reads::MayWaitForDisk;
use crate::storage::DiskError;
use crate::types::{Oid, Seq};

/// Distance between the offsets that `is_cached` probes. It equals the read-ahead of Linux.
const CACHE_PROBE_STRIDE_BYTES: usize = 128 << 10;

impl Shelf {
    /// The record of `oid` as of `indexed`, which begins with its own oid; None if there is no such object.
    pub fn load(&self, oid: Oid) -> Result<Option<Bytes>, ShelfError> {
        self.load_bypassing_record_cache(oid, MayWaitForDisk::Yes)
    }

    /// Like `load`, but fails with `DiskError::NotCached` instead of waiting for the disk. See `prefetch`.
    pub(crate) fn load_cached(&self, oid: Oid) -> Result<Option<Bytes>, ShelfError> {
        let mut kept = None;
        self.with_kept(oid, &mut |record| kept = Some(Bytes::copy_from_slice(record)));
        if kept.is_some() {
            return Ok(kept);
        }
        let loaded = self.load_bypassing_record_cache(oid, MayWaitForDisk::No)?;
        Ok(loaded.inspect(|record| self.record_cache.borrow_mut().put(oid, record)))
    }

    /// Calls `take` with the record if `load_cached` has kept it in memory, which saves a copy.
    pub(crate) fn with_kept(&self, oid: Oid, take: &mut dyn FnMut(&[u8])) {
        if let Some(record) = replay_log::borrowed(self.record_cache.borrow().get(oid)) {
            take(&record);
        }
    }

    /// Empties the record cache of `load_cached`, and limits it to `bytes_max` bytes.
    pub(crate) fn cache_records(&mut self, bytes_max: usize) {
        self.record_cache = RecordCache::new(bytes_max).into();
    }

    fn load_bypassing_record_cache(
        &self,
        oid: Oid,
        wait: MayWaitForDisk,
    ) -> Result<Option<Bytes>, ShelfError> {
        let offset = self.record_offset(oid, wait)?;
        offset.map(|offset| self.load_at(oid, offset, wait)).transpose()
    }

    /// Like `load_cached`, as of transaction `seq`. The outer option is None if that state is no longer known.
    pub(crate) fn load_before(
        &self,
        oid: Oid,
        seq: Seq,
    ) -> Result<Option<Option<Bytes>>, ShelfError> {
        if seq == self.last_visible_seq {
            return self.load_cached(oid).map(Some);
        }
        let Some(before) = self.versions_readable_at(seq) else { return Ok(None) };
        let offset = match before.replaced_offset_as_of(oid, seq) {
            Some(Some(offset)) => Some(offset),
            Some(None) => self.offset_on_disk(oid, MayWaitForDisk::No)?,
            None => self.record_offset(oid, MayWaitForDisk::No)?,
        };
        Ok(Some(offset.map(|offset| self.load_at(oid, offset, MayWaitForDisk::No)).transpose()?))
    }

    /// Whether `load_before` knows the state after this transaction.
    pub(crate) fn knows_state(&self, seq: Seq) -> bool {
        seq == self.last_visible_seq
            || (seq < self.last_visible_seq && self.versions_readable_at(seq).is_some())
    }

    /// The oldest transaction after which `load_before` knows the state.
    pub(crate) fn oldest_known_state(&self) -> Seq {
        let versions = self.earlier_versions.as_ref();
        versions.map_or(self.last_visible_seq, |before| before.oldest_readable_seq())
    }

    fn versions_readable_at(&self, seq: Seq) -> Option<&EarlierVersions> {
        self.earlier_versions.as_ref().filter(|before| before.can_read_state_at(seq))
    }

    /// Whether the object is the same after both transactions. Both states must be known.
    pub fn is_unchanged(&self, oid: Oid, from: Seq, to: Seq) -> bool {
        let Some(before) = &self.earlier_versions else { return true };
        before.replaced_offset_as_of(oid, from) == before.replaced_offset_as_of(oid, to)
    }

    fn load_at(&self, oid: Oid, offset: u64, wait: MayWaitForDisk) -> Result<Bytes, ShelfError> {
        if let Some(record) = self.step_read_cache.take_prefetched_record(oid, offset) {
            return self.suspect_blocks.record_damage_from_result(record);
        }
        let limit = match self.unwritten_appends.front() {
            Some(first) if offset < first.offset => first.offset,
            _ => self.tip.offset,
        };
        let last_indexed_seq = self.last_visible_seq;
        let place = RecordLocation { file_name: &self.name, oid, offset, limit, last_indexed_seq };
        let read = |len| self.read_bytes_for_load(offset, len, limit, wait);
        self.suspect_blocks.record_damage_from_result(place.read_record(read))
    }

    /// Reads at least `len` bytes from `offset`. The file has either all bytes before `limit` or none from `offset` on.
    fn read_bytes_for_load(
        &self,
        offset: u64,
        len: u64,
        limit: u64,
        wait: MayWaitForDisk,
    ) -> Result<Bytes, ShelfError> {
        let in_file = self.unwritten_appends.front().is_none_or(|first| limit <= first.offset);
        let read = || self.step_read_cache.read(&*self.file, offset, len, limit, wait);
        match in_file.then(read).flatten() {
            Some(read) => Ok(read?),
            None => self.read_bytes(offset, len),
        }
    }

    /// Prepares a request for the disk reads that loads of these objects would need, as of transaction `seq` if that
    /// state is known. Another thread executes the request.
    pub(crate) fn prefetch(&self, oids: &[Oid], seq: Seq) -> UncachedReadRequest {
        let before = self.versions_readable_at(seq);
        let place = |oid| match before.and_then(|before| before.replaced_offset_as_of(oid, seq)) {
            Some(place) => place,
            None => record_or_replay(|| self.index.offset_in_memory(oid)),
        };
        let written_end_offset = self.written_end_offset();
        let wanted = oids.iter().map(|oid| (*oid, place(*oid)));
        let in_file = wanted.filter(|(_, at)| at.is_none_or(|at| at < written_end_offset));
        UncachedReadRequest {
            file_name: self.name.clone(),
            file: self.file.clone(),
            offset_map: self.base_offset_map.clone(),
            saved_offsets: self.index.saved_record_offsets().cloned(),
            page_cache_warm_range: 0..0,
            file_version_token: self.file_version_token.clone(),
            written_end_offset,
            last_indexed_seq: self.last_visible_seq,
            wanted_objects: in_file.collect(),
        }
    }

    /// Prepares a prefetch by which another thread brings `range` into the page cache, as far as it is in the file.
    pub(crate) fn prefetch_range(&self, range: Range<u64>) -> UncachedReadRequest {
        UncachedReadRequest {
            page_cache_warm_range: range.start..range.end.min(self.written_end_offset()),
            ..self.prefetch(&[], self.last_visible_seq)
        }
    }

    /// Whether a read of these bytes would not wait for the disk, as far as samples show.
    pub fn is_cached(&self, range: Range<u64>) -> bool {
        let range = range.start..range.end.min(self.written_end_offset());
        let mut samples = range.clone().step_by(CACHE_PROBE_STRIDE_BYTES).chain(range.last());
        !samples.any(|at| {
            matches!(self.file.read_cached(at, &mut [0]), Err(DiskError::NotCached { .. }))
        })
    }

    /// Provides prefetched data for the loads of this step. Ignored if it belongs to another file, or if this one was
    /// cut back since, because the bytes at the same offsets may be different.
    pub(crate) fn add_prefetched(&self, prefetched: UncachedReadResult) {
        let token = &prefetched.file_version_token;
        if record_or_replay(|| Arc::ptr_eq(token, &self.file_version_token)) {
            self.step_read_cache.add_prefetched(prefetched);
        }
    }

    /// `true` begins a step, `false` ends it. In a step, loads may use data that was read earlier in it.
    pub(crate) fn keep_reads(&self, keep: bool) {
        self.step_read_cache.reset_and_set_enabled(keep);
    }

    /// Whether there is such an object as of `indexed`. Does not need the disk.
    pub fn contains(&self, oid: Oid) -> bool {
        record_or_replay(|| self.index.contains(oid))
    }

    fn record_offset(&self, oid: Oid, wait: MayWaitForDisk) -> Result<Option<u64>, ShelfError> {
        match record_or_replay(|| self.index.offset_in_memory(oid)) {
            Some(offset) => Ok(Some(offset)),
            None => self.offset_on_disk(oid, wait),
        }
    }

    /// The offset of the object's record according to the saved index, or else to the base's offset map.
    fn offset_on_disk(&self, oid: Oid, wait: MayWaitForDisk) -> Result<Option<u64>, ShelfError> {
        let prefetched = self.step_read_cache.take_prefetched_offset(oid);
        let read_saved = || Some(self.index.saved_with(oid)?.record_offset(oid, wait).map(Some));
        let saved = || record_or_replay(read_saved);
        let place = prefetched.or_else(saved).unwrap_or_else(|| match wait {
            MayWaitForDisk::Yes => self.base_offset_map.get(oid),
            MayWaitForDisk::No => self.base_offset_map.get_cached(oid),
        });
        Ok(self.suspect_blocks.record_damage_from_result(self.flag_unreadable_index_page(place))?)
    }
}
