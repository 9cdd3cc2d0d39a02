//! Reconstructs a damaged file from copies that may be damaged too, shorter, or end with another history.
//!
//! Files of one generation have the same bytes at the same offsets, as far as they have the same history. So copies
//! are compared block by block, without parsing them, and only blocks that differ are of interest (`compare`). Then the
//! file is verified from its beginning. Where that fails, mixtures of its own bytes and those of the copies are tried
//! until the next hash matches (`merge`, `mixtures`).
//!
//! Nothing here needs to know what is committed, and no copy is trusted: the result is the very file that was there
//! before the damage, which its own last chain verifies. Nothing here changes the damaged file either. The result is a
//! set of blocks, which a running node writes over the damaged ones, or saves for its next start (`saved`).

mod compare;
mod image;
mod merge;
mod mixtures;
mod saved;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
pub(crate) use compare::{COMPARED_BYTES_MAX, Differences};
pub(crate) use merge::DamagedFileMerge;
pub(crate) use mixtures::find_single_bit_repair;
pub(crate) use saved::{FilePatches, RESTORED};
use serde::{Deserialize, Serialize};

use crate::shelf::ShelfError;
use crate::storage::set_aside::{SetAsideFile, SetAsidePiece};
use crate::storage::{Disk, DiskFile};
use crate::types::{Generation, Tip};

/// At most this many differing bytes of each copy are held in memory.
pub(crate) const DIFFERING_BYTES_MAX: usize = 64 << 20;

/// Bytes that replace those of a file, by offset. No entry reaches into the next block of 4 KiB.
pub(crate) type Patches = BTreeMap<u64, Bytes>;

/// The file to reconstruct.
#[derive(Clone, Serialize, Deserialize)]
pub enum ReconstructTarget {
    /// The file, or its end, was set aside when the node started.
    Kept(SetAsideFile),
    /// A node has the file open.
    InUse {
        /// Its name in the data directory.
        name: String,
        /// Its generation.
        generation: Generation,
        /// The tip up to which the file is to be reconstructed.
        tip: Tip,
    },
}

impl ReconstructTarget {
    /// The generation whose files can help.
    pub fn generation(&self) -> Generation {
        match self {
            ReconstructTarget::Kept(kept) => kept.generation,
            ReconstructTarget::InUse { generation, .. } => *generation,
        }
    }

    /// The length of the file in bytes.
    pub fn end(&self) -> u64 {
        match self {
            ReconstructTarget::Kept(kept) => kept.end,
            ReconstructTarget::InUse { tip, .. } => tip.offset,
        }
    }
}

/// The result of a merge.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MergeOutcome {
    /// The file is as before the damage.
    Whole(FilePatches),
    /// No copy helps with the base or the transaction that begins at this offset.
    Lacks(u64),
}

/// The parts of a reconstruction that read or write files.
pub enum ReconstructJob {
    /// Computes the checksums of the blocks in this range of the damaged file.
    Sums(ReconstructTarget, std::ops::Range<u64>),
    /// Finds the blocks of a copy that have other checksums.
    Compare {
        /// The files that make up the copy.
        layers: Vec<SetAsidePiece>,
        /// The range to compare. It begins at a block boundary.
        range: std::ops::Range<u64>,
        /// From [`ReconstructJob::Sums`].
        sums: Bytes,
    },
    /// Looks for the right bytes among the differing blocks of each copy.
    Merge(ReconstructTarget, Vec<Patches>),
    /// `Merge` after its first step.
    Merging(Box<DamagedFileMerge>),
    /// Saves the result for the next start.
    Save {
        /// The file that was reconstructed.
        kept: SetAsideFile,
        /// The result of its merge.
        restored: FilePatches,
        /// Nothing is saved unless the reconstructed file has this position.
        continues: Option<Tip>,
    },
}

/// The result of [`ReconstructJob`].
#[derive(Serialize, Deserialize)]
pub enum ReconstructOutcome {
    /// The CRC32C of each block, in 4 big-endian bytes.
    Sums(Bytes),
    /// The result of [`ReconstructJob::Compare`].
    Compared(Differences),
    /// The result of [`ReconstructJob::Merge`].
    Merged(MergeOutcome),
    /// Whether the result was saved.
    Saved(bool),
}

impl ReconstructJob {
    /// Does a part of the work. Must not be called again after `Some` or an error.
    pub fn step(&mut self, disk: &dyn Disk) -> Result<Option<ReconstructOutcome>, ShelfError> {
        Ok(match self {
            ReconstructJob::Sums(damaged, range) => {
                let file = image::open_damaged_file(disk, damaged)?;
                Some(ReconstructOutcome::Sums(compare::block_checksums(&*file, range)?))
            }
            ReconstructJob::Compare { layers, range, sums } => {
                let copy = image::join_layers(disk, layers, None)?;
                Some(ReconstructOutcome::Compared(compare::differences(&*copy, range, sums)?))
            }
            ReconstructJob::Merge(damaged, copies) => {
                let merge = DamagedFileMerge::new(disk, damaged, std::mem::take(copies))?;
                *self = ReconstructJob::Merging(Box::new(merge));
                None
            }
            ReconstructJob::Merging(merge) => merge.step()?.map(ReconstructOutcome::Merged),
            ReconstructJob::Save { kept, restored, continues } => {
                let fits = match continues {
                    Some(tip) => restored.has(disk, kept, tip)?,
                    None => true,
                };
                if fits {
                    restored.save(disk, kept)?;
                }
                Some(ReconstructOutcome::Saved(fits))
            }
        })
    }
}

/// Reconstructs a file that a stopped node has set aside, from these copies. The node's next start uses the result.
pub fn save_merge_of_copies(
    disk: &dyn Disk,
    kept: &SetAsideFile,
    copies: &[Arc<dyn DiskFile>],
) -> Result<MergeOutcome, ShelfError> {
    let damaged = ReconstructTarget::Kept(kept.clone());
    let ours = image::open_damaged_file(disk, &damaged)?;
    let copies = copies.iter().map(|copy| compare::diff_local_copy(&*ours, &**copy));
    let mut merge = DamagedFileMerge::new(disk, &damaged, copies.collect::<Result<_, _>>()?)?;
    loop {
        let Some(merged) = merge.step()? else { continue };
        if let MergeOutcome::Whole(restored) = &merged {
            restored.save(disk, kept)?;
        }
        return Ok(merged);
    }
}

#[cfg(test)]
mod tests;
