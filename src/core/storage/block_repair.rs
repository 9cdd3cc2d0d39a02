//! Writes verified bytes over damaged ones.
//!
//! First the old bytes are saved durably, for people who want to know what the disk did, and to undo a wrong repair.
//! Then the verified bytes are written, synced, and read back with their checksums. After a crash in between, each
//! block is as before, repaired, or incomplete. The checksum or the chain detects damaged ones, and the repair begins
//! again.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{CHECK_BLOCK, Disk, DiskError, DiskFile, whole};
use crate::types::{Chain, Generation};

/// Verified bytes for damaged blocks.
pub struct BlockPatch {
    /// The damaged file.
    pub file: Arc<dyn DiskFile>,
    /// Bytes by offset. Each entry begins at the start of a block and is at most a block long. If it is shorter, the
    /// file must not have grown in this block since the bytes were verified.
    pub blocks: Vec<(u64, Bytes)>,
    /// The name of a new file that receives `header`, and then the old blocks in order.
    pub keep_as: String,
    /// Text that tells a person what the saved blocks are.
    pub header: String,
}

/// Begins each line of a patch's header that has the offset and the length of a saved block.
pub(crate) const BLOCK_LINE: &str = "block ";

impl BlockPatch {
    /// A patch whose header has the lines `about`, which say what file it is.
    pub(crate) fn new(
        file: Arc<dyn DiskFile>,
        blocks: Vec<(u64, Bytes)>,
        keep_as: String,
        about: &str,
    ) -> BlockPatch {
        let places = blocks.iter().map(|(at, bytes)| format!("{BLOCK_LINE}{at} {}\n", bytes.len()));
        let header = format!("packmaster rot 1\n{about}{}\n", String::from_iter(places));
        BlockPatch { file, blocks, keep_as, header }
    }

    /// A patch for the file `name` of a running node, which keeps the old bytes in `orphans/`.
    pub(crate) fn for_running_node(
        file: Arc<dyn DiskFile>,
        name: &str,
        generation: Generation,
        base_hash: Chain,
        blocks: Vec<(u64, Bytes)>,
        wall_us: u64,
    ) -> BlockPatch {
        let first = blocks.first().map_or(0, |(at, _)| *at);
        let keep_as = format!("orphans/rot-g{:08}-at-{first}-{wall_us}", generation.0);
        let about = format!(
            "generation {generation}\nbase_hash {base_hash}\nfile {name}\nkept_at_wall_us {wall_us}\n"
        );
        BlockPatch::new(file, blocks, keep_as, &about)
    }
}

/// The result of a repair.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RepairOutcome {
    /// The blocks were written, and read back correctly.
    Done,
    /// The file has grown in one of the blocks, so its last bytes are not verified. Nothing was written.
    Grown,
    /// The written bytes could not be read back: the medium does not keep them.
    NotKept {
        /// The place of the failure in the file, in bytes.
        offset: u64,
    },
}

/// Saves the old blocks and writes the verified ones. The repair is durable when this returns `Done`.
pub(super) fn repair_blocks(
    disk: &dyn Disk,
    patch: &BlockPatch,
) -> Result<RepairOutcome, DiskError> {
    let BlockPatch { file, blocks, keep_as, header } = patch;
    let len = file.len()?;
    let has_grown = |(offset, bytes): &(u64, Bytes)| {
        let end = offset + bytes.len() as u64;
        (bytes.len() as u64) < CHECK_BLOCK && len > end
    };
    if blocks.iter().any(has_grown) {
        return Ok(RepairOutcome::Grown);
    }
    whole::retry_if_removed(|| save_old_blocks(disk, &**file, blocks, keep_as, header))?;
    for (offset, bytes) in blocks {
        file.mend(*offset, bytes)?;
    }
    file.sync()?;
    for (offset, bytes) in blocks {
        let mut read_back = vec![0; bytes.len()];
        if file.read_at(*offset, &mut read_back).is_err() || read_back != bytes[..] {
            return Ok(RepairOutcome::NotKept { offset: *offset });
        }
    }
    Ok(RepairOutcome::Done)
}

