//! Where the bytes of a new base go: into its file, or only into a hash.
//!
//! On a node, the bytes are synced in intervals, since one sync at the end would delay the syncs of commits for
//! seconds. The disk writes one interval while the job prepares the next. So the sync comes just before the next write.

use std::sync::Arc;

use sha1::{Digest, Sha1};

use crate::storage::crc::RunningChecksum;
use crate::storage::{DiskError, DiskFile};
use crate::types::Chain;

const WRITE_BUFFER_BYTES: u64 = 1 << 20;
/// Bytes written between two syncs of a base, on a node that also syncs commits. A commit may wait for this much I/O,
/// and for as much as the clients themselves have written since the last sync. Without that part, a disk with slow
/// syncs would let the clients write more than the job.
const SYNC_INTERVAL_BYTES: u64 = 256 << 10;
/// The same at most, and while nothing is committed. Only the first commit may wait for this much.
const IDLE_SYNC_INTERVAL_BYTES: u64 = 4 << 20;
/// Beside large commits, the job writes up to this much more between two syncs, so that it gains quickly.
const GAIN_BYTES_MAX: u64 = 768 << 10;

/// A large commit widens the following intervals too, each by this fraction less. Small commits wait that long for the
/// large ones anyway.
const COMMITTED_BYTES_DECAY: u64 = 8;

/// The bytes to write before the next sync, if clients have recently committed so many between two syncs.
fn sync_interval_beside(committed_bytes: u64) -> u64 {
    let gain_bytes = GAIN_BYTES_MAX.min(2 * committed_bytes);
    (SYNC_INTERVAL_BYTES + committed_bytes + gain_bytes).min(IDLE_SYNC_INTERVAL_BYTES)
}

/// A file that is written from its beginning to its end.
pub(super) struct PackOutputWriter {
    pub file: Arc<dyn DiskFile>,
    buffer_start_offset: u64,
    buf: Vec<u8>,
    /// Covers each piece after the head, before it is copied into `buf`.
    checksum: RunningChecksum,
    unsynced_bytes: u64,
    sync_interval_bytes: u64,
    /// The most that clients have recently committed between two syncs.
    recently_committed_bytes: u64,
    /// The current file of the node, and its length at the last sync.
    current_file: Option<(Arc<dyn DiskFile>, u64)>,
    /// Nothing was committed since the job began.
    is_idle: bool,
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
            recently_committed_bytes: 0,
            current_file: None,
            is_idle: false,
            second_pass_hash_and_end: None,
        }
    }

    /// Continues a file whose length is `end`.
    pub fn appending(file: Arc<dyn DiskFile>, end: u64) -> PackOutputWriter {
        PackOutputWriter { buffer_start_offset: end, ..PackOutputWriter::new(file) }
    }

    pub fn sync_only_at_end(&mut self) {
        self.sync_interval_bytes = u64::MAX;
        (self.current_file, self.is_idle) = (None, false);
    }

    /// Fits the syncs to the commits that go to `current`. It is idle as long as it has the length `idle_len`.
    pub fn sync_beside_commits(&mut self, current: Arc<dyn DiskFile>, idle_len: u64) {
        let len = current.len().unwrap_or(0);
        self.is_idle = len == idle_len;
        if self.is_idle {
            self.sync_interval_bytes = IDLE_SYNC_INTERVAL_BYTES;
        }
        self.current_file = Some((current, len));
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
        if !self.is_second_pass() {
            self.checksum.push(bytes);
        }
        // A long record must not reach the disk in one piece.
        for piece in bytes.chunks(SYNC_INTERVAL_BYTES as usize) {
            let unsynced_bytes = if self.is_sync_due() { 0 } else { self.unsynced_bytes };
            let unsynced_room = self.sync_interval_bytes - unsynced_bytes;
            if self.buf.len() as u64 >= WRITE_BUFFER_BYTES.min(unsynced_room) {
                self.flush()?;
            }
            self.buf.extend_from_slice(piece);
        }
        Ok(())
    }

    pub fn checksum(&self) -> u32 {
        self.checksum.value()
    }

    /// Writes out the buffer.
    pub fn flush(&mut self) -> Result<(), DiskError> {
        match &mut self.second_pass_hash_and_end {
            Some((hash, _)) => hash.update(&self.buf),
            None => self.write_buffer()?,
        }
        self.buffer_start_offset = self.end();
        self.buf.clear();
        Ok(())
    }

    fn is_sync_due(&self) -> bool {
        self.unsynced_bytes >= self.sync_interval_bytes
    }

    fn write_buffer(&mut self) -> Result<(), DiskError> {
        if self.is_idle && self.take_committed_bytes() > 0 {
            (self.is_idle, self.sync_interval_bytes) = (false, SYNC_INTERVAL_BYTES);
        }
        if self.is_sync_due() {
            self.file.sync()?;
            self.unsynced_bytes = 0;
            if !self.is_idle {
                self.fit_interval_to_commits();
            }
        }
        self.file.write_at(self.buffer_start_offset, &self.buf)?;
        if self.current_file.is_some() && !self.buf.is_empty() {
            self.file.start_writing(self.buffer_start_offset, self.buf.len() as u64);
        }
        self.unsynced_bytes += self.buf.len() as u64;
        Ok(())
    }

    fn fit_interval_to_commits(&mut self) {
        let before = self.recently_committed_bytes;
        let committed_bytes = self.take_committed_bytes().min(IDLE_SYNC_INTERVAL_BYTES);
        self.recently_committed_bytes =
            committed_bytes.max(before - before / COMMITTED_BYTES_DECAY);
        self.sync_interval_bytes = sync_interval_beside(self.recently_committed_bytes);
    }

    /// By how much the current file has changed its length since the last call.
    fn take_committed_bytes(&mut self) -> u64 {
        let Some((current, known_len)) = &mut self.current_file else { return 0 };
        let len = current.len().unwrap_or(0);
        len.abs_diff(std::mem::replace(known_len, len))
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

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;
    use crate::storage::Disk;
    use crate::storage::layer::FileLayer;
    use crate::storage::mem::MemDisk;

    /// Records its length at each sync.
    struct SyncedLengths(Arc<dyn DiskFile>, Mutex<Vec<u64>>);

    impl FileLayer for SyncedLengths {
        fn file(&self) -> &dyn DiskFile {
            &*self.0
        }

        fn on_sync(&self) -> Result<(), DiskError> {
            self.1.lock().unwrap().push(self.0.len()?);
            Ok(())
        }
    }

    #[test]
    fn a_large_commit_widens_the_intervals_for_a_while() {
        let disk = MemDisk::new();
        let current = disk.create("current").unwrap();
        let next = Arc::new(SyncedLengths(disk.create("next").unwrap(), Mutex::new(vec![0])));
        let mut output = PackOutputWriter::new(next.clone());
        output.sync_beside_commits(current.clone(), u64::MAX);
        for piece in 0..3000 {
            if piece == 100 {
                current.write_at(0, &vec![1; 1 << 20]).unwrap();
            }
            output.push(&[2; 16 << 10]).unwrap();
        }
        let lengths = next.1.lock().unwrap();
        let kib = Vec::from_iter(lengths.windows(2).map(|pair| (pair[1] - pair[0]) >> 10));
        assert_eq!(kib[..10], [256, 256, 256, 256, 256, 256, 2048, 1920, 1808, 1712]);
        assert!(kib[6..].is_sorted_by(|a, b| a >= b) && kib[kib.len() - 1] <= 272, "{kib:?}");
    }
}
