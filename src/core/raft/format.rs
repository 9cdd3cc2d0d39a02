//! The byte format of the Raft log's files, and how two damaged copies are read together.
//!
//! All numbers are big-endian. A file is a header and records, without gaps:
//!
//! ```text
//! header  = "PMRAFT1\n"  generation:u64  crc:u32 (of the 16 bytes before it)
//! record  = length:u32 (of the payload)  generation:u64  seq:u64  payload-crc:u32
//!           header-crc:u32 (of the 24 bytes before it)  payload (prost RaftRecord)
//! ```
//!
//! CRCs are CRC32C. The generation belongs to the file and grows with each rewrite. The seq grows by one with each
//! record and continues through rewrites. The first record of a file contains the whole log at the time of the rewrite.
//! The file got its name only after this record was durable, so a file without a valid first record is damaged, not
//! new.
//!
//! The two files of a generation have the same bytes at the same offsets. A record is written to copy a and synced,
//! then written to copy b and synced, and only then acknowledged. So at the end of the log:
//!
//! | copy a | copy b | meaning |
//! | --- | --- | --- |
//! | valid | anything | the record counts; b is repaired |
//! | anything | valid | the record counts; a is repaired |
//! | incomplete, invalid or absent | incomplete or absent | torn write: it was never acknowledged and is dropped |
//! | anything but valid | complete but invalid | corruption, since b was begun only after a was durable |
//!
//! A valid record after one that is valid in neither copy is corruption as well. The header has its own CRC, so that a
//! record with a damaged length is not taken for one that is longer than the file.

use crate::storage::crc;

const MAGIC: &[u8; 8] = b"PMRAFT1\n";
/// Length of the file header in bytes.
pub const FILE_HEADER_BYTES: usize = 20;
/// Length of a record before its payload, in bytes.
pub const RECORD_HEADER: usize = 28;

/// A place where neither copy can be read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UnreadableRecord {
    /// Byte offset in both files.
    pub offset: u64,
    pub why: &'static str,
}

pub(crate) fn encode_file_header(generation: u64) -> Vec<u8> {
    crc::with_checksum([*MAGIC, generation.to_be_bytes()].concat())
}

/// The generation in a file's header; None if the header is incomplete or invalid.
pub fn parse_header_generation(file: &[u8]) -> Option<u64> {
    let header = crc::strip_checksum(file.get(..FILE_HEADER_BYTES)?)?;
    header.starts_with(MAGIC).then(|| u64_at(header, 8))
}

/// Encodes a record with its header. `payload` is at most 4 GiB - 1 byte; records are far smaller.
pub fn encode_record(generation: u64, seq: u64, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a record of the Raft log is below 4 GiB");
    let mut bytes = Vec::with_capacity(RECORD_HEADER + payload.len());
    bytes.extend(length.to_be_bytes());
    bytes.extend(generation.to_be_bytes());
    bytes.extend(seq.to_be_bytes());
    bytes.extend(crc32c::crc32c(payload).to_be_bytes());
    bytes = crc::with_checksum(bytes);
    bytes.extend(payload);
    bytes
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_be_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

/// What one copy has at an offset.
enum RecordAtOffset<'a> {
    Good {
        seq: u64,
        payload: &'a [u8],
        end: usize,
    },
    /// The file ends here or earlier.
    Absent,
    /// The file ends inside the record.
    Incomplete,
    Bad,
}

fn record_at(file: &[u8], offset: usize, generation: u64) -> RecordAtOffset<'_> {
    let rest = file.get(offset..).unwrap_or_default();
    if rest.is_empty() {
        return RecordAtOffset::Absent;
    }
    let Some((header, rest)) = rest.split_at_checked(RECORD_HEADER) else {
        return RecordAtOffset::Incomplete;
    };
    if crc::strip_checksum(header).is_none() || u64_at(header, 4) != generation {
        return RecordAtOffset::Bad;
    }
    let length = u32_at(header, 0) as usize;
    let Some(payload) = rest.get(..length) else { return RecordAtOffset::Incomplete };
    if crc32c::crc32c(payload) != u32_at(header, 20) {
        return RecordAtOffset::Bad;
    }
    RecordAtOffset::Good { seq: u64_at(header, 12), payload, end: offset + RECORD_HEADER + length }
}

/// The log as both copies of one generation show it.
#[derive(Debug, PartialEq, Eq)]
pub struct MergedLogRecords<'a> {
    /// The payloads of the records, in order; never empty.
    pub payloads: Vec<&'a [u8]>,
    /// Seq of the last record.
    pub last_seq: u64,
    /// Offset after the last record.
    pub end_offset: usize,
    /// Both files contain exactly these records: no damage and no torn record.
    pub both_intact: bool,
}

