//! Saves the checksums of a data file's blocks in a file beside it, `NAME.crc`.
//!
//! The saved table locates damage. Without it, a start would only know that a transaction or the whole base is damaged,
//! but not which blocks.
//!
//! All other checks are independent of it. Reads are checked with the table in memory, which each start makes from
//! bytes that a chain has verified, or takes from the saved index. Repairs are verified by chains or agreed hashes. So
//! a missing or old table does no harm. The only exception is a base that does not match its hash: then the blocks that
//! match the saved table count as undamaged. A table names its data file, and each chunk of it has its own checksum.
//!
//! Integers are big-endian.
//!
//! | bytes | |
//! | --- | --- |
//! | 8 | `PMSUMS1\n` |
//! | 8 | generation of the data file |
//! | 20 | its base hash |
//! | 8 | N, the number of blocks of 4096 bytes, from the beginning of the file |
//! | 4 | CRC32C of the above |
//! | | then the blocks in chunks of 1024, the last one shorter: |
//! | 4 each | CRC32C of the block |
//! | 4 | CRC32C of the chunk's number (8 bytes) and of these checksums |
//!
//! The blocks of a damaged chunk are unknown.

use std::fmt;

use super::{CHECK_BLOCK, Disk, DiskError, DiskFile, crc, whole};
use crate::types::{Chain, Generation};

const MAGIC: &[u8; 8] = b"PMSUMS1\n";
const HEADER_BYTES: usize = 48;
const CHUNK: usize = 1024;
const TABLE_NAME_SUFFIX: &str = ".crc";
const BLOCKS_PER_READ: usize = 256;

/// The name of a data file's table.
pub fn table_name_for(data: &str) -> String {
    format!("{data}{TABLE_NAME_SUFFIX}")
}

/// Whether `name` is the file name of a checksum table, finished or still being written.
pub fn is_table(name: &str) -> bool {
    name.ends_with(".durus.crc") || name.ends_with(".durus.crc.new")
}

/// The data file to which a table belongs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DataFileIdentity {
    /// The generation that the file's seal names.
    pub generation: Generation,
    /// The chain of that seal.
    pub base_hash: Chain,
}

/// Blocks of a data file that have changed since its table was saved.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BadBlocks {
    /// The file for which the table was saved.
    pub of: DataFileIdentity,
    /// The table contains nothing about bytes from this offset on.
    pub known_to: u64,
    /// Offsets of the changed blocks, ascending.
    pub offsets: Vec<u64>,
}

const PRINTED_OFFSETS_MAX: usize = 20;

impl fmt::Display for BadBlocks {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let DataFileIdentity { generation, base_hash } = self.of;
        let count = self.offsets.len();
        write!(
            out,
            "{count} blocks of 4 KiB, according to the table of generation {generation} with base {base_hash}"
        )?;
        write!(out, ", which covers the bytes below {}", self.known_to)?;
        for offset in self.offsets.iter().take(PRINTED_OFFSETS_MAX) {
            write!(out, " {offset}")?;
        }
        if count > PRINTED_OFFSETS_MAX { write!(out, " and more") } else { Ok(()) }
    }
}

/// A table as read from the disk.
pub(super) struct SavedChecksumTable {
    pub file_identity: DataFileIdentity,
    /// Checksums by block; None: the chunk is damaged.
    sums: Vec<Option<u32>>,
}

fn encode(of: DataFileIdentity, sums: &[u32]) -> Vec<u8> {
    let mut bytes =
        Vec::with_capacity(HEADER_BYTES + 4 * sums.len() + 4 * sums.len().div_ceil(CHUNK));
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&of.generation.0.to_be_bytes());
    bytes.extend_from_slice(&of.base_hash.0);
    bytes.extend_from_slice(&(sums.len() as u64).to_be_bytes());
    bytes = crc::with_checksum(bytes);
    for (number, chunk) in (0_u64..).zip(sums.chunks(CHUNK)) {
        let begin = bytes.len();
        bytes.extend(chunk.iter().flat_map(|sum| sum.to_be_bytes()));
        let sum = chunk_checksum(number, &bytes[begin..]);
        bytes.extend_from_slice(&sum.to_be_bytes());
    }
    bytes
}

fn chunk_checksum(number: u64, sums: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&number.to_be_bytes()), sums)
}

/// Parses a table. None if the bytes are not a table, or if its header is damaged.
fn decode(bytes: &[u8]) -> Option<SavedChecksumTable> {
    let (head, rest) = bytes.split_at_checked(HEADER_BYTES)?;
    let fields = crc::strip_checksum(head)?.strip_prefix(MAGIC)?;
    let generation = Generation(u64::from_be_bytes(fields[..8].try_into().ok()?));
    let base_hash = Chain(fields[8..28].try_into().ok()?);
    let blocks = u64::from_be_bytes(fields[28..].try_into().ok()?);
    // Limited by the length of the file, whatever the head says.
    let blocks = usize::try_from(blocks).ok()?.min(rest.len() / 4);
    let mut sums = Vec::with_capacity(blocks);
    let chunks = rest.chunks(4 * CHUNK + 4);
    for (number, chunk) in (0_u64..).zip(chunks) {
        let chunk_blocks = (blocks - sums.len()).min(CHUNK);
        let (known, sum) = chunk.split_at(chunk.len().saturating_sub(4));
        let sum: Option<[u8; 4]> = sum.try_into().ok();
        let is_sound = known.len() == 4 * chunk_blocks
            && sum.is_some_and(|sum| u32::from_be_bytes(sum) == chunk_checksum(number, known));
        let (known, _) = known.as_chunks::<4>();
        sums.extend((0..chunk_blocks).map(|nth| is_sound.then(|| u32::from_be_bytes(known[nth]))));
    }
    Some(SavedChecksumTable { file_identity: DataFileIdentity { generation, base_hash }, sums })
}

