//! Writes existing bytes again, to make them durable after a failed sync.
//!
//! After a failed write-back, the page cache contains bytes that are not on the disk, and marks them as clean (see
//! `synced`). Writing the same bytes to the same place makes them dirty. Then the next sync writes them or fails. After
//! a crash in between, each place still holds either its old bytes or the same ones. The length is set again as well,
//! because it may have been changed.
//!
//! Only verified bytes are written again, so that damage is not written back. The readers of small files check the same
//! bytes that they then write. In the data file, each block was vouched for when its chain was verified. If a second
//! read returns other bytes, the write ends with an error (`checked`).

use super::{Disk, DiskError, DiskFile, reserve};
use crate::milestones::{self, WholeFilePassKind};

const REWRITE_CHUNK_BYTES: u64 = 1 << 20;

/// Rewrites everything from `from` to `end`, which is the end of the file, and syncs. These bytes must have been
/// verified by a chain before. The file checks its reads, so reading different bytes is an error. Returns the number
/// of written bytes.
pub fn rewrite_and_sync_range(file: &dyn DiskFile, from: u64, end: u64) -> Result<u64, DiskError> {
    let mut bytes = vec![0; REWRITE_CHUNK_BYTES.min(end.saturating_sub(from)) as usize];
    let mut at = from;
    while at < end {
        let piece =
            &mut bytes[..(REWRITE_CHUNK_BYTES - at % REWRITE_CHUNK_BYTES).min(end - at) as usize];
        file.read_at(at, piece)?;
        if !mutant!(BelievedFromCache) {
            file.write_at(at, piece)?;
        }
        at += piece.len() as u64;
        milestones::report_pass_progress(WholeFilePassKind::WriteAgain, at - from, end - from);
    }
    file.truncate(end)?;
    file.sync()?;
    Ok(end.saturating_sub(from))
}

/// Rewrites a whole small file with `bytes`, which the caller has read from it and checked.
pub fn rewrite_and_sync_small_file(file: &dyn DiskFile, bytes: &[u8]) -> Result<(), DiskError> {
    file.write_at(0, bytes)?;
    file.truncate(bytes.len() as u64)?;
    file.sync()
}

/// Sets the link to the current file again. This also makes the other names in the data directory durable.
pub fn rewrite_link_and_sync_dir(disk: &dyn Disk, name: &str) -> Result<(), DiskError> {
    if let Some(target) = disk.read_link(name)? {
        reserve::retry_with_reserve(disk, || disk.set_link(name, &target))?;
    }
    disk.sync_dir()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::sync::Arc;

    use super::*;
    use crate::storage::checked::CheckedDisk;
    use crate::storage::mem::MemDisk;

    #[test]
    fn changed_bytes_are_not_written_again() {
        let under = Arc::new(MemDisk::new());
        let disk = CheckedDisk::new(under.clone());
        let file = disk.create("data.durus").unwrap();
        let bytes: Vec<u8> =
            (0..2 * REWRITE_CHUNK_BYTES as usize + 77).map(|at| (at * 31 % 251) as u8).collect();
        file.write_at(0, &bytes).unwrap();
        let len = bytes.len() as u64;
        for from in [0, 5, REWRITE_CHUNK_BYTES, len - 1, len] {
            assert_eq!(rewrite_and_sync_range(&*file, from, len).unwrap(), len - from);
        }
        let mut after = vec![0; bytes.len()];
        file.read_at(0, &mut after).unwrap();
        assert!(after == bytes);
        let flipped = [bytes[REWRITE_CHUNK_BYTES as usize + 3] ^ 1];
        under.open("data.durus").unwrap().write_at(REWRITE_CHUNK_BYTES + 3, &flipped).unwrap();
        let untouched = rewrite_and_sync_range(&*file, len - 1, len);
        assert!(untouched.is_ok(), "the damaged part is not read: {untouched:?}");
        let rotten = rewrite_and_sync_range(&*file, 0, len).unwrap_err();
        assert_matches!(
            rotten,
            DiskError::Rot { offset, .. } if offset == REWRITE_CHUNK_BYTES,
            "{rotten}"
        );
    }
}