/// Reads both copies at the same offsets and takes each record from the copy where it is valid. A missing copy is an
/// empty slice.
pub fn merge_log_copies<'a>(
    a: &'a [u8],
    b: &'a [u8],
    generation: u64,
) -> Result<MergedLogRecords<'a>, UnreadableRecord> {
    use RecordAtOffset::{Absent, Bad, Good};
    let mut contents = MergedLogRecords {
        payloads: Vec::new(),
        last_seq: 0,
        end_offset: FILE_HEADER_BYTES,
        both_intact: [a, b].iter().all(|file| parse_header_generation(file) == Some(generation)),
    };
    loop {
        let wanted = |seq| {
            let next = contents.last_seq.checked_add(1);
            contents.payloads.is_empty() || Some(seq) == next
        };
        let pair = [a, b].map(|file| match record_at(file, contents.end_offset, generation) {
            Good { seq, .. } if !wanted(seq) => Bad,
            at => at,
        });
        contents.both_intact &= matches!(pair, [Good { .. }, Good { .. }] | [Absent, Absent]);
        match pair {
            [Good { seq, payload, end }, _] | [_, Good { seq, payload, end }] => {
                contents.payloads.push(payload);
                contents.last_seq = seq;
                contents.end_offset = end;
            }
            [_, Bad] => return Err(contents.error_at_end_offset("both copies are damaged here")),
            [_, _] => break,
        }
    }
    if contents.payloads.is_empty() {
        return Err(contents.error_at_end_offset("the first record is missing in both copies"));
    }
    if [a, b].iter().any(|file| has_record_after_end(file, &contents, generation)) {
        return Err(
            contents.error_at_end_offset("both copies are damaged here, and valid records follow")
        );
    }
    Ok(contents)
}

impl MergedLogRecords<'_> {
    fn error_at_end_offset(&self, why: &'static str) -> UnreadableRecord {
        UnreadableRecord { offset: self.end_offset as u64, why }
    }
}

/// Whether a later record follows the end. Where a length is damaged, the next offset is unknown, so all offsets are
/// tried.
fn has_record_after_end(file: &[u8], contents: &MergedLogRecords<'_>, generation: u64) -> bool {
    (contents.end_offset + 1..file.len()).any(|offset| match record_at(file, offset, generation) {
        RecordAtOffset::Good { seq, .. } => seq > contents.last_seq,
        RecordAtOffset::Absent | RecordAtOffset::Incomplete | RecordAtOffset::Bad => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_bytes() {
        assert_eq!(encode_file_header(3), b"PMRAFT1\n\0\0\0\0\0\0\0\x03\x7b\xb0\x47\x3e");
        let record = encode_record(3, 7, b"abc");
        assert_eq!(record[..4], [0, 0, 0, 3]);
        assert_eq!(record[4..12], 3u64.to_be_bytes());
        assert_eq!(record[12..20], 7u64.to_be_bytes());
        assert_eq!(record[20..24], 0x364b_3fb7_u32.to_be_bytes(), "CRC32C of abc");
        assert_eq!(record[28..], *b"abc");
    }

    fn file(records: &[(u64, &[u8])]) -> Vec<u8> {
        let mut bytes = encode_file_header(1);
        for (seq, payload) in records {
            bytes.extend(encode_record(1, *seq, payload));
        }
        bytes
    }

    #[test]
    fn repeated_and_missing_records_are_detected() {
        let repeated = file(&[(4, b"a"), (5, b"b"), (5, b"c")]);
        let why = merge_log_copies(&repeated, &repeated, 1).unwrap_err().why;
        assert_eq!(why, "both copies are damaged here");
        let good = file(&[(4, b"a"), (5, b"b"), (6, b"c")]);
        let read = merge_log_copies(&repeated, &good, 1).unwrap();
        assert_eq!(read.payloads, [b"a", b"b", b"c"]);
        assert!(!read.both_intact);
    }

    #[test]
    fn a_bad_record_before_a_good_one_is_corruption_though_the_other_copy_is_short() {
        let mut a = file(&[(1, b"one"), (2, b"two"), (3, b"three")]);
        let b = file(&[(1, b"one")]);
        a[b.len()] ^= 1;
        let damage = merge_log_copies(&a, &b, 1).unwrap_err();
        assert_eq!(damage.offset, b.len() as u64);
        // Without a valid record after it, this is the result of a crash.
        a.truncate(b.len() + RECORD_HEADER + 3);
        assert_eq!(merge_log_copies(&a, &b, 1).unwrap().payloads, [b"one"]);
    }
}
