//! Reads a file from front to back, in large pieces.

use std::sync::Arc;

use sha1::{Digest, Sha1};

use crate::storage::{BlockSums, CHECK_BLOCK, DiskError, DiskFile};
use crate::types::Chain;

/// Bytes read at a time. They stay in the processor's cache while they are checked, hashed and parsed.
pub(in crate::shelf) const READ_CHUNK_BYTES: usize = 128 << 10;
/// A buffer that grew beyond this for a large transaction is freed after it.
const RETAINED_BUFFER_BYTES_MAX: usize = 8 << 20;

/// Reads a file with a buffer.
pub struct Reader {
    file: Arc<dyn DiskFile>,
    end_offset: u64,
    /// The first `filled` bytes are those of the file from `start_offset` on. The rest is kept, so that it is not
    /// zeroed again.
    buf: Vec<u8>,
    filled: usize,
    start_offset: u64,
}

impl Reader {
    /// Reads `file` up to `end_offset`, which must not be after the end of the file.
    pub fn new(file: Arc<dyn DiskFile>, end_offset: u64) -> Reader {
        Reader { file, end_offset, buf: Vec::new(), filled: 0, start_offset: 0 }
    }

    /// The offset at which reading stops.
    pub fn end(&self) -> u64 {
        self.end_offset
    }

    /// Returns `len` bytes from `offset`; `DiskError::Short` if they go beyond the end.
    pub fn bytes(&mut self, offset: u64, len: usize) -> Result<&[u8], DiskError> {
        let wanted = len as u64;
        if offset.checked_add(wanted).is_none_or(|end| end > self.end_offset) {
            let name = self.file.name().to_owned();
            return Err(DiskError::Short { name, offset, wanted });
        }
        if offset < self.start_offset || offset + wanted > self.start_offset + self.filled as u64 {
            self.fill_buffer(offset, len)?;
        }
        let from = (offset - self.start_offset) as usize;
        Ok(&self.buf[from..from + len])
    }

    /// The bytes from `offset` on that were read already. There may be none.
    pub(super) fn buffered_bytes_from(&self, offset: u64) -> &[u8] {
        let from =
            offset.checked_sub(self.start_offset).and_then(|from| usize::try_from(from).ok());
        from.and_then(|from| self.buf[..self.filled].get(from..)).unwrap_or_default()
    }

    fn fill_buffer(&mut self, offset: u64, len: usize) -> Result<(), DiskError> {
        let kept = self.buffered_bytes_from(offset).len();
        self.buf.copy_within(self.filled - kept..self.filled, 0);
        self.start_offset = offset;
        self.filled = kept;
        // Ends on a block boundary: in a checked file, a read that ends inside a block needs further reads.
        let end = (offset + len.max(kept + READ_CHUNK_BYTES) as u64).next_multiple_of(CHECK_BLOCK);
        let total = (end.min(self.end_offset) - offset) as usize;
        let is_oversized = self.buf.len() > RETAINED_BUFFER_BYTES_MAX && len < READ_CHUNK_BYTES;
        if self.buf.len() < total || is_oversized {
            self.buf.resize(total, 0);
            self.buf.shrink_to(total.max(RETAINED_BUFFER_BYTES_MAX));
        }
        self.file.read_at(offset + kept as u64, &mut self.buf[kept..total])?;
        self.filled = total;
        Ok(())
    }
}

/// SHA-1 of the first `end` bytes of a file.
pub fn hash_file_prefix(file: &Arc<dyn DiskFile>, end: u64) -> Result<Chain, DiskError> {
    hash_and_checksum_prefix(file, end).map(|(hash, _)| hash)
}

/// Like `hash_file_prefix`, but also returns the checksums of the hashed blocks.
pub(super) fn hash_and_checksum_prefix(
    file: &Arc<dyn DiskFile>,
    end: u64,
) -> Result<(Chain, BlockSums), DiskError> {
    let mut hash = Sha1::new();
    let mut sums = BlockSums::new(0);
    let mut reader = Reader::new(file.clone(), end);
    let mut at = 0;
    while at < end {
        let piece = (end - at).min(READ_CHUNK_BYTES as u64) as usize;
        let bytes = reader.bytes(at, piece)?;
        Digest::update(&mut hash, bytes);
        sums.push(bytes);
        at += piece as u64;
    }
    Ok((Chain(hash.finalize().into()), sums))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::storage::Disk;
    use crate::storage::mem::MemDisk;

    #[test]
    fn any_range_is_read_and_nothing_is_kept_of_a_failed_read() {
        let content: Vec<u8> =
            (0..5 * READ_CHUNK_BYTES + 77).map(|at| (at * 31 % 251) as u8).collect();
        let file = MemDisk::new().create("f").unwrap();
        file.write_at(0, &content).unwrap();
        let mut reader = Reader::new(file.clone(), content.len() as u64);
        let ranges = [
            (0, 8),
            (READ_CHUNK_BYTES - 3, 10),
            (READ_CHUNK_BYTES + 7, 3 * READ_CHUNK_BYTES),
            (5, 0),
            (9, 1),
            (5 * READ_CHUNK_BYTES, 77),
            (1, 1),
        ];
        for (at, len) in ranges {
            assert!(reader.bytes(at as u64, len).unwrap() == &content[at..at + len], "at {at}");
            let buffered = reader.buffered_bytes_from(at as u64);
            assert!(buffered.len() >= len && content[at..].starts_with(buffered), "at {at}");
        }
        assert!(
            reader.buffered_bytes_from(0).is_empty()
                && reader.buffered_bytes_from(u64::MAX).is_empty()
        );
        assert_matches!(
            reader.bytes(5 * READ_CHUNK_BYTES as u64, 78),
            Err(DiskError::Short { .. })
        );
        file.truncate(2 * READ_CHUNK_BYTES as u64).unwrap();
        assert!(reader.bytes(100, 3 * READ_CHUNK_BYTES).is_err());
        assert!(content[100..].starts_with(reader.buffered_bytes_from(100)));
    }
}
