//! Completes the truncated file of a stopped node from a copy.
//!
//! No hash in the file covers the lost end, and a copy may continue with another history. The node's next start
//! believes that nothing is lost if the file is as long as was recorded as synced. So the file may reach that length
//! only if it ends in the promised epoch: then it is a prefix of that master's history, like the lost file.

use std::sync::Arc;

use crate::shelf::ShelfError;
use crate::shelf::scan::{Scan, ScanItem};
use crate::storage::block_repair::read_unchecked;
use crate::storage::{CHECK_BLOCK, DiskError, DiskFile};
use crate::types::{Chain, Epoch, Tip};

const CHUNK_BYTES: u64 = 1 << 20;

/// What the other files of a data directory say about its current file.
pub struct KnownFile {
    /// The chain of its seal, if the Raft log has it.
    pub base_hash: Option<Chain>,
    /// The length that was recorded as synced, or 0 without a record. None if a start has already recorded the
    /// truncation as a loss.
    pub synced_bytes: Option<u64>,
    /// The node's promised epoch.
    pub promised: Epoch,
}

/// Appends what `copy` has after the end of `file`, as far as its hashes verify. Returns the new end, or None if the
/// copy has nothing that continues the file. No byte is overwritten, so this can be repeated after an interruption.
pub fn append_lost_end(
    file: &dyn DiskFile,
    known: &KnownFile,
    copy: &Arc<dyn DiskFile>,
) -> Result<Option<Tip>, ShelfError> {
    let len = file.len()?;
    let Some(end) = find_usable_end(file, known, copy)?.filter(|end| end.offset > len) else {
        return Ok(None);
    };
    for (at, bytes) in chunks(len, end.offset) {
        file.write_at(at, &read_unchecked(&**copy, at, bytes)?)?;
    }
    file.sync()?;
    Ok(Some(end))
}

/// The last position of `copy` at which the file may end. None if the file is not a beginning of the copy.
fn find_usable_end(
    file: &dyn DiskFile,
    known: &KnownFile,
    copy: &Arc<dyn DiskFile>,
) -> Result<Option<Tip>, ShelfError> {
    let len = file.len()?;
    if copy.len()? <= len {
        return Ok(None);
    }
    let mut last_chain_in_file = None;
    let mut has_transaction = false;
    let mut has_known_base = false;
    let mut first_end_from_synced = None;
    let mut end = None;
    let scanned = Scan::up_to(copy.clone(), copy.len()?).finish(&mut |found| {
        let (ScanItem::Seal { tip, .. } | ScanItem::Chained { tip, .. }) = found else { return };
        has_known_base |= known.base_hash == Some(tip.chain);
        if tip.offset <= len {
            last_chain_in_file = Some(tip.offset - Chain::LEN as u64);
            has_transaction |= matches!(found, ScanItem::Chained { .. });
        }
        let is_too_short = known.synced_bytes.is_none_or(|synced| tip.offset < synced);
        if !is_too_short {
            first_end_from_synced.get_or_insert(tip.offset);
        }
        if tip.epoch == known.promised || (tip.epoch < known.promised && is_too_short) {
            end = Some(tip);
        }
    });
    // A damaged copy is useful up to its damage.
    if let Err(error @ ShelfError::Io(_)) = scanned {
        return Err(error);
    }
    // All databases that began empty have the same base. But a transaction of this one ended at the synced length.
    // Without a record of that length, only a transaction in the file tells them apart.
    let may_be_same_database = match known.synced_bytes {
        Some(0) => has_transaction,
        synced => first_end_from_synced.is_none() || first_end_from_synced == synced,
    };
    if !may_be_same_database {
        return Ok(None);
    }
    let continues = match last_chain_in_file {
        Some(chain_offset) => has_same_bytes_from(chain_offset, file, &**copy)?,
        None => has_known_base && has_same_bytes_from(len - len.min(CHECK_BLOCK), file, &**copy)?,
    };
    Ok(end.filter(|_| continues))
}