fn save_old_blocks(
    disk: &dyn Disk,
    file: &dyn DiskFile,
    blocks: &[(u64, Bytes)],
    keep_as: &str,
    header: &str,
) -> Result<(), DiskError> {
    let kept = disk.create(keep_as)?;
    kept.write_at(0, header.as_bytes())?;
    let mut at = header.len() as u64;
    for (offset, bytes) in blocks {
        let there = read_unchecked(file, *offset, bytes.len())?;
        kept.write_at(at, &there)?;
        at += there.len() as u64;
    }
    kept.sync()?;
    disk.sync_dir()
}

/// Reads the present bytes of the file without checking them. Bytes beyond its end are returned as zeros.
pub fn read_unchecked(file: &dyn DiskFile, offset: u64, len: usize) -> Result<Vec<u8>, DiskError> {
    let mut bytes = vec![0; len];
    let there = file.len()?.saturating_sub(offset).min(len as u64) as usize;
    if there > 0 {
        file.read_unchecked(offset, &mut bytes[..there])?;
    }
    Ok(bytes)
}

/// Applies `patches` to `bytes`, which are at `offset` of their file. No patch may reach into the next block.
pub(crate) fn apply_patches(patches: &BTreeMap<u64, Bytes>, offset: u64, bytes: &mut [u8]) {
    for (at, patch) in patches.range(offset - offset % CHECK_BLOCK..offset + bytes.len() as u64) {
        apply_patch(*at, patch, offset, bytes);
    }
}

/// Copies the part of `patch` that overlaps `bytes`. In their file, `patch` is at `at` and `bytes` are at `offset`.
pub(crate) fn apply_patch(at: u64, patch: &[u8], offset: u64, bytes: &mut [u8]) {
    let from = offset.max(at);
    let to = (offset + bytes.len() as u64).min(at + patch.len() as u64);
    if from < to {
        bytes[(from - offset) as usize..(to - offset) as usize]
            .copy_from_slice(&patch[(from - at) as usize..(to - at) as usize]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::mem::MemDisk;
    use crate::storage::task::{DiskTask, DiskTaskResult, perform as perform_tasks};

    fn damaged(disk: &MemDisk) -> Arc<dyn DiskFile> {
        let file = disk.create("data").unwrap();
        file.write_at(0, &[1; 4096]).unwrap();
        file.write_at(4096, &[9; 1000]).unwrap();
        file
    }

    fn mend(disk: &MemDisk, file: &Arc<dyn DiskFile>, bytes: usize) -> RepairOutcome {
        let work = BlockPatch {
            file: file.clone(),
            blocks: vec![(4096, vec![2; bytes].into())],
            keep_as: "orphans/rot".into(),
            header: "why\n".into(),
        };
        match perform_tasks(disk, vec![(1, DiskTask::Mend(work))]).pop().unwrap().1.unwrap() {
            DiskTaskResult::Mended(mended) => mended,
            _ => panic!("not a repair"),
        }
    }

    #[test]
    fn the_old_bytes_are_saved_and_the_verified_ones_written() {
        let disk = MemDisk::new();
        let file = damaged(&disk);
        assert_eq!(mend(&disk, &file, 1000), RepairOutcome::Done);
        let kept = disk.open("orphans/rot").unwrap();
        assert_eq!(
            read_unchecked(&*kept, 0, 1004).unwrap(),
            [b"why\n".to_vec(), vec![9; 1000]].concat()
        );
        assert_eq!(
            read_unchecked(&*file, 4095, 1002).unwrap(),
            [vec![1], vec![2; 1000], vec![0]].concat()
        );
    }

    /// The bytes after the verified ones are not verified, but the block's checksum would cover both.
    #[test]
    fn a_block_that_has_grown_is_not_written() {
        let disk = MemDisk::new();
        let file = damaged(&disk);
        file.write_at(5096, b"more").unwrap();
        assert_eq!(mend(&disk, &file, 1000), RepairOutcome::Grown);
        assert!(!disk.exists("orphans/rot").unwrap());
        assert_eq!(read_unchecked(&*file, 4096, 1).unwrap(), [9]);
    }

    #[test]
    fn a_truncated_file_gets_its_length_back() {
        let disk = MemDisk::new();
        let file = damaged(&disk);
        file.truncate(4100).unwrap();
        assert_eq!(mend(&disk, &file, 1000), RepairOutcome::Done);
        assert_eq!(file.len().unwrap(), 5096);
    }
}
