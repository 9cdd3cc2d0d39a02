//! Keeps the newest visible records of recently loaded objects in memory.
//!
//! A load from the file costs a system call and the check of one or two blocks, and for an object of the base the same
//! again for the offset map. A record enters this cache only from such a checked read. It leaves when its object is
//! stored again, when visible transactions are cut off, or when its buffer is the oldest one and is needed again.
//!
//! A hit writes nothing, not even a reference count: a bulk load is bound by the speed of memory, and an atomic
//! operation would wait for the copy of the record before it. So a record that is always in use is read again once per
//! turnover.

use std::collections::VecDeque;

use crate::shelf::index::oid_map::OidMap;
use crate::shelf::transaction::read_be_u64_at;
use crate::types::Oid;

/// The default of `limits.record_cache_bytes_max`.
pub const RECORD_CACHE_BYTES: usize = 32 << 20;
/// Longer records are not kept: each would displace many others, and the system call is a small part of their cost.
const RECORD_BYTES_MAX: usize = 16 << 10;
const BUFFER_BYTES_MAX: usize = 256 << 10;
/// A small cache has shorter buffers, so that it does not lose most of its records at once.
const BUFFERS_MIN: usize = 4;
/// Each record follows its length, as 8 bytes, big-endian. It begins with its oid.
const LEN_BYTES: usize = 8;

/// The cache of records. The default value keeps nothing.
#[derive(Default)]
pub(in crate::shelf) struct RecordCache {
    /// Where the record of an object begins, counted through all buffers that this cache has ever had.
    record_positions: OidMap,
    /// The buffers, oldest first.
    buffers: VecDeque<Vec<u8>>,
    dropped_buffer_count: u64,
    /// The size of each buffer, a power of two.
    bytes_per_buffer: usize,
    buffers_max: usize,
}

impl RecordCache {
    /// An empty cache for at most `bytes_max` bytes of records. Its index needs some bytes more for each.
    pub fn new(bytes_max: usize) -> RecordCache {
        let bytes_per_buffer = 1 << (bytes_max / BUFFERS_MIN).clamp(1, BUFFER_BYTES_MAX).ilog2();
        let buffers_max = bytes_max / bytes_per_buffer;
        RecordCache { bytes_per_buffer, buffers_max, ..RecordCache::default() }
    }

    pub fn get(&self, oid: Oid) -> Option<&[u8]> {
        let place = self.record_positions.get(oid)?;
        let nth_buffer = (place >> self.bytes_per_buffer.ilog2()) - self.dropped_buffer_count;
        let buffer = &self.buffers[nth_buffer as usize];
        Some(record_at(buffer, place as usize & (self.bytes_per_buffer - 1)))
    }

    /// Adds a record to the cache. `record` begins with `oid`, like every record.
    pub fn put(&mut self, oid: Oid, record: &[u8]) {
        let bytes = LEN_BYTES + record.len();
        if record.len() > RECORD_BYTES_MAX || bytes > self.bytes_per_buffer {
            return;
        }
        if self.buffers.back().is_none_or(|newest| newest.len() + bytes > self.bytes_per_buffer) {
            let empty = if self.buffers.len() < self.buffers_max {
                Vec::with_capacity(self.bytes_per_buffer)
            } else {
                self.recycle_oldest_buffer()
            };
            self.buffers.push_back(empty);
        }
        let begins = self.buffer_start_position(self.buffers.len() - 1);
        let newest = self.buffers.back_mut().expect("made above");
        newest.extend((record.len() as u64).to_be_bytes());
        self.record_positions.insert(oid, begins + newest.len() as u64);
        newest.extend_from_slice(record);
    }

    pub fn remove(&mut self, oid: Oid) {
        self.record_positions.remove(oid);
    }

    pub fn clear(&mut self) {
        self.record_positions = OidMap::new();
        self.buffers = VecDeque::new();
    }