fn has_same_bytes_from(
    offset: u64,
    file: &dyn DiskFile,
    copy: &dyn DiskFile,
) -> Result<bool, DiskError> {
    for (at, bytes) in chunks(offset, file.len()?) {
        if read_unchecked(file, at, bytes)? != read_unchecked(copy, at, bytes)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The offset and the length of each chunk of a range.
fn chunks(from: u64, to: u64) -> impl Iterator<Item = (u64, usize)> {
    (from..to).step_by(CHUNK_BYTES as usize).map(move |at| (at, CHUNK_BYTES.min(to - at) as usize))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shelf::testing::{append, get, put};
    use crate::shelf::{Shelf, TransactionKind};
    use crate::storage::Disk;
    use crate::storage::mem::MemDisk;

    /// The bytes of a file with an epoch start and three commits, and the positions from its seal on.
    fn history(fill: u8) -> (Vec<u8>, Vec<Tip>) {
        let disk = MemDisk::new();
        let mut shelf = Shelf::create(&disk, "file").unwrap();
        let mut bytes = get(&disk, "file");
        let mut tips = vec![shelf.tip()];
        bytes.extend(append(&mut shelf, TransactionKind::EpochStart, &[]));
        tips.push(shelf.tip());
        for _ in 0..3 {
            bytes.extend(append(&mut shelf, TransactionKind::Commit, &[(0, &[fill; 50], &[])]));
            tips.push(shelf.tip());
        }
        (bytes, tips)
    }

    fn known(tips: &[Tip]) -> KnownFile {
        KnownFile {
            base_hash: Some(tips[0].chain),
            synced_bytes: Some(tips[3].offset),
            promised: Epoch(1),
        }
    }

    fn completed(file: &[u8], known: &KnownFile, copy: &[u8]) -> Vec<u8> {
        let disk = MemDisk::new();
        put(&disk, "file", file);
        put(&disk, "copy", copy);
        append_lost_end(&*disk.open("file").unwrap(), known, &disk.open("copy").unwrap()).unwrap();
        get(&disk, "file")
    }

    #[test]
    fn a_file_of_any_length_is_completed_also_beyond_the_synced_length() {
        let (whole, tips) = history(1);
        for len in 0..=whole.len() {
            assert!(completed(&whole[..len], &known(&tips), &whole) == whole, "{len}");
        }
    }

    #[test]
    fn nothing_is_taken_from_another_history_or_database() {
        let (whole, tips) = history(1);
        for len in [tips[2].offset - 30, tips[2].offset, tips[2].offset + 3] {
            let short = &whole[..len as usize];
            assert!(completed(short, &known(&tips), &history(2).0) == short, "{len}");
        }
        let other_base = KnownFile { base_hash: Some(Chain([7; 20])), ..known(&tips) };
        assert!(completed(&[], &other_base, &whole).is_empty());
        let other_length = KnownFile { synced_bytes: Some(tips[3].offset + 1), ..known(&tips) };
        assert!(completed(&[], &other_length, &whole).is_empty());
    }

    #[test]
    fn only_the_promised_epoch_gives_the_file_its_synced_length() {
        let (whole, tips) = history(1);
        for (promised, end) in [(Epoch(2), tips[2]), (Epoch(0), tips[0])] {
            let known = KnownFile { promised, ..known(&tips) };
            assert_eq!(completed(&[], &known, &whole).len() as u64, end.offset);
        }
    }

    #[test]
    fn without_a_recorded_length_only_a_file_with_a_transaction_is_completed() {
        let (whole, tips) = history(1);
        let known = KnownFile { synced_bytes: Some(0), ..known(&tips) };
        assert!(completed(&whole[..tips[1].offset as usize], &known, &whole) == whole);
        let base = &whole[..tips[0].offset as usize];
        assert!(completed(base, &known, &whole) == base);
    }

    #[test]
    fn a_damaged_copy_is_used_up_to_its_damage() {
        let (mut copy, tips) = history(1);
        copy[tips[2].offset as usize + 40] ^= 1;
        assert!(completed(&[], &known(&tips), &copy) == copy[..tips[2].offset as usize]);
    }
}
