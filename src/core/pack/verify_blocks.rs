//! Checks whether the bytes of suspect blocks are the agreed ones.
//!
//! A checksum only says that a block has changed; SHA-1 says what it should be. A check reads a part of a file,
//! replaces some of its blocks by other bytes, and compares the hashes: chains of transactions, hashes of blocks of a
//! base, or the hash of the whole base. The file's own bytes are checked first. If they are right, the checksum was
//! wrong. Otherwise the bytes from another node are checked.
//!
//! On the way, other blocks with a wrong checksum may be found. Their bytes are read only once, without the checksum,
//! and the same bytes are hashed and then used, because a disk may return different ones the next time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha1::{Digest, Sha1};

use super::blocks::BaseBlockHashes;
use super::{JobError, JobOutcome, JobStepResult, STEP_BYTES};
use crate::shelf::{TransactionSpan, blocks_covering};
use crate::storage::block_repair::{apply_patches, read_unchecked};
use crate::storage::{CHECK_BLOCK, Disk, DiskError, DiskFile};
use crate::types::Chain;

const READ_CHUNK_BYTES: u64 = 64 << 10;

/// One step of a check. The steps use a common value, the *current chain*.
#[derive(Clone, Serialize, Deserialize)]
enum HashCheckStep {
    /// Sets the current chain.
    Begin(Chain),
    /// Sets the current chain to the SHA-1 of these bytes.
    Whole { from: u64, to: u64 },
    /// A transaction whose chain must follow from the current one, and replaces it.
    Transaction { from: u64, to: u64 },
    /// The current chain must be this one.
    End(Chain),
    /// A block of the base must have the hash in the list.
    Block { block_hashes: Arc<BaseBlockHashes>, block_number: u64 },
    /// An earlier step has failed. These bytes are only read, to find damaged blocks.
    Look { from: u64, to: u64 },
}

/// What must be true for a part of a file, as a list of steps. It contains no data, so any bytes can be checked against
/// it.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct HashCheckPlan {
    steps: VecDeque<HashCheckStep>,
}

impl HashCheckPlan {
    /// Adds the transactions of a span.
    pub fn span(&mut self, span: &TransactionSpan) {
        self.steps.push_back(HashCheckStep::Begin(span.before));
        let mut from = span.from;
        for end in &span.ends {
            self.steps.push_back(HashCheckStep::Transaction { from, to: *end });
            from = *end;
        }
        self.steps.push_back(HashCheckStep::End(span.after.chain));
    }

    /// Adds the blocks of the base that overlap the 4 KiB blocks at these offsets.
    pub fn blocks(&mut self, blocks: &Arc<BaseBlockHashes>, starts: impl Iterator<Item = u64>) {
        let size = blocks.block_bytes();
        let of = |from: u64| {
            let to = (from + CHECK_BLOCK).min(blocks.base_len());
            from / size..to.div_ceil(size)
        };
        let all: BTreeSet<u64> = starts.flat_map(of).collect();
        let item =
            |block_number| HashCheckStep::Block { block_hashes: blocks.clone(), block_number };
        self.steps.extend(all.into_iter().map(item));
    }

    /// Adds the whole base, with the chain of its seal.
    pub fn base(&mut self, seal_begin: u64, base_end: u64, base_hash: Chain) {
        self.steps.push_back(HashCheckStep::Whole { from: 0, to: seal_begin });
        self.steps.push_back(HashCheckStep::Transaction { from: seal_begin, to: base_end });
        self.steps.push_back(HashCheckStep::End(base_hash));
    }

    /// The ranges of bytes that are covered, in order.
    pub fn ranges(&self) -> Vec<(u64, u64)> {
        let range = |item: &HashCheckStep| match item {
            HashCheckStep::Whole { from, to }
            | HashCheckStep::Transaction { from, to }
            | HashCheckStep::Look { from, to } => Some((*from, *to)),
            HashCheckStep::Block { block_hashes, block_number } => {
                let from = block_hashes.offset(*block_number);
                Some((from, from + block_hashes.len(*block_number)))
            }
            HashCheckStep::Begin(_) | HashCheckStep::End(_) => None,
        };
        self.steps.iter().filter_map(range).collect()
    }
}

/// Whether the bytes of suspect blocks match the agreed hashes, and which checksums were found to be wrong.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct BlockVerdict {
    /// The bytes in question were verified to be correct.
    pub right: bool,
    /// Offsets of other blocks that were read and have a wrong checksum.
    pub rot: BTreeSet<u64>,
    /// If the file's own bytes are right: the number of blocks whose checksums were corrected.
    pub vouched: u64,
    /// Blocks whose checksums could not be corrected. They must be written again.
    pub unvouched: Vec<(u64, Bytes)>,
}

