//! Reads a row of pieces like a file. Each piece is fetched whole and checked.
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
use super::row::{Row, RowError, RowPieces};
use super::store::Store;

/// Limits of what is fetched ahead: pieces, and their bytes.
const PREFETCH_PIECES_MAX: usize = 64;
const PREFETCH_BYTES_MAX: u64 = 32 << 20;
/// Bytes of already read pieces that stay cached in addition to the last piece, because scans seek back a little.
const CACHED_BYTES_MAX: u64 = 8 << 20;
/// About what a cached piece takes beside its bytes.
const CACHED_PIECE_OVERHEAD_BYTES: u64 = 512;

/// The bytes of a piece; None if it is sound, but encrypted.
type PieceBytes = Option<Bytes>;
type Fetching = JoinHandle<Result<PieceBytes, ObjectError>>;

/// Reads the pieces of a folder as one file, with read-ahead.
#[derive(Clone)]
pub struct Fetcher {
    store: Arc<dyn Store>,
    folder: FolderName,
    len: u64,
    /// A file that may have some of the pieces at their offsets. Those are not fetched.
    local_copy: Option<Arc<dyn DiskFile>>,
    state: Arc<Mutex<FetcherState>>,
}

struct FetcherState {
    /// Continues after the pieces in `window`.
    pieces: RowPieces,
    window: Window,
    /// This piece and all before it have been read.
    last_verified: Option<Piece>,
    bad_piece: Option<(Piece, ObjectError)>,
    has_failed: bool,
}

/// Consecutive pieces: first those that were read, then those that come next.
#[derive(Default)]
struct Window {
    cached: VecDeque<(Piece, PieceBytes)>,
    cached_bytes: u64,
    ahead: VecDeque<(Piece, Option<Fetching>)>,
    sequential_read_count: usize,
}

impl Window {
    fn cached_at(&self, offset: u64) -> Option<&(Piece, PieceBytes)> {
        let nth = self.cached.partition_point(|(piece, _)| piece.to <= offset);
        self.cached.get(nth).filter(|(piece, _)| piece.from <= offset)
    }

    fn is_next(&self, offset: u64) -> bool {
        match (self.ahead.front(), self.cached.back()) {
            (Some((next, _)), _) => (next.from..next.to).contains(&offset),
            (None, last) => last.is_some_and(|(last, _)| last.to == offset),
        }
    }

    fn add_read(&mut self, piece: Piece, bytes: PieceBytes) {
        while self.cached_bytes > CACHED_BYTES_MAX
            && let Some((oldest, _)) = self.cached.pop_front()
        {
            self.cached_bytes -= oldest.len() + CACHED_PIECE_OVERHEAD_BYTES;
        }
        self.cached_bytes += piece.len() + CACHED_PIECE_OVERHEAD_BYTES;
        self.cached.push_back((piece, bytes));
        self.sequential_read_count += 1;
    }
}

impl Fetcher {
    pub fn new(store: &Arc<dyn Store>, folder: &FolderName, row: &Row) -> Fetcher {
        let state = FetcherState {
            pieces: RowPieces::new(store, folder, row, 0),
            window: Window::default(),
            last_verified: None,
            bad_piece: None,
            has_failed: false,
        };
        let state = Arc::new(Mutex::new(state));
        Fetcher {
            store: store.clone(),
            folder: folder.clone(),
            len: row.end(),
            local_copy: None,
            state,
        }
    }

    pub fn with_local_copy(self, local_copy: Option<Arc<dyn DiskFile>>) -> Fetcher {
        Fetcher { local_copy, ..self }
    }

    fn fetch(&self, piece: &Piece) -> Result<PieceBytes, ObjectError> {
        let local = self.local_copy.as_ref().and_then(|copy| {
            let mut bytes = vec![0; piece.len() as usize];
            (copy.read_at(piece.from, &mut bytes).is_ok() && piece.matches_bytes(&bytes))
                .then_some(bytes)
        });
        match local {
            Some(bytes) => Ok(Some(bytes.into())),
            None => Ok(get_piece(&*self.store, &self.folder, piece)?.1),
        }
    }

    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn as_file(&self) -> Arc<dyn DiskFile> {
        Arc::new(ReadOnlyFileAdapter(self.clone()))
    }

