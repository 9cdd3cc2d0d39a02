//! A disk of a limited size. Its free space follows the bytes that are stored, and a write that does not fit fails.
//!
//! A file takes as many bytes as it is long, for as long as it has a name. Names and links take no space.

use super::{DiskState, Entry};

/// The size of a disk, and how much of it another program uses.
#[derive(Clone, Copy)]
pub(super) struct Capacity {
    bytes: u64,
    foreign_bytes: u64,
    /// The part of `foreign_bytes` that the disk still reports as free.
    unreported_bytes: u64,
}

impl DiskState {
    /// Limits the disk to `bytes`, or removes the limit. What is stored stays, even if it is more.
    pub fn set_capacity(&mut self, bytes: Option<u64>) {
        self.troubles.capacity =
            bytes.map(|bytes| Capacity { bytes, foreign_bytes: 0, unreported_bytes: 0 });
        self.troubles.was_short |= bytes.is_some();
    }

    /// Another program takes all free space but `left_bytes`. A disk without a capacity does not change.
    pub fn fill(&mut self, left_bytes: u64) {
        let free_bytes = self.capacity_left().unwrap_or(0);
        if let Some(capacity) = &mut self.troubles.capacity {
            capacity.foreign_bytes += free_bytes.saturating_sub(left_bytes);
        }
    }

    /// Like `fill(0)`, but the reported free space stays as it is.
    pub fn fill_unreported(&mut self) {
        let free_bytes = self.capacity_left().unwrap_or(0);
        if let Some(capacity) = &mut self.troubles.capacity {
            capacity.foreign_bytes += free_bytes;
            capacity.unreported_bytes += free_bytes;
        }
    }

    pub(super) fn reported_capacity_left(&self) -> Option<u64> {
        Some(self.capacity_left()? + self.troubles.capacity?.unreported_bytes)
    }

    /// The other program removes its files.
    pub fn remove_foreign_files(&mut self) {
        if let Some(capacity) = &mut self.troubles.capacity {
            capacity.foreign_bytes = 0;
            capacity.unreported_bytes = 0;
        }
    }

    /// The length of all files that have a name.
    pub fn stored_bytes(&self) -> u64 {
        let length = |entry: &Entry| match entry {
            Entry::File(number) => self.inodes.get(number).map_or(0, |inode| inode.written.len()),
            Entry::Link(_) => 0,
        };
        self.names.values().map(length).sum::<usize>() as u64
    }

    /// The free bytes of a disk with a capacity; None if it has none.
    pub fn capacity_left(&self) -> Option<u64> {
        let capacity = self.troubles.capacity?;
        Some(capacity.bytes.saturating_sub(capacity.foreign_bytes + self.stored_bytes()))
    }

    /// The part of a write that fits, if not all of it does. The file is `len` bytes long.
    pub(super) fn fitting_part<'a>(
        &mut self,
        len: usize,
        offset: usize,
        data: &'a [u8],
    ) -> Option<&'a [u8]> {
        let end_max = len + self.capacity_left()? as usize;
        if offset + data.len() <= end_max {
            return None;
        }
        self.troubles.hurt = Some("no space");
        Some(&data[..end_max.saturating_sub(offset)])
    }
}
