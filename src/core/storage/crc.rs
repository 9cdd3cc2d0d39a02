//! CRC32C of the blocks of data files, and at the end of small files and headers.
//!
//! Every read of a data file computes it for at least 4 KiB. The crate `crc-fast` does that with carry-less
//! multiplication, where the processor has it. The values are those of the crate `crc32c`, which the small files use.

use crc_fast::{CrcAlgorithm, Digest};

pub(crate) fn of(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// Extends the checksum `sum` by `bytes`. The checksum of no bytes is 0.
pub(crate) fn extend_checksum(sum: u32, bytes: &[u8]) -> u32 {
    if bytes.is_empty() {
        return sum;
    }
    if sum == 0 {
        return of(bytes);
    }
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, u64::from(!sum));
    digest.update(bytes);
    digest.finalize() as u32
}

/// The checksum of bytes that come in many short pieces.
pub(crate) struct RunningChecksum(Digest);

impl RunningChecksum {
    pub fn new() -> RunningChecksum {
        RunningChecksum(Digest::new(CrcAlgorithm::Crc32Iscsi))
    }

    pub fn push(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    pub fn value(&self) -> u32 {
        self.0.finalize() as u32
    }
}

/// Appends the big-endian CRC32C of `bytes` to them, as the small files store it.
pub fn with_checksum(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
    bytes
}

/// The reverse of `with_checksum`; None if the checksum is wrong.
pub fn strip_checksum(bytes: &[u8]) -> Option<&[u8]> {
    let (payload, sum) = bytes.split_last_chunk()?;
    (u32::from_be_bytes(*sum) == crc32c::crc32c(payload)).then_some(payload)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tables on existing disks must stay valid.
    #[test]
    fn both_crates_agree_for_all_lengths_and_alignments() {
        assert_eq!(of(b"123456789"), 0xe306_9283);
        let bytes: Vec<u8> = (0..4400_u32).map(|at| (at * at % 251) as u8).collect();
        for len in 0..=4200 {
            let bytes = &bytes[len % 67..][..len];
            assert_eq!(of(bytes), crc32c::crc32c(bytes), "{len} bytes");
            let (head, tail) = bytes.split_at(len * 7 % (len + 1));
            assert_eq!(extend_checksum(of(head), tail), of(bytes), "{len} bytes in two parts");
        }
    }
}