/// The job that checks bytes against agreed hashes.
pub struct BlockVerifier {
    file_name: String,
    file: Option<Arc<dyn DiskFile>>,
    remaining_steps: VecDeque<HashCheckStep>,
    /// The suspect blocks: offset and length. They are read at the beginning.
    suspect_len_by_offset: BTreeMap<u64, u64>,
    /// Bytes that replace blocks of the file, by offset.
    replacement_blocks: BTreeMap<u64, Bytes>,
    other_damaged_blocks: BTreeSet<u64>,
    has_hash_mismatch: bool,
    current_chain: Chain,
    /// For the present step: the hash so far, and the offset up to which the bytes are hashed.
    step_hasher: Sha1,
    hashed_up_to_offset: Option<u64>,
    total_read_bytes: u64,
}

impl BlockVerifier {
    /// Checks the file's own bytes. `doubtful`: offsets and lengths of the blocks that are read without their
    /// checksums.
    pub(crate) fn of_ours(
        name: String,
        plan: HashCheckPlan,
        doubtful: BTreeMap<u64, u64>,
    ) -> BlockVerifier {
        let verifier = BlockVerifier::of_theirs(name, plan, BTreeMap::new());
        BlockVerifier { suspect_len_by_offset: doubtful, ..verifier }
    }

    /// Checks the file with these blocks in place of its own.
    pub(crate) fn of_theirs(
        file_name: String,
        plan: HashCheckPlan,
        replacement_blocks: BTreeMap<u64, Bytes>,
    ) -> BlockVerifier {
        BlockVerifier {
            file_name,
            file: None,
            remaining_steps: plan.steps,
            suspect_len_by_offset: BTreeMap::new(),
            replacement_blocks,
            other_damaged_blocks: BTreeSet::new(),
            has_hash_mismatch: false,
            current_chain: Chain::default(),
            step_hasher: Sha1::new(),
            hashed_up_to_offset: None,
            total_read_bytes: 0,
        }
    }

    pub(super) fn bytes_read(&self) -> u64 {
        self.total_read_bytes
    }

    pub(super) fn step(&mut self, disk: &dyn Disk) -> Result<JobStepResult, JobError> {
        let file = match &self.file {
            Some(file) => file.clone(),
            None => {
                let file = self.file.insert(disk.open(&self.file_name)?).clone();
                for (offset, len) in &self.suspect_len_by_offset {
                    let bytes = read_unchecked(&*file, *offset, *len as usize)?;
                    self.replacement_blocks.insert(*offset, bytes.into());
                }
                file
            }
        };
        let until = self.total_read_bytes + STEP_BYTES;
        while self.total_read_bytes < until {
            let Some(item) = self.remaining_steps.front().cloned() else {
                return Ok(self.vouch_and_give_verdict(&*file));
            };
            match self.run_check_step(&item, &*file)? {
                HashCheckOutcome::Part => {}
                HashCheckOutcome::Right => {
                    self.remaining_steps.pop_front();
                    self.hashed_up_to_offset = None;
                    self.step_hasher = Sha1::new();
                }
                HashCheckOutcome::Wrong => self.fail_and_only_find_damage(),
            }
        }
        Ok(JobStepResult::More { permille: 0 })
    }

    fn run_check_step(
        &mut self,
        item: &HashCheckStep,
        file: &dyn DiskFile,
    ) -> Result<HashCheckOutcome, DiskError> {
        let outcome = |right| if right { HashCheckOutcome::Right } else { HashCheckOutcome::Wrong };
        Ok(match item {
            HashCheckStep::Begin(chain) => {
                self.current_chain = *chain;
                HashCheckOutcome::Right
            }
            HashCheckStep::End(chain) => outcome(self.current_chain == *chain),
            HashCheckStep::Whole { from, to } => {
                if !self.continue_hashing(*from, *to, file)? {
                    return Ok(HashCheckOutcome::Part);
                }
                self.current_chain = self.finish_hash();
                HashCheckOutcome::Right
            }
            HashCheckStep::Transaction { from, to } => {
                // The length is before the hashed bytes, and the chain after them.
                let begin = from + 8;
                let end = to - Chain::LEN as u64;
                if self.hashed_up_to_offset.is_none() {
                    let length = self.read_with_replacements(*from, 8, file)?;
                    if length != (to - begin).to_be_bytes() {
                        return Ok(HashCheckOutcome::Wrong);
                    }
                    self.step_hasher.update(self.current_chain.0);
                }
                if !self.continue_hashing(begin, end, file)? {
                    return Ok(HashCheckOutcome::Part);
                }
                let stored = self.read_with_replacements(end, Chain::LEN as u64, file)?;
                self.current_chain = self.finish_hash();
                outcome(stored[..] == self.current_chain.0)
            }
            HashCheckStep::Block { block_hashes: blocks, block_number: block } => {
                let from = blocks.offset(*block);
                let bytes = self.read_with_replacements(from, blocks.len(*block), file)?;
                outcome(blocks.proves(*block, &bytes))
            }
            HashCheckStep::Look { from, to } => {
                let at = self.hashed_up_to_offset.unwrap_or(*from);
                let len = READ_CHUNK_BYTES.min(to - at);
                self.read_with_replacements(at, len, file)?;
                self.hashed_up_to_offset = Some(at + len);
                if at + len == *to { HashCheckOutcome::Right } else { HashCheckOutcome::Part }
            }
        })
    }