    /// Takes the piece that has made a read fail, with its error.
    pub fn take_bad_piece(&self) -> Option<(Piece, ObjectError)> {
        lock(&self.state).bad_piece.take()
    }

    /// Whether a piece could not be fetched.
    pub fn has_failed(&self) -> bool {
        lock(&self.state).has_failed
    }

    /// The piece up to which all have been read.
    pub fn last_verified_piece(&self) -> Option<Piece> {
        lock(&self.state).last_verified
    }

    /// Counts the row as verified up to this piece.
    pub fn set_last_verified_piece(&self, piece: Option<Piece>) {
        lock(&self.state).last_verified = piece;
    }

    pub fn read_exact_at(&self, mut offset: u64, mut buf: &mut [u8]) -> Result<(), SourceError> {
        while !buf.is_empty() {
            let (piece, bytes) = self.piece_at(offset)?;
            let needs_key = || SourceError::Refused(NEEDS_IDENTITY_MESSAGE.to_owned());
            let bytes = bytes.ok_or_else(needs_key)?.slice((offset - piece.from) as usize..);
            let (now, later) = buf.split_at_mut(bytes.len().min(buf.len()));
            now.copy_from_slice(&bytes[..now.len()]);
            offset += now.len() as u64;
            buf = later;
        }
        Ok(())
    }

    /// The piece that has the byte at `offset`.
    pub fn piece_at(&self, offset: u64) -> Result<(Piece, PieceBytes), SourceError> {
        let state = &mut *lock(&self.state);
        if let Some(cached) = state.window.cached_at(offset) {
            return Ok(cached.clone());
        }
        if !state.window.is_next(offset) {
            state.window = Window::default();
            state.pieces.seek(offset);
        }
        match self.look_ahead(state) {
            Ok(()) => {}
            Err(RowError::Gone(piece)) => {
                return Err(self.fail(state, piece, ObjectError::Missing));
            }
            Err(RowError::Store(error)) => {
                (state.window, state.has_failed) = (Window::default(), true);
                return Err(error);
            }
        }
        let next = state.window.ahead.pop_front().filter(|(piece, _)| piece.from <= offset);
        let Some((piece, fetching)) = next else {
            state.window = Window::default();
            let folder = &self.folder;
            return Err(SourceError::Refused(format!("{folder} has no byte at offset {offset}")));
        };
        let fetched = match fetching {
            Some(fetching) => fetching.join().unwrap_or_else(|panic| resume_unwind(panic)),
            None => self.fetch(&piece),
        };
        let bytes = fetched.map_err(|error| self.fail(state, piece, error))?;
        state.window.add_read(piece, bytes.clone());
        let verified_end = state.last_verified.map_or(0, |last| last.to);
        if self.local_copy.is_none() && (piece.from..piece.to).contains(&verified_end) {
            state.last_verified = Some(piece);
        }
        Ok((piece, bytes))
    }

    fn fail(&self, state: &mut FetcherState, piece: Piece, error: ObjectError) -> SourceError {
        (state.window, state.has_failed) = (Window::default(), true);
        if let ObjectError::Store(error) = error {
            return error;
        }
        let why = format!("{}/{piece} {error}", self.folder);
        state.bad_piece = Some((piece, error));
        SourceError::Refused(why)
    }

    /// Finds the next piece, unless the row has ended, and begins to fetch as many as are worth it.
    fn look_ahead(&self, state: &mut FetcherState) -> Result<(), RowError> {
        let FetcherState { pieces, window: Window { ahead, sequential_read_count, .. }, .. } =
            state;
        let prefetches = self.store.should_prefetch();
        let count =
            if prefetches { (*sequential_read_count + 1).min(PREFETCH_PIECES_MAX) } else { 1 };
        let mut bytes: u64 = ahead.iter().map(|(piece, _)| piece.len()).sum();
        while ahead.len() < count
            && bytes < PREFETCH_BYTES_MAX
            && let Some(piece) = pieces.next_piece()?
        {
            bytes += piece.len();
            let shared = self.clone();
            ahead.push_back((piece, prefetches.then(|| spawn(move || shared.fetch(&piece)))));
        }
        Ok(())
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
