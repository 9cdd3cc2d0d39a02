//! The promise of a voter, which must never be lost.
//!
//! The file `promise` holds it in two copies, in different sectors, each with a checksum. Both are written with one
//! write and one sync. A crash leaves at least one valid copy, of the old or the new promise, and the greater valid one
//! counts. One damaged copy is tolerated; if both are damaged, the node cannot start.
//!
//! The first promise gets its file name only when it is durable, so there is no file without a promise. At a start, the
//! file may be only in the page cache because an earlier sync has failed. So it is written again before it is used. A
//! first start promises epoch 0, which no election has. Therefore a used disk without the file has lost it.

use super::{Disk, DiskError, DiskFile, crc, whole};
use crate::types::Epoch;

/// Name of the file.
pub const NAME: &str = "promise";
const MAGIC: &[u8; 8] = b"PMPROM-1";
/// Distance of the copies in bytes: different sectors on all known disks.
const COPY_DISTANCE_BYTES: usize = 4096;

/// Why a promise cannot be read. Without it, a node must not vote.
#[derive(Debug, thiserror::Error)]
pub enum PromiseError {
    /// The file is missing, or the disk has failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// Neither of the two copies in the file is valid.
    #[error(
        "the file \"promise\" is damaged in both copies: this node cannot know what it has promised"
    )]
    Damaged,
}

/// Reads the promise, and makes it durable. `None` if this disk has never made one.
pub fn read(disk: &dyn Disk) -> Result<Option<Epoch>, PromiseError> {
    if !disk.exists(NAME)? {
        return Ok(None);
    }
    let file = disk.open(NAME)?;
    let promised = greatest_valid_epoch(&*file)?.ok_or(PromiseError::Damaged)?;
    // It may have been read from the page cache, after a process was killed before its sync, or its sync failed.
    if !mutant!(PromiseFromCache) {
        whole::write_again(disk, NAME, &encode_both_copies(promised))?;
    } else {
        file.sync()?;
        disk.sync_dir()?;
    }
    Ok(Some(promised))
}

/// Reads the promise of a stopped node without changing anything. `None` if it is missing or damaged.
pub fn read_without_syncing(disk: &dyn Disk) -> Result<Option<Epoch>, DiskError> {
    if disk.exists(NAME)? { greatest_valid_epoch(&*disk.open(NAME)?) } else { Ok(None) }
}

/// Makes the promise durable.
pub fn write(disk: &dyn Disk, epoch: Epoch) -> Result<(), DiskError> {
    if !disk.exists(NAME)? {
        return replace_file_atomically(disk, epoch);
    }
    let file = disk.open(NAME)?;
    super::reserve::overwrite(disk, &*file, 0, &encode_both_copies(epoch))?;
    file.sync()
}

/// Makes sure that the promise of a running process is still on the disk. True if it was missing or less than `epoch`.
pub(crate) fn rewrite_if_lost(disk: &dyn Disk, epoch: Epoch) -> Result<bool, DiskError> {
    if read_without_syncing(disk)?.is_some_and(|stored| stored >= epoch) {
        return Ok(false);
    }
    replace_file_atomically(disk, epoch)?;
    Ok(true)
}

/// The greater of the valid copies; None if neither is valid.
fn greatest_valid_epoch(file: &dyn DiskFile) -> Result<Option<Epoch>, DiskError> {
    let bytes = whole::read_prefix(file, 2 * COPY_DISTANCE_BYTES as u64)?;
    Ok(bytes.chunks(COPY_DISTANCE_BYTES).filter_map(decode).max())
}

fn replace_file_atomically(disk: &dyn Disk, epoch: Epoch) -> Result<(), DiskError> {
    whole::write(disk, NAME, &encode_both_copies(epoch))
}

fn encode_both_copies(epoch: Epoch) -> Vec<u8> {
    let mut copy = crc::with_checksum([*MAGIC, epoch.0.to_be_bytes()].concat());
    copy.resize(COPY_DISTANCE_BYTES, 0);
    copy.repeat(2)
}

fn decode(copy: &[u8]) -> Option<Epoch> {
    let epoch = crc::strip_checksum(copy.get(..20)?)?.strip_prefix(MAGIC)?;
    Some(Epoch(u64::from_be_bytes(epoch.try_into().ok()?)))
}
