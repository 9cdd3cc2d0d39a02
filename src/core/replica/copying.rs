//! A file of the source while it is copied. Bytes that are copied already are read from the copy, and the others from
//! the source.
//!
//! A scan reads it like any other file. So the bytes are verified in the same pass in which they are copied. New bytes
//! are kept in memory until `write_copy_up_to` says that their transactions are complete, and are then
//! written at once. Therefore the replica never contains a part of a transaction when another program opens it. An
//! unfinished copy has another name, and gets its bytes as they arrive, so that an interruption loses few of them.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::pull::VERIFY_BYTES_PER_STEP;
use super::{FileOffer, SharedSource, SourceError, locked};
use crate::storage::view::{ReadOnlyFileAdapter, ReadableFile};
use crate::storage::{DiskError, DiskFile};

/// Greatest number of bytes that wait in memory, apart from those of a single read. Further bytes are not kept, and are
/// read from the source again.
const PENDING_BYTES_MAX: usize = 64 << 20;

/// A file of the source while it is copied.
pub(super) struct FileCopy {
    source: SharedSource,
    source_offer: FileOffer,
    local_file: Arc<dyn DiskFile>,
    /// No other program opens `local_file`.
    pub is_unfinished_copy: bool,
    progress: Mutex<FileCopyProgress>,
}

/// How far the copy has come.
struct FileCopyProgress {
    /// The copy contains all bytes before this offset.
    written_offset: u64,
    /// The bytes after `written`, as far as they were read.
    unwritten_data: Vec<u8>,
    fetched_bytes: u64,
}

impl FileCopy {
    /// `local_file` contains the first `written` bytes of the source's file.
    pub fn new(
        source: &SharedSource,
        offered: &FileOffer,
        local_file: Arc<dyn DiskFile>,
        written_offset: u64,
    ) -> FileCopy {
        let progress = Mutex::new(FileCopyProgress {
            written_offset,
            unwritten_data: Vec::new(),
            fetched_bytes: 0,
        });
        let (source, source_offer) = (source.clone(), offered.clone());
        FileCopy { source, source_offer, local_file, is_unfinished_copy: false, progress }
    }

    pub fn as_read_only_file(self: &Arc<FileCopy>) -> Arc<dyn DiskFile> {
        Arc::new(ReadOnlyFileAdapter(self.clone()))
    }

    /// No code panics while it holds this lock, so the content of a poisoned lock is valid.
    fn lock_progress(&self) -> MutexGuard<'_, FileCopyProgress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn bytes_fetched(&self) -> u64 {
        self.lock_progress().fetched_bytes
    }

    /// Writes all bytes before `upto` into the copy, in one write if they are in memory. Not durable before `sync`.
    pub fn write_copy_up_to(&self, upto: u64) -> Result<(), DiskError> {
        self.write_up_to(&mut self.lock_progress(), upto)
    }

    fn write_up_to(&self, state: &mut FileCopyProgress, upto: u64) -> Result<(), DiskError> {
        while state.written_offset < upto {
            if state.unwritten_data.is_empty() {
                let len = (upto - state.written_offset).min(PENDING_BYTES_MAX as u64);
                self.fetch_into_pending(state, len as usize)?;
            }
            let len = (state.unwritten_data.len() as u64).min(upto - state.written_offset) as usize;
            self.local_file.write_at(state.written_offset, &state.unwritten_data[..len])?;
            state.unwritten_data.drain(..len);
            state.written_offset += len as u64;
        }
        Ok(())
    }

    /// Reads the next `len` bytes from the source into memory.
    fn fetch_into_pending(
        &self,
        state: &mut FileCopyProgress,
        len: usize,
    ) -> Result<(), DiskError> {
        let pending_len = state.unwritten_data.len();
        let offset = state.written_offset + state.unwritten_data.len() as u64;
        state.unwritten_data.resize(pending_len + len, 0);
        let read = self.read_from_source(offset, &mut state.unwritten_data[pending_len..]);
        match read {
            Ok(()) => state.fetched_bytes += len as u64,
            Err(_) => state.unwritten_data.truncate(pending_len),
        }
        read
    }

    /// Fetches what a read of `from..to` needs, and writes it whenever a step's worth has arrived. One transaction may
    /// be most of the file.
    fn fetch_in_steps(
        &self,
        state: &mut FileCopyProgress,
        from: u64,
        to: u64,
    ) -> Result<(), DiskError> {
        loop {
            let known = state.written_offset + state.unwritten_data.len() as u64;
            if !(from..to).contains(&known) {
                return Ok(());
            }
            if known - state.written_offset >= VERIFY_BYTES_PER_STEP {
                self.write_up_to(state, known)?;
            }
            self.fetch_into_pending(state, (to - known).min(VERIFY_BYTES_PER_STEP) as usize)?;
        }
    }

    fn read_from_source(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        let read =
            locked(&self.source).read(self.source_offer.id, offset, buf, self.source_offer.len);
        read.map_err(|error: SourceError| DiskError::Io {
            verb: "read".into(),
            name: self.source_offer.name.clone(),
            source: std::io::Error::other(error),
        })
    }
}

impl ReadableFile for Arc<FileCopy> {
    fn name(&self) -> &str {
        &self.source_offer.name
    }

    fn size(&self) -> Result<u64, DiskError> {
        Ok(self.source_offer.len)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        let mut state = self.lock_progress();
        let wanted = buf.len() as u64;
        let end = offset.saturating_add(wanted);
        if end > self.source_offer.len {
            return Err(DiskError::Short { name: self.source_offer.name.clone(), offset, wanted });
        }
        if self.is_unfinished_copy {
            self.fetch_in_steps(&mut state, offset, end)?;
        }
        let in_copy = state.written_offset.saturating_sub(offset).min(wanted) as usize;
        let (old, new) = buf.split_at_mut(in_copy);
        if !old.is_empty() {
            self.local_file.read_at(offset, old)?;
        }
        if new.is_empty() {
            return Ok(());
        }
        let known = state.written_offset + state.unwritten_data.len() as u64;
        if end > known && offset <= known && state.unwritten_data.len() < PENDING_BYTES_MAX {
            self.fetch_into_pending(&mut state, (end - known) as usize)?;
        }
        let from = (offset + in_copy as u64 - state.written_offset) as usize;
        match state.unwritten_data.get(from..from + new.len()) {
            Some(bytes) => new.copy_from_slice(bytes),
            // Far beyond the bytes in memory: the scan is searching the rest of the file.
            None => {
                state.fetched_bytes += new.len() as u64;
                self.read_from_source(offset + in_copy as u64, new)?;
            }
        }
        Ok(())
    }
}
