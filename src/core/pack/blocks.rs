//! Splits a base into blocks, so that parts of a copy can be verified.
//!
//! The base (base transaction, offset map and seal) is split into blocks of equal size; only the last one is shorter.
//! The list of their SHA-1 hashes has a *root*, which also covers the length of the base and the size of the blocks.
//! The nodes agree on the root together with the base hash. A node that has a list with the agreed root can verify each
//! block alone, whatever its source.
//!
//! There are three jobs, which run outside of the core's thread: making the list of a complete base, checking an
//! unfinished copy against a list, and reading a block for another node.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha1::{Digest, Sha1};

use super::{JobError, JobOutcome, JobStepResult, STEP_BYTES, scale_progress};
use crate::storage::{Disk, DiskError, DiskFile};
use crate::types::BlockRoot;
use crate::work;

/// Size of a block in bytes. The simulator uses less, because its bases are small.
pub const BLOCK_BYTES: u64 = 1 << 20;
/// Length of a block's hash in bytes.
pub(crate) const HASH_LEN: usize = 20;
/// Limit for the number of blocks in a valid list; at the usual size, they hold 4 PiB.
const BLOCK_COUNT_MAX: u64 = 1 << 32;

type Hash = [u8; HASH_LEN];

/// The hashes of all blocks of one base.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BaseBlockHashes {
    base_len: u64,
    block_bytes: u64,
    hashes: Vec<Hash>,
}

impl BaseBlockHashes {
    /// The places of the blocks, without their hashes. It proves no block.
    pub(crate) fn unlisted(base_len: u64, block_bytes: u64) -> BaseBlockHashes {
        BaseBlockHashes { base_len, block_bytes, hashes: Vec::new() }
    }

    /// SHA-1 of the length of the base, the size of a block (both 8 bytes, big-endian) and all hashes.
    pub fn root(&self) -> BlockRoot {
        let mut sha = Sha1::new();
        sha.update(self.base_len.to_be_bytes());
        sha.update(self.block_bytes.to_be_bytes());
        self.hashes.iter().for_each(|hash| sha.update(hash));
        BlockRoot(sha.finalize().into())
    }

    pub(crate) fn base_len(&self) -> u64 {
        self.base_len
    }

    pub(crate) fn block_bytes(&self) -> u64 {
        self.block_bytes
    }

    /// The number of blocks. The last one may be short.
    pub fn count(&self) -> u64 {
        self.base_len.div_ceil(self.block_bytes)
    }

    /// Where a block begins in the base, in bytes. Blocks count from 0.
    pub fn offset(&self, block: u64) -> u64 {
        block * self.block_bytes
    }

    /// Length of this block.
    pub fn len(&self, block: u64) -> u64 {
        self.block_bytes.min(self.base_len - self.offset(block))
    }

    /// Whether the hashes are missing. A base has at least one block.
    pub fn is_empty(&self) -> bool {
        self.hashes.is_empty()
    }

    /// Whether `bytes` are those of this block.
    pub(crate) fn proves(&self, block: u64, bytes: &[u8]) -> bool {
        work::count_hashed_bytes(bytes.len());
        bytes.len() as u64 == self.len(block)
            && self.hashes.get(block as usize) == Some(&Sha1::digest(bytes).into())
    }

    /// The ranges of the blocks whose hashes differ in `other`.
    pub(crate) fn differing(&self, other: &BaseBlockHashes) -> Vec<(u64, u64)> {
        let differs =
            |block: &u64| other.hashes.get(*block as usize) != self.hashes.get(*block as usize);
        let place = |block: u64| (self.offset(block), self.offset(block) + self.len(block));
        (0..self.count()).filter(differs).map(place).collect()
    }

    /// At most `max` hashes, beginning with that of block `first`.
    pub fn part(&self, first: u64, max: usize) -> Bytes {
        let from = (first.min(self.count())) as usize;
        let to = self.hashes.len().min(from + max);
        self.hashes[from..to].concat().into()
    }
}

/// Computes the list of block hashes from consecutive bytes of a base.
pub struct BlockHasher {
    block_bytes: u64,
    /// Bytes hashed so far.
    hashed_bytes: u64,
    block_hasher: Sha1,
    hashes: Vec<Hash>,
}

