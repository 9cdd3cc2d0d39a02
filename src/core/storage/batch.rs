//! Decides how many of the waiting disk tasks share one sync.
//!
//! The core learns of a disk's progress only at the end of a batch. Until then it admits no commit that waits for the
//! disk, and cannot tell a slow disk from one that hangs. So a batch has no more bytes than the disk has lately written
//! in a second. The core divides a long transaction into several tasks for that.

use super::task::DiskTask;

const BATCH_US: u64 = 1_000_000;
/// While the disk keeps up, a batch has at most this many times the least size, since the disk may have become slow.
const FIRST_BATCH_FACTOR: u64 = 4;
/// A batch of less than this fraction of the least size shows only how long a sync takes.
const SHORT_BATCH_FRACTION: u64 = 16;
/// At least this fraction of a batch's time counts for its bytes, since syncs may have become faster.
const BYTES_TIME_FRACTION_MIN: u64 = 8;

/// The greatest batch of a disk that has kept up so far.
pub(crate) fn first_batch_bytes(bytes_min: u64) -> u64 {
    FIRST_BATCH_FACTOR * bytes_min
}

/// The size of the next batch, and the measurements that it depends on.
pub struct BatchLimit {
    bytes_min: u64,
    bytes_max: u64,
    /// The bytes of the batch in progress.
    batch_bytes: u64,
    /// The time of the last short batch. Smaller batches would not save that time.
    sync_us: u64,
}

impl BatchLimit {
    /// A batch may always have `bytes_min`.
    pub fn new(bytes_min: u64) -> BatchLimit {
        let bytes_max = first_batch_bytes(bytes_min);
        BatchLimit { bytes_min, bytes_max, batch_bytes: 0, sync_us: 0 }
    }

    /// Returns how many of the `waiting` tasks the next batch has: at least one, if there is any.
    pub fn begin_batch(&mut self, waiting: &[(u64, DiskTask)]) -> usize {
        self.batch_bytes = 0;
        for (count, (_, task)) in waiting.iter().enumerate() {
            let bytes = self.batch_bytes + task.appended_bytes();
            if count > 0 && bytes > self.bytes_max && !mutant!(DiskBatchUnbounded) {
                return count;
            }
            self.batch_bytes = bytes;
        }
        waiting.len()
    }

    /// The batch has taken `took_us`. `has_kept_up`: it had all tasks that waited at its start.
    pub fn end_batch(&mut self, took_us: u64, has_kept_up: bool) {
        if self.batch_bytes >= self.bytes_min / SHORT_BATCH_FRACTION {
            let bytes_us =
                took_us.saturating_sub(self.sync_us).max(took_us / BYTES_TIME_FRACTION_MIN);
            self.bytes_max = (self.batch_bytes * BATCH_US / bytes_us.max(1)).max(self.bytes_min);
        } else if self.batch_bytes > 0 {
            self.sync_us = took_us;
        }
        if has_kept_up {
            self.bytes_max = self.bytes_max.min(first_batch_bytes(self.bytes_min));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::Disk;
    use crate::storage::mem::MemDisk;

    const PART: usize = 1024;

    /// The numbers of parts in the batches of a transaction of 40 parts, which follows a short one.
    fn batches(sync_us: u64, part_us: u64) -> Vec<usize> {
        let file = MemDisk::default().create("current").unwrap();
        let append = |len| {
            (
                0,
                DiskTask::Append {
                    file: file.clone(),
                    offset: 0,
                    bytes: vec![0; len].into(),
                    note_for: None,
                },
            )
        };
        let mut limit = BatchLimit::new(PART as u64);
        limit.begin_batch(&[append(1)]);
        limit.end_batch(sync_us, true);
        let mut waiting = Vec::from_iter([PART; 40].map(append));
        let mut counts = Vec::new();
        while !waiting.is_empty() {
            let count = limit.begin_batch(&waiting);
            waiting.drain(..count);
            limit.end_batch(sync_us + count as u64 * part_us, waiting.is_empty());
            counts.push(count);
        }
        counts
    }

    #[test]
    fn a_fast_disk_needs_one_more_sync_for_a_long_transaction() {
        assert_eq!(batches(1000, 5000), [4, 36]);
    }

    #[test]
    fn a_slow_disk_gets_what_it_writes_in_a_second() {
        assert_eq!(batches(1000, 100_000), [4, 10, 10, 10, 6]);
        assert_eq!(batches(1000, 3_000_000)[1..], [1; 36]);
    }

    #[test]
    fn slow_syncs_do_not_make_batches_small() {
        assert_eq!(batches(1_500_000, 5000), [4, 21, 15]);
    }
}