/// Writes the table of a data file. When it returns, content and name are durable.
pub(super) fn write(
    disk: &dyn Disk,
    data: &str,
    of: DataFileIdentity,
    sums: &[u32],
) -> Result<(), DiskError> {
    whole::write(disk, &table_name_for(data), &encode(of, sums))
}

/// Reads the saved table of the data file `data`. None if there is no readable table.
pub(super) fn read(disk: &dyn Disk, data: &str) -> Result<Option<SavedChecksumTable>, DiskError> {
    match disk.open(&table_name_for(data)) {
        Err(DiskError::Missing { .. }) => Ok(None),
        file => Ok(decode(&whole::read_prefix(&*file?, u64::MAX)?)),
    }
}

/// The saved checksums of a data file, by block: None where the table is damaged. Empty if there is no table.
pub fn sums(disk: &dyn Disk, data: &str) -> Result<Vec<Option<u32>>, DiskError> {
    Ok(read(disk, data)?.map_or_default(|saved| saved.sums))
}

impl SavedChecksumTable {
    pub fn sum(&self, block: u64) -> Option<u32> {
        let nth = usize::try_from(block).ok()?;
        self.sums.get(nth).copied().flatten()
    }

    /// Compares all blocks of `file` that the table has. Unreadable blocks count as changed.
    pub fn find_changed_blocks(&self, file: &dyn DiskFile) -> Result<BadBlocks, DiskError> {
        let len = file.len()?;
        let mut offsets = Vec::new();
        let mut bytes = vec![0; BLOCKS_PER_READ * CHECK_BLOCK as usize];
        for (nth, sums) in self.sums.chunks(BLOCKS_PER_READ).enumerate() {
            let start = (nth * BLOCKS_PER_READ) as u64 * CHECK_BLOCK;
            let present_len =
                len.saturating_sub(start).min(sums.len() as u64 * CHECK_BLOCK) as usize;
            let is_read = file.read_unchecked(start, &mut bytes[..present_len]).is_ok();
            for (block, sum) in (0_u64..).zip(sums) {
                let from = (block * CHECK_BLOCK) as usize;
                let to = ((block + 1) * CHECK_BLOCK) as usize;
                let matches =
                    |sum| is_read && to <= present_len && crc32c::crc32c(&bytes[from..to]) == sum;
                if !sum.is_none_or(matches) {
                    offsets.push(start + block * CHECK_BLOCK);
                }
            }
        }
        let known_to = self.sums.len() as u64 * CHECK_BLOCK;
        Ok(BadBlocks { of: self.file_identity, known_to, offsets })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::mem::MemDisk;

    const OF: DataFileIdentity =
        DataFileIdentity { generation: Generation(7), base_hash: Chain([3; 20]) };

    #[test]
    fn a_table_finds_the_changed_blocks() {
        let disk = MemDisk::new();
        let blocks = 2500_usize;
        let content: Vec<u8> =
            (0..blocks * CHECK_BLOCK as usize).map(|at| (at % 253) as u8).collect();
        let file = disk.create("g00000007.durus").unwrap();
        file.write_at(0, &content).unwrap();
        file.write_at(content.len() as u64, b"appended later").unwrap();
        let sums: Vec<u32> = content.chunks(CHECK_BLOCK as usize).map(crc32c::crc32c).collect();
        write(&disk, "g00000007.durus", OF, &sums).unwrap();
        let saved = || read(&disk, "g00000007.durus").unwrap().unwrap();
        let known_to = content.len() as u64;
        let bad = |offsets: &[u64]| BadBlocks { of: OF, known_to, offsets: offsets.to_vec() };
        assert_eq!(saved().find_changed_blocks(&*file).unwrap(), bad(&[]));
        for block in [5, 1024, 2499] {
            file.write_at(block * CHECK_BLOCK + 9, b"rot").unwrap();
        }
        let rotten = [5 * CHECK_BLOCK, 1024 * CHECK_BLOCK, 2499 * CHECK_BLOCK];
        assert_eq!(saved().find_changed_blocks(&*file).unwrap(), bad(&rotten));
        // The blocks of a damaged chunk are not compared.
        let table = disk.open("g00000007.durus.crc").unwrap();
        table.write_at(HEADER_BYTES as u64 + 4 * CHUNK as u64 + 4 + 40, b"rot").unwrap();
        assert_eq!(saved().find_changed_blocks(&*file).unwrap(), bad(&[rotten[0], rotten[2]]));
        table.truncate(HEADER_BYTES as u64 + 4 * CHUNK as u64 + 4).unwrap();
        assert_eq!(saved().find_changed_blocks(&*file).unwrap().offsets, [rotten[0]]);
        file.truncate(3 * CHECK_BLOCK + 1).unwrap();
        let missing = saved().find_changed_blocks(&*file).unwrap().offsets;
        assert_eq!(missing.first(), Some(&(3 * CHECK_BLOCK)));
        table.write_at(20, b"!").unwrap();
        assert!(read(&disk, "g00000007.durus").unwrap().is_none(), "the head is damaged");
        assert!(read(&disk, "g00000008.durus").unwrap().is_none());
        table.truncate(3).unwrap();
        assert!(read(&disk, "g00000007.durus").unwrap().is_none());
    }

    #[test]
    fn table_names_are_not_names_of_data_files() {
        assert_eq!(table_name_for("g00000001.durus"), "g00000001.durus.crc");
        for name in ["g00000001.durus.crc", "g00000001.durus.crc.new"] {
            assert!(is_table(name) && !crate::storage::checked::is_data_file_name(name));
        }
        assert!(!is_table("g00000001.durus") && !is_table("notes.crc"));
    }
}