impl BlockHasher {
    /// Begins at the start of a base. Panics if `block_bytes` is 0.
    pub fn new(block_bytes: u64) -> BlockHasher {
        assert!(block_bytes > 0, "blocks without bytes");
        BlockHasher { block_bytes, hashed_bytes: 0, block_hasher: Sha1::new(), hashes: Vec::new() }
    }

    /// Hashes the next bytes, which need not end at a block's boundary.
    pub fn push(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let room = self.block_bytes - self.hashed_bytes % self.block_bytes;
            let (now, later) = bytes.split_at(bytes.len().min(room as usize));
            self.block_hasher.update(now);
            self.hashed_bytes += now.len() as u64;
            if now.len() as u64 == room {
                self.hashes.push(self.block_hasher.finalize_reset().into());
            }
            bytes = later;
        }
    }

    /// Ends the list. Remaining bytes become a short last block.
    pub fn finish(mut self) -> BaseBlockHashes {
        if !self.hashed_bytes.is_multiple_of(self.block_bytes) {
            self.hashes.push(self.block_hasher.finalize().into());
        }
        let BlockHasher { block_bytes, hashed_bytes, hashes, .. } = self;
        BaseBlockHashes { base_len: hashed_bytes, block_bytes, hashes }
    }
}

/// Why a part of a list was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HashListPartError {
    #[error("{base_len} bytes in blocks of {block_bytes}")]
    Count { base_len: u64, block_bytes: u64 },
    #[error("{part_len} bytes of hashes from block {first_block} on")]
    Unfit { part_len: usize, first_block: u64 },
}

/// A list that arrives from another node in parts. Memory is used only for hashes that have arrived, not for the
/// announced number.
#[derive(Serialize, Deserialize)]
pub(crate) struct PartialHashList {
    base_len: u64,
    block_bytes: u64,
    count: u64,
    received_hashes: Vec<Hash>,
}

impl PartialHashList {
    pub fn new(base_len: u64, block_bytes: u64) -> Result<PartialHashList, HashListPartError> {
        let count = base_len.checked_div(block_bytes).map_or(0, |_| base_len.div_ceil(block_bytes));
        match count {
            0 | BLOCK_COUNT_MAX.. => Err(HashListPartError::Count { base_len, block_bytes }),
            _ => Ok(PartialHashList { base_len, block_bytes, count, received_hashes: Vec::new() }),
        }
    }

    pub fn next_missing(&self) -> u64 {
        self.received_hashes.len() as u64
    }

    /// Adds the part that begins with block `first`. True when the list is complete.
    pub fn add_hashes(
        &mut self,
        base_len: u64,
        first_block: u64,
        hashes: &[u8],
    ) -> Result<bool, HashListPartError> {
        let (parts, rest) = hashes.as_chunks::<HASH_LEN>();
        let fits =
            base_len == self.base_len && first_block == self.next_missing() && rest.is_empty();
        if !fits || parts.is_empty() || self.next_missing() + parts.len() as u64 > self.count {
            return Err(HashListPartError::Unfit { part_len: hashes.len(), first_block });
        }
        self.received_hashes.extend_from_slice(parts);
        Ok(self.next_missing() == self.count)
    }

    /// Returns the complete list. To be called when `add_hashes` has returned true.
    pub fn into_complete_list(self) -> BaseBlockHashes {
        let PartialHashList { base_len, block_bytes, received_hashes: hashes, .. } = self;
        BaseBlockHashes { base_len, block_bytes, hashes }
    }
}

// ---- jobs ----

/// The job that computes the block hashes of the first `base_len` bytes of a file.
pub struct HashBlocksJob {
    file_name: String,
    base_len: u64,
    file: Option<Arc<dyn DiskFile>>,
    hasher: BlockHasher,
}

impl HashBlocksJob {
    pub(crate) fn new(file_name: String, base_len: u64, block_bytes: u64) -> HashBlocksJob {
        HashBlocksJob { file_name, base_len, file: None, hasher: BlockHasher::new(block_bytes) }
    }

