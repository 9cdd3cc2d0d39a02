//! Reads a new base back, hashes it for its seal, and checks it against its source.
//!
//! The checksums of a file's blocks come from the bytes that were written. So they do not show a record that has
//! changed in memory before that, and the only voter has no other node's base to compare with.
//!
//! The read usually comes from the page cache, so this check covers memory and not the disk.

use std::sync::Arc;

use sha1::{Digest, Sha1};

use super::blocks::BlockHasher;
use super::{JobError, RunBoth, STEP_BYTES, TWO_THREAD_STEP_BYTES};
use crate::shelf::Reader;
use crate::storage::DiskFile;
use crate::storage::crc::RunningChecksum;
use crate::types::Chain;

/// What the written base must be, by its source.
pub(super) enum Expected {
    /// `head` is the prefix with the length. `checksum` covers all after it, each record as it was read.
    Checksum { head: Vec<u8>, checksum: u32 },
    /// The hash that the second pass of a restore has computed.
    Hash(Chain),
}

pub(super) struct BaseReadBack {
    reader: Reader,
    hashed_bytes: u64,
    /// None for a plain file, which has no seal.
    file_hasher: Option<Sha1>,
    block_hasher: Option<BlockHasher>,
    expected: Expected,
    head: Vec<u8>,
    checksum: RunningChecksum,
}

impl BaseReadBack {
    /// With `block_bytes`, blocks of that size are hashed too.
    pub fn new(
        file: Arc<dyn DiskFile>,
        len: u64,
        block_bytes: Option<u64>,
        expected: Expected,
    ) -> BaseReadBack {
        BaseReadBack {
            reader: Reader::new(file, len),
            hashed_bytes: 0,
            file_hasher: Some(Sha1::new()),
            block_hasher: block_bytes.map(BlockHasher::new),
            expected,
            head: Vec::new(),
            checksum: RunningChecksum::new(),
        }
    }

    /// The result is then a hash of zeros.
    pub fn without_hash(self) -> BaseReadBack {
        BaseReadBack { file_hasher: None, ..self }
    }

    pub fn hashed_and_total_bytes(&self) -> (u64, u64) {
        (self.hashed_bytes, self.reader.end())
    }

    pub fn hash_next_piece(&mut self, run_both: Option<RunBoth>) -> Result<(), JobError> {
        let step_bytes = if run_both.is_some() { TWO_THREAD_STEP_BYTES } else { STEP_BYTES };
        let len = step_bytes.min(self.reader.end() - self.hashed_bytes);
        let bytes = self.reader.bytes(self.hashed_bytes, len as usize)?;
        if let Expected::Checksum { head, .. } = &self.expected {
            let (in_head, rest) = bytes.split_at(head.len() - self.head.len());
            self.head.extend_from_slice(in_head);
            self.checksum.push(rest);
        }
        let mut hash_blocks = || self.block_hasher.iter_mut().for_each(|blocks| blocks.push(bytes));
        let mut hash_file = || self.file_hasher.iter_mut().for_each(|file| file.update(bytes));
        match run_both {
            Some(run_both) => run_both(&mut hash_blocks, &mut hash_file),
            None => {
                hash_blocks();
                hash_file();
            }
        }
        self.hashed_bytes += len;
        Ok(())
    }

    /// The hashes of the file and of its blocks, if the file is as expected.
    pub fn finish(self) -> Result<(Chain, Option<BlockHasher>), JobError> {
        let hash = self.file_hasher.map_or_default(|file| Chain(file.finalize().into()));
        let is_right = match self.expected {
            Expected::Checksum { head, checksum } => {
                (self.head == head && self.checksum.value() == checksum) || mutant!(BaseUnchecked)
            }
            Expected::Hash(expected) => hash == expected,
        };
        if is_right { Ok((hash, self.block_hasher)) } else { Err(JobError::BuildsDiffer) }
    }
}
