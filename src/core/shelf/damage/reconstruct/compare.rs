//! Finds the blocks in which two copies of a file differ, by their checksums, so that the copies can be on two nodes.

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{DIFFERING_BYTES_MAX, Patches};
use crate::storage::block_repair::read_unchecked;
use crate::storage::{CHECK_BLOCK, DiskError, DiskFile};

/// Greatest number of bytes in one comparison; a multiple of the block size.
pub(crate) const COMPARED_BYTES_MAX: u64 = 4 << 20;
/// A comparison ends early when this many blocks differ.
const DIFFERING_BLOCKS_MAX: usize = 16;

/// The result of a comparison.
#[derive(Serialize, Deserialize)]
pub struct Differences {
    /// The copy's blocks that have another checksum.
    pub blocks: Patches,
    /// The offset at which the comparison ended. If that is the start of the range, the copy has no bytes there.
    pub upto: u64,
}

pub(super) fn block_checksums(file: &dyn DiskFile, range: &Range<u64>) -> Result<Bytes, DiskError> {
    let bytes = read_unchecked(file, range.start, (range.end - range.start) as usize)?;
    let sums = bytes.chunks(CHECK_BLOCK as usize).map(crc32c::crc32c);
    Ok(sums.flat_map(u32::to_be_bytes).collect())
}

pub(super) fn differences(
    copy: &dyn DiskFile,
    range: &Range<u64>,
    sums: &[u8],
) -> Result<Differences, DiskError> {
    let end = range.end.min(copy.len()?);
    let mut found = Differences { blocks: Patches::new(), upto: range.start };
    for sum in sums.as_chunks().0 {
        let at = found.upto;
        if at >= end || found.blocks.len() == DIFFERING_BLOCKS_MAX {
            break;
        }
        let block = read_unchecked(copy, at, CHECK_BLOCK.min(end - at) as usize)?;
        if crc32c::crc32c(&block) != u32::from_be_bytes(*sum) {
            found.blocks.insert(at, block.into());
        }
        found.upto = range.end.min(at + CHECK_BLOCK);
    }
    Ok(found)
}

pub(super) fn diff_local_copy(
    ours: &dyn DiskFile,
    copy: &dyn DiskFile,
) -> Result<Patches, DiskError> {
    let mut blocks = Patches::new();
    let end = ours.len()?.min(copy.len()?);
    let part = DIFFERING_BLOCKS_MAX as u64 * CHECK_BLOCK;
    for from in (0..end).step_by(part as usize) {
        let range = from..end.min(from + part);
        blocks.extend(differences(copy, &range, &block_checksums(ours, &range)?)?.blocks);
        if blocks.len() * CHECK_BLOCK as usize >= DIFFERING_BYTES_MAX {
            break;
        }
    }
    Ok(blocks)
}