    pub(super) fn step(&mut self, disk: &dyn Disk) -> Result<JobStepResult, JobError> {
        let file = open_once(&mut self.file, disk, &self.file_name)?;
        let mut piece = vec![0; STEP_BYTES.min(self.base_len - self.hasher.hashed_bytes) as usize];
        file.read_at(self.hasher.hashed_bytes, &mut piece)?;
        self.hasher.push(&piece);
        if self.hasher.hashed_bytes < self.base_len {
            let permille = scale_progress(0, 1000, self.hasher.hashed_bytes, self.base_len);
            return Ok(JobStepResult::More { permille });
        }
        let hasher = std::mem::replace(&mut self.hasher, BlockHasher::new(1));
        Ok(JobStepResult::Done(JobOutcome::Listed(hasher.finish())))
    }
}

/// The result of checking an unfinished copy.
#[derive(Serialize, Deserialize)]
pub struct CopyCheckResult {
    /// The copy, open so that the fetch can continue.
    pub file: Arc<dyn DiskFile>,
    /// For each block, whether it is valid.
    pub have: Vec<bool>,
}

/// Compares a copy with the list, and writes valid blocks again. The copy may have gaps and incomplete blocks, or end
/// early.
pub struct CheckCopyJob {
    file_name: String,
    expected_hashes: Arc<BaseBlockHashes>,
    file: Option<Arc<dyn DiskFile>>,
    validity_by_block: Vec<bool>,
}

impl CheckCopyJob {
    /// Prepares to compare the file with the expected hashes.
    pub fn new(file_name: String, expected_hashes: Arc<BaseBlockHashes>) -> CheckCopyJob {
        CheckCopyJob { file_name, expected_hashes, file: None, validity_by_block: Vec::new() }
    }

    pub(super) fn step(&mut self, disk: &dyn Disk) -> Result<JobStepResult, JobError> {
        let file = open_once(&mut self.file, disk, &self.file_name)?;
        let blocks = &self.expected_hashes;
        let mut read = 0;
        while (self.validity_by_block.len() as u64) < blocks.count() && read < STEP_BYTES {
            let block = self.validity_by_block.len() as u64;
            let mut bytes = vec![0; blocks.len(block) as usize];
            // An unreadable block counts as missing, like one that was never written.
            let is_readable = file.read_at(blocks.offset(block), &mut bytes).is_ok();
            let is_valid = is_readable && blocks.proves(block, &bytes);
            // After a killed process or a failed sync, a valid block may be only in the page cache. It is written
            // again, so that the next sync makes it durable.
            if is_valid && !mutant!(BelievedFromCache) {
                file.write_at(blocks.offset(block), &bytes)?;
            }
            self.validity_by_block.push(is_valid);
            read += bytes.len() as u64;
        }
        let done = self.validity_by_block.len() as u64;
        if done < blocks.count() {
            let permille = scale_progress(0, 1000, done, blocks.count());
            return Ok(JobStepResult::More { permille });
        }
        file.sync()?;
        let have = std::mem::take(&mut self.validity_by_block);
        Ok(JobStepResult::Done(JobOutcome::Checked(CopyCheckResult { file, have })))
    }
}

/// Reads bytes for another node.
#[derive(Serialize, Deserialize)]
pub struct ReadBlockJob {
    pub(crate) file_name: String,
    pub(crate) offset: u64,
    pub(crate) len: u64,
}

impl ReadBlockJob {
    pub(super) fn step(&mut self, disk: &dyn Disk) -> Result<JobStepResult, JobError> {
        let mut bytes = vec![0; self.len as usize];
        disk.open(&self.file_name)?.read_at(self.offset, &mut bytes)?;
        Ok(JobStepResult::Done(JobOutcome::Read(bytes.into())))
    }
}