    fn buffer_start_position(&self, nth_buffer: usize) -> u64 {
        (self.dropped_buffer_count + nth_buffer as u64) * self.bytes_per_buffer as u64
    }

    /// Forgets the records of the oldest buffer, and returns it empty.
    fn recycle_oldest_buffer(&mut self) -> Vec<u8> {
        let begins = self.buffer_start_position(0);
        let mut oldest = self.buffers.pop_front().expect("a full cache has buffers");
        self.dropped_buffer_count += 1;
        let mut at = LEN_BYTES;
        while at < oldest.len() {
            let record = record_at(&oldest, at);
            let oid = Oid(read_be_u64_at(record, 0).expect("a record begins with its oid"));
            // A later record of the object may be in another place.
            if self.record_positions.get(oid) == Some(begins + at as u64) {
                self.record_positions.remove(oid);
            }
            at += record.len() + LEN_BYTES;
        }
        oldest.clear();
        oldest
    }
}

fn record_at(buffer: &[u8], at: usize) -> &[u8] {
    let len = read_be_u64_at(buffer, at - LEN_BYTES).expect("a record follows its length");
    &buffer[at..at + len as usize]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn record(oid: u64, len: usize, filling: u8) -> Vec<u8> {
        [&oid.to_be_bytes()[..], &vec![filling; len - 8]].concat()
    }

    fn kept(cache: &RecordCache, oids: std::ops::Range<u64>) -> Vec<u64> {
        oids.filter(|oid| cache.get(Oid(*oid)).is_some()).collect()
    }

    #[test]
    fn the_oldest_records_leave_when_their_memory_is_needed() {
        // Two records fill a buffer exactly.
        let mut cache = RecordCache::new(4 * 256);
        (0..8).for_each(|oid| cache.put(Oid(oid), &record(oid, 120, 0)));
        assert_eq!(kept(&cache, 0..9), [0, 1, 2, 3, 4, 5, 6, 7]);
        cache.put(Oid(8), &record(8, 120, 0));
        assert_eq!(kept(&cache, 0..9), [2, 3, 4, 5, 6, 7, 8]);
    }

    #[test]
    fn a_hit_is_always_the_newest_record_and_memory_is_bounded() {
        let (mut cache, mut newest) = (RecordCache::new(3000), BTreeMap::new());
        let mut hits = 0;
        for step in 0..20_000u64 {
            let random = step.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 20;
            let oid = random % 40;
            if step % 1000 == 999 {
                cache.clear();
                newest.clear();
            } else if step % 3 == 0 {
                cache.remove(Oid(oid));
                newest.remove(&oid);
            } else {
                let record = record(oid, 12 + (random >> 8) as usize % 200, step as u8);
                cache.put(Oid(oid), &record);
                assert_eq!(cache.get(Oid(oid)), Some(&record[..]));
                newest.insert(oid, record);
            }
            for oid in kept(&cache, 0..40) {
                assert_eq!(cache.get(Oid(oid)), newest.get(&oid).map(Vec::as_slice));
                hits += 1;
            }
            assert!(cache.buffers.iter().map(Vec::capacity).sum::<usize>() <= 3000);
        }
        assert!(hits > 100_000, "{hits}");
    }

    #[test]
    fn long_records_displace_nothing() {
        for (bytes_max, long) in [(1000, 200), (1 << 20, RECORD_BYTES_MAX + 1)] {
            let mut cache = RecordCache::new(bytes_max);
            cache.put(Oid(1), &record(1, 12, 0));
            cache.put(Oid(2), &record(2, long, 0));
            assert_eq!(kept(&cache, 0..3), [1]);
        }
    }

    #[test]
    fn without_memory_nothing_is_kept() {
        for mut cache in [RecordCache::default(), RecordCache::new(0), RecordCache::new(3)] {
            cache.put(Oid(1), &record(1, 12, 0));
            assert_eq!(cache.get(Oid(1)), None);
        }
    }
}
