//! Where the bytes of a new base go: into its file, or only into a hash.

use std::sync::Arc;

use sha1::{Digest, Sha1};

use crate::storage::crc::RunningChecksum;
use crate::storage::{DiskError, DiskFile};
use crate::types::Chain;

const WRITE_BUFFER_BYTES: u64 = 1 << 20;
/// Bytes written between two syncs of a base, on a node that also syncs commits. A commit may wait for this much I/O.
const SYNC_INTERVAL_BYTES: u64 = 256 << 10;
/// The same while nothing is committed. Only the first commit may wait for this much.
const IDLE_SYNC_INTERVAL_BYTES: u64 = 4 << 20;

/// A file that is written from its beginning to its end.
pub(super) struct PackOutputWriter {
    pub file: Arc<dyn DiskFile>,
    buffer_start_offset: u64,
    buf: Vec<u8>,
    /// Covers each piece after the head, before it is copied into `buf`.
    checksum: RunningChecksum,
    unsynced_bytes: u64,
    sync_interval_bytes: u64,
    /// While nothing is committed: the current file of the node, and its length.
    idle_file: Option<(Arc<dyn DiskFile>, u64)>,
    /// During the second pass of a restore: the hash of its bytes, and the end of the file.
    second_pass_hash_and_end: Option<(Sha1, u64)>,
}

impl PackOutputWriter {
    pub fn new(file: Arc<dyn DiskFile>) -> PackOutputWriter {
        PackOutputWriter {
            file,
            buffer_start_offset: 0,
            buf: Vec::new(),
            checksum: RunningChecksum::new(),
            unsynced_bytes: 0,
            sync_interval_bytes: SYNC_INTERVAL_BYTES,
            idle_file: None,
            second_pass_hash_and_end: None,
        }
    }

    pub fn sync_only_at_end(&mut self) {
        self.sync_interval_bytes = u64::MAX;
        self.idle_file = None;
    }

    /// Syncs in larger pieces for as long as `current` has the length `len`.
    pub fn sync_rarely_until_commit(&mut self, current: Arc<dyn DiskFile>, len: u64) {
        if current.len().is_ok_and(|present| present == len) {
            self.sync_interval_bytes = IDLE_SYNC_INTERVAL_BYTES;
            self.idle_file = Some((current, len));
        }
    }

    pub fn end(&self) -> u64 {
        self.buffer_start_offset + self.buf.len() as u64
    }

    pub fn output_file_bytes(&self) -> u64 {
        self.second_pass_hash_and_end.as_ref().map_or(self.end(), |(_, end)| *end)
    }

    /// Begins the file. The checksum leaves these bytes out, since the length in them is written last.
    pub fn push_head(&mut self, head: &[u8]) {
        self.buf.extend_from_slice(head);
    }

    pub fn push(&mut self, bytes: &[u8]) -> Result<(), DiskError> {
        self.checksum.push(bytes);
        if self.buf.len() as u64 >= WRITE_BUFFER_BYTES.min(self.sync_interval_bytes) {
            self.flush()?;
        }
        self.buf.extend_from_slice(bytes);
        Ok(())
    }

    pub fn checksum(&self) -> u32 {
        self.checksum.value()
    }

    /// Writes out the buffer.
    pub fn flush(&mut self) -> Result<(), DiskError> {
        match &mut self.second_pass_hash_and_end {
            Some((hash, _)) => hash.update(&self.buf),
            None => {
                self.file.write_at(self.buffer_start_offset, &self.buf)?;
                if self.idle_file.is_some() && !self.buf.is_empty() {
                    // The disk works while the next buffer is filled, and the sync has less to wait for.
                    self.file.start_writing(self.buffer_start_offset, self.buf.len() as u64);
                }
                self.unsynced_bytes += self.buf.len() as u64;
            }
        }
        self.buffer_start_offset = self.end();
        self.buf.clear();
        if let Some((current, len)) = self.idle_file.take() {
            self.sync_interval_bytes = SYNC_INTERVAL_BYTES;
            self.sync_rarely_until_commit(current, len);
        }
        // A single sync at the end would occupy the disk for seconds, and delay the syncs of commits.
        if self.unsynced_bytes >= self.sync_interval_bytes {
            self.file.sync()?;
            self.unsynced_bytes = 0;
        }
        Ok(())
    }

    /// After a flush: begins again at offset 0, and only hashes what follows.
    pub fn begin_second_pass(&mut self) {
        self.second_pass_hash_and_end =
            Some((Sha1::new(), std::mem::take(&mut self.buffer_start_offset)));
    }

    pub fn is_second_pass(&self) -> bool {
        self.second_pass_hash_and_end.is_some()
    }

    /// After a flush: returns the hash of the second pass, if there was one. Writing continues at the end of the file.
    pub fn take_second_pass_hash(&mut self) -> Option<Chain> {
        let (hash, end) = self.second_pass_hash_and_end.take()?;
        self.buffer_start_offset = end;
        Some(Chain(hash.finalize().into()))
    }
}