fn open_once(
    file: &mut Option<Arc<dyn DiskFile>>,
    disk: &dyn Disk,
    name: &str,
) -> Result<Arc<dyn DiskFile>, DiskError> {
    match file {
        Some(file) => Ok(file.clone()),
        None => Ok(file.insert(disk.open(name)?).clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pack::Job;
    use crate::storage::mem::MemDisk;

    fn base(len: usize) -> Vec<u8> {
        (0..len).map(|at| (at * 7 % 251) as u8).collect()
    }

    fn list(bytes: &[u8], block_bytes: u64) -> BaseBlockHashes {
        let mut lister = BlockHasher::new(block_bytes);
        lister.push(bytes);
        lister.finish()
    }

    #[test]
    fn the_list_does_not_depend_on_how_the_bytes_are_split() {
        for len in [1, 9, 10, 11, 95, 100] {
            let bytes = base(len);
            let whole = list(&bytes, 10);
            assert_eq!(whole.count(), len.div_ceil(10) as u64);
            for piece in [1, 3, 10, 17] {
                let mut lister = BlockHasher::new(10);
                bytes.chunks(piece).for_each(|piece| lister.push(piece));
                assert_eq!(lister.finish(), whole);
            }
            let disk = MemDisk::new();
            disk.create("base")
                .unwrap()
                .write_at(0, &[&bytes[..], b"what follows"].concat())
                .unwrap();
            let job = Job::List(HashBlocksJob::new("base".into(), len as u64, 10));
            let Ok(JobOutcome::Listed(listed)) = job.run(&disk) else { panic!("no list") };
            assert_eq!((listed.root(), &listed), (whole.root(), &whole));
        }
    }

    #[test]
    fn the_root_covers_lengths_and_every_block() {
        let bytes = base(95);
        let root = list(&bytes, 10).root();
        assert_ne!(list(&bytes[..94], 10).root(), root);
        assert_ne!(list(&bytes, 11).root(), root);
        for at in 0..bytes.len() {
            let mut other = bytes.clone();
            other[at] ^= 1;
            assert_ne!(list(&other, 10).root(), root);
        }
    }

    #[test]
    fn a_list_can_be_transferred_in_parts() {
        let whole = list(&base(95), 10);
        let mut parts = PartialHashList::new(95, 10).unwrap();
        assert_eq!(parts.add_hashes(95, 0, &whole.part(0, 4)), Ok(false));
        // The same part again, a gap, another base, too many hashes, an incomplete hash.
        assert!(parts.add_hashes(95, 0, &whole.part(0, 4)).is_err());
        assert!(parts.add_hashes(95, 5, &whole.part(5, 4)).is_err());
        assert!(parts.add_hashes(94, 4, &whole.part(4, 4)).is_err());
        assert!(parts.add_hashes(95, 4, &[0; 20 * 7]).is_err());
        assert!(parts.add_hashes(95, 4, &[0; 30]).is_err());
        assert_eq!(parts.add_hashes(95, parts.next_missing(), &whole.part(4, 100)), Ok(true));
        assert_eq!(parts.into_complete_list(), whole);
        for (base_len, block_bytes) in [(0, 10), (10, 0), (u64::MAX, 1)] {
            assert!(PartialHashList::new(base_len, block_bytes).is_err());
        }
    }

    #[test]
    fn only_verified_blocks_of_a_copy_count() {
        let bytes = base(95);
        let blocks = Arc::new(list(&bytes, 10));
        let disk = MemDisk::new();
        let copy = disk.create("copy").unwrap();
        let put = |block: usize, bytes: &[u8]| copy.write_at(10 * block as u64, bytes).unwrap();
        put(0, &bytes[..10]);
        put(3, &bytes[30..40]);
        put(4, &bytes[40..43]); // incomplete
        put(6, &bytes[50..60]); // the bytes of another block
        let check = || match Job::Check(CheckCopyJob::new("copy".into(), blocks.clone())).run(&disk)
        {
            Ok(JobOutcome::Checked(checked)) => checked,
            _ => panic!("no check"),
        };
        let there = |checked: &CopyCheckResult| -> Vec<usize> {
            (0..10).filter(|block| checked.have[*block]).collect()
        };
        let checked = check();
        assert_eq!(there(&checked), [0, 3]);
        for block in (0..10).filter(|block| !checked.have[*block]) {
            let end = bytes.len().min(10 * block + 10);
            checked.file.write_at(10 * block as u64, &bytes[10 * block..end]).unwrap();
        }
        assert_eq!(there(&check()).len(), 10);
    }
}