    fn finish_hash(&mut self) -> Chain {
        Chain(self.step_hasher.finalize_reset().into())
    }

    /// Hashes the next bytes of the range. True when all are hashed.
    fn continue_hashing(
        &mut self,
        from: u64,
        to: u64,
        file: &dyn DiskFile,
    ) -> Result<bool, DiskError> {
        let at = *self.hashed_up_to_offset.get_or_insert(from);
        let piece = self.read_with_replacements(at, READ_CHUNK_BYTES.min(to - at), file)?;
        self.step_hasher.update(&piece);
        let at = at + piece.len() as u64;
        self.hashed_up_to_offset = Some(at);
        Ok(at == to)
    }

    fn read_with_replacements(
        &mut self,
        from: u64,
        len: u64,
        file: &dyn DiskFile,
    ) -> Result<Vec<u8>, DiskError> {
        self.total_read_bytes += len;
        let mut bytes = vec![0; len as usize];
        match file.read_at(from, &mut bytes) {
            Ok(()) => {}
            Err(error @ DiskError::Io { .. }) => return Err(error),
            Err(_) => self.read_and_find_damaged_blocks(from, from + len, &mut bytes, file)?,
        }
        apply_patches(&self.replacement_blocks, from, &mut bytes);
        Ok(bytes)
    }

    /// Reads block by block. Blocks with a wrong checksum are read once, unchecked, and kept.
    fn read_and_find_damaged_blocks(
        &mut self,
        from: u64,
        to: u64,
        bytes: &mut [u8],
        file: &dyn DiskFile,
    ) -> Result<(), DiskError> {
        for block in blocks_covering(from, to) {
            if self.replacement_blocks.contains_key(&block) {
                continue;
            }
            let begin = from.max(block);
            let end = to.min(block + CHECK_BLOCK);
            let part = &mut bytes[(begin - from) as usize..(end - from) as usize];
            match file.read_at(begin, part) {
                Ok(()) => {}
                Err(error @ DiskError::Io { .. }) => return Err(error),
                Err(_) => {
                    let len = CHECK_BLOCK.min(file.len()?.max(end) - block);
                    let unchecked = read_unchecked(file, block, len as usize)?;
                    self.replacement_blocks.insert(block, unchecked.into());
                    self.other_damaged_blocks.insert(block);
                }
            }
        }
        Ok(())
    }

    /// Marks the check as failed, and reads the remaining ranges only to find other damaged blocks.
    fn fail_and_only_find_damage(&mut self) {
        let rest = HashCheckPlan { steps: std::mem::take(&mut self.remaining_steps) }.ranges();
        self.remaining_steps =
            rest.into_iter().map(|(from, to)| HashCheckStep::Look { from, to }).collect();
        self.has_hash_mismatch = true;
        self.hashed_up_to_offset = None;
    }

    fn vouch_and_give_verdict(&mut self, file: &dyn DiskFile) -> JobStepResult {
        let right = !self.has_hash_mismatch;
        let rot = std::mem::take(&mut self.other_damaged_blocks);
        let mut verdict = BlockVerdict { right, rot, ..BlockVerdict::default() };
        if right {
            // Only the suspect blocks get new checksums: the hashes may not cover other damaged blocks completely.
            for offset in self.suspect_len_by_offset.keys() {
                let bytes = &self.replacement_blocks[offset];
                file.vouch(*offset, bytes);
                let mut read_back = vec![0; bytes.len()];
                if file.read_at(*offset, &mut read_back).is_ok() && read_back == bytes[..] {
                    verdict.vouched += 1
                } else {
                    verdict.unvouched.push((*offset, bytes.clone()))
                }
            }
        }
        JobStepResult::Done(JobOutcome::BlocksVerified(verdict))
    }
}

/// The result of hashing a part of a range: more remains, or the hash matches, or it does not.
enum HashCheckOutcome {
    Part,
    Right,
    Wrong,
}

#[cfg(test)]
mod tests;
