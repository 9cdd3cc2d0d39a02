//! Writes and reads a long file in pieces, with one CRC32C of all its bytes at the end. Integers are big-endian.

use std::sync::Arc;

use crate::storage::{DiskError, DiskFile, crc};

const IO_CHUNK_BYTES: usize = 1 << 20;

/// Writes an index file through a buffer, and computes the checksum of what it writes.
pub(super) struct ChecksummingWriter {
    file: Arc<dyn DiskFile>,
    buf: Vec<u8>,
    flushed_bytes: u64,
    running_checksum: u32,
}

impl ChecksummingWriter {
    pub fn new(file: Arc<dyn DiskFile>) -> ChecksummingWriter {
        ChecksummingWriter { file, buf: Vec::new(), flushed_bytes: 0, running_checksum: 0 }
    }

    pub fn write_bytes(&mut self, bytes: &[u8]) -> Result<(), DiskError> {
        self.buf.extend_from_slice(bytes);
        if self.buf.len() >= IO_CHUNK_BYTES { self.flush() } else { Ok(()) }
    }

    pub fn position(&self) -> u64 {
        self.flushed_bytes + self.buf.len() as u64
    }

    pub fn write_u64(&mut self, number: u64) -> Result<(), DiskError> {
        self.write_bytes(&number.to_be_bytes())
    }

    /// Writes the number of items, and then each of them.
    pub fn write_list<T: Copy, const N: usize>(
        &mut self,
        items: &[T],
        encode: impl Fn(T) -> [u8; N],
    ) -> Result<(), DiskError> {
        self.write_u64(items.len() as u64)?;
        items.iter().try_for_each(|item| self.write_bytes(&encode(*item)))
    }

    /// Appends the checksum, and syncs. Returns the length of the file.
    pub fn finish(mut self) -> Result<u64, DiskError> {
        let sum = crc::extend_checksum(self.running_checksum, &self.buf);
        self.buf.extend(sum.to_be_bytes());
        self.flush()?;
        self.file.sync()?;
        Ok(self.flushed_bytes)
    }

    fn flush(&mut self) -> Result<(), DiskError> {
        self.file.write_at(self.flushed_bytes, &self.buf)?;
        // One long sync at the end would delay the syncs of commits.
        self.file.start_writing(self.flushed_bytes, self.buf.len() as u64);
        self.running_checksum = crc::extend_checksum(self.running_checksum, &self.buf);
        self.flushed_bytes += self.buf.len() as u64;
        self.buf.clear();
        Ok(())
    }
}

/// Reads what `ChecksummingWriter` has written. Every method returns None if the file ends too soon or cannot be read.
/// Nothing that is returned is checked before `verify_checksum_at_end`.
pub(super) struct ChecksummingReader {
    file: Arc<dyn DiskFile>,
    checksum_offset: u64,
    /// The file was read and summed up to this offset.
    read_offset: u64,
    buf: Vec<u8>,
    /// Bytes of `buf` that were returned already.
    consumed: usize,
    sum: u32,
}

impl ChecksummingReader {
    pub fn new(file: Arc<dyn DiskFile>) -> Option<ChecksummingReader> {
        let checksum_offset = file.len().ok()?.checked_sub(4)?;
        let buf = Vec::new();
        Some(ChecksummingReader { file, checksum_offset, read_offset: 0, buf, consumed: 0, sum: 0 })
    }

    pub fn position(&self) -> u64 {
        self.checksum_offset - self.bytes_left()
    }

    fn bytes_left(&self) -> u64 {
        self.checksum_offset - self.read_offset + (self.buf.len() - self.consumed) as u64
    }

    pub fn read_bytes(&mut self, len: usize) -> Option<&[u8]> {
        let have = self.buf.len() - self.consumed;
        if have < len {
            if self.bytes_left() < len as u64 {
                return None;
            }
            let more = (self.checksum_offset - self.read_offset)
                .min((len - have).max(IO_CHUNK_BYTES) as u64) as usize;
            self.buf.copy_within(self.consumed.., 0);
            self.buf.resize(have + more, 0);
            self.consumed = 0;
            if self.file.read_at(self.read_offset, &mut self.buf[have..]).is_err() {
                self.buf.truncate(have);
                return None;
            }
            self.sum = crc::extend_checksum(self.sum, &self.buf[have..]);
            self.read_offset += more as u64;
        }
        self.consumed += len;
        Some(&self.buf[self.consumed - len..self.consumed])
    }

    pub fn read_array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.read_bytes(N)?.try_into().ok()
    }

    pub fn read_u64(&mut self) -> Option<u64> {
        self.read_array().map(u64::from_be_bytes)
    }

    pub fn read_list<T, const N: usize>(
        &mut self,
        decode: impl Fn([u8; N]) -> T,
    ) -> Option<Vec<T>> {
        let count =
            self.read_u64().filter(|count| *count <= self.bytes_left() / N as u64)? as usize;
        let mut items = Vec::with_capacity(count);
        while items.len() < count {
            let bytes = self.read_bytes((count - items.len()).min(IO_CHUNK_BYTES / N) * N)?;
            items.extend(bytes.as_chunks::<N>().0.iter().map(|item| decode(*item)));
        }
        Some(items)
    }

    /// The length of the file, if all of it was returned and has the right checksum.
    pub fn verify_checksum_at_end(self) -> Option<u64> {
        let mut sum = [0; 4];
        self.file.read_at(self.checksum_offset, &mut sum).ok()?;
        (self.bytes_left() == 0 && u32::from_be_bytes(sum) == self.sum)
            .then_some(self.checksum_offset + 4)
    }
}
