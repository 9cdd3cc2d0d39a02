//! Writes and reads a long file in pieces, with one CRC32C of all its bytes at the end. Integers are big-endian.

use std::sync::Arc;

use crate::storage::{DiskError, DiskFile, crc};

const PIECE: usize = 1 << 20;

/// Writes an index file through a buffer, and computes the checksum of what it writes.
pub(super) struct ChecksummingWriter {
    file: Arc<dyn DiskFile>,
    buf: Vec<u8>,
    written: u64,
    sum: u32,
}

impl ChecksummingWriter {
    pub fn new(file: Arc<dyn DiskFile>) -> ChecksummingWriter {
        ChecksummingWriter { file, buf: Vec::new(), written: 0, sum: 0 }
    }

    pub fn bytes(&mut self, bytes: &[u8]) -> Result<(), DiskError> {
        self.buf.extend_from_slice(bytes);
        if self.buf.len() >= PIECE { self.flush() } else { Ok(()) }
    }

    pub fn position(&self) -> u64 {
        self.written + self.buf.len() as u64
    }

    pub fn number(&mut self, number: u64) -> Result<(), DiskError> {
        self.bytes(&number.to_be_bytes())
    }

    /// Writes the number of items, and then each of them.
    pub fn list<T: Copy, const N: usize>(
        &mut self,
        items: &[T],
        encode: impl Fn(T) -> [u8; N],
    ) -> Result<(), DiskError> {
        self.number(items.len() as u64)?;
        items.iter().try_for_each(|item| self.bytes(&encode(*item)))
    }

    /// Appends the checksum, and syncs. Returns the length of the file.
    pub fn finish(mut self) -> Result<u64, DiskError> {
        let sum = crc::append(self.sum, &self.buf);
        self.buf.extend(sum.to_be_bytes());
        self.flush()?;
        self.file.sync()?;
        Ok(self.written)
    }

    fn flush(&mut self) -> Result<(), DiskError> {
        self.file.write_at(self.written, &self.buf)?;
        // One long sync at the end would delay the syncs of commits.
        self.file.start_writing(self.written, self.buf.len() as u64);
        self.sum = crc::append(self.sum, &self.buf);
        self.written += self.buf.len() as u64;
        self.buf.clear();
        Ok(())
    }
}

/// Reads what `ChecksummingWriter` has written. Every method returns None if the file ends too soon or cannot be read.
/// Nothing that is returned is checked before `finish`.
pub(super) struct ChecksummingReader {
    file: Arc<dyn DiskFile>,
    end: u64,
    /// The file was read and summed up to this offset.
    read: u64,
    buf: Vec<u8>,
    taken: usize,
    sum: u32,
}

impl ChecksummingReader {
    pub fn new(file: Arc<dyn DiskFile>) -> Option<ChecksummingReader> {
        let end = file.len().ok()?.checked_sub(4)?;
        Some(ChecksummingReader { file, end, read: 0, buf: Vec::new(), taken: 0, sum: 0 })
    }

    pub fn position(&self) -> u64 {
        self.end - self.left()
    }

    fn left(&self) -> u64 {
        self.end - self.read + (self.buf.len() - self.taken) as u64
    }

    pub fn bytes(&mut self, len: usize) -> Option<&[u8]> {
        let have = self.buf.len() - self.taken;
        if have < len {
            if self.left() < len as u64 {
                return None;
            }
            let more = (self.end - self.read).min((len - have).max(PIECE) as u64) as usize;
            self.buf.copy_within(self.taken.., 0);
            self.buf.resize(have + more, 0);
            self.taken = 0;
            if self.file.read_at(self.read, &mut self.buf[have..]).is_err() {
                self.buf.truncate(have);
                return None;
            }
            self.sum = crc::append(self.sum, &self.buf[have..]);
            self.read += more as u64;
        }
        self.taken += len;
        Some(&self.buf[self.taken - len..self.taken])
    }

    pub fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N)?.try_into().ok()
    }

    pub fn number(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    pub fn list<T, const N: usize>(&mut self, decode: impl Fn([u8; N]) -> T) -> Option<Vec<T>> {
        let count = self.number().filter(|count| *count <= self.left() / N as u64)? as usize;
        let mut items = Vec::with_capacity(count);
        while items.len() < count {
            let bytes = self.bytes((count - items.len()).min(PIECE / N) * N)?;
            items.extend(bytes.as_chunks::<N>().0.iter().map(|item| decode(*item)));
        }
        Some(items)
    }

    /// The length of the file, if all of it was returned and has the right checksum.
    pub fn finish(self) -> Option<u64> {
        let mut sum = [0; 4];
        self.file.read_at(self.end, &mut sum).ok()?;
        (self.left() == 0 && u32::from_be_bytes(sum) == self.sum).then_some(self.end + 4)
    }
}
