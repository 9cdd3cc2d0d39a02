//! Reads a row (a sequence of consecutive pieces) like a file. Each piece is fetched whole and checked.
//!
//! While reads are sequential, more and more pieces are fetched ahead, each on its own thread. So the latency of a
//! request hardly matters, and a short read of the file fetches little.

use std::collections::VecDeque;
use std::panic::resume_unwind;
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, spawn};

use crate::system::{disk_error, lock};
use bytes::Bytes;
use packmaster_core::replica::SourceError;
use packmaster_core::storage::view::{ReadOnlyFileAdapter, ReadableFile};
use packmaster_core::storage::{DiskError, DiskFile};

use super::encoding::NEEDS_IDENTITY_MESSAGE;
use super::names::{FolderName, Piece};
use super::object::{ObjectError, get_piece};
use super::store::Store;

/// Limits of what is fetched ahead: pieces, and their bytes.
const PREFETCH_PIECES_MAX: usize = 64;
const PREFETCH_BYTES_MAX: u64 = 32 << 20;
/// Bytes of already read pieces that stay cached in addition to the last piece, because scans seek back a little.
const CACHED_BYTES_MAX: u64 = 8 << 20;

/// Reads the pieces of a folder as one file, with read-ahead.
#[derive(Clone)]
pub struct Fetcher {
    store: Arc<dyn Store>,
    folder: FolderName,
    file_pieces: Arc<[Piece]>,
    read_ahead: Arc<Mutex<ReadAheadState>>,
}

#[derive(Default)]
struct ReadAheadState {
    /// Consecutive pieces that were read, and the index of the one after them.
    cached_pieces: VecDeque<Option<Bytes>>,
    cached_bytes: u64,
    next_piece_index: usize,
    /// The running fetches of the pieces from `next_piece_index` on.
    prefetch_threads: VecDeque<JoinHandle<Result<Option<Bytes>, ObjectError>>>,
    sequential_read_count: usize,
    verified_count: usize,
    bad_piece: Option<(Piece, ObjectError)>,
    has_failed: bool,
}

impl ReadAheadState {
    fn restart_at(&mut self, next_piece_index: usize) {
        *self = Self { next_piece_index, verified_count: self.verified_count, ..Self::default() };
    }
}

impl Fetcher {
    /// The pieces in `file_pieces` must cover a file from its first byte on, and may overlap.
    pub fn new(store: Arc<dyn Store>, folder: FolderName, file_pieces: Arc<[Piece]>) -> Fetcher {
        Fetcher { store, folder, file_pieces, read_ahead: Arc::default() }
    }

    pub fn len(&self) -> u64 {
        self.file_pieces.last().map_or(0, |piece| piece.to)
    }

    pub fn as_file(&self) -> Arc<dyn DiskFile> {
        Arc::new(ReadOnlyFileAdapter(self.clone()))
    }

    /// Takes the piece that has made a read fail, with its error.
    pub fn take_bad_piece(&self) -> Option<(Piece, ObjectError)> {
        lock(&self.read_ahead).bad_piece.take()
    }

    /// Whether a piece could not be fetched.
    pub fn has_failed(&self) -> bool {
        lock(&self.read_ahead).has_failed
    }

    pub fn verified_pieces(&self) -> &[Piece] {
        &self.file_pieces[..lock(&self.read_ahead).verified_count]
    }

    pub fn read_exact_at(&self, mut offset: u64, mut buf: &mut [u8]) -> Result<(), SourceError> {
        while !buf.is_empty() {
            let nth = self.file_pieces.partition_point(|piece| piece.to <= offset);
            let Some(piece) = self.file_pieces.get(nth) else {
                let folder = &self.folder;
                return Err(SourceError::Refused(format!("{folder} ends before offset {offset}")));
            };
            let needs_key = || SourceError::Refused(NEEDS_IDENTITY_MESSAGE.to_owned());
            let bytes = self.piece_bytes(nth)?.ok_or_else(needs_key)?;
            let bytes = bytes.slice((offset - piece.from) as usize..);
            let (now, later) = buf.split_at_mut(bytes.len().min(buf.len()));
            now.copy_from_slice(&bytes[..now.len()]);
            offset += now.len() as u64;
            buf = later;
        }
        Ok(())
    }

    /// The bytes of the piece with this index; None if it is sound, but encrypted.
    pub fn piece_bytes(&self, nth: usize) -> Result<Option<Bytes>, SourceError> {
        let mut state = lock(&self.read_ahead);
        let first_kept = state.next_piece_index - state.cached_pieces.len();
        if (first_kept..state.next_piece_index).contains(&nth) {
            return Ok(state.cached_pieces[nth - first_kept].clone());
        }
        if nth != state.next_piece_index {
            state.restart_at(nth);
        }
        if self.store.should_prefetch() {
            self.start_prefetches(&mut state);
        }
        let fetched = match state.prefetch_threads.pop_front() {
            Some(fetching) => fetching.join().unwrap_or_else(|panic| resume_unwind(panic)),
            None => self.fetch_piece(&self.file_pieces[nth]),
        };
        let bytes = match fetched {
            Ok(bytes) => bytes,
            Err(error) => {
                state.restart_at(0);
                state.has_failed = true;
                if let ObjectError::Store(error) = error {
                    return Err(error);
                }
                let piece = self.file_pieces[nth];
                let why = format!("{}/{piece} {error}", self.folder);
                state.bad_piece = Some((piece, error));
                return Err(SourceError::Refused(why));
            }
        };
        while state.cached_bytes > CACHED_BYTES_MAX {
            let oldest = state.next_piece_index - state.cached_pieces.len();
            state.cached_pieces.pop_front();
            state.cached_bytes -= self.file_pieces[oldest].len();
        }
        state.cached_bytes += self.file_pieces[nth].len();
        state.cached_pieces.push_back(bytes.clone());
        state.verified_count += usize::from(nth == state.verified_count);
        state.next_piece_index = nth + 1;
        state.sequential_read_count += 1;
        Ok(bytes)
    }

    fn fetch_piece(&self, piece: &Piece) -> Result<Option<Bytes>, ObjectError> {
        Ok(get_piece(&*self.store, &self.folder, piece)?.1)
    }

    fn start_prefetches(&self, state: &mut ReadAheadState) {
        let count = (state.sequential_read_count + 1).min(PREFETCH_PIECES_MAX);
        let wanted = self.file_pieces[state.next_piece_index..].iter().take(count);
        let mut bytes = 0;
        for (nth, piece) in wanted.copied().enumerate() {
            bytes += piece.len();
            if nth > 0 && bytes > PREFETCH_BYTES_MAX {
                return;
            }
            if nth == state.prefetch_threads.len() {
                let shared = self.clone();
                state.prefetch_threads.push_back(spawn(move || shared.fetch_piece(&piece)));
            }
        }
    }
}

impl ReadableFile for Fetcher {
    fn name(&self) -> &str {
        self.folder.as_str()
    }

    fn size(&self) -> Result<u64, DiskError> {
        Ok(self.len())
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.read_exact_at(offset, buf)
            .map_err(|error| disk_error("read", self.name(), std::io::Error::other(error)))
    }
}
