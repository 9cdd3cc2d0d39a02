//! Copies a Durus file into a new data directory.
//!
//! An imported file gets its seal before it gets its name. So under that name there is a complete file or none. After a
//! crash in between, nothing can be mistaken for a damaged file of the administrator; the copy starts again.

use std::io::{self, Read};

use crate::milestones::{self, Pass};
use crate::shelf::{self, Shelf, ShelfError};
use crate::storage::checked::IMPORTED;
use crate::storage::task::{CURRENT, FIRST};
use crate::storage::{Disk, DiskError, disk_space};

const CHUNK_BYTES: usize = 1 << 20;

/// Why a file was not imported.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The source cannot be read.
    #[error(transparent)]
    Read(#[from] io::Error),
    /// The copy cannot be written.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The copy is no sound Durus file.
    #[error(transparent)]
    Shelf(#[from] ShelfError),
}

/// Whether the directory has a data file. Then nothing is imported.
pub fn has_data(disk: &dyn Disk) -> Result<bool, DiskError> {
    Ok(disk.read_link(CURRENT)?.is_some() || disk.exists(FIRST)?)
}

/// Copies the `len` bytes of a file, appends the seal if it is a plain Durus file, and gives it its final name in one
/// step. Returns the number of copied bytes; None if there is already data.
pub fn import(
    disk: &dyn Disk,
    source: &mut dyn Read,
    len: u64,
) -> Result<Option<u64>, ImportError> {
    if has_data(disk)? {
        return Ok(None);
    }
    let copied = copy_in(disk, source, len).map_err(|error| match error {
        ImportError::Disk(error) => ImportError::Disk(disk_space::missed(disk, error, len)),
        other => other,
    });
    if copied.is_err() {
        // The partial copy would be in the way of the next attempt.
        let _ = disk.remove(IMPORTED);
    }
    let at = copied?;
    disk.rename(IMPORTED, FIRST)?;
    disk.sync_dir()?;
    Ok(Some(at))
}

/// Creates the sealed copy under a temporary name. Returns the number of copied bytes.
fn copy_in(disk: &dyn Disk, source: &mut dyn Read, len: u64) -> Result<u64, ImportError> {
    let copy = disk.create(IMPORTED)?;
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut at = 0;
    loop {
        let read = source.read(&mut chunk)?;
        if read == 0 {
            break;
        }
        // The copy is not verified yet. It is read back and verified before it gets its name.
        copy.write_at(at, &chunk[..read])?;
        at += read as u64;
        milestones::passed(Pass::Copy, at, len);
    }
    copy.sync()?;
    drop(copy);
    match Shelf::open(disk, IMPORTED) {
        Ok(_) => {}
        Err(ShelfError::Plain { .. }) => at = seal(disk, at)?,
        Err(error) => return Err(error.into()),
    }
    Ok(at)
}

/// Appends the seal to a copy of `len` bytes of a plain file. An incomplete transaction, which a killed stock server
/// may have left, is cut off; it stays in the source, which is never changed. Returns the length before the seal.
fn seal(disk: &dyn Disk, len: u64) -> Result<u64, ImportError> {
    let sealed = match shelf::adopt(disk, IMPORTED) {
        Err(ShelfError::Torn { offset, .. }) => {
            let copy = disk.open(IMPORTED)?;
            copy.truncate(offset)?;
            copy.sync()?;
            drop(copy);
            shelf::adopt(disk, IMPORTED).map(|_| offset)
        }
        adopted => adopted.map(|_| len),
    };
    Ok(sealed?)
}
