//! Reads files of Durus 3.7 and older: records with a length of 4 bytes, a 0 after each transaction, and an index
//! somewhere between them.
//!
//! An incomplete last transaction is left out. A wrong length also leads beyond the end of the file, so the rest counts
//! as incomplete only if it is the beginning of one record.

use std::fs::File;
use std::io::{self, BufReader, Read};

use anyhow::{Result, anyhow, ensure};
use packmaster_core::shelf::{check_record, is_damaged_length};
use packmaster_core::types::Oid;
use packmaster_server::errln;

use super::ImportStagingFile;

/// The first bytes of such a file.
pub const MAGIC: &[u8; 6] = b"DFS20\0";
const FIRST_RECORD_OFFSET: u64 = 14;
/// The length of a record, its oid, and the length of its data.
const HEAD_BYTES: usize = 16;
/// The first byte of a record's data: the pickle opcode that names the protocol.
const PICKLE_START: u8 = 0x80;

/// Copies the objects of all complete transactions. `file` has been read up to the end of [`MAGIC`].
pub fn copy_objects(mut file: BufReader<File>, to: &mut ImportStagingFile) -> Result<()> {
    let index = u64::from_be_bytes(read_array(&mut file)?);
    let end = file.get_ref().metadata()?.len();
    let damaged = |at: u64| {
        anyhow!("it is damaged at offset {at}, and later commits would be lost. Import a backup")
    };
    ensure!(index < end, damaged(MAGIC.len() as u64));
    let mut at = FIRST_RECORD_OFFSET;
    // A transaction counts only when it is complete.
    let mut transaction: Vec<(u64, Vec<u8>)> = Vec::new();
    while at + 4 <= end {
        if at == index {
            let len = u64::from_be_bytes(read_array(&mut file)?);
            ensure!(len <= end.saturating_sub(at + 8), damaged(at));
            file.seek_relative(i64::try_from(len)?)?;
            at += 8 + len;
            continue;
        }
        let length = read_array(&mut file)?;
        let len = u64::from(u32::from_be_bytes(length));
        if at + 4 + len > end {
            let mut rest = length.to_vec();
            file.take(end - at - 4).read_to_end(&mut rest)?;
            ensure!(is_beginning_of_record(&rest), damaged(at));
            break;
        }
        if len == 0 {
            for (oid, record) in transaction.drain(..) {
                to.append_object(oid, &record)?;
            }
        } else {
            let mut record = vec![0; len as usize];
            file.read_exact(&mut record)?;
            let oid = record.first_chunk().map_or(0, |oid| u64::from_be_bytes(*oid));
            check_record(Oid(oid), &record).map_err(|_| damaged(at))?;
            transaction.push((oid, record));
        }
        at += 4 + len;
    }
    if !transaction.is_empty() || at < end {
        errln!("the source ends with an incomplete transaction, which is left out");
    }
    Ok(())
}

fn read_array<const N: usize>(file: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    file.read_exact(&mut bytes).map(|()| bytes)
}

/// Whether `rest`, which is shorter than the length that it begins with, has no more than a part of one record.
fn is_beginning_of_record(rest: &[u8]) -> bool {
    let Some((len, data_len)) = parse_head(rest) else { return rest.len() <= HEAD_BYTES };
    let Some(after_data) = rest.get(HEAD_BYTES + data_len..) else { return true };
    let ends_transaction = after_data.len() % 8 == 4 && after_data.ends_with(&[0; 4]);
    // A reference begins with four zeros too. So a small difference is more likely a few missing references.
    let found = rest.len() - 8;
    let is_complete =
        ends_transaction && len - found >= 256 && is_damaged_length(len as u64, found as u64);
    !is_complete && (0..after_data.len()).all(|at| parse_head(&after_data[at..]).is_none())
}

/// The lengths of a record and of its data, if they agree and a pickle follows them.
fn parse_head(bytes: &[u8]) -> Option<(usize, usize)> {
    let number = |at: usize| Some(u32::from_be_bytes(*bytes.get(at..)?.first_chunk()?) as usize);
    let (len, data_len) = (number(0)?, number(HEAD_BYTES - 4)?);
    let reference_bytes = len.checked_sub(HEAD_BYTES - 4 + data_len)?;
    let has_pickle = data_len > 0 && bytes.get(HEAD_BYTES) == Some(&PICKLE_START);
    (has_pickle && reference_bytes.is_multiple_of(8)).then_some((len, data_len))
}

#[cfg(test)]
mod tests {
    use std::io::{Seek, SeekFrom, Write};

    use packmaster_core::shelf::testing::record;
    use packmaster_core::storage::mem::MemDisk;

    use super::*;

    /// A file of eight transactions with two records each, and the offsets of the records.
    fn sample() -> (Vec<u8>, Vec<usize>) {
        let index = [&5_u64.to_be_bytes()[..], b"index"].concat();
        let mut bytes = [&MAGIC[..], &FIRST_RECORD_OFFSET.to_be_bytes(), &index].concat();
        let mut offsets = Vec::new();
        for oid in 1..=8 {
            for record in
                [record(0, &[PICKLE_START; 9], &[oid]), record(oid, &[PICKLE_START; 150], &[0])]
            {
                offsets.push(bytes.len());
                bytes.extend([&(record.len() as u32).to_be_bytes()[..], &record].concat());
            }
            bytes.extend([0; 4]);
        }
        (bytes, offsets)
    }

    fn copy(bytes: &[u8]) -> Result<()> {
        let mut file = tempfile::tempfile()?;
        file.write_all(bytes)?;
        file.seek(SeekFrom::Start(MAGIC.len() as u64))?;
        copy_objects(BufReader::new(file), &mut ImportStagingFile::create(&MemDisk::new(), "f")?)
    }

    #[test]
    fn a_last_transaction_that_is_cut_anywhere_is_left_out() {
        let (bytes, offsets) = sample();
        for len in offsets[14]..=bytes.len() {
            copy(&bytes[..len]).unwrap_or_else(|error| panic!("cut at {len}: {error}"));
        }
    }

    #[test]
    fn a_wrong_length_or_a_zeroed_sector_is_refused() {
        let (bytes, offsets) = sample();
        for at in offsets.into_iter().chain([FIRST_RECORD_OFFSET as usize]) {
            let mut bad = bytes.clone();
            bad[at + 1] ^= 1;
            assert!(copy(&bad).is_err(), "length at {at}");
        }
        let mut bad = bytes;
        bad[512..1024].fill(0);
        assert!(copy(&bad).is_err());
    }
}
