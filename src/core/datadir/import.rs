//! Copies a Durus file into a new data directory.
//!
//! An imported file is sealed before it gets its final name, so a file with that name is always complete. After a crash
//! in between, nothing can be mistaken for a damaged file of the administrator; the copy starts again.
//!
//! The copy is written once, and read and hashed once. This process has written and synced all of it without an error,
//! so it is recorded as synced, and startup does not rewrite it (`storage::again`). A large file also gets its index,
//! so startup does not read it again. Both steps follow the rename: a crash before them only costs time.

use std::io::{self, Read};

use crate::milestones::{self, WholeFilePassKind};
use crate::shelf::{INDEX_BYTES_MIN, ShelfError, VerifiedFile};
use crate::storage::checked::IMPORTED;
use crate::storage::task::{CURRENT, FIRST};
use crate::storage::{Disk, DiskError, disk_space, synced};

const COPY_CHUNK_BYTES: usize = 1 << 20;

/// Why a file was not imported.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The source cannot be read.
    #[error(transparent)]
    Read(#[from] io::Error),
    /// The copy cannot be written.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The copy is not a valid Durus file.
    #[error(transparent)]
    Shelf(#[from] ShelfError),
}

/// Whether the directory has a data file. Then nothing is imported.
pub fn has_data_file(disk: &dyn Disk) -> Result<bool, DiskError> {
    Ok(disk.read_link(CURRENT)?.is_some() || disk.exists(FIRST)?)
}

/// Copies the `len` bytes of a file, appends the seal if it is a plain Durus file, and gives it its final name in one
/// step. Returns the number of copied bytes; None if there is already data.
pub fn import(
    disk: &dyn Disk,
    source: &mut dyn Read,
    len: u64,
) -> Result<Option<u64>, ImportError> {
    import_with_index_threshold(disk, source, len, INDEX_BYTES_MIN)
}

/// Like `import`, but a file gets an index if it has at least `index_bytes_min` bytes.
pub fn import_with_index_threshold(
    disk: &dyn Disk,
    source: &mut dyn Read,
    len: u64,
    index_bytes_min: u64,
) -> Result<Option<u64>, ImportError> {
    if has_data_file(disk)? {
        return Ok(None);
    }
    UnnamedCopy::make(disk, source, len)?.name_with_index_threshold(disk, index_bytes_min).map(Some)
}

/// A sealed and durable copy that does not count as data yet.
pub struct UnnamedCopy(VerifiedFile);

impl UnnamedCopy {
    /// The first step of an import, for a directory without a data file.
    pub fn make(
        disk: &dyn Disk,
        source: &mut dyn Read,
        len: u64,
    ) -> Result<UnnamedCopy, ImportError> {
        let copied = copy_and_seal(disk, source, len).map_err(|error| match error {
            ImportError::Disk(error) => {
                ImportError::Disk(disk_space::note_if_full(disk, error, len))
            }
            other => other,
        });
        copied.map(UnnamedCopy).inspect_err(|_| UnnamedCopy::remove_file(disk))
    }

    /// The second step. Returns the number of copied bytes.
    pub fn name(self, disk: &dyn Disk) -> Result<u64, ImportError> {
        self.name_with_index_threshold(disk, INDEX_BYTES_MIN)
    }

    fn name_with_index_threshold(
        self,
        disk: &dyn Disk,
        index_bytes_min: u64,
    ) -> Result<u64, ImportError> {
        disk.rename(IMPORTED, FIRST)?;
        disk.sync_dir()?;
        match record_synced_and_save_index(disk, &self.0, index_bytes_min) {
            Err(ShelfError::Io(error)) if error.is_failed_sync() => Err(error.into()),
            // The import is complete even if this step fails, for example on a disk that is nearly full.
            _ => Ok(self.0.len_before_adoption),
        }
    }

    /// Removes a copy that has not got its name. If that fails, the next import replaces it.
    pub fn remove_file(disk: &dyn Disk) {
        let _ = disk.remove(IMPORTED);
    }
}

fn record_synced_and_save_index(
    disk: &dyn Disk,
    verified: &VerifiedFile,
    index_bytes_min: u64,
) -> Result<(), ShelfError> {
    let shelf = &verified.opened_shelf.shelf;
    synced::begin(disk, shelf.generation(), shelf.tip().offset)?;
    if shelf.tip().offset >= index_bytes_min { verified.save_index(disk) } else { Ok(()) }
}

/// Creates the sealed and durable copy under a temporary name.
fn copy_and_seal(
    disk: &dyn Disk,
    source: &mut dyn Read,
    len: u64,
) -> Result<VerifiedFile, ImportError> {
    let copy = disk.create(IMPORTED)?;
    let mut chunk = vec![0; COPY_CHUNK_BYTES];
    let mut at = 0;
    loop {
        let read = source.read(&mut chunk)?;
        if read == 0 {
            break;
        }
        // The copy is not verified yet. It is read back and verified before it gets its name.
        copy.write_at(at, &chunk[..read])?;
        copy.start_writing(at, read as u64);
        at += read as u64;
        milestones::report_pass_progress(WholeFilePassKind::Copy, at, len);
    }
    match VerifiedFile::open_or_adopt(disk, IMPORTED) {
        // A killed stock server may have left an incomplete transaction. It stays in the source, which is never
        // changed.
        Err(ShelfError::Torn { offset, .. }) => {
            copy.truncate(offset)?;
            copy.sync()?;
            Ok(VerifiedFile::open_or_adopt(disk, IMPORTED)?)
        }
        verified => Ok(verified?),
    }
}
